//! Elects the holder of each address among the nodes of its link. A pure state machine.
//!
//! Followers query the holder, whose data path replies. A follower claims an address whose holder is silent or has a
//! lower priority. Holders query the link for duplicates, and the higher [`Rank`] revokes the lower. There is no
//! quorum: each side of a partition serves its own clients.
//!
//! A silent holder may have failed, or the follower may be cut off. Where a third node can tell, the claim is therefore
//! [`PROVISIONAL`] until one confirms it.
//!
//! Timeouts count unanswered queries, not time, so a pause of this process accuses no other node. Only a reply to a
//! recent query changes who holds an address, so a replayed frame does not.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::take;

use pintle_ebpf_abi::announce::{
    Address, Lease, Message, NOTICE, QUERY, REPLY, REPLY_WINDOW, REVOKE,
};
use pintle_util::sort::{CollectTree as _, Order as _};

pub(super) const BROADCAST: u64 = (1 << 48) - 1;

// The bits of a priority. A holder with none of them hands its address to any candidate.
pub(super) const ELIGIBLE: u16 = 1;
/// The node is not cordoned.
pub(super) const SCHEDULABLE: u16 = 2;
/// The node is healthy and has a session, so its endpoints are current.
pub(super) const CURRENT: u16 = 4;
/// The node has a ready backend, if the address needs a local one.
pub(super) const SERVING: u16 = 8;
pub(super) const BEST: u16 = ELIGIBLE | SCHEDULABLE | CURRENT | SERVING;

/// Unanswered queries after which an address is vacant.
const MISSES: u8 = 10;
/// Rounds for which a holder's lower priority is confirmed.
const DOUBTS: u8 = 2;
/// Candidates wait up to this many more rounds, which spreads the addresses, and as many again unless they are [`BEST`].
const SKEW: u8 = 3;
/// Rounds for which an ineligible holder waits for a successor.
const LINGER: u8 = 20;
/// The rounds after a claim in which it is announced: switches and routers drop frames.
const ANNOUNCEMENTS: [u64; 4] = [0, 1, 3, 12];
/// Addresses of each holder that a quiet round queries.
const SAMPLE: usize = 2;
/// Queries in one round, whose replies must fit the ring buffer.
const MAX_QUERIES: usize = 256;

/// The term of a claim that loses to every other of its priority.
const PROVISIONAL: u32 = 0;
/// Rounds after which it counts without a witness. A node that is cut off has a lower priority by then.
const PROBATION: u64 = 100;

/// This node's standing for one address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Candidacy {
    pub(super) ifindex: u32,
    pub(super) mac: u64,
    pub(super) priority: u16,
    /// Bits that have changed too recently to justify a takeover: the holder's may be about to follow.
    pub(super) unsure: u16,
    /// Otherwise it only keeps what it holds.
    pub(super) may_claim: bool,
    /// No other node is a candidate, so one unanswered query is enough.
    pub(super) is_sole: bool,
    /// The link has at least two other nodes.
    pub(super) has_witness: bool,
    /// See [`Lease::grace`].
    pub(super) grace: u64,
    /// Nanoseconds for which a predecessor keeps its connections.
    pub(super) drain: u64,
}

/// What the driver must do, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Claim(Address, Lease),
    /// Must not recreate a revoked lease.
    Update(Address, Lease),
    Release(Address),
    /// Sends a gratuitous ARP or an unsolicited neighbour advertisement, if the lease still exists.
    Announce(Address),
    Send {
        ifindex: u32,
        to: u64,
        message: Message,
    },
}

/// Priority, term and tenure.
type Rank = (u16, u32, u64);

fn rank(reply: &Message) -> Rank {
    (reply.priority, reply.term, reply.tenure)
}

/// The election of one address.
#[derive(Debug, Default)]
struct Contest {
    address: Address,
    own: Candidacy,
    lease: Option<Lease>,
    /// The last reply of another holder.
    rival: Option<Message>,
    /// The highest term seen.
    term: u32,
    /// The rounds of the claim, the last query and the last notice received.
    claimed: u64,
    queried: u64,
    noticed: u64,
    misses: u8,
    /// Rounds for which the holder, which may be this node, has been waiting for a successor.
    doubts: u8,
    skew: u8,
    /// The next round queries it, and a holder announces it again.
    is_due: bool,
}

impl Contest {
    fn send(&self, kind: u16, to: u64, round: u64) -> Action {
        let [address_0, address_1] = self.address;
        let tenure = self
            .rival
            .filter(|_| kind != QUERY && to != BROADCAST)
            .map_or(0, |it| it.tenure);
        let message = Message {
            address_0,
            address_1,
            round,
            tenure,
            sender: self.own.mac,
            kind,
            ..Message::default()
        };
        Action::Send {
            ifindex: self.own.ifindex,
            to,
            message,
        }
    }

    fn notice(&self) -> Action {
        self.send(NOTICE, BROADCAST, 0)
    }

    fn is_candidate(&self) -> bool {
        self.own.may_claim && self.own.priority != 0
    }

    fn outranks_holder(&self) -> bool {
        let (own, sure) = (self.own.priority, !self.own.unsure);
        self.is_candidate()
            && self
                .rival
                .is_some_and(|it| own > it.priority && own & sure > it.priority & sure)
    }

    /// Whether a decision is pending.
    fn is_open(&self) -> bool {
        if self.lease.is_some() {
            return self.own.priority == 0;
        }
        let is_unknown = self.misses > 0 || self.rival.is_none();
        self.outranks_holder() || is_unknown && (self.misses < MISSES || self.is_candidate())
    }

    /// Addresses of one group share their fate, so a sample stands for all. A holder's are grouped by predecessor,
    /// which may return.
    fn group(&self) -> (bool, Option<u64>, u32, u64) {
        let rival = self.rival.filter(|_| self.misses < MISSES);
        (
            self.lease.is_some(),
            rival.map(|it| it.sender),
            self.own.ifindex,
            self.own.grace,
        )
    }

    fn should_claim(&self) -> bool {
        let delay = self.skew + if self.own.priority == BEST { 0 } else { SKEW };
        let is_alone = self.own.is_sole && self.rival.is_none();
        let is_vacant = self.misses >= if is_alone { 1 } else { MISSES + delay };
        let is_weak = u64::from(self.misses) <= REPLY_WINDOW
            && self.doubts >= DOUBTS + delay
            && self.outranks_holder();
        self.lease.is_none() && self.is_candidate() && (is_vacant || is_weak)
    }

    fn claim(&mut self, round: u64, now: u64, actions: &mut Vec<Action>) {
        let predecessor = self.rival.filter(|_| self.misses < MISSES);
        self.term = self.term.saturating_add(1);
        let is_provisional = self.own.has_witness && predecessor.is_none();
        let lease = Lease {
            // Rounds start at random and never repeat.
            tenure: round,
            grace: self.own.grace,
            mac: self.own.mac,
            predecessor: predecessor.map_or(0, |it| it.sender),
            drain_until: predecessor.map_or(0, |_| now + self.own.drain),
            ifindex: self.own.ifindex.into(),
            term: if is_provisional {
                PROVISIONAL
            } else {
                self.term
            },
            priority: self.own.priority,
            padding: 0,
        };
        (self.lease, self.claimed, self.misses, self.doubts) = (Some(lease), round, 0, 0);
        actions.push(Action::Claim(self.address, lease));
        actions.extend(self.rival.map(|it| self.send(REVOKE, it.sender, 0)));
    }

    fn confirm(&mut self, actions: &mut Vec<Action>) {
        if let Some(lease) = self.lease.as_mut().filter(|it| it.term == PROVISIONAL) {
            self.term = self.term.max(PROVISIONAL + 1);
            lease.term = self.term;
            actions.push(Action::Update(self.address, *lease));
        }
    }

    fn follow(&mut self) {
        (self.lease, self.rival, self.misses, self.doubts) = (None, None, 0, 0);
    }

    fn release(&mut self, actions: &mut Vec<Action>) {
        if self.lease.is_some() {
            actions.extend([Action::Release(self.address), self.notice()]);
            self.follow();
        }
    }

    fn must_announce(&self, round: u64) -> bool {
        self.lease.is_some() && ANNOUNCEMENTS.contains(&(round - self.claimed))
    }

    fn step(&mut self, round: u64, now: u64, actions: &mut Vec<Action>) {
        if self.should_claim() {
            self.claim(round, now, actions);
        }
        let is_weak = if self.lease.is_some() {
            self.own.priority == 0
        } else {
            self.outranks_holder()
        };
        self.doubts = if is_weak {
            self.doubts.saturating_add(1)
        } else {
            0
        };
        if self.doubts > LINGER {
            self.release(actions);
        }
        let is_due = take(&mut self.is_due);
        self.queried = round;
        if self.must_announce(round) {
            actions.extend([Action::Announce(self.address), self.notice()]);
        } else if is_due && self.lease.is_some() && !is_weak {
            actions.push(Action::Announce(self.address));
        }
        let holder = self
            .rival
            .filter(|_| self.lease.is_none() && self.misses == 0 && !is_weak);
        actions.push(self.send(QUERY, holder.map_or(BROADCAST, |it| it.sender), round));
        if self.lease.is_none() {
            self.misses = self.misses.saturating_add(1);
        }
    }

    /// Settles a duplicate.
    fn contend(&mut self, mut lease: Lease, reply: &Message, actions: &mut Vec<Action>) {
        if rank(reply) > (lease.priority, lease.term, lease.tenure) {
            // The notice makes the winner announce the address again.
            self.release(actions);
            self.rival = Some(*reply);
            return;
        }
        self.rival = Some(*reply);
        actions.extend([
            self.send(REVOKE, reply.sender, 0),
            Action::Announce(self.address),
        ]);
        self.is_due = true;
        if reply.term >= lease.term {
            self.term = self.term.saturating_add(1);
            lease.term = self.term;
            self.lease = Some(lease);
            actions.push(Action::Update(self.address, lease));
        }
    }
}

/// The elections that one node takes part in.
#[derive(Debug)]
pub(super) struct Election {
    contests: BTreeMap<Address, Contest>,
    round: u64,
    /// A duplicate was found in this round, so all held addresses are checked next.
    has_duplicate: bool,
    actions: Vec<Action>,
}

impl Election {
    /// Adopts the leases of an earlier agent.
    pub(super) fn new(seed: u64, leases: impl IntoIterator<Item = (Address, Lease)>) -> Self {
        let adopt = |(address, lease): (Address, Lease)| {
            let ifindex = u32::try_from(lease.ifindex).unwrap_or_default();
            let own = Candidacy {
                ifindex,
                mac: lease.mac,
                ..Candidacy::default()
            };
            (
                address,
                Contest {
                    address,
                    own,
                    lease: Some(lease),
                    term: lease.term,
                    ..Contest::default()
                },
            )
        };
        Self {
            contests: leases.into_iter().map(adopt).collect_tree(),
            // Far from both 0 and an overflow.
            round: seed >> 2 | 1 << 62,
            has_duplicate: false,
            actions: Vec::new(),
        }
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        take(&mut self.actions)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.contests.is_empty()
    }

    /// Whether the next round should follow soon.
    pub(super) fn is_busy(&self) -> bool {
        self.contests.values().any(|it| it.is_due || it.is_open())
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = (Address, Lease)> {
        self.contests
            .values()
            .filter_map(|it| Some((it.address, it.lease?)))
    }

    /// Whether another node holds the address and responds.
    pub(super) fn is_elsewhere(&self, address: Address) -> bool {
        let contest = self.contests.get(&address);
        contest.is_some_and(|it| it.lease.is_none() && it.rival.is_some() && it.misses < MISSES)
    }

    /// Replaces the addresses and this node's standing for each.
    pub(super) fn set(&mut self, wanted: &BTreeMap<Address, Candidacy>) {
        self.contests.retain(|address, contest| {
            let link = |it: &Candidacy| (it.ifindex, it.mac);
            let stays = wanted.get(address).map(link) == Some(link(&contest.own));
            if !stays {
                contest.release(&mut self.actions);
            }
            stays
        });
        for (&address, &own) in wanted {
            let contest = self.contests.entry(address).or_default();
            if contest.own == own {
                continue;
            }
            let mut hasher = DefaultHasher::new();
            (address, own.mac).hash(&mut hasher);
            contest.skew = hasher.finish().to_le_bytes()[0] % SKEW;
            if !contest.is_candidate() {
                // The vacancy was last seen some time ago.
                contest.misses = contest.misses.min(MISSES - DOUBTS);
            }
            (contest.address, contest.own) = (address, own);
            if let Some(lease) = contest
                .lease
                .as_mut()
                .filter(|it| (it.priority, it.grace) != (own.priority, own.grace))
            {
                (lease.priority, lease.grace) = (own.priority, own.grace);
                self.actions.push(Action::Update(address, *lease));
                self.actions.push(contest.notice());
            }
        }
    }

    /// The data path has no lease for this address.
    pub(super) fn revoked(&mut self, address: Address) {
        if let Some(contest) = self
            .contests
            .get_mut(&address)
            .filter(|it| it.lease.is_some())
        {
            contest.follow();
        }
    }

    /// Starts a round at this monotonic time. All messages so far must have been received.
    pub(super) fn tick(&mut self, now: u64) {
        self.round += 1;
        for contest in self.contests.values_mut() {
            if self.round - contest.claimed > PROBATION {
                contest.confirm(&mut self.actions);
            }
        }
        let has_duplicate = take(&mut self.has_duplicate);
        let is_suspect = |it: &&Contest| {
            it.lease.is_none() && (it.misses == 1 || it.doubts == 0 && it.outranks_holder())
        };
        let suspects: BTreeSet<_> = self
            .contests
            .values()
            .filter(is_suspect)
            .map(Contest::group)
            .collect_tree();
        let mut contests: Vec<_> = self.contests.values_mut().collect();
        contests.order_by_key(|it| it.queried);
        let mut sampled = BTreeMap::new();
        contests.retain(|it| {
            let count: &mut usize = sampled.entry(it.group()).or_default();
            *count += 1;
            *count <= SAMPLE
                || it.is_due
                || it.is_open()
                || it.must_announce(self.round)
                || has_duplicate && it.lease.is_some()
                || suspects.contains(&it.group())
        });
        for contest in contests.into_iter().take(MAX_QUERIES) {
            contest.step(self.round, now, &mut self.actions);
        }
    }

    /// Takes an authenticated message.
    pub(super) fn receive(&mut self, ifindex: u64, message: &Message) {
        let contest = self.contests.get_mut(&message.address());
        let Some(contest) = contest
            .filter(|it| u64::from(it.own.ifindex) == ifindex && it.own.mac != message.sender)
        else {
            return;
        };
        if message.kind == NOTICE {
            if contest.lease.is_some_and(|it| it.tenure == message.tenure) {
                return contest.confirm(&mut self.actions);
            }
            contest.is_due = true;
            if std::mem::replace(&mut contest.noticed, self.round) != self.round {
                self.actions
                    .push(contest.send(QUERY, message.sender, self.round));
            }
            return;
        }
        let age = self.round.wrapping_sub(message.round);
        if message.kind != REPLY || age > REPLY_WINDOW || message.round < contest.claimed {
            return;
        }
        contest.term = contest.term.max(message.term);
        if let Some(lease) = contest.lease {
            self.has_duplicate = true;
            contest.contend(lease, message, &mut self.actions);
            return;
        }
        let knows_better = u64::from(contest.misses) <= REPLY_WINDOW
            && contest
                .rival
                .is_some_and(|it| it.sender != message.sender && rank(&it) > rank(message));
        if message.term == PROVISIONAL && knows_better {
            return;
        }
        contest.misses = contest.misses.min(age.to_le_bytes()[0]);
        if contest
            .rival
            .is_none_or(|it| (message.round, rank(message)) > (it.round, rank(&it)))
        {
            contest.rival = Some(*message);
            if message.term == PROVISIONAL {
                self.actions.push(contest.send(NOTICE, message.sender, 0));
            }
        }
    }
}
