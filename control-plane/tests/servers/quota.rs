//! The store's quota in whole servers.

use k8s_openapi::api::core::v1::ConfigMap;
use pintle_api::auth::UserInfo;
use pintle_client::DeleteParams;
use pintle_proto::admin::{Check, Health};
use serde_json::{from_value, json};

use crate::harness::{Server, config, until};

fn check(server: &Server) -> Check {
    let mut checks = server.control_plane.status().into_iter();
    checks.find(|it| it.name == "store quota").unwrap()
}

fn config_map(index: usize) -> ConfigMap {
    let metadata = json!({"namespace": "default", "name": format!("c{index}")});
    from_value(json!({"metadata": metadata, "data": {"a": "x".repeat(900_000)}})).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_server_joins_a_larger_store_and_sets_the_quota_of_all() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let large = Server::start(dirs[0].path(), [98, 1]).await;
    let client = large.control_plane.client(UserInfo::apiserver());
    for index in 0..20 {
        client.create(&config_map(index)).await.unwrap();
    }
    assert_eq!(check(&large).health(), Health::Ok);

    let mut config = config(dirs[1].path(), "small", [98, 2]);
    config.store_quota = Some("16Mi".parse().unwrap());
    large.admit(&mut config).await;
    let small = Server::run(&config).await;
    for server in [&small, &large] {
        let is_degraded = |it: &Check| it.health() == Health::Degraded;
        let check = until("a warning", async || {
            Some(check(server)).filter(is_degraded)
        })
        .await;
        for part in [
            "refused",
            "of 16.0MiB",
            "ConfigMap",
            "namespace default",
            "server small",
        ] {
            assert!(check.detail.contains(part), "{}", check.detail);
        }
    }
    assert_eq!(client.create(&config_map(20)).await.unwrap_err().code, 403);

    for index in 0..20 {
        let name = format!("c{index}");
        let params = DeleteParams::default();
        client
            .delete::<ConfigMap>(Some("default"), &name, &params)
            .await
            .unwrap();
    }
    until("space", async || client.create(&config_map(20)).await.ok()).await;
    assert_eq!(check(&large).health(), Health::Ok);
    small.stop().await;
    large.stop().await;
}
