//! Messages of other members, as they arrive.
//!
//! Watches what a listener hands to [`PeerService`]; checks whose it is - this cluster, this
//! member, a sender that was not removed - and gives it to openraft, the proposer or the
//! snapshot being received; answers what came of it. Nothing is done for a message that is
//! refused, and the refusal is a sentence with a way out.

use std::sync::Arc;

use bytes::Bytes;
use openraft::Snapshot;
use openraft::raft::{AppendEntriesResponse, SnapshotResponse, VoteResponse};
use pintle_proto::MAX_MESSAGE_BYTES;
use pintle_proto::raft::{Kind, RaftRequest, RaftResponse, Reason, Refusal};
use pintle_util::error::chain;
use tokio::time::sleep;

use super::Engine;
use super::group::BEAT;
use super::message::{self, MessageError, Meta, SnapshotStep};
use super::propose::Failed;
use super::reads::Unready;
use super::runtime;
use super::snapshot::{Sink, discard};
use super::transport::displaced;
use super::types::{SnapshotData, position};
use crate::error::StoreError;
use crate::space::Priority;
use crate::{reply, request};

/// Longest body of an answer; the rest is for what is around it.
const MAX_ANSWER_BYTES: usize = MAX_MESSAGE_BYTES - 1024;

/// Answers messages of other members; a listener hands them in. Clones share the store.
#[derive(Clone)]
pub struct PeerService {
    pub(super) engine: Engine,
}

impl std::fmt::Debug for PeerService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerService")
            .field("member", &self.engine.node_id)
            .finish_non_exhaustive()
    }
}

impl PeerService {
    pub(crate) fn new(engine: Engine) -> Self {
        Self { engine }
    }

    /// Does what a message says and answers it.
    pub async fn handle(&self, request: RaftRequest) -> RaftResponse {
        match self.engine.receive(request).await {
            Ok(body) => RaftResponse {
                body,
                refusal: None,
                disk_full: self.engine.machine.space().is_full(),
            },
            Err(refusal) => RaftResponse {
                refusal: Some(refusal),
                ..RaftResponse::default()
            },
        }
    }
}

/// A snapshot being received.
pub(crate) struct Receiving {
    transfer: u64,
    sink: Sink,
}

fn refusal(reason: Reason, text: impl Into<String>) -> Refusal {
    Refusal {
        reason: reason.into(),
        text: text.into(),
        leader: 0,
    }
}

impl From<MessageError> for Refusal {
    fn from(error: MessageError) -> Self {
        refusal(
            Reason::Invalid,
            format!("failed to decode the message: {}", chain(&error)),
        )
    }
}

impl Engine {
    /// Checks whose a message is and does what it says.
    async fn receive(&self, request: RaftRequest) -> Result<Bytes, Refusal> {
        let RaftRequest {
            cluster_id,
            target,
            sender,
            body,
            ..
        } = &request;
        let own = &*self.mail.cluster_id;
        if cluster_id != own {
            return Err(refusal(
                Reason::ForeignCluster,
                format!(
                    "member {sender} belongs to cluster {cluster_id}, but this is a member of \
                     cluster {own}: {}",
                    displaced(*target)
                ),
            ));
        }
        // Before the next, for one that comes back after this member went on without it.
        if self.machine.is_removed(*sender) {
            return Err(refusal(
                Reason::Removed,
                format!(
                    "member {sender} was removed from cluster {own}: to make it a server again, \
                     stop it and run `pintle member rejoin`, which keeps its pods and volumes"
                ),
            ));
        }
        if *target != self.node_id {
            return Err(refusal(
                Reason::WrongMember,
                format!(
                    "this is member {}, but the message is for member {target}: {}",
                    self.node_id,
                    displaced(*target)
                ),
            ));
        }
        if self.failure.text().is_some() {
            return Err(self.stopped_refusal());
        }
        let (body, sender) = (body.clone(), *sender);
        match request.kind() {
            Kind::Heartbeat => {
                let response = self.acknowledge(sender, &message::decode_heartbeat(body)?);
                self.group.announce_heartbeat();
                Ok(message::encode_acknowledgement(&response))
            }
            Kind::Append => self.receive_append(sender, body, request.follows).await,
            Kind::Vote => {
                let rpc = message::decode_vote(body)?;
                let voted = self.raft.vote(rpc).await;
                let voted = voted.map_err(|_error| self.stopped_refusal())?;
                if voted.vote_granted {
                    let limit = self.group.timings.election_timeout();
                    self.group.election.yield_for(limit);
                }
                Ok(message::encode_voted(&voted))
            }
            Kind::PreVote => {
                let rpc = message::decode_vote(body)?;
                let granted = self.grant_pre_vote(sender, &rpc);
                let vote = self.server_metrics().vote;
                Ok(message::encode_voted(&VoteResponse::new(
                    vote, None, granted,
                )))
            }
            Kind::Snapshot => {
                // To its end, even if the sender goes away: the next transfer uses the same file.
                let engine = self.clone();
                let received = runtime::spawn(async move { engine.receive_snapshot(body).await });
                let received = received.await;
                received.unwrap_or_else(|_stopped| Err(self.stopped_refusal()))
            }
            Kind::Propose => {
                let requests = request::decode(body).map_err(MessageError::from)?;
                let priority = Priority::from_wire(request.priority);
                match self.write_here(requests.into(), priority).await {
                    Ok(mut written) => {
                        let body = message::encode_proposed(written.index, &written.outcomes);
                        if body.len() <= MAX_ANSWER_BYTES {
                            return Ok(body);
                        }
                        reply::leave_out_values(&mut written.outcomes);
                        Ok(message::encode_proposed(written.index, &written.outcomes))
                    }
                    Err(failed) => Err(self.failed_refusal(failed)),
                }
            }
            Kind::ReadIndex => match self.lead_index().await {
                Ok(index) => Ok(message::encode_number(index)),
                Err(unready) => Err(self.unready_refusal(unready)),
            },
            Kind::KeepAlive => {
                let id = message::decode_number(body)?;
                match self.keep_alive_here(id).await {
                    Ok(Some(ttl)) => Ok(message::encode_number(
                        u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
                    )),
                    Ok(None) => Err(refusal(
                        Reason::NoSuchLease,
                        format!("lease {id:x} not found"),
                    )),
                    Err(unready) => Err(self.unready_refusal(unready)),
                }
            }
            Kind::ChangeMembers => {
                let change = message::decode_change(body)?;
                // Who moved may reach this member and not the leader, which has moved as well.
                let leader = self.leader().filter(|leader| leader.id != sender);
                let changed = match leader.filter(|_| self.group.hears_leader()) {
                    None => self.change_here(&change).await,
                    leader => self.change_there(leader, &change).await,
                };
                match changed {
                    Ok(()) => Ok(Bytes::new()),
                    Err(StoreError::NotLeader { leader }) => {
                        Err(self.failed_refusal(Failed::Untouched { leader }))
                    }
                    Err(StoreError::OutcomeUnknown { cause }) => {
                        Err(refusal(Reason::OutcomeUnknown, cause))
                    }
                    Err(error) => Err(refusal(Reason::Members, chain(&error))),
                }
            }
            Kind::MakeWay => {
                let limit = self.group.timings.election_timeout();
                self.group.election.yield_for(limit * 2);
                Ok(Bytes::new())
            }
            Kind::TakeOver => {
                tracing::info!(from = sender, "accepting a leadership transfer");
                self.group.election.take_over();
                self.group.turned();
                Ok(Bytes::new())
            }
            Kind::Status => Ok(self.report().await.encode()),
            Kind::Unspecified => Err(refusal(
                Reason::Invalid,
                format!(
                    "unknown message kind {}: members must be at most one version apart",
                    request.kind
                ),
            )),
        }
    }

    async fn receive_append(
        &self,
        sender: u64,
        body: Bytes,
        follows: bool,
    ) -> Result<Bytes, Refusal> {
        let mut rpc = message::decode_append(body)?;
        // Now, because the core may be waiting for the disk.
        self.group.heard(sender, rpc.vote.leader_id().term);
        if follows && let Some(before) = rpc.prev_log_id {
            // What comes before it may be larger, and still on its way. If it is lost, openraft finds
            // that something is missing.
            self.while_quorum_works(self.log.reaches(before.index))
                .await
                .ok();
        }
        // Entries that cannot be applied yet would only fill the memory. The leader sends them
        // again, and meanwhile this counts as a heartbeat.
        let is_behind = !rpc.entries.is_empty() && self.log.is_behind();
        let before = rpc.prev_log_id;
        if is_behind {
            rpc.entries.clear();
        }
        let appended = self.raft.append_entries(rpc).await;
        let mut appended = appended.map_err(|_error| self.stopped_refusal())?;
        if is_behind && matches!(appended, AppendEntriesResponse::Success) {
            sleep(BEAT * 2).await;
            appended = AppendEntriesResponse::PartialSuccess(before);
        }
        Ok(message::encode_appended(&appended))
    }

    /// As leader, the index that a read which begins now must have applied: found together with
    /// the reads of this member.
    async fn lead_index(&self) -> Result<u64, Unready> {
        if !self.is_leader() {
            return Err(Unready::NoLeader(self.leader().map(|leader| leader.id)));
        }
        if self.group.is_alone() {
            return Ok(self.machine.applied_next().saturating_sub(1));
        }
        self.confirm_leading().await
    }

    async fn receive_snapshot(&self, body: Bytes) -> Result<Bytes, Refusal> {
        let step = message::decode_snapshot(body)?;
        let mut receiving = self.receiving.lock().await;
        let broken = |error: &StoreError| {
            let text = format!("failed to store the snapshot: {}", chain(error));
            *self.snapshot_failure.lock() = Some(text.clone());
            refusal(Reason::Failed, text)
        };
        match step {
            SnapshotStep::Begin { transfer, .. } => {
                if let Some(now) = receiving.as_ref().filter(|now| now.transfer == transfer) {
                    return Ok(message::encode_number(now.sink.offset()));
                }
                // What a transfer before this one left goes first: it has the file open.
                drop(receiving.take());
                let path = self.machine.incoming();
                let disk = Arc::clone(self.machine.disk());
                let sink = self.blocking(move || Sink::create(&*disk, path)).await;
                let sink = sink.map_err(|error| broken(&error))?;
                *receiving = Some(Receiving { transfer, sink });
                Ok(message::encode_number(0))
            }
            SnapshotStep::Chunk {
                transfer,
                offset,
                crc,
                data,
            } => {
                let Some(mut now) = receiving.take_if(|now| now.transfer == transfer) else {
                    return Err(refusal(
                        Reason::Invalid,
                        "no such snapshot is being received",
                    ));
                };
                if offset == now.sink.offset() {
                    if crc32c::crc32c(&data) != crc {
                        let text = format!("the snapshot chunk at offset {offset} is corrupt");
                        *receiving = Some(now);
                        return Err(refusal(Reason::Invalid, text));
                    }
                    let written = self.blocking(move || {
                        now.sink.write(data)?;
                        Ok(now)
                    });
                    now = written.await.map_err(|error| broken(&error))?;
                }
                let wanted = now.sink.offset();
                *receiving = Some(now);
                Ok(message::encode_number(wanted))
            }
            SnapshotStep::Finish {
                transfer,
                vote,
                meta,
                bytes,
            } => {
                let Some(now) = receiving.take_if(|now| now.transfer == transfer) else {
                    let next = meta.last_log_id.map_or(0, |last| last.index + 1);
                    if self.machine.applied_next() >= next {
                        // The answer was lost when it was installed.
                        let vote = self.server_metrics().vote;
                        return Ok(message::encode_installed(&SnapshotResponse { vote }));
                    }
                    return Err(refusal(
                        Reason::Invalid,
                        "no such snapshot is being received",
                    ));
                };
                if now.sink.offset() != bytes {
                    return Err(refusal(
                        Reason::Invalid,
                        format!(
                            "incomplete snapshot: expected {bytes} bytes, received {}",
                            now.sink.offset()
                        ),
                    ));
                }
                let last = meta.last_log_id.map(position);
                let path = self.blocking(move || now.sink.finish(last)).await;
                path.map_err(|error| broken(&error))?;
                self.install(vote, meta).await
            }
        }
    }

    /// Puts the received state in the place of this member's, unless that is newer.
    async fn install(&self, vote: openraft::Vote<u64>, meta: Meta) -> Result<Bytes, Refusal> {
        let path = self.machine.incoming();
        let next = meta.last_log_id.map_or(0, |last| last.index + 1);
        tracing::info!(snapshot = meta.snapshot_id, "installing a snapshot");
        self.machine.expect_install(next);
        let snapshot = Snapshot {
            meta,
            snapshot: Box::new(SnapshotData::Received(path.clone())),
        };
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        self.machine.expect_install(0);
        let installed = installed.map_err(|_error| self.stopped_refusal())?;
        if let Err(error) = discard(&**self.machine.disk(), &path) {
            tracing::warn!(
                error = chain(&error),
                "failed to remove an obsolete snapshot"
            );
        }
        Ok(message::encode_installed(&installed))
    }

    fn stopped_refusal(&self) -> Refusal {
        refusal(
            Reason::Failed,
            format!("member {}: {}", self.node_id, self.failure.error()),
        )
    }

    fn failed_refusal(&self, failed: Failed) -> Refusal {
        match failed {
            Failed::Untouched { leader } => Refusal {
                reason: Reason::NotLeader.into(),
                text: format!("member {} is not the leader", self.node_id),
                leader: leader.unwrap_or(0),
            },
            Failed::Unknown { cause } => refusal(Reason::OutcomeUnknown, cause),
            Failed::Refused { cause } => refusal(Reason::Full, cause),
            Failed::Stopped => self.stopped_refusal(),
        }
    }

    fn unready_refusal(&self, unready: Unready) -> Refusal {
        match unready {
            Unready::NoLeader(leader) => self.failed_refusal(Failed::Untouched { leader }),
            Unready::Refused(cause) => refusal(Reason::Removed, cause),
            Unready::Stopped => self.stopped_refusal(),
        }
    }
}

impl Engine {
    /// Runs what waits for the disk off the threads that serve.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let background = &self.group.background;
        background.run("receiving a snapshot", work).await
    }

    /// The service that answers other members.
    pub(crate) fn service(&self) -> PeerService {
        PeerService::new(self.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use openraft::error::ReplicationClosed;
    use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
    use openraft::raft::AppendEntriesRequest;
    use openraft::{BasicNode, EntryPayload, StoredMembership, Vote};
    use parking_lot::Mutex;
    use tokio::time::timeout;

    use super::*;
    use crate::background::Background;
    use crate::mvcc::base::Base;
    use crate::raft::network::{Mail, Peers};
    use crate::raft::snapshot::Source;
    use crate::raft::transport::{Peer, Transport, TransportError};
    use crate::raft::types::{RaftEntry, decode_membership, log_id};
    use crate::store::simulation::{Cluster, local, put};
    use crate::wal::frame::Position;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_installed_though_its_sender_has_gone() {
        let mut cluster = Cluster::start(1, 16, |_config| {}).await;
        put(&cluster.stores[&1], "a", "1").await.unwrap();
        cluster.open(2).await.unwrap();
        let engine = |id| cluster.stores[&id].peer_service().engine;
        let (from, to) = (engine(1).machine, engine(2));
        let base = from.flushed().unwrap();
        let last = base.state().applied.map(log_id);
        let membership = base.membership().unwrap().unwrap();
        let membership = decode_membership(&membership.body).unwrap();
        let source = Source::new(base).at(0, &Background::Here).await.unwrap();
        let data = source.chunk().unwrap();
        let vote = Vote::new_committed(1, 1);
        let send = |step: SnapshotStep| {
            let service = to.service();
            let request = RaftRequest {
                cluster_id: to.mail.cluster_id.to_string(),
                target: 2,
                body: message::encode_snapshot(&step).unwrap(),
                sender: 1,
                kind: Kind::Snapshot.into(),
                ..RaftRequest::default()
            };
            async move { service.handle(request).await.refusal }
        };
        let begin = |transfer| SnapshotStep::Begin { transfer, vote };
        let chunk = |transfer| SnapshotStep::Chunk {
            transfer,
            offset: 0,
            crc: crc32c::crc32c(&data),
            data: data.clone(),
        };
        assert_eq!(send(begin(1)).await, None);
        let late = send(chunk(9)).await.unwrap();
        assert!(late.text.contains("no such snapshot"), "{}", late.text);
        assert_eq!(send(chunk(1)).await, None, "another's did not disturb");
        // The state is being written, and who sent the snapshot does not wait for that.
        let writing = to.machine.writer().lock().await;
        let finish = SnapshotStep::Finish {
            transfer: 1,
            vote,
            meta: Meta {
                last_log_id: last,
                last_membership: StoredMembership::new(last, membership),
                snapshot_id: "1".to_owned(),
            },
            bytes: data.len() as u64,
        };
        let finished = timeout(Duration::from_secs(1), send(finish.clone()));
        finished.await.unwrap_err();
        let next = tokio::spawn(send(begin(2)));
        sleep(Duration::from_secs(1)).await;
        drop(writing);
        assert_eq!(next.await.unwrap(), None);
        assert_eq!(send(finish).await, None, "it was installed, and asks again");
        assert_eq!(to.failure.text(), None);
        assert_eq!(local(&cluster.stores[&2], "a").as_deref(), Some("1"));
        cluster.shutdown().await;
    }

    /// A small append overtakes a large one.
    #[tokio::test(start_paused = true)]
    async fn an_append_that_came_early_waits_for_the_one_before_it() {
        let mut cluster = Cluster::start(1, 32, |_config| {}).await;
        cluster.open(2).await.unwrap();
        let to = cluster.stores[&2].peer_service();
        let at = |index| log_id(Position { term: 5, index });
        let send = |index: u64| {
            let rpc = AppendEntriesRequest {
                vote: Vote::new_committed(5, 1),
                prev_log_id: index.checked_sub(1).map(at),
                entries: vec![RaftEntry {
                    log_id: at(index),
                    payload: EntryPayload::Blank,
                }],
                leader_commit: None,
            };
            let request = RaftRequest {
                cluster_id: to.engine.mail.cluster_id.to_string(),
                target: 2,
                body: message::encode_append(&rpc).unwrap(),
                sender: 1,
                kind: Kind::Append.into(),
                follows: index > 0,
                priority: 0,
            };
            let to = to.clone();
            async move {
                let body = to.handle(request).await.body;
                let answer = message::decode_appended(body).unwrap();
                matches!(answer, AppendEntriesResponse::Success)
            }
        };
        let late = async {
            sleep(Duration::from_secs(1)).await;
            send(0).await
        };
        assert_eq!(tokio::join!(send(2), send(1), late), (true, true, true));
        cluster.shutdown().await;
    }

    /// Sends a state to member 2 as openraft does, each time by another client, as after a change of members.
    async fn attempt(
        peers: &Peers,
        view: &Arc<Base>,
        cancel: BoxFuture<'static, ReplicationClosed>,
    ) -> Result<(), String> {
        let mut peers = peers.clone();
        let mut remote = peers.new_client(2, &BasicNode::new("member-2:1")).await;
        let last = view.state().applied.map(log_id);
        let membership = view.membership().unwrap().unwrap();
        let membership = decode_membership(&membership.body).unwrap();
        let snapshot = Snapshot {
            meta: Meta {
                last_log_id: last,
                last_membership: StoredMembership::new(last, membership),
                snapshot_id: String::new(),
            },
            snapshot: Box::new(SnapshotData::View(Arc::clone(view))),
        };
        let vote = Vote::new_committed(1, 1);
        let sent = remote.full_snapshot(vote, snapshot, cancel, RPCOption::new(BEAT));
        sent.await.map(drop).map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_attempt_goes_on_where_the_first_one_ended() {
        let mut cluster = Cluster::start(1, 25, |_config| {}).await;
        for at in 0..16 {
            // A chunk each.
            let value = "x".repeat(256 << 10);
            put(&cluster.stores[&1], &at.to_string(), &value)
                .await
                .unwrap();
        }
        cluster.open(2).await.unwrap();
        let from = cluster.stores[&1].peer_service().engine;
        let view = from.machine.flushed().unwrap();
        let peers = Peers {
            mail: from.mail,
            log: from.log,
        };
        let network = cluster.network.clone();
        let interrupted = async move {
            while network.sent(Kind::Snapshot) < 12 {
                sleep(Duration::from_millis(1)).await;
            }
            ReplicationClosed::new("it is enough")
        };
        let first = attempt(&peers, &view, interrupted.boxed()).await;
        first.unwrap_err();
        let second = attempt(&peers, &view, std::future::pending().boxed()).await;
        second.unwrap();
        // A beginning, the chunk that was under way, the rest, and an end.
        let sent = cluster.network.sent(Kind::Snapshot);
        assert!((18..=22).contains(&sent), "{sent} messages");
        assert_eq!(cluster.stores[&2].revision(), 16);
        cluster.shutdown().await;
    }

    /// Flips a bit of the second chunk of a snapshot that it carries.
    struct Noise {
        network: Arc<dyn Transport>,
        /// Where each chunk begins.
        chunks: Arc<Mutex<Vec<u64>>>,
    }

    impl Transport for Noise {
        fn call(
            &self,
            peer: Peer,
            mut request: RaftRequest,
        ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
            let step = message::decode_snapshot(request.body.clone()).unwrap();
            if let SnapshotStep::Chunk {
                transfer,
                offset,
                crc,
                data,
            } = step
            {
                let mut data = data.to_vec();
                let mut chunks = self.chunks.lock();
                data[0] ^= u8::from(chunks.len() == 1);
                chunks.push(offset);
                let chunk = SnapshotStep::Chunk {
                    transfer,
                    offset,
                    crc,
                    data: data.into(),
                };
                request.body = message::encode_snapshot(&chunk).unwrap();
            }
            self.network.call(peer, request)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_damaged_chunk_is_refused_and_the_transfer_goes_on_with_it() {
        let mut cluster = Cluster::start(1, 26, |_config| {}).await;
        for key in ["a", "b", "c", "d"] {
            // A chunk each.
            let value = key.repeat(256 << 10);
            put(&cluster.stores[&1], key, &value).await.unwrap();
        }
        cluster.open(2).await.unwrap();
        let from = cluster.stores[&1].peer_service().engine;
        let view = from.machine.flushed().unwrap();
        let chunks = Arc::default();
        let noise = Noise {
            network: from.mail.transport,
            chunks: Arc::clone(&chunks),
        };
        let peers = Peers {
            mail: Mail {
                transport: Arc::new(noise),
                ..from.mail
            },
            log: from.log,
        };
        let first = attempt(&peers, &view, std::future::pending().boxed()).await;
        let refused = first.unwrap_err();
        assert!(
            refused.contains("the snapshot chunk at offset"),
            "{refused}"
        );
        let second = attempt(&peers, &view, std::future::pending().boxed()).await;
        second.unwrap();
        let mut chunks = std::mem::take(&mut *chunks.lock());
        let again = chunks.remove(2);
        assert_eq!(chunks[1], again, "{chunks:?}");
        assert!(chunks.is_sorted_by(|one, next| one < next), "{chunks:?}");
        let value = local(&cluster.stores[&2], "d").unwrap();
        assert_eq!(value, "d".repeat(256 << 10));
        cluster.shutdown().await;
    }
}
