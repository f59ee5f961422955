//! Deadlines that count only the time in which this process ran and the work did not advance.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A limit is waited for in this many consecutive sleeps, so a pause of any length uses up only one of them.
const TICKS: u32 = 4;

/// The work made no progress for this long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no progress for {0:?}")]
pub struct Stalled(pub Duration);

/// Counts the steps of some work. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<AtomicU64>);

impl Progress {
    /// Records a step. This is one atomic addition, and wakes nothing.
    pub fn advance(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// The steps so far.
    pub fn steps(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns once there was no step for `limit`, at most a quarter of it later. The wait starts at the first poll.
    pub async fn stalled(&self, limit: Duration) -> Stalled {
        Stalled::when_constant(limit, || self.steps()).await
    }

    /// Runs `work` for as long as it advances at least once per `limit`.
    pub async fn timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Stalled> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            stalled = self.stalled(limit) => Err(stalled),
        }
    }
}

impl Stalled {
    /// Like [`Progress::stalled`], for work whose position can be read, such as an index or a file's size.
    pub async fn when_constant<P: PartialEq>(
        limit: Duration,
        mut position: impl FnMut() -> P,
    ) -> Self {
        let (mut last, mut quiet) = (position(), 0);
        while quiet < TICKS {
            tokio::time::sleep(limit / TICKS).await;
            let now = position();
            quiet = if now == last { quiet + 1 } else { 0 };
            last = now;
        }
        Self(limit)
    }
}

/// Sleeps until this process has been able to run for most of `duration`.
pub async fn sleep(duration: Duration) {
    Stalled::when_constant(duration, || ()).await;
}

/// Like tokio's, except that a pause of this process uses up at most a quarter of `limit`.
pub async fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, Stalled> {
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = sleep(limit) => Err(Stalled(limit)),
    }
}
