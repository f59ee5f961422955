//! The add-on directory of a running server.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};

use k8s_openapi::api::core::v1::ConfigMap;
use pintle_client::UserInfo;

use crate::harness::{Server, config, until};

async fn follow(pods: u8, awaits_pruning: bool) {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
    let leader = Server::start(&dir.path().join("a"), [245, pods]).await;
    let path = dir.path().join("addons");
    let mut config = config(&dir.path().join("b"), "node-b", [245, pods + 1]);
    config.addon_path = Some(path.clone());
    leader.admit(&mut config).await;
    let follower = Server::run(&config).await;
    let shows = async |detail: &str| {
        let status = || follower.control_plane.status().into_iter();
        until(detail, async || {
            status().find(|it| it.detail.contains(detail))
        })
        .await;
    };
    shows("no such directory").await;
    fs::DirBuilder::new().mode(0o700).create(&path).unwrap();
    let mut file = tempfile::NamedTempFile::new_in(&path)
        .unwrap()
        .persist(path.join("a.yaml"))
        .unwrap();
    write!(file, "{{apiVersion: v1, kind: ConfigMap, ").unwrap();
    shows("a.yaml: invalid YAML").await;
    writeln!(file, "metadata: {{name: a}}}}").unwrap();
    shows("objects applied: 1").await;
    fs::remove_file(path.join("a.yaml")).unwrap();
    shows("about to prune").await;
    if awaits_pruning {
        // The count drops before the deletion, while the line still ends with "about to prune".
        until("the end of the pruning", async || {
            let mut status = follower.control_plane.status().into_iter();
            status.find(|it| it.detail.ends_with("objects applied: 0"))
        })
        .await;
    }
    let client = leader.control_plane.client(UserInfo::apiserver());
    assert_eq!(
        client.get::<ConfigMap>(Some("default"), "a").await.is_err(),
        awaits_pruning
    );
    tokio::join!(follower.stop(), leader.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_applies_its_directory_and_reports_errors() {
    Box::pin(follow(0, false)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: waits for the delay before pruning"]
async fn a_removed_file_is_pruned_after_the_delay() {
    Box::pin(follow(2, true)).await;
}
