//! The time of a commit, as far as this server can tell.
//!
//! The store keeps no times, so a commit's time is when it reaches the watch cache. That is wrong for the backlog of
//! a server that has just started, was cut off or stalled, so those commits get no time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pintle_datastore::Datastore;
use tokio::sync::watch;

use super::Step;
use crate::clock::SharedClock;

const RETRY: Duration = Duration::from_secs(1);
/// The process has stalled if a sleep of this length takes twice as long.
const TICK: Duration = Duration::from_millis(500);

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

    /// Finds the end of the backlog with one linearizable read, at the start and after each outage or stall.
    /// `commits` changes with each commit. Never returns.
    pub(crate) async fn track(&self, store: &Datastore, mut commits: watch::Receiver<u64>) {
        loop {
            store.works().await;
            let Ok(revision) = store.linearizable().await else {
                tokio::time::sleep(RETRY).await;
                continue;
            };
            self.backlog.store(revision, Ordering::Relaxed);
            tokio::select! {
                () = store.fails(Duration::ZERO) => {}
                () = self.stall(store, &mut commits) => {}
            }
            self.backlog.store(u64::MAX, Ordering::Relaxed);
        }
    }

    /// Returns once this process has been suspended or starved; it may resume without losing its leader. Nothing commits
    /// without the only member, so that one has no backlog after a stall.
    async fn stall(&self, store: &Datastore, commits: &mut watch::Receiver<u64>) {
        let is_alone = || store.own().is_some_and(|own| own.members().len() <= 1);
        loop {
            // The only member needs no timer while it is idle.
            if is_alone() && commits.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            let began = self.clock.now();
            tokio::time::sleep(TICK).await;
            if self.clock.now().duration_since(began).unsigned_abs() > 2 * TICK && !is_alone() {
                return;
            }
        }
    }
}
