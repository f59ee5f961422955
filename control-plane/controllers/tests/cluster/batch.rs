//! Jobs and CronJobs. The tests end the pods themselves.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use pintle_client::{InformerEvent, Kind, Patch, PropagationPolicy};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::job::finished;
use serde_json::{Value, json};

use super::Cluster;
use super::apps::delete;

const FINALIZER: &str = "batch.kubernetes.io/job-tracking";

fn with_template(mut spec: Value) -> Value {
    spec["template"] = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "manual"}]}});
    spec
}

async fn create<K: Kind>(cluster: &Cluster, name: &str, spec: Value) -> K {
    cluster
        .create(json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
        .await
}

async fn start_job(spec: Value) -> Cluster {
    let cluster = Cluster::start().await;
    create::<Job>(&cluster, "j", with_template(spec)).await;
    cluster
}

async fn patch_status<K: Kind>(cluster: &Cluster, name: &str, status: Value) {
    let patch = Patch::Strategic(json!({"status": status}));
    cluster
        .client
        .patch::<K>(Some("default"), name, &patch, Some("status"))
        .await
        .unwrap();
}

fn pending(cluster: &Cluster) -> Vec<String> {
    let is_pending =
        |pod: &Arc<Pod>| pod.status.as_ref().unwrap().phase.as_deref() == Some("Pending");
    cluster
        .all::<Pod>()
        .into_iter()
        .filter(is_pending)
        .filter_map(|pod| pod.metadata.name.clone())
        .collect()
}

/// Waits for exactly `count` unfinished pods and returns their names.
async fn pods(cluster: &Cluster, count: usize) -> Vec<String> {
    cluster
        .until(&format!("{count} pods"), || pending(cluster).len() == count)
        .await;
    pending(cluster)
}

/// Ends a pod, so long ago that its backoff has passed.
async fn exit(cluster: &Cluster, pod: &str, code: i32) {
    let phase = if code == 0 { "Succeeded" } else { "Failed" };
    let state = json!({"terminated": {"exitCode": code, "finishedAt": "2020-01-01T00:00:00Z"}});
    patch_status::<Pod>(
        cluster,
        pod,
        json!({"phase": phase, "containerStatuses": [{"name": "c", "state": state}]}),
    )
    .await;
    cluster
        .until("the pod's end", || {
            pending(cluster).iter().all(|name| name != pod)
        })
        .await;
}

fn status(cluster: &Cluster) -> JobStatus {
    cluster
        .get::<Job>("default/j")
        .and_then(|job| job.status.clone())
        .unwrap_or_default()
}

/// Waits for the Job to finish for `reason`, and stops the cluster.
async fn result(cluster: Cluster, reason: &str) -> JobStatus {
    cluster
        .until(reason, || finished(&status(&cluster)).is_some())
        .await;
    let status = status(&cluster);
    assert_eq!(finished(&status).unwrap().reason.as_deref(), Some(reason));
    assert_eq!(
        (status.active, status.ready, status.terminating),
        (None, Some(0), Some(0))
    );
    // The pod informer may be behind that of Jobs.
    let all = pintle_client::ListParams::default();
    let (pods, _) = cluster.client.list::<Pod>(None, &all).await.unwrap();
    let held = pods.iter().find(|pod| pod.metadata.finalizers.is_some());
    assert_eq!(held, None);
    cluster.stop().await;
    status
}

fn on_exit(code: i32, action: &str) -> Value {
    json!({"action": action, "onExitCodes": {"containerName": "c", "operator": "In", "values": [code]}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_during_a_job_lose_and_double_no_completion() {
    for mode in ["NonIndexed", "Indexed"] {
        let mut cluster = Cluster::start().await;
        let mut events = cluster.client.whole_informer::<Pod>().subscribe();
        let spec = json!({"completions": 12, "parallelism": 3, "completionMode": mode});
        create::<Job>(&cluster, "j", with_template(spec)).await;
        for round in 0..16 {
            cluster
                .until("a pod", || !pending(&cluster).is_empty())
                .await;
            let pod = pending(&cluster).remove(0);
            if round % 3 == 0 {
                cluster.controllers.cancel();
            }
            exit(&cluster, &pod, i32::from(round % 4 == 0)).await;
            cluster.restart_controllers();
            delete::<Pod>(&cluster, &pod, None).await;
        }
        let status = result(cluster, "CompletionsReached").await;
        assert_eq!((status.succeeded, status.failed), (Some(12), Some(4)));
        let created = std::iter::from_fn(|| events.try_next())
            .filter(|event| matches!(event, InformerEvent::Added(_)));
        assert_eq!(created.count(), 16);
    }
}

#[tokio::test]
async fn indexes_fail_on_their_own() {
    let cluster = start_job(json!({
        "completionMode": "Indexed", "completions": 3, "backoffLimitPerIndex": 1, "maxFailedIndexes": 1,
        "podFailurePolicy": {"rules": [on_exit(2, "Ignore"), on_exit(3, "FailIndex")]},
    })).await;
    for (index, code) in [(0, 1), (0, 2), (0, 1), (1, 0), (2, 3)] {
        let name = pods(&cluster, 1).await.remove(0);
        assert!(name.starts_with(&format!("j-{index}-")), "{name}");
        let pod = cluster.get::<Pod>(&format!("default/{name}")).unwrap();
        let spec = pod.spec.as_ref().unwrap();
        assert_eq!(spec.hostname, Some(format!("j-{index}")));
        assert_eq!(
            spec.containers[0].env.as_ref().unwrap()[0].name,
            "JOB_COMPLETION_INDEX"
        );
        exit(&cluster, &name, code).await;
    }
    let status = result(cluster, "MaxFailedIndexesExceeded").await;
    assert_eq!(
        (
            status.failed_indexes.as_deref(),
            status.completed_indexes.as_deref()
        ),
        (Some("0,2"), Some("1"))
    );
    assert_eq!(status.failed, Some(3));
}

#[tokio::test]
async fn a_failure_policy_ignores_disruptions_and_fails_the_job() {
    let disrupted = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]});
    let cluster = start_job(json!({"parallelism": 2, "podFailurePolicy": {"rules": [disrupted, on_exit(42, "FailJob")]}})).await;
    let evicted = pods(&cluster, 2).await.remove(0);
    patch_status::<Pod>(
        &cluster,
        &evicted,
        json!({"conditions": [{"type": "DisruptionTarget", "status": "True"}]}),
    )
    .await;
    exit(&cluster, &evicted, 42).await;
    let pod = pods(&cluster, 2).await.remove(0);
    exit(&cluster, &pod, 42).await;
    let status = result(cluster, "PodFailurePolicy").await;
    let message = format!(
        "Container c for pod default/{pod} failed with exit code 42 matching FailJob rule at index 1"
    );
    assert_eq!(finished(&status).unwrap().message, Some(message));
    assert_eq!(status.failed, Some(2));
}

#[tokio::test]
async fn a_success_policy_ends_the_remaining_pods() {
    let rules = json!([{"succeededCount": 3}, {"succeededIndexes": "1-3", "succeededCount": 1}]);
    let cluster = start_job(json!({"completionMode": "Indexed", "completions": 4, "parallelism": 4, "successPolicy": {"rules": rules}})).await;
    for pod in &pods(&cluster, 4).await[..2] {
        exit(&cluster, pod, 0).await;
    }
    let status = result(cluster, "SuccessPolicy").await;
    assert_eq!((status.succeeded, status.failed), (Some(2), None));
}

#[tokio::test]
async fn a_job_is_suspended_resumed_and_exceeds_its_deadline() {
    let cluster = start_job(json!({"parallelism": 2})).await;
    for (count, suspend) in [(2, true), (0, false)] {
        pods(&cluster, count).await;
        cluster
            .patch::<Job>("j", json!({"spec": {"suspend": suspend}}))
            .await;
        cluster
            .until("the condition", || {
                status(&cluster).true_condition("Suspended").is_some() == suspend
            })
            .await;
        assert_eq!(status(&cluster).start_time.is_none(), suspend);
    }
    pods(&cluster, 2).await;
    cluster
        .patch::<Job>("j", json!({"spec": {"activeDeadlineSeconds": 2}}))
        .await;
    assert_eq!(result(cluster, "DeadlineExceeded").await.failed, Some(2));
}

#[tokio::test]
async fn pods_are_adopted_released_and_outlive_their_job_without_the_finalizer() {
    let cluster = start_job(json!({})).await;
    let name = pods(&cluster, 1).await.remove(0);
    let meta = || {
        cluster
            .get::<Pod>(&format!("default/{name}"))
            .unwrap()
            .metadata
            .clone()
    };
    cluster
        .patch::<Pod>(
            &name,
            json!({"metadata": {"ownerReferences": null, "annotations": {"a": "b"}}}),
        )
        .await;
    cluster
        .until("adoption", || {
            meta().annotations.is_some() && meta().owner_references.is_some()
        })
        .await;
    assert_eq!(meta().finalizers.unwrap(), [FINALIZER]);
    cluster
        .patch::<Pod>(&name, json!({"metadata": {"labels": null}}))
        .await;
    pods(&cluster, 2).await;
    assert_eq!((meta().owner_references, meta().finalizers), (None, None));
    delete::<Job>(&cluster, "j", None).await;
    let is_free = |pod: &Arc<Pod>| {
        pod.metadata.finalizers.is_none() && pod.metadata.owner_references.is_none()
    };
    cluster
        .until("orphans", || {
            cluster.all::<Job>().is_empty() && cluster.all::<Pod>().iter().all(is_free)
        })
        .await;
    for (name, policy) in [
        ("b", PropagationPolicy::Background),
        ("f", PropagationPolicy::Foreground),
    ] {
        create::<Job>(&cluster, name, with_template(json!({}))).await;
        pods(&cluster, 3).await;
        delete::<Job>(&cluster, name, Some(policy)).await;
        cluster
            .until("deletion", || {
                cluster.all::<Job>().is_empty() && cluster.all::<Pod>().len() == 2
            })
            .await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_finished_job_expires_and_an_external_one_is_left_alone() {
    let cluster =
        start_job(json!({"managedBy": "example.com/queue", "ttlSecondsAfterFinished": 0})).await;
    create::<Job>(
        &cluster,
        "brief",
        with_template(json!({"ttlSecondsAfterFinished": 1})),
    )
    .await;
    exit(&cluster, &pods(&cluster, 1).await[0], 0).await;
    cluster
        .until("expiry", || {
            cluster.get::<Job>("default/brief").is_none() && cluster.all::<Pod>().is_empty()
        })
        .await;
    assert_eq!(
        cluster.get::<Job>("default/j").unwrap().status,
        Some(JobStatus::default())
    );
    cluster.stop().await;
}

fn cron_status(cluster: &Cluster, name: &str) -> CronJobStatus {
    let cron_job = cluster.get::<CronJob>(&format!("default/{name}"));
    cron_job
        .and_then(|cron_job| cron_job.status.clone())
        .unwrap_or_default()
}

/// Creates a CronJob that is due once, `hours` ago, and not again for weeks.
async fn overdue(cluster: &Cluster, name: &str, hours: i64, mut spec: Value) {
    spec["schedule"] = json!("@every 1000h");
    create::<CronJob>(cluster, name, spec).await;
    let last = cluster.client.now() - jiff::SignedDuration::from_hours(1000 + hours);
    patch_status::<CronJob>(cluster, name, json!({"lastScheduleTime": last.to_string()})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_at_a_tick_double_no_run() {
    let mut cluster = Cluster::start().await;
    let mut events = cluster.client.whole_informer::<Pod>().subscribe();
    for round in 0..8 {
        let name = format!("c{round}");
        let job = with_template(json!({"ttlSecondsAfterFinished": 0}));
        overdue(&cluster, &name, 0, json!({"jobTemplate": {"spec": job}})).await;
        if round % 2 == 0 {
            cluster
                .until("a Job", || !cluster.all::<Job>().is_empty())
                .await;
        }
        cluster.restart_controllers();
        exit(&cluster, &pods(&cluster, 1).await[0], 0).await;
        cluster.restart_controllers();
        cluster
            .until("the run's end", || {
                cluster.all::<Job>().is_empty() && cron_status(&cluster, &name).active.is_none()
            })
            .await;
    }
    cluster.stop().await;
    let mut runs = BTreeSet::new();
    while let Some(event) = events.try_next() {
        if let InformerEvent::Added(pod) = event {
            assert!(runs.insert(pod.metadata.generate_name.clone()));
        }
    }
    assert_eq!(runs.len(), 8);
}

#[tokio::test]
async fn concurrency_policies_and_history_limits_hold() {
    for (policy, running) in [("Allow", 2), ("Forbid", 1), ("Replace", 1)] {
        let cluster = Cluster::start().await;
        let job = with_template(json!({}));
        let spec = json!({"concurrencyPolicy": policy, "successfulJobsHistoryLimit": 1, "jobTemplate": {"spec": job}});
        overdue(&cluster, "c", 2, spec).await;
        let first = pods(&cluster, 1).await;
        cluster
            .patch::<CronJob>("c", json!({"spec": {"schedule": "@every 2h"}}))
            .await;
        if policy == "Forbid" {
            cluster
                .until("a refusal", || {
                    !cluster.messages("JobAlreadyActive").is_empty()
                })
                .await;
            assert_eq!(cluster.all::<Job>().len(), 1);
            exit(&cluster, &first[0], 0).await;
        }
        let second_runs = || {
            let names = pending(&cluster);
            names.len() == running && names != first
        };
        cluster.until("the second run", second_runs).await;
        let newest = cluster.all::<Job>().pop().unwrap();
        for pod in pending(&cluster) {
            exit(&cluster, &pod, 0).await;
        }
        let pruned = || {
            let status = cron_status(&cluster, "c");
            status.active.is_none()
                && status.last_successful_time.is_some()
                && cluster.all::<Job>().len() == 1
        };
        cluster.until("one Job of history", pruned).await;
        assert_eq!(cluster.all::<Job>()[0].metadata.uid, newest.metadata.uid);
        cluster.stop().await;
    }
}

#[tokio::test]
async fn a_timer_starts_a_run() {
    let cluster = Cluster::start().await;
    let spec = json!({"schedule": "@every 2s", "jobTemplate": {"spec": with_template(json!({}))}});
    let created = create::<CronJob>(&cluster, "c", spec)
        .await
        .metadata
        .creation_timestamp;
    cluster
        .until("a run", || cron_status(&cluster, "c").active.is_some())
        .await;
    assert!(cron_status(&cluster, "c").last_schedule_time > created);
    cluster.stop().await;
}
