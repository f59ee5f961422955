//! Calls to the etcd cluster, by way of whichever member answers.
//!
//! Watches how calls end; keeps to the member that answered last and goes on to the next one when
//! it does not. What it knows of the cluster's reachability is what `/readyz` and `pintle status`
//! show. Reads are tried at every member; a write goes to another one only while it was surely
//! not sent.
//!
//! The limits below are the least. They grow with the calls' durations, and after a call has timed out.

use std::error::Error as _;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::Uri;
use pintle_progress::Latency;
use pintle_proto::etcd::etcdserverpb as pb;
use pintle_proto::etcd::etcdserverpb::kv_client::KvClient;
use pintle_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use pintle_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::connection::{Connection, Member, Use};
use super::tls::EtcdTls;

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
    members: Vec<Member>,
    /// Index of the member that is asked first.
    current: AtomicUsize,
    /// Why the last call failed, if it did.
    trouble: watch::Sender<Option<String>>,
    /// Of the calls that succeeded.
    completed: Latency,
    /// Of those, and of the calls that timed out.
    attempted: Latency,
}

impl Client {
    /// Connects to nobody yet.
    pub(super) fn new(addresses: &[String], tls: Option<&Arc<EtcdTls>>) -> Self {
        Self {
            members: addresses
                .iter()
                .filter_map(|address| Member::new(address, tls))
                .collect(),
            current: AtomicUsize::new(0),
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

    /// A connection for a watch, to the first member that takes one, and what to address requests
    /// to.
    pub(super) async fn connection(&self, purpose: Use) -> Result<(Connection, Uri), String> {
        let mut causes = Vec::new();
        for index in self.in_order() {
            let member = &self.members[index];
            match member.connection(purpose).await {
                Ok(connection) => {
                    self.current.store(index, Ordering::Relaxed);
                    return Ok((connection, member.origin.clone()));
                }
                Err(error) => causes.push(format!("{}: {error}", member.address)),
            }
        }
        let cause = format!("etcd is unreachable: {}", causes.join("; "));
        self.failed(cause.clone());
        Err(cause)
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

    /// Notes that it does not, and asks another member next.
    pub(super) fn failed(&self, cause: String) {
        let next = self.current.load(Ordering::Relaxed) + 1;
        self.current
            .store(next % self.members.len().max(1), Ordering::Relaxed);
        self.trouble.send_if_modified(|trouble| {
            let is_news = trouble.is_none();
            if is_news {
                tracing::warn!(cause, "etcd is not responding");
            }
            *trouble = Some(cause);
            is_news
        });
    }

    fn in_order(&self) -> impl Iterator<Item = usize> + use<> {
        let (first, count) = (self.current.load(Ordering::Relaxed), self.members.len());
        (0..count).map(move |step| (first + step) % count)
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
        let mut causes = Vec::new();
        let mut was_sent = false;
        let mut refused = None;
        let limit = self.attempted.timeout(limit, crate::MAX_TIMEOUT);
        for index in self.in_order() {
            let member = &self.members[index];
            let connection = match member.connection(Use::Calls).await {
                Ok(connection) => connection,
                Err(error) => {
                    causes.push(format!("{}: {error}", member.address));
                    continue;
                }
            };
            let sent = Instant::now();
            let answer = Box::pin(send(connection, member.origin.clone()));
            let answer = pintle_progress::timeout(limit, answer);
            let cause = match answer.await {
                Ok(Ok(response)) => {
                    // What exceeds the limit was a pause of this process.
                    let took = sent.elapsed().min(limit);
                    self.completed.record(took);
                    self.attempted.record(took);
                    self.current.store(index, Ordering::Relaxed);
                    self.works();
                    return Ok(response.into_inner());
                }
                // Of the client itself, which lost the connection before it sent anything.
                Ok(Err(status)) if status.message().starts_with("Service was not ready") => {
                    causes.push(format!("{}: the connection was lost", member.address));
                    continue;
                }
                // Of the connection, not of etcd.
                Ok(Err(status)) if status.source().is_some() => {
                    was_sent = true;
                    status.message().to_owned()
                }
                Ok(Err(status)) if status.code() == Code::Unavailable => {
                    let cause = status.message().to_owned();
                    refused = Some(status);
                    cause
                }
                Ok(Err(status)) => return Err(CallError::Refused(status)),
                Err(_stalled) => {
                    self.attempted.record(limit);
                    was_sent = true;
                    format!("no response within {}s", limit.as_secs())
                }
            };
            causes.push(format!("{}: {cause}", member.address));
            if !may_repeat {
                break;
            }
        }
        let cause = format!("etcd is unreachable: {}", causes.join("; "));
        self.failed(cause.clone());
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
