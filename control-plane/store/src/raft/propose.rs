//! Gathering requests into log entries, on this member or on the one that leads.
//!
//! Watches the queue of submitted requests; changes the log by proposing them; the submitters
//! react to their outcome. This is the group commit: while one batch is being synced and the
//! one before it applied, everything that arrives waits and becomes the next entry, so a sync
//! serves as many requests as arrived during the last one.
//!
//! A batch also waits for requests that are about to come: see [`super::rhythm`] in a group, else [`super::expected`].
//! A member that does not lead sends its batches to the leader, where they become one entry with
//! others' (see [`super::commit`]). A batch is proposed at most once: it is sent again only while it is
//! certain that it got into nobody's log; otherwise its submitters learn that the outcome is unknown.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use openraft::error::ClientWriteError;
use openraft::impls::OneshotResponder;
use openraft::raft::responder::Responder;
use pintle_proto::raft::{Kind, RaftRequest, Reason};
use pintle_util::error::chain;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use super::Engine;
use super::expected::Expected;
use super::group::{BEAT, PATIENCE};
use super::message;
use super::network::MailError;
use super::rhythm::Rhythm;
use super::transport::{Peer, TransportError};
use super::types::{Appended, Proposal, TypeConfig};
use crate::error::StoreError;
use crate::key_value::{KeyValue, Revision};
use crate::reply;
use crate::request::{self, Outcome, Request, size_hint};
use crate::signal::Listener;
use crate::space::Priority;

/// Most requests in one entry.
pub(crate) const BATCH_REQUESTS: usize = 1024;
/// An entry is closed when it reaches this size.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
/// Entries proposed and not answered: one being synced, one being applied.
pub(crate) const IN_FLIGHT: usize = 2;
/// Requests that may wait before submitters do.
const QUEUE: usize = 4096;

/// Submits requests. Clones share the queue.
#[derive(Debug, Clone)]
pub(crate) struct Submitter {
    queue: mpsc::Sender<Submitted>,
    arrived: Arc<Notify>,
    pub(crate) expected: Expected,
}

#[derive(Debug)]
struct Submitted {
    request: Request,
    priority: Priority,
    answer: oneshot::Sender<Result<Outcome, StoreError>>,
}

/// The proposing end of the queue.
#[derive(Debug)]
pub(crate) struct Proposer {
    queue: mpsc::Receiver<Submitted>,
    /// There is more in it.
    arrived: Arc<Notify>,
    expected: Expected,
}

/// Makes both ends.
pub(crate) fn queue() -> (Submitter, Proposer) {
    let (sender, receiver) = mpsc::channel(QUEUE);
    let arrived = Arc::new(Notify::new());
    let submitter = Submitter {
        queue: sender,
        arrived: Arc::clone(&arrived),
        expected: Expected::default(),
    };
    let proposer = Proposer {
        queue: receiver,
        arrived,
        expected: submitter.expected.clone(),
    };
    (submitter, proposer)
}

impl Submitter {
    /// Submits a request and waits for its outcome. If this is cancelled the request may
    /// still be applied.
    pub(crate) async fn submit(
        &self,
        request: Request,
        priority: Priority,
    ) -> Result<Outcome, StoreError> {
        let (answer, outcome) = oneshot::channel();
        let submitted = Submitted {
            request,
            priority,
            answer,
        };
        if self.queue.send(submitted).await.is_err() {
            return Err(StoreError::Closed);
        }
        self.arrived.notify_waiters();
        outcome.await.unwrap_or(Err(StoreError::Closed))
    }
}

type Answers = Vec<(Priority, oneshot::Sender<Result<Outcome, StoreError>>)>;

impl Proposer {
    /// Proposes until the submitters are gone.
    pub(crate) async fn run(mut self, engine: &Engine) {
        let mut in_flight = FuturesOrdered::new();
        let mut rhythm = Rhythm::default();
        loop {
            tokio::select! {
                biased;
                Some(took) = in_flight.next(), if !in_flight.is_empty() => rhythm.answered(took),
                submitted = self.queue.recv(), if in_flight.len() < IN_FLIGHT => {
                    let Some(first) = submitted else { return };
                    self.wait_for_more(engine.group.is_alone(), &mut rhythm, &mut in_flight).await;
                    let (requests, answers) = self.gather(first);
                    rhythm.left(requests.len());
                    let started = Instant::now();
                    let proposed = propose(engine, requests, answers).await;
                    in_flight.push_back(proposed.map(move |()| started.elapsed()));
                }
            }
        }
    }

    /// Lets requests arrive that are about to, after the first one. What is in flight goes on meanwhile.
    async fn wait_for_more(
        &self,
        is_alone: bool,
        rhythm: &mut Rhythm,
        in_flight: &mut FuturesOrdered<impl Future<Output = Duration>>,
    ) {
        let (last, waiting) = (*rhythm, || 1 + self.queue.len());
        let mut wait = pin!(async {
            if is_alone {
                self.expected.wait(waiting()).await;
            } else {
                last.wait(waiting, &self.arrived).await;
            }
        });
        loop {
            tokio::select! {
                biased;
                () = &mut wait => return,
                Some(took) = in_flight.next(), if !in_flight.is_empty() => rhythm.answered(took),
            }
        }
    }

    fn gather(&mut self, first: Submitted) -> (Arc<[Request]>, Answers) {
        let mut bytes = size_hint(&first.request);
        let mut requests = vec![first.request];
        let mut answers = vec![(first.priority, first.answer)];
        while requests.len() < BATCH_REQUESTS
            && bytes < BATCH_BYTES
            && let Ok(next) = self.queue.try_recv()
        {
            bytes += size_hint(&next.request);
            requests.push(next.request);
            answers.push((next.priority, next.answer));
        }
        (requests.into(), answers)
    }
}

/// Hands a batch to the core; the future it answers completes when all are told.
async fn propose(
    engine: &Engine,
    requests: Arc<[Request]>,
    mut answers: Answers,
) -> impl Future<Output = ()> + use<> {
    let engine = engine.clone();
    // Alone there is nobody to forward to and nothing to wait for but the own disk.
    let sent = if engine.group.is_alone() {
        Some(engine.hand_to_core(Arc::clone(&requests)).await)
    } else {
        None
    };
    async move {
        let outcomes = match sent {
            Some(sent) => match engine.unless_stuck(sent.answer()).await {
                // The group has just grown, or lost this leader.
                Err(Failed::Untouched { .. }) => {
                    engine.write_admitted(requests, &mut answers).await
                }
                Ok(written) => Ok(written.outcomes),
                Err(failed) => Err(engine.error(failed)),
            },
            None => engine.write_admitted(requests, &mut answers).await,
        };
        match outcomes {
            Ok(outcomes) => {
                for ((_, answer), outcome) in answers.into_iter().zip(outcomes) {
                    // The submitter may have gone away; the request is applied all the same.
                    drop(answer.send(Ok(outcome)));
                }
            }
            Err(error) => tell(answers, &error),
        }
    }
}

/// A batch in the core's hands.
pub(crate) struct Sent {
    receiver: Option<Receiver>,
    appended: Appended,
    replaced: Listener<u64>,
}

type Receiver = <OneshotResponder<TypeConfig> as Responder<TypeConfig>>::Receiver;

/// What became of a batch.
pub(crate) struct Written {
    /// Its entry.
    pub(crate) index: u64,
    pub(crate) outcomes: Vec<Outcome>,
}

/// Why a batch has no outcome.
#[derive(Debug, Clone)]
pub(crate) enum Failed {
    /// It is in nobody's log.
    Untouched { leader: Option<u64> },
    /// It may be in somebody's log.
    Unknown { cause: String },
    /// The group refuses this member, or its leader has no space left.
    Refused { cause: String },
    /// The engine stopped.
    Stopped,
}

impl Sent {
    pub(crate) async fn answer(mut self) -> Result<Written, Failed> {
        let Some(receiver) = self.receiver else {
            return Err(Failed::Stopped);
        };
        let is_replaced = |next: &u64| self.appended.get().is_some_and(|index| index < next);
        let answer = tokio::select! {
            biased;
            answer = receiver => answer,
            // openraft neither applies such an entry nor answers who waits for it.
            _ = self.replaced.wait_for(is_replaced) => return Err(Failed::Unknown {
                cause: "this member lost leadership, and a snapshot from the new leader \
                        superseded the write"
                    .to_owned(),
            }),
        };
        match answer {
            Ok(Ok(written)) => Ok(Written {
                index: written.log_id.index,
                outcomes: written.data.0,
            }),
            Ok(Err(error)) => {
                let leader = forward(&error);
                if self.appended.get().is_some() {
                    // Overwritten here; another member may still bring it back.
                    Err(Failed::Unknown {
                        cause: "this member lost leadership before the write was replicated"
                            .to_owned(),
                    })
                } else {
                    Err(Failed::Untouched { leader })
                }
            }
            Err(_) => Err(Failed::Stopped),
        }
    }
}

fn forward(error: &ClientWriteError<u64, openraft::BasicNode>) -> Option<u64> {
    match error {
        ClientWriteError::ForwardToLeader(forward) => forward.leader_id,
        ClientWriteError::ChangeMembershipError(_) => None,
    }
}

impl Engine {
    /// Waits for a batch, but not for somebody to make space on a full disk.
    async fn unless_stuck(
        &self,
        answer: impl Future<Output = Result<Written, Failed>>,
    ) -> Result<Written, Failed> {
        tokio::select! {
            biased;
            answer = answer => answer,
            () = self.machine.space().stuck() => Err(Failed::Unknown {
                cause: "no space left on the disk; the write is pending until space is freed".to_owned(),
            }),
        }
    }

    pub(crate) async fn hand_to_core(&self, requests: Arc<[Request]>) -> Sent {
        let appended = Appended::default();
        let replaced = self.group.replaced();
        let proposal = Proposal::new(requests, Some(Arc::clone(&appended)));
        Sent {
            receiver: self.raft.client_write_ff(proposal).await.ok(),
            appended,
            replaced,
        }
    }

    /// Proposes a batch here, with what other members propose, where a quorum is needed beyond
    /// this member.
    pub(crate) async fn write_here(
        &self,
        requests: Arc<[Request]>,
        priority: Priority,
    ) -> Result<Written, Failed> {
        let untouched = Err(Failed::Untouched {
            leader: self.leader().map(|leader| leader.id),
        });
        if !self.is_leader() || self.group.is_handing_over() {
            return untouched;
        }
        if !self.group.is_alone() && !self.group.is_fresh() {
            // It could neither be replicated nor be taken back.
            return untouched;
        }
        if let Some(cause) = self.lacks_space(priority)
            && requests.iter().any(Request::grows)
        {
            return Err(Failed::Refused { cause });
        }
        match self.while_quorum_works(self.commit(requests)).await {
            Ok(answer) => answer,
            Err(_) => Err(Failed::Unknown {
                cause: "timed out waiting for a quorum to commit the write".to_owned(),
            }),
        }
    }

    /// As leader: why a write of this priority is refused.
    fn lacks_space(&self, priority: Priority) -> Option<String> {
        if let Some(full) = self.machine.space().refusal_of(priority) {
            return Some(format!("member {} (leader): {full}", self.node_id));
        }
        self.quorum_lacks_space()
            .filter(|_| priority < Priority::Cleanup)
    }

    /// A follower appends whatever it is sent, so the leader protects the reserve of a full one that the
    /// quorum depends on.
    pub(crate) fn quorum_lacks_space(&self) -> Option<String> {
        let is_any_full = self.group.disks.lock().values().any(|it| it.1);
        if !is_any_full || !self.is_leader() {
            return None;
        }
        let voters: Vec<u64> = self
            .server_metrics()
            .membership_config
            .voter_ids()
            .collect();
        let mut disks = self.group.disks.lock();
        disks.retain(|id, (seen, _)| voters.contains(id) && seen.elapsed() < PATIENCE);
        let (full, _) = disks.iter().find(|(_, (_, is_full))| *is_full)?;
        let with_space = 1 + disks.values().filter(|(_, is_full)| !is_full).count();
        (with_space * 2 <= voters.len()).then(|| {
            format!(
                "no space left on the disk of member {full}, which the quorum depends on: writes \
                 are refused until space is freed"
            )
        })
    }

    /// Proposes a batch. If the leader refuses it, fails the requests of the lowest priority, removes them
    /// from `answers` and proposes the rest.
    async fn write_admitted(
        &self,
        mut requests: Arc<[Request]>,
        answers: &mut Answers,
    ) -> Result<Vec<Outcome>, StoreError> {
        loop {
            let lowest = answers
                .iter()
                .map(|it| it.0)
                .min()
                .unwrap_or(Priority::Normal);
            match self.write(Arc::clone(&requests), lowest).await {
                Err(error @ StoreError::Refused { .. })
                    if answers.iter().any(|it| it.0 > lowest) =>
                {
                    let rest = requests
                        .iter()
                        .zip(&*answers)
                        .filter(|(_, it)| it.0 > lowest);
                    requests = rest.map(|(request, _)| request.clone()).collect();
                    tell(
                        answers.extract_if(.., |it| it.0 == lowest).collect(),
                        &error,
                    );
                }
                written => return written,
            }
        }
    }

    /// Proposes a batch on the leader, wherever it is, waiting for one for a while.
    async fn write(
        &self,
        requests: Arc<[Request]>,
        priority: Priority,
    ) -> Result<Vec<Outcome>, StoreError> {
        let mut wait = self.leader_wait();
        let mut changes = self.changes();
        let mut encoded = None;
        loop {
            let failed = if self.is_leader() {
                match self.write_here(Arc::clone(&requests), priority).await {
                    Ok(written) => return Ok(written.outcomes),
                    Err(failed) => failed,
                }
            } else if let Some(leader) = self.heard_leader() {
                let body = encoded.get_or_insert_with(|| request::encode(&requests));
                match self.write_there(leader, body.clone(), priority).await {
                    Ok(mut written) => {
                        // What was written is readable here when this returns.
                        self.wait_applied(written.index).await.map_err(|error| {
                            StoreError::OutcomeUnknown {
                                cause: format!("the write is committed, but not applied on this member: {error}"),
                            }
                        })?;
                        let find = |key: &Bytes, written| self.version(key, written);
                        reply::put_in_values(&mut written.outcomes, find)?;
                        return Ok(written.outcomes);
                    }
                    Err(failed) => failed,
                }
            } else {
                Failed::Untouched { leader: None }
            };
            let refused = self.group.refusal();
            match (failed, refused) {
                (Failed::Untouched { .. }, Some(cause)) => {
                    return Err(StoreError::Refused { cause });
                }
                (Failed::Untouched { .. }, None)
                    if !wait.is_over() && self.failure.text().is_none() => {}
                (failed, _) => return Err(self.error(failed)),
            }
            // A leader that could not be reached may come back without any change here.
            changes.changed_within(BEAT / 2).await;
        }
    }

    /// What a write that is applied here has read or deleted.
    fn version(&self, key: &Bytes, written: Revision) -> Result<KeyValue, StoreError> {
        let unknown = |cause| StoreError::OutcomeUnknown {
            cause: format!("the write is committed, but its result is unknown: {cause}"),
        };
        let found = self.machine.version(key, written);
        let found = found.map_err(|error| unknown(chain(&error)))?;
        found.ok_or_else(|| unknown("the result was not found".to_owned()))
    }

    async fn write_there(
        &self,
        leader: Peer,
        body: Bytes,
        priority: Priority,
    ) -> Result<Written, Failed> {
        let id = leader.id;
        let request = RaftRequest {
            kind: Kind::Propose.into(),
            body,
            priority: priority as u32,
            ..RaftRequest::default()
        };
        let sent = self.mail.deliver(leader.clone(), request).boxed();
        let answer = tokio::select! {
            biased;
            answer = self.while_quorum_works(sent) => answer,
            () = self.replaced_and_silent(&leader).boxed() => return Err(Failed::Unknown {
                cause: format!("member {id} lost leadership, and does not respond"),
            }),
        };
        match answer {
            Ok(Ok(body)) => match message::decode_proposed(body) {
                Ok((index, outcomes)) => Ok(Written { index, outcomes }),
                Err(error) => Err(Failed::Unknown {
                    cause: format!("failed to decode the response of member {id}: {error}"),
                }),
            },
            Ok(Err(MailError::Refused { refusal, .. })) => Err(match refusal.reason() {
                Reason::NotLeader => Failed::Untouched {
                    leader: (refusal.leader != 0).then_some(refusal.leader),
                },
                Reason::OutcomeUnknown | Reason::Failed | Reason::Unspecified => Failed::Unknown {
                    cause: refusal.text,
                },
                _ => Failed::Refused {
                    cause: refusal.text,
                },
            }),
            Ok(Err(MailError::Transport(TransportError::Unsent { .. }))) => {
                Err(Failed::Untouched { leader: Some(id) })
            }
            Ok(Err(error)) => Err(Failed::Unknown {
                cause: error.to_string(),
            }),
            Err(_) => Err(Failed::Unknown {
                cause: format!("timed out waiting for the leader, member {id}"),
            }),
        }
    }

    pub(crate) fn error(&self, failed: Failed) -> StoreError {
        match failed {
            Failed::Untouched { leader } => StoreError::NotLeader { leader },
            Failed::Unknown { cause } => StoreError::OutcomeUnknown { cause },
            Failed::Refused { cause } => StoreError::Refused { cause },
            Failed::Stopped => self.failure.error(),
        }
    }
}

/// The same error for everyone; it has no clones, so its kinds are made anew.
fn tell(answers: Answers, error: &StoreError) {
    for (_, answer) in answers {
        drop(answer.send(Err(error.again())));
    }
}
