//! Leadership that is handed to a member of choice.

use super::simulation::{Cluster, get, put};
use super::*;

#[tokio::test(start_paused = true)]
async fn the_leadership_goes_where_it_is_sent() {
    for seed in 0..10 {
        let cluster = Cluster::start(3, seed, |_config| {}).await;
        for to in [2, 3, 3, 1] {
            // Asked of any member.
            cluster.stores[&2].move_leader(to).await.unwrap();
            assert_eq!(cluster.leader().await, to, "seed {seed}");
            let value = to.to_string();
            put(&cluster.stores[&1], "a", &value).await.unwrap();
            let read = get(&cluster.stores[&3], "a").await.unwrap();
            assert_eq!(read, Some(value));
        }
        let unknown = cluster.stores[&2].move_leader(9).await.unwrap_err();
        assert!(matches!(unknown, StoreError::Members { .. }), "{unknown}");
        assert_eq!(cluster.leader().await, 1);
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_leadership_is_not_sent_to_one_that_is_gone() {
    let mut cluster = Cluster::start(3, 11, |_config| {}).await;
    let term = cluster.stores[&1].health().term;
    cluster.crash(3).await;
    let gone = cluster.stores[&2].move_leader(3).await.unwrap_err();
    assert!(matches!(gone, StoreError::Members { .. }), "{gone}");
    assert_eq!(cluster.stores[&1].health().term, term);
    assert_eq!(cluster.leader().await, 1);
    cluster.shutdown().await;
}

// In real time, because a task that spins stops the paused clock.
#[tokio::test]
async fn a_former_leader_works_after_its_compaction_was_due() {
    const RETENTION: Duration = Duration::from_secs(3);
    let cluster = Cluster::start(3, 1, |it| it.history_retention = Some(RETENTION)).await;
    let former = &cluster.stores[&1];
    put(former, "a", "1").await.unwrap();
    former.move_leader(2).await.unwrap();
    tokio::time::sleep(RETENTION).await;
    former.move_leader(1).await.unwrap();
    let mut leads = former.leadership();
    let led = tokio::time::timeout(Duration::from_secs(20), leads.wait_for(|it| *it));
    assert!(led.await.is_ok());
    cluster.shutdown().await;
}
