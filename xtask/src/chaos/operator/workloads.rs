//! The workloads of idle.yaml. Whether one can start is decided by starting a pod from its template.

use anyhow::{Context, Result, ensure};
use pintle_lab::{Request, Wait};
use serde_json::{Value, json};

use crate::chaos::client::{Client, items, text};

const PODS: &str = "/api/v1/namespaces/default/pods";
const CRON_JOBS: &str = "/apis/batch/v1/namespaces/default/cronjobs";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// The collection and the name of each.
pub(super) const ALL: [(&str, &str); 6] = [
    (CRON_JOBS, "dump"),
    (JOBS, "migrate"),
    (DEPLOYMENTS, "scaled"),
    (DEPLOYMENTS, "paused"),
    (CRON_JOBS, "pinned-idle"),
    (DEPLOYMENTS, "pinned-busy"),
];

pub(super) fn create(client: &mut Client) -> Result<()> {
    client.create_all(include_str!("idle.yaml"))?;
    Wait::default().retry("the first pod", || is_rolled_out(client, "paused"))?;
    let changed = json!({"metadata": {"annotations": {"rollout": "pending"}}});
    let pause = json!({"spec": {"paused": true, "template": changed}});
    patch(client, &format!("{DEPLOYMENTS}/paused"), &pause)
}

/// Ties the `pinned-` workloads to a node, or frees them.
pub(super) fn pin(client: &mut Client, node: Option<&str>) -> Result<()> {
    let selector = json!({"nodeSelector": {"kubernetes.io/hostname": node}});
    let pinned = json!({"spec": {"template": {"spec": selector}}});
    patch(client, &format!("{DEPLOYMENTS}/pinned-busy"), &pinned)?;
    let pinned = json!({"spec": {"jobTemplate": pinned}});
    patch(client, &format!("{CRON_JOBS}/pinned-idle"), &pinned)?;
    Wait::default().retry("the rollout", || is_rolled_out(client, "pinned-busy"))
}

fn patch(client: &mut Client, path: &str, change: &Value) -> Result<()> {
    Wait::default().retry(path, || {
        client.call(&Request::patch(path, change)).map(drop)
    })
}

fn is_rolled_out(client: &mut Client, name: &str) -> Result<()> {
    let deployment = client.get(&format!("{DEPLOYMENTS}/{name}"))?;
    let status = &deployment["status"];
    let counts = ["replicas", "updatedReplicas", "availableReplicas"];
    ensure!(
        status["observedGeneration"] == deployment["metadata"]["generation"]
            && counts.iter().all(|count| status[count] == 1),
        "its status is {status}"
    );
    Ok(())
}

/// Succeeds if a pod from the workload's template runs, and the workload has the pods that it asks for.
pub(super) fn start(client: &mut Client, collection: &str, name: &str) -> Result<()> {
    let path = format!("{collection}/{name}");
    let spec = Wait::default().retry(&path, || {
        let mut workload = client.get(&path)?;
        let count = |field: &Value| field.as_u64().unwrap_or_default();
        ensure!(
            count(&workload["status"]["availableReplicas"]) >= count(&workload["spec"]["replicas"]),
            "its status is {}",
            workload["status"]
        );
        Ok(workload["spec"].take())
    })?;
    let templates = ["/template/spec", "/jobTemplate/spec/template/spec"];
    let template = templates.iter().find_map(|pointer| spec.pointer(pointer));
    let mut spec = template.context("it has no template")?.clone();
    spec["restartPolicy"] = "Never".into();
    spec["containers"][0]["command"] = json!(["true"]);
    let name = format!("probe-{}", client.site.number());
    client.ensure_exists(PODS, &json!({"metadata": {"name": name}, "spec": spec}))?;
    let path = format!("{PODS}/{name}");
    let outcome = Wait::default().retry(&name, || {
        let status = client.get(&path)?["status"].take();
        let conditions = items(&status["conditions"]).iter();
        let messages: String = conditions
            .map(|condition| text(&condition["message"]))
            .collect();
        ensure!(
            status["phase"] == "Succeeded",
            "it is {}: {messages} {}",
            status["phase"],
            status["containerStatuses"][0]["state"]
        );
        Ok(())
    });
    Wait::default().retry("the probe's deletion", || {
        let (code, body) = client.exchange(&Request::delete(&path))?;
        ensure!(code == 404, "{code} {}", body["message"]);
        Ok(())
    })?;
    outcome
}
