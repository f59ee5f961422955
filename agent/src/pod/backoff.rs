//! Back-off of container restarts and image pulls, as the kubelet counts it.
//!
//! Pure. The first restart is immediate; from then on the wait doubles from 10 s to 5 min,
//! and is forgotten when nothing failed for 10 min.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use pintle_util::backoff;
use pintle_view::clock::{add, elapsed};
use serde::{Deserialize, Serialize};

const WAIT: backoff::Backoff = backoff::Backoff::from_millis(10_000, 300_000);
/// After this long without a failure the count starts anew.
pub const RESET: Duration = Duration::from_mins(10);

/// Whether a retry at `at` is due. One beyond every back-off was scheduled before the clock was set back.
pub fn is_due(at: Timestamp, now: Timestamp) -> bool {
    at <= now || elapsed(now, at) > RESET
}

/// How long to wait before trying again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backoff {
    delay: Duration,
    updated: Option<Timestamp>,
}

impl Backoff {
    /// When the next try is due after a failure at `failed_at`; `None`: at once.
    pub fn due(&self, failed_at: Timestamp) -> Option<Timestamp> {
        let updated = self.updated?;
        if elapsed(updated, failed_at) > RESET {
            return None;
        }
        Some(add(failed_at, self.delay))
    }

    /// The wait in force.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Notes a new try at `now`. The wait since `failed_at` does not count towards a reset (`Backoff.Next`).
    pub fn advance(&mut self, failed_at: Timestamp, now: Timestamp) {
        self.delay = if self.due(failed_at).is_none() {
            WAIT.first
        } else {
            WAIT.after(self.delay)
        };
        self.updated = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_does_not_wait_out_a_step_of_the_clock() {
        let now = Timestamp::UNIX_EPOCH;
        let waits = [Duration::ZERO, WAIT.max, Duration::from_hours(1)];
        assert_eq!(
            waits.map(|it| is_due(add(now, it), now)),
            [true, false, true]
        );
    }

    #[test]
    fn doubles_to_five_minutes_and_resets_after_ten() {
        let mut at = Timestamp::UNIX_EPOCH;
        let mut backoff = Backoff::default();
        assert_eq!(backoff.due(at), None, "the first restart is immediate");
        let mut waits = Vec::new();
        for _ in 0..7 {
            backoff.advance(at, at);
            let failed = add(at, Duration::from_secs(1));
            let due = backoff.due(failed).unwrap_or(failed);
            waits.push(elapsed(failed, due).as_secs());
            at = due;
        }
        assert_eq!(waits, [10, 20, 40, 80, 160, 300, 300]);
        let much_later = add(at, Duration::from_secs(601) + WAIT.max);
        assert_eq!(backoff.due(much_later), None);
        backoff.advance(much_later, much_later);
        assert_eq!(backoff.delay(), WAIT.first);
    }
}
