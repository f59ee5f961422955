//! A machine holds only what the cluster gives it now: after its disk is cloned, its Node is deleted or a snapshot is
//! restored.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use nix::sys::signal::Signal;
use pintle_lab::Lan;
use serde_json::{Value, json};

use crate::harness::http;
use crate::harness::node::{Node, Start as _, cluster, lan, run};
use crate::joining::says;
use crate::servers::api;

const READY: &str = r#"{.status.conditions[?(@.type=="Ready")].status}"#;

fn worker(lan: &Lan, server: &Node, name: &str, number: u8) -> Node {
    let mut worker = Node::prepare_on(lan, name, number, "");
    let manifests = worker.path("manifests");
    fs::create_dir_all(&manifests).unwrap();
    worker.configure(&format!("staticPodPath: {}", manifests.display()));
    worker.join(server);
    worker.import_busybox();
    server.enter();
    worker
}

/// A web server that is ready until it has the file `/unready`, and ends at the file `/done`.
fn pod(name: &str) -> Value {
    let script = "echo up >/index.html; httpd -h /; until [ -e /done ]; do sleep 1; done";
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "restartPolicy": "OnFailure",
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "c", "image": "busybox:1.36", "command": ["sh", "-c", script],
            "readinessProbe": {
                "periodSeconds": 1, "timeoutSeconds": 10,
                "exec": {"command": ["test", "!", "-e", "/unready"]},
            },
        }],
    }})
}

fn expect(server: &Node, object: &str, path: &str, value: &str) {
    server.enter();
    server.wait_field(object, path, value);
}

fn run_pod(server: &Node, name: &str, node: &Node) {
    let mut pod = pod(name);
    pod["spec"]["nodeName"] = node.name().into();
    server.create(&pod);
    expect(server, &format!("pod/{name}"), READY, "True");
}

fn run_static_pod(server: &Node, node: &Node) {
    fs::write(
        node.path("manifests/static.json"),
        pod("static").to_string(),
    )
    .unwrap();
    expect(
        server,
        &format!("pod/static-{}", node.name()),
        READY,
        "True",
    );
}

/// Waits until the pod serves another node at an address in this /24.
fn serves_in(server: &Node, pod: &str, prefix: &str) {
    server.enter();
    server.wait(&format!("{pod} serves in {prefix}0/24"), |server| {
        let ip = server.field(pod, "{.status.podIP}");
        ip.starts_with(prefix) && http::get(SocketAddr::new(ip.parse().unwrap(), 80)).is_ok()
    });
}

/// Gives a `podCIDR` to a Node without a machine.
fn occupy(server: &Node, cidr: &str) {
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "other"},
        "spec": {"podCIDR": cidr}});
    server.create(&node);
}

#[test]
#[ignore = "full: waits for a probe and a heartbeat"]
fn of_two_machines_with_one_disk_on_different_servers_one_is_the_node() {
    let Some(lan) = lan() else { return };
    let servers = cluster(&lan).servers(2).up_all();
    let server = &servers[0];
    let original = worker(&lan, server, "worker", 11);
    let mut clone = Node::prepare_on(&lan, "clone", 12, "");
    let (from, to) = (original.path("data"), clone.path("data"));
    run(Command::new("cp").arg("-aT").arg(from).arg(to));
    run_pod(server, "web", &original);
    let path = clone.path("data/agent/cluster.json");
    let membership = fs::read_to_string(&path).unwrap();
    fs::write(path, membership.replace(&api(1), &api(2))).unwrap();
    // Writes the config file. The command has the machine's own name, which the copy does not.
    clone.agent_command(&[]);
    let start = |clone: &mut Node| {
        let mut command = clone.pintle(&["agent"]);
        command.arg("--config").arg(clone.path("config.yaml"));
        clone.launch(command);
    };
    start(&mut clone);
    let is_refused = |node: &Node| {
        let status = node.status();
        status.contains("two machines") && !status.contains("Running")
    };
    clone.wait("the clone is refused", is_refused);
    server.wait("the Event", |server| {
        let events = "events --field-selector=reason=DuplicateNode";
        server
            .field(events, "{.items[*].message}")
            .contains("at 198.18.0.12 ")
    });
    says(&original.status(), "connected, 1 pod");

    // To the cluster, this is a reboot with a new address.
    original.machine().pause(true).unwrap();
    clone.signal(Signal::SIGKILL);
    start(&mut clone);
    expect(server, "pod/web", "{.status.hostIP}", "198.18.0.12");
    original.machine().pause(false).unwrap();
    original.wait("the original gives up its pod", is_refused);
    serves_in(server, "pod/web", "10.244.2.");
}

#[test]
#[ignore = "full: two machines and a restart"]
fn a_deleted_node_returns_at_a_restart_with_its_new_pod_cidr() {
    let Some(lan) = lan() else { return };
    let [server] = cluster(&lan).servers(1).up();
    let mut worker = worker(&lan, &server, "worker", 11);
    run_pod(&server, "web", &worker);
    serves_in(&server, "pod/web", "10.244.1.");
    server.kubectl("delete node worker");
    worker.wait("it reports the deletion", |it| {
        it.status().contains("Node worker was deleted")
    });
    server.kubectl_fails("get node worker");

    occupy(&server, "10.244.1.0/24");
    worker.signal(Signal::SIGKILL);
    worker.start_command(worker.agent_command(&[]));
    serves_in(&server, "pod/web", "10.244.2.");
    worker.enter();
    let routes = run(Command::new("ip").args(["route", "show", "table", "all"]));
    assert!(!routes.contains("10.244.1."), "{routes}");
}

#[test]
#[ignore = "full: three machines and a restore"]
fn running_agents_report_the_truth_after_a_restore() {
    let Some(lan) = lan() else { return };
    let [mut server] = cluster(&lan).servers(1).up();
    let early = worker(&lan, &server, "early", 11);
    for name in ["job", "unready", "deleted"] {
        run_pod(&server, name, &early);
    }
    run_static_pod(&server, &early);
    occupy(&server, "10.244.2.0/24");
    let file = server.path("snapshot");
    run(server
        .pintle(&["snapshot", "save", "--plaintext"])
        .arg(&file));

    // After a restart the allocator reuses the podCIDR at once.
    server.kubectl("delete node/other pod/deleted");
    server.restart(Signal::SIGTERM);
    let late = worker(&lan, &server, "late", 12);
    run_static_pod(&server, &late);
    serves_in(&server, "pod/static-late", "10.244.2.");
    early.wait("it has reconnected", |it| {
        it.status().contains("connected, ")
    });
    server.try_kubectl("exec job -- touch /done");
    server.kubectl("exec unready -- touch /unready");
    server.kubectl("exec static-early -- touch /unready");
    let is_true = |server: &Node| {
        expect(server, "pod/job", "{.status.phase}", "Succeeded");
        expect(server, "pod/unready", READY, "False");
        expect(server, "pod/static-early", READY, "False");
        expect(server, "node/late", READY, "True");
    };
    is_true(&server);

    server.signal(Signal::SIGKILL);
    fs::rename(server.path("data/control-plane"), server.path("old")).unwrap();
    run(server.pintle(&["snapshot", "restore"]).arg(&file));
    server.up();
    is_true(&server);
    serves_in(&server, "pod/deleted", "10.244.1.");
    serves_in(&server, "pod/static-late", "10.244.3.");
}

#[test]
#[ignore = "full: waits for a heartbeat to time out"]
fn an_agent_leaves_a_paused_server() {
    let Some(lan) = lan() else { return };
    let servers = cluster(&lan).servers(3).up_all();
    let worker = worker(&lan, &servers[0], "worker", 11);
    servers[0].machine().pause(true).unwrap();
    worker.wait("it gives up", |it| {
        it.log().contains("did not renew the node's Lease")
    });
    servers[1].enter();
    run_pod(&servers[1], "web", &worker);
    servers[0].machine().pause(false).unwrap();
}
