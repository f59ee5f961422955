//! Members that were removed and come back.

use std::time::Duration;

use tokio::time::timeout;

use super::group::{Load, usual};
use super::simulation::{Cluster, put};
use super::*;

/// Waits until the group refuses a member, and answers with its words.
async fn refusal(store: &Store) -> String {
    let refused = pintle_wait::retry(async || store.health().refused.ok_or("not refused"));
    let told = timeout(Duration::from_secs(10), refused).await;
    told.expect("nobody tells it that it was removed")
}

/// Whatever was under way to it when it was removed.
#[tokio::test(start_paused = true)]
async fn a_member_learns_that_it_was_removed_while_others_write() {
    for seed in 0..15 {
        let mut cluster = Cluster::start(5, seed, usual).await;
        let mut load = Load::default();
        for (id, store) in &cluster.stores {
            load.begin(*id, store);
        }
        cluster.stores[&1].remove_member(3).await.unwrap();
        cluster.crash(3).await;
        cluster.open(3).await.unwrap();
        let refused = refusal(&cluster.stores[&3]).await;
        assert!(refused.contains("member 3 was removed"), "{refused}");
        load.end(&cluster.stores[&1]).await;
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_member_that_comes_back_is_refused() {
    let mut cluster = Cluster::start(3, 2, usual).await;
    cluster.stores[&1].remove_member(3).await.unwrap();
    cluster.crash(3).await;
    cluster.open(3).await.unwrap();
    let refused = refusal(&cluster.stores[&3]).await;
    assert!(
        refused.contains("member 3 was removed from cluster"),
        "{refused}"
    );
    assert!(refused.contains("pintle member rejoin"), "{refused}");
    let write = put(&cluster.stores[&3], "a", "1").await.unwrap_err();
    assert!(matches!(write, StoreError::Refused { .. }), "{write}");
    // Nor is its id used again.
    cluster.crash(3).await;
    let again = cluster.stores[&1]
        .add_learner(3, "member-3:1")
        .await
        .unwrap_err();
    assert!(again.to_string().contains("a new ID"), "{again}");
    // The others were not disturbed.
    assert_eq!(cluster.leader().await, 1);
    put(&cluster.stores[&2], "a", "1").await.unwrap();
    cluster.shutdown().await;
}
