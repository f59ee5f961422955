//! What happens in a group because of silence: heartbeats, elections, and the end of leading.
//!
//! Watches openraft's metrics and how long the leader has not been heard; changes nothing but
//! [`super::group`]; openraft reacts to what is triggered. It exists for a group of more than
//! one: alone, it waits for the membership to change and costs nothing.
//!
//! ```text
//!   leader     a heartbeat per beat; without answers of a quorum for a lease it does not lead
//!   follower   the leader unheard for a lease and a random while ─▶ would a quorum vote for me?
//!              ─▶ yes: stand    no: ask again after a random while
//!   either     its disk is stalled or full, or its server hangs ─▶ rather not
//! ```
//! Asking first keeps a member that was cut off from disturbing the others with ever higher
//! terms when it comes back. Who says yes does not stand itself for a while, and of two that ask each
//! other only one is told so: two that stood at once would get one vote each, and nobody would lead. The
//! lease in which a voter turns candidates away is openraft's.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::raft::VoteRequest;
use openraft::{ServerState, Vote};
use pintle_proto::raft::{Kind, Reason};
use tokio::time::{Instant, sleep_until, timeout};

use super::Engine;
use super::group::{BEAT, LEASE};
use super::message;
use super::network::MailError;
use super::types::log_id;
use super::{ServerMetrics, peer};

/// Members that have not heard the leader stand after a random time up to this, so that two
/// rarely stand at once.
const SPREAD: Duration = Duration::from_millis(100);
/// How long the others have to say whether they would vote.
const CANVASS: Duration = Duration::from_millis(120);
/// Pause of a member that the group refuses.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// Runs until the future is dropped.
pub(crate) async fn run(engine: Engine) {
    tokio::select! {
        biased;
        () = relay(&engine) => {}
        () = beat(&engine) => {}
        () = engine.finish_changes() => {}
    }
}

/// Tells everybody that waits when openraft's metrics change.
async fn relay(engine: &Engine) {
    let mut server = engine.raft.server_metrics();
    while server.changed().await.is_ok() {
        engine.group.turned();
    }
    std::future::pending::<()>().await;
}

async fn beat(engine: &Engine) {
    let mut turns = engine.group.turns();
    let mut metrics = engine.raft.metrics();
    let mut looked = Instant::now();
    let mut acknowledged: Option<Instant> = None;
    let mut next_beat = Instant::now();
    let mut next_try = Instant::now();
    let random = |up_to: Duration| {
        let micros = u64::try_from(up_to.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(engine.group.random(micros))
    };
    let mut spread = random(SPREAD);
    let mut resigned = false;
    let mut newest = 0;
    loop {
        let now = Instant::now();
        let shape = engine.server_metrics();
        let me = engine.node_id;
        let has_peers = shape.membership_config.nodes().any(|(id, _)| *id != me);
        let leads = shape.state == ServerState::Leader && shape.current_leader == Some(me);
        let due = if leads && has_peers {
            if metrics.has_changed().unwrap_or(false) {
                let millis = metrics.borrow_and_update().millis_since_quorum_ack;
                // The number is as of some time after the last look.
                acknowledged =
                    millis.and_then(|ago| looked.checked_sub(Duration::from_millis(ago)));
            }
            looked = now;
            let fresh = engine.is_quorum(&shape)
                || acknowledged.is_some_and(|at| now.duration_since(at) <= LEASE);
            // A fenced leader keeps sending heartbeats, so that the rest of its group elects no other.
            let fresh = fresh && engine.group.expire_refusal();
            engine
                .group
                .set_fresh(fresh && !engine.group.is_handing_over());
            if now >= next_beat {
                next_beat = now + BEAT;
                engine.step_aside(&mut resigned);
                if !engine.group.is_handing_over()
                    && engine.raft.trigger().heartbeat().await.is_err()
                {
                    // The engine has stopped, and says for ever that this member leads.
                    engine.group.set_fresh(false);
                    return std::future::pending().await;
                }
            }
            Some(next_beat)
        } else {
            acknowledged = None;
            engine.group.set_fresh(false);
            let votes = shape.membership_config.voter_ids().any(|id| id == me);
            if votes && !leads {
                resigned &= engine.machine.space().is_full();
                let silent = engine.group.contact() + LEASE + spread;
                let mut due = silent.max(next_try).max(engine.group.gives_way_until());
                if engine.machine.space().is_full() || !has_peers {
                    // Rather one that can write; but any one is better than none. One that is left
                    // alone while it follows has nobody to be quick for, and one that starts so
                    // is elected already.
                    due += LEASE * 6;
                }
                if now >= due && (engine.log.is_stalled() || engine.group.is_hung()) {
                    next_try = now + LEASE;
                    continue;
                }
                if now >= due {
                    engine.group.set_canvassing(true);
                    let stood = engine.stand(&shape, &mut newest).await;
                    engine.group.set_canvassing(false);
                    spread = random(SPREAD);
                    let pause = match stood {
                        Stood::Refused => REFUSED_PAUSE,
                        Stood::Yes => LEASE,
                        Stood::No | Stood::Behind => BEAT / 2,
                    };
                    next_try = Instant::now() + pause + random(SPREAD);
                    continue;
                }
                Some(due)
            } else {
                None
            }
        };
        let timer = async {
            match due {
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = turns.changed() => {}
            () = timer => {}
        }
    }
}

enum Stood {
    Yes,
    No,
    /// Others are in a newer term; this election only makes it this member's own.
    Behind,
    Refused,
}

impl Engine {
    /// As leader: lets another member lead if this one hangs, or its disk is stalled, or full, in that case
    /// once. Should nobody take over, it goes on as well as it can.
    fn step_aside(&self, resigned: &mut bool) {
        if self.group.is_handing_over() {
            return;
        }
        let full = self.machine.space().is_full();
        let why = if self.log.is_stalled() {
            "its disk is stalled"
        } else if self.group.is_hung() {
            "its API threads do not respond"
        } else if full && !*resigned {
            "its disk is full"
        } else {
            *resigned &= full;
            return;
        };
        *resigned = full;
        tracing::warn!(why, "stepping down as leader");
        self.group.hand_over(Some(Instant::now() + LEASE * 4));
        self.group.set_fresh(false);
    }

    /// Asks whether a quorum would vote for this member, and if so calls an election. `newest`
    /// is the newest term that anybody told: without it, one with a longer log and one with a
    /// newer term would refuse each other for ever.
    async fn stand(&self, shape: &ServerMetrics, newest: &mut u64) -> Stood {
        let own = shape.vote.leader_id().term;
        let term = own.max(*newest) + 1;
        let request = VoteRequest::new(
            Vote::new(term, self.node_id),
            self.log.last_position().map(log_id),
        );
        let body = message::encode_vote(&request);
        let membership = shape.membership_config.membership();
        let mut answers = FuturesUnordered::new();
        for id in membership.voter_ids().filter(|id| *id != self.node_id) {
            let Some(peer) = peer(shape, id) else {
                continue;
            };
            let asked = self.mail.send(peer, Kind::PreVote, body.clone());
            answers.push(async move { (id, timeout(CANVASS, asked).await) });
        }
        let mut granted = BTreeSet::from([self.node_id]);
        let is_quorum = |granted: &BTreeSet<u64>| {
            membership.get_joint_config().iter().all(|voters| {
                let of_them = voters.intersection(granted).count();
                of_them * 2 > voters.len()
            })
        };
        while !is_quorum(&granted) {
            let Some((id, answer)) = answers.next().await else {
                return Stood::No;
            };
            match answer {
                Ok(Ok(body)) => {
                    if let Ok(voted) = message::decode_voted(body) {
                        *newest = voted.vote.leader_id().term.max(*newest);
                        granted.extend(voted.vote_granted.then_some(id));
                    }
                }
                Ok(Err(MailError::Refused { refusal, .. }))
                    if refusal.reason() == Reason::Removed =>
                {
                    return Stood::Refused;
                }
                _ => {}
            }
        }
        if Instant::now() < self.group.gives_way_until() {
            return Stood::No;
        }
        tracing::info!(term, "starting an election");
        match self.raft.trigger().elect().await {
            // openraft counts from its own term, and learns of the newer one by being refused.
            Ok(()) if term > own + 1 => Stood::Behind,
            Ok(()) => Stood::Yes,
            Err(_) => Stood::No,
        }
    }

    /// Whether this member would vote for a candidate.
    pub(crate) fn would_vote(&self, request: &VoteRequest<u64>) -> bool {
        let led = if self.is_leader() {
            self.group.is_fresh() && !self.group.is_handing_over()
        } else {
            self.group.hears_leader()
        };
        let term = self.server_metrics().vote.leader_id().term;
        let last = self.log.last_position().map(log_id);
        let is_first = !self.group.is_canvassing()
            || (request.last_log_id, request.vote.leader_id().voted_for())
                > (last, Some(self.node_id));
        !led && request.vote.leader_id().term > term && request.last_log_id >= last && is_first
    }
}
