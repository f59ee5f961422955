//! The ledger, damage, and failures that must stay alone.

use std::fs;
use std::path::PathBuf;

use pintle_backup::{DAMAGED, KnownDamage, State};

use super::*;

impl Fixture {
    /// The state of each entry of each backup, as `pintle backup list` shows it.
    async fn listed(&self) -> Vec<Vec<State>> {
        let listed = self.volumes.at_destination(|repository, cluster| {
            let (mut damage, mut all) = (KnownDamage::new(repository), Vec::new());
            for backup in repository.list(Some(cluster))? {
                let mut ledger = ledger_of(repository, &backup)?;
                damage.apply(cluster, &mut ledger)?;
                all.push(ledger.claims.iter().map(|it| it.state).collect());
            }
            Ok(all)
        });
        listed.await.unwrap()
    }

    fn in_destination(&self, path: &str) -> PathBuf {
        let cluster = self.api.store().cluster_id();
        self.api
            .directory()
            .join(format!("backups/{cluster}/{path}"))
    }

    async fn until_status(&self, health: Health, part: &str) {
        until(|| {
            let check = self.volumes.status(Timestamp::now()).unwrap();
            check.health() == health && check.detail.contains(part)
        })
        .await;
    }

    async fn claim(&self, name: &str, is_excluded: bool) {
        let annotations = json!({storage::BACKUP_EXCLUDED: is_excluded.to_string()});
        let metadata = json!({"namespace": "default", "name": name, "annotations": annotations});
        self.put("PersistentVolumeClaim", json!({"metadata": metadata}))
            .await;
    }
}

#[tokio::test]
async fn the_ledger_has_every_claim_also_without_its_stored_copy() {
    use State::{Excluded, Failed, Saved};
    let it = Fixture::new(60).await;
    it.place("db", "a").await;
    it.place("logs", "a").await;
    let share = json!({
        "metadata": {"name": "share"},
        "spec": {"nfs": {"server": "nas", "path": "/"}, "claimRef": {"namespace": "default", "name": "share"}},
        "status": {"phase": "Bound"},
    });
    it.put("PersistentVolume", share).await;
    it.claim("unused", false).await;
    let error = it.back_up().await;
    assert!(
        error.starts_with("failed to back up claim default/share: only volumes of the built-in"),
        "{error}"
    );
    it.until_status(Health::Degraded, "1 failed, such as claim default/share")
        .await;

    it.claim("share", true).await;
    it.place("logs", "full").await;
    assert!(
        it.back_up()
            .await
            .ends_with("claim default/logs on node full: no space")
    );
    it.until_status(Health::Degraded, "1 failed, such as claim default/logs")
        .await;
    let expected = [
        [Saved, Saved, Failed, Excluded],
        [Saved, Failed, Excluded, Excluded],
    ];
    assert_eq!(it.listed().await, expected);
    fs::remove_dir_all(it.in_destination("ledgers")).unwrap();
    assert_eq!(it.listed().await, expected);
}

/// 0.3.0 stores neither a ledger nor a failure.
#[test]
fn a_snapshot_from_before_the_previous_backup_is_not_saved() {
    use crate::volume_backups::ledger::{Basis, derive};
    let at = |second| Timestamp::from_second(second).unwrap();
    let saved = json!({"repository": "db.0123abcd", "snapshot": "a", "time": at(100)}).to_string();
    let volume: PersistentVolume = serde_json::from_value(json!({
        "metadata": {"name": "db", "annotations": {LOCAL_NODE: "a", LAST_BACKUP: saved}},
        "spec": {"csi": {"driver": LOCAL_DRIVER, "volumeHandle": "db"}},
    }))
    .unwrap();
    for (basis, state) in [
        (Basis::Since(None), State::Saved),
        (Basis::Since(Some(at(90))), State::Saved),
        (Basis::Since(Some(at(110))), State::Failed),
        (Basis::Taken(&BTreeSet::new()), State::Failed),
        (Basis::Off, State::Excluded),
    ] {
        let ledger = derive(
            &mut std::iter::once(&volume),
            &mut std::iter::empty(),
            basis,
        );
        assert_eq!(ledger.claims[0].state, state);
        assert!(ledger.claims[0].saved.is_some(), "pruning must keep it");
    }
}

#[tokio::test]
async fn damage_is_reported_everywhere_until_a_backup_repairs_it() {
    let it = Fixture::new(60).await;
    it.place("db", "a").await;
    assert_eq!(it.back_up().await, "");
    let name = it.saved("db").await.unwrap().repository;
    let pack = it.in_destination(&format!(
        "volumes/{name}/data/00/{:x}",
        Sha256::digest(b"rows")
    ));

    // As `pintle backup verify` does.
    fs::write(&pack, "rowz").unwrap();
    let mark = it.volumes.at_repository(&name, Repository::mark_damaged);
    mark.await.unwrap();
    it.until_status(Health::Ok, "1 of 1").await;
    assert!(it.volumes.update_notes().await);
    it.until_status(Health::Degraded, DAMAGED).await;
    assert_eq!(it.listed().await, [[State::Failed]]);
    it.place("db", "full").await;
    assert!(it.back_up().await.contains("failed to repair"));
    it.place("db", "a").await;
    assert_eq!(it.back_up().await, "");
    assert_eq!(fs::read(&pack).unwrap(), b"rows");
    it.until_status(Health::Ok, "1 of 1").await;

    // A backup finds it by itself.
    fs::write(&pack, "").unwrap();
    assert_eq!(it.back_up().await, "");
    assert_eq!(fs::read(&pack).unwrap(), b"rows");
    assert_eq!(it.listed().await, [[State::Saved]; 2]);
}

#[tokio::test]
async fn a_damaged_state_is_a_failure_until_the_next_backup() {
    let it = Fixture::new(60).await;
    let backup = it.backups.now().await.unwrap().backup;
    let mark = it
        .volumes
        .at_destination(move |repository, _| repository.mark_unreadable(&backup));
    mark.await.unwrap();
    until(|| it.backups.status().detail.ends_with("is damaged")).await;
    assert_eq!(it.back_up().await, "");
    assert_eq!(it.backups.status().health(), Health::Ok);
    assert!(
        it.volumes
            .at_destination(Repository::damaged)
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn hung_volumes_leave_time_for_the_others() {
    let volume = |name: &str, node: usize| {
        let annotations = json!({LOCAL_NODE: node.to_string(), LOCAL_CREATED: "true"});
        let object = json!({
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"csi": {"driver": LOCAL_DRIVER, "volumeHandle": name}},
        });
        Volume::of(&serde_json::from_value(object).unwrap()).unwrap()
    };
    // More nodes hang than work at a time.
    let mut volumes: Vec<_> = (0..9).map(|node| volume("hung", node)).collect();
    volumes.extend([0, 0, 9].map(|node| volume("db", node)));
    let work = |volume: Volume| async move {
        sleep(Duration::from_mins(if volume.name == "hung" {
            999
        } else {
            10
        }))
        .await;
        Ok(())
    };
    let deadline = Instant::now() + Duration::from_hours(2);
    let failures = pacing::for_each(volumes, deadline, &work).await;
    let names: Vec<_> = failures.iter().map(|(it, _)| it.name.as_str()).collect();
    assert_eq!(names, ["hung"; 9]);
}

#[tokio::test]
async fn leftovers_are_deleted_without_a_success() {
    let it = Fixture::new(60).await;
    it.place("db", "a").await;
    assert_eq!(it.back_up().await, "");
    let leftover = it.in_destination("volumes/gone.0123abcd");
    store(&leftover, "data/00", b"film");
    it.place("db", "large").await;
    it.volumes.back_up().await.unwrap();
    assert!(!leftover.exists());
    let requests = it.nodes.0.lock().split_off(2);
    let steps: Vec<_> = requests
        .iter()
        .map(|it| (it.action(), it.reclaim))
        .collect();
    assert_eq!(
        steps,
        [
            (Action::Backup, false),
            (Action::Prune, true),
            (Action::Backup, false)
        ]
    );
}
