//! Tells a fast link from a slow one by the bytes that it accepts.

use std::time::{Duration, Instant};

/// A link is fast while it takes this much within [`WINDOW`], which is about 100 Mbit/s.
const FAST_BYTES: usize = 256 << 10;
const WINDOW: Duration = Duration::from_millis(20);

/// What a connection has accepted recently.
#[derive(Debug)]
pub struct Pace {
    since: Instant,
    bytes: usize,
    is_fast: bool,
}

impl Pace {
    /// A connection starts as slow.
    pub fn new(now: Instant) -> Self {
        Self {
            since: now,
            bytes: 0,
            is_fast: false,
        }
    }

    /// Counts a write.
    pub fn accepted(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// The verdict for a write at `now`. After a pause the link counts as slow.
    pub fn is_fast(&mut self, now: Instant) -> bool {
        let is_overdue = now.duration_since(self.since) >= WINDOW;
        if is_overdue || self.bytes >= FAST_BYTES {
            *self = Self {
                is_fast: !is_overdue,
                ..Self::new(now)
            };
        }
        self.is_fast
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_fast_only_while_it_takes_much() {
        let mut now = Instant::now();
        let mut pace = Pace::new(now);
        let mut verdicts = |writes: usize, pause_ms: u64| {
            let write = |_| {
                now += Duration::from_millis(pause_ms);
                let is_fast = pace.is_fast(now);
                pace.accepted(64 << 10);
                is_fast
            };
            let mut verdicts: Vec<_> = (0..writes).map(write).collect();
            verdicts.dedup();
            verdicts
        };
        assert_eq!(verdicts(100, 10), [false], "50 Mbit/s");
        assert_eq!(verdicts(100, 1), [false, true]);
        assert_eq!(verdicts(1, 1000), [false], "before the first write");
        assert_eq!(verdicts(100, 1), [false, true]);
        assert_eq!(verdicts(100, 10), [true, false]);
    }
}
