//! Turns CPU counters into rates. Pure; times are nanoseconds since the epoch.
//!
//! Samples arrive only when a client asks, at any interval. Two are kept for each counter, so that a rate
//! spans 10 to 20 seconds for frequent clients, and a client never shortens the window of another.

use std::collections::HashMap;

const SECOND: i64 = 1_000_000_000;
/// A shorter window is too coarse: the host's counter advances in steps of 10 ms.
pub(super) const MIN_WINDOW: i64 = SECOND;
/// The least distance between the two samples that are kept.
const SPACING: i64 = 10 * SECOND;
/// A longer window does not tell the current usage.
const MAX_WINDOW: i64 = 60 * SECOND;

/// The value of a counter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at: i64,
    pub(super) cpu_nanos: u64,
}

/// Average CPU usage in a window that ends at the latest sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rate {
    pub(super) nano_cores: u64,
    pub(super) window_nanos: u64,
}

/// The older and the newer sample of each counter.
#[derive(Debug, Default)]
pub(super) struct Rates(HashMap<String, [Sample; 2]>);

impl Rates {
    /// Records a sample of a counter that was zero at `started_at`. `None` if no earlier sample fits.
    pub(super) fn update(&mut self, id: &str, started_at: i64, now: Sample) -> Option<Rate> {
        let start = Sample {
            at: started_at,
            cpu_nanos: 0,
        };
        let kept = self.0.entry(id.to_owned()).or_insert([start; 2]);
        let [_, newer] = *kept;
        if now.at < newer.at || now.cpu_nanos < newer.cpu_nanos {
            // The clock was set back, or the cgroup was recreated.
            *kept = [now; 2];
        } else if now.at - newer.at >= SPACING {
            *kept = [newer, now];
        }
        let fits = |it: &&Sample| (MIN_WINDOW..=MAX_WINDOW).contains(&(now.at - it.at));
        let base = kept.iter().find(fits)?;
        let window_nanos = (now.at - base.at).unsigned_abs();
        let used = u128::from(now.cpu_nanos - base.cpu_nanos);
        let nano_cores = used * 1_000_000_000 / u128::from(window_nanos);
        Some(Rate {
            nano_cores: nano_cores.try_into().ok()?,
            window_nanos,
        })
    }

    /// Drops the counters whose samples are too old to be used.
    pub(super) fn prune(&mut self, now: i64) {
        self.0.retain(|_, [_, newer]| now - newer.at <= MAX_WINDOW);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Half a core since time 0.
    fn half(at: i64) -> Sample {
        let cpu_nanos = at.unsigned_abs() / 2;
        Sample { at, cpu_nanos }
    }

    fn windows(started_at: i64, seconds: &[i64]) -> Vec<Option<u64>> {
        let mut rates = Rates::default();
        let window = |second: &i64| {
            let rate = rates.update("a", started_at, half(second * SECOND))?;
            assert_eq!(rate.nano_cores, 500_000_000);
            Some(rate.window_nanos / 1_000_000_000)
        };
        seconds.iter().map(window).collect()
    }

    #[test]
    fn a_new_container_has_a_rate_at_once_and_an_old_one_after_two_samples() {
        assert_eq!(windows(0, &[0, 3, 18]), [None, Some(3), Some(18)]);
        let expected = [None, Some(1), Some(15), Some(15), None, Some(1)];
        assert_eq!(windows(0, &[100, 101, 115, 130, 500, 501]), expected);
    }

    #[test]
    fn a_clock_that_is_set_back_costs_one_sample() {
        assert_eq!(windows(0, &[500, 100, 102]), [None, None, Some(2)]);
    }

    #[test]
    fn a_sample_between_1_and_50_seconds_after_another_has_a_rate() {
        let (mut rng, mut rates) = (StdRng::seed_from_u64(1), Rates::default());
        let mut at = 1000 * SECOND;
        rates.update("a", 0, half(at));
        for _ in 0..2000 {
            let longest = if rng.random_bool(0.8) { 5 } else { 50 };
            let seconds: i64 = rng.random_range(1..=longest);
            at += seconds * SECOND;
            rates.prune(at);
            let rate = rates.update("a", 0, half(at)).unwrap();
            assert_eq!(rate.nano_cores, 500_000_000);
        }
        rates.prune(at + 61 * SECOND);
        assert!(rates.0.is_empty());
    }
}
