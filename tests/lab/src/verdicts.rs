//! Checks that `pintle why` finds no fault in workloads that are healthy by their status.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::{Api, Node};

/// A test may leave its cluster without a quorum or with a silent node.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest list that is read.
const MAX_OBJECTS: usize = 100;

/// The result of [`false_alarms`].
#[derive(Debug, Default)]
pub struct Alarms {
    /// How many healthy workloads got a verdict.
    pub checked: usize,
    /// The problems that were reported for them.
    pub found: Vec<String>,
}

/// Runs `pintle why` on a server's healthy workloads and bare pods, and starts no further run after `budget`. A problem
/// counts only if the workload and its pods did not change meanwhile. Fails if the API does not respond.
pub fn false_alarms(server: &Node, pintle: &Path, budget: Duration) -> Result<Alarms> {
    let netns = server.machine.netns();
    let mut api = server.api()?.timeout(TIMEOUT).connect_timeout(TIMEOUT);
    let before = healthy(&mut api)?;
    let (mut alarms, started) = (Alarms::default(), Instant::now());
    for (key, versions) in before.iter().take_while(|_| started.elapsed() < budget) {
        let (_, namespace, object) = key;
        let mut why = netns.command("timeout");
        why.arg(budget.max(TIMEOUT).as_secs().to_string())
            .arg(pintle);
        why.args(["why", object, "-n", namespace, "-o", "json", "--kubeconfig"]);
        let output = why.arg(server.instance().kubeconfig()).output()?;
        let Ok(answer) = serde_json::from_slice::<Value>(&output.stdout) else {
            continue;
        };
        alarms.checked += 1;
        // The status of a pod outlives its node for a grace period.
        let is_alarm = |it: &&Value| it["severity"] == "problem" && it["code"] != "NodeLost";
        if let Some(cause) = items(&answer["causes"]).find(is_alarm)
            && healthy(&mut api)?.get(key) == Some(versions)
        {
            alarms
                .found
                .push(format!("{object} in namespace {namespace}: {cause}"));
        }
    }
    Ok(alarms)
}

/// Whether it is a bare pod, which sorts last; its namespace; and `KIND/NAME`.
type Key = (bool, String, String);

/// The healthy workloads, each with its own resourceVersion and those of its pods.
fn healthy(api: &mut Api) -> Result<BTreeMap<Key, Vec<String>>> {
    let mut all = BTreeMap::new();
    let pods = api.get(&format!("/api/v1/pods?limit={MAX_OBJECTS}"))?;
    let mut add = |kind: &str, objects: &[&Value]| {
        let name = format!("{kind}/{}", meta(objects[0], "name"));
        let versions = objects
            .iter()
            .map(|it| meta(it, "resourceVersion").to_owned());
        all.insert(
            (
                kind == "pod",
                meta(objects[0], "namespace").to_owned(),
                name,
            ),
            versions.collect(),
        );
    };
    let is_complete = meta(&pods, "continue").is_empty();
    let pods = pods["items"].as_array().context("invalid list of pods")?;
    for pod in pods.iter().filter(|it| is_steady(it)) {
        let owner = pod["metadata"]["ownerReferences"][0]["kind"].as_str();
        if !is_complete || !matches!(owner, Some("ReplicaSet" | "StatefulSet" | "DaemonSet")) {
            add("pod", &[pod]);
        }
    }
    if !is_complete || !pods.iter().any(is_steady) {
        return Ok(all);
    }
    for (kind, desired, counts) in [
        (
            "deployment",
            "/spec/replicas",
            ["updatedReplicas", "availableReplicas", "replicas"],
        ),
        (
            "statefulset",
            "/spec/replicas",
            ["updatedReplicas", "availableReplicas", "replicas"],
        ),
        (
            "daemonset",
            "/status/desiredNumberScheduled",
            [
                "updatedNumberScheduled",
                "numberAvailable",
                "currentNumberScheduled",
            ],
        ),
    ] {
        for workload in &api.list(&format!("/apis/apps/v1/{kind}s?limit={MAX_OBJECTS}"))? {
            let status = &workload["status"];
            let is_own = |pod: &&Value| {
                let owner = pod["metadata"]["ownerReferences"][0]["name"].as_str();
                meta(pod, "namespace") == meta(workload, "namespace")
                    && owner.is_some_and(|it| it.starts_with(meta(workload, "name")))
            };
            let own = pods.iter().filter(is_own);
            if status["observedGeneration"] == workload["metadata"]["generation"]
                && meta(workload, "deletionTimestamp").is_empty()
                && counts
                    .iter()
                    .all(|it| status.get(it) == workload.pointer(desired))
                && own.clone().all(is_steady)
            {
                add(
                    kind,
                    &std::iter::once(workload).chain(own).collect::<Vec<_>>(),
                );
            }
        }
    }
    Ok(all)
}

/// Whether a pod is ready, and none of its containers has ever been restarted.
fn is_steady(pod: &Value) -> bool {
    let status = &pod["status"];
    let containers = || items(&status["containerStatuses"]);
    status["phase"] == "Running"
        && meta(pod, "deletionTimestamp").is_empty()
        && items(&status["conditions"]).any(|it| it["type"] == "Ready" && it["status"] == "True")
        && containers()
            .filter(|it| it["state"]["running"].is_object())
            .count()
            == items(&pod["spec"]["containers"]).count()
        && containers()
            .chain(items(&status["initContainerStatuses"]))
            .all(|it| it["ready"] == true && it["restartCount"] == 0)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn meta<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}
