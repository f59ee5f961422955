//! Where the cluster's state lies: in Pintle's own store, or in an etcd cluster that somebody
//! operates already.
//!
//! [`Datastore`] is all that the API, the list of servers and leadership ask of it, in the store's
//! own vocabulary and with its promises; what else the store can do (members, snapshots, its port
//! for others) is asked of the [`Store`] itself, which an etcd cluster does not have. It must not
//! know Kubernetes.
//!
//! ```text
//!   api, leadership, list of servers ──▶ Datastore ─┬─▶ pintle-store
//!                                                   └─▶ EtcdStore ──gRPC──▶ etcd
//! ```
//!
//! - A transaction that has returned is readable here, and announced to watchers.
//! - Reads are local: they see what has arrived. [`Datastore::linearizable`] waits for the rest.
//! - Keys begin with a slash.

mod address;
mod etcd;
mod probe;
#[cfg(test)]
mod tests;

use std::time::Duration;

use pintle_store::{
    ExpectedWrite, KeyValue, LeaseId, Priority, RangeRequest, RangeResponse, Revision, Store,
    StoreError, Txn, TxnResponse, WatchBatch, WatchError, WatchRequest,
};
use tokio::sync::watch;

pub use address::{AddressError, EtcdAddress};
pub use etcd::{ClaimError, Claimant, EtcdConfig, EtcdStore, EtcdTls, OpenError, TlsError};
pub use probe::{Probe, State};

/// No wait grows beyond this, however slow the datastore is.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);

/// See the crate. Clones share it.
#[derive(Clone, Debug)]
pub enum Datastore {
    /// Pintle's own.
    Own(Store),
    /// An etcd cluster.
    Etcd(EtcdStore),
}

impl From<Store> for Datastore {
    fn from(store: Store) -> Self {
        Self::Own(store)
    }
}

impl From<EtcdStore> for Datastore {
    fn from(store: EtcdStore) -> Self {
        Self::Etcd(store)
    }
}

/// What keeps a datastore from working.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// It may pass by itself.
    Passing(String),
    /// Only a restart helps.
    Lasting(String),
}

impl Datastore {
    /// Pintle's own store, where it is that.
    pub fn own(&self) -> Option<&Store> {
        match self {
            Self::Own(store) => Some(store),
            Self::Etcd(_) => None,
        }
    }

    /// Whether no other server can commit, so that local reads are linearizable.
    pub fn is_alone(&self) -> bool {
        self.own().is_some_and(Store::is_alone)
    }

    /// How long a write has recently taken at worst. Only completed operations count, so an outage does not raise it.
    pub fn latency(&self) -> Duration {
        match self {
            Self::Own(store) => store.write_latency(),
            Self::Etcd(store) => store.latency(),
        }
    }

    /// The timeout of a wait for the datastore: `usual`, or more while it is slow.
    pub fn timeout(&self, usual: Duration) -> Duration {
        stretch(usual, self.latency())
    }

    /// A number that changes for as long as the datastore works for this server, however slowly.
    pub fn progress(&self) -> u64 {
        match self {
            Self::Own(store) => store.progress(),
            Self::Etcd(store) => store.revision(),
        }
    }

    /// The newest revision that is here.
    pub fn revision(&self) -> Revision {
        match self {
            Self::Own(store) => store.revision(),
            Self::Etcd(store) => store.revision(),
        }
    }

    /// The newest version of `key` that is here. Cheap enough for async context.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, StoreError> {
        match self {
            Self::Own(store) => store.get(key),
            Self::Etcd(store) => Ok(store.get(key)),
        }
    }

    /// Reads a range of what is here, consistent at one revision; or at an older one, for which
    /// etcd is asked.
    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        let _busy = pintle_supervisor::busy();
        match self {
            Self::Own(store) => store.range(request),
            Self::Etcd(store) => Box::pin(store.range(request)).await,
        }
    }

    /// Waits until everything is here that was acknowledged anywhere before the call, and answers
    /// the revision of that.
    pub async fn linearizable(&self) -> Result<Revision, StoreError> {
        let _busy = pintle_supervisor::busy();
        match self {
            Self::Own(store) => store.linearizable().await,
            Self::Etcd(store) => Box::pin(store.linearizable()).await,
        }
    }

    /// Runs a transaction. When it returns, its writes are on disk, readable and announced.
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        self.txn_with(txn, Priority::Normal).await
    }

    /// The same, with a priority on a full disk. etcd has none.
    pub async fn txn_with(&self, txn: Txn, priority: Priority) -> Result<TxnResponse, StoreError> {
        let _busy = pintle_supervisor::busy();
        match self {
            Self::Own(store) => store.txn_with(txn, priority).await,
            Self::Etcd(store) => Box::pin(store.txn(&txn)).await,
        }
    }

    /// See [`Store::expect_write`]. etcd makes its own batches.
    pub fn expect_write(&self) -> Option<ExpectedWrite> {
        match self {
            Self::Own(store) => Some(store.expect_write()),
            Self::Etcd(_) => None,
        }
    }

    /// Starts a watch.
    pub fn watch(&self, request: WatchRequest) -> Result<Watcher, StoreError> {
        Ok(Watcher(match self {
            Self::Own(store) => Source::Own(store.watch(request)?),
            Self::Etcd(store) => Source::Etcd(Box::new(store.watch(request)?)),
        }))
    }

    /// Makes a lease; keys put with it are deleted when it ends. `id` 0 picks one.
    pub async fn grant_lease(&self, id: LeaseId, ttl: Duration) -> Result<LeaseId, StoreError> {
        let _busy = pintle_supervisor::busy();
        match self {
            Self::Own(store) => store.grant_lease(id, ttl).await,
            Self::Etcd(store) => Box::pin(store.grant_lease(id, ttl)).await,
        }
    }

    /// Starts the lease's time anew; answers the time to live.
    pub async fn keep_lease_alive(&self, id: LeaseId) -> Result<Duration, StoreError> {
        let _busy = pintle_supervisor::busy();
        match self {
            Self::Own(store) => store.keep_lease_alive(id).await,
            Self::Etcd(store) => Box::pin(store.keep_lease_alive(id)).await,
        }
    }

    /// Ends a lease and deletes its keys.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<(), StoreError> {
        let _busy = pintle_supervisor::busy();
        match self {
            Self::Own(store) => store.revoke_lease(id).await,
            Self::Etcd(store) => Box::pin(store.revoke_lease(id)).await,
        }
    }

    /// Whether this server leads those of the cluster; changes are announced on the receiver.
    pub fn leadership(&self) -> watch::Receiver<bool> {
        match self {
            Self::Own(store) => store.leadership(),
            Self::Etcd(store) => store.leadership(),
        }
    }

    /// Why writes and linearizable reads do not work now.
    pub fn trouble(&self) -> Option<Trouble> {
        match self {
            Self::Own(store) => {
                let health = store.condition();
                match (health.failure, health.leader) {
                    (Some(failure), _) => Some(Trouble::Lasting(failure)),
                    (None, None) => {
                        let cause = health.refused.unwrap_or_else(|| "no leader".to_owned());
                        Some(Trouble::Passing(cause))
                    }
                    (None, Some(_)) => health.refused.map(Trouble::Passing),
                }
            }
            Self::Etcd(store) => {
                let lasting = store.ended().map(Trouble::Lasting);
                lasting.or_else(|| store.trouble().map(Trouble::Passing))
            }
        }
    }

    /// Waits until writes and linearizable reads have not worked for `patience`.
    pub async fn fails(&self, patience: Duration) {
        match self {
            Self::Own(store) => store.leaderless(patience).await,
            Self::Etcd(store) => store.fails(patience).await,
        }
    }

    /// Waits until they work.
    pub async fn works(&self) {
        match self {
            Self::Own(store) => store.led().await,
            Self::Etcd(store) => store.works().await,
        }
    }

    /// Stops. Later calls answer an error.
    pub async fn shutdown(&self) {
        match self {
            Self::Own(store) => store.shutdown().await,
            Self::Etcd(store) => Box::pin(store.shutdown()).await,
        }
    }
}

/// A write may wait for the one before it.
fn stretch(usual: Duration, latency: Duration) -> Duration {
    latency.saturating_mul(2).min(MAX_TIMEOUT).max(usual)
}

/// One subscription; dropping it ends it.
#[derive(Debug)]
pub struct Watcher(Source);

#[derive(Debug)]
enum Source {
    Own(pintle_store::Watcher),
    Etcd(Box<etcd::Watcher>),
}

impl Watcher {
    /// The next batch. `Some(Err(_))` is the last thing a watcher says; afterwards `None`.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        match &mut self.0 {
            Source::Own(watcher) => watcher.next().await,
            Source::Etcd(watcher) => Box::pin(watcher.next()).await,
        }
    }
}
