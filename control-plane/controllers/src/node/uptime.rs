//! The clock of node grace periods and tolerations. It runs only while the servers can record heartbeats.
//!
//! The only server stays the leader through a pause or a disk fault, and any server may keep nodes waiting. That time
//! says nothing about the nodes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

const MIN_TICK: Duration = Duration::from_millis(250);
const MAX_TICK: Duration = Duration::from_secs(5);

/// Knows how the servers cope with their nodes.
pub trait Heartbeats: std::fmt::Debug + Send + Sync {
    /// How long the slowest server may have held a heartbeat back. `None` while one does not receive them all.
    fn delay(&self) -> Option<Duration>;
}

/// See the module. Clones share it.
#[derive(Clone)]
pub(crate) struct Uptime(Arc<Mutex<State>>, Option<Arc<dyn Heartbeats>>);

struct State {
    tick: Duration,
    ticked: Instant,
    /// The reading at that tick.
    counted: Duration,
    /// The most that the clock advances until the next tick.
    budget: Duration,
}

impl State {
    fn read(&self, now: Instant) -> Duration {
        self.counted + now.duration_since(self.ticked).min(self.budget)
    }
}

impl Uptime {
    /// A clock at zero.
    pub(crate) fn new(heartbeats: Option<Arc<dyn Heartbeats>>) -> Self {
        let state = State {
            tick: MAX_TICK,
            ticked: Instant::now(),
            counted: Duration::ZERO,
            budget: MAX_TICK,
        };
        Self(Arc::new(Mutex::new(state)), heartbeats)
    }

    fn delay(&self) -> Option<Duration> {
        let heartbeats = self.1.as_ref();
        heartbeats.map_or(Some(Duration::ZERO), |it| it.delay())
    }

    /// Lets a pause use up at most a fifth of this grace period.
    pub(crate) fn set_grace(&self, grace: Duration) {
        self.0.lock().tick = (grace / 10).clamp(MIN_TICK, MAX_TICK);
    }

    /// The reading. It is right even before the first tick after a pause.
    pub(crate) fn now(&self) -> Duration {
        self.0.lock().read(Instant::now())
    }

    /// How long to wait for the reading `deadline`; zero once it is reached.
    pub(crate) fn until(&self, deadline: Duration) -> Duration {
        let left = deadline.saturating_sub(self.now());
        let state = self.0.lock();
        if state.budget.is_zero() && !left.is_zero() {
            // Keeps the caller from spinning on a stopped clock.
            return left.max(state.tick);
        }
        left
    }

    /// Like [`Self::until`], for a heartbeat that was due at `deadline` and may still be in a server's hands.
    pub(crate) fn until_overdue(&self, deadline: Duration) -> Duration {
        let left = self.until(deadline);
        if !left.is_zero() {
            return left;
        }
        let left = self
            .delay()
            .map(|it| self.until(deadline.saturating_add(it)));
        // The delay may shrink meanwhile.
        left.unwrap_or(Duration::MAX).min(self.0.lock().tick)
    }

    /// Advances the clock. Never returns.
    pub(crate) async fn run(self, mut can_commit: watch::Receiver<bool>) {
        loop {
            let can_record = *can_commit.borrow_and_update();
            let runs = can_record && self.delay().is_some();
            let tick = {
                let (mut state, now) = (self.0.lock(), Instant::now());
                state.counted = state.read(now);
                state.ticked = now;
                state.budget = if runs { state.tick * 2 } else { Duration::ZERO };
                state.tick
            };
            tokio::select! {
                () = tokio::time::sleep(tick) => {}
                Ok(()) = can_commit.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    impl Heartbeats for Mutex<Option<Duration>> {
        fn delay(&self) -> Option<Duration> {
            *self.lock()
        }
    }

    /// How long after its last heartbeat a node is overdue, if the servers have `delay` during these seconds.
    async fn overdue_after(delay: Option<u64>, (from, to): (u64, u64)) -> u64 {
        const GRACE: Duration = Duration::from_secs(50);
        let servers = Arc::new(Mutex::new(Some(Duration::ZERO)));
        let (uptime, began) = (Uptime::new(Some(servers.clone())), Instant::now());
        let script = async {
            sleep(Duration::from_secs(from)).await;
            *servers.lock() = delay.map(Duration::from_secs);
            sleep(Duration::from_secs(to - from)).await;
            *servers.lock() = Some(Duration::ZERO);
            std::future::pending::<()>().await;
        };
        let overdue = async {
            while !uptime.until_overdue(GRACE).is_zero() {
                sleep(uptime.until_overdue(GRACE)).await;
            }
        };
        tokio::select! {
            () = script => {}
            () = uptime.clone().run(watch::channel(true).1) => {}
            () = overdue => {}
        }
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn time_that_any_server_loses_does_not_count_against_a_node() {
        assert_eq!(overdue_after(Some(0), (1, 1000)).await, 50, "healthy");
        assert_eq!(overdue_after(Some(16), (1, 1000)).await, 66, "slow writes");
        assert_eq!(overdue_after(Some(900), (1, 99)).await, 100, "a late write");
        assert_eq!(overdue_after(None, (11, 611)).await, 650, "admission");
        assert_eq!(overdue_after(None, (49, 99)).await, 100, "just in time");
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_and_outages_are_not_counted() {
        const HOUR: Duration = Duration::from_hours(1);
        let (uptime, can_commit) = (Uptime::new(None), watch::Sender::new(true));
        uptime.set_grace(Duration::from_secs(10));
        tokio::spawn(uptime.clone().run(can_commit.subscribe()));
        sleep(HOUR).await;
        assert_eq!(uptime.now(), HOUR);

        advance(HOUR).await;
        assert!(uptime.now() <= HOUR + Duration::from_secs(2));

        can_commit.send_replace(false);
        sleep(HOUR).await;
        let stopped = uptime.now();
        assert!(stopped <= HOUR + Duration::from_secs(3));
        assert!(uptime.until(stopped + Duration::from_nanos(1)) >= MIN_TICK);

        can_commit.send_replace(true);
        sleep(HOUR).await;
        assert_eq!(uptime.until(stopped + HOUR / 2), Duration::ZERO);
    }
}
