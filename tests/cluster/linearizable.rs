//! Three real servers under a load of transactions, reads and watches, while their processes are
//! killed, stopped and cut off: what clients were told must be possible if everything had
//! happened at one instant each, and every watch must show exactly that.
//!
//! ```text
//!   clients of server 1 ┐                      ┌─▶ checker   an order that explains all answers
//!   clients of server 2 ├─▶ history, watched ──┤
//!   clients of server 3 ┘                      └─▶ watched   one history on all servers, and it
//!                                                            is what clients were told
//! ```
//! `PINTLE_SEED=n` repeats the faults of a run (not its timing), `PINTLE_FAULT_SECONDS=n` makes
//! it longer than [`SECONDS`].

pub(crate) mod checker;
mod clients;
mod history;
mod watched;

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use pintle_lab::{Lan, Wait};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::drama::{all_vote, leader};
use crate::harness::node::{Node, Start as _, cluster, lan};
use clients::{GROUPS, LISTEN, SERVERS, Saw, Shared};
use history::{Operation, Outcome};

/// How long faults are made.
const SECONDS: u64 = 60;
/// How long clients may be without an answer once everything is whole again.
const PATIENCE: Duration = Duration::from_mins(1);
/// Answers to the clients of each server that show that all is well.
const WELL: usize = 20;

/// What happens to some of the servers for a while.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Their processes are killed, and started again in the end.
    Kill,
    /// Their processes stand still.
    Stop,
    /// Their cables are pulled.
    Cut,
}

#[test]
#[ignore = "full: soak"]
fn answers_and_watches_are_of_one_history() {
    let seconds = number("PINTLE_FAULT_SECONDS").unwrap_or(SECONDS);
    let seed = number("PINTLE_SEED").unwrap_or_else(rand::random);
    println!("PINTLE_SEED={seed}");
    let Some(lan) = lan() else { return };
    let mut servers = cluster(&lan)
        .servers(3)
        .config(&format!("etcdListen: {LISTEN}"))
        .up_all();

    let shared = Arc::new(Shared::new(seed));
    let mut threads = Vec::new();
    for (at, server) in servers.iter().enumerate() {
        server.enter();
        threads.push(clients::start(at, Arc::clone(&shared)));
    }
    goes_on(&shared, &servers, "the start");
    let mut random = StdRng::seed_from_u64(seed);
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut faults = 0;
    while Instant::now() < end {
        make(&mut random, &lan, &mut servers, &shared);
        faults += 1;
    }
    all_vote(&servers);
    goes_on(&shared, &servers, "the end");
    shared.stop();
    let saw: Vec<Saw> = threads
        .into_iter()
        .map(|thread| thread.join().expect("the clients ended"))
        .collect();
    judge(saw, &shared, faults);
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// One fault, of one server mostly, and its end.
fn make(random: &mut StdRng, lan: &Lan, servers: &mut [Node], shared: &Shared) {
    let fault = match random.random_range(0..10) {
        0..4 => Fault::Kill,
        4..7 => Fault::Stop,
        _ => Fault::Cut,
    };
    // The leader rather than another; now and then so many that none can lead.
    let leads = leader(servers, None);
    let mut meets: Vec<usize> = (0..SERVERS).filter(|at| *at != leads).collect();
    meets.shuffle(random);
    meets.insert(random.random_range(0..2), leads);
    meets.truncate(match random.random_range(0..10) {
        0..7 => 1,
        7..9 => 2,
        _ => 3,
    });
    let time = Duration::from_millis(random.random_range(50..3000));
    let names: Vec<_> = meets.iter().map(|at| servers[*at].name()).collect();
    println!(
        "{:>6.1} s: {fault:?} {} for {time:?}{}",
        Duration::from_nanos(shared.now()).as_secs_f64(),
        names.join(", "),
        if meets.contains(&leads) {
            ", the leader"
        } else {
            ""
        }
    );
    for at in &meets {
        begin(fault, lan, &mut servers[*at]);
    }
    std::thread::park_timeout(time);
    for at in &meets {
        end(fault, lan, &mut servers[*at]);
    }
    goes_on(shared, servers, "a fault");
}

fn begin(fault: Fault, lan: &Lan, server: &mut Node) {
    match fault {
        Fault::Kill => server.signal(Signal::SIGKILL),
        Fault::Stop => kill(server.pid(), Signal::SIGSTOP).expect("stopped"),
        Fault::Cut => lan.plug(server.name(), false).unwrap(),
    }
}

fn end(fault: Fault, lan: &Lan, server: &mut Node) {
    match fault {
        Fault::Kill => {
            server.enter();
            // It is ready when there is a leader, for which others may be needed.
            let command = server.up_command();
            server.launch(command);
        }
        Fault::Stop => kill(server.pid(), Signal::SIGCONT).expect("continued"),
        Fault::Cut => lan.plug(server.name(), true).unwrap(),
    }
}

/// Waits until the clients of every server get answers.
fn goes_on(shared: &Shared, servers: &[Node], after: &str) {
    let before = shared.done();
    for (at, server) in servers.iter().enumerate() {
        let what = format!("responses of {} after {after}", server.name());
        Wait::default()
            .until(&what, || shared.done()[at] >= before[at] + WELL)
            .unwrap_or_else(|error| panic!("{error}\n{}", server.log()));
    }
}

fn judge(saw: Vec<Saw>, shared: &Shared, faults: usize) {
    let newest = shared.newest();
    let mut operations = Vec::new();
    let mut histories = Vec::new();
    let mut streams = 0;
    for (server, saw) in saw.into_iter().enumerate() {
        let mut watched = saw.watched;
        assert_eq!(watched.faults, Vec::<String>::new(), "server {server}");
        // What came after the last answer came to some only.
        watched.events.retain(|event| event.revision <= newest);
        streams += watched.streams;
        operations.extend(saw.operations);
        histories.push(watched.events);
    }
    let count = |is: fn(&Operation) -> bool| operations.iter().filter(|it| is(it)).count();
    println!(
        "{faults} faults; {} operations: {} done, {} failed, {} with unknown outcome; {} changes \
         watched on each server, through {streams} streams",
        operations.len(),
        count(|it| it.done().is_some()),
        count(Operation::has_failed),
        count(|it| matches!(it.outcome, Outcome::Unknown { .. })),
        histories[0].len()
    );
    for (server, history) in histories.iter().enumerate().skip(1) {
        let differs = history.iter().zip(&histories[0]).find(|(a, b)| a != b);
        assert_eq!(differs, None, "servers {server} and 0 showed other changes");
        assert_eq!(history.len(), histories[0].len(), "server {server}");
    }
    if let Err(contradiction) = watched::compare(&operations, &histories[0]) {
        panic!("watches and answers contradict each other: {contradiction}");
    }
    operations.retain(|operation| !operation.serializable);
    for group in 0..GROUPS {
        let of_group: Vec<_> = operations.iter().filter(|it| it.group == group).collect();
        if let Err(fault) = checker::check(&of_group) {
            panic!("group {group} is not linearizable: {fault:#?}");
        }
    }
}
