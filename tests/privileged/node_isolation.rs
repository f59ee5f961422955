//! What a pod's spec and files cannot do to its node. `tests/advisories` says why each is tested.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use pintle_lab::cgroup;
use serde_json::json;

use crate::harness::node::Node;
use crate::pod_spec::{create, refused, run};

/// The peak resident memory of the node's process in MiB.
fn peak_memory(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
    words.nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

#[test]
#[ignore = "full: starts a node, which takes over ten seconds"]
fn files_that_a_pod_enlarges_are_not_read_into_memory() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    let before = peak_memory(&node);
    let script =
        "busybox truncate -s 1G /etc/hosts /etc/hostname /etc/resolv.conf /dev/termination-log";
    let init = json!({"name": "init", "image": "busybox:1.36", "command": ["sh", "-c", script]});
    create(
        &node,
        "sparse",
        json!({"initContainers": [init]}),
        json!({}),
    );
    assert_eq!(run(&node, "sparse", "tail -c 7 /etc/hosts"), "sparse");
    assert!(peak_memory(&node) < before + 512);
}

#[test]
#[ignore = "full: starts a node, which takes over ten seconds"]
fn pod_files_are_private_in_directories_that_were_public() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    for name in ["data/agent", "data", "run/volumes", "run"] {
        fs::create_dir_all(node.path(name)).unwrap();
        fs::set_permissions(node.path(name), Permissions::from_mode(0o755)).unwrap();
    }
    node.up();
    node.import_busybox();
    create(&node, "pod", json!({}), json!({}));
    run(&node, "pod", "true");
    let sandbox = format!("run/pods/{}", node.field("pod/pod", "{.metadata.uid}"));
    assert!(node.path(&sandbox).join("shim.sock").exists());
    for name in ["data/agent", "run/volumes", "run/cri.sock", &sandbox] {
        assert_eq!(
            node.path(name).metadata().unwrap().mode() & 0o077,
            0,
            "{name}"
        );
    }
}

#[test]
#[ignore = "full: starts a node, which takes over ten seconds"]
fn values_of_a_pod_spec_are_not_interpreted() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    // The second sysctl is not on the allow list, and is in the pod's own namespace.
    let sysctl = |value: &str| {
        let sysctls = json!([{"name": "net.ipv4.tcp_fin_timeout", "value": value}]);
        json!({"securityContext": {"sysctls": sysctls}})
    };
    create(
        &node,
        "sysctl",
        sysctl("7+net.core.somaxconn=77"),
        json!({}),
    );
    let git = json!({"volumes": [{"name": "v", "gitRepo": {"repository": node.path("marker")}}]});
    create(&node, "git", git, json!({}));
    let home = json!({"env": [{"name": "HOME", "value": "/\nmarker:x:0:0::/:/bin/sh"}]});
    create(
        &node,
        "home",
        json!({"securityContext": {"runAsUser": 1234}}),
        home,
    );
    node.wait("the kernel refuses the whole value", |node| {
        let messages = node.field("events", "{.items[*].message}");
        messages.contains("set sysctl net.ipv4.tcp_fin_timeout")
    });
    refused(&node, "git", "gitRepo is not supported");
    assert_eq!(
        run(&node, "home", "grep -c marker /etc/passwd || true"),
        "0"
    );
}

#[test]
#[ignore = "full: starts a node, which takes over ten seconds"]
fn a_pod_in_a_user_namespace_stays_in_its_cgroup() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    create(&node, "pod", json!({"hostUsers": false}), json!({}));
    run(&node, "pod", "true");
    let uid = node.field("pod/pod", "{.metadata.uid}");
    let cgroups = cgroup::walk(node.cgroup()).into_iter();
    let own = cgroups.filter(|path| path.to_string_lossy().contains(&uid));
    let pids: String = own
        .filter_map(|it| fs::read_to_string(it.join("cgroup.procs")).ok())
        .collect();
    let mut commands = pids
        .lines()
        .filter_map(|pid| fs::read(format!("/proc/{pid}/comm")).ok());
    assert!(commands.any(|name| name == b"sleep\n"), "{pids}");
}
