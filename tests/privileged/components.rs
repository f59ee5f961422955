//! A panic in any component of a live node: it restarts, or the process exits with an error. Pods notice neither.

use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use serde_json::Value;

use crate::harness::node::{Node, text};

fn status(node: &Node) -> Value {
    let output = node.pintle(&["status", "-o", "json"]).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

/// The IDs of the components with this policy. A controller comes before the component that starts them all.
fn components(node: &Node, policy: &str) -> Vec<String> {
    let status = status(node);
    let all = status["components"].as_array().unwrap().iter().rev();
    let matching = all.filter(|it| it["policy"] == policy);
    matching
        .map(|it| it["id"].as_str().unwrap().to_owned())
        .collect()
}

fn inject_panic(node: &Node, id: &str) {
    let output = node.pintle(&["inject-panic", id]).output().unwrap();
    // The admin socket may not live to respond.
    assert!(
        output.status.success() || id == "node/admin-socket",
        "{id}: {output:?}"
    );
    let quoted = format!("{id:?}");
    node.wait(&format!("{id} panics"), |node| {
        let is_panic = |it: &str| it.contains(&quoted) && it.contains("the component panicked");
        node.log().lines().any(is_panic)
    });
}

/// Creates a Deployment and a Service, and reaches them by name from the client pod.
fn deploy(node: &Node, name: &str) {
    node.kubectl(&format!("create deployment {name} --image=nginx:1.27"));
    node.kubectl(&format!("expose deployment {name} --port=80"));
    reach(node, name);
}

fn reach(node: &Node, service: &str) {
    node.wait(&format!("{service} responds"), |node| {
        let request = format!("exec client -- timeout 10 wget -qO- http://{service}");
        node.try_kubectl(&request).status.success()
    });
}

fn containers(node: &Node) -> Vec<String> {
    let path = "{.items[*].status.containerStatuses[*]['containerID','restartCount']}";
    node.fields("pods -l app!=after", path)
}

#[test]
fn every_component_survives_a_panic_or_ends_the_process() {
    let Some(mut node) = Node::start_with("kubeletPort: 10250\netcdListen: 127.0.0.1:2379") else {
        return;
    };
    node.import(&["nginx-1.27", "busybox-1.36"]);
    deploy_client(&node);
    deploy(&node, "before");
    node.kubectl("wait --for=condition=Ready pods --all");
    let before = containers(&node);
    assert_eq!(before.len(), 4, "{before:?}");

    let restarting = components(&node, "restart");
    for id in [
        "node/kubelet-port",
        "node/pod-network",
        "server/addons",
        "server/backups",
        "server/certificate-renewal",
        "server/controllers/deployment",
        "server/scheduler",
        "server/session-fan-out",
    ] {
        assert!(restarting.iter().any(|it| it == id), "{id}: {restarting:?}");
    }
    for id in &restarting {
        inject_panic(&node, id);
    }
    deploy(&node, "after");
    reach(&node, "before");
    node.kubectl("delete deployment after");
    node.wait("the deleted pod is gone", |node| {
        node.kubectl("get pods -l app=after -o name")
            .trim()
            .is_empty()
    });
    node.kubectl("logs client");
    let backup = node.pintle(&["backup", "now"]).output().unwrap();
    assert!(backup.status.success(), "{backup:?}");
    node.wait("no check fails", |node| {
        node.pintle(&["status"]).output().unwrap().status.success()
    });
    for (page, id) in [
        ("", "server/scheduler"),
        ("/api/v1/nodes/node1/proxy", "node/pod-network"),
    ] {
        let metrics = node.kubectl(&format!("get --raw {page}/metrics"));
        for name in ["failures_total", "healthy"] {
            let series = format!("pintle_component_{name}{{component=\"{id}\"}} 1\n");
            assert!(metrics.contains(&series), "{series}");
        }
    }

    for id in components(&node, "exit") {
        inject_panic(&node, &id);
        node.wait(&format!("the panic of {id} ends the process"), |node| {
            let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT | WaitPidFlag::WNOHANG;
            matches!(
                waitid(Id::Pid(node.pid()), flags),
                Ok(WaitStatus::Exited(_, 1))
            )
        });
        node.signal(nix::sys::signal::Signal::SIGKILL);
        let cause = format!("component {id} panicked: injected fault");
        assert!(node.log().contains(&cause), "{cause}");
        node.up();
    }
    reach(&node, "before");
    assert_eq!(containers(&node), before);
    let unknown = node
        .pintle(&["inject-panic", "server/none"])
        .output()
        .unwrap();
    assert!(text(&unknown.stderr).contains("no component \"server/none\" is running"));
}

fn deploy_client(node: &Node) {
    node.retry_kubectl("run client --image=busybox:1.36 -- sleep 3600");
}
