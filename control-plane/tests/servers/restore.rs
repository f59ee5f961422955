//! The restore of a namespace, together with the controllers that act on it.

use futures_util::StreamExt;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use pintle_api::auth::UserInfo;
use pintle_client::{Client, DeleteParams, ListParams, Patch};
use pintle_kube_types::cluster_config::Spec;
use pintle_proto::admin::RestoreRequest;
use serde_json::{from_value, json};
use tokio_util::sync::CancellationToken;

use crate::harness::{Server, config, until};

/// Restores `shop` under this name, and returns the details of the report.
async fn restore(server: &Server, name: &str) -> String {
    let request = RestoreRequest {
        backup: "latest".to_owned(),
        namespace: "shop".to_owned(),
        new_name: name.to_owned(),
        ..RestoreRequest::default()
    };
    let (mut steps, mut details) = (
        server
            .control_plane
            .restore(request, CancellationToken::new()),
        String::new(),
    );
    while let Some(step) = steps.next().await {
        if let Some(object) = step.unwrap().object {
            assert_ne!(object.result, "failed", "{object:?}");
            details += &object.detail;
        }
    }
    details
}

async fn address(client: &Client, namespace: &str, name: &str) -> String {
    until("an address", async || {
        let service = client.get::<Service>(Some(namespace), name).await.ok()?;
        service.status?.load_balancer?.ingress?.pop()?.ip
    })
    .await
}

async fn expose(client: &Client, namespace: &str, name: &str) -> String {
    let service = json!({"metadata": {"name": name, "namespace": namespace}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    client
        .create::<Service>(&from_value(service).unwrap())
        .await
        .unwrap();
    address(client, namespace, name).await
}

async fn image(client: &Client, pod: &str) -> String {
    until(pod, async || {
        client
            .get::<Pod>(Some("shop"), pod)
            .await
            .ok()?
            .spec?
            .containers
            .pop()?
            .image
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_gives_back_addresses_and_the_revision_that_a_partition_holds() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "node-a", [87, 6]);
    config.cluster = Some(Spec::from_json(
        &json!({"loadBalancerRanges": ["192.0.2.16/28"]}),
    ));
    let server = Server::run(&config).await;
    let client = server.control_plane.client(UserInfo::apiserver());
    client
        .create::<Namespace>(&from_value(json!({"metadata": {"name": "shop"}})).unwrap())
        .await
        .unwrap();
    let mut saved = Vec::new();
    for name in ["a", "c", "b"] {
        saved.push((name, expose(&client, "shop", name).await));
    }
    let template = |image: &str| json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": image}]}});
    let set = json!({"metadata": {"name": "db", "namespace": "shop"}, "spec": {
        "replicas": 2, "podManagementPolicy": "Parallel", "updateStrategy": {"rollingUpdate": {"partition": 1}},
        "selector": {"matchLabels": {"a": "b"}}, "template": template("db:1"),
    }});
    client
        .create::<StatefulSet>(&from_value(set).unwrap())
        .await
        .unwrap();
    let status = async || {
        client
            .get::<StatefulSet>(Some("shop"), "db")
            .await
            .ok()?
            .status
    };
    until("a revision", async || status().await?.current_revision).await;
    let update = Patch::Merge(json!({"spec": {"template": template("db:2")}}));
    client
        .patch::<StatefulSet>(Some("shop"), "db", &update, None)
        .await
        .unwrap();
    until("a second revision", async || {
        status()
            .await
            .filter(|it| it.update_revision != it.current_revision)
    })
    .await;
    server.control_plane.backups().unwrap().now().await.unwrap();
    client
        .delete::<Namespace>(None, "shop", &DeleteParams::default())
        .await
        .unwrap();
    until("the namespace is gone", async || {
        client.get::<Namespace>(None, "shop").await.err()
    })
    .await;

    restore(&server, "trial").await;
    assert_eq!(address(&client, "trial", "a").await, "192.0.2.19");
    assert_eq!(expose(&client, "default", "newcomer").await, saved[0].1);
    let details = restore(&server, "shop").await;
    assert!(
        details.contains("192.0.2.22 replaces 192.0.2.16"),
        "{details}"
    );
    for (name, before) in &saved[1..] {
        assert_eq!(address(&client, "shop", name).await, *before);
    }
    assert_eq!(
        [image(&client, "db-0").await, image(&client, "db-1").await],
        ["db:1", "db:2"]
    );
    let (revisions, _) = client
        .list::<ControllerRevision>(Some("shop"), &ListParams::default())
        .await
        .unwrap();
    assert_eq!(revisions.len(), 2);
    server.stop().await;
}
