//! A node that has not rebooted since it ran 0.4.0 or earlier is refused before anything changes.

use std::fs;
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::json;

use super::Release;
use super::inventory::processes;
use super::rolling::Builds;
use crate::harness::node::{Node, Start as _, cluster, lan, run, text};
use crate::joining::says;
use crate::servers::refused;
use crate::survival::start_pod;

pub(super) const REFUSAL: &str = "reboot this node first";

/// Starts the pod `on-NODE`, and waits until it is ready.
fn start_sleeper(server: &Node, node: &Node) {
    let container = json!({"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]});
    let name = format!("on-{}", node.name());
    start_pod(server, &name, node.name(), &container);
    server.wait_ready(&format!("pod/{name}"));
}

/// Every file of the data and run directories, with the time of its last change.
fn files(node: &Node) -> String {
    run(Command::new("find")
        .args([node.path("data"), node.path("run")])
        .args(["-printf", "%p %C@\n"]))
}

/// An empty cgroup stands in for that of 0.4.0.
#[test]
fn a_node_with_the_old_cgroup_is_refused_and_nothing_changes() {
    let Some(lan) = lan() else { return };
    let builds = Builds::new();
    let nodes = cluster(&lan).servers(1).busybox();
    let [mut server] = nodes.installed(&builds.path("old")).up();
    start_sleeper(&server, &server);
    let pods = processes(&[&server]);
    let old_cgroup = server.cgroup().join(server.pins().file_name().unwrap());
    fs::create_dir(&old_cgroup).unwrap();

    // None of these stops the running instance.
    builds.fails(&server, "new --timeout 3m", REFUSAL);
    assert!(!server.log().contains("restarting for an upgrade"));
    for args in [&["down"][..], &["reset", "--yes", "--force"]] {
        says(&refused(server.pintle(args)), REFUSAL);
    }
    let report = server.pintle(&["check"]).output().unwrap();
    says(&text(&report.stdout), REFUSAL);
    server.kubectl("get pods");

    server.signal(Signal::SIGTERM);
    let before = files(&server);
    // These have no config file, so only the stored settings name the `cgroupParent`.
    for args in [
        &["up"][..],
        &["up", "--detach"],
        &["agent"],
        &["cri"],
        &["down"],
    ] {
        says(&refused(server.pintle(args)), REFUSAL);
    }
    assert_eq!(files(&server), before);

    // Here only the config file names it.
    let settings = server.path("data/instance.json");
    fs::rename(&settings, server.path("instance.json")).unwrap();
    let before = files(&server);
    says(&refused(server.up_command()), REFUSAL);
    assert_eq!(files(&server), before);
    fs::rename(server.path("instance.json"), &settings).unwrap();

    fs::remove_dir(old_cgroup).unwrap();
    server.up();
    assert_eq!(processes(&[&server]), pods);
}

#[test]
#[ignore = "full: needs the released binaries"]
fn an_upgrade_is_refused_until_every_node_of_the_fourth_release_has_rebooted() {
    let Some(lan) = lan() else { return };
    let builds = Builds::after(&Release::Last.binary());
    let nodes = cluster(&lan).servers(1).workers(1).busybox();
    let mut nodes: [Node; 2] = nodes.installed(&Release::Fourth.binary()).up();
    for node in &nodes {
        start_sleeper(&nodes[0], node);
    }
    let pods = processes(&nodes.each_ref());
    for binary in [Release::Fifth.binary(), builds.path("old")] {
        for node in &mut nodes {
            node.install_from(&binary);
            node.restart(Signal::SIGTERM);
        }
        wait_for_sessions(&nodes);
    }
    assert_eq!(processes(&nodes.each_ref()), pods);

    // The command stages the binary on the server first, and stops at the first refusal.
    for index in 0..nodes.len() {
        let pods = processes(&nodes.each_ref());
        let error = refused(builds.upgrade(&nodes[0], "new --timeout 3m"));
        says(&error, REFUSAL);
        says(&error, &format!("{}: ", nodes[index].name()));
        builds.assert_all(&nodes, "old", "old");
        for node in &nodes {
            assert!(!node.log().contains("restarting for an upgrade"));
            assert!(!node.path("data/upgrade").exists());
        }
        assert_eq!(processes(&nodes.each_ref()), pods);

        nodes[index].reboot();
        nodes[index].start_again();
        wait_for_sessions(&nodes);
        let pod = format!("pod/on-{}", nodes[index].name());
        nodes[0].wait("the pod runs again", |server| {
            let path = "{.status.containerStatuses[0]['restartCount','ready']}";
            server.field(&pod, path) == "1 true"
        });
    }

    let pods = processes(&nodes.each_ref());
    builds.succeeds(&nodes[0], "new --timeout 3m");
    builds.assert_all(&nodes, "new", "old");
    builds.succeeds(&nodes[0], "--finalize --timeout 3m");
    builds.assert_all(&nodes, "new", "new");
    assert_eq!(processes(&nodes.each_ref()), pods);
}

/// Also moves the calling thread to the server, which is the first node.
fn wait_for_sessions(nodes: &[Node]) {
    nodes[0].enter();
    for node in nodes {
        let line = format!("get --raw /api/v1/nodes/{}/proxy/healthz", node.name());
        nodes[0].wait("the node has a session", |server| {
            server.try_kubectl(&line).status.success()
        });
    }
}
