//! Gangs across an upgrade from the last release, which also serves them in `v1alpha2`.

use serde_json::{Value, json};

use super::Release;
use super::inventory::processes;
use super::rolling::Builds;
use crate::harness::node::{Node, Start as _, cluster, lan};

const RELEASED: &str = include_str!("../../manifests/upgrade-gangs.yaml");
/// It uses what only `v1beta1` accepts.
const LATER: &str = "
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: later}
value: 7
---
apiVersion: scheduling.k8s.io/v1beta1
kind: PodGroup
metadata: {name: later}
spec:
  workloadRef: {workloadName: elsewhere, templateName: workers}
  schedulingPolicy: {gang: {minCount: 2}}
  disruptionMode: {all: {}}
  priorityClassName: later
";

/// Creates the group [`LATER`] with its pods, and waits until it runs.
fn add_later(server: &Node) {
    server.kubectl_with("apply --server-side -f -", LATER);
    for name in ["later-0", "later-1"] {
        let container =
            json!({"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]});
        let metadata = json!({"name": name, "labels": {"app": "later"}});
        server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
            "schedulingGroup": {"podGroupName": "later"}, "priorityClassName": "later", "containers": [container],
        }}));
    }
    server.wait_ready("pod -l app=later");
    server.kubectl("wait --for=condition=PodGroupInitiallyScheduled podgroup/later --timeout=60s");
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn get(server: &Node, version: &str, path: &str) -> Value {
    let line = format!("get --raw /apis/scheduling.k8s.io/{version}/namespaces/default/{path}");
    serde_json::from_str(&server.kubectl(&line)).unwrap()
}

/// What a version says about each PodGroup, in terms that both versions have.
fn groups(server: &Node, version: &str) -> Vec<Value> {
    let describe = |group: &Value| {
        let spec = &group["spec"];
        let (template, is_indivisible, type_) = if version == "v1beta1" {
            let is_indivisible = spec["disruptionMode"] == json!({"all": {}});
            let template = &spec["workloadRef"]["templateName"];
            (template, is_indivisible, "PodGroupInitiallyScheduled")
        } else {
            let template = &spec["podGroupTemplateRef"]["workload"]["podGroupTemplateName"];
            (
                template,
                spec["disruptionMode"] == "PodGroup",
                "PodGroupScheduled",
            )
        };
        let mut conditions = items(&group["status"]["conditions"]).iter();
        let condition = conditions.find(|condition| condition["type"] == type_);
        json!({
            "name": group["metadata"]["name"], "uid": group["metadata"]["uid"], "policy": spec["schedulingPolicy"],
            "priority": spec["priority"], "template": template, "indivisible": is_indivisible,
            "reason": condition.map(|condition| &condition["reason"]),
        })
    };
    let list = get(server, version, "podgroups");
    items(&list["items"]).iter().map(describe).collect()
}

/// The pods with their nodes and containers, and the ReplicaSets.
fn workloads(server: &Node) -> String {
    let columns = "NAME:.metadata.name,UID:.metadata.uid,NODE:.spec.nodeName,\
        ID:.status.containerStatuses[*].containerID,RESTARTS:.status.containerStatuses[*].restartCount";
    server.kubectl(&format!("get pods,replicasets -o custom-columns={columns}"))
}

/// Waits until the Deployment's controller has compared the templates again.
fn touch_deployment(server: &Node, stage: usize) {
    let patch = json!({"spec": {"revisionHistoryLimit": 20 + stage}});
    server.kubectl(&format!("patch deployment web -p {patch}"));
    server.kubectl("rollout status deployment/web --timeout=60s");
}

#[test]
#[ignore = "full: needs the last release, and restarts two machines four times"]
fn a_running_and_a_waiting_gang_survive_an_upgrade_a_rollback_and_an_upgrade() {
    let Some(lan) = lan() else { return };
    let builds = Builds::after(&Release::Last.binary());
    let nodes = cluster(&lan).servers(1).workers(1).busybox();
    let nodes = nodes.installed(&builds.path("old")).up();
    let [server, worker] = &nodes;
    server.apply(RELEASED);
    server.wait("one gang runs and the other waits", |server| {
        let groups = groups(server, "v1alpha2");
        let reasons = groups.iter().map(|group| group["reason"].as_str());
        reasons.eq([Some("Scheduled"), Some("Unschedulable")])
    });
    touch_deployment(server, 0);
    server.wait_ready("pod -l job-name=running");
    let state = || {
        let pods = (workloads(server), processes(&[server, worker]));
        (groups(server, "v1beta1"), pods)
    };
    let mut expected = state();
    let templates = |version| get(server, version, "workloads/waiting")["spec"].take();
    let released_templates = templates("v1alpha2");

    let stages = [
        ("new", "new", "old"),
        ("--rollback", "old", "old"),
        ("new", "new", "old"),
        ("--finalize", "new", "new"),
    ];
    for (stage, (command, running, installed)) in (1..).zip(stages) {
        builds.succeeds(server, &format!("{command} --timeout 3m"));
        builds.assert_all(&nodes, running, installed);
        touch_deployment(server, stage);
        assert_eq!(state(), expected, "stage {stage}");
        assert_eq!(templates("v1beta1"), released_templates);
        if stage == 1 {
            add_later(server);
            expected = state();
        }
        let served = server.kubectl("api-versions");
        assert_eq!(
            served.contains("scheduling.k8s.io/v1alpha2"),
            running == "old"
        );
        if running == "old" {
            assert_eq!(groups(server, "v1alpha2"), expected.0);
            assert_eq!(templates("v1alpha2"), released_templates);
        }
        // Each release can write what the other has stored.
        server.kubectl_with("apply --server-side -f -", LATER);
    }

    let waiting = server.field("pods -l app=waiting", "{.items[*].spec.nodeName}");
    assert_eq!(waiting, "");
    server.kubectl(&format!(
        "label node {} example.com/fast=true",
        worker.name()
    ));
    server.wait_ready("pod -l app=waiting");
    server
        .kubectl("wait --for=condition=PodGroupInitiallyScheduled podgroup/waiting --timeout=60s");
}
