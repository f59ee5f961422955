//! Limits that grow with each timeout, for a step that starts from zero when it is retried.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Stalled;

const MAX_DOUBLINGS: u32 = 4;
/// A step is back at its first limit this long after its last timeout.
const RESET_AFTER: Duration = Duration::from_hours(2);

/// The limits of steps, by a key such as the operation and its object. One that hangs affects no other.
#[derive(Debug, Default)]
pub struct RetryLimits(Mutex<BTreeMap<String, (u32, Instant)>>);

impl RetryLimits {
    /// No step has timed out yet.
    pub const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// `first`, doubled for each recent timeout of the step, up to 16 times as long.
    pub fn limit(&self, key: &str, first: Duration) -> Duration {
        let mut steps = self.0.lock();
        steps.retain(|_, (_, at)| at.elapsed() < RESET_AFTER);
        let doublings = steps.get(key).map_or(0, |(doublings, _)| *doublings);
        first.saturating_mul(1 << doublings)
    }

    /// Records a timeout of the step.
    pub fn back_off(&self, key: &str) {
        let (mut steps, now) = (self.0.lock(), Instant::now());
        let step = steps.entry(key.to_owned()).or_insert((0, now));
        *step = (MAX_DOUBLINGS.min(step.0 + 1), now);
    }

    /// Runs one attempt within the step's limit.
    pub async fn timeout<T>(
        &self,
        key: &str,
        first: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Stalled> {
        let outcome = crate::timeout(self.limit(key, first), work).await;
        outcome.inspect_err(|_| self.back_off(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_step_succeeds_in_a_later_attempt() {
        let (limits, first) = (RetryLimits::new(), Duration::from_mins(1));
        let attempt = || limits.timeout("slow", first, tokio::time::sleep(first * 3));
        assert_eq!(attempt().await, Err(Stalled(first)));
        assert_eq!(attempt().await, Err(Stalled(first * 2)));
        assert_eq!(attempt().await, Ok(()));
        assert_eq!(limits.limit("other", first), first);
        (0..40).for_each(|_| limits.back_off("slow"));
        assert_eq!(limits.limit("slow", first), first * 16);
        tokio::time::advance(RESET_AFTER).await;
        assert_eq!(limits.limit("slow", first), first);
        assert!(limits.0.lock().is_empty());
    }
}
