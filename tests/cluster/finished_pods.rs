//! What finished pods cost their node. `maxPods` does not count them, and a cluster keeps 12 500.

use std::fs;
use std::time::Duration;

use pintle_lab::Wait;
use serde_json::json;

use crate::harness::node::{Node, Start as _, busybox_pod, cluster, lan};

const PODS: u64 = 500;
const MAX_KIB_PER_POD: u64 = 25;

fn anonymous_kib(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let (_, rest) = status.split_once("RssAnon:").unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

/// Runs a Job, and returns the worker's memory once that has stopped falling.
fn memory_after_job(server: &Node, worker: &Node, name: &str, completions: u64) -> u64 {
    let mut pod = busybox_pod(&json!({}), worker.name(), "echo done");
    pod["spec"]["restartPolicy"] = "Never".into();
    let spec =
        json!({"completions": completions, "parallelism": 20, "template": {"spec": pod["spec"]}});
    server.create(
        &json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}),
    );
    let (job, all) = (format!("job/{name}"), completions.to_string());
    let is_complete = || server.field(&job, "{.status.succeeded}") == all;
    let wait = || Wait::up_to(Duration::from_mins(5)).every(Duration::from_secs(4));
    wait().until("the Job completes", is_complete).unwrap();
    let mut last = u64::MAX;
    let is_steady = || {
        let now = anonymous_kib(worker);
        std::mem::replace(&mut last, now) <= now
    };
    wait().until("steady memory", is_steady).unwrap();
    last
}

#[test]
#[ignore = "full: runs 600 pods"]
fn a_finished_pod_costs_its_node_under_25_kib() {
    let Some(lan) = lan() else { return };
    let [server, worker] = cluster(&lan).servers(1).workers(1).busybox().up();
    // It takes the costs of the first use.
    let before = memory_after_job(&server, &worker, "first", 100);
    let after = memory_after_job(&server, &worker, "second", PODS);
    let each = after.saturating_sub(before) / PODS;
    println!("a finished pod costs {each} KiB: from {before} to {after} KiB");
    assert!(each < MAX_KIB_PER_POD, "{each} KiB");

    assert_eq!(server.kubectl("logs job/first").trim(), "done");
    server.kubectl("delete job first second");
    let records = worker.path("data/agent/pods");
    let is_empty = |_: &Node| fs::read_dir(&records).unwrap().count() == 0;
    worker.wait_up_to(Duration::from_mins(2), "the pods are removed", is_empty);
}
