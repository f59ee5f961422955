//! Whole groups in one thread, from a seed: store, Raft, network, disks, and everything that can
//! go wrong with them.
//!
//! Time is virtual, every chance comes from the seed, and nothing runs on another thread, so a
//! seed is a run: it can be looked at again and again. What must hold of each is in
//! [`invariants`]. All members have one clock. It never goes back, but it jumps ahead, for one
//! member or for all; the store reads no other clock, which `cargo xtask tidy` sees to.
//!
//! - `PINTLE_SIM_SEED=n cargo test -p pintle-store simulation` runs one seed;
//!   `PINTLE_SIM_TRACE=1` with it prints all that happens.
//! - `cargo xtask sim --seeds A..B` runs many.
//! - [`slow`] has fixed scenarios.

mod client;
pub(crate) mod disk;
pub(crate) mod gate;
mod harm;
mod history;
pub(crate) mod invariants;
mod link;
mod network;
pub(crate) mod queue;
mod slow;
mod slowness;
mod trace;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

use crate::key_value::{Op, Revision, Txn};
use gate::Gate;
use history::Chronicle;
use slowness::Slowness;
use trace::Trace;
use world::{Sizes, World};

/// Seeds of an ordinary test run. In every fourth seed the members are only slow.
const SEEDS: Range<u64> = 0..4;
/// Those that `--full` adds.
const MORE_SEEDS: Range<u64> = SEEDS.end..12;
/// Longest virtual time of a run.
const LONGEST: Duration = Duration::from_mins(30);
/// How long a group whose every trouble is over may take to be well.
const RECOVERY: Duration = Duration::from_secs(90);
/// How long a lease that nobody keeps alive may last then: a new leader gives it its time anew.
const LEASES_END: Duration = Duration::from_secs(15);

/// What a run came to.
#[derive(Debug, PartialEq, Eq)]
struct Summary {
    /// Of everything that happened.
    trace: u64,
    events: u64,
    operations: usize,
    unknown: usize,
    revision: Revision,
    terms: u64,
    time: Duration,
}

/// What goes wrong in a run. It leaves the members running and the network whole.
type Faults = Box<dyn FnOnce(Arc<World>, StdRng) -> LocalBoxFuture<'static, Result<(), String>>>;

/// Runs a seed; an error says what did not hold. In every fourth, members are only slow, so writes must complete.
fn simulate(seed: u64) -> Result<Summary, String> {
    let choice = StdRng::seed_from_u64(!seed).random_range(0..5);
    if seed % 4 == 3 {
        let slow: Faults = Box::new(|world, mut random| {
            let (slowness, lasting) = (Slowness::random(&mut random), Duration::from_secs(8));
            async move { slowness::with_leader_loss(&world, slowness, lasting).await }.boxed_local()
        });
        return run(seed, Sizes::Large, [3, 3, 3, 3, 5][choice], slow);
    }
    let harm: Faults = Box::new(|world, mut random| {
        async move { harm::run(&world, &mut random).await }.boxed_local()
    });
    run(seed, Sizes::Tiny, [1, 3, 3, 3, 5][choice], harm)
}

fn run(seed: u64, sizes: Sizes, members: u64, faults: Faults) -> Result<Summary, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .map_err(|error| error.to_string())?;
    let mut trace = None;
    let ran = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            let mut random = StdRng::seed_from_u64(seed);
            let world = Arc::new(World::new(seed, sizes, &mut random));
            trace = Some(world.trace.clone());
            let ran = timeout(LONGEST, live(&world, members, faults, random)).await;
            let ran = ran.unwrap_or_else(|_elapsed| Err("it hangs".to_owned()));
            for id in world.ids() {
                world.crash(id, false)?;
            }
            // Dead tasks let go of what they hold.
            tokio::task::yield_now().await;
            ran
        })
    }));
    let ran = ran.unwrap_or_else(|panic| Err(gate::text(&*panic)));
    ran.map_err(|fault| {
        let last = trace.as_ref().map_or_else(String::new, Trace::last);
        format!(
            "seed {seed}: {fault}\n\nwhat happened last:\n{last}\n\nagain: PINTLE_SIM_SEED={seed} \
             cargo test -p pintle-store simulation -- --nocapture\n"
        )
    })
}

async fn live(
    world: &Arc<World>,
    members: u64,
    faults: Faults,
    mut random: StdRng,
) -> Result<Summary, String> {
    found(world, members).await?;
    let clients = Arc::new(Gate::default());
    for client in 0..random.random_range(2..6) {
        clients.spawn(Box::pin(client::run(Arc::clone(world), client)));
    }
    clients.spawn(Box::pin(client::lease(Arc::clone(world), 100)));
    clients.spawn(Box::pin(client::watch(Arc::clone(world), 200)));
    faults(Arc::clone(world), random).await?;
    world.end();
    // Whoever still waits gives up.
    sleep(Duration::from_secs(16)).await;
    if let Some(panic) = clients.panicked() {
        return Err(format!("a client panicked: {panic}"));
    }
    let voters = settle(world).await?;
    outlast_leases(world, &voters).await;
    // What tells of it is a moment behind.
    sleep(Duration::from_secs(1)).await;
    judge(world)?;
    // Everybody loses power, once more.
    for id in world.ids() {
        world.crash(id, true)?;
    }
    for id in &voters {
        world.open(*id).await?;
    }
    settle(world).await?;
    for id in &voters {
        still_there(world, *id).await?;
    }
    let (trace, events) = world.trace.sum();
    let history = world.history.lock();
    Ok(Summary {
        trace,
        events,
        operations: history.records.len(),
        unknown: history
            .records
            .iter()
            .filter(|record| record.response.is_none())
            .count(),
        revision: history.known(),
        terms: world.network.leaders()?,
        time: world.elapsed(),
    })
}

/// A group of some members.
async fn found(world: &Arc<World>, size: u64) -> Result<(), String> {
    world.open(1).await?;
    for id in 2..=size {
        world.open(id).await?;
        let address = format!("member-{id}:1");
        let joined = world.call(1, move |store| async move {
            store.add_learner(id, &address).await?;
            store.promote(id).await
        });
        match joined.await {
            Some(Ok(())) => {}
            failed => return Err(format!("member {id} cannot join: {failed:?}")),
        }
    }
    Ok(())
}

/// Without trouble the group gets well: it takes a write, and all voters have it and the same
/// state. Answers the voters.
async fn settle(world: &Arc<World>) -> Result<Vec<u64>, String> {
    let deadline = Instant::now() + RECOVERY;
    let revision = loop {
        if let Some(revision) = write(world).await {
            break revision;
        }
        if Instant::now() > deadline {
            return Err("all trouble is over, and no write succeeds".to_owned());
        }
        sleep(Duration::from_millis(200)).await;
    };
    loop {
        if let Some(voters) = all_have(world, revision)? {
            return Ok(voters);
        }
        if Instant::now() > deadline {
            let at = |id| world.store(id).map(|store| store.health());
            let health: Vec<_> = world.ids().into_iter().filter_map(at).collect();
            return Err(format!(
                "all trouble is over, and not all voters get to {revision}: {health:#?}"
            ));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits for the end of all leases, and remembers those that have none.
async fn outlast_leases(world: &World, voters: &[u64]) {
    let deadline = Instant::now() + LEASES_END;
    loop {
        let stores = voters.iter().filter_map(|id| world.store(*id));
        let left: BTreeSet<_> = stores.flat_map(|store| store.leases()).collect();
        if left.is_empty() || Instant::now() > deadline {
            world.history.lock().endless = left;
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Writes through whoever takes it.
async fn write(world: &World) -> Option<Revision> {
    for id in world.ids() {
        let txn = Txn {
            success: vec![Op::put("settled", world.history.lock().value())],
            ..Txn::default()
        };
        let written = world.call(id, |store| async move { store.txn(txn).await });
        if let Some(Ok(answer)) = written.await {
            return Some(answer.revision);
        }
    }
    None
}

/// The voters, once all of them are where the one is that leads.
fn all_have(world: &World, revision: Revision) -> Result<Option<Vec<u64>>, String> {
    let Some(leader) = world.leader().and_then(|leader| world.store(leader)) else {
        return Ok(None);
    };
    let members = leader.members().into_iter();
    let voters = members
        .filter(|member| member.voter)
        .map(|member| member.id);
    let voters: Vec<u64> = voters.collect();
    let mut hashes = Vec::new();
    for id in &voters {
        let Some(store) = world.store(*id) else {
            return Err(format!("member {id} votes, and was removed and forgotten"));
        };
        let hash = store.hash(None).map_err(|error| error.to_string())?;
        if hash.1 < revision {
            return Ok(None);
        }
        hashes.push(hash);
    }
    if hashes.iter().any(|hash| hash.1 != hashes[0].1) {
        return Ok(None);
    }
    if hashes.iter().any(|hash| *hash != hashes[0]) {
        return Err(format!("members {voters:?} differ: {hashes:?}"));
    }
    Ok(Some(voters))
}

/// Checks everything that was seen.
fn judge(world: &World) -> Result<(), String> {
    let history = world.history.lock();
    world.network.leaders()?;
    invariants::watch::check(&history)?;
    let states = invariants::revisions::states(&history.chronicle)?;
    invariants::transactions::check(&history.records, &history.chronicle, &states)?;
    invariants::linearizable::check(&history.records, &history.chronicle)?;
    invariants::leases::check(&history)
}

/// What one member tells now is what was seen.
async fn still_there(world: &Arc<World>, id: u64) -> Result<(), String> {
    let Some(store) = world.store(id) else {
        return Err(format!("member {id} is gone"));
    };
    let (compacted, newest) = (store.compacted_revision(), store.revision());
    let request = crate::watch::WatchRequest {
        start: bytes::Bytes::new(),
        end: bytes::Bytes::from_static(crate::key_value::ALL_KEYS_END),
        from_revision: Some(compacted + 1),
        ..crate::watch::WatchRequest::default()
    };
    let told = world.call(id, move |store| async move {
        let mut told = Chronicle::new();
        let mut watcher = store.watch(request).map_err(|error| error.to_string())?;
        while told.keys().next_back().is_none_or(|last| *last < newest) && newest > compacted {
            let batch = watcher.next().await.ok_or("the watch ended")?;
            for event in batch.map_err(|error| error.to_string())?.events {
                told.entry(event.kv.mod_revision).or_default().push(event);
            }
        }
        Ok::<_, String>(told)
    });
    let told = told.await.ok_or("no answer to a watch")??;
    let history = world.history.lock();
    invariants::durable::check(id, compacted, &told, &history.chronicle, &history.records)
}

fn number(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// The seeds asked for: one, or `A..B`.
fn seeds() -> Range<u64> {
    let parse = |text: &str| text.trim().parse::<u64>().expect("a seed is a number");
    if let Some(seed) = number("PINTLE_SIM_SEED") {
        let seed = parse(&seed);
        return seed..seed + 1;
    }
    match number("PINTLE_SIM_SEEDS") {
        None => SEEDS,
        Some(text) => match text.split_once("..") {
            Some((from, to)) => parse(from)..parse(to),
            None => 0..parse(&text),
        },
    }
}

#[test]
fn whatever_happens_the_invariants_hold() {
    check_seeds(seeds());
}

#[test]
#[ignore = "full: more seeds"]
fn the_invariants_hold_for_more_seeds() {
    check_seeds(MORE_SEEDS);
}

/// Runs all seeds, and names those that failed at the end.
fn check_seeds(seeds: Range<u64>) {
    let mut failed = Vec::new();
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let started = std::time::Instant::now();
        match simulate(seed) {
            Ok(summary) => eprintln!("seed {seed}: {summary:?} in {:?}", started.elapsed()),
            Err(fault) => {
                eprintln!("{fault}");
                failed.push(seed);
            }
        }
    }
    assert!(
        failed.is_empty(),
        "of {count} seeds these failed: {failed:?}"
    );
}

#[test]
fn a_seed_is_a_run() {
    for seed in [1, 2, 3] {
        let once = simulate(seed).unwrap_or_else(|fault| panic!("{fault}"));
        let again = simulate(seed).unwrap_or_else(|fault| panic!("{fault}"));
        assert_eq!(
            once, again,
            "seed {seed} came to something else the second time"
        );
    }
}
