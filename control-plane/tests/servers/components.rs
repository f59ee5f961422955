//! The health of a server's components, as other servers' clients see it.

use pintle_api::auth::UserInfo;
use pintle_kube_types::GroupVersionResource;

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
        message("scheduler").await.filter(|it| it == crash_loop)
    })
    .await;
    until("healthy controllers", async || {
        is_ok("controller-manager").await
    })
    .await;
    follower.stop().await;
    leader.stop().await;
}
