//! Control planes in this process that share an etcd.

use std::path::Path;

use pintle_control_plane::{ControlPlaneConfig, DatastoreConfig, Forwarding};

use crate::etcd::Etcd;
use crate::harness::{self, Server, build, until};

/// A server whose node and folder have this name, with pods in loopback's own piece of a range.
fn config(dir: &Path, name: &str, etcd: &Etcd, pods: u8) -> ControlPlaneConfig {
    ControlPlaneConfig {
        datastore: Some(DatastoreConfig {
            address: etcd.address("etcd"),
            tls: None,
        }),
        ..harness::config(&dir.join(name), name, [78, pods])
    }
}

async fn refused(config: &ControlPlaneConfig) -> String {
    build(config).await.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_name_is_that_of_one_server() {
    let Some(etcd) = Etcd::start() else { return };
    let dir = tempfile::tempdir().unwrap();
    let first = config(dir.path(), "one", &etcd, 1);
    drop(build(&first).await.unwrap());

    let mut second = config(dir.path(), "two", &etcd, 1);
    second.node_name = "one".to_owned();
    let said = refused(&second).await;
    assert!(
        said.contains("\"one\"") && said.contains("--node-name"),
        "{said}"
    );
    for left in [&second.kubeconfig, &second.state_dir()] {
        assert!(!left.exists(), "{}", left.display());
    }
    second.node_name = "two".to_owned();
    drop(build(&second).await.unwrap());
    drop(build(&first).await.expect("it has its name at every start"));
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_cannot_reach_each_other_are_none_of_one_cluster() {
    let Some(etcd) = Etcd::start() else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut first = config(dir.path(), "one", &etcd, 2);
    first.forwarding = Forwarding::Dsr;
    let running = Server::run(&first).await;

    // The first one announces itself while it runs.
    until("the first is registered", async || {
        let survey = running.control_plane.upgrades().survey().await.ok()?;
        survey.machines.iter().any(|it| it.server).then_some(())
    })
    .await;
    let mut second = config(dir.path(), "two", &etcd, 2);
    let said = refused(&second).await;
    assert!(
        said.contains("lacks these settings") && said.contains("forwarding: dsr"),
        "{said}"
    );
    second.forwarding = Forwarding::Dsr;
    let said = refused(&second).await;
    assert!(said.starts_with("--bind 127.0.0.1: "), "{said}");
    running.stop().await;
    drop(build(&first).await.expect("it is not another one"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_failed_leaves_no_keys_behind() {
    // What Pintle asks at first fits, and the cluster's record does not.
    let small = "--max-request-bytes=512".to_owned();
    let Some(mut etcd) = Etcd::prepare(vec![small]) else {
        return;
    };
    etcd.up();
    let dir = tempfile::tempdir().unwrap();
    let first = config(dir.path(), "one", &etcd, 3);
    // As `pintle up` finds it when somebody made the folder.
    std::fs::create_dir_all(first.state_dir()).unwrap();
    let said = refused(&first).await;
    assert!(said.contains("the cluster's record"), "{said}");

    etcd.kill();
    etcd.more.clear();
    etcd.up();
    drop(build(&config(dir.path(), "two", &etcd, 3)).await.unwrap());
    drop(build(&first).await.expect("it takes the keys of the other"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_server_is_refused_and_stays_so() {
    let Some(etcd) = Etcd::start() else { return };
    let dir = tempfile::tempdir().unwrap();
    let original = config(dir.path(), "one", &etcd, 4);
    let running = Server::run(&original).await;
    let mut copy = config(dir.path(), "copy", &etcd, 4);
    copy.node_name.clone_from(&original.node_name);
    std::fs::create_dir_all(&copy.data_dir).unwrap();
    let mut cp = std::process::Command::new("cp");
    let copied = cp.arg("-a").args([original.state_dir(), copy.state_dir()]);
    assert!(copied.status().unwrap().success());

    let said = refused(&copy).await;
    assert!(said.contains("refused as a copy"), "{said}");
    running.stop().await;
    assert_eq!(refused(&copy).await, said);
    Server::run(&original).await.stop().await;

    let (_, marker) = said.rsplit_once(' ').unwrap();
    std::fs::remove_file(marker).unwrap();
    drop(build(&copy).await.expect("it replaces the original"));
}
