//! Exponential backoff. It computes delays; the caller sleeps and adds any jitter.

use std::time::Duration;

/// A delay that doubles up to a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The delay before the first retry.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// From the first and the longest delay in milliseconds.
    pub const fn from_millis(first: u64, max: u64) -> Self {
        Self {
            first: Duration::from_millis(first),
            max: Duration::from_millis(max),
        }
    }

    /// The delay when `retries` retries have failed already.
    pub fn delay(self, retries: u32) -> Duration {
        let factor = 2_u32.saturating_pow(retries);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// The delay that follows `previous`; the first follows zero.
    pub fn after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_limit() {
        let backoff = Backoff::from_millis(5, 30);
        let mut delay = Duration::ZERO;
        for (retries, millis) in (0..).zip([5, 10, 20, 30, 30]) {
            delay = backoff.after(delay);
            assert_eq!(delay.as_millis(), millis);
            assert_eq!(backoff.delay(retries), delay);
        }
        assert_eq!(backoff.delay(u32::MAX), backoff.max);
        assert_eq!(backoff.after(Duration::MAX), backoff.max);
    }
}
