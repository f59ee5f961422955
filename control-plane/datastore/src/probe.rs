//! Observes whether this server is current and can commit, without writing to the built-in store.
//!
//! A linearizable read needs a leader with a quorum, a link in each direction and a local disk that applies the log.
//! So it covers every cause but a full disk, and the stalled disk of a server that is its own quorum.

use std::time::Duration;

use pintle_store::{Revision, Store, StoreError};
use tokio::time::{Instant, sleep};

use crate::{Datastore, EtcdStore, Trouble};

const INTERVAL: Duration = Duration::from_secs(1);
/// The only server cannot become stale, and has no Raft heartbeats to wake it.
const INTERVAL_ALONE: Duration = Duration::from_secs(5);
/// Other clients advance etcd's revision too, and only a write tells that from a stuck watch. A node's heartbeat
/// normally is that write.
const MIRROR_LAG_LIMIT: Duration = Duration::from_secs(12);

/// What a server can do for its clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It is current and can commit.
    Ready,
    /// It is current, but for this reason it cannot store new data.
    ReadOnly(String),
    /// For this reason its data may be stale.
    Unavailable(String),
}

impl State {
    /// Why the server is not ready.
    pub fn cause(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::ReadOnly(cause) | Self::Unavailable(cause) => Some(cause),
        }
    }
}

/// Probes one datastore repeatedly.
#[derive(Debug)]
pub struct Probe {
    store: Datastore,
    /// A revision of etcd that the mirror lacked, and when it was read.
    lagging: Option<(Revision, Instant)>,
}

impl Probe {
    /// A probe of `store`.
    pub fn new(store: Datastore) -> Self {
        Self {
            store,
            lagging: None,
        }
    }

    /// One attempt. It may hang; then, and after `None`, [`Datastore::diagnose`] applies.
    pub async fn run(&mut self) -> Option<State> {
        let probed = match self.store.clone() {
            Datastore::Own(store) => own(&store).await,
            Datastore::Etcd(store) => {
                let probed = Box::pin(self.etcd(&store)).await;
                *store.probe_failure() = probed.as_ref().err().map(ToString::to_string);
                probed.map(Some)
            }
        };
        probed.unwrap_or_else(|error| {
            tracing::debug!(%error, "the datastore failed its probe");
            None
        })
    }

    /// Waits until the next attempt is due, after one that found `state`.
    pub async fn due(&self, state: &State) {
        match (&self.store, state) {
            (Datastore::Own(store), State::Ready) => {
                let interval = if store.is_alone() {
                    INTERVAL_ALONE
                } else {
                    INTERVAL
                };
                tokio::select! {
                    () = sleep(interval) => {}
                    () = store.filled() => {}
                }
            }
            _ => sleep(INTERVAL).await,
        }
    }

    async fn etcd(&mut self, store: &EtcdStore) -> Result<State, StoreError> {
        let committed = store.committed().await?;
        let lagging = self.lagging.filter(|(at, _)| *at > store.revision());
        let (_, since) = *self
            .lagging
            .insert(lagging.unwrap_or((committed, Instant::now())));
        if since.elapsed() > MIRROR_LAG_LIMIT + store.latency() {
            store.linearizable().await?;
        }
        Ok(store.full().await?.map_or(State::Ready, State::ReadOnly))
    }
}

async fn own(store: &Store) -> Result<Option<State>, StoreError> {
    store.linearizable().await?;
    Ok(match store.condition().full {
        Some(cause) => Some(State::ReadOnly(cause)),
        None => store.is_responsive().await.then_some(State::Ready),
    })
}

impl Datastore {
    /// The state of a server whose probes keep failing.
    pub fn diagnose(&self) -> State {
        if let Some(Trouble::Passing(cause) | Trouble::Lasting(cause)) = self.trouble() {
            return State::Unavailable(cause);
        }
        let store = match self {
            Self::Own(store) => store,
            Self::Etcd(store) => {
                let silent = || "etcd or its watch is not making progress".to_owned();
                return State::Unavailable(store.probe_failure().clone().unwrap_or_else(silent));
            }
        };
        let full = store.condition().full;
        if store.is_alone() {
            return State::ReadOnly(full.unwrap_or_else(|| "the disk is stalled".to_owned()));
        }
        State::Unavailable(full.unwrap_or_else(|| {
            "linearizable reads time out: the leader is unreachable or the disk is stalled"
                .to_owned()
        }))
    }
}
