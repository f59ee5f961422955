//! Workloads whose pods pile up unscheduled.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use serde_json::json;

use super::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_million_replicas_are_throttled_and_other_workloads_are_not() {
    let cluster = Cluster::start().await;
    let metadata = json!({"name": "typo", "namespace": "default"});
    let template = |app: &str, restart: &str| {
        json!({"metadata": {"labels": {"app": app}}, "spec": {
            "restartPolicy": restart,
            "schedulerName": "missing",
            "containers": [{"name": "app", "image": "app"}],
        }})
    };
    let spec = json!({"replicas": 1_000_000, "template": template("rc", "Always")});
    let object = json!({"metadata": metadata, "spec": spec});
    cluster.create::<ReplicationController>(object).await;
    let spec = json!({"parallelism": 100_000, "template": template("job", "Never")});
    let object = json!({"metadata": metadata, "spec": spec});
    cluster.create::<Job>(object).await;
    let spec = json!({
        "replicas": 1_000_000,
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": {"app": "set"}},
        "template": template("set", "Always"),
    });
    let object = json!({"metadata": metadata, "spec": spec});
    cluster.create::<StatefulSet>(object).await;
    let reported = || cluster.messages("CreationThrottled").len() >= 3;
    cluster.until("an Event for each", reported).await;
    let pods = cluster.all::<Pod>().len();
    assert!((500..1000).contains(&pods), "{pods}");

    cluster.create_web(100).await;
    cluster
        .until("the healthy pods", || cluster.web_is_complete(100))
        .await;

    let undo = |field: &str| json!({"spec": {field: 0}});
    cluster.patch::<Job>("typo", undo("parallelism")).await;
    cluster.patch::<StatefulSet>("typo", undo("replicas")).await;
    cluster
        .patch::<ReplicationController>("typo", undo("replicas"))
        .await;
    cluster
        .until("no other pods", || cluster.all::<Pod>().len() == 100)
        .await;
    cluster.stop().await;
}
