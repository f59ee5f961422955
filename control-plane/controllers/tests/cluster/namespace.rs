//! The life cycle of a namespace.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_is_furnished_and_emptied() {
    let cluster = Cluster::start().await;
    cluster
        .create::<Namespace>(json!({"metadata": {"name": "team"}}))
        .await;
    cluster
        .until("its furniture", || {
            cluster.get::<ServiceAccount>("team/default").is_some()
                && cluster
                    .get::<ConfigMap>("team/kube-root-ca.crt")
                    .is_some_and(|map| {
                        map.data
                            .as_ref()
                            .and_then(|data| data.get("ca.crt"))
                            .map(String::as_str)
                            == Some("PEM")
                    })
        })
        .await;
    cluster.delete::<ConfigMap>("team/kube-root-ca.crt").await;
    cluster
        .until("the certificate again", || {
            cluster.get::<ConfigMap>("team/kube-root-ca.crt").is_some()
        })
        .await;
    cluster
        .create::<Deployment>(json!({
            "metadata": {"name": "web", "namespace": "team"},
            "spec": {
                "replicas": 2,
                "selector": {"matchLabels": {"app": "web"}},
                "template": {
                    "metadata": {"labels": {"app": "web"}},
                    "spec": {"containers": [{"name": "web", "image": "nginx:1.27"}]},
                },
            },
        }))
        .await;
    cluster
        .until("2 pods", || {
            cluster
                .all::<Pod>()
                .iter()
                .filter(|pod| {
                    pod.status
                        .as_ref()
                        .is_some_and(|status| status.pod_ip.is_some())
                })
                .count()
                == 2
        })
        .await;
    cluster.delete::<Namespace>("team").await;
    cluster
        .until("its end", || cluster.get::<Namespace>("team").is_none())
        .await;
    // Each kind comes by a watch of its own.
    cluster
        .until("nothing left in it", || {
            cluster.all::<Pod>().is_empty()
                && cluster.get::<ServiceAccount>("team/default").is_none()
        })
        .await;
    let (left, _) = cluster
        .client
        .list::<Event>(Some("team"), &ListParams::default())
        .await
        .unwrap();
    assert!(left.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_waits_for_an_api_that_was_never_discovered() {
    let cluster = Cluster::start().await;
    let name = "v1.gone.example";
    let spec = json!({
        "group": "gone.example", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "default", "name": "gone"},
    });
    let service = json!({"metadata": {"name": name}, "spec": spec});
    cluster.create::<APIService>(service).await;
    let (client, params) = (&cluster.client, DeleteParams::default());
    let mut changes = client.resource_changes();
    while client.discovery_failures().is_empty() {
        changes.changed().await.unwrap();
    }
    let team = json!({"metadata": {"name": "team"}});
    cluster.create::<Namespace>(team).await;
    client
        .delete::<Namespace>(None, "team", &params)
        .await
        .unwrap();
    cluster
        .until("the condition", || {
            let status = cluster
                .get::<Namespace>("team")
                .and_then(|it| it.status.clone());
            let conditions = status.and_then(|it| it.conditions).unwrap_or_default();
            let mut messages = conditions.into_iter().filter_map(|it| it.message);
            messages.any(|it| it.contains("1 failing") && it.contains("gone.example/v1: "))
        })
        .await;
    client
        .delete::<APIService>(None, name, &params)
        .await
        .unwrap();
    cluster
        .until("its end", || cluster.get::<Namespace>("team").is_none())
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn network_policies_outlast_the_pods_of_a_terminating_namespace() {
    use k8s_openapi::api::networking::v1::NetworkPolicy;

    let cluster = Cluster::start().await;
    let client = &cluster.client;
    cluster
        .create::<Namespace>(json!({"metadata": {"name": "team"}}))
        .await;
    cluster
        .until("its account", || {
            cluster.get::<ServiceAccount>("team/default").is_some()
        })
        .await;
    let mut pod = apps::template("db:1");
    pod["metadata"] = json!({"name": "a", "namespace": "team", "finalizers": ["example.com/hold"]});
    cluster.create::<Pod>(pod).await;
    let policy =
        json!({"metadata": {"name": "a", "namespace": "team"}, "spec": {"podSelector": {}}});
    cluster.create::<NetworkPolicy>(policy).await;
    cluster.delete::<Namespace>("team").await;
    cluster
        .until("a report of what remains", || {
            !apps::fields::<Namespace>(&cluster, "/status/conditions/0/type").is_empty()
        })
        .await;
    let policy = async || client.get::<NetworkPolicy>(Some("team"), "a").await;
    assert_eq!(policy().await.unwrap().metadata.deletion_timestamp, None);

    let release = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    client
        .patch::<Pod>(Some("team"), "a", &release, None)
        .await
        .unwrap();
    cluster
        .until("its end", || cluster.get::<Namespace>("team").is_none())
        .await;
    assert!(policy().await.unwrap_err().is_not_found());
    cluster.stop().await;
}
