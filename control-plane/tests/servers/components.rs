//! Panics of a server's components. `tests/privileged/components.rs` has those of a whole node.

use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use pintle_api::auth::UserInfo;
use pintle_control_plane::DatastoreConfig;
use pintle_kube_types::GroupVersionResource;
use serde_json::{from_value, json};

use crate::etcd::Etcd;
use crate::harness::{Server, config, until};

#[tokio::test(flavor = "multi_thread")]
async fn component_status_on_a_follower_shows_the_leaders_crash_loop() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let config = config(dirs[0].path(), "node-a", [91, 1]);
    let leader = Server::run(&config).await;
    let follower = leader.join(dirs[1].path(), [91, 2]).await;
    let client = follower.control_plane.client(UserInfo::apiserver());
    let resource = GroupVersionResource::of("", "v1", "componentstatuses");
    let message = async |name| {
        let status = client.dyn_get(&resource, None, name).await.ok()?;
        let status = serde_json::to_value(&status).unwrap();
        Some(status["conditions"][0]["message"].as_str()?.to_owned())
    };
    let is_ok = async |name| message(name).await.filter(|it| it == "ok");
    until("a healthy scheduler", async || is_ok("scheduler").await).await;

    let crash_loop = "server/scheduler is restarting: panicked: injected fault";
    until(crash_loop, async || {
        assert!(config.components.inject_panic("server/scheduler"));
        message("scheduler")
            .await
            .filter(|it| it.starts_with(crash_loop))
    })
    .await;
    until("healthy controllers", async || {
        is_ok("controller-manager").await
    })
    .await;
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_components_of_an_external_etcd_and_an_api_service_restart() {
    let Some(etcd) = Etcd::start() else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "node-a", [91, 3]);
    config.datastore = Some(DatastoreConfig {
        address: etcd.address("etcd"),
        tls: None,
    });
    let server = Server::run(&config).await;
    let client = server.control_plane.client(UserInfo::apiserver());
    let name = "v1.example.com";
    let service = json!({"metadata": {"name": name}, "spec": {
        "group": "example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "missing"},
    }});
    client
        .create::<APIService>(&from_value(service).unwrap())
        .await
        .unwrap();

    for id in [
        "server/etcd-claim",
        "server/etcd-election",
        "server/etcd-mirror",
        "server/aggregator/v1.example.com",
    ] {
        until(id, async || {
            config.components.inject_panic(id).then_some(())
        })
        .await;
        until(&format!("a restart of {id}"), async || {
            let mut reports = config.components.reports().into_iter();
            reports.find(|it| it.id == id && it.failures == 1 && it.health.is_working())
        })
        .await;
    }
    // The controllers need both the leadership and the mirror.
    let namespace: Namespace = from_value(json!({"metadata": {"name": "after"}})).unwrap();
    client.create(&namespace).await.unwrap();
    let accounts = client.informer::<ServiceAccount>();
    until("a ServiceAccount", async || accounts.get("after/default")).await;
    server.stop().await;
}
