//! How long a batch waits for more requests.
//!
//! Watches how large batches were and how long they took; changes nothing; who makes batches reacts.
//! Clients that were answered together are back with their next requests at almost the same time. A batch
//! that leaves with the first of them costs as much as one that has them all, and has the others wait until
//! it is through. So a batch waits until as many are there as the last time. Should they not come, little
//! time is lost, and the next one expects no more than came.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::propose::BATCH_REQUESTS;

/// A batch waits for no longer than this part of what the last one took.
const PART: u32 = 2;
/// Nor longer than this, should the last one have met with a slow disk.
const MOST: Duration = Duration::from_millis(5);

/// The last batch.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rhythm {
    /// Requests in it.
    requests: usize,
    /// Until they were answered.
    took: Duration,
}

impl Rhythm {
    /// A batch has left.
    pub(crate) fn left(&mut self, requests: usize) {
        self.requests = requests;
    }

    /// A batch was answered.
    pub(crate) fn answered(&mut self, took: Duration) {
        self.took = took;
    }

    /// Waits for what the next batch should take along. `waiting` counts the requests that are there, and
    /// `arrived` tells of more. Cancel safe.
    pub(crate) async fn wait(self, waiting: impl Fn() -> usize, arrived: &Notify) {
        let deadline = Instant::now() + (self.took / PART).min(MOST);
        let mut seen = 0;
        loop {
            let more = arrived.notified();
            let requests = waiting();
            if requests >= BATCH_REQUESTS {
                return;
            } else if requests > seen {
                seen = requests;
                // Everything else gets its turn, and what is on its way arrives.
                yield_now().await;
            } else if requests == 0
                || requests >= self.requests
                || timeout_at(deadline, more).await.is_err()
            {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::time::sleep;

    use super::*;

    /// How many requests a batch has, and how many milliseconds it waited for them, if one more comes with
    /// each millisecond until there are `come`.
    async fn wait(last: usize, took: u64, come: usize) -> (usize, u128) {
        let mut rhythm = Rhythm::default();
        rhythm.left(last);
        rhythm.answered(Duration::from_millis(took));
        let (there, arrived) = (AtomicUsize::new(1), Notify::new());
        let started = Instant::now();
        let clients = async {
            for _ in 1..come {
                sleep(Duration::from_millis(1)).await;
                there.fetch_add(1, Ordering::Relaxed);
                arrived.notify_waiters();
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = rhythm.wait(|| there.load(Ordering::Relaxed), &arrived) => {}
            () = clients => {}
        }
        (there.into_inner(), started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_for_as_many_as_the_last_one_had() {
        assert_eq!(wait(0, 8, 9).await, (1, 0), "the first of all");
        assert_eq!(wait(1, 8, 9).await, (1, 0));
        assert_eq!(wait(4, 8, 9).await, (4, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_come_is_not_waited_for_long() {
        assert_eq!(wait(4, 8, 2).await, (2, 4), "half of the last one's time");
        assert_eq!(wait(4, 3_000, 2).await, (2, 5), "after a stall");
    }
}
