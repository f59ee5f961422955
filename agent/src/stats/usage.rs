//! `/stats/usage`: CPU rates with their windows, and working sets. Pure.
//!
//! The kubelet has no such page. The API server reads it for `metrics.k8s.io`, so that it needs no history.

use pintle_util::sort::CollectTree as _;
use serde_json::{Map, Value, json};

use super::sampler::{Measured, Pod, Snapshot};

fn figures(measured: &Measured) -> Option<Value> {
    let rate = measured.rate?;
    Some(json!({
        "timestampNanos": measured.usage.timestamp,
        "windowNanos": rate.window_nanos,
        "nanoCores": rate.nano_cores,
        "workingSetBytes": measured.usage.memory.working_set?,
    }))
}

/// `None` unless every running container has figures: an autoscaler would take a partial sum for the whole.
fn pod(pod: &Pod) -> Option<(String, Value)> {
    let mut containers = Map::new();
    for container in &pod.containers {
        containers.insert(container.name.clone(), figures(&container.measured)?);
    }
    let summary = &pod.entry.summary;
    let key = format!("{}/{}", summary.namespace, summary.name);
    (!containers.is_empty()).then(|| (key, containers.into()))
}

pub(super) fn page(snapshot: &Snapshot) -> Value {
    let pods: Map<_, _> = snapshot.pods.iter().filter_map(pod).collect_tree();
    json!({"node": figures(&snapshot.node), "pods": pods})
}
