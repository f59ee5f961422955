//! Limits the rate of each node's announcements, and of the writes that they cause.
//!
//! Each costs the node some time, of which it may be [`BURST`] in debt.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_metrics::server::IMAGE_ANNOUNCEMENTS_REFUSED;
use tokio::time::Instant;
use tonic::Status;

/// The cost of an announcement, which reads the whole directory.
pub(super) const ANNOUNCEMENT: Duration = Duration::from_millis(250);
/// The cost of a changed record.
pub(super) const WRITE: Duration = Duration::from_millis(100);
/// Enough to replace a full list of images.
const BURST: Duration = Duration::from_mins(1);

/// When each node's debt ends.
#[derive(Default)]
pub(super) struct RateLimit(Mutex<HashMap<String, Instant>>);

impl RateLimit {
    /// A refusal costs nothing, so a node that retries always advances.
    pub(super) fn charge(&self, node: &str, cost: Duration) -> Result<(), Status> {
        let (mut debts, now) = (self.0.lock(), Instant::now());
        if !debts.contains_key(node) {
            debts.retain(|_, end| *end > now);
        }
        let end = debts.entry(node.to_owned()).or_insert(now);
        let next = now.max(*end) + cost;
        if next > now + BURST {
            IMAGE_ANNOUNCEMENTS_REFUSED.with([]).inc();
            return Err(Status::resource_exhausted(
                "the node has exceeded the rate limit for image announcements",
            ));
        }
        *end = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_floods_is_slowed_and_others_are_not() {
        let limit = RateLimit::default();
        let admitted = |node, cost| {
            (0..1_000)
                .filter(|_| limit.charge(node, cost).is_ok())
                .count()
        };
        assert_eq!(admitted("a", ANNOUNCEMENT), 240);
        assert_eq!(admitted("b", WRITE), 600);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!((admitted("a", ANNOUNCEMENT), admitted("b", WRITE)), (4, 10));

        tokio::time::advance(BURST).await;
        limit.charge("c", WRITE).unwrap();
        assert_eq!(limit.0.lock().len(), 1);
    }
}
