//! Keeps compacted versions on this member's disk for readers that are still advancing.
//!
//! A hold only delays [`Machine::scrub`]. The compacted revision moves as usual, so other members need not know of it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Machine;
use crate::key_value::Revision;

/// A hold that was not renewed for this long keeps nothing.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// Neither does one after whose revision this much was written, or a quarter of the free disk space.
const MAX_BYTES: u64 = 2 << 30;

/// Keeps the versions of a revision and all later ones for [`Store::get_retained`](crate::Store::get_retained), until it is dropped.
#[derive(Debug)]
pub struct Hold(Arc<Mutex<Instant>>);

impl Hold {
    /// Notes that the reader has advanced.
    pub fn renew(&self) {
        *self.0.lock() = Instant::now();
    }
}

#[derive(Debug, Default)]
pub(super) struct Holds {
    /// Each hold's revision and last renewal.
    open: Vec<(Revision, Weak<Mutex<Instant>>)>,
    /// The last revision and the size of each flush since the oldest hold.
    flushes: VecDeque<(Revision, u64)>,
    /// Whether a hold has stopped the last scrub, which the next flush then repeats.
    is_blocking: bool,
}

impl Holds {
    fn add(&mut self, revision: Revision) -> Hold {
        if self.open.len() == self.open.capacity() {
            self.open.retain(|(_, it)| it.strong_count() > 0);
        }
        let hold = Hold(Arc::new(Mutex::new(Instant::now())));
        self.open.push((revision, Arc::downgrade(&hold.0)));
        hold
    }

    /// Ends the holds that are idle or followed by more than `budget` bytes, and returns the oldest of the others.
    fn oldest(&mut self, budget: u64) -> Option<Revision> {
        let mut written = 0;
        let excess = self.flushes.iter().rfind(|(_, bytes)| {
            written += bytes;
            written > budget
        });
        let floor = excess.map_or(0, |(revision, _)| *revision);
        self.open.retain(|(revision, renewed)| {
            let idle = renewed.upgrade().map(|it| it.lock().elapsed());
            *revision >= floor && idle.is_some_and(|it| it < IDLE_TIMEOUT)
        });
        let oldest = self.open.iter().map(|(revision, _)| *revision).min();
        self.flushes
            .retain(|(last, _)| oldest.is_some_and(|it| it < *last));
        oldest
    }

    /// Counts a flush, and returns whether to scrub again.
    pub(super) fn flushed(&mut self, revision: Revision, bytes: usize) -> bool {
        self.flushes.push_back((revision, bytes as u64));
        self.oldest(MAX_BYTES);
        self.is_blocking
    }
}

impl Machine {
    pub(crate) fn hold(&self, revision: Revision) -> Hold {
        self.holds.lock().add(revision)
    }

    /// The revision up to which replaced versions may be removed. A full disk overrides every hold.
    pub(super) fn removable(&self, compacted: Revision) -> Revision {
        let is_held = !self.holds.lock().open.is_empty();
        let budget = (is_held && !self.space.is_full()).then(|| self.space.spare() / 4);
        let mut holds = self.holds.lock();
        let held = budget.and_then(|it| holds.oldest(it));
        let held = held.filter(|it| *it < compacted);
        holds.is_blocking = held.is_some();
        held.unwrap_or(compacted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hold_ends_when_it_costs_too_much_idles_or_is_dropped() {
        let mut holds = Holds::default();
        let [_costly, _idle, renewed] = [10, 20, 30].map(|it| holds.add(it));
        holds.flushed(20, 60);
        holds.flushed(40, 60);
        assert_eq!(holds.oldest(120), Some(10));
        assert_eq!(holds.oldest(100), Some(20));
        tokio::time::advance(IDLE_TIMEOUT).await;
        renewed.renew();
        assert_eq!(holds.oldest(100), Some(30));
        drop(renewed);
        assert_eq!((holds.oldest(100), holds.flushes.len()), (None, 0));
    }
}
