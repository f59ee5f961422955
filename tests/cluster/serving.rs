//! A server that cannot serve says so, and its fault costs no other machine's node.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use pintle_lab::Lan;

use crate::drama::all_vote;
use crate::harness::node::{Node, Start as _, cluster, lan, text};
use crate::restarts::reports;
use crate::servers::endpoints;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Servers, of which the first has its own disk, and a worker with a session there.
fn start(lan: &Lan, count: u8, config: &str) -> (Vec<Node>, Node) {
    let nodes = cluster(lan).servers(count).worker("worker", 11);
    let nodes = nodes.only("server1", |it| it.machine.disk().use_ext4(300).unwrap());
    let mut servers = nodes.server_config(config).up_all();
    let worker = servers.pop().unwrap();
    worker.enter();
    assert!(has_worker(&servers[0]));
    (servers, worker)
}

fn has_worker(server: &Node) -> bool {
    let status = server.status();
    status
        .lines()
        .any(|line| line.contains("node sessions") && line.contains("worker"))
}

/// Waits until both `/readyz` and `pintle status` respond, and say so.
fn wait_ready(server: &Node, is_ready: bool) {
    server.enter();
    server.wait_up_to(TIMEOUT, &format!("ready is {is_ready}"), |server| {
        let readyz = server.try_kubectl("get --raw /readyz --request-timeout=5s");
        let status = server.pintle(&["status"]).output().unwrap();
        if is_ready {
            return readyz.status.success() && status.status.success();
        }
        text(&readyz.stderr).contains("[-]store failed")
            && !status.status.success()
            && text(&status.stdout).contains("node sessions")
    });
}

/// Fills the disk, and writes until the store runs out of preallocated space.
fn fill(server: &Node) {
    let large = serde_json::json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"generateName": "large-"}, "data": {"x": "x".repeat(900_000)},
    });
    server.enter();
    server.kubectl("create configmap small");
    server.machine().disk().fill().unwrap();
    server.wait_up_to(TIMEOUT, "the disk is full", |server| {
        let created = server.kubectl_stdin("create --validate=false -f -", &large.to_string());
        text(&created.stderr).contains("space")
    });
}

fn assert_worker_was_never_lost(server: &Node) {
    server.enter();
    let heartbeat = || server.field("lease/worker -n kube-node-lease", "{.spec.renewTime}");
    let before = heartbeat();
    server.wait("a heartbeat", |_| heartbeat() > before);
    let lost = server.kubectl("get events -A --field-selector reason=NodeNotReady");
    assert!(!lost.contains("worker"), "{lost}");
}

/// Applies a fault to the first of three servers with `true`, and ends it with `false`.
fn fails_over(fault: impl Fn(&Lan, &Node, bool)) {
    let Some(lan) = lan() else { return };
    let (servers, _worker) = start(&lan, 3, "");
    all_vote(&servers);
    let (faulty, healthy) = (&servers[0], &servers[1]);
    healthy.wait("three endpoints", |it| endpoints(it).len() == 3);

    fault(&lan, faulty, true);
    wait_ready(faulty, false);
    healthy.wait_up_to(TIMEOUT, "the server leaves the Service", |it| {
        endpoints(it) == ["198.18.0.2", "198.18.0.3"]
    });
    healthy.wait("the worker moves", |_| servers[1..].iter().any(has_worker));
    wait_ready(healthy, true);

    fault(&lan, faulty, false);
    wait_ready(faulty, true);
    healthy.wait("the server is back", |it| endpoints(it).len() == 3);
    assert_worker_was_never_lost(healthy);
}

#[test]
#[ignore = "full: fills a disk"]
fn a_full_server_hands_over_its_nodes_and_serves_reads_and_deletes() {
    fails_over(|_, server, is_on| {
        if is_on {
            return fill(server);
        }
        server.enter();
        server.kubectl("delete configmap small");
        server.machine().disk().free().unwrap();
    });
}

#[test]
#[ignore = "full: waits for a registration to expire"]
fn a_stalled_server_hands_over_its_nodes() {
    fails_over(|_, server, is_on| server.machine().disk().stall(is_on).unwrap());
}

#[test]
#[ignore = "full: waits for a registration to expire"]
fn an_isolated_server_hands_over_its_nodes_and_is_healthy_without_them() {
    fails_over(|lan, _, is_on| {
        if is_on {
            lan.partition(&["server1"], &["server2", "server3"])
                .unwrap();
        } else {
            lan.heal().unwrap();
        }
    });
}

#[test]
#[ignore = "full: outlasts the grace period three times"]
fn the_only_server_counts_none_of_its_faults_against_a_node() {
    const GRACE: Duration = Duration::from_secs(40);
    let Some(lan) = lan() else { return };
    let config = format!("nodeMonitorGracePeriod: {}s", GRACE.as_secs());
    let (servers, _worker) = start(&lan, 1, &config);
    let (server, disk) = (&servers[0], servers[0].machine().disk());
    let recovers = || {
        wait_ready(server, true);
        assert_worker_was_never_lost(server);
    };

    kill(server.pid(), Signal::SIGSTOP).unwrap();
    std::thread::sleep(GRACE);
    kill(server.pid(), Signal::SIGCONT).unwrap();
    recovers();

    disk.stall(true).unwrap();
    std::thread::sleep(GRACE);
    wait_ready(server, false);
    disk.stall(false).unwrap();
    recovers();

    fill(server);
    std::thread::sleep(GRACE);
    wait_ready(server, false);
    assert!(has_worker(server));
    disk.free().unwrap();
    recovers();
}

#[test]
#[ignore = "full: waits for the detection of a stalled disk"]
fn a_disk_that_stalls_under_restarting_pods_leaves_status_readyz_and_dns_responsive() {
    let Some(lan) = lan() else { return };
    let (servers, _worker) = start(&lan, 1, "");
    let (server, out) = (&servers[0], servers[0].path("out"));
    server.enter();
    server.import_busybox();
    let resolve = "while sleep 1; do nslookup -type=a kubernetes.default.svc.cluster.local >/dev/null 2>&1 && touch /out/resolved; done";
    // Each exit makes the agent write, so there is one for each of its threads.
    let threads = std::thread::available_parallelism().unwrap().get();
    let exits = vec!["until [ -e /out/exit ]; do sleep 1; done"; threads.min(16)];
    for script in exits.into_iter().chain([resolve]) {
        let pod = serde_json::json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "pod-"},
            "spec": {
                "nodeName": "server1",
                "volumes": [{"name": "out", "hostPath": {"path": out, "type": "DirectoryOrCreate"}}],
                "containers": [{
                    "name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script],
                    "volumeMounts": [{"name": "out", "mountPath": "/out"}],
                }],
            },
        });
        let created = server.kubectl_stdin("create -f -", &pod.to_string());
        assert!(created.status.success(), "{created:?}");
    }
    server.kubectl("wait --for=condition=Ready pods --all");
    let resolves = || {
        server.wait("a DNS response", |_| {
            std::fs::remove_file(out.join("resolved")).is_ok()
        });
    };

    server.machine().disk().stall(true).unwrap();
    std::fs::write(out.join("exit"), "").unwrap();
    wait_ready(server, false);
    reports(server, "a write to the data directory takes more than");
    // The first response may be older than the stall.
    resolves();
    resolves();
    server.machine().disk().stall(false).unwrap();
    wait_ready(server, true);
}

#[test]
#[ignore = "full: outlasts the bound on staleness"]
fn a_server_that_was_paused_serves_nothing_from_its_old_cache() {
    const CACHED: &str = "get --raw /api/v1/namespaces?resourceVersion=0";
    let Some(lan) = lan() else { return };
    let (servers, _worker) = start(&lan, 3, "");
    all_vote(&servers);
    let paused = &servers[0];
    paused.enter();
    kill(paused.pid(), Signal::SIGSTOP).unwrap();
    // Prolongs the moment between waking up and catching up.
    lan.partition(&["server1"], &["server2", "server3"])
        .unwrap();
    std::thread::sleep(Duration::from_secs(9));
    kill(paused.pid(), Signal::SIGCONT).unwrap();
    assert!(paused.kubectl_fails(CACHED).contains("unavailable"));
    lan.heal().unwrap();
    wait_ready(paused, true);
    paused.kubectl(CACHED);
}
