//! Calls to the etcd cluster, by way of whichever member answers.
//!
//! Its verdict on the cluster is what `/readyz` and `pintle status` show. A read is tried at every member. A write goes
//! to another member only if it has surely not been proposed.
//!
//! The limits below are the least. They grow with the calls' durations, and after a call has timed out.

use std::error::Error as _;
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::Uri;
use pintle_progress::Latency;
use pintle_proto::etcd::etcdserverpb as pb;
use pintle_proto::etcd::etcdserverpb::kv_client::KvClient;
use pintle_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use pintle_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};

use super::connection::Connection;
use super::error::{describe, is_local_refusal, is_too_large};
use super::member::{Link, Member, Use};
use super::members::{Members, Search};

/// How long a member may take to answer a read, before the next one is asked.
const READ_LIMIT: Duration = Duration::from_secs(3);
/// How long one page of many may take.
const PAGE_LIMIT: Duration = Duration::from_secs(6);
/// How long a write may take. etcd itself gives up after seven seconds, and says why.
const WRITE_LIMIT: Duration = Duration::from_secs(8);
/// How fast a slow call loses its weight.
const HALF_LIFE: Duration = Duration::from_secs(15);
/// etcd does not limit what it sends, nor may who reads pages of large values.
pub(super) const MAX_MESSAGE: usize = 0x7fff_ffff;

/// Why a call came to nothing.
#[derive(Debug)]
pub(super) enum CallError {
    /// No member could be asked: nothing was sent.
    Unreached(String),
    /// It was sent, and no answer came.
    Unanswered(String),
    /// etcd answered that it does not.
    Refused(Status),
}

/// The cluster, as a caller sees it.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) members: Members,
    /// Why this process cannot go on with etcd.
    ended: OnceLock<String>,
    /// Announces that.
    pub(super) lost: CancellationToken,
    /// Why the last call failed, if it did.
    trouble: watch::Sender<Option<String>>,
    /// Of the calls that succeeded.
    completed: Latency,
    /// Of those, and of the calls that timed out.
    attempted: Latency,
}

impl Client {
    /// Connects to nobody yet.
    pub(super) fn new(members: Members) -> Self {
        Self {
            members,
            ended: OnceLock::new(),
            lost: CancellationToken::new(),
            trouble: watch::Sender::default(),
            completed: Latency::new(HALF_LIFE),
            attempted: Latency::new(HALF_LIFE),
        }
    }

    /// The longest recent call that succeeded.
    pub(super) fn latency(&self) -> Duration {
        self.completed.peak()
    }

    /// Why etcd cannot be reached, when that is so.
    pub(super) fn trouble(&self) -> Option<String> {
        self.trouble.borrow().clone()
    }

    /// Announces when that begins and ends.
    pub(super) fn troubles(&self) -> watch::Receiver<Option<String>> {
        self.trouble.subscribe()
    }

    /// Why this process cannot go on until it is restarted.
    pub(super) fn ended(&self) -> Option<&String> {
        self.ended.get()
    }

    /// Refuses etcd from now on: no watcher would ever hear of what it has instead.
    pub(super) fn end(&self, cause: &str) {
        if self.ended.set(cause.to_owned()).is_ok() {
            tracing::error!(cause, "the datastore is no longer usable");
            self.lost.cancel();
        }
    }

    /// See [`Search::choose_cluster`].
    pub(super) async fn choose_cluster(&self) -> Result<(), CallError> {
        let mut search = self.search(Use::Calls);
        if search.choose_cluster().await {
            return Ok(());
        }
        Err(CallError::Unreached(self.gave_up(&search)))
    }

    /// A link for a watch, to the best member that takes one.
    pub(super) async fn link(&self, purpose: Use) -> Result<(Arc<Member>, Link), String> {
        let mut search = self.search(purpose);
        search.next().await.ok_or_else(|| self.gave_up(&search))
    }

    fn search(&self, purpose: Use) -> Search<'_> {
        self.members.search(purpose, self.limit(READ_LIMIT))
    }

    fn limit(&self, least: Duration) -> Duration {
        self.attempted.timeout(least, crate::MAX_TIMEOUT)
    }

    /// Records that no member has served, and returns the cause.
    fn gave_up(&self, search: &Search<'_>) -> String {
        if search.has_timed_out {
            self.attempted.record(self.limit(READ_LIMIT));
        }
        if let Some(cause) = search.lost() {
            self.end(cause);
        }
        let cause = self.ended().cloned().unwrap_or_else(|| search.cause());
        self.failed(cause.clone());
        cause
    }

    /// Notes that the cluster answers.
    pub(super) fn works(&self) {
        self.trouble.send_if_modified(|trouble| {
            let passed = trouble.take();
            if let Some(cause) = &passed {
                tracing::info!(cause, "etcd is reachable again");
            }
            passed.is_some()
        });
    }

    /// Notes that it does not.
    pub(super) fn failed(&self, cause: String) {
        self.trouble.send_if_modified(|trouble| {
            let is_news = trouble.is_none();
            if is_news {
                tracing::warn!(cause, "etcd is not responding");
            }
            *trouble = Some(cause);
            is_news
        });
    }

    pub(super) async fn range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, CallError> {
        self.call(READ_LIMIT, true, |connection, origin| {
            let (mut client, request) = (kv(connection, origin), request.clone());
            async move { client.range(request).await }
        })
        .await
    }

    /// One page of many. One that takes too long is not asked of another member: the caller asks for
    /// less.
    pub(super) async fn page(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, CallError> {
        self.call(PAGE_LIMIT, false, |connection, origin| {
            let (mut client, request) = (kv(connection, origin), request.clone());
            async move { client.range(request).await }
        })
        .await
    }

    /// A transaction; `writes` says whether it could change anything.
    pub(super) async fn txn(
        &self,
        request: &pb::TxnRequest,
        writes: bool,
    ) -> Result<pb::TxnResponse, CallError> {
        let limit = if writes { WRITE_LIMIT } else { READ_LIMIT };
        self.call(limit, !writes, |connection, origin| {
            let (mut client, request) = (kv(connection, origin), request.clone());
            async move { client.txn(request).await }
        })
        .await
    }

    pub(super) async fn compact(&self, revision: i64) -> Result<(), CallError> {
        let request = pb::CompactionRequest {
            revision,
            physical: false,
        };
        // Twice is as good as once.
        self.call(WRITE_LIMIT, true, |connection, origin| {
            let mut client = kv(connection, origin);
            async move { client.compact(request).await }
        })
        .await
        .map(drop)
    }

    pub(super) async fn grant(&self, id: i64, ttl: i64) -> Result<i64, CallError> {
        let request = pb::LeaseGrantRequest { ttl, id };
        // A lease that nobody hears of ends by itself; one with an id is not granted twice.
        let granted = self
            .call(WRITE_LIMIT, id == 0, |connection, origin| {
                let mut client = LeaseClient::with_origin(connection, origin);
                async move { client.lease_grant(request).await }
            })
            .await?;
        Ok(granted.id)
    }

    pub(super) async fn revoke(&self, id: i64) -> Result<(), CallError> {
        let request = pb::LeaseRevokeRequest { id };
        self.call(WRITE_LIMIT, false, |connection, origin| {
            let mut client = LeaseClient::with_origin(connection, origin);
            async move { client.lease_revoke(request).await }
        })
        .await
        .map(drop)
    }

    /// Answers the time to live in seconds; 0 when there is no such lease.
    pub(super) async fn keep_alive(&self, id: i64) -> Result<i64, CallError> {
        let request = pb::LeaseKeepAliveRequest { id };
        let kept = self
            .call(READ_LIMIT, true, |connection, origin| {
                let mut client = LeaseClient::with_origin(connection, origin);
                async move {
                    let once = futures_util::stream::iter([request]);
                    let mut answers = client.lease_keep_alive(once).await?.into_inner();
                    let answer = answers.message().await?;
                    Ok(Response::new(answer.ok_or_else(|| {
                        Status::unavailable("etcd closed the call without a response")
                    })?))
                }
            })
            .await?;
        Ok(kept.ttl)
    }

    /// What one member says of itself.
    pub(super) async fn status(&self) -> Result<pb::StatusResponse, CallError> {
        self.call(READ_LIMIT, true, |connection, origin| {
            let mut client = MaintenanceClient::with_origin(connection, origin);
            async move { client.status(pb::StatusRequest {}).await }
        })
        .await
    }

    async fn call<T, Fut>(
        &self,
        limit: Duration,
        may_repeat: bool,
        send: impl Fn(Connection, Uri) -> Fut,
    ) -> Result<T, CallError>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        if let Some(cause) = self.ended() {
            return Err(CallError::Unreached(cause.clone()));
        }
        let (mut was_sent, mut has_timed_out, mut refused) = (false, false, None);
        let (mut search, limit) = (self.search(Use::Calls), self.limit(limit));
        while let Some((member, link)) = Box::pin(search.next()).await {
            let (sent, _timer) = (Instant::now(), member.timer());
            let answer = Box::pin(send(link.connection.clone(), link.origin.clone()));
            let (cause, is_unproposed) = match pintle_progress::timeout(limit, answer).await {
                Ok(Ok(response)) => {
                    // What exceeds the limit was a pause of this process.
                    let took = sent.elapsed().min(limit);
                    self.completed.record(took);
                    self.attempted.record(took);
                    self.works();
                    return Ok(response.into_inner());
                }
                // Of the client itself, which lost the connection before it sent anything.
                Ok(Err(status)) if status.message().starts_with("Service was not ready") => {
                    ("the connection was lost".to_owned(), true)
                }
                // Of the connection, not of etcd.
                Ok(Err(status)) if status.source().is_some() => {
                    was_sent = true;
                    (describe(&status), false)
                }
                // The member is sound, so it keeps its rank.
                Ok(Err(status)) if is_too_large(&status) => {
                    refused = Some(status);
                    continue;
                }
                Ok(Err(status))
                    if status.code() == Code::Unavailable || is_local_refusal(&status) =>
                {
                    let verdict = (describe(&status), is_local_refusal(&status));
                    refused = Some(status);
                    verdict
                }
                Ok(Err(status)) => return Err(CallError::Refused(status)),
                Err(_stalled) => {
                    (was_sent, has_timed_out) = (true, true);
                    (format!("no response within {}s", limit.as_secs()), false)
                }
            };
            search.failed(&member, Some(&link), &cause);
            if !may_repeat && !is_unproposed {
                break;
            }
        }
        if let Some(status) = refused.take_if(|status| !was_sent && is_too_large(status)) {
            return Err(CallError::Refused(status));
        }
        let cause = self.gave_up(&search);
        if has_timed_out {
            self.attempted.record(limit);
        }
        Err(match refused {
            _ if was_sent => CallError::Unanswered(cause),
            Some(status) => CallError::Refused(status),
            None => CallError::Unreached(cause),
        })
    }
}

fn kv(connection: Connection, origin: Uri) -> KvClient<Connection> {
    KvClient::with_origin(connection, origin).max_decoding_message_size(MAX_MESSAGE)
}
