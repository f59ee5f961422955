//! Lets a batch wait for the writes that this process is about to submit.
//!
//! With a fast disk, each write would otherwise get a sync, an apply and a round of watch notifications of its own,
//! which cost as much CPU time as the write itself. A write that is alone never waits.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::signal::Signal;

/// The longest that a batch waits.
const MAX_DELAY: Duration = Duration::from_millis(2);
/// A batch of this size gains too little from waiting.
const LARGE_BATCH: usize = 16;

/// Counts the [`ExpectedWrite`]s.
#[derive(Debug, Clone, Default)]
pub(crate) struct Expected(Arc<Signal<usize>>);

/// While one exists, a single server delays its next commit by a few milliseconds at most. It is for a request that
/// needs only CPU time before it writes, so drop it before waiting for anything else.
#[derive(Debug)]
#[must_use]
pub struct ExpectedWrite(Expected);

impl Expected {
    pub(crate) fn add(&self) -> ExpectedWrite {
        self.0.set_if(|count| {
            *count += 1;
            false
        });
        ExpectedWrite(self.clone())
    }

    /// Waits until no write is expected to join a batch of `requests`. Cancel safe.
    pub(crate) async fn wait(&self, requests: usize) {
        if requests >= LARGE_BATCH || self.0.get() == 0 {
            return;
        }
        let mut listener = self.0.listen();
        let submitted = async {
            while self.0.get() > 0 {
                listener.changed().await;
            }
        };
        timeout(MAX_DELAY, submitted).await.unwrap_or_default();
    }
}

impl Drop for ExpectedWrite {
    fn drop(&mut self) {
        (self.0).0.set_if(|count| {
            *count -= 1;
            *count == 0
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_small_batch_waits_for_expected_writes_but_not_for_long() {
        let expected = Expected::default();
        let waited = async |requests| {
            let started = Instant::now();
            expected.wait(requests).await;
            started.elapsed()
        };
        assert_eq!(waited(1).await, Duration::ZERO);
        let (first, second) = (expected.add(), expected.add());
        assert_eq!(waited(LARGE_BATCH).await, Duration::ZERO);
        drop(first);
        assert_eq!(waited(1).await, MAX_DELAY);
        let submit = async {
            sleep(MAX_DELAY / 2).await;
            drop(second);
        };
        assert_eq!(tokio::join!(waited(1), submit).0, MAX_DELAY / 2);
    }
}
