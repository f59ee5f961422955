//! The node's own admission of pods that bypass the scheduler.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::node::Node;

/// Creates a pod on the node, with more fields of its spec and of its container.
fn create(node: &Node, name: &str, mut spec: Value, mut container: Value) {
    container["name"] = "main".into();
    container["image"] = "busybox:1.36".into();
    container["command"] = json!(["sleep", "600"]);
    spec["nodeName"] = node.name().into();
    spec["terminationGracePeriodSeconds"] = 1.into();
    spec["containers"] = json!([container]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    node.create(&pod);
}

fn wait_for(node: &Node, name: &str, status: &str) {
    node.wait(&format!("{name} is {status}"), |node| {
        node.field(&format!("pod/{name}"), "{.status.phase}/{.status.reason}") == status
    });
}

#[test]
fn a_critical_pod_preempts_the_smallest_pod_that_is_enough() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    let path = "{.status.allocatable.cpu}";
    let cpus = node.field(&format!("node/{}", node.name()), path);
    let total: i64 = match cpus.strip_suffix('m') {
        Some(millis) => millis.parse().unwrap(),
        None => cpus.parse::<i64>().unwrap() * 1000,
    };
    let share = |percent: i64| json!({"resources": {"requests": {"cpu": format!("{}m", total * percent / 100)}}});
    for (name, percent) in [("large", 60), ("small", 30), ("idle", 0)] {
        create(&node, name, json!({}), share(percent));
        wait_for(&node, name, "Running/");
    }
    let critical = json!({"priorityClassName": "system-node-critical"});
    create(&node, "too-large", critical.clone(), share(101));
    create(&node, "critical", critical, share(30));
    wait_for(&node, "too-large", "Failed/OutOfcpu");
    wait_for(&node, "critical", "Running/");
    let status =
        |name: &str| node.field(&format!("pod/{name}"), "{.status.phase}/{.status.reason}");
    assert_eq!(
        ["large", "small", "idle"].map(status),
        ["Running/", "Failed/Preempting", "Running/"]
    );
}

#[test]
fn the_node_rejects_pods_that_do_not_fit_and_keeps_those_that_run() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    let name = node.name().to_owned();
    node.kubectl(&format!("label node {name} disk=ssd"));
    let port = json!({"ports": [{"containerPort": 80, "hostPort": 8080}]});
    let selector = json!({"nodeSelector": {"disk": "ssd"}});
    create(&node, "first", selector.clone(), port.clone());
    wait_for(&node, "first", "Running/");

    let huge = json!({"resources": {"requests": {"cpu": "4096"}}});
    create(&node, "big", json!({}), huge);
    create(&node, "port", json!({}), port.clone());
    let windows = json!({"os": {"name": "windows"}});
    create(&node, "windows", windows, json!({}));
    wait_for(&node, "big", "Failed/OutOfcpu");
    wait_for(&node, "port", "Failed/NodePorts");
    wait_for(&node, "windows", "Failed/PodOSNotSupported");
    let why =
        "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
    assert_eq!(
        node.field("pod/port", "{.status.message}{.status.containerStatuses}"),
        format!("Pod was rejected: {why}")
    );
    node.wait("an Event", |node| {
        let events = "events --field-selector reason=NodePorts";
        node.field(events, "{.items[*].message}") == why
    });

    // A running pod is not checked again, and still holds its port after a restart.
    node.kubectl(&format!("label node {name} disk-"));
    let path = format!("/api/v1/nodes/{name}");
    let mut object: Value =
        serde_json::from_str(&node.kubectl(&format!("get --raw {path}"))).unwrap();
    object["metadata"]["resourceVersion"] = Value::Null;
    object["status"]["capacity"]["example.com/gpu"] = "1".into();
    node.kubectl_with(
        &format!("replace --raw {path}/status -f -"),
        &object.to_string(),
    );
    node.restart(Signal::SIGKILL);
    create(&node, "label", selector, json!({}));
    create(&node, "again", json!({}), port.clone());
    node.wait("the extended resource is allocatable", |node| {
        node.field(&format!("node/{name}"), "{.status.allocatable}")
            .contains("example.com/gpu")
    });
    let gpus = json!({"resources": {"limits": {"example.com/gpu": "2"}}});
    create(&node, "gpus", json!({}), gpus);
    wait_for(&node, "gpus", "Failed/OutOfexample.com/gpu");
    wait_for(&node, "label", "Failed/NodeAffinity");
    wait_for(&node, "again", "Failed/NodePorts");
    wait_for(&node, "first", "Running/");

    // Neither deleted nor failed pods hold one.
    node.kubectl("delete pod first big");
    create(&node, "last", json!({}), port);
    wait_for(&node, "last", "Running/");
    wait_for(&node, "port", "Failed/NodePorts");
}
