//! A node protects itself and its other pods from those that take too much.

use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::harness::http::Steady;
use crate::harness::node::Node;
use crate::life_cycle::start_web;

/// A pod that runs a shell script and then sleeps.
pub fn pod(name: &str, script: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"containers": [{
            "name": "app", "image": "busybox:1.36",
            "command": ["sh", "-c", format!("{script}; sleep 900 & wait")],
        }]},
    })
}

/// Fills the disk. On a small one, the volumes' reserve can fail a write before the threshold is met.
pub const FILL: &str = "while :; do cat /dev/zero >>/a; sleep 0.2; done";

/// The reason of a pod's `DisruptionTarget` condition.
pub const TARGET: &str = r#"{.status.conditions[?(@.type=="DisruptionTarget")].reason}"#;

/// Waits until the pod is evicted and returns the message.
fn evicted(node: &Node, name: &str) -> String {
    let pod = format!("pod/{name}");
    node.wait_field(&pod, "{.status.phase}/{.status.reason}", "Failed/Evicted");
    node.field(&pod, "{.status.message}")
}

#[test]
fn pods_that_exceed_a_storage_limit_or_fill_the_disk_are_evicted_while_others_serve() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    let mut files = getrlimit(Resource::Nofile);
    files.current = Some(1024);
    setrlimit(Resource::Nofile, files).expect("a lower limit");
    node.machine().disk().use_tmpfs(512).unwrap();
    node.up();
    let client = Steady::start(start_web(&node));

    let write = |path| format!("head -c 3000000 /dev/zero >{path}");
    let mut volume = pod("volume", &write("/v/a"));
    volume["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]);
    volume["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    node.apply(&volume);
    for (name, limit, path) in [
        ("layer", "1Mi", "/a"),
        ("hosts", "1Mi", "/etc/hosts"),
        ("modest", "4Mi", "/a"),
    ] {
        let mut pod = pod(name, &format!("ulimit -n; {}", write(path)));
        pod["spec"]["containers"][0]["resources"] = json!({"limits": {"ephemeral-storage": limit}});
        if name == "modest" {
            // It would exceed its limit if its claim counted.
            let script = format!("ulimit -n; {}; {}; sleep 900", write("/a"), write("/v/a"));
            let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Mi"}}});
            let spec = &mut pod["spec"];
            spec["volumes"] =
                json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]);
            spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
            spec["containers"][0]["command"][2] = script.into();
        }
        node.apply(&pod);
    }
    assert_eq!(
        evicted(&node, "volume"),
        "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\"."
    );
    assert_eq!(
        evicted(&node, "layer"),
        "Pod ephemeral local storage usage exceeds the total limit of containers 1Mi."
    );
    assert_eq!(evicted(&node, "hosts"), evicted(&node, "layer"));
    assert_eq!(node.field("pod/layer", TARGET), "");
    let files_of_pod: u64 = node.kubectl("logs modest").trim().parse().unwrap();
    assert!(files_of_pod >= files.maximum.unwrap_or(u64::MAX).min(1 << 20));

    node.apply(&pod("filler", FILL).to_string());
    let message = evicted(&node, "filler");
    let low = "The node was low on resource: ephemeral-storage. Threshold quantity: 64Mi, ";
    assert!(message.starts_with(low), "{message}");
    assert!(message.contains("Container app was using "), "{message}");
    assert_eq!(node.field("pod/filler", TARGET), "TerminationByKubelet");
    let metrics = node.kubectl("get --raw /api/v1/nodes/node1/proxy/metrics");
    let sample = "kubelet_evictions{eviction_signal=\"ephemeralpodfs.limit\"} 2\n";
    assert!(
        metrics.contains(sample) && metrics.contains("fs.available\"} 1\n"),
        "{metrics}"
    );
    node.wait("the taint and the Events", |node| {
        let reasons = node.fields("events", "{.items[*].reason}");
        let taints = node.field("node/node1", "{.spec.taints[*].key}");
        let has = |reason: &str| reasons.iter().any(|it| it == reason);
        taints == "node.kubernetes.io/disk-pressure"
            && has("Evicted")
            && has("EvictionThresholdMet")
            && node.fields(
                "events",
                "{.items[*].metadata.annotations.offending_containers}",
            ) == ["app"]
    });
    let mut late = pod("late", "true");
    late["spec"]["nodeName"] = "node1".into();
    node.apply(&late);
    assert_eq!(
        evicted(&node, "late"),
        "Pod was rejected: The node had condition: [DiskPressure]."
    );

    let running = "pods --field-selector=status.phase=Running";
    let running = node.fields(running, "{.items[*].metadata.name}");
    assert_eq!(running.len(), 4, "web-api and modest: {running:?}");
    assert_eq!(client.stop().errors, [""; 0]);
}
