//! Members that catch up from a snapshot. The leader keeps the log that they need next: on a narrow link it would
//! otherwise be purged before the snapshot has arrived, and every snapshot would be followed by another.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The log is not kept for a member that has not advanced for this long.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// At most this many times the usual log is kept.
pub(crate) const KEEP_FACTOR: u64 = 8;

/// By member: the first entry that it will need, and when it last advanced.
#[derive(Debug, Default)]
pub(crate) struct CatchUp(Mutex<BTreeMap<u64, (u64, Instant)>>);

impl CatchUp {
    /// `member` has acknowledged a part of a snapshot that ends before the entry `next`.
    pub(super) fn received_chunk(&self, member: u64, next: u64) {
        self.0.lock().insert(member, (next, Instant::now()));
    }

    /// `member` has the log up to `matching`. `is_current`: that is about the end of the leader's.
    pub(super) fn received_entries(&self, member: u64, matching: u64, is_current: bool) {
        let mut members = self.0.lock();
        if is_current {
            members.remove(&member);
        } else if let Some(state) = members.get_mut(&member) {
            *state = (matching + 1, Instant::now());
        }
    }

    pub(super) fn last_advanced(&self, member: u64) -> Option<Instant> {
        self.0.lock().get(&member).map(|(_, at)| *at)
    }

    /// The first entry that any of them needs.
    pub(crate) fn needed(&self) -> Option<u64> {
        let mut members = self.0.lock();
        members.retain(|_, (_, at)| at.elapsed() < IDLE_TIMEOUT);
        members.values().map(|(next, _)| *next).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_log_is_needed_until_the_member_is_current_or_gone() {
        let members = CatchUp::default();
        members.received_entries(2, 5, false);
        assert_eq!(members.needed(), None, "it got no snapshot");
        members.received_chunk(2, 10);
        members.received_chunk(3, 30);
        members.received_entries(2, 19, false);
        assert_eq!(members.needed(), Some(20));
        members.received_entries(2, 900, true);
        assert_eq!(members.needed(), Some(30));
        tokio::time::advance(IDLE_TIMEOUT).await;
        assert_eq!(members.needed(), None);
    }
}
