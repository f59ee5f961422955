//! Objects whose data the server reads from the store.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_receives_the_data_of_a_large_config_map() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 77]).await;
    let control_plane = &server.control_plane;
    let channel = join(control_plane, "node-a").await;
    let open = async || Session::open(&channel, hello(control_plane, 0)).await;
    let mut session = open().await.unwrap();
    node_with_pod(control_plane, &mut session).await;
    session.change(Resource::ConfigMap, "default/used").await;

    let data = json!({"a": "x".repeat(100_000)});
    let large = json!({"metadata": {"name": "used", "namespace": "default"}, "data": data});
    let admin = control_plane.client(UserInfo::apiserver());
    let large: k8s_openapi::api::core::v1::ConfigMap = json(large);
    admin.update(&large).await.unwrap();
    let changed = session.change(Resource::ConfigMap, "default/used").await;
    assert_eq!(changed.unwrap()["data"], data);
    let mut session = open().await.unwrap();
    let listed = session.change(Resource::ConfigMap, "default/used").await;
    assert_eq!(listed.unwrap()["data"], data);
    server.stop().await;
}
