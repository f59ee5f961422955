//! Bandwidth annotations, as kubectl's user writes them.

use std::process::Command;

use crate::harness::node::{Node, run};

fn pod(name: &str, ingress: &str) -> String {
    serde_json::json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "annotations": {"kubernetes.io/ingress-bandwidth": ingress},
        },
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main", "image": "busybox:1.36", "command": ["sleep", "1000"],
            }],
        },
    })
    .to_string()
}

#[test]
fn a_pod_has_the_bandwidth_it_asks_for_or_does_not_start() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    for (name, ingress) in [("good", "10M"), ("slow", "10"), ("odd", "10Mbit")] {
        node.create(&pod(name, ingress));
    }
    node.wait_ready("pod/good");
    let limits = || run(Command::new("tc").args(["qdisc", "show"]));
    assert!(limits().contains("qdisc tbf"), "{}", limits());
    assert!(limits().contains("rate 10Mbit"), "{}", limits());
    for (pod, words) in [
        ("slow", "resource is unreasonably small (< 1kbit)"),
        ("odd", "quantities must match the regular expression"),
    ] {
        let events = format!("events --field-selector involvedObject.name={pod}");
        let words = format!("reading pod bandwidth annotations: {words}");
        node.wait(&words, |node| {
            let messages = node.field(&events, "{.items[*].message}");
            messages.contains(&words) && messages.contains("Failed to create pod sandbox")
        });
        let phase = node.field(&format!("pod/{pod}"), "{.status.phase}");
        assert_eq!(phase, "Pending");
    }
    node.take_down();
}
