//! How plans change: the leader's choice of witnesses and of the next record, and how an agent follows records.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use crate::message::id;
use crate::record::{MAX_WITNESSES, MIN_WITNESSES, Peer, Plan, Record, Report};

/// Witnesses beside the servers, so that a node outlives all of those.
const NEIGHBORS: usize = 2;
/// A restore raises the revision by at least this. A restored record may be one that the node no longer enforces.
pub const RESTORE_GAP: u64 = 1_000_000_000;

/// The nodes that can be witnesses, in a ring by the hashes of their names.
#[derive(Debug, Default)]
pub struct Roster(BTreeMap<u64, Peer>);

impl Roster {
    /// Adds, changes or removes a node. True if that changed the roster.
    pub fn set(&mut self, node: &str, peer: Option<Peer>) -> bool {
        match peer {
            Some(peer) => self.0.insert(id(node), peer.clone()) != Some(peer),
            None => self.0.remove(&id(node)).is_some(),
        }
    }

    /// The witnesses for a node: the servers and its next neighbors. Empty if they are too few.
    pub fn witnesses(&self, node: &str, servers: &BTreeSet<String>) -> Vec<Peer> {
        let own = id(node);
        let chosen = servers.iter().filter_map(|it| self.0.get(&id(it)));
        let chosen = chosen.filter(|it| it.name != node);
        let ring = self.0.range(own..).chain(self.0.range(..own));
        let neighbors = ring
            .map(|(_, peer)| peer)
            .filter(|it| it.name != node && !servers.contains(&it.name));
        let all = chosen
            .take(MAX_WITNESSES - NEIGHBORS)
            .chain(neighbors.take(NEIGHBORS));
        let mut all: Vec<Peer> = all.cloned().collect();
        if all.len() < MIN_WITNESSES {
            all.clear();
        }
        all
    }
}

/// What a reset of a node would achieve.
#[derive(Debug, PartialEq, Eq)]
pub enum Need {
    /// Nothing, because the node has no protected pod.
    Idle,
    /// Nothing, because each protected pod has a volume that is tied to the node.
    Tied,
    /// A pod could move. The node should have these witnesses.
    Witnesses(Vec<Peer>),
}

/// What the leader knows of a node beside its record and report.
#[derive(Debug)]
pub struct Facts {
    /// Fencing is on.
    pub is_on: bool,
    /// Whether the node is to be armed.
    pub need: Need,
    /// It has just renewed its Lease.
    pub is_live: bool,
    /// The store's revision.
    pub revision: u64,
    /// The time of day.
    pub now: Time,
}

/// The record that a node should have. Write it only if the Node is unchanged.
pub fn next(record: Option<&Record>, report: Option<&Report>, facts: Facts) -> Option<Record> {
    let boot = report.map_or(0, |it| it.boot);
    let mut fence = record.and_then(|it| it.fence.clone());
    if let Some(record) = record.filter(|it| it.is_fenced())
        && (boot == 0 || boot == record.plan.boot)
    {
        return Some(record.clone());
    }
    if !facts.is_on {
        return None;
    }
    let has_watchdog = report.is_some_and(|it| it.timeout_seconds.is_some());
    let is_tied = facts.need == Need::Tied;
    let wanted = match facts.need {
        Need::Witnesses(witnesses) if has_watchdog => Some(witnesses),
        _ => None,
    };
    // Any new plan disarms the node until all of its witnesses respond, so it also arms the node again.
    if let Some(record) = record.filter(|it| it.plan.boot == boot)
        && (facts.revision.checked_sub(record.plan.ticket)).is_some_and(|it| it < RESTORE_GAP)
        && record.is_tied == is_tied
        && !record.is_given_up(report)
    {
        // A node that is already lost could not confirm other witnesses, and would never be fenced.
        let is_kept = wanted.is_some() && !facts.is_live && record.armed(report).is_some();
        if is_kept || record.plan.witnesses == wanted.as_deref().unwrap_or_default() {
            return Some(record.clone());
        }
    }
    if let Some(fence) = &mut fence {
        fence.returned.get_or_insert(facts.now);
    }
    let plan = Plan {
        ticket: facts.revision,
        boot,
        witnesses: wanted.unwrap_or_default(),
    };
    Some(Record {
        plan,
        fence,
        is_tied,
    })
}

/// What an agent keeps until the machine restarts, so that a new feeder continues where the last one ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Assignment {
    /// The latest plan, with this boot.
    pub plan: Plan,
    /// The node is to be a witness.
    pub is_on: bool,
    /// The feeder enforces the plan. This must be stored before it is reported.
    pub is_enforced: bool,
}

impl Assignment {
    /// That of a new boot.
    pub fn new(boot: u64) -> Self {
        let mut assignment = Self::default();
        assignment.plan.boot = boot;
        assignment
    }

    /// Whether to ask the leader for a later plan, given the ticket that the feeder enforces and the number of its silent
    /// witnesses. The node still enforces this plan, because the request may never arrive.
    pub fn asks_to_disarm(&self, enforced: Option<u64>, silent: usize) -> bool {
        enforced == Some(self.plan.ticket) && silent == self.plan.witnesses.len()
    }

    /// Follows the Node at this resourceVersion, which may be older than one that was seen before.
    pub fn follow(&mut self, record: Option<&Record>, version: u64) {
        let (ticket, witnesses) = match record.map(|it| &it.plan) {
            Some(plan) if plan.boot == self.plan.boot => (plan.ticket, plan.witnesses.clone()),
            Some(plan) => (plan.ticket, Vec::new()),
            // Above the ticket of the removed record, and below that of any later one.
            None if self.is_on => (version.saturating_sub(1), Vec::new()),
            None => return,
        };
        if ticket > self.plan.ticket {
            (self.plan.ticket, self.plan.witnesses) = (ticket, witnesses);
            (self.is_on, self.is_enforced) = (record.is_some(), false);
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;

    use super::*;

    fn roster(names: &str) -> Roster {
        let mut roster = Roster::default();
        for name in names.split(' ') {
            let (name, address) = (name.to_owned(), [192, 0, 2, 1].into());
            roster.set(&name.clone(), Some(Peer { name, address }));
        }
        roster
    }

    #[test]
    fn witnesses_are_the_servers_and_two_neighbors_and_never_one_machine() {
        let servers = ["s1", "s2"].map(str::to_owned).into();
        let count = |names, node| roster(names).witnesses(node, &servers).len();
        assert_eq!(count("s1 s2 a b c d", "a"), 4);
        assert_eq!(count("s1 s2 a b c d", "s1"), 3);
        assert_eq!(count("s1 a b", "a"), 2);
        assert_eq!(count("s1 a", "a"), 0);
    }

    #[test]
    fn a_restored_record_is_not_armed_and_a_lost_node_keeps_its_witnesses() {
        let witnesses = |names| roster(names).witnesses("n", &BTreeSet::new());
        let facts = |names, revision, is_live| Facts {
            is_on: true,
            need: Need::Witnesses(witnesses(names)),
            is_live,
            revision,
            now: Time(Timestamp::UNIX_EPOCH),
        };
        let report = Report {
            boot: 9,
            timeout_seconds: Some(15),
            ticket: Some(5),
            ..Report::default()
        };
        let record = next(None, Some(&report), facts("a b", 5, false)).unwrap();
        let armed = |facts| next(Some(&record), Some(&report), facts)?.armed(Some(&report));
        assert_eq!(armed(facts("a c", 6, false)), Some(15));
        assert_eq!(armed(facts("a c", 6, true)), None);
        assert_eq!(armed(facts("a b", 5 + RESTORE_GAP, false)), None);

        // A request ends its own plan, even between two renewals of the Lease, and no later one.
        let asking = Report {
            asks_to_disarm: true,
            ..report.clone()
        };
        let later = next(Some(&record), Some(&asking), facts("a b", 6, false)).unwrap();
        assert_eq!((later.plan.ticket, later.armed(Some(&asking))), (6, None));
        assert_eq!(
            next(Some(&later), Some(&asking), facts("a b", 7, true)),
            Some(later)
        );
    }
}
