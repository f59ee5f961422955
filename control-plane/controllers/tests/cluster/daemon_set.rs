//! DaemonSets: placement, rollouts and history.

use super::apps::{db, fields, report, set_image, undo, until_fields, until_status};
use super::*;

async fn until_rolled(cluster: &Cluster, nodes: &[&str]) {
    let all = nodes.len();
    let expected = json!({
        "desiredNumberScheduled": all, "updatedNumberScheduled": all, "numberAvailable": all,
    });
    until_status::<DaemonSet>(cluster, expected).await;
    until_fields::<Pod>(cluster, "/spec/nodeName", nodes).await;
}

async fn edit_node(cluster: &Cluster, node: &str, patch: Value) {
    cluster
        .client
        .patch::<Node>(None, node, &Patch::Merge(patch), None)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_follow_the_labels_taints_and_existence_of_nodes() {
    let cluster = Cluster::start_with(NodeLife {
        quarantine: Duration::from_millis(100),
        ..NodeLife::default()
    })
    .await;
    let spec = json!({"template": {"spec": {"nodeSelector": {"disk": "ssd"}}}});
    cluster.create::<DaemonSet>(db(&spec)).await;
    until_status::<DaemonSet>(&cluster, json!({"desiredNumberScheduled": 0})).await;
    cluster.add_node("node2").await;
    for (node, cordoned) in [("node1", false), ("node2", true)] {
        let labels = json!({"labels": {"disk": "ssd"}});
        let patch = json!({"metadata": labels, "spec": {"unschedulable": cordoned}});
        edit_node(&cluster, node, patch).await;
    }
    until_rolled(&cluster, &["node1", "node2"]).await;

    let taint = |effect: &str| json!({"spec": {"taints": [{"key": "gpu", "effect": effect}]}});
    edit_node(&cluster, "node1", taint("NoSchedule")).await;
    until_status::<DaemonSet>(&cluster, json!({"numberMisscheduled": 1})).await;
    edit_node(&cluster, "node1", taint("NoExecute")).await;
    until_rolled(&cluster, &["node2"]).await;
    let tolerant = json!({"spec": {"tolerations": [{"key": "gpu", "operator": "Exists"}]}});
    cluster
        .patch::<DaemonSet>("db", json!({"spec": {"template": tolerant}}))
        .await;
    until_rolled(&cluster, &["node1", "node2"]).await;

    cluster.delete::<Node>("node2").await;
    until_rolled(&cluster, &["node1"]).await;
    edit_node(&cluster, "node1", json!({"metadata": {"labels": null}})).await;
    until_fields::<Pod>(&cluster, "/metadata/name", &[]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_rollout_is_undone_without_restarting_other_pods() {
    const IMAGE: &str = "/spec/containers/0/image";
    let nodes = ["node1", "node2", "node3"];
    for surge in [0, 1] {
        let mut cluster = Cluster::start().await;
        cluster.add_node("node2").await;
        cluster.add_node("node3").await;
        let rolling = json!({"maxSurge": surge, "maxUnavailable": 1 - surge});
        cluster
            .create::<DaemonSet>(db(&json!({"updateStrategy": {"rollingUpdate": rolling}})))
            .await;
        until_rolled(&cluster, &nodes).await;
        let mut kept = fields::<Pod>(&cluster, "/metadata/uid");
        cluster.patch::<DaemonSet>("db", set_image("manual")).await;
        let stuck = ["db:1", "db:1", "db:1", "manual"];
        until_fields::<Pod>(&cluster, IMAGE, &stuck[1 - surge..]).await;
        cluster.restart_controllers();
        undo::<DaemonSet>(&cluster, 1).await;
        until_rolled(&cluster, &nodes).await;
        kept.retain(|uid| fields::<Pod>(&cluster, "/metadata/uid").contains(uid));
        assert_eq!(kept.len(), 2 + surge);

        cluster.patch::<DaemonSet>("db", set_image("db:2")).await;
        until_fields::<Pod>(&cluster, IMAGE, &["db:2"; 3]).await;
        until_fields::<ControllerRevision>(&cluster, "/revision", &["2", "3", "4"]).await;
        let generation = "/metadata/labels/pod-template-generation";
        assert_eq!(fields::<Pod>(&cluster, generation), ["4"; 3]);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_pods_are_replaced_with_backoff() {
    let cluster = Cluster::start().await;
    cluster.create::<DaemonSet>(db(&json!({}))).await;
    until_rolled(&cluster, &["node1"]).await;
    let start = tokio::time::Instant::now();
    for _ in 0..2 {
        let failed = fields::<Pod>(&cluster, "/metadata/name");
        report(&cluster, &failed[0], "Failed").await;
        cluster
            .until("its removal", || {
                fields::<Pod>(&cluster, "/metadata/name") != failed
            })
            .await;
        until_fields::<Pod>(&cluster, "/status/phase", &["Running"]).await;
    }
    assert!(start.elapsed() >= Duration::from_secs(1));
    cluster.stop().await;
}
