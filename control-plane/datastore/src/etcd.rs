//! An etcd cluster that an operator runs, as the store of a Pintle cluster.
//!
//! ```text
//!   get, range ──────▶ Mirror ◀── apply ── Stream ◀──── etcd: one watch of all keys
//!   watch ───────────▶   │ changes                          ▲
//!                        └ too old ──▶ a Stream of its own ─┤
//!   linearizable ────▶ etcd's revision, then the mirror has it
//!   txn ─────────────▶ etcd, then the mirror has it ────────┘
//! ```
//!
//! It behaves like a member of Pintle's own store that follows: reads are local, and
//! [`EtcdStore::linearizable`] first waits for all that was acknowledged anywhere. A revision is
//! etcd's, and so is an object's resourceVersion. Every revision that anybody here hears of is one
//! at which a key of this cluster changed, because etcd's own also grows by what others write, of
//! which the watch says nothing: where such a one is waited for, the bookmark key is written.
//! A full etcd refuses that write. A read then compares its keys with the mirror's.
//!
//! | module | watches | changes | who reacts |
//! |---|---|---|---|
//! | `client`, `members`, `member`, `connection` | - | which member is asked | - |
//! | `stream` | etcd's watch | - | `mirror`, `watcher` |
//! | `mirror` | - | keys and changes in memory | `watcher` |
//! | `claim` | this server's claim, and challenges | those keys | a copy of this server |
//! | `election` | the key of the leader | that key; etcd's history, by compaction | controllers |

mod claim;
mod client;
mod connection;
mod election;
mod error;
mod keyspace;
mod member;
mod members;
mod mirror;
mod stream;
mod tls;
mod watcher;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use pintle_progress::Stalled;
use pintle_store::{
    KeyValue, LeaseId, Op, RangeRequest, RangeResponse, Rejection, Revision, StoreError, Txn,
    TxnResponse, WatchRequest,
};
use pintle_supervisor::{Registry, Supervisor};
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::address::EtcdAddress;
use claim::Claim;
use client::{CallError, Client};
use connection::Endpoint;
use error::About;
use keyspace::{Keyspace, from_number, to_number};
use member::{Expected, Use};
use members::Members;
use mirror::Mirror;
use stream::{Compacted, Source, Stream};

pub use claim::{ClaimError, Claimant};
pub use tls::{EtcdTls, TlsError};
pub(crate) use watcher::Watcher;

/// The oldest etcd that is used, which is also the oldest that Kubernetes works with.
const OLDEST: (u32, u32) = (3, 4);
/// Written where a revision is waited for that no key of the cluster changed at.
const BOOKMARK: &[u8] = b"/pintle/bookmark";
/// How long the watch may lag behind etcd's answers before the bookmark is written.
const LAG: Duration = Duration::from_millis(20);
/// The same after a write, which the watch surely tells of unless it deleted nothing.
const WRITE_LAG: Duration = Duration::from_secs(1);
/// How long a mirror that is behind may make no progress.
const CATCH_UP: Duration = Duration::from_secs(5);
/// Most keys read at a time.
const PAGE: usize = 512;
/// Keys read first. A page that comes within [`SOON`] is followed by one of twice as many, and one
/// that does not come in time by a smaller one: objects may be large, and the way to etcd slow.
const FIRST_PAGE: usize = 16;
/// See [`FIRST_PAGE`].
const SOON: Duration = Duration::from_millis(500);
/// Pause before something that failed is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// Which etcd, and how it is reached.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// Its members, and where the keys lie.
    pub address: EtcdAddress,
    /// For an address that wants TLS.
    pub tls: Option<EtcdTls>,
    /// How long to wait for it at the start.
    pub patience: Duration,
    /// How long what was superseded is kept: the server that leads compacts what is older.
    pub history: Duration,
    /// Gets the health of the mirror and the election.
    pub components: Registry,
}

/// Why an etcd cluster cannot be the store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Its certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Nobody answered.
    #[error("--datastore {address}: {cause}")]
    Unreachable {
        /// Who was asked.
        address: EtcdAddress,
        /// What they said.
        cause: String,
    },
    /// Its version is not supported.
    #[error(
        "--datastore {address}: this is etcd {version}; Pintle needs {}.{} or newer", OLDEST.0, OLDEST.1
    )]
    TooOld {
        /// Who answered.
        address: EtcdAddress,
        /// What it is.
        version: String,
    },
}

/// The connection to an etcd cluster, and what it has. Clones share it.
#[derive(Clone)]
pub struct EtcdStore {
    inner: Arc<Inner>,
}

struct Inner {
    address: EtcdAddress,
    history: Duration,
    client: Arc<Client>,
    keyspace: Keyspace,
    mirror: Arc<Mirror>,
    claim: OnceLock<Arc<Claim>>,
    /// The newest revision that the mirror's watch is sure to deliver.
    due: watch::Sender<Revision>,
    /// A revision of etcd at which it had no change that the mirror lacks.
    compared: AtomicU64,
    /// The oldest revision that can be read, as far as is known.
    compacted: AtomicU64,
    /// One bookmark serves all who wait for one.
    marking: tokio::sync::Mutex<()>,
    /// Why the last probe failed.
    probe_failure: parking_lot::Mutex<Option<String>>,
    leads: watch::Sender<bool>,
    supervisor: Supervisor,
}

impl std::fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EtcdStore")
            .field("address", &self.inner.address.to_string())
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}

impl EtcdStore {
    /// Waits for etcd, reads all that it has of the cluster, and follows it from then on.
    pub async fn open(config: EtcdConfig) -> Result<Self, OpenError> {
        if let Some(tls) = &config.tls {
            tls.config()?;
        }
        let tls = config.tls.map(Arc::new);
        let keyspace = Keyspace::new(&config.address.prefix);
        let mirror = Arc::new(Mirror::new());
        let endpoints = config.address.members.iter();
        let members = Members::new(
            endpoints.filter_map(|address| Endpoint::new(address, tls.as_ref())),
            Expected {
                keyspace: keyspace.clone(),
                mirror: Arc::clone(&mirror),
            },
        );
        let store = Self {
            inner: Arc::new(Inner {
                keyspace,
                address: config.address,
                history: config.history,
                client: Arc::new(Client::new(members)),
                mirror,
                claim: OnceLock::new(),
                due: watch::Sender::new(0),
                compared: AtomicU64::new(0),
                compacted: AtomicU64::new(0),
                marking: tokio::sync::Mutex::default(),
                probe_failure: parking_lot::Mutex::default(),
                leads: watch::Sender::new(false),
                supervisor: Supervisor::new(config.components, CancellationToken::new()),
            }),
        };
        let deadline = Instant::now() + config.patience;
        loop {
            let cause = match store.begin().await? {
                Ok(()) => break,
                Err(error) => error.to_string(),
            };
            if Instant::now() + RETRY > deadline {
                return Err(OpenError::Unreachable {
                    address: store.inner.address.clone(),
                    cause,
                });
            }
            tracing::warn!(address = %store.inner.address, cause, "waiting for etcd");
            tokio::time::sleep(RETRY).await;
        }
        let following = store.clone();
        let mirror = store.inner.supervisor.component("server/etcd-mirror");
        mirror.restart(move || following.clone().follow());
        Ok(store)
    }

    /// Asks for its version and reads it; the outer error is one that does not pass.
    async fn begin(&self) -> Result<Result<(), StoreError>, OpenError> {
        let client = &self.inner.client;
        let status = async {
            client.choose_cluster().await?;
            client.status().await
        };
        let status = match Box::pin(status).await {
            Ok(status) => status,
            Err(error) => return Ok(Err(About::default().error(error))),
        };
        if !is_supported(&status.version) {
            return Err(OpenError::TooOld {
                address: self.inner.address.clone(),
                version: status.version,
            });
        }
        Ok(self.load().await)
    }

    /// Reads every key, all at one revision.
    async fn load(&self) -> Result<(), StoreError> {
        let inner = &self.inner;
        // One that every server's watch will tell of, as of all that its clients will hear.
        let revision = match self.mark().await? {
            Some(revision) => revision,
            None => self.committed().await?,
        };
        let cluster = inner.client.members.cluster();
        let (start, end) = (Bytes::from_static(b"/"), Bytes::from_static(b"0"));
        let mut request = RangeRequest {
            start,
            end,
            revision: Some(revision),
            limit: FIRST_PAGE,
            ..RangeRequest::default()
        };
        let mut keys: Vec<KeyValue> = Vec::new();
        loop {
            let begun = Instant::now();
            let page = match inner.client.page(inner.keyspace.range(&request)).await {
                Ok(page) => inner.keyspace.ranged(&page),
                Err(CallError::Unanswered(cause)) if request.limit > 1 => {
                    request.limit = (request.limit / 4).max(1);
                    tracing::debug!(
                        cause,
                        keys = request.limit,
                        "reducing the page size of etcd reads"
                    );
                    continue;
                }
                Err(error) => {
                    let about = About {
                        revision: request.revision,
                        ..self.about(false)
                    };
                    return Err(about.error(error));
                }
            };
            keys.extend(page.kvs);
            let Some(last) = keys.last().filter(|_| page.more) else {
                break;
            };
            request.start = [&last.key[..], &[0]].concat().into();
            if begun.elapsed() < SOON {
                request.limit = (request.limit * 2).min(PAGE);
            }
        }
        let before = inner.mirror.cluster();
        if ![0, cluster].contains(&before) {
            self.compacted_up_to(revision);
        }
        inner.compared.store(0, Ordering::Relaxed);
        inner.mirror.load(keys, revision, cluster);
        if before != cluster {
            inner.client.members.disconnect();
        }
        Ok(())
    }

    /// Keeps the mirror in step with etcd, for ever.
    async fn follow(self) {
        loop {
            let mut stream = self.stream(Use::Mirror, self.revision(), false);
            let Compacted(revision) = loop {
                match stream.next().await {
                    Ok(batch) => self.inner.mirror.apply(batch),
                    Err(compacted) => break compacted,
                }
            };
            self.compacted_up_to(revision);
            tracing::warn!(revision, "etcd was compacted or replaced; relisting");
            while let Err(error) = self.load().await {
                tracing::warn!(%error, "failed to read from etcd");
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    fn stream(&self, purpose: Use, seen: Revision, prev_kv: bool) -> Stream {
        let inner = &self.inner;
        let due = match purpose {
            Use::History => inner.mirror.changes(),
            _ => inner.due.subscribe(),
        };
        let (client, keyspace) = (Arc::clone(&inner.client), inner.keyspace.clone());
        let cluster = inner.mirror.cluster();
        let source = Source::new(client, keyspace, purpose, prev_kv, cluster);
        Stream::after(source, seen, due)
    }

    /// Stops following; a server that leads lets the next one lead.
    pub async fn shutdown(&self) {
        self.inner.supervisor.shutdown().cancel();
        // Its components restart, so there is no failure.
        drop(self.inner.supervisor.drain().await);
    }

    /// Where it is.
    pub fn address(&self) -> &EtcdAddress {
        &self.inner.address
    }

    /// The newest revision that is here.
    pub fn revision(&self) -> Revision {
        self.inner.mirror.revision()
    }

    /// See [`Datastore::get`](crate::Datastore::get).
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.inner.mirror.get(key)
    }

    /// See [`Datastore::range`](crate::Datastore::range).
    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        match request.revision {
            None => Ok(self.inner.mirror.range(request)),
            Some(_past) => self.read(request).await,
        }
    }

    /// Reads etcd itself.
    async fn read(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        let message = self.inner.keyspace.range(request);
        let answer = self.inner.client.range(message).await;
        let answer = answer.map_err(|error| {
            let about = About {
                revision: request.revision,
                ..self.about(false)
            };
            about.error(error)
        })?;
        Ok(self.inner.keyspace.ranged(&answer))
    }

    /// See [`Datastore::linearizable`](crate::Datastore::linearizable).
    pub async fn linearizable(&self) -> Result<Revision, StoreError> {
        self.reach(self.committed().await?, LAG).await?;
        Ok(self.revision())
    }

    /// Why etcd refuses writes that need space, if it has raised that alarm.
    pub(crate) async fn full(&self) -> Result<Option<String>, StoreError> {
        let status = self.inner.client.status().await;
        let status = status.map_err(|error| self.about(false).error(error))?;
        let is_full = status.errors.iter().any(|it| it.contains("NOSPACE"));
        Ok(is_full.then(|| error::FULL.to_owned()))
    }

    /// etcd's revision, by a linearizable read.
    pub(crate) async fn committed(&self) -> Result<Revision, StoreError> {
        let seen = self.revision();
        let bookmark = RangeRequest {
            keys_only: true,
            ..RangeRequest::key(BOOKMARK)
        };
        let now = self.read(&bookmark).await?.revision;
        self.check(seen, now)?;
        Ok(now)
    }

    /// Refuses to go on with an etcd that does not know what was `seen` here. Behind a gRPC proxy, no new connection
    /// shows that.
    fn check(&self, seen: Revision, now: Revision) -> Result<(), StoreError> {
        if now < seen {
            self.inner.client.end(&error::went_back(seen, now));
        }
        self.ended()
            .map_or(Ok(()), |cause| Err(StoreError::Unavailable { cause }))
    }

    /// Waits until the mirror has what etcd had at `revision`, of which the watch is to tell within
    /// `lag`.
    async fn reach(&self, revision: Revision, lag: Duration) -> Result<(), StoreError> {
        let (inner, mirror) = (&self.inner, &self.inner.mirror);
        let is_current =
            || mirror.revision() >= revision || inner.compared.load(Ordering::Relaxed) >= revision;
        if is_current() || timeout(lag, mirror.reached(revision)).await.is_ok() {
            return Ok(());
        }
        // Perhaps somebody else's key was changed at it, of which the watch says nothing.
        let marked = async {
            let _one_at_a_time = inner.marking.lock().await;
            while !is_current() {
                let due = match self.mark().await? {
                    Some(marked) => marked,
                    None => Box::pin(self.compare()).await?,
                };
                inner.due.send_replace(due);
                mirror.reached(due).await;
            }
            Ok(())
        };
        // All who wait give up after the same time, also those who are waiting for their turn.
        let limit = crate::stretch(CATCH_UP, self.latency());
        tokio::select! {
            biased;
            marked = marked => marked,
            _ = Stalled::when_constant(limit, || mirror.revision()) => Err(StoreError::Unavailable {
                cause: self.inner.client.trouble().unwrap_or_else(|| {
                    "etcd is reachable, but its watch is not making progress".to_owned()
                }),
            }),
        }
    }

    /// See [`Datastore::latency`](crate::Datastore::latency).
    pub(crate) fn latency(&self) -> Duration {
        self.inner.client.latency()
    }

    /// Finds out without a write whether the mirror lacks a change, and returns a revision that the watch is sure to
    /// reach. For this, etcd reads all of the cluster's keys.
    async fn compare(&self) -> Result<Revision, StoreError> {
        let inner = &self.inner;
        let (seen, count) = inner.mirror.census();
        let mut request = inner.keyspace.range(&RangeRequest {
            keys_only: true,
            limit: 1,
            ..RangeRequest::prefix("/")
        });
        request.min_mod_revision = to_number(seen + 1);
        let changed = inner.client.page(request).await;
        let changed = changed.map_err(|error| self.about(false).error(error))?;
        // The count includes the keys that have not changed.
        let changed = inner.keyspace.ranged(&changed);
        if !changed.kvs.is_empty() || changed.count != count as u64 {
            return Ok(seen + 1);
        }
        inner
            .compared
            .fetch_max(changed.revision, Ordering::Relaxed);
        Ok(seen)
    }

    /// Writes the bookmark and answers the revision of that, or `None` if etcd is full.
    async fn mark(&self) -> Result<Option<Revision>, StoreError> {
        // A restored etcd may get its bookmark at the same revision, but not with the same value.
        let value = rand::random::<u64>().to_be_bytes().to_vec();
        let put = Txn {
            success: vec![Op::put(BOOKMARK, value)],
            ..Txn::default()
        };
        let message = self.inner.keyspace.txn(&put);
        // Once more does no harm, so no outcome is unknown.
        match self.inner.client.txn(&message, false).await {
            Ok(marked) => Ok(Some(keyspace::revision(marked.header.as_ref()))),
            Err(CallError::Refused(status)) if error::is_full(&status) => Ok(None),
            Err(error) => Err(self.about(false).error(error)),
        }
    }

    /// See [`Datastore::txn`](crate::Datastore::txn).
    pub async fn txn(&self, txn: &Txn) -> Result<TxnResponse, StoreError> {
        let inner = &self.inner;
        let seen = self.revision();
        self.check(seen, seen)?;
        let message = inner.keyspace.txn(txn);
        let answer = inner.client.txn(&message, txn.writes()).await;
        let answer = answer.map_err(|error| {
            let about = About {
                bytes: message.encoded_len(),
                lease: lease_of(txn),
                ..self.about(txn.writes())
            };
            about.error(error)
        })?;
        let answer = inner.keyspace.answered(&answer);
        self.check(seen, answer.revision)?;
        // What it found is what the caller decides on next, whether it was done or not.
        let lag = if answer.succeeded && txn.writes() {
            WRITE_LAG
        } else {
            LAG
        };
        if let Err(error) = self.reach(answer.revision, lag).await {
            tracing::debug!(%error, "the watch has not observed a committed transaction yet");
        }
        Ok(answer)
    }

    /// See [`Datastore::watch`](crate::Datastore::watch).
    pub(crate) fn watch(&self, request: WatchRequest) -> Result<Watcher, StoreError> {
        let compacted = self.compacted();
        match request.from_revision {
            Some(requested) if compacted > 0 && requested <= compacted => {
                Err(StoreError::Compacted {
                    requested,
                    compacted,
                })
            }
            _ => Ok(Watcher::new(self.clone(), request)),
        }
    }

    /// Forgets the versions superseded at or before `revision`, of everybody's keys.
    pub async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        let done = self.inner.client.compact(to_number(revision)).await;
        done.map_err(|error| {
            let about = About {
                revision: Some(revision),
                ..self.about(false)
            };
            about.error(error)
        })?;
        self.compacted_up_to(revision);
        Ok(())
    }

    fn compacted(&self) -> Revision {
        self.inner.compacted.load(Ordering::Relaxed)
    }

    fn compacted_up_to(&self, revision: Revision) {
        self.inner.compacted.fetch_max(revision, Ordering::Relaxed);
    }

    /// See [`Datastore::grant_lease`](crate::Datastore::grant_lease).
    pub async fn grant_lease(&self, id: LeaseId, ttl: Duration) -> Result<LeaseId, StoreError> {
        let claim = self.inner.claim.get();
        if claim.is_some_and(|claim| claim.revision(self).is_none()) {
            let cause = "this process does not hold its server's claim in etcd".to_owned();
            return Err(StoreError::Unavailable { cause });
        }
        let seconds = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
        let granted = self.inner.client.grant(to_number(id), to_number(seconds));
        let granted = granted.await.map_err(|error| self.failed(id, error))?;
        Ok(from_number(granted))
    }

    /// See [`Datastore::keep_lease_alive`](crate::Datastore::keep_lease_alive).
    pub async fn keep_lease_alive(&self, id: LeaseId) -> Result<Duration, StoreError> {
        let left = self.inner.client.keep_alive(to_number(id)).await;
        match left.map_err(|error| self.failed(id, error))? {
            0 => Err(StoreError::Rejected(Rejection::LeaseNotFound { id })),
            left => Ok(Duration::from_secs(from_number(left))),
        }
    }

    /// See [`Datastore::revoke_lease`](crate::Datastore::revoke_lease).
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<(), StoreError> {
        let revoked = self.inner.client.revoke(to_number(id)).await;
        revoked.map_err(|error| self.failed(id, error))
    }

    fn failed(&self, lease: LeaseId, error: CallError) -> StoreError {
        let about = About {
            lease,
            ..self.about(true)
        };
        about.error(error)
    }

    fn about(&self, writes: bool) -> About {
        About {
            writes,
            compacted: self.compacted(),
            current: self.revision(),
            ..About::default()
        }
    }

    /// Whether this server leads those of the cluster.
    pub fn leadership(&self) -> watch::Receiver<bool> {
        self.inner.leads.subscribe()
    }

    /// Makes this process the only one that acts as the claimant's server, until the shutdown. On a full etcd, that is
    /// decided once it takes writes again.
    pub async fn claim(&self, claimant: Claimant) -> Result<(), ClaimError> {
        let claim = self
            .inner
            .claim
            .get_or_init(|| Arc::new(Claim::new(claimant)));
        let held = match Box::pin(claim.take(self)).await {
            Ok(revision) => Some(revision),
            Err(ClaimError::Store(error)) => {
                if self.full().await?.is_none() {
                    return Err(error.into());
                }
                None
            }
            Err(held) => return Err(held),
        };
        let (store, claim) = (self.clone(), Arc::clone(claim));
        let stop = self.inner.supervisor.shutdown();
        let component = self.inner.supervisor.component("server/etcd-claim");
        component.graceful().restart(move || {
            let (store, claim, stop) = (store.clone(), Arc::clone(&claim), stop.clone());
            async move { claim.keep(&store, held, stop).await }
        });
        Ok(())
    }

    /// Stands for election among the cluster's servers from now on, as `server`: a name that stays
    /// the same over restarts and that nobody else has.
    pub fn stand_for_election(&self, server: String) {
        let (store, stop) = (self.clone(), self.inner.supervisor.shutdown());
        let component = self.inner.supervisor.component("server/etcd-election");
        let run = move || election::run(store.clone(), server.clone(), stop.clone());
        component.graceful().restart(run);
    }

    /// Why this process cannot go on until it is restarted.
    pub(crate) fn ended(&self) -> Option<String> {
        self.inner.client.ended().cloned()
    }

    /// Why the last probe failed, if it did.
    pub(crate) fn probe_failure(&self) -> parking_lot::MutexGuard<'_, Option<String>> {
        self.inner.probe_failure.lock()
    }

    /// Why etcd cannot be reached.
    pub(crate) fn trouble(&self) -> Option<String> {
        self.inner.client.trouble()
    }

    /// Waits until etcd has not been reached for `patience`, or this process cannot go on with it.
    pub(crate) async fn fails(&self, patience: Duration) {
        let mut trouble = self.inner.client.troubles();
        let unreached = async {
            // The client, which tells of it, is here.
            while trouble.wait_for(Option::is_some).await.is_ok() {
                let passed = timeout(patience, trouble.wait_for(Option::is_none));
                if passed.await.is_err() {
                    return;
                }
            }
        };
        self.inner.client.lost.run_until_cancelled(unreached).await;
    }

    /// Waits until etcd is reached.
    pub(crate) async fn works(&self) {
        let mut trouble = self.inner.client.troubles();
        drop(trouble.wait_for(Option::is_none).await);
        if self.inner.client.lost.is_cancelled() {
            std::future::pending::<()>().await;
        }
    }
}

/// The lease that a transaction binds keys to, for an error that does not name it.
fn lease_of(txn: &Txn) -> LeaseId {
    let leases = txn.success.iter().chain(&txn.failure).map(|op| match op {
        Op::Put { lease, .. } => *lease,
        Op::Update { lease, .. } => lease.unwrap_or_default(),
        _ => 0,
    });
    leases.max().unwrap_or_default()
}

fn is_supported(version: &str) -> bool {
    let mut parts = version.split('.').map(|part| part.parse().ok());
    matches!((parts.next(), parts.next()), (Some(Some(major)), Some(Some(minor))) if (major, minor) >= OLDEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        for version in ["3.4.23", "3.5.1", "3.10.0", "4.0.0-rc.1", "3.4.0+git"] {
            assert!(is_supported(version), "{version}");
        }
        for version in ["3.3.27", "2.3.8", "", "etcd"] {
            assert!(!is_supported(version), "{version}");
        }
    }
}
