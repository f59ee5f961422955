//! Decides when to leave a server that keeps the session open but stores no heartbeats.
//!
//! A paused or hung server, or one behind a broken link, cannot say so. The agent must reach another server well within
//! the node's grace period, but leaving a server that is merely slow adds to the load of all.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use pintle_progress::{Latency, Progress, Stalled};
use tokio::time::Instant;

/// How long a Lease renewal may make no progress. Longer than an election, and shorter than the period between renewals.
const MIN_TIMEOUT: Duration = Duration::from_secs(8);
/// The same after slow renewals. It leaves time to reach another server within the grace period.
const MAX_TIMEOUT: Duration = Duration::from_secs(24);

/// Follows the Lease renewals of one session.
pub(super) struct Watchdog {
    /// Of the renewals in all sessions.
    latency: Arc<Latency>,
    received: Progress,
    queued: Progress,
    /// Part of a delta has arrived, and the response may be behind the rest.
    is_receiving: Arc<AtomicBool>,
    /// The ID of the newest renewal, and when it was sent.
    request: Option<(u64, Instant)>,
    timer: Option<BoxFuture<'static, Stalled>>,
}

impl Watchdog {
    /// `received` advances when bytes arrive on the connection.
    pub(super) fn new(latency: Arc<Latency>, received: Progress) -> Self {
        Self {
            latency,
            received,
            queued: Progress::default(),
            is_receiving: Arc::default(),
            request: None,
            timer: None,
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.latency.timeout(MIN_TIMEOUT, MAX_TIMEOUT)
    }

    pub(super) fn sent(&mut self, request: u64) {
        self.request = Some((request, Instant::now()));
        if self.timer.is_some() {
            return;
        }
        let (received, queued) = (self.received.clone(), self.queued.clone());
        let (is_receiving, mut bulk) = (Arc::clone(&self.is_receiving), 0);
        // Other bytes do not count: a server that cannot write may still send pings and changes.
        let position = move || {
            if is_receiving.load(Ordering::Relaxed) {
                bulk = received.steps();
            }
            (bulk, queued.steps())
        };
        self.timer = Some(Box::pin(Stalled::when_constant(self.timeout(), position)));
    }

    /// The server is writing the heartbeats of other nodes.
    pub(super) fn queued(&self) {
        self.queued.advance();
    }

    pub(super) fn set_receiving(&self, is_receiving: bool) {
        self.is_receiving.store(is_receiving, Ordering::Relaxed);
    }

    /// A server error leaves the timer running, which also paces an agent whose servers all fail.
    pub(super) fn responded(&mut self, request: u64, is_server_error: bool) {
        if let Some((_, sent)) = self.request.take_if(|(id, _)| *id == request)
            && !is_server_error
        {
            self.latency.record(sent.elapsed().min(MAX_TIMEOUT / 2));
            self.timer = None;
        }
    }

    /// Returns when the agent should leave. The next server gets twice as long. Cancelling loses nothing.
    pub(super) async fn expired(&mut self) -> Stalled {
        let Some(timer) = &mut self.timer else {
            return std::future::pending().await;
        };
        let stalled = timer.await;
        self.timer = None;
        self.latency.record(stalled.0 * 2 / 3);
        stalled
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    fn watchdog() -> Watchdog {
        let latency = Arc::new(Latency::new(Duration::from_hours(100)));
        Watchdog::new(latency, Progress::default())
    }

    /// Sends a renewal and calls `step` each second. The seconds until the agent leaves, if it does within a minute.
    async fn leaves(watchdog: &mut Watchdog, step: impl Fn(&mut Watchdog, u64)) -> Option<u64> {
        watchdog.sent(1);
        for second in 1..60 {
            let expired = timeout(Duration::from_millis(1005), watchdog.expired());
            if expired.await.is_ok() {
                return Some(second);
            }
            step(watchdog, second);
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_sends_but_does_not_write_is_left_and_the_next_gets_longer() {
        let mut watchdog = watchdog();
        let fail = |it: &mut Watchdog, _| {
            it.received.advance();
            it.responded(2, false);
            it.responded(1, true);
            it.sent(1);
        };
        for expected in [8, 16, 24, 24] {
            assert_eq!(leaves(&mut watchdog, fail).await, Some(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_or_a_moving_queue_keeps_the_session_until_it_stops() {
        let transfer = |it: &mut Watchdog, second| {
            it.set_receiving(true);
            if second < 30 {
                it.received.advance();
            }
        };
        assert_eq!(leaves(&mut watchdog(), transfer).await, Some(38));
        assert_eq!(leaves(&mut watchdog(), |it, _| it.queued()).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_follows_slow_renewals() {
        let mut watchdog = watchdog();
        let respond = |it: &mut Watchdog, second| {
            if second == 6 {
                it.responded(1, false);
            }
        };
        assert_eq!(leaves(&mut watchdog, respond).await, None);
        assert_eq!(watchdog.timeout().as_secs(), 18);
    }
}
