//! One member of the etcd cluster: its connections, and how well it has served.
//!
//! A connection is used only after a linearizable read over it has shown that the member is current and has this
//! cluster's state. So a write never goes to a member that was restored alone or belongs to another etcd, and a write
//! that found no connection was not sent and can go to the next member. A restored etcd keeps its cluster ID and soon
//! passes its old revision, so the keys that changed last are compared too.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use http::Uri;
use parking_lot::Mutex;
use pintle_progress::Latency;
use pintle_proto::etcd::etcdserverpb::kv_client::KvClient;
use pintle_store::{KeyValue, RangeRequest, Revision};
use tokio::time::Instant;

use super::BOOKMARK;
use super::client::MAX_MESSAGE;
use super::connection::{Connection, Endpoint};
use super::error::{describe, diverged, is_compacted, went_back};
use super::keyspace::Keyspace;
use super::mirror::{Mirror, Sample};

/// A failure counts as a call of this duration.
const PENALTY: Duration = Duration::from_mins(1);
/// How fast a failure or a slow call loses its weight.
const HALF_LIFE: Duration = Duration::from_secs(15);
/// A longer value is not read to verify a connection.
const MAX_COMPARED: usize = 16 << 10;

/// etcd's IDs of a cluster and of its member.
pub(super) type Identity = (u64, u64);

/// What a connection is for. Unread responses delay the others of their connection, so each purpose has its own.
#[derive(Clone, Copy, Debug)]
pub(super) enum Use {
    /// Calls with one answer, which is read at once.
    Calls,
    /// The mirror's watch, which is read at once.
    Mirror,
    /// Watches of etcd's history, each read as fast as some client of the API reads.
    History,
}

/// What a member must have.
#[derive(Debug)]
pub(super) struct Expected {
    pub(super) keyspace: Keyspace,
    pub(super) mirror: Arc<Mirror>,
}

/// Why a member cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Unfit {
    /// No process has accepted the connection.
    #[error("{0}")]
    Down(String),
    /// It has accepted the connection, and is silent.
    #[error("no response")]
    Stalled,
    /// TLS or etcd has refused the connection or the read.
    #[error("{0}")]
    Refused(String),
    /// It lacks state that this server has seen.
    #[error("{0}")]
    Replaced(String),
}

/// A verified connection.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) connection: Connection,
    pub(super) origin: Uri,
    /// etcd's cluster ID.
    pub(super) cluster: u64,
    /// etcd's revision at the verification.
    pub(super) revision: Revision,
    /// Whether a Pintle server has used the prefix.
    pub(super) has_state: bool,
    /// See [`Member::generation`].
    generation: u64,
}

/// One address of an [`Endpoint`].
#[derive(Debug)]
pub(super) struct Member {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) address: SocketAddr,
    /// What has responded there last. Several addresses may lead to one member, and some to none.
    identity: Mutex<Option<Identity>>,
    latency: Latency,
    /// Grows at a failure, which replaces the older links: behind a load balancer, a new one may reach another member.
    generation: AtomicU64,
    /// One for each [`Use`].
    slots: [tokio::sync::Mutex<Slot>; 3],
    /// The newest link. It outlives the certificates that it was made with.
    spare: Mutex<Option<Link>>,
}

#[derive(Debug, Default)]
struct Slot {
    open: Option<Link>,
    /// When the last attempt to connect failed, and why.
    failure: Option<(Instant, Unfit)>,
}

/// Records the duration of a call, also of one that is cancelled.
pub(super) struct Timer<'a>(&'a Member, Instant);

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.0.latency.record(self.1.elapsed().min(PENALTY));
    }
}

impl std::fmt::Display for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = &self.endpoint.address;
        match name.parse::<SocketAddr>() {
            Ok(_) => f.write_str(name),
            Err(_) => write!(f, "{name} ({})", self.address.ip()),
        }
    }
}

impl Member {
    pub(super) fn new(endpoint: Arc<Endpoint>, address: SocketAddr) -> Self {
        Self {
            endpoint,
            address,
            identity: Mutex::default(),
            latency: Latency::new(HALF_LIFE),
            generation: AtomicU64::new(0),
            slots: Default::default(),
            spare: Mutex::default(),
        }
    }

    pub(super) fn identity(&self) -> Option<Identity> {
        *self.identity.lock()
    }

    /// Lower is better. All members that respond within a second are equal, so calls stay with one of them.
    pub(super) fn rank(&self) -> u64 {
        self.latency.peak().as_secs()
    }

    pub(super) fn timer(&self) -> Timer<'_> {
        Timer(self, Instant::now())
    }

    /// Ranks the member last, and replaces the link over which it failed.
    pub(super) fn failed(&self, link: Option<&Link>, cause: &str) {
        if self.latency.peak() < PENALTY / 2 {
            tracing::warn!(member = %self, cause, "an etcd member failed");
        }
        self.latency.record(PENALTY);
        if let Some(link) = link {
            self.generation
                .fetch_max(link.generation + 1, Ordering::Relaxed);
        }
    }

    pub(super) fn disconnect(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
        *self.spare.lock() = None;
    }

    /// The link for `purpose`, or a new one, whose verification may take `limit`.
    pub(super) async fn link(
        &self,
        purpose: Use,
        expected: &Expected,
        limit: Duration,
    ) -> Result<Link, Unfit> {
        let asked = Instant::now();
        let mut slot = self.slots[purpose as usize].lock().await;
        let generation = self.generation.load(Ordering::Relaxed);
        slot.open
            .take_if(|link| link.generation < generation || !link.connection.is_open());
        if let Some(link) = &slot.open {
            return Ok(link.clone());
        }
        // The callers that waited for a failed attempt share its result.
        if let Some((at, unfit)) = &slot.failure
            && *at >= asked
        {
            return Err(unfit.clone());
        }
        let _timer = self.timer();
        let mut linked = Box::pin(self.connect(generation, expected, limit)).await;
        let mut spare = self.spare.lock();
        spare.take_if(|link| !link.connection.is_open());
        if let (Err(Unfit::Refused(_)), Some(link)) = (&linked, spare.clone()) {
            linked = Ok(Link { generation, ..link });
        }
        match &linked {
            Ok(link) => (slot.open, *spare) = (Some(link.clone()), Some(link.clone())),
            Err(unfit) => slot.failure = Some((Instant::now(), unfit.clone())),
        }
        linked
    }

    async fn connect(
        &self,
        generation: u64,
        Expected { keyspace, mirror }: &Expected,
        limit: Duration,
    ) -> Result<Link, Unfit> {
        let connection = self.endpoint.connect(self.address).await;
        let connection = connection.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable => Unfit::Down(error.to_string()),
            ErrorKind::TimedOut => Unfit::Stalled,
            _ => Unfit::Refused(error.to_string()),
        })?;
        let origin = self.endpoint.origin.clone();
        let sample = mirror.sample();
        let seen = sample.revision;
        let created = mirror.get(BOOKMARK).map(|kv| kv.create_revision);
        let mut client = KvClient::with_origin(connection.clone(), origin.clone());
        let read = client.range(keyspace.range(&RangeRequest::key(BOOKMARK)));
        let response = pintle_progress::timeout(limit, read)
            .await
            .map_err(|_stalled| Unfit::Stalled)?
            .map_err(|status| Unfit::Refused(describe(&status)))?
            .into_inner();
        let found = keyspace.ranged(&response);
        let identity = response.header.map(|it| (it.cluster_id, it.member_id));
        let (cluster, _) = *self.identity.lock().insert(identity.unwrap_or_default());
        if found.revision < seen {
            return Err(Unfit::Replaced(went_back(seen, found.revision)));
        }
        if created.is_some() && found.kvs.first().map(|kv| kv.create_revision) != created {
            let cause = "etcd lacks this cluster's keys: it was replaced, or they were deleted; \
                         restore it from a snapshot, then restart pintle";
            return Err(Unfit::Replaced(cause.to_owned()));
        }
        // Another cluster is relisted before it is followed.
        if cluster == sample.cluster && seen > 0 {
            let compared = pintle_progress::timeout(limit, compare(&client, keyspace, &sample));
            compared.await.map_err(|_stalled| Unfit::Stalled)??;
        }
        Ok(Link {
            connection,
            origin,
            cluster,
            revision: found.revision,
            has_state: !found.kvs.is_empty(),
            generation,
        })
    }
}

/// Verifies that etcd's history has the keys of `sample`.
async fn compare(
    client: &KvClient<Connection>,
    keyspace: &Keyspace,
    sample: &Sample,
) -> Result<(), Unfit> {
    let mut reads = Vec::new();
    for (key, expected) in &sample.keys {
        let expected = expected.as_ref();
        let keys_only = expected.is_some_and(|kv| kv.value.len() > MAX_COMPARED);
        let is_same = move |found: Option<KeyValue>| match (found, expected) {
            (Some(found), Some(expected)) if keys_only => {
                (found.mod_revision, found.version) == (expected.mod_revision, expected.version)
            }
            (found, expected) => found.as_ref() == expected,
        };
        let request = keyspace.range(&RangeRequest {
            revision: Some(sample.revision),
            keys_only,
            ..RangeRequest::key(key.clone())
        });
        let mut client = client.clone().max_decoding_message_size(MAX_MESSAGE);
        reads.push(async move {
            match client.range(request).await {
                Ok(found) if is_same(keyspace.ranged(found.get_ref()).kvs.pop()) => Ok(()),
                Ok(_) => Err(Unfit::Replaced(diverged(sample.revision))),
                // etcd refuses the mirror's watch as well, which causes a relist.
                Err(status) if is_compacted(&status) => Ok(()),
                Err(status) => Err(Unfit::Refused(describe(&status))),
            }
        });
    }
    try_join_all(reads).await.map(drop)
}
