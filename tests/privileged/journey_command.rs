//! `pintle journey` against a real node: the times of web.yaml and of a rollout, other users' views, and
//! what a restart makes unknown.

use std::process::{Command, Output};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::harness::node::{Node, run, text, workspace};

/// Finds the local instance's kubeconfig, as nothing else names one.
fn journey(node: &Node, line: &str) -> Command {
    let mut command = node.pintle(&["journey"]);
    command.args(line.split(' '));
    command
        .env_remove("KUBECONFIG")
        .env("HOME", node.path("home"));
    command
}

fn failure(mut command: Command) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    let said = text(&stdout) + &text(&stderr);
    assert_eq!(status.code(), Some(1), "{said}");
    said
}

/// The last report of `--follow`.
fn follow(node: &Node, object: &str) -> Value {
    let lines = run(&mut journey(
        node,
        &format!("{object} --follow --timeout 60s -o json"),
    ));
    serde_json::from_str(lines.lines().last().unwrap()).unwrap()
}

fn steps(journey: &Value) -> &[Value] {
    journey["steps"].as_array().unwrap()
}

fn assert_known_and_ordered(journey: &Value) {
    assert_eq!(journey["state"], "complete", "{journey:#}");
    assert_eq!(steps(journey).len(), 7, "{journey:#}");
    let mut before = 0.0;
    for step in steps(journey) {
        assert!(step["unknown"].is_null(), "{journey:#}");
        let last = step["lastMs"].as_f64().unwrap();
        // Only this time is a node's, and is exact only to the clock correction.
        if step["name"] == "reachable" {
            assert!(last > steps(journey)[3]["lastMs"].as_f64().unwrap());
        } else {
            assert!(last >= before, "{journey:#}");
        }
        before = last;
    }
    assert_eq!(steps(journey)[6]["done"], 3, "{journey:#}");
    for name in ["volumes", "network", "pull", "start"] {
        let mut phases = journey["phases"].as_array().unwrap().iter();
        let has_ended = phases.any(|it| it["name"] == name && it["endMs"].is_number());
        assert!(has_ended, "{name}: {journey:#}");
    }
}

#[test]
fn a_journey_is_timed_followed_and_unknown_after_a_restart() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_images();
    let manifest = workspace().join("tests/manifests/web.yaml");
    node.kubectl(&format!("apply -f {}", manifest.display()));
    let created = follow(&node, "deploy/web-api");
    assert_known_and_ordered(&created);

    node.kubectl("set env deployment/web-api VERSION=2");
    let rolled = follow(&node, "deployment web-api");
    assert_known_and_ordered(&rolled);
    assert!(rolled["started"].as_str() > created["started"].as_str());
    assert_ne!(steps(&rolled)[1]["cause"], steps(&created)[1]["cause"]);
    let shown = run(&mut journey(&node, "deploy/web-api"));
    assert!(
        shown.starts_with("deployment/web-api: complete after "),
        "{shown}"
    );
    assert!(shown.contains("template changed by kubectl-set"), "{shown}");

    obeys_rbac(&node);
    ends_with_a_failure(&node);

    node.signal(Signal::SIGTERM);
    let said = failure(journey(&node, "deploy/web-api"));
    assert!(said.contains("failed to reach the API server"), "{said}");
    node.up();
    let restarted = follow(&node, "deploy/web-api");
    assert!(restarted["started"].is_null(), "{restarted:#}");
    for step in steps(&restarted) {
        let is_unknown = step["lastMs"].is_null() && step["unknown"].is_string();
        assert!(is_unknown, "{restarted:#}");
    }
}

fn obeys_rbac(node: &Node) {
    let file = node.path("jane").display().to_string();
    run(&mut node.pintle(&["kubeconfig", "--user", "jane", "--output", &file]));
    let as_jane = || journey(node, &format!("deploy/web-api -o json --kubeconfig {file}"));
    let said = failure(as_jane());
    assert!(said.contains("User \"jane\" cannot get resource"), "{said}");

    node.kubectl("create rolebinding jane --clusterrole=view --user=jane");
    node.wait("the binding applies", |_| {
        as_jane().output().unwrap().status.success()
    });
    assert_known_and_ordered(&serde_json::from_str(&run(&mut as_jane())).unwrap());
}

fn ends_with_a_failure(node: &Node) {
    node.kubectl("run nowhere --image=busybox:1.36 --overrides={\"apiVersion\":\"v1\",\"spec\":{\"nodeSelector\":{\"a\":\"b\"}}}");
    node.kubectl("run exits --image=busybox:1.36 --restart=Never --overrides={\"apiVersion\":\"v1\",\"spec\":{\"readinessGates\":[{\"conditionType\":\"never\"}]}} --command -- false");
    let said = failure(journey(node, "pod/exits --follow --timeout 60s"));
    assert!(said.contains("exited with code 1"), "{said}");

    let shown = run(&mut journey(node, "pod/nowhere"));
    assert!(shown.contains("next: BOUND (scheduler): "), "{shown}");
    assert!(
        shown.contains("pintle why pod/nowhere -n default"),
        "{shown}"
    );
    let said = failure(journey(node, "pod/nowhere --follow --timeout 200ms"));
    assert!(said.contains("timed out waiting for pod/nowhere"), "{said}");
}
