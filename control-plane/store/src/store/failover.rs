//! What a new leader sends before its first commit depends on what its followers lack, not on the size of the log.

use super::group::usual;
use super::simulation::{Cluster, get, put};

const VALUE_BYTES: usize = 64 << 10;
/// The append that ends in the new term is sent whole, and may start with entries that the follower has.
const ONE_APPEND: usize = (1 << 20) + 2 * VALUE_BYTES;

async fn write(cluster: &Cluster, key: &str, entries: usize) {
    let leader = &cluster.stores[&cluster.leader().await];
    for _ in 0..entries {
        put(leader, key, &"x".repeat(VALUE_BYTES)).await.unwrap();
    }
}

/// Counts the bytes delivered from the leader's crash until a write is committed, with a follower that is `lag` entries behind.
async fn check_failover(entries: usize, lag: usize) {
    let mut cluster = Cluster::start(3, 1, usual).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    write(&cluster, "common", entries).await;
    get(&cluster.stores[&follower], "common").await.unwrap();
    cluster.network.isolate(follower);
    write(&cluster, "missed", lag).await;
    cluster.crash(leader).await;
    cluster.network.heal();
    cluster.network.take_delivered_bytes();

    let follower = &cluster.stores[&follower];
    put(follower, "after", "1").await.unwrap();
    let bytes = cluster.network.take_delivered_bytes();
    assert_eq!(get(follower, "missed").await.unwrap().is_some(), lag > 0);
    assert!(bytes <= lag * VALUE_BYTES + ONE_APPEND, "{bytes} bytes");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_is_not_sent_what_it_has() {
    check_failover(20, 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_lagging_follower_is_sent_what_it_lacks() {
    check_failover(20, 20).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes over ten seconds"]
async fn a_longer_log_adds_no_traffic() {
    for lag in [0, 1, 40] {
        check_failover(200, lag).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_is_not_sent_its_own_log() {
    let mut cluster = Cluster::start(3, 2, usual).await;
    write(&cluster, "common", 48).await;
    let former = cluster.leader().await;
    cluster.network.isolate(former);
    // This entry stays in its log, and conflicts with the next leader's.
    let uncommitted = put(&cluster.stores[&former], "lost", "1").await;
    uncommitted.unwrap_err();
    cluster.crash(former).await;
    write(&cluster, "missed", 1).await;
    cluster.network.heal();
    cluster.network.take_delivered_bytes();

    cluster.open(former).await.unwrap();
    let former = &cluster.stores[&former];
    assert!(get(former, "missed").await.unwrap().is_some());
    assert_eq!(get(former, "lost").await.unwrap(), None);
    let bytes = cluster.network.take_delivered_bytes();
    assert!(bytes <= VALUE_BYTES + ONE_APPEND, "{bytes} bytes");
    cluster.shutdown().await;
}
