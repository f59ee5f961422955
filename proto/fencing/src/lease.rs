//! A node's lease: the promises of its witnesses, and what they allow it to do with its watchdog.

use crate::message::{Kind, Message, id};
use crate::record::{Peer, Plan};
use crate::{LEASE, Millis};

/// What to do with the watchdog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The node is not armed.
    Stop,
    /// Start it if necessary, feed it and then call [`Lease::fed`].
    Feed,
    /// Do not touch it: even opening it is a feed.
    Starve,
    /// It should have fired, and the node may be fenced by now. That happens after a suspend.
    Reset,
}

#[derive(Debug, Default)]
struct Promises {
    witness: u64,
    incarnation: u64,
    /// When that incarnation was first seen. Responses to earlier heartbeats may be from its predecessor.
    since: Millis,
    expires: Millis,
    is_confirmed: bool,
    is_retired: bool,
}

impl Promises {
    fn is_valid(&self, now: Millis) -> bool {
        self.is_retired || now < self.expires
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct Lease {
    plan: Plan,
    /// In the order of the plan's witnesses.
    promises: Vec<Promises>,
    is_enforced: bool,
    /// When the watchdog has fired for certain, unless it is fed again.
    overdue: Option<Millis>,
}

impl Lease {
    /// A lease without promises. `is_enforced` continues a plan that an earlier feeder has reported as enforced.
    pub fn new(plan: Plan, is_enforced: bool, now: Millis) -> Self {
        let promises = plan.witnesses.iter().map(|peer| Promises {
            witness: id(&peer.name),
            since: now,
            ..Promises::default()
        });
        Self {
            promises: promises.collect(),
            plan,
            is_enforced,
            overdue: None,
        }
    }

    /// Takes a later plan. Its commit has ended the current one, so nothing is enforced until the new witnesses respond.
    pub fn follow(&mut self, plan: &Plan, now: Millis) {
        if plan.ticket > self.plan.ticket {
            *self = Self::new(plan.clone(), false, now);
        }
    }

    /// The ticket of the plan, once the node feeds only under a valid promise.
    pub fn enforced(&self) -> Option<u64> {
        self.is_enforced.then_some(self.plan.ticket)
    }

    /// The witnesses without a valid promise.
    pub fn silent(&self, now: Millis) -> impl Iterator<Item = &Peer> {
        let all = self.plan.witnesses.iter().zip(&self.promises);
        all.filter_map(move |(peer, it)| (!it.is_valid(now)).then_some(peer))
    }

    /// One heartbeat for each witness.
    pub fn heartbeats(&self, now: Millis) -> impl Iterator<Item = (&Peer, Message)> {
        let messages = self.promises.iter().map(move |it| Message {
            witness: it.witness,
            boot: self.plan.boot,
            stamp: now,
            kind: Kind::Heartbeat {
                incarnation: it.incarnation,
            },
        });
        self.plan.witnesses.iter().zip(messages)
    }

    /// Takes a promise or a farewell.
    pub fn receive(&mut self, message: &Message, now: Millis) {
        let (incarnation, is_confirmed, is_retired) = match message.kind {
            Kind::Promise {
                incarnation,
                is_confirmed,
            } => (incarnation, is_confirmed, false),
            Kind::Farewell { incarnation } => (incarnation, false, true),
            _ => return,
        };
        let mut all = self.promises.iter_mut();
        let Some(known) = all.find(|it| it.witness == message.witness) else {
            return;
        };
        if message.boot != self.plan.boot || message.stamp > now {
            return;
        }
        if known.incarnation != incarnation {
            if message.stamp < known.since {
                return;
            }
            (known.incarnation, known.since) = (incarnation, now);
            (known.is_confirmed, known.is_retired) = (false, false);
        }
        known.expires = known.expires.max(message.stamp + LEASE);
        known.is_confirmed |= is_confirmed;
        known.is_retired |= is_retired;
    }

    /// What to do now.
    pub fn action(&self, now: Millis) -> Action {
        if self.promises.is_empty() || !(self.is_enforced || self.is_ready(now)) {
            Action::Stop
        } else if !self.is_enforced || self.promises.iter().any(|it| it.is_retired) {
            Action::Feed
        } else if self.overdue.is_some_and(|it| now > it) {
            Action::Reset
        } else if self.promises.iter().any(|it| it.is_valid(now)) {
            Action::Feed
        } else {
            Action::Starve
        }
    }

    /// Notes a feed that was decided at `decided` and is complete at `now`.
    pub fn fed(&mut self, decided: Millis, now: Millis, timeout_seconds: u32) {
        self.overdue = Some(decided + 2_000 * Millis::from(timeout_seconds));
        self.is_enforced |= self.is_ready(now);
    }

    /// Whether every witness could testify. Until then the node cannot be fenced, so its watchdog stays off.
    fn is_ready(&self, now: Millis) -> bool {
        let is_ready = |it: &Promises| it.is_confirmed && !it.is_retired && it.is_valid(now);
        !self.promises.is_empty() && self.promises.iter().all(is_ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::witness::Witness;

    fn plan(ticket: u64) -> Plan {
        let witnesses = ["a", "b"].map(|name| Peer {
            name: name.to_owned(),
            address: [192, 0, 2, 1].into(),
        });
        Plan {
            ticket,
            boot: 9,
            witnesses: witnesses.into(),
        }
    }

    fn exchange(lease: &mut Lease, witness: &mut Witness<()>, now: Millis) {
        let heartbeats: Vec<_> = lease.heartbeats(now).map(|it| it.1).collect();
        for response in heartbeats
            .iter()
            .filter_map(|it| witness.receive(it, (), now))
        {
            lease.receive(&response, now);
        }
    }

    /// A lease that is enforced at time 2, and its witness `a`.
    fn enforced() -> (Lease, Witness<()>) {
        let mut lease = Lease::new(plan(5), false, 0);
        let mut witnesses = [Witness::new("a", 1), Witness::new("b", 2)];
        for now in [1, 2] {
            assert_eq!(lease.enforced(), None);
            for witness in &mut witnesses {
                exchange(&mut lease, witness, now);
            }
            lease.fed(now, now, 15);
        }
        assert_eq!(lease.enforced(), Some(5));
        let [first, _] = witnesses;
        (lease, first)
    }

    #[test]
    fn a_node_whose_witnesses_never_respond_does_not_start_its_watchdog() {
        let mut lease = Lease::new(plan(5), false, 0);
        lease.fed(60_000, 60_000, 15);
        assert_eq!(
            (lease.action(60_000), lease.enforced()),
            (Action::Stop, None)
        );
    }

    #[test]
    fn one_promise_is_enough_and_an_older_plan_disarms_nothing() {
        let (mut lease, mut witness) = enforced();
        lease.follow(&Plan::default(), 3);
        assert_eq!(lease.action(LEASE + 2), Action::Starve);
        exchange(&mut lease, &mut witness, 10_000);
        assert_eq!(lease.action(10_000), Action::Feed);
    }

    #[test]
    fn a_node_that_outlives_its_watchdog_resets_despite_new_promises() {
        let (mut lease, mut witness) = enforced();
        exchange(&mut lease, &mut witness, 60_000);
        assert_eq!(lease.action(60_000), Action::Reset);
    }

    #[test]
    fn a_farewell_lasts_until_the_successor_responds_and_does_not_return() {
        let (mut lease, mut witness) = enforced();
        witness.retire();
        let ((), farewell) = witness.farewells().next().unwrap();
        lease.receive(&farewell, 3);
        assert_eq!(lease.action(1_000_000), Action::Feed);
        lease.fed(1_000_000, 1_000_000, 15);
        exchange(&mut lease, &mut Witness::new("a", 3), 1_000_000);
        lease.receive(&farewell, 1_000_001);
        assert_eq!(lease.action(1_000_000 + LEASE), Action::Starve);
    }
}
