//! The time of a commit, as far as this server can tell.
//!
//! The store keeps no times, so a commit's time is when it reaches the watch cache. That is wrong for the backlog of
//! a server that has just started or was cut off, so those commits get no time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pintle_datastore::Datastore;

use super::Step;
use crate::clock::SharedClock;

const RETRY: Duration = Duration::from_secs(1);

/// Tells a backlog from commits that arrive as they happen.
pub(crate) struct CommitClock {
    clock: SharedClock,
    /// The last revision of the backlog; `u64::MAX` while its end is unknown.
    backlog: AtomicU64,
}

/// When a batch of commits reached the watch cache.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Arrival {
    micros: i64,
    backlog: u64,
}

impl Arrival {
    /// The time of one of the batch's commits.
    pub(crate) fn of(self, revision: u64) -> Step {
        if revision > self.backlog {
            Step::At(self.micros)
        } else {
            Step::Unknown
        }
    }
}

impl CommitClock {
    pub(crate) fn new(clock: SharedClock) -> Self {
        Self {
            clock,
            backlog: AtomicU64::new(u64::MAX),
        }
    }

    pub(crate) fn now(&self) -> Arrival {
        Arrival {
            micros: self.clock.now().as_microsecond(),
            backlog: self.backlog.load(Ordering::Relaxed),
        }
    }

    /// Adds the commits up to `revision` to the backlog.
    pub(crate) fn missed(&self, revision: u64) {
        self.backlog.fetch_max(revision, Ordering::Relaxed);
    }

    /// Finds the end of the backlog with one linearizable read, at the start and after each outage. Never returns.
    pub(crate) async fn track(&self, store: &Datastore) {
        loop {
            store.works().await;
            let Ok(revision) = store.linearizable().await else {
                tokio::time::sleep(RETRY).await;
                continue;
            };
            self.backlog.store(revision, Ordering::Relaxed);
            store.fails(Duration::ZERO).await;
            self.backlog.store(u64::MAX, Ordering::Relaxed);
        }
    }
}
