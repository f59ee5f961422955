//! Linearizable reads: how far must the log be applied before one may be answered?
//!
//! Watches reads that wait; changes nothing; they go on when the local state has caught up.
//! The leader confirms with a round of heartbeats that it leads, then its commit index answers
//! every read that was waiting before the round began: one round serves them all. A follower
//! asks the leader, likewise once for all that wait. No clock takes part, so members may disagree about timeouts.

use std::sync::Arc;

use openraft::error::{CheckIsLeaderError, RaftError};
use parking_lot::Mutex;
use pintle_proto::raft::{Kind, Reason};
use tokio::sync::oneshot;

use super::Engine;
use super::group::BEAT;
use super::message;
use super::network::MailError;
use super::runtime;
use crate::error::StoreError;
use crate::wal::frame::Position;

/// Reads that wait for the next round.
#[derive(Clone, Default)]
pub(crate) struct Reads {
    queue: Arc<Mutex<Queue>>,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<oneshot::Sender<Result<u64, Unready>>>,
    /// A task runs rounds.
    running: bool,
}

/// Why a read cannot be answered.
#[derive(Debug, Clone)]
pub(crate) enum Unready {
    /// No leader was found in time, or none that a quorum follows.
    NoLeader(Option<u64>),
    /// The group refuses this member.
    Refused(String),
    /// The engine stopped.
    Stopped,
}

impl Reads {
    /// The index that must be applied before a read that begins now may be answered.
    pub(crate) async fn index(&self, engine: &Engine) -> Result<u64, StoreError> {
        let (answer, index) = oneshot::channel();
        let start = {
            let mut queue = self.queue.lock();
            queue.waiting.push(answer);
            !std::mem::replace(&mut queue.running, true)
        };
        if start {
            let _store = engine.mail.runtime.enter();
            runtime::spawn(rounds(Runner {
                engine: engine.clone(),
                is_done: false,
            }));
        }
        index
            .await
            .unwrap_or(Err(Unready::Stopped))
            .map_err(|unready| match unready {
                Unready::NoLeader(leader) => StoreError::NotLeader { leader },
                Unready::Refused(cause) => StoreError::Refused { cause },
                Unready::Stopped => engine.failure.error(),
            })
    }
}

/// Fails the waiting reads if the store's runtime drops their task.
struct Runner {
    engine: Engine,
    is_done: bool,
}

impl Drop for Runner {
    fn drop(&mut self) {
        if !self.is_done {
            *self.engine.reads.queue.lock() = Queue::default();
        }
    }
}

/// Runs rounds until nobody waits.
async fn rounds(mut runner: Runner) {
    let engine = &runner.engine;
    loop {
        let waiting = {
            let mut queue = engine.reads.queue.lock();
            if queue.waiting.is_empty() {
                queue.running = false;
                runner.is_done = true;
                return;
            }
            std::mem::take(&mut queue.waiting)
        };
        let index = engine.find_read_index().await;
        for answer in waiting {
            // Who asked may have gone away.
            drop(answer.send(index.clone()));
        }
    }
}

impl Engine {
    /// Finds the read index here or on the leader, waiting for one for a while.
    async fn find_read_index(&self) -> Result<u64, Unready> {
        let mut wait = self.leader_wait();
        let mut changes = self.changes();
        loop {
            let hint = if self.is_leader() {
                match self.confirm_leading().await {
                    Err(Unready::NoLeader(hint)) => hint,
                    found => return found,
                }
            } else if let Some(leader) = self.heard_leader() {
                let id = leader.id;
                let asked = self.ask_leader(leader, Kind::ReadIndex, bytes::Bytes::new());
                match asked.await {
                    Some(Ok(body)) => {
                        if let Ok(index) = message::decode_number(body) {
                            return Ok(index);
                        }
                    }
                    Some(Err(MailError::Refused { refusal, .. }))
                        if refusal.reason() != Reason::NotLeader
                            && refusal.reason() != Reason::Failed =>
                    {
                        return Err(Unready::Refused(refusal.text));
                    }
                    _ => {}
                }
                Some(id)
            } else {
                None
            };
            if self.failure.text().is_some() {
                return Err(Unready::Stopped);
            }
            if let Some(refusal) = self.group.refusal() {
                return Err(Unready::Refused(refusal));
            }
            if wait.is_over() {
                return Err(Unready::NoLeader(hint));
            }
            changes.changed_within(BEAT / 2).await;
        }
    }

    /// Where the log ended when this member started, if it leads on in the term of that end.
    /// openraft lets a leader whose vote says on disk that it was elected lead on after a restart. One
    /// that has others says so only if an older version wrote it; it knows less of what is committed
    /// than it had acknowledged before, and all of that is in its log.
    fn resumed(&self) -> u64 {
        let term = self.server_metrics().vote.leader_id().term;
        let own = |last: &Position| last.term == term;
        self.resumed_at.filter(own).map_or(0, |last| last.index)
    }

    /// As leader: a round of heartbeats, and the index committed before it.
    pub(crate) async fn confirm_leading(&self) -> Result<u64, Unready> {
        if let Some(cause) = self.group.refusal() {
            return Err(Unready::Refused(cause));
        }
        if self.group.is_handing_over() {
            // It would be a heartbeat, and keep the others from electing another.
            return Err(Unready::NoLeader(None));
        }
        if self.group.has_peers() && !self.group.is_fresh() {
            // The round would only wait for its connections to fail.
            return Err(Unready::NoLeader(None));
        }
        // Asked for before: meanwhile this member may vote for another, in a newer term.
        let resumed = self.resumed();
        let (mut fresh, confirmed) = (self.group.freshness(), self.raft.get_read_log_id());
        let lost = async { while fresh.changed().await {} };
        let confirmed = tokio::select! {
            biased;
            confirmed = self.while_quorum_works(confirmed) => confirmed.ok(),
            // The next attempt may find another leader.
            () = lost => None,
        };
        match confirmed.ok_or(Unready::NoLeader(None))? {
            Ok((read, _)) => Ok(read.map_or(0, |read| read.index).max(resumed)),
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward))) => {
                Err(Unready::NoLeader(forward.leader_id))
            }
            Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                Err(Unready::NoLeader(None))
            }
            Err(RaftError::Fatal(_)) => Err(Unready::Stopped),
        }
    }
}
