//! Members whose timeouts differ, and faults that must not change a timeout.

use pintle_proto::raft::Kind;
use tokio::time::sleep;

use super::group::usual;
use super::simulation::{Cluster, get, local, put};
use super::*;
use crate::raft::timing::{MIN_ELECTION_TIMEOUT, Timings};

const SECOND: Duration = Duration::from_secs(1);

fn timings(store: &Store) -> &Timings {
    &store.inner.engine.group().timings
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_longer_timeout_serves_no_stale_read() {
    let cluster = Cluster::start(3, 1, usual).await;
    let (former, other) = (&cluster.stores[&1], &cluster.stores[&2]);
    put(former, "a", "old").await.unwrap();
    cluster.network.isolate(1);
    timings(former).record_pause(SECOND * 5);
    sleep(SECOND).await;
    put(other, "a", "new").await.unwrap();
    assert!(*former.leadership().borrow(), "it has not noticed yet");
    assert_eq!(local(former, "a").as_deref(), Some("old"));
    let read = get(former, "a").await.unwrap_err();
    assert!(matches!(read, StoreError::NotLeader { .. }), "{read}");
    cluster.network.heal();
    assert_eq!(get(former, "a").await.unwrap().as_deref(), Some("new"));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_group_sends_no_appends() {
    let cluster = Cluster::start(3, 2, usual).await;
    let (leader, network) = (&cluster.stores[&1], &cluster.network);
    sleep(SECOND).await;
    let (term, before) = (leader.term(), network.sent(Kind::Append));
    sleep(SECOND).await;
    assert_eq!(network.sent(Kind::Append), before);
    assert_eq!(leader.term(), term);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_to_a_leader_without_power_ends_with_the_election() {
    let cluster = Cluster::start(3, 3, usual).await;
    let survivor = &cluster.stores[&2];
    put(survivor, "a", "1").await.unwrap();
    cluster.network.freeze(Some(1));
    let began = Instant::now();
    let (write, read) = tokio::join!(put(survivor, "a", "2"), get(survivor, "a"));
    assert!(matches!(write, Err(StoreError::OutcomeUnknown { .. })));
    assert_eq!(read.unwrap().as_deref(), Some("1"));
    put(survivor, "a", "3").await.unwrap();
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
    cluster.network.freeze(None);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn responses_that_an_outage_delayed_lengthen_no_timeout() {
    let cluster = Cluster::start(3, 4, usual).await;
    for _ in 0..3 {
        cluster.network.freeze(Some(3));
        sleep(SECOND * 3).await;
        cluster.network.freeze(None);
        sleep(SECOND).await;
    }
    for status in cluster.stores[&1].member_statuses().await {
        let timing = status.timing.unwrap();
        assert_eq!(timing.election_timeout, MIN_ELECTION_TIMEOUT);
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_only_if_the_other_disks_are_faster() {
    let cluster = Cluster::start(3, 5, usual).await;
    let leader = &cluster.stores[&1];
    sleep(SECOND).await;
    let term = leader.term();
    for store in cluster.stores.values() {
        timings(store).begin_sync(1);
    }
    sleep(SECOND * 4).await;
    let progress = leader.progress();
    sleep(SECOND * 4).await;
    assert_eq!(leader.progress(), progress);
    for store in cluster.stores.values() {
        timings(store).end_sync();
    }
    put(leader, "a", "1").await.unwrap();
    sleep(SECOND).await;
    assert_eq!(leader.term(), term);

    timings(leader).begin_sync(1);
    sleep(SECOND * 5).await;
    assert_ne!(cluster.leader().await, 1);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_all_members_causes_no_election_and_ends_no_lease() {
    let cluster = Cluster::start(3, 6, usual).await;
    let leader = &cluster.stores[&1];
    let lease = leader.grant_lease(0, SECOND * 5).await.unwrap();
    sleep(SECOND).await;
    let term = leader.term();
    tokio::time::advance(SECOND * 30).await;
    sleep(SECOND * 2).await;
    assert_eq!((leader.term(), leader.leases()), (term, vec![lease]));
    sleep(SECOND * 5).await;
    assert!(leader.leases().is_empty());
    cluster.shutdown().await;
}
