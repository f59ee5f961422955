//! Entries on their way to one member, in several appends at a time.
//!
//! Watches the log; changes nothing; openraft reacts to the answers. It asks for entries to be sent only
//! when it has the answer to those before. By then they are under way: an append leaves as soon as the log
//! has something for it, so that a disk or a network that takes its time costs only that.
//!
//! ```text
//!   the log        ──────────────────┬───────────┬───────────┬─▶
//!   the member          has matching │ under way │ under way │ sent as soon as it is written
//!   openraft       wants what is after `matching` ─▶ gets the answer to the oldest append
//! ```
//! Each append is a message of its own, and a small one may arrive before a large one: the member puts them
//! in order again (see [`super::inbox`]). The first one goes alone, until the member is known to take what
//! it gets. When it does not, what is under way is forgotten, and openraft begins anew from what it knows.
//! Who is so far behind that the entries have left the leader's memory gets one append after the other.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{EntryPayload, LogId, Vote};
use parking_lot::Mutex;
use pintle_proto::raft::{Kind, RaftRequest};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::members::CAUGHT_UP;
use super::message;
use super::network::{Mail, MailError, Remote, RpcResult, unreachable};
use super::runtime;
use super::transport::Peer;
use super::types::{RaftEntry, TypeConfig};
use crate::request::size_hint;

/// Appends under way at once.
const MOST: usize = 8;
/// The bounds of a [`Window`].
const MIN_BYTES: usize = 128 << 10;
const MAX_BYTES: usize = 4 << 20;
/// Bytes in flight should be acknowledged within this.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// The bytes in flight from which on no more follow, and the size at which an append is closed. It follows the member's
/// link and disk, so that a backlog is acknowledged piece by piece and a lost connection costs little.
#[derive(Debug)]
pub(super) struct Window(usize);

impl Default for Window {
    fn default() -> Self {
        Self(2 * MIN_BYTES)
    }
}

impl Window {
    /// An append that made `in_flight` bytes was acknowledged after `took`.
    fn acknowledged(&mut self, in_flight: usize, took: Duration) {
        let fits = in_flight as u128 * DRAIN_TIME.as_micros() / took.as_micros().max(1);
        let fits = usize::try_from(fits).unwrap_or(MAX_BYTES);
        let bytes = if took > DRAIN_TIME {
            self.0.min(fits)
        } else {
            self.0.max(fits.min(2 * in_flight))
        };
        self.0 = bytes.clamp(MIN_BYTES, MAX_BYTES);
    }

    fn failed(&mut self) {
        self.0 = MIN_BYTES.max(self.0 / 2);
    }

    /// Leaves what goes into one append, at least one entry.
    fn limit(&self, entries: &mut Vec<RaftEntry>) {
        let Some((_, before_last)) = entries.split_last() else {
            return;
        };
        let mut bytes = 0;
        let closing = before_last.iter().position(|entry| {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                bytes += proposal.requests.iter().map(size_hint).sum::<usize>();
            }
            bytes >= self.0
        });
        entries.truncate(closing.map_or(usize::MAX, |at| at + 1));
    }
}

/// What is under way to a member, in the name of the leader of one term.
#[derive(Default)]
pub(super) struct Appends {
    vote: Vote<u64>,
    /// What the member was said to have at the beginning.
    from: Option<LogId<u64>>,
    /// What it has by now.
    matching: Option<LogId<u64>>,
    /// What it has when all that is under way has arrived.
    end: Option<LogId<u64>>,
    under_way: FuturesOrdered<JoinHandle<Answered>>,
    bytes: usize,
    /// How far it was told that entries are committed.
    pub(super) committed: Option<LogId<u64>>,
}

struct Answered {
    last: Option<LogId<u64>>,
    bytes: usize,
    /// With those before it, when it was sent.
    in_flight: usize,
    took: Duration,
    answer: Result<Bytes, MailError>,
}

impl Appends {
    fn begin(vote: Vote<u64>, from: Option<LogId<u64>>) -> Self {
        Self {
            vote,
            from,
            matching: from,
            end: from,
            ..Self::default()
        }
    }

    /// Whether what follows `before` is part of this, or comes next.
    fn include(&self, vote: &Vote<u64>, before: Option<LogId<u64>>) -> bool {
        self.vote == *vote && (self.from..=self.matching).contains(&before)
    }

    fn has_room(&self, window: &Window) -> bool {
        let takes_them = self.matching > self.from;
        self.under_way.is_empty()
            || takes_them && self.under_way.len() < MOST && self.bytes < window.0
    }
}

/// Tells a member how far entries are committed when no entries do. There is one message at a time, for a member
/// that does not answer would let them pile up. Of what is to be told meanwhile, the newest follows.
#[derive(Clone, Default)]
pub(super) struct Announcer(Arc<Mutex<Announcing>>);

#[derive(Default)]
struct Announcing {
    is_under_way: bool,
    next: Option<Bytes>,
}

impl Announcer {
    fn tell(&self, mail: &Mail, peer: &Peer, append: Bytes) {
        {
            let mut now = self.0.lock();
            now.next = Some(append);
            if std::mem::replace(&mut now.is_under_way, true) {
                return;
            }
        }
        let (this, mail, peer) = (self.clone(), mail.clone(), peer.clone());
        runtime::spawn(async move {
            while let Some(append) = this.next() {
                // Should this get lost, a heartbeat tells the same.
                drop(mail.send(peer.clone(), Kind::Append, append).await);
            }
        });
    }

    fn next(&self) -> Option<Bytes> {
        let mut now = self.0.lock();
        let next = now.next.take();
        now.is_under_way = next.is_some();
        next
    }
}

#[expect(clippy::result_large_err, reason = "openraft's error")]
impl Remote {
    /// Sends entries, and those that the log gets meanwhile. Answers once the member has some of what was
    /// asked for, or refused it. Cancel safe: the next call goes on with what is under way.
    pub(super) async fn replicate(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        let before = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id);
        if !self.appends.include(&rpc.vote, before) {
            self.appends = Appends::begin(rpc.vote, before);
        }
        self.send_rest(rpc)?;
        let mut follows = true;
        loop {
            let Appends { matching, end, .. } = self.appends;
            if matching >= last {
                return Ok(AppendEntriesResponse::Success);
            }
            if matching > before {
                return Ok(AppendEntriesResponse::PartialSuccess(matching));
            }
            let next = end.map_or(0, |end| end.index + 1);
            let has_room = follows && self.appends.has_room(&self.window);
            tokio::select! {
                biased;
                Some(answered) = self.appends.under_way.next() => {
                    let Ok(answered) = answered else {
                        self.appends = Appends::default();
                        return Err(self.body("an append was cancelled".to_owned()));
                    };
                    if let Some(refusal) = self.take(answered)? {
                        return Ok(refusal);
                    }
                }
                () = self.log.reaches(next), if has_room => follows = self.send_ahead(next)?,
                else => return Err(self.body("no append is in flight".to_owned())),
            }
        }
    }

    /// Sends what is not under way yet of what openraft wants to be sent.
    fn send_rest(&mut self, mut rpc: AppendEntriesRequest<TypeConfig>) -> RpcResult<()> {
        let end = self.appends.end;
        rpc.entries.retain(|entry| Some(entry.log_id) > end);
        if !rpc.entries.is_empty() {
            rpc.prev_log_id = end;
            return if self.appends.has_room(&self.window) {
                self.send(rpc)
            } else {
                Ok(())
            };
        }
        if rpc.leader_commit > self.appends.committed {
            // Nothing else tells it soon.
            self.appends.committed = rpc.leader_commit;
            let body = self.encoded(message::encode_append(&rpc))?;
            self.announcer.tell(&self.mail, &self.peer, body);
        }
        Ok(())
    }

    /// Sends what the log has from `next` on, before openraft wants it to be sent. False: it is not in memory,
    /// or openraft decides whether this member gets it: one that is removed must not. Its log would tell it
    /// that it has no part in the group, so it would neither vote where it is needed yet, nor ask the others
    /// once it is started again.
    fn send_ahead(&mut self, next: u64) -> RpcResult<bool> {
        let mut entries = self.log.recent(next);
        let changes_members =
            |entry: &RaftEntry| matches!(entry.payload, EntryPayload::Membership(_));
        if let Some(change) = entries.iter().position(changes_members) {
            entries.truncate(change);
        }
        self.check_leading(&self.appends.vote)?;
        if entries.is_empty() {
            return Ok(false);
        }
        self.send(AppendEntriesRequest {
            vote: self.appends.vote,
            prev_log_id: self.appends.end,
            leader_commit: self.appends.committed,
            entries,
        })?;
        Ok(true)
    }

    fn send(&mut self, mut rpc: AppendEntriesRequest<TypeConfig>) -> RpcResult<()> {
        self.window.limit(&mut rpc.entries);
        let body = self.encoded(message::encode_append(&rpc))?;
        let (last, bytes) = (rpc.entries.last().map(|entry| entry.log_id), body.len());
        let request = RaftRequest {
            kind: Kind::Append.into(),
            body,
            follows: !self.appends.under_way.is_empty(),
            ..RaftRequest::default()
        };
        let (mail, peer) = (self.mail.clone(), self.peer.clone());
        let (in_flight, began) = (self.appends.bytes + bytes, Instant::now());
        // It arrives even if nobody waits for the answer any more.
        let sent = runtime::spawn(async move {
            let answer = mail.deliver(peer, request).await;
            Answered {
                last,
                bytes,
                in_flight,
                took: began.elapsed(),
                answer,
            }
        });
        let appends = &mut self.appends;
        appends.under_way.push_back(sent);
        appends.bytes += bytes;
        appends.end = last;
        appends.committed = rpc.leader_commit.max(appends.committed);
        Ok(())
    }

    /// Takes note of the answer to the oldest append. If the member did not take it as a whole, that is for
    /// openraft, and what followed it is of no use.
    fn take(&mut self, answered: Answered) -> RpcResult<Option<AppendEntriesResponse<u64>>> {
        let Answered {
            last,
            bytes,
            in_flight,
            took,
            answer,
        } = answered;
        let response = match answer {
            Ok(body) => self.decoded(message::decode_appended(body)),
            Err(error) => {
                self.window.failed();
                Err(unreachable(&error))
            }
        };
        if let Ok(AppendEntriesResponse::Success) = response {
            self.appends.matching = last;
            self.appends.bytes -= bytes;
            self.window.acknowledged(in_flight, took);
            let index = last.map_or(0, |last| last.index);
            let is_current = index + CAUGHT_UP >= self.log.last_index();
            let catch_up = &self.mail.group.catch_up;
            catch_up.received_entries(self.peer.id, index, is_current);
            return Ok(None);
        }
        let is_first = self.appends.matching == self.appends.from;
        self.appends = Appends::default();
        match response? {
            // openraft knows by now that the member has what comes before, so this one overtook another.
            AppendEntriesResponse::Conflict if !is_first => {
                Err(self.body("an append arrived out of order".to_owned()))
            }
            refusal => Ok(Some(refusal)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use openraft::BasicNode;
    use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
    use openraft::storage::RaftLogStorageExt;
    use pintle_proto::raft::RaftResponse;
    use tempfile::TempDir;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::raft::group::Group;
    use crate::raft::log::LogStore;
    use crate::raft::network::Peers;
    use crate::raft::suite::empty_log;
    use crate::raft::transport::{Transport, TransportError};
    use crate::raft::types::log_id;
    use crate::wal::frame::Position;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_window_follows_the_link() {
        let mut window = Window::default();
        let mut settle = |bytes_per_second: u32| {
            for _ in 0..5 {
                let took = Duration::from_secs(window.0 as u64) / bytes_per_second;
                window.acknowledged(window.0, took);
            }
            window.0
        };
        assert_eq!(settle(100_000_000), MAX_BYTES);
        assert_eq!(settle(125_000), 625_000);
        assert_eq!(settle(1000), MIN_BYTES);
        assert_eq!(settle(100_000_000), MAX_BYTES);
    }

    fn at(index: u64) -> LogId<u64> {
        log_id(Position { term: 1, index })
    }

    fn entry(index: u64) -> RaftEntry {
        RaftEntry {
            log_id: at(index),
            payload: EntryPayload::Blank,
        }
    }

    /// Answers later messages sooner, and takes all but one entry.
    #[derive(Default)]
    struct Backwards {
        missing: Option<u64>,
        /// First and last entry of each message, and how many were under way before it.
        sent: Mutex<Vec<(u64, u64, usize)>>,
        under_way: Mutex<usize>,
    }

    struct Access(Arc<Backwards>);

    impl Transport for Access {
        fn call(
            &self,
            _peer: Peer,
            request: RaftRequest,
        ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
            let network = Arc::clone(&self.0);
            let rpc = message::decode_append(request.body).unwrap();
            let ends = (rpc.entries.first(), rpc.entries.last());
            let (Some(first), Some(last)) = ends else {
                panic!("nothing was committed");
            };
            let (first, last) = (first.log_id.index, last.log_id.index);
            assert_eq!(rpc.prev_log_id, first.checked_sub(1).map(at));
            let before = *network.under_way.lock();
            *network.under_way.lock() += 1;
            assert_eq!(request.follows, before > 0);
            network.sent.lock().push((first, last, before));
            async move {
                sleep(Duration::from_millis(100 - last)).await;
                *network.under_way.lock() -= 1;
                let answer = if network.missing == Some(first) {
                    AppendEntriesResponse::Conflict
                } else {
                    AppendEntriesResponse::Success
                };
                Ok(RaftResponse {
                    body: message::encode_appended(&answer),
                    ..RaftResponse::default()
                })
            }
            .boxed()
        }
    }

    /// Takes messages and never answers. What it holds is shared with all that are waited for.
    struct Stuck(Arc<()>);

    impl Transport for Stuck {
        fn call(
            &self,
            peer: Peer,
            _request: RaftRequest,
        ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
            let waited_for = Arc::clone(&self.0);
            async move {
                std::future::pending::<()>().await;
                drop(waited_for);
                Err(TransportError::unanswered(&peer, "it never answers"))
            }
            .boxed()
        }
    }

    /// A leader with one entry in its log, and its way to another member.
    async fn leader(transport: impl Transport) -> (TempDir, LogStore, Remote) {
        let (dir, mut log) = empty_log().await;
        log.blocking_append([entry(0)]).await.unwrap();
        let group = Arc::new(Group::default());
        group.enter_term(1);
        let mail = Mail {
            runtime: tokio::runtime::Handle::current(),
            cluster_id: "test".into(),
            sender: 1,
            transport: Arc::new(transport),
            group,
        };
        let mut peers = Peers {
            mail,
            log: log.clone(),
        };
        let remote = peers.new_client(2, &BasicNode::default()).await;
        (dir, log, remote)
    }

    /// As openraft asks for it.
    #[expect(clippy::result_large_err, reason = "openraft's error")]
    async fn attempt(
        remote: &mut Remote,
        first: u64,
        last: u64,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        let rpc = AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: first.checked_sub(1).map(at),
            entries: (first..=last).map(entry).collect(),
            leader_commit: None,
        };
        remote.append_entries(rpc, RPCOption::new(SECOND)).await
    }

    async fn replicate(remote: &mut Remote, first: u64, last: u64) -> AppendEntriesResponse<u64> {
        attempt(remote, first, last).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn what_the_log_gets_is_sent_while_the_answer_is_awaited() {
        use AppendEntriesResponse::{PartialSuccess, Success};
        let network = Arc::new(Backwards::default());
        let (_dir, mut log, mut remote) = leader(Access(Arc::clone(&network))).await;
        assert_eq!(replicate(&mut remote, 0, 0).await, Success);
        let write = async {
            for index in 1..=4 {
                log.blocking_append([entry(index)]).await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
        };
        let (answer, ()) = tokio::join!(replicate(&mut remote, 1, 1), write);
        assert_eq!(answer, Success);
        let sent = [(0, 0, 0), (1, 1, 0), (2, 2, 1), (3, 3, 2), (4, 4, 3)];
        assert_eq!(*network.sent.lock(), sent);
        // They are answered by now.
        assert_eq!(
            replicate(&mut remote, 2, 4).await,
            PartialSuccess(Some(at(2)))
        );
        assert_eq!(replicate(&mut remote, 3, 3).await, Success);
        assert_eq!(replicate(&mut remote, 4, 4).await, Success);
        assert_eq!(*network.sent.lock(), sent, "nothing is sent twice");
        // The next one that openraft asks for may have been written between two calls.
        log.blocking_append([entry(5), entry(6)]).await.unwrap();
        assert_eq!(replicate(&mut remote, 5, 5).await, Success);
        assert_eq!(network.sent.lock()[5..], [(5, 5, 0), (6, 6, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn it_begins_anew_with_what_the_member_does_not_take() {
        use AppendEntriesResponse::Success;
        let network = Arc::new(Backwards {
            missing: Some(2),
            ..Backwards::default()
        });
        let (_dir, mut log, mut remote) = leader(Access(Arc::clone(&network))).await;
        assert_eq!(replicate(&mut remote, 0, 0).await, Success);
        let later = async { log.blocking_append((1..=3).map(entry)).await.unwrap() };
        let (answer, ()) = tokio::join!(replicate(&mut remote, 1, 1), later);
        assert_eq!(answer, Success);
        // That it lacks what comes before would be news to openraft, and wrong.
        let error = attempt(&mut remote, 2, 2).await.unwrap_err().to_string();
        assert!(error.contains("arrived out of order"), "{error}");
        assert_eq!(replicate(&mut remote, 1, 3).await, Success);
        let sent = network.sent.lock();
        assert_eq!(*sent, [(0, 0, 0), (1, 1, 0), (2, 3, 1), (1, 3, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_append_that_openraft_gives_up_waiting_for_goes_on() {
        let network = Arc::new(Backwards::default());
        let (_dir, _log, mut remote) = leader(Access(Arc::clone(&network))).await;
        for _ in 0..3 {
            let patience = Duration::from_millis(30);
            let given_up = timeout(patience, replicate(&mut remote, 0, 0)).await;
            given_up.unwrap_err();
        }
        let answer = replicate(&mut remote, 0, 0).await;
        assert_eq!(answer, AppendEntriesResponse::Success);
        assert_eq!(*network.sent.lock(), [(0, 0, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_do_not_pile_up_at_a_member_that_does_not_answer() {
        let messages = Arc::new(());
        let (_dir, log, remote) = leader(Stuck(Arc::clone(&messages))).await;
        let mail = remote.mail.clone();
        let mut peers = Peers { mail, log };
        let mut rounds = futures_util::stream::FuturesUnordered::new();
        for _ in 0..300 {
            let mut client = peers.new_client(2, &BasicNode::default()).await;
            let rpc = AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            rounds.push(async move {
                let sent = client.append_entries(rpc, RPCOption::new(SECOND));
                sent.await.is_err()
            });
        }
        while let Ok(Some(has_failed)) = timeout(SECOND * 60, rounds.next()).await {
            assert!(has_failed);
        }
        let limit = crate::raft::network::MAX_CONFIRMATIONS;
        assert_eq!(rounds.len(), limit);
        assert_eq!(Arc::strong_count(&messages) - 2, limit);
    }

    #[tokio::test(start_paused = true)]
    async fn commits_do_not_pile_up_at_a_member_that_does_not_answer() {
        let messages = Arc::new(());
        let (_dir, _log, mut remote) = leader(Stuck(Arc::clone(&messages))).await;
        let waited_for = || Arc::strong_count(&messages) - 2;
        for committed in 0..20 {
            let rpc = AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: vec![entry(0)],
                leader_commit: Some(at(committed)),
            };
            let sent = remote.append_entries(rpc, RPCOption::new(SECOND));
            timeout(SECOND, sent).await.unwrap_err();
            assert!(waited_for() <= 2, "{} messages", waited_for());
        }
        assert_eq!(waited_for(), 2, "the entry and one commit");
    }
}
