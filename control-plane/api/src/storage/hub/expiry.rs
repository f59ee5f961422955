//! Frees the events that no watcher is expected to need any more.
//!
//! The limits on a history are per resource, so one burst of work in each would otherwise be held for good. A watcher
//! that resumes from an expired event reads the store's history.

use std::time::Duration;

use super::{HISTORY_OBJECTS, Hub, ResourceCache};

/// An event is freed between two and three of these after its commit.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// So much stays, so that the watchers of a resource that rarely changes resume even after the store was compacted.
const KEPT_BYTES: usize = 16 << 10;

impl Hub {
    /// Never returns.
    pub(super) async fn expire_history(&self) {
        // The revisions at the last two sweeps.
        let mut marks = [0; 2];
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let caches: Vec<_> = self.resources.read().values().cloned().collect();
            for cache in caches {
                cache.expire(marks[0]);
            }
            marks = [marks[1], self.revision()];
        }
    }
}

impl ResourceCache {
    /// Frees the events up to this revision.
    fn expire(&self, expired: u64) {
        let mut cached = self.inner.write();
        // Listing so many objects may take longer than an event lasts, and the history is small beside them.
        if cached.objects.len() >= HISTORY_OBJECTS {
            return;
        }
        cached.trim_while(|cached, oldest| oldest <= expired && cached.history_bytes > KEPT_BYTES);
        let length = cached.history.len();
        cached.history.shrink_to(2 * length);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::Change;
    use super::super::tests::{empty_hub, write};
    use super::*;
    use crate::storage::timeline::PODS;

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_events_is_kept_for_a_minute_and_then_freed() {
        let hub = empty_hub();
        let cache = hub.resource(PODS);
        let node = "n".repeat(1000);
        let scenario = async {
            tokio::time::sleep(Duration::from_secs(29)).await;
            let mut behind = cache.cursor();
            write(&hub, "a", Some(&node));
            let first = Arc::downgrade(&cache.snapshot("").entries[0]);
            for _ in 0..100 {
                write(&hub, "a", Some(&node));
            }
            let mut close = cache.cursor();
            write(&hub, "a", None);
            tokio::time::sleep(Duration::from_mins(1)).await;
            assert_eq!(cache.inner.read().history.len(), 102);
            tokio::time::sleep(Duration::from_secs(30)).await;
            assert!(cache.inner.read().history_bytes <= KEPT_BYTES);
            assert_eq!(first.strong_count(), 0);
            assert!(
                matches!(close.take(), Some(Change::Events { events, .. }) if events[0].deleted)
            );
            assert!(matches!(behind.take(), Some(Change::Lost)));
            assert_eq!(
                behind.lost_at(PODS),
                Some(0),
                "it reads the store from there"
            );
        };
        tokio::select! {
            () = hub.expire_history() => unreachable!(),
            () = scenario => {}
        }
    }

    #[test]
    fn a_large_resource_keeps_its_history() {
        let hub = empty_hub();
        for name in 0..HISTORY_OBJECTS {
            write(&hub, &name.to_string(), Some(""));
        }
        let cache = hub.resource(PODS);
        let before = cache.inner.read().history.len();
        cache.expire(hub.revision());
        assert_eq!(cache.inner.read().history.len(), before);
    }
}
