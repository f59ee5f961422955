//! One verdict for a pair of pods on every path and through every fault: real packets and `pintle why` against a plain
//! evaluator.
//!
//! A seed is a [`history`] of edits and faults. After each step, [`packets`] are compared with the [`promise`].
//! `PINTLE_POLICY_SEEDS=N` or `A..B` selects other seeds. A seed repeats its steps, but not its addresses or timing.

mod history;
mod model;
mod packets;
mod promise;
mod site;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use fastrand::Rng;
use pintle_lab::Wait;

use self::history::{NODES, PLACES, SERVER, Step, node_of};
use self::model::{NAMESPACES, PORTS, pick};
use self::packets::{Dial, Outcome};
use self::promise::{Expected, Kind, Path, State};
use self::site::{Form, Site};
use crate::harness::node::{lan, text};

const SEEDS: &str = "PINTLE_POLICY_SEEDS";
/// The run ends after so many seeds have failed.
const MAX_FAILURES: usize = 5;
/// How long an edit or a new endpoint may take to reach the data path on an idle host.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The index of the UDP port in [`PORTS`].
const UDP: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// A pod has received a packet that is denied.
    Leaked,
    /// An allowed packet or its reply has not arrived.
    Lost,
    /// A denied packet has vanished, but no policy has dropped it.
    Uncounted,
}

fn judge(state: &State, dial: &Dial, outcome: &Outcome) -> Option<Fault> {
    let is_served = outcome.receiver == Some(dial.path.to) && outcome.has_reply;
    match (outcome.receiver, dial.expected) {
        (Some(pod), _) if !state.may_arrive(dial.path, pod) => Some(Fault::Leaked),
        (_, Expected::Pass) if !is_served => Some(Fault::Lost),
        (_, Expected::Drop) if !outcome.is_counted => Some(Fault::Uncounted),
        _ => None,
    }
}

fn describe(dial: &Dial, outcome: &Outcome) -> String {
    let Path { from, to, port, .. } = dial.path;
    let ((protocol, port), address) = (PORTS[port], dial.address);
    let receiver = outcome.receiver.map(|pod| format!("p{pod}"));
    format!(
        "p{from} to p{to} {protocol} {port} at {address}: receiver {receiver:?}, reply {}, counted {}",
        outcome.has_reply, outcome.is_counted
    )
}

struct Trial {
    site: Site,
    state: State,
    /// A TCP connection for each pair of pods that has been allowed ever since it was opened.
    connections: BTreeMap<(usize, usize), Dial>,
    /// The packets that have passed, were dropped, and were repeated.
    counts: [u32; 3],
    /// The steps of the current seed so far, and their faults.
    log: String,
    /// The current seed has had a fault, so its other steps wait less.
    has_failed: bool,
}

impl Trial {
    fn dial(&self, (from, to): (usize, usize), form: &Form, port: usize, rng: &mut Rng) -> Dial {
        let path = Path {
            from,
            to,
            kind: form.kind,
            via: form.via,
            port,
            is_symmetric: false,
        };
        Dial {
            path,
            form: form.name,
            address: (pick(rng, &form.addresses), form.ports[port]).into(),
            expected: self.state.expected(path),
            connection: None,
        }
    }

    /// Between each pair of pods: all ports of the pod, one symmetric UDP flow per family, and each other
    /// address at a random port.
    fn dials(&self, rng: &mut Rng) -> Vec<Dial> {
        let mut dials = Vec::new();
        for from in (0..PLACES.len()).filter(|pod| self.state.is_running[*pod]) {
            for to in (0..PLACES.len()).filter(|pod| *pod != from) {
                let own = self.site.own_form(to);
                dials.extend((0..PORTS.len()).map(|port| self.dial((from, to), &own, port, rng)));
                for address in &own.addresses {
                    let mut dial = self.dial((from, to), &own, UDP, rng);
                    dial.address.set_ip(*address);
                    (dial.form, dial.path.is_symmetric) = ("symmetric UDP", true);
                    dial.expected = self.state.expected(dial.path);
                    dials.push(dial);
                }
                for form in self.site.other_forms(to) {
                    dials.push(self.dial((from, to), form, rng.usize(..PORTS.len()), rng));
                }
            }
        }
        rng.shuffle(&mut dials);
        dials
    }

    /// Sends the packets, and repeats those with a wrong outcome. A leak is final unless the verdicts `may_lag`.
    fn check(&mut self, mut pending: Vec<Dial>, may_lag: bool) -> Vec<String> {
        for (_, mut dial) in std::mem::take(&mut self.connections) {
            dial.expected = self.state.expected(dial.path);
            pending.push(dial);
        }
        let (mut leaks, mut wrong) = (Vec::new(), Vec::new());
        let wait = if self.has_failed {
            Wait::up_to(SETTLE_TIMEOUT / 5)
        } else {
            Wait::up_to(SETTLE_TIMEOUT).longer_under_load()
        };
        let _reported_below = wait.until("the verdicts", || {
            wrong.clear();
            let (dials, site) = (std::mem::take(&mut pending), &self.site);
            packets::exchange(
                &site.sockets,
                &dials,
                &site.drops,
                |dial, outcome| match judge(&self.state, dial, &outcome) {
                    Some(Fault::Leaked) if !may_lag => {
                        leaks.push((Fault::Leaked, dial.form, describe(dial, &outcome)));
                    }
                    Some(fault) => {
                        wrong.push((fault, dial.form, describe(dial, &outcome)));
                        pending.push(dial.clone());
                        self.counts[2] += 1;
                    }
                    None if dial.expected == Expected::Pass => {
                        self.counts[0] += 1;
                        keep_open(&mut self.connections, dial, outcome);
                    }
                    None => self.counts[1] += u32::from(dial.expected == Expected::Drop),
                },
            );
            pending.is_empty()
        });
        wrong.extend(leaks);
        wrong.sort();
        let groups = wrong.chunk_by(|one, other| (one.0, one.1) == (other.0, other.1));
        let summarize = |group: &[(Fault, &str, String)]| {
            let (fault, form, example) = &group[0];
            format!("{fault:?} {} via {form}, such as {example}", group.len())
        };
        groups.map(summarize).collect()
    }

    /// Returns what `pintle why` says of a random path, if that is wrong.
    fn wrong_explanation(&self, rng: &mut Rng) -> Option<String> {
        let dials = self.dials(rng);
        let mut dials = dials.iter();
        let dial = dials.find(|it| it.expected != Expected::Open && !it.path.is_symmetric)?;
        let Path { from, to, port, .. } = dial.path;
        let url = format!("{}://{}", PORTS[port].0.to_lowercase(), dial.address);
        let (namespace, pod) = (NAMESPACES[PLACES[from].0], format!("p{from}"));
        let mut why = self.site.nodes[SERVER].pintle(&["why", "-n", namespace, "--from", &pod]);
        let mut output = why.arg(&url).output().unwrap();
        // After a restart of its agent, a node does not know at once whether its peers answer.
        let _still_unknown = Wait::up_to(SETTLE_TIMEOUT).until("the probes' result", || {
            let is_known = !text(&output.stdout).contains("probes have no result yet");
            if !is_known {
                output = why.output().unwrap();
            }
            is_known
        });
        let said = text(&output.stdout) + &text(&output.stderr);
        let is_right = match output.status.code() {
            Some(0) => dial.expected == Expected::Pass,
            Some(3) => dial.expected == Expected::Drop && said.contains("Isolated"),
            _ => false,
        };
        let (form, expected) = (dial.form, dial.expected);
        let fault = format!("{pod} to p{to} via {form} at {url} must {expected:?}, but:\n{said}");
        (!is_right).then_some(fault)
    }

    /// Returns the faults that are seen after the step.
    fn step(&mut self, step: &Step, rng: &mut Rng) -> Result<Vec<String>> {
        let may_lag = self.state.may_lag(step);
        self.state.apply(step);
        let is_gone = |pod: usize| match step {
            Step::Replace(pods) => pods.iter().any(|(replaced, _)| *replaced == pod),
            Step::Down(node) | Step::Reboot(node) => node_of(pod) == *node,
            _ => false,
        };
        self.connections
            .retain(|(from, to), _| !is_gone(*from) && !is_gone(*to));
        let mut faults = self.site.apply(step, &self.state)?;
        // Only the pods of this node are translated at their sockets. The others are translated per packet.
        self.site.nodes[rng.usize(..NODES.len())].enter();
        let dials = self.dials(rng);
        faults.extend(self.check(dials, may_lag));
        Ok(faults)
    }

    /// Plays a whole history, so that the cluster is fit for the next. Returns whether it had no fault.
    fn play(&mut self, seed: u64) -> Result<bool> {
        let rng = &mut Rng::with_seed(!seed);
        self.has_failed = false;
        let steps = history::generate(seed);
        self.log = format!("{SEEDS}={seed}, with each pod's (namespace, node) at {PLACES:?}\n");
        for (number, step) in (1..).zip(&steps) {
            writeln!(self.log, "{number}. {step:?}")?;
            let started = Instant::now();
            let mut faults = self.step(step, rng)?;
            if number == steps.len() && rng.bool() {
                faults.extend(self.wrong_explanation(rng));
            }
            let addresses = (0..PLACES.len()).map(|pod| self.site.own_form(pod).addresses[0]);
            let (addresses, took): (Vec<_>, _) = (addresses.collect(), started.elapsed());
            writeln!(self.log, "  after {took:.1?} the pods are at {addresses:?}")?;
            for fault in faults {
                writeln!(self.log, "  FAULT: {fault}")?;
                self.has_failed = true;
            }
        }
        Ok(!self.has_failed)
    }
}

/// Keeps the first allowed connection to a pod's own address, and prefers one that is open already.
fn keep_open(connections: &mut BTreeMap<(usize, usize), Dial>, dial: &Dial, outcome: Outcome) {
    let pair = (dial.path.from, dial.path.to);
    if dial.connection.is_some() {
        connections.insert(pair, dial.clone());
    } else if let (Kind::Pod, Some(connection)) = (dial.path.kind, outcome.into_connection()) {
        connections.entry(pair).or_insert(Dial {
            form: "open connection",
            connection: Some(connection),
            ..dial.clone()
        });
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.log);
        }
    }
}

fn selected(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(SEEDS) else {
        return default;
    };
    let parse =
        |number: &str| -> u64 { number.parse().expect("invalid seeds: expected N or A..B") };
    match text.split_once("..") {
        Some((first, end)) => parse(first)..parse(end),
        None => parse(&text)..parse(&text) + 1,
    }
}

fn check(seeds: Range<u64>) {
    let Some(lan) = lan() else { return };
    let mut trial = Trial {
        site: Site::start(&lan).unwrap(),
        state: State::new(),
        connections: BTreeMap::new(),
        counts: [0; 3],
        log: String::new(),
        has_failed: false,
    };
    let mut failed = Vec::new();
    for seed in selected(seeds) {
        let started = Instant::now();
        if !trial.play(seed).unwrap() {
            println!("{}", trial.log);
            failed.push(seed);
        }
        trial.log.clear();
        println!("seed {seed} took {:.1?}", started.elapsed());
        if failed.len() == MAX_FAILURES {
            break;
        }
    }
    let [passed, dropped, repeated] = trial.counts;
    println!("{passed} packets passed, and {dropped} were dropped; {repeated} were repeated");
    assert!(failed.is_empty(), "the seeds {failed:?} have failed");
    assert!(passed.min(dropped) > 0, "the seeds had only one verdict");
}

#[test]
fn a_pair_of_pods_has_one_verdict_at_every_address() {
    check(0..3);
}

#[test]
#[ignore = "full: plays 300 histories of edits and faults"]
fn three_hundred_histories_leave_one_verdict_at_every_address() {
    check(1_000..1_300);
}
