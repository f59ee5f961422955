//! The serving state: whether this server is current and can commit.
//!
//! Probes the datastore and the watch cache, and publishes one [`State`]. `/readyz`, HTTP requests and watches, the
//! server's registration, node sessions, the node controllers and `pintle status` all follow it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
pub use pintle_datastore::State;
use pintle_datastore::{Probe, Trouble};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::storage::persist::Storage;

const TICK: Duration = Duration::from_millis(250);
/// How long probes may fail on a fast datastore: several times the length of an election.
const GRACE: Duration = Duration::from_secs(5);
/// How long one probe may wait for a backlog that is being applied.
const MAX_BACKLOG: Duration = Duration::from_mins(1);
/// How long the next probe waits for the watch cache.
const CACHE_TIMEOUT: Duration = Duration::from_secs(3);
/// The bound on staleness in real time, which also holds for a process that was paused. It does not grow on a slow
/// datastore: beyond it, requests catch up first and are still served.
const MAX_AGE: Duration = Duration::from_secs(8);

/// The wait for a successful probe. Counting ticks instead of time leaves out the time in which this process did not run.
struct Wait {
    total: Duration,
    /// Since the datastore's progress last changed.
    quiet: Duration,
    progress: u64,
}

impl Wait {
    fn new(progress: u64) -> Self {
        Self {
            total: Duration::ZERO,
            quiet: Duration::ZERO,
            progress,
        }
    }

    fn tick(&mut self, progress: u64) {
        self.total += TICK;
        self.quiet += TICK;
        if std::mem::replace(&mut self.progress, progress) != progress {
            self.quiet = Duration::ZERO;
        }
    }

    /// Progress excuses only a probe that is still pending: commits also arrive over a one-way link.
    fn is_over(&self, grace: Duration, has_failed: bool) -> bool {
        self.quiet >= grace || self.total >= if has_failed { grace } else { MAX_BACKLOG }
    }
}

/// The serving state of one server. Clones share it.
#[derive(Clone, Debug)]
pub struct Serving {
    state: watch::Sender<State>,
    /// Cancelled while the state is [`State::Unavailable`], and replaced afterwards.
    watches: Arc<Mutex<CancellationToken>>,
    /// The caches have all that was committed before this time.
    confirmed: Arc<Mutex<Instant>>,
    shutdown: CancellationToken,
}

impl Serving {
    /// Starts as ready, because building the API server takes linearizable reads.
    pub fn new(shutdown: CancellationToken) -> Self {
        Self {
            state: watch::Sender::new(State::Ready),
            watches: Arc::new(Mutex::new(shutdown.child_token())),
            confirmed: Arc::new(Mutex::new(Instant::now())),
            shutdown,
        }
    }

    /// The current state.
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// The state and its changes.
    pub fn subscribe(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// Whether the last successful probe is too old for a request to rely on the caches.
    pub(crate) fn is_overdue(&self) -> bool {
        self.confirmed.lock().elapsed() > MAX_AGE
    }

    /// Cancelled once the server is unavailable or shuts down.
    pub(crate) fn end_of_watches(&self) -> CancellationToken {
        self.watches.lock().clone()
    }

    /// Keeps the state up to date. Never returns.
    pub async fn monitor(self, storage: Arc<Storage>) {
        let mut probe = Probe::new(storage.store().clone());
        loop {
            let (state, began) = self.until_probed(&mut probe, &storage).await;
            self.set(&state);
            let confirm = async {
                let revision = storage.store().revision();
                if storage.hub().reached(revision, CACHE_TIMEOUT).await {
                    *self.confirmed.lock() = began;
                }
            };
            tokio::join!(confirm, probe.due(&state));
        }
    }

    /// Repeats the probe until it succeeds, and publishes the failure if that takes too long. Also returns when the
    /// successful attempt began.
    async fn until_probed(&self, probe: &mut Probe, storage: &Storage) -> (State, Instant) {
        let has_failed = AtomicBool::new(false);
        let mut probing = pin!(async {
            loop {
                let began = Instant::now();
                if let Some(state) = probe.run().await
                    && !storage.hub().failed()
                {
                    return (state, began);
                }
                has_failed.store(true, Ordering::Relaxed);
                sleep(TICK).await;
            }
        });
        let store = storage.store();
        let mut wait = Wait::new(store.progress());
        loop {
            if let Ok(probed) = timeout(TICK, &mut probing).await {
                return probed;
            }
            wait.tick(store.progress());
            let grace = store.timeout(GRACE);
            let is_stalled = store.own().is_some_and(|it| it.timing().sync >= grace);
            if let Some(Trouble::Lasting(cause)) = store.trouble() {
                self.set(&State::Unavailable(cause));
            } else if storage.hub().failed() {
                self.set(&State::Unavailable(
                    "the watch cache has stopped".to_owned(),
                ));
            } else if wait.is_over(grace, is_stalled || has_failed.load(Ordering::Relaxed)) {
                self.set(&store.diagnose());
            }
        }
    }

    fn set(&self, state: &State) {
        let before = self.state();
        if before == *state {
            return;
        }
        let mut watches = self.watches.lock();
        if matches!(state, State::Unavailable(_)) {
            watches.cancel();
        } else if watches.is_cancelled() {
            *watches = self.shutdown.child_token();
        }
        drop(watches);
        self.state.send_replace(state.clone());
        if std::mem::discriminant(&before) == std::mem::discriminant(state) {
            return;
        }
        match state {
            State::Ready => tracing::info!("this server is ready again"),
            State::ReadOnly(cause) => tracing::warn!(cause, "this server is read-only"),
            State::Unavailable(cause) => tracing::warn!(cause, "this server is unavailable"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long a server stays ready while a commit arrives every `period` ticks.
    fn ready_for(grace: Duration, period: u64, has_failed: bool) -> Duration {
        let (mut wait, mut ticks) = (Wait::new(0), 0);
        while !wait.is_over(grace, has_failed) {
            ticks += 1;
            wait.tick(ticks / period);
        }
        wait.total
    }

    #[test]
    fn a_server_that_applies_a_backlog_stays_ready_longer_than_one_that_is_cut_off() {
        assert_eq!(ready_for(GRACE, u64::MAX, false), GRACE, "stalled");
        assert_eq!(ready_for(GRACE, u64::MAX, true), GRACE, "isolated");
        assert_eq!(ready_for(GRACE, 1, true), GRACE, "a one-way link");
        assert_eq!(ready_for(GRACE, 16, false), MAX_BACKLOG, "behind");
        assert_eq!(ready_for(GRACE * 3, 32, false), MAX_BACKLOG, "slow");
    }
}
