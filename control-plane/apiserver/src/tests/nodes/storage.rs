//! A node's access to claims, volumes and their Secrets.
//!
//! Each test creates its objects before a node's first request, which starts the authorizer's informers.

use serde_json::{Value, json};

use super::{Api, PODS, bound, refused};

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const STORAGE: &str = "/apis/storage.k8s.io/v1";
const MERGE: &str = "merge-patch+json";
const UNRELATED: &str = "no relationship found between node";

/// A claim that names a volume; returns the reference to it.
async fn claim(api: &Api, name: &str, volume: &str) -> Value {
    let claim = json!({"metadata": {"name": name}, "spec": {"volumeName": volume,
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let uid = &api.create(CLAIMS, claim).await["metadata"]["uid"];
    json!({"namespace": "default", "name": name, "uid": uid})
}

fn volume(name: &str, driver: &str, claim: &Value) -> Value {
    let secret = |of: &str| json!({"namespace": "kube-system", "name": format!("{name}-{of}")});
    json!({"metadata": {"name": name}, "spec": {"claimRef": claim,
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "csi": {"driver": driver, "volumeHandle": name,
            "nodeStageSecretRef": secret("stage"), "nodePublishSecretRef": secret("publish"),
            "nodeExpandSecretRef": secret("expand"), "controllerPublishSecretRef": secret("attach"),
            "controllerExpandSecretRef": secret("resize")}}})
}

/// The pod `p` on n1 has the claims `data` and `p-scratch`, which are bound, and `forged` and `stale`, which name volumes
/// of other claims. Returns the pod's UID.
async fn cluster(api: &Api) -> Value {
    for name in ["data", "p-scratch", "other"] {
        let claim = claim(api, name, name).await;
        api.create(VOLUMES, volume(name, name, &claim)).await;
    }
    claim(api, "forged", "other").await;
    let mut earlier = claim(api, "stale", "stale").await;
    earlier["uid"] = json!("of-a-deleted-claim");
    api.create(VOLUMES, volume("stale", "stale", &earlier))
        .await;
    let uses = |name: &str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    let template = json!({"spec": {"accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}}});
    let (mut mine, mut theirs) = (bound("p", "n1"), bound("q", "n2"));
    mine["spec"]["volumes"] = json!([uses("data"), uses("forged"), uses("stale"),
        {"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}},
        {"name": "inline", "csi": {"driver": "inline"}}]);
    theirs["spec"]["volumes"] = json!([uses("other")]);
    api.create(PODS, theirs).await;
    let uid = api.create(PODS, mine).await["metadata"]["uid"].clone();
    // A consistent list waits for the watch cache.
    api.get(PODS).await;
    uid
}

#[tokio::test]
async fn a_node_reads_only_the_claims_volumes_and_secrets_of_its_pods() {
    let api = Api::start().await;
    for node in ["n1", "n2"] {
        let attachment = json!({"metadata": {"name": node}, "spec": {"attacher": "d",
            "nodeName": node, "source": {"persistentVolumeName": "data"}}});
        api.create(&format!("{STORAGE}/volumeattachments"), attachment)
            .await;
    }
    cluster(&api).await;
    let n1 = api.as_user("node:n1");
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    let attachments = &*format!("{STORAGE}/volumeattachments");
    // The Secrets do not exist: 404 is past authorization.
    for (collection, names, code) in [
        (CLAIMS, "data p-scratch forged stale", 200),
        (CLAIMS, "other absent", 403),
        (VOLUMES, "data p-scratch", 200),
        (VOLUMES, "other stale absent", 403),
        (
            secrets,
            "data-stage data-publish data-expand p-scratch-stage",
            404,
        ),
        (
            secrets,
            "data-attach data-resize other-stage stale-stage",
            403,
        ),
        (attachments, "n1", 200),
        (attachments, "n2", 403),
    ] {
        for name in names.split(' ') {
            let answer = n1.get(&format!("{collection}/{name}")).await;
            assert_eq!(answer.code, code, "{collection}/{name}: {}", answer.body);
        }
        assert_eq!(n1.get(collection).await.code, 403, "{collection}");
    }
    let other = format!("{VOLUMES}/other");
    assert_eq!(api.as_user("node:n2").get(&other).await.code, 200);
    assert_eq!(n1.get(&format!("{STORAGE}/csidrivers")).await.code, 200);
    refused(
        &n1.get(&format!("{STORAGE}/csinodes/n2")).await,
        "same name",
    );
    refused(
        &n1.delete(&format!("{attachments}/n1")).await,
        "can only get",
    );
}

#[tokio::test]
async fn a_node_writes_only_the_expansion_fields_of_a_claim() {
    let api = Api::start().await;
    cluster(&api).await;
    let n1 = api.as_user("node:n1");
    let patch = async |path: &str, body| n1.patch(&format!("{CLAIMS}/{path}"), MERGE, body).await;
    let expanded = json!({"status": {"capacity": {"storage": "2Gi"},
        "allocatedResources": {"storage": "2Gi"},
        "allocatedResourceStatuses": {"storage": "NodeResizeInProgress"},
        "conditions": [{"type": "Resizing", "status": "True"}]}});
    let answer = patch("data/status", expanded.clone()).await;
    assert_eq!(answer.code, 200, "{}", answer.body);
    refused(&patch("other/status", expanded.clone()).await, UNRELATED);
    refused(&patch("data", expanded).await, "can only get");
    for change in [
        json!({"status": {"phase": "Lost"}}),
        json!({"status": {"accessModes": ["ReadWriteMany"]}}),
        json!({"metadata": {"labels": {"a": "b"}}}),
        json!({"metadata": {"finalizers": ["example.com/a"]}}),
    ] {
        let answer = patch("data/status", change).await;
        refused(&answer, "not allowed to update fields other than");
    }
    let stale = json!({"metadata": {"uid": "x"}, "status": {"conditions": null}});
    assert_eq!(patch("data/status", stale).await.code, 409);
}

#[tokio::test]
async fn a_node_manages_only_its_own_built_in_volumes() {
    let api = Api::start().await;
    for (name, driver) in [("own", "local.pintle.io"), ("foreign", "example.com")] {
        let mut object = volume(name, driver, &Value::Null);
        object["metadata"]["annotations"] = json!({"local.pintle.io/node": "n1"});
        object["metadata"]["finalizers"] = json!(["local.pintle.io/data", "example.com/a"]);
        api.create(VOLUMES, object).await;
    }
    let (n1, n2) = (api.as_user("node:n1"), api.as_user("node:n2"));
    let own = &*format!("{VOLUMES}/own");
    let annotate = |key: &str, value: Value| json!({"metadata": {"annotations": {key: value}}});
    let created = annotate("local.pintle.io/created", json!("true"));
    refused(&n2.get(own).await, UNRELATED);
    refused(&n2.patch(own, MERGE, created.clone()).await, UNRELATED);
    let foreign = format!("{VOLUMES}/foreign");
    refused(&n1.patch(&foreign, MERGE, created.clone()).await, UNRELATED);
    let answer = n1.patch(own, MERGE, created).await;
    assert_eq!(answer.code, 200, "{}", answer.body);

    let finalizers = |list: &Value| json!({"metadata": {"finalizers": list}});
    let mut others = n1.get(own).await.body["metadata"]["finalizers"].clone();
    let all = others.clone();
    others.as_array_mut().unwrap().remove(0);
    assert_eq!(n1.patch(own, MERGE, finalizers(&others)).await.code, 200);
    for change in [
        annotate("local.pintle.io/node", json!("n2")),
        annotate("local.pintle.io/node", Value::Null),
        annotate("local.pintle.io.example.com/a", json!("b")),
        finalizers(&all),
        finalizers(&json!([])),
        json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}),
        json!({"spec": {"claimRef": {"namespace": "default", "name": "data"}}}),
    ] {
        refused(&n1.patch(own, MERGE, change).await, "can only remove");
    }
    let released = json!({"status": {"phase": "Released"}});
    let status = format!("{own}/status");
    assert_eq!(n1.patch(&status, MERGE, released.clone()).await.code, 403);
    let mut new = volume("new", "local.pintle.io", &Value::Null);
    (new["apiVersion"], new["kind"]) = (json!("v1"), json!("PersistentVolume"));
    let apply = format!("{VOLUMES}/new?fieldManager=n1");
    assert_eq!(n1.patch(&apply, "apply-patch+yaml", new).await.code, 403);

    let policy = |policy: &str| json!({"spec": {"persistentVolumeReclaimPolicy": policy}});
    for (path, change) in [
        (own, policy("Delete")),
        (own, policy("Retain")),
        (status.as_str(), released),
    ] {
        assert_eq!(api.patch(path, MERGE, change).await.code, 200);
        refused(
            &n1.delete(own).await,
            "is Released and has the reclaim policy",
        );
    }
    api.patch(own, MERGE, policy("Delete")).await;
    refused(&n2.delete(own).await, UNRELATED);
    let deleted = n1.delete(own).await;
    assert!(
        deleted.body["metadata"]["deletionTimestamp"].is_string(),
        "{deleted:?}"
    );
    assert_eq!(n1.delete(&format!("{VOLUMES}/gone")).await.code, 404);
}

#[tokio::test]
async fn a_node_gets_tokens_only_for_the_audiences_that_a_pod_uses() {
    let api = Api::start().await;
    for name in ["data", "p-scratch", "inline", "other", "stale"] {
        let spec = json!({"tokenRequests": [{"audience": name}]});
        let driver = json!({"metadata": {"name": name}, "spec": spec});
        api.create(&format!("{STORAGE}/csidrivers"), driver).await;
    }
    let uid = cluster(&api).await;
    let n1 = api.as_user("node:n1");
    let ask = async |audiences: &[&str]| {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid});
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": {"audiences": audiences, "boundObjectRef": pod}});
        let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
        n1.post(path, body).await
    };
    for audience in ["data", "p-scratch", "inline"] {
        assert_eq!(ask(&[audience]).await.code, 201, "{audience}");
    }
    for audience in ["other", "stale"] {
        let why = "system:node:n1 is not authorized to request tokens for audience";
        refused(&ask(&[audience]).await, why);
    }
    refused(&ask(&["data", "inline"]).await, "0 or 1 audiences");

    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let role = json!({"metadata": {"name": "other"}, "rules": [{"apiGroups": [""],
        "verbs": ["request-serviceaccounts-token-audience"], "resources": ["other"]}]});
    api.create(&format!("{rbac}/clusterroles"), role).await;
    let binding = json!({"metadata": {"name": "other"},
        "roleRef": {"kind": "ClusterRole", "name": "other"},
        "subjects": [{"kind": "Group", "name": "system:nodes"}]});
    api.create(&format!("{rbac}/clusterrolebindings"), binding)
        .await;
    api.get(PODS).await;
    assert_eq!(ask(&["other"]).await.code, 201);
}
