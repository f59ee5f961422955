//! The recent worst case of a repeated operation, from which its timeout follows.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A timeout is this many times the recent worst case.
const MARGIN: u32 = 3;

/// The longest recent sample. It rises at once and decays slowly, because a timeout that is too long only delays a
/// retry, while one that is too short prevents all progress.
#[derive(Debug)]
pub struct Latency {
    half_life: Duration,
    peak: Mutex<Option<(Duration, Instant)>>,
}

impl Latency {
    /// A sample loses half of its weight per `half_life`, which should span many operations.
    pub const fn new(half_life: Duration) -> Self {
        Self {
            half_life,
            peak: Mutex::new(None),
        }
    }

    /// Records an operation's duration. Recording the limit of one that timed out backs the next timeout off.
    pub fn record(&self, took: Duration) {
        let now = Instant::now();
        let mut peak = self.peak.lock();
        if took > self.decayed(*peak, now) {
            *peak = Some((took, now));
        }
    }

    /// The recent worst case; zero without samples.
    pub fn peak(&self) -> Duration {
        self.decayed(*self.peak.lock(), Instant::now())
    }

    /// Three times the recent worst case, but at least `floor` and at most `ceiling`.
    pub fn timeout(&self, floor: Duration, ceiling: Duration) -> Duration {
        self.peak().saturating_mul(MARGIN).min(ceiling).max(floor)
    }

    fn decayed(&self, peak: Option<(Duration, Instant)>, now: Instant) -> Duration {
        peak.map_or(Duration::ZERO, |(took, at)| {
            let weight = (-now.duration_since(at).div_duration_f64(self.half_life)).exp2();
            Duration::try_from_secs_f64(took.as_secs_f64() * weight).unwrap_or(took)
        })
    }
}
