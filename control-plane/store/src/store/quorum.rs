//! Member health, and removals that would lose the quorum.

use tokio::time::sleep;

use super::group::usual;
use super::simulation::{Cluster, put};
use super::*;
use crate::raft::status::MemberHealth::{self, Healthy, NoLeader, Unreachable};

async fn seen_by(store: &Store) -> Vec<(MemberHealth, Option<u64>)> {
    let statuses = store.member_statuses().await;
    statuses.iter().map(|it| (it.health, it.lag)).collect()
}

fn loses_quorum(result: Result<(), StoreError>) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains("would lose quorum"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn every_member_shows_the_health_and_lag_of_all() {
    let mut cluster = Cluster::start(3, 1, usual).await;
    sleep(Duration::from_secs(1)).await;
    let current = (Healthy, Some(0));
    assert_eq!(seen_by(&cluster.stores[&2]).await, [current; 3]);
    cluster.crash(3).await;
    for _ in 0..7 {
        put(&cluster.stores[&1], "a", "1").await.unwrap();
    }
    for store in cluster.stores.values() {
        assert_eq!(
            seen_by(store).await,
            [current, current, (Unreachable, Some(7))]
        );
    }
    cluster.crash(1).await;
    let lost = (Unreachable, None);
    assert_eq!(
        seen_by(&cluster.stores[&2]).await,
        [lost, (NoLeader, Some(0)), lost]
    );
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn beside_a_dead_member_only_that_one_can_be_removed() {
    let mut cluster = Cluster::start(3, 2, usual).await;
    // A learner does not count.
    cluster.join(4).await;
    cluster.crash(3).await;
    for (through, id) in [(1, 2), (1, 1), (2, 1), (2, 2)] {
        let store = &cluster.stores[&through];
        // The leader checks it too.
        loses_quorum(store.change(MemberChange::Remove { id }).await);
        loses_quorum(store.remove_member(id).await);
        put(store, "a", "1").await.unwrap();
    }
    for id in [4, 3, 2] {
        cluster.stores[&1].remove_member(id).await.unwrap();
    }
    put(&cluster.stores[&1], "a", "2").await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_the_leader_cannot_reach_does_not_count() {
    let cluster = Cluster::start(3, 3, usual).await;
    cluster.network.cut(1, 3);
    loses_quorum(cluster.stores[&2].remove_member(2).await);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_removals_do_not_count_on_each_other() {
    let mut cluster = Cluster::start(4, 4, usual).await;
    cluster.crash(4).await;
    let store = &cluster.stores[&1];
    let (one, other) = tokio::join!(store.remove_member(2), store.remove_member(3));
    loses_quorum(one.and(other));
    assert_eq!(store.members().len(), 3);
    put(store, "a", "1").await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_forced_removal_completes_when_the_quorum_returns() {
    let mut cluster = Cluster::start(3, 5, usual).await;
    cluster.crash(3).await;
    let pending = cluster.stores[&1].force_remove_member(2).await;
    assert!(
        matches!(pending, Err(StoreError::OutcomeUnknown { .. })),
        "{pending:?}"
    );
    cluster.open(3).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    put(&cluster.stores[&3], "a", "1").await.unwrap();
    assert_eq!(cluster.stores[&3].members().len(), 2);
    cluster.shutdown().await;
}
