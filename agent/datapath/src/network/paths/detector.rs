//! Decides which addresses of other nodes are unreachable, and when to probe them. Pure.
//!
//! A target is a node's `podCIDR`, for which its pod gateway responds, or one of its InternalIPs.
//!
//! ```text
//!               responds        silent for the timeout
//!   Unverified ──────────▶ Up ─────────────────────────▶ Down
//!                             ◀─────────────────────────
//!                               responds for the hold time
//! ```
//!
//! A target that has never responded may only be filtering probes, so it is never down. One that is up is probed when
//! a [`Hint`] says so, or as one of the few that this node watches for the leader. One that has answered connections
//! during a silent probe is down only after unanswered connections, and is then tried again periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::reachability::{MAX_REPORTED, Report};
use pintle_progress::{Hint, Latency, Unreachable};
use pintle_util::sort::CollectTree as _;
use pintle_view::journal::Changes;
use tokio::time::Instant;

use super::echo::{Probe, Reply};
use super::schedule::Schedule;

/// The attempts that are spread over a timeout.
pub(crate) const ATTEMPTS: u8 = 13;
/// Outlasts a sudden round trip of 1 s.
const MIN_TIMEOUT: Duration = Duration::from_millis(1_300);
const MAX_TIMEOUT: Duration = Duration::from_secs(13);
/// Between the attempts for a target that is not up.
const SLOW_INTERVAL: Duration = Duration::from_millis(500);
/// Of the longest recent time to a reply.
const HALF_LIFE: Duration = Duration::from_secs(15);
/// The least time after a probe, for one that unanswered traffic prompts.
const URGENT_GAP: Duration = Duration::from_millis(200);
/// The same for any other hint, and the period of a watched target.
const GAP: Duration = Duration::from_secs(1);
/// The same for a target that has never responded.
const UNVERIFIED_GAP: Duration = Duration::from_secs(5);
/// How long a target must respond to be up again. Each relapse within `STABLE` doubles it.
const MIN_HOLD: Duration = Duration::from_secs(1);
const MAX_HOLD: Duration = Duration::from_secs(32);
const STABLE: Duration = Duration::from_mins(2);
/// How long a target stays down while this node cannot probe it.
const MAX_VOID: Duration = Duration::from_secs(30);
/// The unanswered connections during a probe that take down a target which filters probes. The last one may only be slow.
const MIN_UNANSWERED: u8 = 2;
/// The nodes after this one, by name, that it watches. Those that are down do not count.
const WATCHED: usize = 3;
/// The least time between two probes, and the most in flight, of the background and of the urgent class.
const LIMITS: [(Duration, usize); 2] = [
    (Duration::from_millis(50), 32),
    (Duration::from_millis(10), 64),
];

/// Another node.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    /// Each probe with the addresses that it stands for. The first that has responded stands for the node.
    pub(crate) targets: Vec<(IpNet, Probe)>,
    /// Watched wherever its name sorts.
    pub(crate) is_watched: bool,
}

/// A probe to start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) target: IpNet,
    pub(crate) probe: Probe,
    /// For a `podCIDR`, the probe of its node's InternalIP.
    pub(crate) host: Option<Probe>,
    pub(crate) interval: Duration,
    is_urgent: bool,
}

/// How a probe ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Replied(Reply),
    Silent,
    /// The probe was silent, but a connection to the target was answered meanwhile.
    Filtered,
    /// Only [`Attempt::host`] replied: the pod network is broken, or it filters probes.
    HostOnly,
    /// The fault is this node's own.
    Void,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Unverified,
    Up,
    Down {
        since: Timestamp,
        responding_since: Option<Instant>,
    },
}

#[derive(Debug)]
struct Target {
    node: String,
    probe: Probe,
    state: State,
    /// The times to a reply, which include those of lost attempts.
    latency: Latency,
    last_latency: Duration,
    hold: Duration,
    restored: Option<Instant>,
    /// Since when all probes have been void.
    void_since: Option<Instant>,
    /// When the last probe ended.
    probed: Option<Instant>,
    /// When the next one is due, and whether it is urgent.
    due: Option<(Instant, bool)>,
    is_in_flight: bool,
    /// The target has not replied since an [`Outcome::Filtered`].
    is_filtered: bool,
    /// The unanswered connections that were sampled since the last probe ended.
    unanswered: u8,
}

impl Target {
    fn new(node: String, probe: Probe, now: Instant) -> Self {
        Self {
            node,
            probe,
            state: State::Unverified,
            latency: Latency::new(HALF_LIFE),
            last_latency: Duration::ZERO,
            hold: MIN_HOLD,
            restored: None,
            void_since: None,
            probed: None,
            due: Some((now, false)),
            is_in_flight: false,
            is_filtered: false,
            unanswered: 0,
        }
    }

    fn schedule(&mut self, gap: Duration, is_urgent: bool, now: Instant) {
        let at = self.probed.map_or(now, |it| now.max(it + gap));
        let (known, was_urgent) = self.due.unwrap_or((at, false));
        self.due = Some((at.min(known), is_urgent || was_urgent));
    }

    fn interval(&self) -> Duration {
        if self.state != State::Up {
            return SLOW_INTERVAL;
        }
        let floor = (self.last_latency * 3).clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        self.latency.timeout(floor, MAX_TIMEOUT) / u32::from(ATTEMPTS)
    }

    fn replied(&mut self, reply: Reply, interval: Duration, now: Instant) {
        self.is_filtered = false;
        if self.state == State::Up {
            self.last_latency = interval * u32::from(reply.waited);
            self.latency.record(self.last_latency);
            return;
        }
        // The lost attempts may be from before the node came up.
        self.last_latency = interval * u32::from(reply.waited.saturating_sub(reply.lost));
        if let State::Down {
            responding_since, ..
        } = &mut self.state
        {
            responding_since.take_if(|_| reply.lost > 1);
            if now < *responding_since.get_or_insert(now) + self.hold {
                return;
            }
            self.restored = Some(now);
        }
        self.state = State::Up;
        if !self.last_latency.is_zero() {
            // Address resolution may have delayed the reply.
            self.schedule(URGENT_GAP, false, now);
        }
    }

    fn filtered(&mut self) {
        if self.state != State::Unverified {
            (self.state, self.is_filtered) = (State::Up, true);
        }
    }

    /// A verdict that cannot be checked expires. The target is then up, so that it can be found down again.
    fn voided(&mut self, now: Instant) {
        let since = *self.void_since.get_or_insert(now);
        if matches!(self.state, State::Down { .. }) && now >= since + MAX_VOID {
            self.state = State::Up;
        }
    }

    fn missed(&mut self, now: Instant, time: Timestamp) {
        let since = match self.state {
            State::Unverified => return,
            State::Down { since, .. } => since,
            State::Up => {
                let is_relapse = self.restored.is_some_and(|it| now < it + STABLE);
                let doubled = MAX_HOLD.min(self.hold * 2);
                self.hold = if is_relapse { doubled } else { MIN_HOLD };
                time
            }
        };
        self.state = State::Down {
            since,
            responding_since: None,
        };
    }
}

/// A node's position in the ring: the order of names, from the one after this node's.
type Rank = (bool, String);

/// See the module.
#[derive(Debug)]
pub(crate) struct Detector {
    own: String,
    ring: BTreeMap<Rank, Peer>,
    /// The peers of each target. If they share an address, the first one owns it.
    claims: BTreeSet<(IpNet, Rank)>,
    targets: BTreeMap<IpNet, Target>,
    /// The peers with a target that has responded.
    verified: BTreeSet<Rank>,
    /// Those with [`Peer::is_watched`].
    pinned: BTreeSet<Rank>,
    watched: BTreeSet<IpNet>,
    down: Unreachable,
    schedule: Schedule,
    /// The earliest start and the probes in flight, by class.
    classes: [(Instant, usize); 2],
}

impl Detector {
    /// For the node with this name.
    pub(crate) fn new(own: String, now: Instant) -> Self {
        Self {
            own,
            ring: BTreeMap::new(),
            claims: BTreeSet::new(),
            targets: BTreeMap::new(),
            verified: BTreeSet::new(),
            pinned: BTreeSet::new(),
            watched: BTreeSet::new(),
            down: Unreachable::default(),
            schedule: Schedule::default(),
            classes: [(now, 0); 2],
        }
    }

    /// Replaces other nodes. An unchanged target keeps its state.
    pub(crate) fn set_peers(&mut self, peers: Changes<String, Peer>, now: Instant) {
        let mut touched = BTreeSet::new();
        for (name, peer) in peers.against(self.ring.keys().map(|it| &it.1)) {
            let rank = (name < self.own, name);
            for (cidr, _) in self
                .ring
                .remove(&rank)
                .into_iter()
                .flat_map(|it| it.targets)
            {
                self.claims.remove(&(cidr, rank.clone()));
                touched.insert(cidr);
            }
            self.verified.remove(&rank);
            self.pinned.remove(&rank);
            let Some(peer) = peer else { continue };
            for &(cidr, _) in &peer.targets {
                self.claims.insert((cidr, rank.clone()));
                touched.insert(cidr);
            }
            self.pinned.extend(peer.is_watched.then(|| rank.clone()));
            self.ring.insert(rank, peer);
        }
        for &cidr in &touched {
            self.assign(cidr, now);
        }
        for cidr in touched {
            self.verify(cidr);
        }
        self.watch(now);
    }

    fn claimants(&self, cidr: IpNet) -> impl Iterator<Item = &Rank> {
        let claims = self.claims.range((cidr, Rank::default())..);
        claims.take_while(move |it| it.0 == cidr).map(|it| &it.1)
    }

    /// Gives a target to its owner, or removes it.
    fn assign(&mut self, cidr: IpNet, now: Instant) {
        let known = self.targets.remove(&cidr);
        let owner = self.claimants(cidr).next().and_then(|rank| {
            let (_, probe) = self
                .ring
                .get(rank)?
                .targets
                .iter()
                .find(|it| it.0 == cidr)?;
            Some((rank.1.clone(), *probe))
        });
        if let Some((node, probe)) = owner {
            let known = known.filter(|it| it.probe == probe && it.node == node);
            let target = known.unwrap_or_else(|| Target::new(node, probe, now));
            self.targets.insert(cidr, target);
        }
        self.index(cidr);
    }

    /// Updates `schedule` and `down` after a change of a target.
    fn index(&mut self, cidr: IpNet) {
        let target = self.targets.get(&cidr);
        self.schedule.set(cidr, target.and_then(|it| it.due));
        match target.filter(|it| matches!(it.state, State::Down { .. })) {
            Some(target) => self.down.0.insert(cidr, target.node.clone()),
            None => self.down.0.remove(&cidr),
        };
    }

    /// Updates `verified` for the peers of a target.
    fn verify(&mut self, cidr: IpNet) {
        let peers: Vec<Rank> = self.claimants(cidr).cloned().collect();
        for rank in peers {
            if self.representative(&rank).is_some() {
                self.verified.insert(rank);
            } else {
                self.verified.remove(&rank);
            }
        }
    }

    /// The first of a peer's targets that has responded.
    fn representative(&self, rank: &Rank) -> Option<(IpNet, State)> {
        self.ring.get(rank)?.targets.iter().find_map(|(cidr, _)| {
            let state = self.targets.get(cidr)?.state;
            (state != State::Unverified).then_some((*cidr, state))
        })
    }

    /// The target that stands for each watched node.
    fn watched(&self) -> Vec<(&str, IpNet)> {
        let (mut watched, mut up, mut last) = (Vec::new(), 0, None);
        for rank in &self.verified {
            if up == WATCHED || watched.len() == MAX_REPORTED / 2 {
                break;
            }
            last = Some(rank);
            if let Some((cidr, state)) = self.representative(rank) {
                up += usize::from(state == State::Up);
                watched.push((rank.1.as_str(), cidr));
            }
        }
        let pinned = self.pinned.iter().filter(|it| Some(*it) > last);
        watched.extend(pinned.filter_map(|it| Some((it.1.as_str(), self.representative(it)?.0))));
        watched.truncate(MAX_REPORTED);
        watched
    }

    fn watch(&mut self, now: Instant) {
        self.watched = self.watched().into_iter().map(|it| it.1).collect_tree();
        for cidr in &self.watched {
            if let Some(target) = self.targets.get_mut(cidr).filter(|it| !it.is_in_flight) {
                target.schedule(GAP, true, now);
                self.schedule.set(*cidr, target.due);
            }
        }
    }

    pub(crate) fn hint(&mut self, address: IpAddr, hint: Hint, now: Instant) {
        let before = self.targets.range_mut(..=IpNet::from(address)).next_back();
        let Some((cidr, target)) = before.filter(|it| it.0.contains(&address)) else {
            return;
        };
        let is_unanswered = matches!(hint, Hint::Unanswered);
        target.unanswered = target.unanswered.saturating_add(is_unanswered.into());
        if target.is_in_flight {
            return;
        }
        match (target.state, hint) {
            (State::Up, Hint::Unanswered) => target.schedule(URGENT_GAP, true, now),
            (State::Up, Hint::InUse) => target.schedule(GAP, false, now),
            (State::Unverified | State::Down { .. }, Hint::Responded) => {
                target.schedule(URGENT_GAP, true, now);
            }
            (State::Unverified, _) => target.schedule(UNVERIFIED_GAP, false, now),
            (State::Up | State::Down { .. }, _) => {}
        }
        self.schedule.set(*cidr, target.due);
    }

    /// When to [`start`](Self::start) which probe.
    pub(crate) fn next(&self) -> Option<(Instant, IpNet)> {
        self.schedule.first([0, 1].map(|class| {
            let (earliest, in_flight) = self.classes[class];
            (in_flight < LIMITS[class].1).then_some(earliest)
        }))
    }

    pub(crate) fn start(&mut self, cidr: IpNet, now: Instant) -> Option<Attempt> {
        let target = self.targets.get_mut(&cidr)?;
        let (_, is_urgent) = target.due.take()?;
        self.schedule.set(cidr, None);
        target.is_in_flight = true;
        let peer = self
            .ring
            .get(&(target.node < self.own, target.node.clone()));
        let mut probes = peer.into_iter().flat_map(|it| &it.targets).map(|it| it.1);
        let host = probes.find(|it| it.source.is_none() && target.probe.source.is_some());
        let class = usize::from(is_urgent);
        self.classes[class] = (now + LIMITS[class].0, self.classes[class].1 + 1);
        Some(Attempt {
            target: cidr,
            probe: target.probe,
            host,
            interval: target.interval(),
            is_urgent,
        })
    }

    /// Returns whether the [verdict](Self::unreachable) or the [report](Self::report) may have changed.
    pub(crate) fn finish(
        &mut self,
        attempt: Attempt,
        outcome: Outcome,
        (now, time): (Instant, Timestamp),
    ) -> bool {
        self.classes[usize::from(attempt.is_urgent)].1 -= 1;
        let target = self.targets.get_mut(&attempt.target);
        let Some(target) = target.filter(|it| it.is_in_flight && it.probe == attempt.probe) else {
            return false;
        };
        (target.is_in_flight, target.probed) = (false, Some(now));
        let before = std::mem::discriminant(&target.state);
        let unanswered = std::mem::take(&mut target.unanswered);
        let outcome = match outcome {
            Outcome::Silent | Outcome::HostOnly
                if target.is_filtered && unanswered < MIN_UNANSWERED =>
            {
                Outcome::Void
            }
            Outcome::HostOnly if target.state == State::Up && unanswered == 0 => Outcome::Void,
            other => other,
        };
        target.void_since.take_if(|_| outcome != Outcome::Void);
        match outcome {
            Outcome::Replied(reply) => target.replied(reply, attempt.interval, now),
            Outcome::Silent | Outcome::HostOnly => target.missed(now, time),
            Outcome::Filtered => target.filtered(),
            Outcome::Void => target.voided(now),
        }
        if let State::Down {
            responding_since, ..
        } = target.state
        {
            target.schedule(SLOW_INTERVAL, responding_since.is_some(), now);
        }
        if self.watched.contains(&attempt.target) {
            target.schedule(GAP, true, now);
        }
        let has_changed = before != std::mem::discriminant(&target.state);
        self.index(attempt.target);
        if has_changed {
            self.verify(attempt.target);
            self.watch(now);
        }
        has_changed
    }

    pub(crate) fn unreachable(&self) -> Unreachable {
        self.down.clone()
    }

    /// The watched nodes that are down.
    pub(crate) fn report(&self) -> Report {
        let down = |(name, cidr): (&str, IpNet)| match self.targets.get(&cidr)?.state {
            State::Down { since, .. } => Some((name.to_owned(), since)),
            _ => None,
        };
        Report(self.watched().into_iter().filter_map(down).collect_tree())
    }
}

#[cfg(test)]
mod tests;
