//! Config files and the ClusterConfig, across restarts and on several servers.

use k8s_openapi::api::core::v1::Service;
use pintle_api::auth::UserInfo;
use pintle_client::Patch;
use pintle_kube_types::cluster_config::{NAME, RESOURCE, Spec};
use serde_json::{Value, json};

use crate::harness::{Server, config, until};

async fn spec(server: &Server) -> Value {
    let client = server.control_plane.client(UserInfo::apiserver());
    let config = client.dyn_get(&RESOURCE, None, NAME).await.unwrap();
    config.into_value()["spec"].take()
}

async fn set(server: &Server, spec: Value) {
    let client = server
        .control_plane
        .client(UserInfo::new("admin", &["system:masters"]));
    let patch = Patch::Merge(json!({"spec": spec}));
    client
        .dyn_patch(&RESOURCE, None, NAME, &patch, None)
        .await
        .unwrap();
}

async fn until_status(server: &Server, expected: &str) {
    until(expected, async || {
        let checks = server.control_plane.status();
        let check = checks.iter().find(|it| it.name == "cluster settings")?;
        let line = format!("{:?}: {}", check.health(), check.detail);
        line.starts_with(expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_applies_only_the_edits_of_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "node-a", [91, 1]);
    let mut file = json!({
        "loadBalancerRanges": ["192.0.2.240/28"], "schedulerScoringStrategy": "MostAllocated",
        "nodeMonitorGracePeriod": "20s", "nodeStartupGracePeriod": "30s500ms",
        "nodeEvictionRate": 0.0, "secondaryNodeEvictionRate": 0.2, "unhealthyZoneThreshold": 0.3,
        "largeClusterSizeThreshold": 4, "terminatedPodGcThreshold": 0,
        "defaultNotReadyTolerationSeconds": 6, "defaultUnreachableTolerationSeconds": 7,
        "anonymousAuth": true,
    });
    config.cluster = Some(Spec::from_json(&file));
    let server = Server::run(&config).await;
    assert_eq!(spec(&server).await, file);
    until_status(&server, "Ok").await;
    set(&server, json!({"nodeMonitorGracePeriod": "40s"})).await;
    server.stop().await;

    file["loadBalancerRanges"] = json!(["192.0.2.16/28"]);
    file.as_object_mut().unwrap().remove("nodeEvictionRate");
    config.cluster = Some(Spec::from_json(&file));
    let server = Server::run(&config).await;
    file["nodeMonitorGracePeriod"] = "40s".into();
    assert_eq!(spec(&server).await, file);
    let expected = "Degraded: nodeMonitorGracePeriod is 40s, but 20s in the config file of node-a";
    until_status(&server, expected).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_server_overrides_nothing_and_every_server_reports_it() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = Server::start(dirs[0].path(), [91, 2]).await;
    let settings =
        json!({"loadBalancerRanges": ["192.0.2.240/28"], "nodeMonitorGracePeriod": "20s"});
    set(&first, settings.clone()).await;
    let mut config = config(dirs[1].path(), "node-b", [91, 3]);
    config.cluster = Some(Spec::from_json(&json!({"nodeMonitorGracePeriod": "60s"})));
    first.admit(&mut config).await;
    let second = Server::run(&config).await;
    assert_eq!(spec(&second).await, settings);
    let expected = "Degraded: nodeMonitorGracePeriod is 20s, but 60s in the config file of node-b";
    until_status(&first, expected).await;
    until_status(&second, expected).await;
    set(&second, json!({"nodeMonitorGracePeriod": "1m"})).await;
    until_status(&first, "Ok").await;
    // A delete leaves only what the files have.
    let client = first.control_plane.client(UserInfo::apiserver());
    let params = pintle_client::DeleteParams::default();
    client
        .dyn_delete(&RESOURCE, None, NAME, &params)
        .await
        .unwrap();
    assert_eq!(
        Spec::from_json(&spec(&first).await),
        config.cluster.unwrap()
    );
    until_status(&second, "Ok").await;
    tokio::join!(first.stop(), second.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flag_outlasts_its_start_and_a_server_on_loopback_does_not_hold_the_api_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "node-a", [91, 4]);
    config.cluster = Some(Spec::default());
    let flags = json!({"apiAddress": "192.0.2.100"});
    config.startup.cluster_flags = Spec::from_json(&flags);
    Server::run(&config).await.stop().await;
    config.startup.cluster_flags = Spec::default();
    let server = Server::run(&config).await;
    assert_eq!(spec(&server).await, flags);

    let warning = server
        .control_plane
        .wait_for_api_address()
        .await
        .unwrap_err();
    assert!(warning.contains("--bind"), "{warning}");
    assert_eq!(*config.startup.api_backend.borrow(), None);
    let kubeconfig = std::fs::read_to_string(&config.kubeconfig).unwrap();
    assert!(kubeconfig.contains("https://127.0.0.1:"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_default_settings_refuses_what_the_first_ones_file_denies() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut config = config(dirs[0].path(), "node-b", [91, 5]);
    config.cluster = Some(Spec::from_json(&json!({"denyServiceExternalIPs": true})));
    config.forwarding = pintle_control_plane::Forwarding::Dsr;
    let first = Server::run(&config).await;
    let second = first.join(dirs[1].path(), [91, 6]).await;
    let service = json!({"metadata": {"name": "s", "namespace": "default"},
        "spec": {"externalIPs": ["192.0.2.9"], "ports": [{"port": 80}]}});
    let service: Service = serde_json::from_value(service).unwrap();
    let client = second
        .control_plane
        .client(UserInfo::new("admin", &["system:masters"]));
    let refused = client.create(&service).await.unwrap_err().to_string();
    assert!(refused.contains("external IPs is denied"), "{refused}");
    set(&first, json!({"denyServiceExternalIPs": false})).await;
    client.create(&service).await.unwrap();

    // The harness adds a member without a join, which would have been refused.
    until("the status names the difference", async || {
        let checks = second.control_plane.status();
        let check = checks.iter().find(|it| it.name == "server settings")?;
        let line = format!("{:?}: {}", check.health(), check.detail);
        (line == "Degraded: forwarding: dsr is not set on node-a").then_some(())
    })
    .await;
    tokio::join!(first.stop(), second.stop());
}
