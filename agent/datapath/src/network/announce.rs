//! Announces LoadBalancer addresses and the API's address on the node's links.
//!
//! A [`Plan`] says which elections the node takes part in, and [`Speaker`] drives them. The BPF responder answers ARP
//! and NDP for the leases that it wins; no address is added to an interface.

mod conflicts;
mod election;
mod pace;
mod plan;
mod responder;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use pintle_ebpf_abi::announce::{BALLOT_BYTES, REPLY};
use pintle_kube_types::announce::Report;
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;
use tokio::time::Instant;

use super::routes::route_metric;
use crate::cidr::Address as _;
use crate::netlink::Netlink;
use crate::sys::clock::monotonic_nanoseconds;
use conflicts::Conflicts;
use election::Election;
use pace::Pace;
use responder::{Responder, decode, encode};

pub use plan::{Condition, Fitness, Plan, Situation, is_local};
pub use responder::AnnounceError;

/// A full ring buffer, so that a flood cannot hold the task.
const MAX_MESSAGES: u32 = BALLOT_BYTES / 64;

/// This node in the elections. Dropping it releases nothing.
pub struct Speaker {
    responder: Responder,
    election: Election,
    conflicts: Conflicts,
    plan: Plan,
    mark: u32,
    pace: Pace,
    last_round: Instant,
    next_round: Instant,
    /// The held addresses with their terms.
    held: BTreeMap<IpAddr, u32>,
    /// The addresses whose multicast groups are joined; `None`: unknown.
    groups: Option<Vec<(u32, Ipv6Addr)>>,
    /// The last error of this round.
    error: Option<String>,
}

impl Speaker {
    /// Adopts the leases in the pinned maps that the plan still has. `seed` must be random.
    pub fn open(
        bpffs_dir: &Path,
        instance: &str,
        key: [u8; 16],
        seed: u64,
        plan: Plan,
    ) -> Result<Self, AnnounceError> {
        let responder = Responder::open(bpffs_dir, key)?;
        let mut speaker = Self {
            election: Election::new(seed, responder.leases()?),
            responder,
            conflicts: Conflicts::default(),
            plan: Plan::default(),
            mark: route_metric(instance),
            pace: Pace::new(),
            last_round: Instant::now(),
            next_round: Instant::now(),
            held: BTreeMap::new(),
            groups: None,
            error: None,
        };
        speaker.set(plan);
        speaker.tick()?;
        speaker.act();
        Ok(speaker)
    }

    /// Replaces the plan.
    pub fn set(&mut self, plan: Plan) {
        self.election.set(&plan.candidacies);
        self.plan = plan;
        self.error = None;
        self.act();
    }

    /// Joins the multicast groups again. The kernel leaves them when a link goes down, however briefly.
    pub fn links_changed(&mut self) {
        if self.groups.take_if(|it| !it.is_empty()).is_some() {
            self.act();
        }
    }

    /// When [`Self::step`] returns at the latest; `None` without elections.
    pub fn next_round(&self) -> Option<Instant> {
        (!self.election.is_empty()).then_some(self.next_round)
    }

    /// Waits for messages or the next round, and handles them. Cancel safe.
    pub async fn step(&mut self) {
        tokio::select! {
            () = self.responder.readable() => {}
            () = tokio::time::sleep_until(self.next_round), if !self.election.is_empty() => {}
        }
        for _ in 0..MAX_MESSAGES {
            let Some((ifindex, message)) = self.responder.next() else {
                break;
            };
            if self.responder.lease(message.address()).is_none() {
                self.election.revoked(message.address());
            }
            if message.kind == REPLY {
                self.pace.replied(message.round);
            }
            self.election.receive(ifindex, &message);
        }
        if Instant::now() >= self.next_round {
            self.error = self.tick().err().map(|error| chain(&error));
        }
        self.act();
    }

    fn tick(&mut self) -> Result<(), AnnounceError> {
        self.last_round = Instant::now();
        self.next_round = self.last_round + self.pace.round();
        for address in self.held.keys().copied().map(encode) {
            if self.responder.lease(address).is_none() {
                self.election.revoked(address);
            }
        }
        let now = monotonic_nanoseconds()?;
        self.election.tick(now);
        self.pace.begin(self.election.round());
        self.responder.heartbeat(now, self.election.round())?;
        Ok(self
            .conflicts
            .step(self.election.leases(), &self.responder)?)
    }

    fn act(&mut self) {
        for action in self.election.take_actions() {
            if let Err(error) = self.responder.perform(action) {
                self.error = Some(chain(&error));
            }
        }
        if let Err(error) = self.join_groups() {
            self.error = Some(chain(&error));
        }
        let held: BTreeMap<_, _> = self
            .election
            .leases()
            .map(|(address, it)| (decode(address), it.term))
            .collect_tree();
        for address in held.keys().filter(|it| !self.held.contains_key(it)) {
            tracing::info!(%address, "announcing an address");
        }
        for address in self.held.keys().filter(|it| !held.contains_key(it)) {
            tracing::info!(%address, "stopped announcing an address");
        }
        self.held = held;
        self.schedule();
    }

    /// Each node keeps its own phase, so that nodes which react to one event do not claim at the same instant.
    fn schedule(&mut self) {
        let now = Instant::now();
        let (round, quiet_round) = (self.pace.round(), self.pace.quiet_round());
        let into_round = (now - self.last_round).as_secs_f64() % round.as_secs_f64();
        let soon = now + round.saturating_sub(Duration::from_secs_f64(into_round));
        self.next_round = if !self.election.is_busy() {
            self.last_round + quiet_round
        } else if self.next_round + quiet_round < now {
            soon
        } else {
            soon.min(self.next_round)
        };
    }

    fn join_groups(&mut self) -> Result<(), AnnounceError> {
        let leases = self.election.leases();
        let groups = leases.filter_map(|(address, it)| {
            Some((
                it.ifindex.try_into().ok()?,
                Ipv6Addr::try_from_ip(decode(address))?,
            ))
        });
        let groups: Vec<_> = groups.collect();
        if self.groups.as_ref() != Some(&groups) {
            Netlink::open()?.set_solicited_groups(self.mark, &groups)?;
            self.groups = Some(groups);
        }
        Ok(())
    }

    /// Whether this node has found or become the holder of each address for which it is a candidate.
    pub fn is_settled(&self) -> bool {
        let mut candidacies = self.plan.candidacies.iter();
        candidacies.all(|(address, it)| {
            it.priority == 0 || !it.may_claim || self.has_holder(decode(*address))
        })
    }

    /// Whether another node holds the address and responds.
    pub fn is_elsewhere(&self, address: IpAddr) -> bool {
        self.election.is_elsewhere(encode(address))
    }

    fn has_holder(&self, address: IpAddr) -> bool {
        self.held.contains_key(&address) || self.is_elsewhere(address)
    }

    /// For the Node's annotation.
    pub fn report(&self) -> Report {
        Report {
            links: self.plan.links.clone(),
            held: self.held.clone(),
        }
    }

    /// Why an address may be unreachable, or without one, why any may be.
    pub fn problems(&self) -> Vec<(Option<IpAddr>, String)> {
        let vacant = self
            .plan
            .expected
            .iter()
            .filter(|it| !self.has_holder(**it));
        let vacant = vacant.map(|address| (*address, format!("no node announces {address}")));
        let each = self
            .conflicts
            .problems()
            .chain(self.plan.problems.clone())
            .chain(vacant);
        let general = self.error.iter().map(|error| (None, error.clone()));
        general
            .chain(each.map(|(address, text)| (Some(address), text)))
            .collect()
    }
}
