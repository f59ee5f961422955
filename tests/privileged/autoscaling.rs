//! Load on web.yaml scales it up and down, by the built-in metrics.

use crate::harness::http::Steady;
use crate::harness::node::Node;
use crate::life_cycle::start_web;

/// A slow response of the node delays its metrics by 30 s, and the next sync by another 15 s.
const TIMEOUT: std::time::Duration = std::time::Duration::from_mins(2);

fn wait_for_replicas(node: &Node, count: &str) {
    node.wait_up_to(TIMEOUT, &format!("{count} ready replicas"), |node| {
        let fields = "{.spec.replicas},{.status.replicas},{.status.readyReplicas}";
        node.field("deployment/web-api", fields) == [count; 3].join(",")
    });
}

/// Waits for the first usable sample, which may take several periods.
fn wait_for_metrics(node: &Node) {
    node.wait_up_to(TIMEOUT, "the CPU utilization", |node| {
        let path = "{.status.currentMetrics[0].resource.current.averageUtilization}";
        !node.field("hpa/web-api", path).is_empty()
    });
}

#[test]
#[ignore = "full: waits for several sync periods of 15 s"]
fn load_scales_a_deployment_up_and_down() {
    let Some(node) = Node::start() else { return };
    let address = start_web(&node);
    // So little that any machine's nginx exceeds it.
    node.kubectl("set resources deployment/web-api --requests=cpu=1m");
    node.kubectl("rollout status deployment/web-api --timeout=60s");
    let clients: Vec<Steady> = (0..4).map(|_| Steady::start(address)).collect();
    node.kubectl("autoscale deployment/web-api --min=2 --max=5");
    wait_for_metrics(&node);
    wait_for_replicas(&node, "5");
    let row = node.kubectl("get hpa --no-headers");
    assert!(
        row.contains("Deployment/web-api") && row.contains("%/80%"),
        "{row}"
    );

    for client in clients {
        assert!(client.stop().answered > 0);
    }
    let stabilized = "{.status.conditions[?(@.type==\"AbleToScale\")].reason}";
    node.wait_up_to(TIMEOUT, "an idle sample", |node| {
        node.field("hpa/web-api", stabilized) == "ScaleDownStabilized"
    });
    assert_eq!(node.field("deployment/web-api", "{.spec.replicas}"), "5");
    node.kubectl(r#"patch hpa/web-api -p {"spec":{"behavior":{"scaleDown":{"stabilizationWindowSeconds":0}}}}"#);
    wait_for_replicas(&node, "2");
    let described = node.kubectl("describe hpa/web-api");
    for event in [
        "New size: 5; reason: cpu resource utilization (percentage of request) above target",
        "New size: 2; reason: All metrics below target",
    ] {
        assert!(described.contains(event), "{described}");
    }
}
