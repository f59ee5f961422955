//! NodeRestriction applies to the requests of a session.

use pintle_client::Patch;
use pintle_proto::node::api_call::Verb;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_chooses_neither_its_pod_cidr_nor_its_pods_claims() {
    const CHOSEN: &str = "192.0.2.0/25";
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 51]).await;
    let control_plane = &server.control_plane;
    let channel = join(control_plane, "node-a").await;
    let mut session = Session::start(&channel, control_plane).await;
    let node = |spec| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-a"}, "spec": spec});
    let register = |node: &serde_json::Value| {
        Body::RegisterNode(RegisterNode {
            node: encoded(node),
        })
    };
    let choosing = node(json!({"podCIDR": CHOSEN}));
    let refuse = async |session: &mut Session, request| {
        let status = session.call(request).await.unwrap_err();
        assert!(
            status["code"] == 403 && status.to_string().contains("podCIDR"),
            "{status}"
        );
    };
    let write = |verb| storage::call(verb, "nodes", "node-a", &choosing);
    refuse(&mut session, register(&choosing)).await;
    refuse(&mut session, write(Verb::Create)).await;
    node_with_pod(control_plane, &mut session).await;
    refuse(&mut session, write(Verb::Update)).await;
    refuse(&mut session, write(Verb::Patch)).await;

    // Agents of all releases register with an empty spec, also once their Node has a CIDR. As with a kubelet, a
    // repeated registration leaves the spec as it is.
    let admin = control_plane.client(UserInfo::apiserver());
    let cidr = |node: Node| node.spec?.pod_cidr;
    while cidr(admin.get(None, "node-a").await.unwrap()).is_none() {
        session.change(Resource::Node, "node-a").await.unwrap();
    }
    for sent in [&node(json!({})), &choosing] {
        let again = session.call(register(sent)).await.unwrap();
        let kept = cidr(serde_json::from_slice(&again).unwrap()).unwrap();
        assert!(kept.starts_with("127.78.51."), "{kept}");
    }

    // A status report that lacks the claims is no change of them.
    let container = json!({"name": "a", "image": "i", "resources": {"limits": {"a.b/c": "1"}}});
    let spec = json!({"nodeName": "node-a", "containers": [container]});
    let pod: Pod = json(json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec}));
    let now = pintle_client::DeleteParams {
        grace_period_seconds: Some(0),
        ..Default::default()
    };
    admin
        .delete::<Pod>(Some("default"), "web", &now)
        .await
        .unwrap();
    let uid = admin.create(&pod).await.unwrap().metadata.uid.unwrap();
    let mapping = json!({"containerName": "a", "resourceName": "a.b/c", "requestName": "r"});
    let claim = json!({"resourceClaimName": "c", "requestMappings": [mapping]});
    let patch = Patch::Merge(json!({"status": {"extendedResourceClaimStatus": claim}}));
    admin
        .patch::<Pod>(Some("default"), "web", &patch, Some("status"))
        .await
        .unwrap();
    session.call(status_of(&uid, "Running")).await.unwrap();
    let pod: Pod = admin.get(Some("default"), "web").await.unwrap();
    assert_eq!(json!(pod.status)["extendedResourceClaimStatus"], claim);

    // Nor can another node report on the pod.
    let hello = Hello {
        node_name: "node-b".to_owned(),
        ..hello(control_plane, 0)
    };
    let (life, now) = (Duration::from_hours(1), std::time::SystemTime::now());
    let tokens = control_plane.join_tokens();
    let token = tokens.create(Role::Agent, life, "", now).await.unwrap();
    let channel = join_with(control_plane, "node-b", token.credential()).await;
    let mut other = Session::open(&channel, hello).await.unwrap();
    let refused = other.call(status_of(&uid, "Failed")).await.unwrap_err();
    assert_eq!(refused["reason"], "Forbidden");
    let after: Pod = admin.get(Some("default"), "web").await.unwrap();
    assert_eq!(after.status.unwrap().phase.as_deref(), Some("Running"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reads_only_its_pods_claims_and_deletes_only_its_slices() {
    use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};

    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 57]).await;
    let admin = server.control_plane.client(UserInfo::apiserver());
    let channel = join(&server.control_plane, "node-a").await;
    let opened = Session::open(&channel, hello(&server.control_plane, 0)).await;
    let mut session = opened.unwrap();
    node_with_pod(&server.control_plane, &mut session).await;
    for node in ["node-b", "node-a"] {
        let object =
            |spec| json!({"metadata": {"namespace": "default", "name": node}, "spec": spec});
        storage::create::<ResourceClaim>(&admin, object(json!({}))).await;
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}],
            "resourceClaims": [{"name": "e", "resourceClaimName": node}]});
        storage::create::<Pod>(&admin, object(spec)).await;
        for driver in ["gpu", "nic"] {
            let slice = json!({"metadata": {"name": format!("{node}-{driver}")},
                "spec": {"driver": driver, "nodeName": node, "pool": {"name": node, "resourceSliceCount": 1}}});
            storage::create::<ResourceSlice>(&admin, slice).await;
        }
    }
    session
        .change(Resource::Pod, "default/node-a")
        .await
        .unwrap();
    let claim = |verb, key| storage::call(verb, "resourceclaims.resource.k8s.io", key, &json!({}));
    let wipe = |selector: &'static str| {
        Body::ApiCall(pintle_proto::node::ApiCall {
            verb: Verb::DeleteCollection.into(),
            group_resource: "resourceslices.resource.k8s.io".to_owned(),
            body: selector.into(),
            ..Default::default()
        })
    };
    for (request, code) in [
        (claim(Verb::Get, "default/node-a"), 200),
        (claim(Verb::Get, "default/node-b"), 403),
        (claim(Verb::Patch, "default/node-a"), 403),
        (wipe("spec.driver=gpu"), 403),
        (wipe("spec.nodeName=node-b"), 403),
        (wipe("spec.nodeName=node-a,spec.driver=gpu"), 200),
    ] {
        let failure = session.call(request.clone()).await.err();
        assert_eq!(
            failure.map_or(json!(200), |it| it["code"].clone()),
            code,
            "{request:?}"
        );
    }
    for (name, exists) in [
        ("node-a-gpu", false),
        ("node-a-nic", true),
        ("node-b-gpu", true),
    ] {
        assert_eq!(
            admin.get::<ResourceSlice>(None, name).await.is_ok(),
            exists,
            "{name}"
        );
    }
    server.stop().await;
}
