//! openraft's calls to other members, over a [`Transport`].
//!
//! Watches and changes nothing by itself: it turns openraft's calls into messages and answers
//! back. Entries go by way of [`super::appends`]. Snapshots go in chunks, from where the follower says it is,
//! for as long as it is not away for too long.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, LogId, OptionalSend, Snapshot, Vote};
use pintle_proto::raft::{Kind, RaftRequest, Reason, Refusal};
use pintle_util::error::chain;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::appends::{Announcer, Appends, Window};
use super::group::{BEAT, Group};
use super::log::LogStore;
use super::message::{self, SnapshotStep};
use super::snapshot::Source;
use super::transport::{Peer, Transport, TransportError};
use super::types::{SnapshotData, TypeConfig};
use crate::error::StoreError;

/// Pause before a member that was unreachable is tried again. It doubles up to [`MAX_PAUSE`].
const PAUSE: Duration = Duration::from_millis(75);
/// Short, because the quorum may depend on a member that has just come back.
const MAX_PAUSE: Duration = Duration::from_millis(600);
/// A snapshot is given up when the member acknowledges no chunk for this long: until then the database keeps the
/// space of what is in it.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(5);
/// The installation syncs the whole snapshot, and gets the time of a disk as slow as this.
const INSTALL_BYTES_PER_SECOND: u64 = 1 << 20;
/// Leadership confirmations in flight to one member. They wait for its disk, also after a quorum has responded, and must
/// leave some of the connection's 200 streams to heartbeats.
pub(super) const MAX_CONFIRMATIONS: usize = 64;

fn pauses() -> impl Iterator<Item = Duration> + Send {
    std::iter::successors(Some(PAUSE), |pause| Some(MAX_PAUSE.min(*pause * 2)))
}

/// Sends messages in this member's name.
#[derive(Clone)]
pub(crate) struct Mail {
    /// The store's. All Raft traffic runs on it: a busy caller's runtime would miss the timeouts.
    pub(crate) runtime: Handle,
    pub(crate) cluster_id: Arc<str>,
    pub(crate) sender: u64,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) group: Arc<Group>,
}

/// Why there is no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum MailError {
    /// The network.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The member refused.
    #[error("member {peer} refused: {}", refusal.text)]
    Refused { peer: u64, refusal: Refusal },
    /// The answer cannot be understood, or the question could not be put.
    #[error("message to member {peer}: {cause}")]
    Body { peer: u64, cause: String },
    /// It would be sent in the name of a leader that is none any more.
    #[error("this member is no longer the leader in term {term}")]
    Deposed { term: u64 },
}

impl Mail {
    /// Sends a message and answers the reply's body.
    pub(crate) async fn send(
        &self,
        peer: Peer,
        kind: Kind,
        body: Bytes,
    ) -> Result<Bytes, MailError> {
        let request = RaftRequest {
            kind: kind.into(),
            body,
            ..RaftRequest::default()
        };
        self.deliver(peer, request).await
    }

    /// Sends a request whose ends are filled in here.
    pub(super) async fn deliver(
        &self,
        peer: Peer,
        request: RaftRequest,
    ) -> Result<Bytes, MailError> {
        let request = RaftRequest {
            cluster_id: self.cluster_id.to_string(),
            target: peer.id,
            sender: self.sender,
            ..request
        };
        let call = self.transport.call(peer.clone(), request);
        let response = if Handle::current().id() == self.runtime.id() {
            call.await?
        } else {
            // A connection stays on the runtime that opens it, and heartbeats share it.
            let call = AbortOnDropHandle::new(self.runtime.spawn(call)).await;
            call.map_err(|_stopped| TransportError::unanswered(&peer, "the store has stopped"))??
        };
        let Some(refusal) = response.refusal else {
            let disk = (Instant::now(), response.disk_full);
            self.group.disks.lock().insert(peer.id, disk);
            return Ok(response.body);
        };
        match refusal.reason() {
            Reason::Removed => self.group.refuse(&refusal.text),
            // Addresses change hands. That says nothing about this member, and `peer` got nothing.
            Reason::ForeignCluster | Reason::WrongMember => {
                self.group.met_stranger(peer.id, &refusal.text);
                return Err(TransportError::unsent(&peer, refusal.text).into());
            }
            _ => {}
        }
        Err(MailError::Refused {
            peer: peer.id,
            refusal,
        })
    }
}

/// Finds members.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) mail: Mail,
    /// This member's.
    pub(crate) log: LogStore,
}

/// Another member, as openraft calls it.
pub(crate) struct Remote {
    pub(super) mail: Mail,
    pub(super) peer: Peer,
    pub(super) log: LogStore,
    pub(super) appends: Appends,
    pub(super) window: Window,
    pub(super) announcer: Announcer,
    /// How far the peer may be told that entries are committed.
    told: Option<LogId<u64>>,
    /// The first entry that a probe found missing at the peer.
    missing: Option<LogId<u64>>,
    /// No append was sent yet. openraft makes a client for each leadership confirmation, and keeps one for replication.
    is_new: bool,
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Remote;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Remote {
        Remote {
            mail: self.mail.clone(),
            peer: Peer {
                id: target,
                address: node.addr.clone(),
            },
            log: self.log.clone(),
            appends: Appends::default(),
            window: Window::default(),
            announcer: Announcer::default(),
            told: None,
            missing: None,
            is_new: true,
        }
    }
}

#[expect(clippy::result_large_err, reason = "openraft's error")]
impl Remote {
    /// Call it after reading entries from the log, or the state. What openraft has begun to send goes on when this
    /// member is deposed, and the entries in the log then are those of the next leader: with what comes before
    /// them here, they are nobody's log. A state that has them must not arrive with a vote of the term before.
    pub(super) fn check_leading(&self, vote: &Vote<u64>) -> Result<(), Unreachable> {
        let term = vote.leader_id().term;
        if term == self.mail.group.term() {
            Ok(())
        } else {
            Err(Unreachable::new(&MailError::Deposed { term }))
        }
    }

    pub(super) fn decoded<T>(&self, decoded: Result<T, message::MessageError>) -> RpcResult<T> {
        decoded.map_err(|error| self.body(chain(&error)))
    }

    pub(super) fn encoded(&self, encoded: Result<Bytes, StoreError>) -> RpcResult<Bytes> {
        encoded.map_err(|error| self.body(chain(&error)))
    }

    pub(super) fn body(&self, cause: String) -> RPCError<u64, BasicNode, RaftError<u64>> {
        RPCError::Network(NetworkError::new(&self.unusable(cause)))
    }
}

pub(super) type RpcResult<T> = Result<T, RPCError<u64, BasicNode, RaftError<u64>>>;

pub(super) fn unreachable<E: std::error::Error + 'static>(
    error: &E,
) -> RPCError<u64, BasicNode, RaftError<u64>> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl Remote {
    /// What the peer may be told to be committed: only what is on this member's disk as well. That is
    /// soon so, or else it learns of it with a later heartbeat.
    async fn committed(&mut self, committed: Option<LogId<u64>>) -> Option<LogId<u64>> {
        if let Some(last) = committed {
            let synced = self.mail.group.unsynced.wait(last.index);
            if timeout(BEAT / 2, synced).await != Ok(true) {
                return self.told;
            }
        }
        self.told = committed;
        committed
    }

    async fn ask(&self, kind: Kind, body: Bytes) -> Result<Bytes, MailError> {
        self.mail.send(self.peer.clone(), kind, body).await
    }

    /// Waits for one of the [`MAX_CONFIRMATIONS`], for at most the election timeout.
    async fn confirmation_slot(&self) -> Option<OwnedSemaphorePermit> {
        let group = &self.mail.group;
        let slots = {
            let mut all = group.confirmations.lock();
            let new = || Arc::new(Semaphore::new(MAX_CONFIRMATIONS));
            Arc::clone(all.entry(self.peer.id).or_insert_with(new))
        };
        let slot = timeout(group.timings.election_timeout(), slots.acquire_owned());
        slot.await.ok()?.ok()
    }

    #[expect(clippy::result_large_err, reason = "openraft's error")]
    async fn heartbeat(
        &self,
        rpc: &AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        let body = self.encoded(message::encode_append(rpc))?;
        let answer = self.ask(Kind::Append, body).await;
        self.decoded(message::decode_appended(
            answer.map_err(|error| unreachable(&error))?,
        ))
    }

    /// Asks whether the peer already has these entries, if they are of earlier terms. `None` means that they must be sent.
    ///
    /// A new leader commits nothing until openraft has found the end of a follower's log. It bisects, with 300 entries per
    /// step, which can add up to the whole log. By the Log Matching property, a peer that has the last entry has them all.
    #[expect(clippy::result_large_err, reason = "openraft's error")]
    async fn probe(
        &mut self,
        rpc: &AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<Option<AppendEntriesResponse<u64>>> {
        let last = rpc.entries.last().map(|entry| entry.log_id);
        let may_have = |last: LogId<u64>| {
            last.leader_id.term < rpc.vote.leader_id().term
                && self.missing.is_none_or(|missing| last < missing)
        };
        if !last.is_some_and(may_have) {
            return Ok(None);
        }
        let probe = AppendEntriesRequest {
            prev_log_id: last,
            entries: Vec::new(),
            ..*rpc
        };
        match self.heartbeat(&probe).await? {
            // Not for openraft, which would take it for a conflict before the first entry.
            AppendEntriesResponse::Conflict => {
                self.missing = last;
                Ok(None)
            }
            response => Ok(Some(response)),
        }
    }

    /// Sends until the follower has everything and installed it.
    async fn transfer(
        &self,
        vote: Vote<u64>,
        snapshot: Snapshot<TypeConfig>,
    ) -> Result<SnapshotResponse<u64>, MailError> {
        let SnapshotData::View(view) = *snapshot.snapshot else {
            return Err(self.unusable("there is no snapshot to send".to_owned()));
        };
        let transfer = self.mail.group.transfer(&view);
        let mut source = Source::new(view);
        let begin = SnapshotStep::Begin { transfer, vote };
        let mut wanted = self.within(SNAPSHOT_TIMEOUT, self.step(&begin)).await?;
        let next = snapshot.meta.last_log_id.map_or(0, |last| last.index + 1);
        // Only now: a member that is down is tried many times a second.
        tracing::info!(
            member = self.peer.id,
            snapshot = snapshot.meta.snapshot_id,
            "sending a snapshot"
        );
        loop {
            self.mail.group.catch_up.received_chunk(self.peer.id, next);
            source = source
                .at(self.number(wanted)?, &self.mail.group.background)
                .await
                .map_err(|error| self.unusable(chain(&error)))?;
            let Some(data) = source.chunk() else { break };
            let chunk = SnapshotStep::Chunk {
                transfer,
                offset: source.offset(),
                crc: crc32c::crc32c(&data),
                data,
            };
            wanted = self.insist(&chunk, SNAPSHOT_TIMEOUT).await?;
        }
        let finish = SnapshotStep::Finish {
            transfer,
            vote,
            meta: snapshot.meta,
            bytes: source.offset(),
        };
        let install = Duration::from_secs(source.offset() / INSTALL_BYTES_PER_SECOND);
        let installed = self.insist(&finish, SNAPSHOT_TIMEOUT + install).await?;
        message::decode_installed(installed).map_err(|error| self.unusable(chain(&error)))
    }

    /// Sends a step, again when the connection was lost: doing it twice does no harm.
    async fn insist(&self, step: &SnapshotStep, limit: Duration) -> Result<Bytes, MailError> {
        let attempts = async {
            let mut pauses = pauses();
            loop {
                match self.step(step).await {
                    Err(MailError::Transport(error)) => {
                        tracing::debug!(%error, "resending a snapshot chunk");
                        sleep(pauses.next().unwrap_or(MAX_PAUSE)).await;
                    }
                    answer => return answer,
                }
            }
        };
        self.within(limit, attempts).await
    }

    async fn within(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<Bytes, MailError>>,
    ) -> Result<Bytes, MailError> {
        let answer = pintle_progress::timeout(limit, work).await;
        answer.map_err(|stalled| TransportError::unanswered(&self.peer, stalled.to_string()))?
    }

    async fn step(&self, step: &SnapshotStep) -> Result<Bytes, MailError> {
        let body = message::encode_snapshot(step).map_err(|error| self.unusable(chain(&error)))?;
        self.ask(Kind::Snapshot, body).await
    }

    fn number(&self, answer: Bytes) -> Result<u64, MailError> {
        message::decode_number(answer).map_err(|error| self.unusable(chain(&error)))
    }

    fn unusable(&self, cause: String) -> MailError {
        MailError::Body {
            peer: self.peer.id,
            cause,
        }
    }
}

impl RaftNetwork<TypeConfig> for Remote {
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        self.check_leading(&rpc.vote)?;
        let _slot = if std::mem::take(&mut self.is_new) && rpc.entries.is_empty() {
            let Some(slot) = self.confirmation_slot().await else {
                let error = TransportError::unsent(&self.peer, "too many requests in flight");
                return Err(unreachable(&error));
            };
            Some(slot)
        } else {
            None
        };
        rpc.leader_commit = self.committed(rpc.leader_commit).await;
        if !rpc.entries.is_empty() {
            return match self.probe(&rpc).await? {
                Some(response) => Ok(response),
                None => self.replicate(rpc).await,
            };
        }
        self.appends.committed = rpc.leader_commit.max(self.appends.committed);
        self.heartbeat(&rpc).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<u64>> {
        let body = self
            .ask(Kind::Vote, message::encode_vote(&rpc))
            .await
            .map_err(|error| unreachable(&error))?;
        self.decoded(message::decode_voted(body))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<u64>,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        self.check_leading(&vote)?;
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.transfer(vote, snapshot) => match sent {
                Ok(response) => Ok(response),
                Err(error) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
            },
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(pauses())
    }
}

#[cfg(test)]
mod tests {
    use openraft::SnapshotMeta;

    use super::*;
    use crate::raft::suite::empty_log;
    use crate::raft::transport::Unconnected;

    #[tokio::test]
    async fn nothing_is_sent_in_the_name_of_a_leader_that_was_deposed() {
        let group = Arc::new(Group::default());
        let mail = Mail {
            runtime: Handle::current(),
            cluster_id: "test".into(),
            sender: 1,
            transport: Arc::new(Unconnected),
            group: Arc::clone(&group),
        };
        let (_dir, log) = empty_log().await;
        let mut remote = Peers { mail, log }
            .new_client(2, &BasicNode::default())
            .await;
        let mut refusal = async |term| {
            group.enter_term(term);
            let heartbeat = AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            let sent = remote.append_entries(heartbeat, RPCOption::new(PAUSE));
            sent.await.unwrap_err().to_string()
        };
        let sent = refusal(1).await;
        assert!(sent.contains("is not reachable"), "{sent}");
        let late = refusal(2).await;
        assert!(late.contains("is no longer the leader in term 1"), "{late}");

        let snapshot = Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::default(),
        };
        let vote = Vote::new_committed(1, 1);
        let sent = remote.full_snapshot(
            vote,
            snapshot,
            std::future::pending(),
            RPCOption::new(PAUSE),
        );
        let late = sent.await.unwrap_err().to_string();
        assert!(late.contains("is no longer the leader in term 1"), "{late}");
    }
}
