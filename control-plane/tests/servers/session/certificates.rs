//! Which ClusterTrustBundles and PodCertificateRequests a node is sent.

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use pintle_client::{DeleteParams, Patch};
use pintle_kube_types::certificates::{BUNDLES, REQUESTS};

use super::storage::{Cache, create};
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_sent_only_the_bundles_of_its_pods_and_its_own_requests() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 146]).await;
    let control_plane = &server.control_plane;
    let admin = &control_plane.client(UserInfo::apiserver());
    let bundle = async |name: &str, signer: &str, stage: &str| {
        let bundle = json!({"metadata": {"name": name, "labels": {"stage": stage}},
            "spec": {"signerName": signer, "trustBundle": *control_plane.ca_pem()}});
        create::<ClusterTrustBundle>(admin, bundle).await;
    };
    let request = async |node: &str| {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let stub = rcgen::CertificateParams::default().serialize_request(&key);
        let request = json!({"metadata": {"name": node, "namespace": "default"}, "spec": {
            "signerName": "a.b/c", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
            "nodeName": node, "nodeUID": "3", "stubPKCS10Request": ByteString(stub.unwrap().der().to_vec())}});
        create::<PodCertificateRequest>(admin, request).await;
    };
    bundle("unused", "", "live").await;
    bundle("a.b:c:live", "a.b/c", "live").await;
    bundle("a.b:c:next", "a.b/c", "next").await;
    request("node-b").await;
    let account = json!({"metadata": {"name": "own", "namespace": "default"}});
    create::<ServiceAccount>(admin, account).await;
    let selector = json!({"matchLabels": {"stage": "live"}});
    let sources = json!([
        {"clusterTrustBundle": {"path": "a", "name": "named"}},
        {"clusterTrustBundle": {"path": "b", "signerName": "a.b/c", "labelSelector": selector}},
    ]);
    let pod = json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {
        "nodeName": "node-a", "serviceAccountName": "own", "containers": [{"name": "a", "image": "nginx"}],
        "volumes": [{"name": "v", "projected": {"sources": sources}}]}});
    create::<Pod>(admin, pod).await;

    let channel = join(control_plane, "node-a").await;
    let asking = Hello {
        resources: vec![BUNDLES.to_owned(), REQUESTS.to_owned()],
        ..hello(control_plane, 0)
    };
    let mut session = Session::open(&channel, asking).await.unwrap();
    let mut cache = Cache::default();
    let mut expected = vec!["pods default/p", "clustertrustbundles a.b:c:live"];
    cache.becomes(&mut session, &expected).await;

    bundle("a.b:unused:live", "a.b/unused", "live").await;
    bundle("named", "", "").await;
    request("node-a").await;
    for (name, stage) in [("a.b:c:next", "live"), ("a.b:c:live", "old")] {
        let patch = Patch::Merge(json!({"metadata": {"labels": {"stage": stage}}}));
        let patched = admin.patch::<ClusterTrustBundle>(None, name, &patch, None);
        patched.await.unwrap();
    }
    expected[1] = "podcertificaterequests default/node-a";
    expected.extend([
        "clustertrustbundles named",
        "clustertrustbundles a.b:c:next",
    ]);
    cache.becomes(&mut session, &expected).await;
    let is_foreign = |name: &&String| name.contains("unused") || name.contains("node-b");
    assert_eq!(cache.log.iter().find(is_foreign), None);

    let params = DeleteParams::default();
    let deleted = admin.delete::<ClusterTrustBundle>(None, "a.b:c:next", &params);
    deleted.await.unwrap();
    cache.becomes(&mut session, &expected[..3]).await;

    // An agent of an earlier release asks for neither kind.
    drop(session);
    until_disconnected(control_plane).await;
    let earlier = Session::open(&channel, hello(control_plane, 0)).await;
    let (mut session, mut cache) = (earlier.unwrap(), Cache::default());
    cache.becomes(&mut session, &expected[..1]).await;
    server.stop().await;
}
