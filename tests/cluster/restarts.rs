//! Machines that restart without their quorum, flags, host name or address, or with a wrong clock.

use std::process::Command;

use nix::sys::signal::Signal;
use pintle_lab::SHARED_DISK;
use serde_json::{Value, json};

use crate::harness::node::{Node, Start as _, cluster, lan, pintle_binary, run};
use crate::joining::says;
use crate::servers::{endpoints, id_of, refused};

const YEAR: i64 = 365 * 24 * 60 * 60;

/// `pintle up` or `pintle agent` without the harness's name and address.
fn bare(node: &Node, words: &str) -> Command {
    let words: Vec<_> = words.split(' ').collect();
    node.machine()
        .pintle(&pintle_binary())
        .daemon(&words, SHARED_DISK)
        .unwrap()
}

/// The failed checks of `pintle status`, if it responds.
fn failures(node: &Node) -> Option<String> {
    let out = node.pintle(&["status", "-o", "json"]).output().unwrap();
    let status: Value = serde_json::from_slice(&out.stdout).ok()?;
    let checks = status["checks"].as_array()?.iter();
    Some(
        checks
            .filter(|it| it["health"] == "failed")
            .map(Value::to_string)
            .collect(),
    )
}

pub(crate) fn reports(node: &Node, cause: &str) {
    node.wait(cause, |node| {
        failures(node).is_some_and(|it| it.contains(cause))
    });
}

pub(crate) fn recovers(server: &Node) {
    server.enter();
    server.wait("a healthy server", |server| {
        failures(server).is_some_and(|it| it.is_empty())
            && server.try_kubectl("get nodes").status.success()
    });
}

fn ip(node: &Node, line: &str) {
    node.machine().netns().ip(line).unwrap();
}

#[test]
#[ignore = "full: waits for a container's restart"]
fn a_server_without_quorum_runs_its_node() {
    let Some(lan) = lan() else { return };
    let [mut first, mut second] = cluster(&lan).servers(2).up();
    first.enter();
    first.import_busybox();
    let out = first.path("out");
    let script = "until nslookup -type=a kubernetes.default.svc.cluster.local | grep -q '10.96.0.1$'; do sleep 1; done; \
        touch /out/resolved; while [ -e /out/resolved ]; do sleep 1; done";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"},
        "spec": {
            "nodeName": "server1",
            "volumes": [{"name": "out", "hostPath": {"path": out, "type": "DirectoryOrCreate"}}],
            "containers": [{
                "name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script],
                "volumeMounts": [{"name": "out", "mountPath": "/out"}],
            }],
        },
    });
    first.create(&pod);
    let resolved = out.join("resolved");
    first.wait("DNS", |_| resolved.exists());

    second.signal(Signal::SIGKILL);
    first.signal(Signal::SIGKILL);
    first.launch(first.up_command());
    reports(&first, "198.18.0.2:2380");
    says(
        &refused(first.pintle(&["token", "list"])),
        "waiting for quorum",
    );
    says(
        &first.kubectl_fails("get --raw /readyz"),
        "waiting for its quorum",
    );
    assert_eq!(first.kubectl("get --raw /livez").trim(), "ok");
    std::fs::remove_file(&resolved).unwrap();
    first.wait("DNS in the restarted container", |_| resolved.exists());

    first.signal(Signal::SIGTERM);
    assert!(!first.log().contains("did not stop"));
    first.launch(first.up_command());
    reports(&first, "waiting for quorum");
    second.up();
    recovers(&first);
}

#[test]
#[ignore = "full: restarts one of three servers many times"]
fn a_server_keeps_its_address_or_moves_with_the_cluster() {
    let Some(lan) = lan() else { return };
    let [first, _second, mut third] = cluster(&lan).servers(3).up();
    let id = id_of(&first, 3);
    third.signal(Signal::SIGTERM);
    for (words, cause) in [
        ("up --bind 127.0.0.1", "cannot reach this one"),
        ("up --reconfigure", "cannot reach this one"),
        ("up --port 7443", "all servers use port 6443"),
    ] {
        says(&refused(bare(&third, words)), cause);
    }
    let copy = Node::prepare_server(&lan, 4, "");
    run(Command::new("cp")
        .arg("-aT")
        .args([third.path("data"), copy.path("data")]));
    third.start_command(bare(&third, "up"));
    says(
        &refused(bare(&copy, "up --bind 198.18.0.4")),
        "is a copy of member",
    );
    assert_eq!(id_of(&first, 3), id);

    // A typo, and its correction.
    third.signal(Signal::SIGTERM);
    third.launch(bare(&third, "up --raft-advertise 198.18.0.99"));
    first.wait("the wrong address", |first| id_of(first, 99) == id);
    reports(&third, "can reach 198.18.0.99:2380");
    third.signal(Signal::SIGKILL);
    third.start_command(bare(&third, "up --raft-advertise 198.18.0.3"));

    third.signal(Signal::SIGTERM);
    ip(
        &third,
        "address del 198.18.0.3/24 dev up0\naddress add 198.18.0.33/24 dev up0",
    );
    third.start_command(bare(&third, "up --bind 198.18.0.33"));
    first.wait("the new address", |first| {
        id_of(first, 33) == id && endpoints(first) == ["198.18.0.1", "198.18.0.2", "198.18.0.33"]
    });
}

#[test]
#[ignore = "full: a server and its copy, which start four times"]
fn a_copy_of_the_only_server_is_refused_or_its_backups_are_noticed() {
    let Some(lan) = lan() else { return };
    let files = tempfile::tempdir().unwrap();
    let (key, destination) = (files.path().join("key"), files.path().join("backups"));
    std::fs::create_dir(&destination).unwrap();
    run(Command::new(pintle_binary())
        .args(["backup", "keygen"])
        .arg(&key));
    let config = format!(
        "backup: {}\n",
        json!({"destination": destination, "keyFile": key})
    );
    let mut copy = Node::prepare_server(&lan, 2, &config);
    let mut original = Node::prepare_server(&lan, 1, &config);
    original.up();
    run(&mut original.pintle(&["backup", "now"]));
    original.signal(Signal::SIGKILL);
    run(Command::new("cp")
        .arg("-aT")
        .args([original.path("data"), copy.path("data")]));
    original.up();
    let start = |copy: &Node| {
        let pintle = copy.machine().pintle(&pintle_binary());
        pintle
            .daemon(
                &["up", "--bind", "198.18.0.2"],
                &format!("{SHARED_DISK}\n{config}"),
            )
            .unwrap()
    };
    says(
        &refused(start(&copy)),
        "is a copy of member 1, which is running at 198.18.0.1:6443",
    );

    lan.partition(&["server1"], &["server2"]).unwrap();
    copy.start_command(start(&copy));
    run(&mut copy.pintle(&["backup", "now"]));
    original.wait_status("this cluster has not saved the newest backup");
    copy.signal(Signal::SIGTERM);
    run(&mut original.pintle(&["backup", "now"]));
    assert!(!original.status().contains("has not saved"));
    original.wait_status("the other series original");
}

#[test]
fn a_server_keeps_its_name_and_role() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    for (host, words) in [("Box-1", "up --pod-cidr 10.200.0.0/16"), ("box-2", "up")] {
        node.machine_mut().set_hostname(host);
        node.start_command(bare(&node, words));
        let found = node.field(
            "nodes",
            "{.items[*].metadata.name}/{.items[*].spec.podCIDR}",
        );
        assert_eq!(found, "box-1/10.200.0.0/24");
        node.signal(Signal::SIGKILL);
    }
    says(
        &refused(bare(&node, "up --node-name box-2")),
        "kubectl drain box-1",
    );
    says(&refused(bare(&node, "agent")), "already a server");
    std::fs::rename(node.path("data/control-plane"), node.path("unmounted")).unwrap();
    node.launch(bare(&node, "up"));
    reports(&node, "control-plane/ is missing");
}

#[test]
fn a_stored_address_may_come_late() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(1).worker("agent", 2);
    let [mut server, mut agent] = nodes.worker_config("nodeIp: 198.18.0.2").up();
    for (node, verb, address) in [
        (&mut agent, "agent", "198.18.0.2"),
        (&mut server, "up", "198.18.0.1"),
    ] {
        ip(node, &format!("address del {address}/24 dev up0"));
        reports(node, &format!("{address}: no interface"));
        node.signal(Signal::SIGKILL);
        node.launch(bare(node, verb));
        reports(node, "waiting for --");
        ip(node, &format!("address add {address}/24 dev up0"));
        node.wait("no failure", |node| {
            failures(node).is_some_and(|it| it.is_empty())
        });
    }
}

#[test]
#[ignore = "full: waits for several checks of the certificates"]
fn a_cluster_outlives_a_wrong_clock_at_its_first_start() {
    for offset in [2 * YEAR, -20 * YEAR] {
        let Some(mut node) = Node::prepare("") else {
            return;
        };
        if !pintle_needs::programs(&["faketime"]) {
            return;
        }
        node.machine_mut().set_clock(offset).unwrap();
        node.up();
        says(&node.kubectl_fails("get nodes"), "x509");
        node.machine_mut().set_clock(0).unwrap();
        recovers(&node);
        for offset in [offset, 0] {
            node.signal(Signal::SIGKILL);
            node.machine_mut().set_clock(offset).unwrap();
            node.up();
        }
        node.kubectl("get nodes");
    }
}

#[test]
#[ignore = "full: waits for several checks of the certificates"]
fn a_server_reports_a_clock_that_disagrees_with_the_others() {
    let Some(lan) = lan() else { return };
    if !pintle_needs::programs(&["faketime"]) {
        return;
    }
    let [first, _second, mut third] = cluster(&lan).servers(3).up();
    third.signal(Signal::SIGKILL);
    third.machine_mut().set_clock(-20 * YEAR).unwrap();
    third.launch(third.up_command());
    reports(&third, "clocks disagree");
    third.machine_mut().set_clock(0).unwrap();
    recovers(&third);
    third.machine_mut().set_clock(2 * YEAR).unwrap();
    reports(&third, "clock disagrees");
    recovers(&first);
    third.machine_mut().set_clock(0).unwrap();
    recovers(&third);
}
