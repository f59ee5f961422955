//! Heartbeats that wait for neither openraft's core nor a disk, and what their responses tell the sender.
//!
//! The core blocks on every sync, so its own heartbeats measure the disks. These show only that a process runs and a link
//! works, and carry the figures of [`super::timing`]. A candidate sends them too, so that no other member stands while
//! the votes are being synced. They are pipelined: a long round trip does not widen the gaps between them.
//!
//! openraft's heartbeats are sent only while a member lacks something.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::{LogId, Vote};
use pintle_proto::raft::Kind;
use tokio::time::{Instant, timeout};

use super::members::CAUGHT_UP;
use super::network::MailError;
use super::timing::{Figures, MAX_ELECTION_TIMEOUT};
use super::types::log_id;
use super::{Engine, ServerMetrics, is_majority, message, peer};

/// Heartbeats in flight to one member.
const MAX_IN_FLIGHT: usize = 32;

/// The body of [`Kind::Heartbeat`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    /// Committed if the sender leads.
    pub(crate) vote: Vote<u64>,
    pub(crate) last: Option<LogId<u64>>,
    pub(crate) applied_next: u64,
    /// The sender can commit, and receives the responses of this member.
    pub(crate) is_working: bool,
    /// Between the sender and this member.
    pub(crate) round_trip: Duration,
    /// The worst of all members.
    pub(crate) figures: Figures,
}

/// The state of a member's log on its disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum DiskState {
    #[default]
    Idle,
    Syncing,
    /// A sync does not end, or the log waits for space.
    Stalled,
}

/// The response to a [`Heartbeat`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Acknowledgement {
    /// The newest that the member knows of.
    pub(crate) term: u64,
    /// Its vote, log or state differs from the sender's.
    pub(crate) wants_append: bool,
    /// See [`super::group::HANG`].
    pub(crate) is_hung: bool,
    pub(crate) disk: DiskState,
    pub(crate) latest_sync: Duration,
    /// The member's own.
    pub(crate) figures: Figures,
}

/// The outcome of one heartbeat.
pub(super) struct Response {
    member: u64,
    sent: Instant,
    /// `None` after a timeout.
    body: Option<Result<Bytes, MailError>>,
}

/// What the sender knows of another member.
#[derive(Default)]
struct Follower {
    in_flight: usize,
    /// Whether a heartbeat has had any outcome.
    is_known: bool,
    /// When it last responded, and with what.
    latest: Option<(Instant, Acknowledgement)>,
    /// Only a heartbeat sent after the last sample is the next one. So all that an outage delayed make one sample.
    sampled: Option<Instant>,
}

/// The sending side, for one term.
#[derive(Default)]
pub(super) struct Heartbeats {
    term: u64,
    followers: BTreeMap<u64, Follower>,
    in_flight: FuturesUnordered<BoxFuture<'static, Response>>,
}

impl Heartbeats {
    /// Forgets everything about another term.
    pub(super) fn enter(&mut self, term: u64) {
        if self.term != term {
            *self = Self {
                term,
                ..Self::default()
            };
        }
    }

    /// Sends a heartbeat to every other member.
    pub(super) fn send(
        &mut self,
        engine: &Engine,
        shape: &ServerMetrics,
        vote: Vote<u64>,
        is_working: bool,
    ) {
        let timings = &engine.group.timings;
        let (figures, limit) = (timings.worst(), timings.election_timeout());
        let membership = shape.membership_config.membership();
        self.followers
            .retain(|id, _| membership.get_node(id).is_some());
        let others = membership.nodes().filter(|(id, _)| **id != engine.node_id);
        for to in others.filter_map(|(id, _)| peer(shape, *id)) {
            let member = to.id;
            let follower = self.followers.entry(member).or_default();
            if follower.in_flight >= MAX_IN_FLIGHT {
                continue;
            }
            follower.in_flight += 1;
            let responds = follower.latest.is_some_and(|(at, _)| at.elapsed() <= limit);
            let body = message::encode_heartbeat(&Heartbeat {
                vote,
                last: engine.log.last_position().map(log_id),
                applied_next: engine.machine.applied_next(),
                is_working: is_working && responds,
                round_trip: timings.current_round_trip(member),
                figures,
            });
            let (mail, sent) = (engine.mail.clone(), Instant::now());
            let call = async move {
                let call = mail.send(to, Kind::Heartbeat, body);
                let body = timeout(MAX_ELECTION_TIMEOUT, call).await.ok();
                Response { member, sent, body }
            };
            self.in_flight.push(call.boxed());
        }
    }

    /// Waits for the next outcome, and records it. Cancel safe.
    pub(super) async fn receive(&mut self, engine: &Engine) {
        let Some(Response { member, sent, body }) = self.in_flight.next().await else {
            return std::future::pending().await;
        };
        let Some(follower) = self.followers.get_mut(&member) else {
            return;
        };
        follower.in_flight = follower.in_flight.saturating_sub(1);
        follower.is_known = true;
        let body = body.and_then(Result::ok);
        let Some(Ok(acknowledgement)) = body.map(message::decode_acknowledgement) else {
            return;
        };
        let (now, timings) = (Instant::now(), &engine.group.timings);
        follower.latest = Some((now, acknowledgement));
        if follower.sampled.is_none_or(|at| sent >= at) {
            follower.sampled = Some(now);
            timings.record_round_trip(member, now - sent);
        }
        timings.record_others(Figures {
            // The follower has that figure from this member.
            round_trip: Duration::ZERO,
            ..acknowledgement.figures
        });
    }

    /// This member was paused, which is not the others' silence, and no part of a round trip.
    pub(super) fn discount(&mut self, pause: Duration) {
        let now = Instant::now();
        for follower in self.followers.values_mut() {
            follower.sampled = Some(now);
            if let Some((at, _)) = &mut follower.latest {
                *at = now.min(*at + pause);
            }
        }
    }

    /// The members that responded within `limit`.
    fn responses(&self, limit: Duration) -> impl Iterator<Item = (u64, Acknowledgement)> {
        self.followers.iter().filter_map(move |(id, follower)| {
            let (at, acknowledgement) = follower.latest?;
            (at.elapsed() <= limit).then_some((*id, acknowledgement))
        })
    }

    /// The members that acknowledged this term within `limit`, and whose disks work.
    fn working(&self, limit: Duration) -> impl Iterator<Item = (u64, Acknowledgement)> {
        self.responses(limit)
            .filter(|(_, it)| it.term <= self.term && it.disk != DiskState::Stalled)
    }

    /// Whether the working members and `own` are a quorum.
    pub(super) fn has_quorum(&self, shape: &ServerMetrics, own: u64, limit: Duration) -> bool {
        is_majority(shape, |id| {
            id == own || self.working(limit).any(|(other, _)| other == id)
        })
    }

    /// Whether a working member is in the middle of a sync.
    pub(super) fn is_any_syncing(&self, limit: Duration) -> bool {
        self.working(limit)
            .any(|(_, it)| it.disk == DiskState::Syncing)
    }

    /// Whether a member has acknowledged this term, and so has the sender's figures.
    pub(super) fn is_acknowledged(&self) -> bool {
        self.followers.values().any(|it| it.latest.is_some())
    }

    /// Whether a member needs openraft's heartbeat, or may need it.
    pub(super) fn wants_append(&self, limit: Duration) -> bool {
        self.followers.values().any(|follower| !follower.is_known)
            || self.responses(limit).any(|(_, it)| it.wants_append)
    }

    /// Whether `member` responds, and its response is `wanted`.
    pub(super) fn reports(
        &self,
        member: u64,
        limit: Duration,
        wanted: impl Fn(&Acknowledgement) -> bool,
    ) -> bool {
        self.responses(limit)
            .any(|(id, it)| id == member && wanted(&it))
    }
}

impl Engine {
    /// Takes note of a heartbeat of `sender`.
    pub(super) fn acknowledge(&self, sender: u64, heartbeat: &Heartbeat) -> Acknowledgement {
        let (group, timings) = (&self.group, &self.group.timings);
        let term = heartbeat.vote.leader_id().term;
        let last = self.log.last_position().map(log_id);
        let follows = self.raft.server_metrics().borrow().vote == heartbeat.vote;
        let disk = self.disk_state();
        let lag = (heartbeat.applied_next).saturating_sub(self.machine.applied_next());
        timings.set_catching_up(lag > CAUGHT_UP);
        timings.record_round_trip(sender, heartbeat.round_trip);
        timings.record_others(heartbeat.figures);
        let is_current = if heartbeat.vote.is_committed() {
            group.heard(sender, term)
        } else {
            term >= group.newest_term()
                && heartbeat.last >= last
                && group.election.heard_candidate(sender, timings)
        };
        if is_current && heartbeat.is_working && disk != DiskState::Stalled {
            group.progress.advance();
            if !follows {
                group.election.progress.advance();
            }
        }
        Acknowledgement {
            term: group.newest_term(),
            wants_append: !follows || last < heartbeat.last || lag > 0,
            is_hung: group.is_hung(),
            disk,
            latest_sync: timings.latest_sync(),
            figures: timings.own(),
        }
    }

    /// The state of this member's log.
    pub(super) fn disk_state(&self) -> DiskState {
        if self.log.is_stalled() || self.machine.space().is_stuck() {
            DiskState::Stalled
        } else if self.group.timings.is_syncing() {
            DiskState::Syncing
        } else {
            DiskState::Idle
        }
    }
}
