//! PodGroup, Workload, Queue, and the fields by which pods and Jobs join them.

mod stored;
mod v1beta1;

use super::*;

const GROUPS: &str = "/apis/scheduling.k8s.io/v1beta1/namespaces/default/podgroups";
const WORKLOADS: &str = "/apis/scheduling.k8s.io/v1beta1/namespaces/default/workloads";
const QUEUES: &str = "/apis/scheduling.pintle.io/v1alpha1/queues";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const MERGE: &str = "merge-patch+json";
const GANG: &str = "schedulingPolicy: {gang: {minCount: 2}}";

fn object(name: &str, spec: &str) -> Value {
    pintle_yaml::from_str(&format!("{{metadata: {{name: {name}}}, spec: {{{spec}}}}}")).unwrap()
}

#[track_caller]
fn refused(answer: &Answer, message: &str) {
    let found = answer.body["message"].as_str().unwrap_or_default();
    assert!(
        answer.code >= 400 && found.contains(message),
        "expected {message}: {}",
        answer.body
    );
}

#[track_caller]
fn accepted(answer: Answer) -> Value {
    assert!(answer.code < 300, "{}", answer.body);
    answer.body
}

async fn row(api: &Api, path: &str) -> Value {
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = api.call(Method::GET, path, &accept, Body::empty()).await;
    table.body["rows"][0]["cells"].clone()
}

#[tokio::test]
async fn pod_groups_need_a_policy_and_show_their_status() {
    let api = Api::start().await;
    for (spec, message) in [
        ("", "must specify one of: `basic`, `gang`"),
        (
            "schedulingPolicy: {basic: {}, gang: {minCount: 1}}",
            "must specify exactly one of",
        ),
        (
            "schedulingPolicy: {gang: {}}",
            "spec.schedulingPolicy.gang.minCount: Required value",
        ),
        (
            "schedulingPolicy: {gang: {minCount: -1}}",
            "Invalid value: -1: must be greater than or equal to 1",
        ),
    ] {
        refused(&api.post(GROUPS, object("g", spec)).await, message);
    }
    api.create(GROUPS, object("g", GANG)).await;
    let path = format!("{GROUPS}/g");
    assert_eq!(row(&api, &path).await[4], "Pending");
    let status = json!({"status": {"conditions": [{
        "type": "PodGroupScheduled", "status": "False", "reason": "Unschedulable",
        "message": "1 of 2 pods exist", "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]}});
    api.patch(&format!("{path}/status"), "merge-patch+json", status)
        .await;
    let cells = row(&api, &path).await;
    assert_eq!(
        [&cells[1], &cells[4], &cells[6]],
        ["Gang(2)", "Unschedulable", "1 of 2 pods exist"]
    );
}

#[tokio::test]
async fn queues_are_defaulted_and_validated() {
    let api = Api::start().await;
    for (name, spec, message) in [
        ("a.b", "", "metadata.name: Invalid value"),
        ("q", "weight: 0", "spec.weight: Invalid value: 0"),
        ("q", "weight: heavy", "weight"),
        ("q", "state: Paused", "Unsupported value: \"Paused\""),
        ("q", "capability: {cpu: -1}", "spec.capability[cpu]"),
        ("q", "capability: {cpus: 1}", "spec.capability[cpus]"),
        ("q", "capability: {cpu: much}", "quantities must match"),
    ] {
        refused(&api.post(QUEUES, object(name, spec)).await, message);
    }
    let spec = "reclaimable: false, capability: {cpu: 0.5, pods: 3}";
    let queue = api.create(QUEUES, object("q", spec)).await;
    let expected = json!({
        "weight": 1, "state": "Open", "reclaimable": false, "capability": {"cpu": "500m", "pods": "3"},
    });
    assert_eq!(queue["spec"], expected);
    let cells = row(&api, &format!("{QUEUES}/q")).await;
    assert_eq!([&cells[3], &cells[8]], ["0%", "cpu=500m,pods=3"]);
}

#[tokio::test]
async fn pods_and_jobs_join_a_gang_for_good() {
    let api = Api::start().await;
    let containers = "restartPolicy: Never, containers: [{name: c, image: i}]";
    let member = |group: &str| object("p", &format!("{containers}, schedulingGroup: {{{group}}}"));
    let answer = api.post(PODS, member("")).await;
    refused(&answer, "must specify one of: `podGroupName`");
    let answer = api.post(PODS, member("podGroupName: A")).await;
    refused(&answer, "spec.schedulingGroup.podGroupName: Invalid value");
    api.create(PODS, member("podGroupName: a")).await;
    let (path, other) = (format!("{PODS}/p"), member("podGroupName: b"));
    let answer = api.patch(&path, "strategic-merge-patch+json", other).await;
    refused(&answer, "pod updates may not change fields");

    let job = |gang: &str, spec: &str| {
        let mut job = object(
            "j",
            &format!("{spec}, template: {{spec: {{{containers}}}}}"),
        );
        job["metadata"]["annotations"] = json!({"scheduling.pintle.io/gang": gang});
        job
    };
    for (gang, spec, message) in [
        ("yes", "parallelism: 4", "must be \"true\" or a number"),
        ("0", "parallelism: 4", "at least 1"),
        ("3", "parallelism: 4, completions: 2", "at most"),
        ("true", "managedBy: example.com/a", "spec.managedBy"),
    ] {
        refused(&api.post(JOBS, job(gang, spec)).await, message);
    }
    api.create(JOBS, job("true", "parallelism: 4")).await;
    let path = format!("{JOBS}/j");
    for (patch, message) in [
        (json!({"spec": {"parallelism": 3}}), "size of a gang"),
        (json!({"metadata": {"annotations": null}}), "immutable"),
    ] {
        refused(&api.patch(&path, "merge-patch+json", patch).await, message);
    }
}
