//! Custom resources in one version.

use super::rbac::assert_refused;
use super::*;

mod strict;
mod versions;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/gadgets.example.com";
const GADGETS: &str = "/apis/example.com/v1/namespaces/default/gadgets";
const GADGET: &str = "/apis/example.com/v1/namespaces/default/gadgets/a";
const MERGE: &str = "merge-patch+json";
const APPLY: &str = "apply-patch+yaml";
const SPEC_PROPERTIES: &str = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";

/// A version whose `spec` has these properties.
fn version(name: &str, storage: bool, properties: &Value) -> Value {
    let status = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({
        "name": name, "served": true, "storage": storage,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {
            "spec": {"type": "object", "properties": properties}, "status": status,
        }}},
    })
}

fn crd(versions: &[Value]) -> Value {
    let names =
        json!({"plural": "gadgets", "kind": "Gadget", "shortNames": ["gd"], "categories": ["all"]});
    json!({
        "metadata": {"name": "gadgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": versions},
    })
}

fn v1() -> Value {
    let port = json!({"type": "object", "required": ["port"], "properties": {
        "port": {"type": "integer"}, "transport": {"type": "string", "default": "tcp"}, "name": {"type": "string"},
    }});
    version(
        "v1",
        true,
        &json!({
            "size": {"type": "integer", "maximum": 10},
            "color": {"type": "string"},
            "note": {"type": "string", "nullable": true},
            "free": {"x-kubernetes-preserve-unknown-fields": true},
            "ports": {
                "type": "array", "items": port,
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port", "transport"],
            },
        }),
    )
}

fn gadget(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Gadget", "metadata": {"name": name}, "spec": spec})
}

async fn serving(version: Value) -> Api {
    let api = Api::start().await;
    api.create(CRDS, crd(&[version])).await;
    api
}

fn accepted(answer: Answer) -> Value {
    assert!(answer.code < 300, "{}", answer.body);
    answer.body
}

fn warnings(answer: &Answer) -> Vec<String> {
    let all = answer.headers.get_all("warning").iter();
    all.map(|it| {
        it.to_str()
            .unwrap()
            .replace(['\\', '"'], "")
            .replace("299 - ", "")
    })
    .collect()
}

/// The value at a JSON pointer in each element of a list.
fn each(list: &Value, pointer: &str) -> Value {
    let items = list.as_array().unwrap_or_else(|| panic!("{list}")).iter();
    items
        .map(|it| it.pointer(pointer).cloned().unwrap_or_default())
        .collect()
}

async fn edit_crd(api: &Api, operation: &str, path: &str, value: Value) {
    let patch = json!([{"op": operation, "path": path, "value": value}]);
    accepted(api.patch(CRD, "json-patch+json", patch).await);
}

#[tokio::test]
async fn unknown_fields_are_pruned_and_other_values_are_kept_exactly() {
    let api = serving(v1()).await;
    let free = json!({"max": i64::MAX, "long": 51.248_178_375_505_404, "null": null, "empty": {}, "list": [], "zero": 0, "text": ""});
    let mut sent = gadget(
        "a",
        &json!({"size": 2.0, "color": null, "note": null, "free": free, "x": 1}),
    );
    sent["metadata"]["y"] = 1.into();
    sent["metadata"]["labels"] = json!({});
    let strict = api
        .post(&format!("{GADGETS}?fieldValidation=Strict"), sent.clone())
        .await;
    assert_refused(
        &strict,
        400,
        r#"strict decoding error: unknown field "metadata.y", unknown field "spec.x""#,
    );
    let ignored = api
        .post(
            &format!("{GADGETS}?fieldValidation=Ignore&dryRun=All"),
            sent.clone(),
        )
        .await;
    assert_eq!((ignored.code, warnings(&ignored).len()), (201, 0));
    let created = api.post(GADGETS, sent).await;
    assert_eq!(
        warnings(&created),
        ["unknown field metadata.y", "unknown field spec.x"]
    );
    let stored = api.get(GADGET).await.body;
    assert_eq!(stored, created.body);
    assert_eq!(
        stored["spec"],
        json!({"size": 2, "note": null, "free": free})
    );
    assert_eq!(
        (
            stored["metadata"].get("y"),
            stored["metadata"].get("labels")
        ),
        (None, None)
    );
}

#[tokio::test]
async fn bad_requests_are_refused() {
    let api = serving(v1()).await;
    for (pointer, value, code, message) in [
        ("/kind", json!(""), 400, "Object 'Kind' is missing"),
        ("/kind", json!("Other"), 422, "must be Gadget"),
        (
            "/apiVersion",
            json!("example.com/v2"),
            400,
            "does not match the expected API version",
        ),
        (
            "/metadata",
            json!({"labels": {"a": 1}}),
            400,
            "ObjectMeta.labels of type string",
        ),
        (
            "/metadata/name",
            json!("A"),
            422,
            "metadata.name: Invalid value",
        ),
        (
            "/spec/size",
            json!(11),
            422,
            "spec.size in body should be less than or equal to 10",
        ),
        ("/spec/size", json!("1"), 422, "must be of type integer"),
    ] {
        let mut sent = gadget("a", &json!({"size": 1}));
        *sent.pointer_mut(pointer).unwrap() = value;
        assert_refused(&api.post(GADGETS, sent).await, code, message);
    }
    let plain = gadget("a", &json!({}));
    api.create(GADGETS, plain.clone()).await;
    assert_refused(
        &api.put(GADGET, plain).await,
        422,
        "must be specified for an update",
    );
    let strategic = api
        .patch(GADGET, "strategic-merge-patch+json", json!({}))
        .await;
    assert_refused(
        &strategic,
        415,
        "merge-patch+json, application/apply-patch+yaml",
    );
    let unknown = gadget("a", &json!({"x": 1}));
    let patched = api
        .patch(
            &format!("{GADGET}?fieldValidation=Strict"),
            MERGE,
            unknown.clone(),
        )
        .await;
    assert_refused(&patched, 422, r#"unknown field "spec.x""#);
    let applied = api
        .patch(&format!("{GADGET}?fieldManager=m"), APPLY, unknown)
        .await;
    assert_refused(&applied, 500, ".spec.x: field not declared in schema");
    let protobuf = [("content-type", "application/vnd.kubernetes.protobuf")];
    assert_eq!(
        api.call(Method::POST, GADGETS, &protobuf, "k8s\0")
            .await
            .code,
        415
    );
    let selected = api
        .get(&format!("{GADGETS}?fieldSelector=spec.size=1"))
        .await;
    assert_refused(&selected, 400, "field label not supported: spec.size");
}

#[tokio::test]
async fn a_transition_rule_is_not_ratcheted() {
    let rule = json!([{"rule": "self > oldSelf", "message": "must grow"}]);
    let mut version = v1();
    version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["size"]["x-kubernetes-validations"] =
        rule;
    let api = serving(version).await;
    api.create(GADGETS, gadget("a", &json!({"size": 1}))).await;
    let same_size = api
        .patch(GADGET, MERGE, json!({"spec": {"color": "red"}}))
        .await;
    assert_refused(&same_size, 422, "must grow");
    accepted(api.patch(GADGET, MERGE, json!({"spec": {"size": 2}})).await);
}

#[tokio::test]
async fn a_changed_schema_applies_to_stored_objects() {
    let api = serving(v1()).await;
    let created = api.create(GADGETS, gadget("a", &json!({"size": 1}))).await;
    api.create(GADGETS, gadget("b", &json!({"size": 1}))).await;
    let mut watch = api
        .watch(&format!("{GADGETS}?watch=1&fieldSelector=metadata.name=c"))
        .await;
    accepted(
        api.patch(CRD, MERGE, json!({"metadata": {"labels": {"a": "b"}}}))
            .await,
    );
    api.create(GADGETS, gadget("c", &json!({}))).await;
    assert_eq!(watch.summary().await, "ADDED c");

    let changed = json!({"color": {"type": "string", "default": "red"}});
    edit_crd(&api, "replace", SPEC_PROPERTIES, changed).await;
    assert_eq!(watch.next().await, None);
    let red = json!({"color": "red"});
    let read = api.get(GADGET).await.body;
    assert_eq!(
        (&read["spec"], &read["metadata"]),
        (&red, &created["metadata"])
    );
    for _ in ["converted", "cached"] {
        assert_eq!(
            each(&api.get(GADGETS).await.body["items"], "/spec"),
            json!([red, red, red])
        );
    }
    let mut watch = api
        .watch(&format!("{GADGETS}?watch=1&fieldSelector=metadata.name=b"))
        .await;
    accepted(api.delete(&format!("{GADGETS}/b")).await);
    for expected in ["ADDED", "DELETED"] {
        let event = watch.next().await.unwrap();
        assert_eq!(
            (&event["type"], &event["object"]["spec"]),
            (&json!(expected), &red)
        );
    }

    // The first update stores the default; the second changes nothing.
    let rewritten = accepted(api.put(GADGET, read.clone()).await);
    assert_ne!(
        rewritten["metadata"]["resourceVersion"],
        read["metadata"]["resourceVersion"]
    );
    assert_eq!(rewritten["metadata"]["generation"], 1);
    assert_eq!(
        accepted(api.put(GADGET, rewritten.clone()).await),
        rewritten
    );
}

#[tokio::test]
async fn status_and_scale_are_subresources() {
    let mut version = v1();
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size", "labelSelectorPath": ".status.pods"});
    version["subresources"] = json!({"status": {}, "scale": scale});
    version["schema"]["openAPIV3Schema"]["properties"]["status"]["default"] = json!({"size": 0});
    let api = serving(version).await;
    let (status, scale) = (format!("{GADGET}/status"), format!("{GADGET}/scale"));
    let summary = |it: Value| {
        json!([
            it["metadata"]["generation"],
            it["metadata"]["labels"],
            it["spec"],
            it["status"]
        ])
    };
    let mut sent = gadget("a", &json!({}));
    sent["status"] = json!({"size": 5});
    assert_eq!(
        summary(api.create(GADGETS, sent).await),
        json!([1, null, {}, {"size": 0}])
    );
    assert_refused(
        &api.get(&scale).await,
        500,
        r#"the spec replicas field ".spec.size" does not exist"#,
    );
    assert_refused(
        &api.patch(&scale, MERGE, json!({})).await,
        400,
        "cannot be empty",
    );

    let observed = json!({"size": 2, "pods": "a=b"});
    let all = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"size": 1}, "status": observed});
    let patched = accepted(api.patch(&status, MERGE, all.clone()).await);
    assert_eq!(summary(patched), json!([1, null, {}, observed]));
    let negative = json!({"status": {"size": -1}});
    assert_refused(
        &api.patch(&status, MERGE, negative.clone()).await,
        422,
        "should be a non-negative integer",
    );
    accepted(api.patch(GADGET, MERGE, negative).await);
    let patched = accepted(api.patch(GADGET, MERGE, all).await);
    assert_eq!(
        summary(patched),
        json!([2, {"a": "b"}, {"size": 1}, observed])
    );

    let replicas = |count: i32| json!({"metadata": {"name": "a"}, "spec": {"replicas": count}});
    let scaled = accepted(api.put(&scale, replicas(3)).await);
    assert_eq!(scaled["status"], json!({"replicas": 2, "selector": "a=b"}));
    assert_refused(
        &api.put(&scale, replicas(11)).await,
        422,
        "less than or equal to 10",
    );
    assert_eq!(
        summary(api.get(GADGET).await.body),
        json!([3, {"a": "b"}, {"size": 3}, observed])
    );
}

#[tokio::test]
async fn apply_merges_by_list_keys_and_inside_undeclared_objects() {
    let api = serving(v1()).await;
    let apply = async |manager: &str, spec: Value| {
        api.patch(
            &format!("{GADGET}?fieldManager={manager}"),
            APPLY,
            gadget("a", &spec),
        )
        .await
    };
    let first = accepted(
        apply(
            "one",
            json!({"ports": [{"port": 1, "name": "a"}], "free": {"a": {"b": 1}}}),
        )
        .await,
    );
    let owned = json!({"f:spec": {
        "f:free": {"f:a": {".": {}, "f:b": {}}},
        "f:ports": {r#"k:{"port":1,"transport":"tcp"}"#: {".": {}, "f:name": {}, "f:port": {}}},
    }});
    assert_eq!(first["metadata"]["managedFields"][0]["fieldsV1"], owned);
    let second = accepted(
        apply(
            "two",
            json!({"ports": [{"port": 2}], "free": {"a": {"c": 2}}}),
        )
        .await,
    );
    assert_eq!(each(&second["spec"]["ports"], "/port"), json!([1, 2]));
    assert_eq!(second["spec"]["free"], json!({"a": {"b": 1, "c": 2}}));
    let renamed = apply("two", json!({"ports": [{"port": 1, "name": "b"}]})).await;
    assert_refused(
        &renamed,
        409,
        r#"conflict with "one": .spec.ports[port=1,transport="tcp"].name"#,
    );
    let released = accepted(apply("one", json!({"size": 1})).await);
    let expected =
        json!({"size": 1, "ports": [{"port": 2, "transport": "tcp"}], "free": {"a": {"c": 2}}});
    assert_eq!(released["spec"], expected);
    assert_eq!(accepted(apply("one", json!({"size": 1})).await), released);
}

#[tokio::test]
async fn tables_have_the_printer_columns() {
    let api = serving(v1()).await;
    let mut sent = gadget(
        "a",
        &json!({"size": 1, "free": {"list": ["x"], "half": 2.5}}),
    );
    sent["status"] = json!({"conditions": [{"type": "Synced", "status": "False"}, {"type": "Ready", "status": "True"}]});
    api.create(GADGETS, sent).await;
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = api.call(Method::GET, GADGETS, &accept, "").await.body;
    assert_eq!(
        each(&table["columnDefinitions"], "/name"),
        json!(["Name", "Age"])
    );
    assert!(
        table["rows"][0]["cells"][1]
            .as_str()
            .unwrap()
            .ends_with('s')
    );
    let columns = [
        ("string", r#".status.conditions[?(@.type=="Ready")].status"#),
        ("string", ".spec.free.list"),
        ("integer", ".spec.free.half"),
        ("boolean", ".spec.size"),
        ("date", ".kind"),
        ("string", ".spec.color"),
    ];
    let columns =
        columns.map(|(type_, path)| json!({"name": path, "type": type_, "jsonPath": path}));
    edit_crd(
        &api,
        "add",
        "/spec/versions/0/additionalPrinterColumns",
        json!(columns),
    )
    .await;
    let table = api.call(Method::GET, GADGETS, &accept, "").await.body;
    assert_eq!(
        table["rows"][0]["cells"],
        json!(["a", "True", r#"["x"]"#, 2, null, "<invalid>", null])
    );
}

#[tokio::test]
async fn a_cluster_scoped_object_has_no_namespace() {
    let api = Api::start().await;
    let mut definition = crd(&[v1()]);
    definition["spec"]["scope"] = "Cluster".into();
    api.create(CRDS, definition).await;
    let mut sent = gadget("a", &json!({}));
    sent["metadata"]["namespace"] = "default".into();
    assert_eq!(api.post(GADGETS, sent.clone()).await.code, 404);
    let created = api
        .create("/apis/example.com/v1/gadgets", sent.clone())
        .await;
    assert_eq!(created["metadata"].get("namespace"), None);
    assert_eq!(
        accepted(
            api.patch("/apis/example.com/v1/gadgets/a", MERGE, sent)
                .await
        ),
        created
    );
}

#[tokio::test]
async fn a_terminating_definition_refuses_creates_and_then_ends_its_watches() {
    let api = serving(v1()).await;
    let mut held = gadget("a", &json!({}));
    held["metadata"]["finalizers"] = json!(["mine"]);
    let created = api.post(GADGETS, held).await;
    assert!(
        warnings(&created)[0].starts_with("metadata.finalizers: mine: prefer a domain-qualified")
    );
    let mut watch = api.watch(&format!("{GADGETS}?watch=1")).await;
    assert_eq!(watch.summary().await, "ADDED a");
    accepted(api.delete(CRD).await);
    let applied = api
        .patch(
            &format!("{GADGETS}/b?fieldManager=m"),
            APPLY,
            gadget("b", &json!({})),
        )
        .await;
    for refused in [applied, api.post(GADGETS, gadget("b", &json!({}))).await] {
        assert_refused(
            &refused,
            403,
            "create not allowed while custom resource definition is terminating",
        );
    }
    assert_eq!(watch.summary().await, "MODIFIED a");
    let updated = api.patch(GADGET, MERGE, json!({"spec": {"size": 1}})).await;
    assert_eq!((updated.code, warnings(&updated).len()), (200, 0));
    let released = api
        .patch(GADGET, MERGE, json!({"metadata": {"finalizers": null}}))
        .await;
    assert_eq!(accepted(released)["metadata"].get("finalizers"), None);
    assert_eq!(watch.summary().await, "MODIFIED a");
    assert_eq!(watch.summary().await, "DELETED a");
    assert_eq!(watch.next().await, None);
    for path in [GADGETS, "/apis/example.com/v1", "/apis/example.com"] {
        assert_eq!(api.get(path).await.code, 404, "{path}");
    }
}

#[tokio::test]
async fn no_create_commits_after_its_definition_starts_terminating() {
    let api = serving(v1()).await;
    let mut effects = pintle_api::storage::persist::Effects::default();
    let mut object = pintle_kube_types::Object::from_value(gadget("a", &json!({}))).unwrap();
    accepted(api.get(GADGETS).await);
    let resource = api
        .server
        .registry()
        .snapshot()
        .lookup("example.com", "v1", "gadgets")
        .unwrap();
    resource
        .evolution()
        .unwrap()
        .store(&mut object, true, &mut effects)
        .await
        .unwrap();
    let commits = async || {
        let txn = pintle_store::Txn {
            compares: effects.compares.clone(),
            success: vec![pintle_store::Op::delete("/nothing")],
            failure: Vec::new(),
        };
        api.store.txn(txn).await.unwrap().succeeded
    };
    assert!(commits().await);
    accepted(api.delete(CRD).await);
    assert!(!commits().await);
}

#[tokio::test]
async fn every_server_serves_a_definition_at_once() {
    let api = Api::start().await;
    let start_another = async || Api {
        server: Api::serve(&api.store).await,
        ..api.as_user("admin")
    };
    let running = start_another().await;
    api.create(CRDS, crd(&[v1()])).await;
    running.create(GADGETS, gadget("a", &json!({}))).await;
    let restarted = start_another().await;
    let resources = restarted.server.client(UserInfo::apiserver()).resources();
    let gadgets = resources.iter().filter(|it| it.kind == "Gadget");
    assert_eq!(
        gadgets.map(|it| it.gvr.api_version()).collect::<Vec<_>>(),
        ["example.com/"]
    );
    assert!(
        restarted
            .server
            .registry()
            .snapshot()
            .lookup("example.com", "v1", "gadgets")
            .is_some()
    );
}

#[tokio::test]
async fn discovery_orders_groups_by_name_and_versions_by_priority() {
    let api = Api::start().await;
    let mut versions =
        ["v1beta1", "v2alpha1", "v1", "v3"].map(|name| version(name, name == "v1", &json!({})));
    versions[0]["deprecated"] = true.into();
    versions[3]["served"] = false.into();
    api.create(CRDS, crd(&versions)).await;
    let mut earlier = crd(&[v1()]);
    earlier["metadata"]["name"] = "gadgets.a.example.com".into();
    earlier["spec"]["group"] = "a.example.com".into();
    api.create(CRDS, earlier).await;

    let accept = [(
        "accept",
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
    )];
    let aggregated = api.call(Method::GET, "/apis", &accept, "").await.body;
    let legacy = api.get("/apis").await.body;
    for (groups, name) in [
        (&aggregated["items"], "/metadata/name"),
        (&legacy["groups"], "/name"),
    ] {
        let last: Value = groups
            .as_array()
            .unwrap()
            .last_chunk::<5>()
            .unwrap()
            .to_vec()
            .into();
        assert_eq!(
            each(&last, name),
            json!([
                "a.example.com",
                "example.com",
                "k8s.cni.cncf.io",
                "policy.networking.k8s.io",
                "snapshot.storage.k8s.io"
            ])
        );
        assert_eq!(
            each(&last[1]["versions"], "/version"),
            json!(["v1", "v1beta1", "v2alpha1"])
        );
    }
    assert_eq!(
        api.get("/apis/example.com").await.body["preferredVersion"]["version"],
        "v1"
    );
    let expected = json!([{
        "name": "gadgets", "singularName": "gadget", "kind": "Gadget", "namespaced": true,
        "shortNames": ["gd"], "categories": ["all"], "storageVersionHash": "ggWp2HxsL0Q=",
        "verbs": ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"],
    }]);
    assert_eq!(
        api.get("/apis/example.com/v2alpha1").await.body["resources"],
        expected
    );
    assert_eq!(api.get("/apis/example.com/v3/gadgets").await.code, 404);
    assert_eq!(
        warnings(&api.get("/apis/example.com/v1beta1/gadgets").await),
        ["example.com/v1beta1 Gadget is deprecated; use example.com/v1 Gadget"]
    );
}
