//! Limits how often all sessions are woken for changed peer nodes.
//!
//! Without a limit, N nodes that join or leave cost N² messages. Any other delta carries the pending peers, so routes
//! never arrive after endpoints.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::Notify;

/// Keeps a long burst at 1 000 messages a second, whatever the cluster's size. With a fixed pause, a round can take
/// longer than the pause, and every request then queues behind all sessions.
const PAUSE_PER_NODE: Duration = Duration::from_millis(1);
/// Keeps the few changes of a single join fast. The limit grows by this much with each round of a burst.
const PAUSE_LIMIT_STEP: Duration = Duration::from_secs(1);

/// Calls `wake` after each change, and then pauses in proportion to the number of nodes that it returns.
pub(super) async fn run(changed: &Notify, wake: impl Fn() -> usize) {
    let mut pause = Duration::ZERO;
    loop {
        if changed.notified().now_or_never().is_none() {
            changed.notified().await;
            pause = Duration::ZERO;
        }
        let nodes = u32::try_from(wake()).unwrap_or(u32::MAX);
        pause = (PAUSE_PER_NODE * nodes).min(pause + PAUSE_LIMIT_STEP);
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::{Instant, sleep_until};

    use super::*;

    /// The times of the rounds for changes at these times, both in milliseconds.
    async fn rounds(nodes: usize, changes: impl Iterator<Item = u64>) -> Vec<u128> {
        let (changed, start, rounds) = (Notify::new(), Instant::now(), RefCell::new(Vec::new()));
        let wake = || {
            rounds.borrow_mut().push(start.elapsed().as_millis());
            nodes
        };
        let joins = async {
            for time in changes {
                sleep_until(start + Duration::from_millis(time)).await;
                changed.notify_one();
            }
            tokio::time::sleep(Duration::from_mins(1)).await;
        };
        tokio::select! {
            () = run(&changed, wake) => {}
            () = joins => {}
        }
        rounds.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_costs_as_many_messages_in_a_cluster_of_ten_times_the_size() {
        for nodes in [500, 5000] {
            let rounds = rounds(nodes, (0..300_000).step_by(100)).await;
            let per_second = rounds.len() * nodes / 300;
            assert!((1000..1100).contains(&per_second), "{nodes}: {per_second}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_change_is_lost_and_a_join_after_a_burst_is_fast() {
        let changes = (0..5000).step_by(5).chain([20_000, 20_050]);
        let expected = [0, 1000, 3000, 6000, 20_000, 21_000];
        assert_eq!(rounds(5000, changes).await, expected);
    }
}
