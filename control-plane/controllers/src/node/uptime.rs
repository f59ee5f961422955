//! The clock of node grace periods and tolerations. It runs only while the leader can record heartbeats.
//!
//! The only server stays the leader through a pause or a disk fault. That time says nothing about its nodes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

const MIN_TICK: Duration = Duration::from_millis(250);
const MAX_TICK: Duration = Duration::from_secs(5);

/// See the module. Clones share it.
#[derive(Clone)]
pub(crate) struct Uptime(Arc<Mutex<State>>);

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
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(State {
            tick: MAX_TICK,
            ticked: Instant::now(),
            counted: Duration::ZERO,
            budget: MAX_TICK,
        })))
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

    /// Advances the clock. Never returns.
    pub(crate) async fn run(self, can_commit: watch::Receiver<bool>) {
        loop {
            let tick = {
                let (mut state, now) = (self.0.lock(), Instant::now());
                state.counted = state.read(now);
                state.ticked = now;
                state.budget = if *can_commit.borrow() {
                    state.tick * 2
                } else {
                    Duration::ZERO
                };
                state.tick
            };
            tokio::time::sleep(tick).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_and_outages_are_not_counted() {
        const HOUR: Duration = Duration::from_hours(1);
        let (uptime, can_commit) = (Uptime::new(), watch::Sender::new(true));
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
