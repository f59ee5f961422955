//! Several servers of one cluster: the API works on each, and outlives any of them.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use pintle_api::auth::UserInfo;
use pintle_client::PodView;
use serde_json::json;

use crate::harness::{Server, until};

fn config_map(name: &str) -> ConfigMap {
    serde_json::from_value(json!({
        "metadata": {"name": name, "namespace": "default"},
        "data": {"a": "1"},
    }))
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_serve_and_outlive_one() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = Server::start(dirs[0].path(), [79, 1]).await;
    assert_eq!(first.control_plane.members().unwrap().len(), 1);
    let mut others = Vec::new();
    for (at, dir) in dirs.iter().enumerate().skip(1) {
        let pods = [79, u8::try_from(at + 1).unwrap()];
        others.push(first.join(dir.path(), pods).await);
    }
    until("all three vote", async || {
        let members = first.control_plane.members().unwrap();
        (members.len() == 3 && members.iter().all(|member| member.voter)).then_some(())
    })
    .await;

    // Written through one, read through another.
    let admin = |server: &Server| server.control_plane.client(UserInfo::apiserver());
    let second = admin(&others[0]);
    second.create(&config_map("through-second")).await.unwrap();
    let read: ConfigMap = admin(&others[1])
        .get(Some("default"), "through-second")
        .await
        .unwrap();
    assert_eq!(read.data.unwrap()["a"], "1");
    let informer = second.informer::<pintle_client::Cached<ConfigMap>>();
    until("an informer of a follower is in step", async || {
        informer.has_synced().then_some(())
    })
    .await;
    admin(&first)
        .create(&config_map("through-first"))
        .await
        .unwrap();
    until("a follower's informer hears of it", async || {
        informer.get("default/through-first")
    })
    .await;

    // Without the first, which led, the others go on: writes, and controllers on the new leader.
    first.stop().await;
    until("a write succeeds again", async || {
        second.create(&config_map("after")).await.ok()
    })
    .await;
    let deployment: Deployment = serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "web", "image": "web"}]},
            },
        },
    }))
    .unwrap();
    second.create(&deployment).await.unwrap();
    let third = admin(&others[1]);
    let pods = third.informer::<PodView>();
    until("the new leader's controllers make pods", async || {
        (pods.has_synced() && pods.list().len() == 2).then_some(())
    })
    .await;
    let status = others[0].control_plane.status();
    let store = status.iter().find(|check| check.name == "store").unwrap();
    assert!(store.detail.contains("3 members"), "{}", store.detail);
    for server in others {
        server.stop().await;
    }
}
