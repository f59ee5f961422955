//! Scheduled backups on several servers.

use std::path::Path;

use k8s_openapi::api::core::v1::{ConfigMap, Event};
use pintle_api::auth::UserInfo;
use pintle_client::ListParams;
use pintle_control_plane::backup::{BackupConfig, Destination, Holdings, Keys, Repository};
use pintle_control_plane::handover::{RoleLock, hand_over};

use crate::harness::{Server, config, until};

async fn until_status(server: &Server, expected: &str) {
    until(expected, async || {
        let checks = server.control_plane.status();
        let check = checks.iter().find(|it| it.name == "backups")?;
        let line = format!("{:?}: {}", check.health(), check.detail);
        line.contains(expected).then_some(())
    })
    .await;
}

async fn until_event(server: &Server, reason: &str) {
    let client = server.control_plane.client(UserInfo::apiserver());
    until(reason, async || {
        let (events, _) = client
            .list::<Event>(None, &ListParams::default())
            .await
            .ok()?;
        events
            .into_iter()
            .find(|it| it.reason.as_deref() == Some(reason))
    })
    .await;
}

fn settings(dir: &Path) -> BackupConfig {
    std::fs::write(dir.join("key"), Keys::generate()).unwrap();
    BackupConfig {
        destination: Destination::Directory(dir.join("root")),
        key_file: Some(dir.join("key")),
        ..BackupConfig::local(dir)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_backs_up_for_a_leader_without_a_destination_and_both_report_it() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let leader = Server::start(dirs[0].path(), [87, 1]).await;
    let mut config = config(dirs[1].path(), "node-b", [87, 2]);
    config.backup = Some(settings(dirs[1].path()));
    leader.admit(&mut config).await;
    let follower = Server::run(&config).await;
    until_status(&leader, "node-b: failed to list").await;
    until_status(&leader, "Failed: none yet").await;
    until_event(&leader, "BackupFailed").await;

    std::fs::create_dir(dirs[1].path().join("root")).unwrap();
    follower
        .control_plane
        .backups()
        .unwrap()
        .now()
        .await
        .unwrap();
    for server in [&leader, &follower] {
        until_status(server, "Degraded: last verified").await;
        until_status(server, "node-a has no destination").await;
    }
    tokio::join!(leader.stop(), follower.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_takes_no_extra_backup_and_a_lost_destination_degrades_the_check() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("root")).unwrap();
    let mut config = config(dir.path(), "node-a", [87, 3]);
    let repository = Repository::open(config.backup.insert(settings(dir.path()))).unwrap();
    for count in [2, 3] {
        let server = Server::run(&config).await;
        until_status(&server, "Ok: last verified").await;
        server.control_plane.backups().unwrap().now().await.unwrap();
        server.stop().await;
        assert_eq!(repository.list(None).unwrap().len(), count);
    }
    config.backup = None;
    let server = Server::run(&config).await;
    until_event(&server, "BackupDestinationRemoved").await;
    server.control_plane.backups().unwrap().now().await.unwrap();
    server.stop().await;

    let server = Server::run(&config).await;
    until_status(&server, "Degraded: last verified").await;
    until_status(&server, "the destination was").await;
    server.stop().await;
    config.backup = Some(BackupConfig {
        is_local_by_choice: true,
        ..BackupConfig::local(&config.data_dir)
    });
    let server = Server::run(&config).await;
    until_status(&server, "Ok: last verified").await;
    server.stop().await;
}

/// Makes a backup as large as several chunks.
async fn add_noise(server: &Server) {
    let client = server.control_plane.client(UserInfo::apiserver());
    for name in ["a", "b", "c"] {
        let noise: Vec<u8> = std::iter::repeat_with(rand::random).take(400_000).collect();
        let map = serde_json::json!({"metadata": {"name": name, "namespace": "default"}, "data": {"noise": hex::encode(noise)}});
        let map: ConfigMap = serde_json::from_value(map).unwrap();
        client.create(&map).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_copy_each_others_default_backups() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = Server::start(dirs[0].path(), [87, 4]).await;
    add_noise(&first).await;
    let take = async |server: &Server| {
        server
            .control_plane
            .backups()
            .unwrap()
            .now()
            .await
            .unwrap()
            .backup
    };
    take(&first).await;
    let earlier = take(&first).await;
    let mut config = config(dirs[1].path(), "node-b", [87, 5]);
    first.admit(&mut config).await;
    let second = Server::run(&config).await;
    until_status(&first, "stored on node-a, node-b").await;
    let later = take(&second).await;
    for dir in &dirs {
        let repository = Repository::open(&BackupConfig::local(&dir.path().join("data"))).unwrap();
        let held = repository.list(None).unwrap();
        assert!(
            held.ends_with(&[earlier.clone(), later.clone()]),
            "{held:?}"
        );
        repository.verify(&later).unwrap();
    }

    // A server that cannot store its copy says so, and the backup still succeeds.
    let directory = dirs[1].path().join("data/backups");
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::write(&directory, "").unwrap();
    take(&first).await;
    until_status(&first, "stored on node-a; node-b lacks it").await;
    until_status(&first, "Degraded").await;
    std::fs::remove_file(&directory).unwrap();
    until_status(&first, "Ok: last verified").await;
    tokio::join!(first.stop(), second.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_leaves_gives_up_only_what_another_has_verified() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [from, to] = dirs.each_ref().map(|dir| dir.path().join("data"));
    let [giver, taker] =
        [&from, &to].map(|dir| Repository::open(&BackupConfig::local(dir)).unwrap());
    let first = Server::start(dirs[0].path(), [87, 6]).await;
    add_noise(&first).await;
    for _ in 0..3 {
        first.control_plane.backups().unwrap().now().await.unwrap();
    }
    let mut snapshot = Vec::new();
    let written = (first.control_plane).write_snapshot(std::time::SystemTime::now(), &mut snapshot);
    let cluster = written.unwrap().cluster_id;
    std::fs::write(from.join("before-upgrade.pintle"), &snapshot).unwrap();
    let mut config = config(dirs[1].path(), "node-b", [87, 7]);
    first.admit(&mut config).await;
    let second = Server::run(&config).await;
    until_status(&first, "stored on node-a, node-b").await;
    let held = giver.list(None).unwrap();

    let servers = [&first, &second].map(|it| it.control_plane.address().to_string());
    let _leaving = RoleLock::leave(&from).await.unwrap();
    let attempt = async || {
        let mut done = Vec::new();
        let handed = Box::pin(hand_over(&from, &cluster, &servers, &mut done)).await;
        (done, handed.err().map_or_default(|it| it.to_string()))
    };
    let also_leaving = RoleLock::leave(&to).await.unwrap();
    let (done, error) = attempt().await;
    assert!(
        done.is_empty() && error.contains("being demoted"),
        "{error}"
    );
    drop(also_leaving);

    // A directory that both servers see is no second copy. The snapshot is stored elsewhere.
    let (own, aside) = (to.join("backups"), to.join("aside"));
    std::fs::rename(&own, &aside).unwrap();
    std::os::unix::fs::symlink(from.join("backups"), &own).unwrap();
    let (done, error) = attempt().await;
    assert!(
        done.len() == 1 && error.contains("same directory"),
        "{error}"
    );
    assert_eq!(
        std::fs::read(to.join("before-upgrade.pintle")).unwrap(),
        snapshot
    );
    std::fs::remove_file(&own).unwrap();
    std::fs::rename(&aside, &own).unwrap();

    // Nor is a damaged one.
    std::fs::write(taker.location(&held[2]), "damaged").unwrap();
    let (done, error) = attempt().await;
    assert_eq!((done.len(), error.as_str()), (4, ""));
    assert_eq!(taker.list(None).unwrap(), held);
    for backup in &held {
        taker.verify(backup).unwrap();
    }
    tokio::join!(first.stop(), second.stop());
    Holdings::new(&from, &cluster, Vec::new())
        .delete(&done)
        .unwrap();
    assert!(Holdings::of_any_cluster(&from).unwrap().is_empty());
    assert!(!from.join("backups").exists());
}
