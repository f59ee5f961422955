//! A node's share of the BGPNeighbors, and their status.

use k8s_openapi::api::core::v1::Secret;
use pintle_client::{DeleteParams, Patch};
use pintle_kube_types::Object;
use pintle_kube_types::bgp::{GROUP_RESOURCE, RESOURCE, SESSION_KEY, SESSIONS};
use serde_json::Value;

use super::*;

/// Waits for a version of the node's configuration with this value.
async fn until_config(session: &mut Session, pointer: &str, expected: Value) {
    loop {
        let config = session
            .change(Resource::Unspecified, SESSION_KEY)
            .await
            .unwrap_or_default();
        if config.pointer(pointer) == Some(&expected) {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_selected_nodes_get_the_password_and_only_cordoned_ones_their_successors() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 179]).await;
    let control_plane = &server.control_plane;
    let admin = control_plane.client(UserInfo::apiserver());
    let channel = join(control_plane, "node-a").await;
    let hello = Hello {
        resources: vec![GROUP_RESOURCE.to_owned()],
        ..hello(control_plane, 0)
    };
    let mut session = Session::open(&channel, hello).await.unwrap();
    node_with_pod(control_plane, &mut session).await;
    let edit = async |node: &str, patch: Value| {
        admin
            .patch::<Node>(None, node, &Patch::Merge(patch), None)
            .await
            .unwrap();
    };
    let secret = json!({"metadata": {"name": "md5", "namespace": "kube-system"}, "data": {"password": "YQ==", "other": "YmJi".repeat(8000)}});
    admin.create::<Secret>(&json(secret)).await.unwrap();
    let neighbor = json!({"metadata": {"name": "tor"}, "spec": {
        "address": "192.0.2.1", "peerASN": 1, "localASN": 2, "passwordSecret": "md5",
        "nodeSelector": {"matchLabels": {"rack": "a"}},
        "announce": [{"type": "LoadBalancer", "cidrs": ["203.0.113.0/28"]}],
    }});
    admin
        .dyn_create(
            &RESOURCE,
            None,
            None,
            None,
            Object::from_value(neighbor).unwrap(),
        )
        .await
        .unwrap();
    until_config(&mut session, "/neighbors", json!({})).await;
    let mut changes = session.deltas.iter().flat_map(|it| &it.changes);
    assert!(changes.all(|it| it.resource() != Resource::Secret));
    let mut settings = session.deltas.iter().flat_map(|it| &it.settings);
    assert!(settings.all(|it| it.bgp_passwords.is_empty()));

    edit("node-a", json!({"metadata": {"labels": {"rack": "a"}}})).await;
    for password in ["a", "c"] {
        let expected = [("tor".to_owned(), password.into())].into();
        session.settings(|it| it.bgp_passwords == expected).await;
        let rotate = Patch::Merge(json!({"data": {"password": "Yw=="}}));
        admin
            .patch::<Secret>(Some("kube-system"), "md5", &rotate, None)
            .await
            .unwrap();
    }

    let other = json!({
        "metadata": {"name": "node-b", "labels": {"rack": "a"}, "annotations": {SESSIONS: r#"{"tor":"Established"}"#}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    });
    admin.create::<Node>(&json(other)).await.unwrap();
    let status = json!({"nodes": 2, "established": 1, "failures": [{"node": "node-a", "message": "the node is not Ready"}]});
    until("the status counts the sessions", async || {
        let stored = admin.dyn_get(&RESOURCE, None, "tor").await.unwrap();
        (stored.pointer("/status") == Some(&status)).then_some(())
    })
    .await;
    for (cordoned, successors) in [("node-a", json!(["node-b"])), ("node-b", json!([]))] {
        edit(cordoned, json!({"spec": {"unschedulable": true}})).await;
        until_config(&mut session, "/successors/0/nodes", successors).await;
    }
    edit("node-a", json!({"spec": {"unschedulable": false}})).await;
    until_config(&mut session, "/successors", json!([])).await;

    edit("node-a", json!({"metadata": {"labels": {"rack": "b"}}})).await;
    session.settings(|it| it.bgp_passwords.is_empty()).await;
    admin
        .dyn_delete(&RESOURCE, None, "tor", &DeleteParams::default())
        .await
        .unwrap();
    until_config(&mut session, "", Value::Null).await;
    drop(session);
    server.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many nodes"]
async fn a_node_that_changes_does_not_make_the_server_read_all_others() {
    const NODES: usize = 60;
    const CHANGES: usize = 30;
    if !pintle_needs::own_process() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 179]).await;
    pintle_wait::count_only_idle_time(&[]);
    let admin = server.control_plane.client(UserInfo::apiserver());
    for number in 0..NODES {
        let node = json!({"metadata": {"name": format!("n{number}")}});
        admin.create::<Node>(&json(node)).await.unwrap();
    }
    let spec = json!({"address": "192.0.2.1", "peerASN": 1, "localASN": 2});
    let neighbor = Object::from_value(json!({"metadata": {"name": "tor"}, "spec": spec})).unwrap();
    admin
        .dyn_create(&RESOURCE, None, None, None, neighbor)
        .await
        .unwrap();
    let edit = async |patch: Value| {
        let patch = Patch::Merge(patch);
        admin.patch::<Node>(None, "n0", &patch, None).await.unwrap();
    };
    let settled = async || {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        usize::try_from(pintle_metrics::server::count_listed(0)).unwrap()
    };
    for is_cordoned in [false, true] {
        edit(json!({"spec": {"unschedulable": is_cordoned}})).await;
        let before = settled().await;
        for number in 0..CHANGES {
            edit(json!({"metadata": {"labels": {"rack": number.to_string()}}})).await;
        }
        let listed = settled().await - before;
        assert!(
            (1..NODES * CHANGES / 2).contains(&listed),
            "{is_cordoned}: {listed}"
        );
    }
    server.stop().await;
}
