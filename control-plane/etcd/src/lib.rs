//! etcd's v3 API on the store.
//!
//! Watches what clients of etcd ask; changes keys and leases of its own in the store; whoever
//! watches through it reacts. It lets operators' `etcdctl` habits and tools written for etcd work
//! on Pintle's store, and is off unless `--etcd-listen` says where to serve it. The listener
//! and its access check are in `pintle-control-plane`, beside those of the Kubernetes API.
//!
//! ```text
//!   etcdctl ──gRPC──▶ listen ──admin certificate?──▶ kv ───┐
//!                        │                           watch ├─▶ keyspace ──▶ pintle-store
//!                        └── /health, /version       lease ┘    key ↔ /etcd/key
//!                                                    cluster, maintenance ─▶ snapshot
//! ```
//!
//! # Whose keys
//!
//! Keys put through this API lie under `/etcd/` in the store, and this API sees nothing else: no
//! put, delete or transaction can reach Pintle's own objects (`/registry/`, `/ranges/`), whatever
//! key it names, and a Kubernetes API server run on this API finds the empty `/registry/` it
//! expects. Leases are told apart by their ids: those of this API are positive as `i64`, the
//! store's own are not. What is shared is the history: there is one revision counter, so
//! revisions grow also by Pintle's own writes, compacting forgets the history of both, and old
//! revisions go by themselves after the store's retention of five minutes.
//!
//! # Where it differs from etcd
//!
//! - The Auth service answers `Unimplemented`: a client is known by its certificate.
//! - Keys are at most 4 090 bytes, transactions 16 MiB.
//! - Defragmenting does nothing, because the state database reuses its free pages.
//! - A snapshot holds keys and leases, not members. An etcd that restores it goes on from the last
//!   revision at which a client wrote.

// Layer: transport
mod address;
mod answers;
mod calls;

// Layer: translation between etcd's messages and the store's
mod error;
mod keyspace;
mod quota;
mod range;
mod snapshot;
mod txn;

// Layer: services
mod cluster;
mod kv;
mod lease;
mod maintenance;
mod watch;

// Layer: entry points
#[doc(hidden)]
pub mod fuzzing;
mod routes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use pintle_proto::etcd::etcdserverpb as pb;
use pintle_store::{Revision, Store, StoreError};
use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

pub use address::{EtcdListen, EtcdListenError};
pub use calls::{Beside, Calls};
pub use quota::stored_size;

/// Version of the API: of etcd, whose clients look at it to know what a server can, and, as build
/// metadata, Pintle's.
const VERSION: &str = concat!("3.5.13+pintle.", env!("CARGO_PKG_VERSION"));

/// What a server has registered about itself.
#[derive(Debug)]
pub struct Registration {
    /// Name of its node; may be empty.
    pub node: String,
    /// URL at which clients reach its etcd API.
    pub etcd: Option<String>,
    /// Its disk is full.
    pub is_full: bool,
}

/// Reads the registrations of the running servers, by member ID.
pub type Registrations =
    fn(&Store) -> BoxFuture<'_, Result<BTreeMap<u64, Registration>, StoreError>>;

/// What every service needs. Clones share it.
#[derive(Clone, Debug)]
pub struct Etcd {
    inner: Arc<Inner>,
    is_over_quota: Option<tokio::sync::watch::Receiver<bool>>,
}

#[derive(Debug)]
struct Inner {
    store: Store,
    cluster_id: u64,
    member_name: String,
    client_url: String,
    registrations: Registrations,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

impl Etcd {
    /// Serves `store` as member `member_name`, which clients reach at `client_url`. Streams run
    /// in `tasks` and end with `shutdown`.
    pub fn new(
        store: Store,
        member_name: &str,
        client_url: String,
        registrations: Registrations,
        tasks: TaskTracker,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                cluster_id: numeric_id(store.cluster_id()),
                store,
                member_name: member_name.to_owned(),
                client_url,
                registrations,
                tasks,
                shutdown,
            }),
            is_over_quota: None,
        }
    }

    fn store(&self) -> &Store {
        &self.inner.store
    }

    /// What each server says of itself, by its id as a member.
    async fn servers(&self) -> Result<BTreeMap<u64, Registration>, Status> {
        let own = Registration {
            node: self.inner.member_name.clone(),
            etcd: Some(self.inner.client_url.clone()),
            is_full: self.store().condition().full.is_some(),
        };
        let servers = (self.inner.registrations)(self.store()).await;
        let mut servers = servers.map_err(|error| error::from_store(&error))?;
        servers.insert(self.store().member_id(), own);
        Ok(servers)
    }

    /// The header of an answer given at `revision`.
    fn header(&self, revision: Revision) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.inner.cluster_id,
            member_id: self.store().member_id(),
            revision: revision.cast_signed(),
            raft_term: self.store().term(),
        }
    }

    /// The header of an answer given now.
    fn header_now(&self) -> pb::ResponseHeader {
        self.header(self.store().revision())
    }
}

/// etcd names clusters by numbers.
fn numeric_id(name: &str) -> u64 {
    let hash = Sha256::digest(name.as_bytes());
    let mut first = [0; 8];
    first.copy_from_slice(&hash[..8]);
    u64::from_be_bytes(first)
}
