//! Exponential backoff for replacing finished pods, so that a node that rejects a pod and a controller
//! that recreates it do not loop.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_util::backoff;
use tokio::time::Instant;

const FIRST_DELAY: Duration = Duration::from_secs(1);

/// When each slot (a node or an ordinal) is next due, and the delay that led there.
type Slots = HashMap<String, (Instant, Duration)>;

/// The backoff of one controller, by workload key.
pub(crate) struct Backoff {
    delays: backoff::Backoff,
    workloads: Mutex<HashMap<String, Slots>>,
}

impl Backoff {
    pub(crate) fn new(max: Duration) -> Self {
        Self {
            delays: backoff::Backoff {
                first: FIRST_DELAY,
                max,
            },
            workloads: Mutex::default(),
        }
    }

    /// How long the replacement in `slot` must still wait. `None` allows it and doubles the next delay.
    pub(crate) fn delay(&self, key: &str, slot: &str, now: Instant) -> Option<Duration> {
        let mut workloads = self.workloads.lock();
        let slots = workloads.entry(key.to_owned()).or_default();
        let is_recent = |due: Instant| now < due + self.delays.max;
        let delay = match slots.get(slot) {
            Some(&(due, _)) if now < due => return Some(due - now),
            Some(&(due, delay)) if is_recent(due) => self.delays.after(delay),
            _ => FIRST_DELAY,
        };
        if slots.len() == slots.capacity() {
            slots.retain(|_, (due, _)| is_recent(*due));
        }
        slots.insert(slot.to_owned(), (now + delay, delay));
        None
    }

    /// Drops the state of a workload that is gone.
    pub(crate) fn forget(&self, key: &str) {
        self.workloads.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit_and_expire() {
        let (backoff, start) = (Backoff::new(Duration::from_secs(3)), Instant::now());
        for (second, next) in [(0, 1), (1, 2), (3, 3), (6, 3), (20, 1)] {
            let now = start + Duration::from_secs(second);
            assert_eq!(backoff.delay("set", "a", now), None);
            assert_eq!(
                backoff.delay("set", "a", now),
                Some(Duration::from_secs(next))
            );
        }
        assert_eq!(backoff.delay("set", "b", start), None);
    }
}
