//! The simulated cluster. Machines, links and the store are models; every decision is made by the real state machines.

use std::collections::BTreeSet;

use fastrand::Rng;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use crate::inquiry::{Inquiry, Verdict};
use crate::lease::{Action, Lease};
use crate::message::{Kind, Message};
use crate::planning::{Assignment, Facts, Need, Roster, next};
use crate::record::{Fence, Peer, Record, Report};
use crate::witness::Witness;
use crate::{INTERVAL, Millis, TIMEOUT_SECONDS};

const STEP: Millis = 200;
const TIME: Time = Time(Timestamp::UNIX_EPOCH);
/// Rates of clocks and watchdogs, in thousandths.
const RATES: std::ops::RangeInclusive<Millis> = 980..=1020;

/// A version of a Node.
#[derive(Clone, Default)]
struct Object {
    version: u64,
    record: Option<Record>,
    report: Option<Report>,
}

enum Write {
    /// On condition that the Node has this version.
    Record(u64, Option<Record>),
    Report(Report),
}

pub(super) struct Feeder {
    lease: Lease,
    pub(super) witness: Witness<usize>,
    due: Millis,
    /// A feed that was decided at this time, and then paused.
    feeding: Option<Millis>,
    inbox: Vec<(usize, Message)>,
}

#[derive(Default)]
pub(super) struct Machine {
    name: String,
    /// `None` while it is off.
    assignment: Option<Assignment>,
    pub(super) feeder: Option<Feeder>,
    booted: Millis,
    rate: Millis,
    watchdog_timeout: Millis,
    watchdog_fires: Option<Millis>,
    pub(super) is_agent_stopped: bool,
    pub(super) paused_until: Millis,
    /// The length of a pause between its next decision to feed and the feed.
    pub(super) stall: Option<Millis>,
    /// The versions of its Node, and the index of the one in its agent's view.
    versions: Vec<Object>,
    seen: usize,
    is_synced: bool,
    heard: Millis,
    runs_pod: bool,
    inquiry: Option<Inquiry>,
}

#[derive(Default)]
pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) now: Millis,
    pub(super) machines: Vec<Machine>,
    /// Directions in which packets are dropped.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// Machines whose firewall drops the fencing port. Their sessions work.
    pub(super) closed_ports: BTreeSet<usize>,
    /// Machines whose pod has a volume that is tied to them.
    pub(super) tied: BTreeSet<usize>,
    /// A deliberate bug: a node stops its watchdog as soon as it asks to be disarmed.
    pub(super) disarms_early: bool,
    pub(super) loss_percent: u32,
    pub(super) max_delay: Millis,
    pub(super) has_quorum: bool,
    pub(super) max_commit_delay: Millis,
    pub(super) is_on: bool,
    pub(super) leader: usize,
    pub(super) resets: usize,
    pub(super) fences: usize,
    pub(super) violation: Option<String>,
    bound: Millis,
    revision: u64,
    roster: Roster,
    packets: Vec<(Millis, usize, usize, Message)>,
    writes: Vec<(Millis, usize, Write)>,
}

impl World {
    /// Three to five machines, all armed.
    pub(super) fn armed(seed: u64, bound: Millis) -> Self {
        let mut rng = Rng::with_seed(seed);
        let machines = (0..rng.usize(3..=5)).map(|at| Machine {
            name: format!("n{at}"),
            rate: rng.i64(RATES),
            watchdog_timeout: Millis::from(TIMEOUT_SECONDS) * rng.i64(RATES),
            versions: vec![Object::default()],
            ..Machine::default()
        });
        let mut world = Self {
            machines: machines.collect(),
            rng,
            bound,
            revision: 1,
            leader: 1,
            ..Self::default()
        };
        world.heal();
        assert!(world.run_until(30_000, Self::is_armed), "seed {seed}");
        world
    }

    /// Ends all faults but pauses.
    pub(super) fn heal(&mut self) {
        self.cuts.clear();
        self.closed_ports.clear();
        self.tied.clear();
        (self.loss_percent, self.max_delay, self.max_commit_delay) = (0, 0, 0);
        (self.has_quorum, self.is_on) = (true, true);
        for machine in &mut self.machines {
            machine.is_agent_stopped = false;
            if machine.assignment.is_none() {
                machine.assignment = Some(Assignment::new(self.rng.u64(1..)));
                machine.booted = self.now;
            }
        }
    }

    pub(super) fn is_armed(&self) -> bool {
        self.machines.iter().all(|machine| {
            let node = machine.node();
            let armed = |it: &Record| it.armed(node.report.as_ref());
            machine.runs_pod && node.record.as_ref().and_then(armed).is_some()
        })
    }

    pub(super) fn power_off(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        (machine.assignment, machine.feeder) = (None, None);
        (machine.watchdog_fires, machine.stall) = (None, None);
        (machine.runs_pod, machine.paused_until) = (false, 0);
        self.restart_agent(at);
    }

    /// The new agent starts from an old checkpoint.
    pub(super) fn restart_agent(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        (machine.seen, machine.is_synced) = (self.rng.usize(..=machine.seen), false);
    }

    pub(super) fn elect(&mut self) {
        self.leader = self.rng.usize(..self.machines.len());
        for machine in &mut self.machines {
            machine.inquiry = None;
        }
    }

    pub(super) fn run(&mut self, time: Millis) {
        self.run_until(time, |_| false);
    }

    pub(super) fn run_until(&mut self, limit: Millis, is_done: impl Fn(&Self) -> bool) -> bool {
        (0..limit / STEP).any(|_| {
            self.step();
            is_done(self)
        })
    }

    fn step(&mut self) {
        self.now += STEP;
        self.deliver();
        self.commit();
        for at in 0..self.machines.len() {
            let machine = &self.machines[at];
            if machine.watchdog_fires.is_some_and(|it| it <= self.now) {
                self.resets += 1;
                self.power_off(at);
            }
            if self.is_running(at) {
                self.run_agent(at);
                self.run_feeder(at);
            }
            if self.has_quorum && self.is_running(self.leader) && self.rng.u8(..3) == 0 {
                self.reconcile(at);
            }
            let machine = &self.machines[at];
            if machine.runs_pod
                && machine
                    .node()
                    .record
                    .as_ref()
                    .is_some_and(Record::is_fenced)
            {
                let violation = format!("n{at} runs its pod while it is fenced at {}", self.now);
                self.violation.get_or_insert(violation);
            }
        }
    }

    fn is_running(&self, at: usize) -> bool {
        self.machines[at].assignment.is_some() && self.machines[at].paused_until <= self.now
    }

    fn clock(&self, at: usize) -> Millis {
        (self.now - self.machines[at].booted) * self.machines[at].rate / 1000
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        if !self.cuts.contains(&(from, to)) && self.rng.u32(..100) >= self.loss_percent {
            let arrives = self.now + self.rng.i64(0..=self.max_delay);
            self.packets.push((arrives, from, to, message));
        }
    }

    fn deliver(&mut self) {
        let now = self.now;
        let due: Vec<_> = self.packets.extract_if(.., |it| it.0 <= now).collect();
        for (_, from, to, message) in due {
            if !matches!(message.kind, Kind::Testimony { .. }) {
                if let Some(feeder) = &mut self.machines[to].feeder
                    && !self.closed_ports.contains(&to)
                {
                    feeder.inbox.push((from, message));
                }
            } else if to == self.leader {
                let now = self.clock(to);
                for inquiry in self
                    .machines
                    .iter_mut()
                    .filter_map(|it| it.inquiry.as_mut())
                {
                    inquiry.receive(&message, now);
                }
            }
        }
    }

    fn propose(&mut self, at: usize, write: Write) {
        let commits = self.now + self.rng.i64(0..=self.max_commit_delay);
        self.writes.push((commits, at, write));
    }

    fn commit(&mut self) {
        let (now, has_quorum) = (self.now, self.has_quorum);
        for (_, at, write) in self.writes.extract_if(.., |it| has_quorum && it.0 <= now) {
            let mut node = self.machines[at].node().clone();
            match write {
                Write::Record(version, record) if version == node.version => {
                    self.fences += usize::from(record.as_ref().is_some_and(Record::is_fenced));
                    node.record = record;
                }
                Write::Report(report) if node.report.as_ref() != Some(&report) => {
                    node.report = Some(report);
                }
                _ => continue,
            }
            self.revision += 1;
            node.version = self.revision;
            self.machines[at].versions.push(node);
        }
    }

    fn run_agent(&mut self, at: usize) {
        let (now, leader) = (self.clock(at), self.leader);
        let is_cut = self.cuts.contains(&(at, leader)) || self.cuts.contains(&(leader, at));
        let has_session = self.has_quorum && !is_cut && self.rng.bool();
        let machine = &mut self.machines[at];
        if machine.is_agent_stopped {
            return;
        }
        if has_session {
            (machine.seen, machine.is_synced) = (machine.versions.len() - 1, true);
            machine.heard = self.now;
        }
        let (node, assignment) = (&machine.versions[machine.seen], &mut machine.assignment);
        let assignment = assignment.as_mut().unwrap();
        assignment.follow(node.record.as_ref(), node.version);
        let boot = assignment.plan.boot;
        let is_held = node.record.as_ref().is_some_and(|it| it.holds_pods(boot));
        machine.runs_pod |= machine.is_synced && !is_held;
        let feeder = machine.feeder.get_or_insert_with(|| Feeder {
            lease: Lease::new(assignment.plan.clone(), assignment.is_enforced, now),
            witness: Witness::new(&machine.name, self.rng.u64(1..)),
            due: 0,
            feeding: None,
            inbox: Vec::new(),
        });
        feeder.lease.follow(&assignment.plan, now);
        if !assignment.is_on {
            feeder.witness.retire();
        } else if feeder.witness.is_retired() {
            feeder.witness = Witness::new(&machine.name, self.rng.u64(1..));
        }
        assignment.is_enforced |= feeder.lease.enforced() == Some(assignment.plan.ticket);
        let asks_to_disarm =
            assignment.asks_to_disarm(feeder.lease.enforced(), feeder.lease.silent(now).count());
        if asks_to_disarm && self.disarms_early {
            feeder.lease = Lease::new(assignment.plan.clone(), false, now);
        }
        let report = Report {
            boot,
            asks_to_disarm,
            is_witness: true,
            timeout_seconds: Some(TIMEOUT_SECONDS),
            ticket: assignment.is_enforced.then_some(assignment.plan.ticket),
            ..Report::default()
        };
        if has_session && assignment.is_on && node.report.as_ref() != Some(&report) {
            self.propose(at, Write::Report(report));
        }
    }

    fn run_feeder(&mut self, at: usize) {
        let now = self.clock(at);
        let machine = &mut self.machines[at];
        let Some(feeder) = &mut machine.feeder else {
            return;
        };
        let mut outbox = Vec::new();
        if feeder.feeding.is_none() {
            for (from, message) in std::mem::take(&mut feeder.inbox) {
                feeder.lease.receive(&message, now);
                let response = feeder.witness.receive(&message, from, now);
                outbox.extend(response.map(|it| (from, it)));
            }
        }
        if feeder.feeding.is_none() && feeder.due <= now {
            feeder.due = now + INTERVAL;
            outbox.extend(feeder.lease.heartbeats(now).map(by_index));
            outbox.extend(feeder.witness.farewells());
            match feeder.lease.action(now) {
                Action::Stop => machine.watchdog_fires = None,
                Action::Feed => {
                    feeder.feeding = Some(now);
                    machine.paused_until = self.now + machine.stall.take().unwrap_or(0);
                }
                Action::Starve => {}
                Action::Reset => machine.watchdog_fires = Some(self.now),
            }
        }
        if let Some(decided) = feeder.feeding.take_if(|_| machine.paused_until <= self.now) {
            machine.watchdog_fires = Some(self.now + machine.watchdog_timeout);
            feeder.lease.fed(decided, now, TIMEOUT_SECONDS);
        }
        for (to, message) in outbox {
            self.send(at, to, message);
        }
    }

    /// Unlike the controller, it ignores the node's Lease: safety must not depend on that.
    fn reconcile(&mut self, at: usize) {
        let now = self.clock(self.leader);
        let machine = &mut self.machines[at];
        let lag = if self.rng.u8(..8) == 0 { 3 } else { 0 };
        let node = machine.versions[(machine.versions.len() - 1).saturating_sub(lag)].clone();
        let peer = Peer {
            name: machine.name.clone(),
            address: [192, 0, 2, u8::try_from(at).unwrap()].into(),
        };
        let is_ready = self.now - machine.heard < 50_000;
        self.roster.set(&machine.name, is_ready.then_some(peer));
        let facts = Facts {
            is_on: self.is_on,
            need: if self.tied.contains(&at) {
                Need::Tied
            } else {
                Need::Witnesses(
                    self.roster
                        .witnesses(&machine.name, &["n1".to_owned()].into()),
                )
            },
            is_live: self.now - machine.heard <= STEP,
            revision: self.revision,
            now: TIME,
        };
        let wanted = next(node.record.as_ref(), node.report.as_ref(), facts);
        if wanted != node.record {
            return self.propose(at, Write::Record(node.version, wanted));
        }
        let Some(mut record) = wanted.filter(|it| it.armed(node.report.as_ref()).is_some()) else {
            return;
        };
        machine.inquiry.take_if(|it| *it.plan() != record.plan);
        let new = || Inquiry::new(record.plan.clone(), self.bound, self.rng.u64(..));
        let inquiry = machine.inquiry.get_or_insert_with(new);
        if matches!(inquiry.verdict(), Some(Verdict::Reset { .. })) {
            record.fence = Some(Fence {
                last_contact: TIME,
                fenced: TIME,
                returned: None,
            });
            return self.propose(at, Write::Record(node.version, Some(record)));
        }
        let queries: Vec<_> = inquiry.queries(now).map(by_index).collect();
        for (to, message) in queries {
            self.send(self.leader, to, message);
        }
    }
}

impl Machine {
    fn node(&self) -> &Object {
        self.versions.last().unwrap()
    }
}

fn by_index((peer, message): (&Peer, Message)) -> (usize, Message) {
    (peer.address.octets()[3].into(), message)
}
