//! A controller that waits is woken by the change that it waits for.

use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use pintle_wait::count_only_idle_time;

use super::apps::{fields, template};
use super::*;

/// Each change of the object is a further failure, which takes its backoff to the limit of 15 seconds.
async fn exhaust_backoff<K: Kind>(cluster: &Cluster, name: &str) {
    for i in 0..14 {
        cluster
            .patch::<K>(
                name,
                json!({"metadata": {"labels": {"try": i.to_string()}}}),
            )
            .await;
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
}

async fn before_the_retry(cluster: &Cluster, what: &str, test: impl Fn() -> bool) {
    let wait = tokio::time::timeout(Duration::from_secs(12), cluster.until(what, test));
    wait.await.expect(what);
}

#[tokio::test]
async fn no_controller_of_an_idle_cluster_counts_as_stalled() {
    use pintle_supervisor::{Health, STALL_TIMEOUT};

    if !pintle_needs::own_process() {
        return;
    }
    count_only_idle_time(&[]);
    let mut cluster = Cluster::start().await;
    cluster.controllers.cancel();
    let config = ControllersConfig::new(cluster.client.clone(), "10.244.0.0/16", "PEM");
    let (components, stop) = (config.components.clone(), cluster.stop.clone());
    let controllers = async move { pintle_controllers::run(config, stop).await.unwrap() };
    cluster.tasks.spawn(controllers);
    pintle_wait::until(|| !components.reports().is_empty()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    tokio::time::advance(2 * STALL_TIMEOUT).await;
    // One that was working during the jump recovers with its next step.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let mut stalled = components.reports();
    stalled.retain(|it| matches!(it.health, Health::Stalled(_)));
    assert!(stalled.is_empty(), "{stalled:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_refused_workload_follows_its_service_account_class_and_quota() {
    if !pintle_needs::own_process() {
        return;
    }
    count_only_idle_time(&[]);
    let cluster = Cluster::start().await;
    let metadata = json!({"name": "x", "namespace": "default"});
    let quota = json!({"metadata": metadata, "spec": {"hard": {"pods": "0"}}});
    cluster.create::<ResourceQuota>(quota).await;
    let mut pod = template("db:1");
    pod["spec"]["serviceAccountName"] = "x".into();
    pod["spec"]["priorityClassName"] = "x".into();
    cluster
        .create::<ReplicationController>(json!({"metadata": metadata, "spec": {"template": pod}}))
        .await;
    exhaust_backoff::<ReplicationController>(&cluster, "x").await;
    cluster
        .create::<ServiceAccount>(json!({"metadata": metadata}))
        .await;
    let says = |text: &str| {
        fields::<Event>(&cluster, "/message")
            .concat()
            .contains(text)
    };
    before_the_retry(&cluster, "the account", || says("PriorityClass")).await;
    cluster
        .create::<PriorityClass>(json!({"metadata": {"name": "x"}, "value": 1}))
        .await;
    before_the_retry(&cluster, "the class", || says("exceeded quota")).await;
    cluster
        .patch::<ResourceQuota>("x", json!({"spec": {"hard": {"pods": "1"}}}))
        .await;
    before_the_retry(&cluster, "the quota", || says("Created pod")).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_namespace_waits_for_a_finalizer_but_not_for_the_retries_of_a_job() {
    if !pintle_needs::own_process() {
        return;
    }
    count_only_idle_time(&[]);
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    cluster
        .create::<Namespace>(json!({"metadata": {"name": "team"}}))
        .await;
    let held = json!({"name": "held", "namespace": "team", "finalizers": ["example.com/hold"]});
    cluster.create::<ConfigMap>(json!({"metadata": held})).await;
    let mut pod = template("db:1");
    pod["spec"]["restartPolicy"] = "Never".into();
    let job = json!({"metadata": {"name": "j", "namespace": "team"}, "spec": {
        "completionMode": "Indexed", "completions": 2, "parallelism": 2, "backoffLimitPerIndex": 2, "template": pod,
    }});
    cluster.create::<Job>(job).await;
    cluster
        .until("2 pods", || cluster.all::<Pod>().len() == 2)
        .await;
    cluster.delete::<Namespace>("team").await;
    cluster
        .until("no Job", || cluster.all::<Job>().is_empty())
        .await;

    exhaust_backoff::<Namespace>(&cluster, "team").await;
    let release = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    client
        .patch::<ConfigMap>(Some("team"), "held", &release, None)
        .await
        .unwrap();
    before_the_retry(&cluster, "its end", || {
        cluster.get::<Namespace>("team").is_none()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paced_workload_follows_each_change_and_records_its_events() {
    let cluster = Cluster::start().await;
    let mut pod = template("db:1");
    pod["spec"]["schedulerName"] = "other".into();
    let metadata = json!({"name": "x", "namespace": "default"});
    let set = json!({"metadata": metadata, "spec": {"replicas": 0, "template": pod}});
    cluster.create::<ReplicationController>(set).await;
    for replicas in [80, 60, 61] {
        let patch = json!({"spec": {"replicas": replicas}});
        cluster.patch::<ReplicationController>("x", patch).await;
        let reported = || {
            Some(
                cluster
                    .get::<ReplicationController>("default/x")?
                    .status
                    .as_ref()?
                    .replicas,
            )
        };
        let counted = || i32::try_from(cluster.all::<Pod>().len()).ok();
        cluster
            .until("the replicas", || {
                [reported(), counted()] == [Some(replicas); 2]
            })
            .await;
    }
    let is_combined = || cluster.all::<Event>().iter().any(|it| it.count == Some(16));
    cluster.until("the combined Event", is_combined).await;
    assert_eq!(cluster.messages("SuccessfulCreate").len(), 10);
    cluster.stop().await;
}
