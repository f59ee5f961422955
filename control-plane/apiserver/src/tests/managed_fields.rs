//! `managedFields` from an object's first write, and server-side apply on subresources.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use pintle_api::auth::UserInfo;
use pintle_client::Patch;
use serde_json::{Value, json};

use super::{Api, CONFIG_MAPS, DEPLOYMENTS, PODS, SERVICES, deployment, pod, service};

const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";
const APPLY: &str = "apply-patch+yaml";
const MERGE: &str = "merge-patch+json";

/// The owned fields by `MANAGER OPERATION [SUBRESOURCE]`.
fn owners(object: &Value) -> Value {
    let entries = object["metadata"]["managedFields"]
        .as_array()
        .into_iter()
        .flatten();
    entries
        .map(|entry| {
            let parts = ["manager", "operation", "subresource"]
                .map(|name| entry[name].as_str().unwrap_or_default());
            (parts.join(" ").trim().to_owned(), entry["fieldsV1"].clone())
        })
        .collect()
}

async fn with_web() -> (Api, Value) {
    let api = Api::start().await;
    let web = api
        .create(
            &format!("{DEPLOYMENTS}?fieldManager=ann"),
            deployment("web"),
        )
        .await;
    (api, web)
}

#[tokio::test]
async fn a_write_drops_the_managers_of_an_event_in_the_other_api_group() {
    let api = Api::start().await;
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "message": "a"});
    let core = "/api/v1/namespaces/default/events/e?fieldManager=ann";
    assert_eq!(api.patch(core, APPLY, event).await.code, 201);
    let other = "/apis/events.k8s.io/v1/namespaces/default/events/e?fieldManager=bob";
    let applied = api.patch(other, APPLY, json!({"note": "a"})).await.body;
    assert_eq!(
        owners(&applied),
        json!({"bob Apply": {"f:note": {}}}),
        "{applied}"
    );
}

#[tokio::test]
async fn the_two_forms_of_an_autoscalers_target_conflict() {
    let api = Api::start().await;
    let path = |version: &str| {
        format!(
            "/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers/web?fieldManager={version}"
        )
    };
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec =
        json!({"scaleTargetRef": target, "maxReplicas": 3, "targetCPUUtilizationPercentage": 60});
    let first = json!({"metadata": {"name": "web"}, "spec": spec});
    assert_eq!(api.patch(&path("v1"), APPLY, first).await.code, 201);
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    let second = json!({"spec": {"metrics": [{"type": "Resource", "resource": cpu}]}});
    let conflict = api.patch(&path("v2"), APPLY, second).await.body;
    let field = &conflict["details"]["causes"][0]["field"];
    assert_eq!(field, ".spec.targetCPUUtilizationPercentage", "{conflict}");
}

#[tokio::test]
async fn the_creator_owns_its_fields_and_their_defaults() {
    let (api, web) = with_web().await;
    // As kube-apiserver 1.34 records it.
    let expected = json!({"f:spec": {
        "f:progressDeadlineSeconds": {}, "f:replicas": {}, "f:revisionHistoryLimit": {}, "f:selector": {},
        "f:strategy": {"f:rollingUpdate": {".": {}, "f:maxSurge": {}, "f:maxUnavailable": {}}, "f:type": {}},
        "f:template": {"f:metadata": {"f:labels": {".": {}, "f:app": {}}}, "f:spec": {
            "f:containers": {"k:{\"name\":\"c\"}": {
                ".": {}, "f:image": {}, "f:imagePullPolicy": {}, "f:name": {}, "f:resources": {},
                "f:terminationMessagePath": {}, "f:terminationMessagePolicy": {},
            }},
            "f:dnsPolicy": {}, "f:restartPolicy": {}, "f:schedulerName": {}, "f:securityContext": {},
            "f:terminationGracePeriodSeconds": {},
        }},
    }});
    assert_eq!(owners(&web), json!({"ann Update": expected}));
    let conflict = api
        .patch(
            &format!("{WEB}?fieldManager=bob"),
            APPLY,
            json!({"spec": {"replicas": 1}}),
        )
        .await;
    assert_eq!(
        conflict.body["message"],
        "Apply failed with 1 conflict: conflict with \"ann\" using apps/v1: .spec.replicas"
    );
    for (path, manifest, own, added) in [
        (PODS, pod("a"), "f:containers", "f:tolerations"),
        (SERVICES, service("a"), "f:ports", "f:clusterIP"),
    ] {
        let spec = &owners(&api.create(path, manifest).await)["unknown Update"]["f:spec"];
        assert!(spec[own].is_object() && spec[added].is_null(), "{spec}");
    }
}

#[tokio::test]
async fn times_alone_cause_no_write() {
    let api = Api::start().await;
    let path = format!("{WEB}?fieldManager=ann");
    let mut manifest = deployment("web");
    manifest["spec"]["paused"] = json!(false);
    let mut web = api.patch(&path, APPLY, manifest.clone()).await.body;
    assert_eq!(web["spec"].get("paused"), None);
    assert_eq!(owners(&web)["ann Apply"]["f:spec"]["f:paused"], json!({}));
    let long_ago = json!("2001-01-01T00:00:00Z");
    web["metadata"]["managedFields"][0]["time"] = long_ago.clone();
    web["metadata"]["labels"]["a"] = json!("b");
    let mut web = api.put(WEB, web).await.body;
    assert_eq!(web["metadata"]["managedFields"][0]["time"], long_ago);

    assert_eq!(api.patch(&path, APPLY, manifest.clone()).await.body, web);
    assert_eq!(api.put(WEB, web.clone()).await.body, web);
    // An applied zero value is an opinion.
    web["spec"]["paused"] = json!(true);
    assert_eq!(api.put(WEB, web).await.code, 200);
    assert_eq!(api.patch(&path, APPLY, manifest).await.code, 409);
}

#[tokio::test]
async fn clients_may_edit_the_entries_except_via_subresources() {
    let (api, web) = with_web().await;
    for (subresource, entries, expected) in [
        ("", json!([{}]), json!({})),
        ("", json!([]), json!({})),
        ("", Value::Null, owners(&web)),
        ("", json!([{"manager": "malformed"}]), owners(&web)),
        ("/status", json!([{}]), owners(&web)),
    ] {
        let patch = json!({"metadata": {"managedFields": entries}});
        let answer = api
            .patch(&format!("{WEB}{subresource}?dryRun=All"), MERGE, patch)
            .await;
        assert_eq!((answer.code, owners(&answer.body)), (200, expected));
    }
    let rename =
        json!([{"op": "replace", "path": "/metadata/managedFields/0/manager", "value": "bob"}]);
    let renamed = api.patch(WEB, "json-patch+json", rename).await.body;
    assert_eq!(
        owners(&renamed),
        json!({"bob Update": owners(&web)["ann Update"]})
    );
}

#[tokio::test]
async fn apply_on_status_owns_only_the_status() {
    let (api, web) = with_web().await;
    let path = |manager: &str| format!("{WEB}/status?fieldManager={manager}");
    let all = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"replicas": 9}, "status": {"replicas": 2}});
    let applied = api.patch(&path("bob"), APPLY, all).await.body;
    assert_eq!(applied["spec"], web["spec"]);
    let mut expected = owners(&web);
    expected["bob Apply status"] = json!({"f:status": {"f:replicas": {}}});
    assert_eq!(owners(&applied), expected);
    let other = json!({"status": {"replicas": 1}});
    assert_eq!(api.patch(&path("cy"), APPLY, other).await.code, 409);
    let released = api.patch(&path("bob"), APPLY, json!({})).await.body;
    assert_eq!(released["status"], json!({}));
}

#[tokio::test]
async fn scale_shares_the_replicas_with_its_parent() {
    let (api, _) = with_web().await;
    let path = format!("{WEB}/scale?fieldManager=bob");
    let scale = |replicas: i32| json!({"kind": "Scale", "spec": {"replicas": replicas}});
    assert_eq!(
        api.patch(&path, APPLY, scale(0)).await.body["message"],
        "Apply failed with 1 conflict: conflict with \"ann\" using autoscaling/v1: .spec.replicas"
    );
    for (query, kind, replicas, owner) in [
        ("&force=true", APPLY, 0, "bob Apply scale"),
        ("", MERGE, 5, "bob Update scale"),
    ] {
        assert_eq!(
            api.patch(&format!("{path}{query}"), kind, scale(replicas))
                .await
                .code,
            200
        );
        let web = api.get(WEB).await.body;
        assert_eq!(web["spec"]["replicas"], replicas);
        assert_eq!(owners(&web)[owner], json!({"f:spec": {"f:replicas": {}}}));
        assert_eq!(owners(&web).to_string().matches("f:replicas").count(), 1);
    }
}

#[tokio::test]
async fn in_process_clients_are_recorded_but_see_no_entries() {
    let (api, web) = with_web().await;
    let client = api
        .server
        .client(UserInfo::controller("deployment-controller"));
    let mut typed: Deployment = client.get(Some("default"), "web").await.unwrap();
    assert_eq!(client.update(&typed).await.unwrap(), typed);
    typed.status.get_or_insert_default().replicas = Some(1);
    let updated = client.update_status(&typed).await.unwrap();
    let mut expected = owners(&web);
    expected["kube-controller-manager Update status"] = json!({"f:status": {"f:replicas": {}}});
    assert_eq!(
        owners(&api.get(DEPLOYMENTS).await.body["items"][0]),
        expected
    );

    let informer = client.informer::<Deployment>();
    informer.synced().await;
    for seen in [&typed, &updated, &*informer.get("default/web").unwrap()] {
        assert_eq!(seen.metadata.managed_fields, None);
    }
}

#[tokio::test]
async fn an_object_that_fits_only_without_entries_is_stored_untracked() {
    let api = Api::start().await;
    // The entries repeat the key of an owner reference, and the store takes 16 MiB.
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u".repeat(8 << 20)});
    let patch = Patch::Merge(json!({"metadata": {"ownerReferences": [owner]}}));
    api.create(CONFIG_MAPS, super::config_map("large")).await;
    let client = api.server.client(UserInfo::apiserver());
    client
        .patch::<ConfigMap>(Some("default"), "large", &patch, None)
        .await
        .unwrap();
    let metadata = &api.get(&format!("{CONFIG_MAPS}/large")).await.body["metadata"];
    assert!(metadata["ownerReferences"].is_array() && metadata["managedFields"].is_null());
}

#[tokio::test]
async fn concurrent_applies_create_once_and_all_take_effect() {
    let api = Api::start().await;
    let mut fixed = service("raced");
    fixed["spec"]["clusterIP"] = "10.96.0.77".into();
    for (collection, object, writers) in [
        (CONFIG_MAPS, super::config_map("raced"), 70),
        (SERVICES, fixed, 4),
    ] {
        let path = format!("{collection}/raced");
        let apply = async |writer: usize| {
            let mut object = object.clone();
            object["metadata"]["labels"] = json!({format!("w{writer}"): "x"});
            api.patch(&format!("{path}?fieldManager=w{writer}"), APPLY, object)
                .await
                .code
        };
        let mut codes = futures_util::future::join_all((0..writers).map(apply)).await;
        codes.retain(|it| *it != 200);
        assert_eq!(codes, [201]);
        let labels = &api.get(&path).await.body["metadata"]["labels"];
        assert_eq!(labels.as_object().unwrap().len(), writers);
    }
}
