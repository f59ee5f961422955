//! From a machine's last heartbeat to the replacement of its pods, which do not tolerate a lost node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pintle_lab::{Cluster, Node};
use serde_json::Value;

use crate::bench::Figure;
use crate::bench::watch::Watches;
use crate::bench::web::Tools;
use crate::objects::{items, name, ready};

/// How long the control plane waits for a heartbeat. Nodes send one every ten seconds.
const GRACE: Duration = Duration::from_secs(15);
const PODS: usize = 6;
/// The steps after a loss, and their limits in milliseconds.
const STEPS: [(&str, Option<f64>); 4] = [
    ("NotReady", None),
    ("NoExecute taint", None),
    ("last pod evicted", None),
    ("all pods replaced", Some(2000.0)),
];
const WATCHED: [&str; 3] = [
    "/api/v1/nodes",
    "/api/v1/namespaces/default/pods",
    "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases",
];

const MANIFEST: &str = r#"{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "steady"},
"spec": {"replicas": 6, "selector": {"matchLabels": {"app": "steady"}}, "template": {
  "metadata": {"labels": {"app": "steady"}},
  "spec": {"terminationGracePeriodSeconds": 1,
    "tolerations": [
      {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0},
      {"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}],
    "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sleep", "infinity"]}]}}}}"#;

/// Two of three workers are lost, one after the other.
pub(super) fn figures(tools: &Tools) -> Result<Vec<Figure>> {
    let cluster = Cluster::builder(&tools.pintle)
        .servers(1)
        .workers(3)
        .server_config(&format!("nodeMonitorGracePeriod: {}s", GRACE.as_secs()))
        .images([&tools.image])
        .start()?;
    let server = &cluster.nodes[0];
    server.kubectl("cordon server1")?;
    server.apply(MANIFEST)?;
    let (watches, mut pods) = (Watches::start(&server.api()?, &WATCHED)?, Pods::default());
    watches.until("ready pods", |_, event| pods.note(event) == PODS)?;
    let mut lose = |at: usize| measure(&cluster.nodes[at], &watches, &mut pods);
    let losses = [lose(3)?, lose(2)?];
    let figure = |(at, (step, must)): (usize, (&str, _))| Figure {
        aim: must,
        must,
        ..Figure::new(
            &format!("last heartbeat + grace → {step}"),
            "ms",
            losses.map(|it| it[at]).into(),
        )
    };
    Ok(STEPS.into_iter().enumerate().map(figure).collect())
}

/// Kills a machine's processes. Returns the milliseconds from the end of the grace period to each of [`STEPS`].
fn measure(node: &Node, watches: &Watches, pods: &mut Pods) -> Result<[f64; 4]> {
    let is_own = |event: &Value, kind: &str| {
        event["object"]["kind"] == kind && name(&event["object"]) == node.name()
    };
    // The first event of a watch reports a past heartbeat.
    let is_heartbeat = |event: &Value| is_own(event, "Lease") && event["type"] == "MODIFIED";
    let (mut heartbeat, mut times) = (None, [None::<Instant>; 4]);
    watches.until("a heartbeat", |at, event| {
        pods.note(event);
        heartbeat = is_heartbeat(event).then_some(at);
        heartbeat.is_some()
    })?;
    println!(
        "failover: {} is lost with {} pods",
        node.name(),
        pods.on(node)
    );
    node.machine.kill()?;
    watches.until("the new pods", |at, event| {
        let (ready, object) = (pods.note(event), &event["object"]);
        heartbeat = is_heartbeat(event).then_some(at).or(heartbeat);
        let has = |list: &Value, test: fn(&Value) -> bool| {
            is_own(event, "Node") && items(list).iter().any(test)
        };
        let is_unknown = has(&object["status"]["conditions"], |it| {
            it["type"] == "Ready" && it["status"] == "Unknown"
        });
        let is_tainted =
            times[1].is_some() || has(&object["spec"]["taints"], |it| it["effect"] == "NoExecute");
        let is_empty = is_tainted && pods.on(node) == 0;
        let reached = [is_unknown, is_tainted, is_empty, is_empty && ready == PODS];
        for (time, is_reached) in times.iter_mut().zip(reached) {
            *time = time.or(is_reached.then_some(at));
        }
        reached[3]
    })?;
    let heartbeat = heartbeat.context("no heartbeat")?;
    // A step within the grace period has a negative time.
    let millis = |at: Instant| ((at - heartbeat).as_secs_f64() - GRACE.as_secs_f64()) * 1000.0;
    Ok(times.map(|it| it.map_or(f64::NAN, millis)))
}

/// The pods that are not being deleted, by name.
#[derive(Default)]
struct Pods(BTreeMap<String, Value>);

impl Pods {
    /// Applies any event, and returns the number of ready pods.
    fn note(&mut self, event: &Value) -> usize {
        let object = &event["object"];
        if event["type"] == "DELETED" || !object["metadata"]["deletionTimestamp"].is_null() {
            self.0.remove(name(object));
        } else if object["kind"] == "Pod" {
            self.0.insert(name(object).to_owned(), object.clone());
        }
        self.0.values().filter_map(ready).count()
    }

    fn on(&self, node: &Node) -> usize {
        let is_there = |pod: &&Value| pod["spec"]["nodeName"] == node.name();
        self.0.values().filter(is_there).count()
    }
}
