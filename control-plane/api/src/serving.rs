//! The serving state: whether this server is current and can commit.
//!
//! Probes the datastore and the watch cache, and publishes one [`State`]. `/readyz`, HTTP requests and watches, the
//! server's registration, node sessions, the node controllers and `pintle status` all follow it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
pub use pintle_datastore::State;
use pintle_datastore::{Probe, Trouble};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::storage::persist::Storage;

const TICK: Duration = Duration::from_millis(250);
/// Probes may fail for five seconds, several times the length of an election. Counting ticks instead of time leaves
/// out the time in which this process did not run.
const GRACE_TICKS: u32 = 20;
/// The bound on staleness in real time, which also holds for a process that was paused.
const MAX_AGE: Duration = Duration::from_secs(8);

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
            let state = self.until_probed(&mut probe, &storage).await;
            self.set(&state);
            probe.due(&state).await;
        }
    }

    /// Repeats the probe until it succeeds, and publishes the failure if that takes too long.
    async fn until_probed(&self, probe: &mut Probe, storage: &Storage) -> State {
        let mut probing = pin!(async {
            loop {
                let began = Instant::now();
                match probe.run().await {
                    Some(state) if !storage.hub().failed() => {
                        if storage.wait_for(storage.store().revision()).await.is_ok() {
                            *self.confirmed.lock() = began;
                        }
                        return state;
                    }
                    _ => sleep(TICK).await,
                }
            }
        });
        let (store, mut ticks_left) = (storage.store(), GRACE_TICKS);
        loop {
            if let Ok(state) = timeout(TICK, &mut probing).await {
                return state;
            }
            ticks_left = ticks_left.saturating_sub(1);
            if let Some(Trouble::Lasting(cause)) = store.trouble() {
                self.set(&State::Unavailable(cause));
            } else if storage.hub().failed() {
                self.set(&State::Unavailable(
                    "the watch cache has stopped".to_owned(),
                ));
            } else if ticks_left == 0 {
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
