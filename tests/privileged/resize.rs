//! In-place resize: the node's admission, the status and restarts. tests/vm/resize.sh checks the cgroups.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::node::{Node, text};

/// A pod that shows its CPU request in `/info/cpu`, and restarts for a change of memory.
fn create(node: &Node, name: &str, milli_cpu: u32) {
    let field = json!({"containerName": "main", "resource": "requests.cpu", "divisor": "1m"});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "info", "downwardAPI": {"items": [{"path": "cpu", "resourceFieldRef": field}]}}],
            "containers": [{
                "name": "main", "image": "busybox:1.36", "command": ["sleep", "600"],
                "resources": {"requests": {"cpu": format!("{milli_cpu}m"), "memory": "16Mi"}},
                "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}],
                "volumeMounts": [{"name": "info", "mountPath": "/info"}],
            }],
        },
    });
    node.apply(&pod);
}

/// Returns kubectl's error, if any. Older versions of it have no `--subresource=resize`.
fn resize(node: &Node, name: &str, resource: &str, amount: &str) -> String {
    let path = format!("/api/v1/namespaces/default/pods/{name}/resize");
    let mut pod: Value = serde_json::from_str(&node.kubectl(&format!("get --raw {path}"))).unwrap();
    pod["metadata"]["resourceVersion"] = Value::Null;
    pod["spec"]["containers"][0]["resources"]["requests"][resource] = amount.into();
    let out = node.kubectl_stdin(&format!("replace --raw {path} -f -"), &pod.to_string());
    text(&out.stderr)
}

/// Waits for `GENERATION/CPU/MEMORY/RESTARTS/PENDING` of a running container with no resize in progress.
fn wait_for(node: &Node, name: &str, expected: &str) {
    let path = concat!(
        "{.status.phase}/{.status.observedGeneration}/",
        "{.status.containerStatuses[0].resources.requests.cpu}/",
        "{.status.containerStatuses[0].resources.requests.memory}/",
        "{.status.containerStatuses[0].restartCount}/",
        r#"{.status.conditions[?(@.type=="PodResizePending")].reason}"#,
        r#"{.status.conditions[?(@.type=="PodResizeInProgress")].type}"#,
    );
    node.wait(&format!("{name} is {expected}"), |node| {
        node.field(&format!("pod/{name}"), path) == format!("Running/{expected}")
    });
}

#[test]
fn a_resize_waits_for_capacity_across_a_restart_and_then_takes_effect() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    let cpus = node.field(
        &format!("node/{}", node.name()),
        "{.status.allocatable.cpu}",
    );
    let all = cpus.parse::<u32>().unwrap() * 1000;
    create(&node, "app", 100);
    create(&node, "big", all - 300);
    wait_for(&node, "app", "1/100m/16Mi/0/");
    let big = format!("{}m", all - 300);
    wait_for(&node, "big", &format!("1/{big}/16Mi/0/"));

    let refusal = resize(&node, "app", "cpu", &format!("{}m", all + 1));
    assert!(
        refusal.contains("node didn't have enough allocatable resources: cpu"),
        "{refusal}"
    );
    assert_eq!(resize(&node, "app", "cpu", "200m"), "");
    wait_for(&node, "app", "2/200m/16Mi/0/");
    assert_eq!(resize(&node, "app", "cpu", "600m"), "");
    wait_for(&node, "app", "3/200m/16Mi/0/Deferred");

    // The scheduler leaves the free 100m to the deferred resize, and a new agent does not grant it.
    create(&node, "late", 100);
    node.wait("late is unschedulable", |node| {
        (node.field("pod/late", "{.status.conditions[*].message}")).contains("Insufficient cpu")
    });
    node.restart(Signal::SIGKILL);
    assert_eq!(resize(&node, "app", "cpu", "750m"), "");
    wait_for(&node, "app", "4/200m/16Mi/0/Deferred");
    assert_eq!(node.kubectl("exec app -- cat /info/cpu"), "200");

    assert_eq!(resize(&node, "big", "cpu", "100m"), "");
    wait_for(&node, "app", "4/750m/16Mi/0/");
    wait_for(&node, "late", "1/100m/16Mi/0/");
    node.wait("the volume shows the new request", |node| {
        node.kubectl("exec app -- cat /info/cpu") == "750"
    });
    assert_eq!(resize(&node, "app", "memory", "32Mi"), "");
    wait_for(&node, "app", "5/750m/32Mi/1/");
    node.wait("the Events", |node| {
        let events = "events --field-selector involvedObject.name=app";
        let reasons = node.field(events, "{.items[*].reason}");
        let expected = ["ResizeDeferred", "ResizeStarted", "ResizeCompleted"];
        expected.iter().all(|it| reasons.contains(it))
    });
}
