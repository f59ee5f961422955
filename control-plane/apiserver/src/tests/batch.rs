//! Jobs and CronJobs: defaults, validation and tables.

use serde_json::{Value, json};

use super::{Answer, Api};

const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const CRON_JOBS: &str = "/apis/batch/v1/namespaces/default/cronjobs";

/// A Job with more fields in its spec, given as YAML.
fn job(fields: &str) -> Value {
    let mut spec = yaml(fields);
    spec["template"] = yaml("spec: {restartPolicy: Never, containers: [{name: c, image: i}]}");
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a"}, "spec": spec})
}

fn yaml(fields: &str) -> Value {
    pintle_yaml::from_str(&format!("{{{fields}}}")).unwrap()
}

fn assert_invalid(answer: &Answer, expected: &str) {
    super::rbac::assert_refused(answer, 422, expected);
}

/// Applies patches of `spec` or `status` in order; each is accepted or gives the expected message.
async fn patch_each(api: &Api, list: &str, part: &str, steps: &[(&str, &str)]) {
    let path = format!("{list}/a{}", if part == "status" { "/status" } else { "" });
    for (fields, expected) in steps {
        let answer = api
            .patch(
                &path,
                "strategic-merge-patch+json",
                json!({part: yaml(fields)}),
            )
            .await;
        if expected.is_empty() {
            assert_eq!(answer.code, 200, "{fields}: {}", answer.body);
        } else {
            assert_invalid(&answer, expected);
        }
    }
}

async fn row(api: &Api, list: &str, columns: usize) -> Value {
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = api
        .call(http::Method::GET, list, &accept, String::new())
        .await
        .body;
    json!(table["rows"][0]["cells"].as_array().unwrap()[..columns])
}

#[tokio::test]
async fn a_job_gets_defaults_and_a_selector() {
    let api = Api::start().await;
    let mut created = api.create(JOBS, job("")).await;
    let uid = created["metadata"]["uid"].clone();
    let template = created["spec"]
        .as_object_mut()
        .unwrap()
        .remove("template")
        .unwrap();
    let expected = json!({
        "parallelism": 1, "completions": 1, "backoffLimit": 6, "manualSelector": false, "suspend": false,
        "completionMode": "NonIndexed", "podReplacementPolicy": "TerminatingOrFailed",
        "selector": {"matchLabels": {"batch.kubernetes.io/controller-uid": uid}},
    });
    assert_eq!(created["spec"], expected);
    assert_eq!(template["metadata"]["labels"]["job-name"], "a");
    assert_eq!(
        template["metadata"]["labels"],
        created["metadata"]["labels"]
    );
    assert_eq!(row(&api, JOBS, 4).await, json!(["a", "Running", "0/1", ""]));
    let deleted = api.delete(&format!("{JOBS}/a")).await;
    assert_eq!(deleted.body["metadata"]["finalizers"], json!(["orphan"]));
    let warning = deleted.headers["warning"].to_str().unwrap();
    assert!(warning.starts_with("299 - \"child pods are preserved by default"));
    assert_eq!(api.delete(JOBS).await.headers["warning"], warning);
    let explicit = api
        .delete(&format!("{JOBS}?propagationPolicy=Orphan"))
        .await;
    assert_eq!(
        (explicit.code, explicit.headers.get("warning")),
        (200, None)
    );
}

#[tokio::test]
async fn invalid_jobs_are_refused() {
    let api = Api::start().await;
    for (fields, expected) in [
        ("parallelism: -1", "greater than or equal to 0"),
        ("manualSelector: true", "spec.selector: Required value"),
        ("selector: {matchLabels: {a: b}}", "not auto-generated"),
        ("managedBy: x", "domain-prefixed path"),
        ("backoffLimitPerIndex: 0", "requires indexed"),
        (
            "completionMode: Indexed, parallelism: 2",
            "spec.completions: Required value",
        ),
        (
            "completionMode: Indexed, completions: 100001, backoffLimitPerIndex: 1",
            "spec.maxFailedIndexes: Required value",
        ),
        (
            "completionMode: Indexed, successPolicy: {rules: [{succeededIndexes: '1'}]}",
            "too large index: \"1\"",
        ),
        (
            "podFailurePolicy: {rules: [{action: Ignore}]}",
            "rules[0]: Invalid value: specifying one of",
        ),
        (
            "podFailurePolicy: {rules: [{onExitCodes: {operator: In, values: [2, 1]}}]}",
            "must be ordered",
        ),
    ] {
        assert_invalid(&api.post(JOBS, job(fields)).await, expected);
    }
}

#[tokio::test]
async fn job_updates_follow_the_life_cycle() {
    let api = Api::start().await;
    api.create(
        JOBS,
        job("completionMode: Indexed, backoffLimitPerIndex: 0"),
    )
    .await;
    let placed = "template: {spec: {nodeSelector: {a: b}, containers: [{name: c, resources: {limits: {cpu: 1}}}]}}";
    let spec = [
        ("completions: 3", "in tandem"),
        ("completions: 3, parallelism: 3", ""),
        ("backoffLimitPerIndex: 1", "immutable"),
        (placed, "immutable"),
        ("suspend: true", ""),
        (placed, ""),
        ("template: {spec: {hostname: h}}", "immutable"),
        ("suspend: false", ""),
    ];
    patch_each(&api, JOBS, "spec", &spec).await;
    let failed = "conditions: [{type: Failed, status: 'True'}]";
    let status = [
        ("ready: 1", "more ready pods than active"),
        ("completedIndexes: 0-2, failed: 2", ""),
        ("failedIndexes: '1'", "overlap at index: 1"),
        ("failed: 1", "cannot decrease"),
        (failed, "without the FailureTarget"),
        ("conditions: [{type: FailureTarget, status: 'True'}]", ""),
        (failed, "startTime is required"),
        ("startTime: '2026-01-01T00:00:00Z'", ""),
        ("startTime: null", "immutable"),
        (failed, ""),
        ("active: 1", "invalid for finished job"),
        ("conditions: null", "cannot disable the terminal Failed"),
    ];
    patch_each(&api, JOBS, "status", &status).await;
}

#[tokio::test]
async fn a_cron_job_gets_defaults_and_is_validated() {
    let api = Api::start().await;
    let named = |name: &str| {
        let spec = json!({"schedule": "@daily", "jobTemplate": {"spec": job("")["spec"]}});
        json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name}, "spec": spec})
    };
    assert_invalid(
        &api.post(CRON_JOBS, named(&"a".repeat(53))).await,
        "52 characters",
    );
    let created = api.create(CRON_JOBS, named("a")).await;
    assert_eq!(created["spec"]["successfulJobsHistoryLimit"], 3);
    assert!(created["spec"]["jobTemplate"]["spec"]["parallelism"].is_null());
    let steps = [
        ("schedule: '* * * * 7'", "above maximum (6)"),
        ("schedule: 'TZ=UTC @daily'", "use timeZone field"),
        ("schedule: null", "spec.schedule: Required value"),
        ("timeZone: europe/berlin", "unknown time zone"),
        ("timeZone: Local", "explicit time zone"),
        ("timeZone: Etc/GMT+3", ""),
        ("concurrencyPolicy: Queue", "Unsupported value"),
        ("jobTemplate: null", "restartPolicy: Required value"),
    ];
    patch_each(&api, CRON_JOBS, "spec", &steps).await;
    assert_eq!(
        row(&api, CRON_JOBS, 6).await,
        json!(["a", "@daily", "Etc/GMT+3", "False", 0, "<none>"])
    );
}
