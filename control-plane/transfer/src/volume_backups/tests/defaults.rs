//! Volumes without `backup.volumes`, and the volumes of a restored cluster.

use std::fs;

use pintle_backup::State::{Excluded, Saved};

use super::*;

#[tokio::test]
async fn by_default_a_claim_that_cannot_be_saved_degrades_the_check_and_fails_nothing() {
    let it = Fixture::with(None).await;
    it.place("db", "a").await;
    // Its restic stores the snapshot on the node's own disk.
    it.place("logs", "forgetful").await;
    it.place("media", "full").await;
    let share = json!({
        "metadata": {"name": "share"},
        "spec": {"csi": {"driver": "nas", "volumeHandle": "1"}, "claimRef": {"namespace": "default", "name": "share"}},
        "status": {"phase": "Bound"},
    });
    it.put("PersistentVolume", share).await;
    let outcome = it.backups.now().await.unwrap();
    assert_eq!(outcome.errors, [""; 0]);
    let ledger = outcome.ledger.unwrap().to_string();
    assert_eq!(ledger, "3 not backed up, 1 saved, 0 excluded, 0 failed");
    assert_eq!(it.backups.status().health(), Health::Ok);
    let cause = "3 not backed up, such as claim default/logs on node forgetful: backups leave it out: the node's";
    it.until_status(Health::Degraded, cause).await;
    let later = it
        .volumes
        .status(Timestamp::now() + Duration::from_hours(99));
    assert_eq!(later.unwrap().health(), Health::Degraded);
    let counts = status::counts(&it.volumes.ledger());
    assert!(counts.contains(&("failed", 0)) && counts.contains(&("unprotected", 3)));
    fs::remove_dir_all(it.in_destination("ledgers")).unwrap();
    assert_eq!(it.listed().await, [[Saved, Excluded, Excluded, Excluded]]);

    it.place("logs", "a").await;
    it.claim("media", true).await;
    assert_eq!(it.back_up().await, "");
    let cause = "1 not backed up, such as claim default/share";
    it.until_status(Health::Degraded, cause).await;
    it.claim("share", true).await;
    it.until_status(Health::Ok, "2 of 2").await;

    // A node that loses the destination keeps its last snapshot.
    let saved = it.saved("db").await;
    it.place("db", "full").await;
    assert_eq!(it.back_up().await, "");
    it.until_status(Health::Degraded, "no space").await;
    assert_eq!(it.saved("db").await, saved);
}

#[tokio::test]
async fn by_default_a_failure_to_prune_volumes_shows_in_the_check() {
    let it = Fixture::with(None).await;
    it.place("db", "a").await;
    let outcome = it.backups.now().await.unwrap();
    fs::write(&outcome.location, "damaged").unwrap();
    it.volumes.references.lock().await.clear();
    assert_eq!(it.back_up().await, "");
    it.until_status(Health::Degraded, "failed to prune").await;
    assert_eq!(it.back_up().await, "");
    it.until_status(Health::Ok, "1 of 1").await;
}

#[tokio::test]
async fn the_default_begins_once_the_upgrade_is_finalized() {
    let it = Fixture::with(None).await;
    it.place("db", "a").await;
    for (is_rollback_possible, repositories) in [(true, 0), (false, 1)] {
        it.stored.1.store(is_rollback_possible, Ordering::Relaxed);
        assert_eq!(it.back_up().await, "");
        assert_eq!(it.repositories().await, repositories);
    }
    assert_eq!(it.listed().await, [[Excluded], [Saved]]);
}

#[tokio::test]
async fn a_restored_cluster_reads_the_originals_repositories_and_changes_none() {
    let it = Fixture::new(60).await;
    it.place("db", "a").await;
    assert_eq!(it.back_up().await, "");
    let original = it.saved("db").await.unwrap().repository;
    // The original has created this claim since.
    let later = it.in_destination("volumes/later.0123abcd");
    store(&later, "snapshots", b"rows");

    Series::begin(it.api.store()).await.unwrap();
    it.nodes.0.lock().clear();
    it.request_restore("full").await;
    until(|| !it.nodes.0.lock().is_empty()).await;
    it.place("db", "a").await;
    let mut pruned = Vec::new();
    for _ in 0..3 {
        let outcome = it.backups.now().await.unwrap();
        assert_eq!(outcome.errors, [""; 0]);
        pruned.push(outcome.pruned.len());
    }
    assert_eq!(pruned, [0, 0, 1]);
    for request in it.nodes.0.lock().iter() {
        let location = &request.repository.as_ref().unwrap().location;
        let is_read = request.action() == Action::Restore;
        assert_eq!(location.ends_with(&original), is_read, "{request:?}");
    }
    assert!(later.exists());
    assert_eq!(it.listed().await, [[Saved]; 3]);
    until(|| (it.backups.status().detail).contains("the other series original has 1 backups"))
        .await;
}

#[tokio::test]
async fn a_repository_that_the_server_does_not_see_is_not_pruned() {
    let it = Fixture::with(None).await;
    it.place("db", "a").await;
    assert_eq!(it.back_up().await, "");
    // As for another server, which has a directory of that name on its own disk.
    fs::remove_dir_all(it.in_destination("volumes")).unwrap();
    it.place("db", "full").await;
    assert_eq!(it.back_up().await, "");
    let request = it.nodes.0.lock().pop().unwrap();
    assert_eq!(request.action(), Action::Backup);
    let directory = request.repository.unwrap().location;
    assert!(Path::new(&directory).join(request.witness).is_file());
}

#[tokio::test]
async fn a_cluster_leaves_a_series_that_its_copy_has_continued() {
    let it = Fixture::with(None).await;
    let series = || it.backups.series().unwrap();
    for is_rollback_possible in [true, false] {
        it.stored.1.store(is_rollback_possible, Ordering::Relaxed);
        let own = it.backups.now().await.unwrap();
        assert_eq!(series(), Series::default());
        let name = format!("{:06}-20990101T000000Z-0000", own.backup.sequence + 1);
        let foreign = own.location.replace(&own.backup.name, &name);
        fs::write(&foreign, "").unwrap();
        for _ in 0..3 {
            it.back_up().await;
        }
        assert_eq!(series() == Series::default(), is_rollback_possible);
        assert!(Path::new(&foreign).exists(), "it counts as a scheduled one");
        fs::remove_file(foreign).unwrap();
        assert!(is_rollback_possible || Path::new(&own.location).exists());
    }
}
