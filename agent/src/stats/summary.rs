//! `/stats/summary`, in the format of `k8s.io/kubelet/pkg/apis/stats/v1alpha1`.

use jiff::Timestamp;
use pintle_kube_types::time::format_time;
use serde_json::{Value, json};

use super::files::{Files, PodFiles, Space};
use super::sampler::{Container, Measured, Pod, Snapshot};
use crate::host;
use crate::runtime::stats::{Interface, Pressure, Stall};

fn time(nanos: i64) -> String {
    format_time(Timestamp::from_nanosecond(nanos.into()).unwrap_or_default())
}

/// Removes the unknown figures, and the sections that have none.
fn prune(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(prune),
        Value::Object(members) => {
            members.retain(|_, member| {
                prune(member);
                !member.is_null()
            });
            if members.keys().all(|name| name == "time") {
                *value = Value::Null;
            }
        }
        _ => {}
    }
}

fn psi(pressure: Option<Pressure>) -> Option<Value> {
    let data = |it: Stall| json!({"total": it.total_nanos, "avg10": it.avg10, "avg60": it.avg60, "avg300": it.avg300});
    pressure.map(|it| json!({"full": data(it.full), "some": data(it.some)}))
}

fn interface(it: &Interface) -> Value {
    json!({
        "name": it.name,
        "rxBytes": it.rx.bytes, "rxErrors": it.rx.errors,
        "txBytes": it.tx.bytes, "txErrors": it.tx.errors,
    })
}

/// The members that the node, pods and containers have in common.
fn common(measured: &Measured, is_full: bool) -> Value {
    let (usage, memory) = (&measured.usage, &measured.usage.memory);
    let now = time(usage.timestamp);
    let mut stats = json!({
        "startTime": time(measured.started_at),
        "cpu": {
            "time": now,
            "usageNanoCores": measured.rate.map(|rate| rate.nano_cores),
            "usageCoreNanoSeconds": usage.cpu.usage_nanos,
            "psi": psi(usage.cpu.pressure),
        },
        "memory": {
            "time": now,
            "availableBytes": memory.available(),
            "usageBytes": memory.usage,
            "workingSetBytes": memory.working_set,
            "rssBytes": memory.rss,
            "pageFaults": memory.page_faults,
            "majorPageFaults": memory.major_page_faults,
            "psi": psi(memory.pressure),
        },
        "swap": {"time": now, "swapUsageBytes": memory.swap, "swapAvailableBytes": memory.swap_available()},
    });
    if !is_full {
        return stats;
    }
    stats["io"] = json!({"time": now, "psi": psi(usage.io.pressure)});
    let interfaces = &measured.network;
    if !interfaces.is_empty() {
        let default = interfaces.iter().find(|it| it.name == "eth0");
        let mut network = default.map_or_else(|| json!({"name": ""}), interface);
        network["time"] = now.into();
        network["interfaces"] = interfaces.iter().map(interface).collect();
        stats["network"] = network;
    }
    stats
}

fn space(Space { timestamp, stats }: &Space) -> Value {
    json!({
        "time": time(*timestamp),
        "availableBytes": stats.available_bytes,
        "capacityBytes": stats.capacity_bytes,
        "usedBytes": stats.used_bytes,
        "inodesFree": stats.inodes_free,
        "inodes": stats.inodes,
        "inodesUsed": stats.inodes_used,
    })
}

fn container(container: &Container, files: Option<&PodFiles>) -> Value {
    let mut stats = common(&container.measured, files.is_some());
    stats["name"] = container.name.as_str().into();
    if let Some([layer, logs]) = files.and_then(|it| it.containers.get(&container.name)) {
        stats["rootfs"] = space(layer);
        stats["logs"] = space(logs);
    }
    stats
}

fn pod(pod: &Pod, files: Option<&PodFiles>) -> Value {
    let (name, namespace) = (&pod.entry.summary.name, &pod.entry.summary.namespace);
    let mut stats = common(&pod.measured, files.is_some());
    stats["podRef"] = json!({"name": name, "namespace": namespace, "uid": pod.entry.uid()});
    let containers = pod.containers.iter();
    stats["containers"] = containers.map(|it| container(it, files)).collect();
    let Some(files) = files else {
        return stats;
    };
    let processes = pod.containers.iter().map(|it| it.measured.usage.processes);
    stats["process_stats"] = json!({"process_count": processes.sum::<Option<u64>>()});
    stats["ephemeral-storage"] = files.ephemeral.as_ref().map(space).into();
    let mut volumes = Vec::new();
    for (name, (used, claim)) in &files.volumes {
        let mut volume = space(used);
        volume["name"] = name.as_str().into();
        volume["volumeHealthStats"] = json!({"abnormal": used.stats.abnormal});
        if let Some(claim) = claim {
            volume["pvcRef"] = json!({"name": claim, "namespace": namespace});
        }
        volumes.push(volume);
    }
    if !volumes.is_empty() {
        stats["volume"] = volumes.into();
    }
    stats
}

/// Without `files`, only CPU and memory.
pub(super) fn page(node_name: &str, snapshot: &Snapshot, files: Option<&Files>) -> Value {
    let mut node = common(&snapshot.node, files.is_some());
    node["nodeName"] = node_name.into();
    if let Some(all_pods) = &snapshot.all_pods {
        let mut stats = common(all_pods, files.is_some());
        stats["name"] = "pods".into();
        node["systemContainers"] = json!([stats]);
    }
    if let Some(files) = files {
        let usage = &snapshot.node.usage;
        node["fs"] = space(&files.node);
        let images = space(&files.images);
        node["runtime"] = json!({"imageFs": images, "containerFs": images});
        node["rlimit"] = json!({
            "time": time(usage.timestamp), "maxpid": host::task_limit(), "curproc": usage.threads,
        });
    }
    let of_pod = |it: &Pod| pod(it, files.and_then(|all| all.pods.get(it.entry.uid())));
    let pods: Value = snapshot.pods.iter().map(of_pod).collect();
    let mut page: Value = [("node", node), ("pods", pods)].into_iter().collect();
    prune(&mut page);
    page
}
