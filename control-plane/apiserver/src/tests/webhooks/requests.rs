//! What a webhook receives for each operation and subresource.

use k8s_openapi::api::core::v1::ConfigMap;

use super::*;

fn summary(request: &Value) -> String {
    let parts = [
        "/operation",
        "/kind/kind",
        "/subResource",
        "/name",
        "/options/kind",
    ];
    let parts = parts
        .iter()
        .filter_map(|part| request.pointer(part)?.as_str());
    parts.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_request_has_the_user_the_options_and_both_objects() {
    let (api, hooks) = (Api::start().await, Hooks::start(|_, _| Value::Null).await);
    let maps = |path| [hooks.webhook(path, &["configmaps"], &Value::Null)];
    configure(&api, MUTATING, "a", &maps("mutate")).await;
    configure(&api, VALIDATING, "a", &maps("validate")).await;

    let metadata = json!({"generateName": "c-", "deletionTimestamp": "2030-01-01T00:00:00Z"});
    let path = format!("{CONFIG_MAPS}?dryRun=All&fieldManager=me");
    let created = api.create(&path, json!({"metadata": metadata})).await;
    let mut seen = hooks.take();
    assert_eq!(seen[1]["name"], created["metadata"]["name"]);
    assert_eq!(seen[1]["object"], created);
    seen[0]["uid"].take();
    seen[0]["object"]["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("managedFields");
    let kind = json!({"group": "", "version": "v1", "kind": "ConfigMap"});
    let resource = json!({"group": "", "version": "v1", "resource": "configmaps"});
    let expected = json!({
        "path": "mutate", "uid": null, "operation": "CREATE", "namespace": "default", "dryRun": true,
        "kind": kind, "requestKind": kind, "resource": resource, "requestResource": resource,
        "userInfo": {"username": "admin", "groups": ["system:masters", "system:authenticated"]},
        "options": {"apiVersion": "meta.k8s.io/v1", "kind": "CreateOptions", "dryRun": ["All"], "fieldManager": "me"},
        "object": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "c-", "namespace": "default"}},
        "oldObject": null,
    });
    assert_eq!(seen[0], expected);

    // Controllers are admitted too.
    let controller = api
        .server
        .client(UserInfo::controller("root-ca-cert-publisher"));
    for name in ["a", "b"] {
        let mut map: ConfigMap = serde_json::from_value(config_map(name)).unwrap();
        map.metadata.namespace = Some("default".to_owned());
        controller.create(&map).await.unwrap();
    }
    assert_eq!(hooks.take_paths(), "mutate validate mutate validate");

    api.delete(&format!("{CONFIG_MAPS}?gracePeriodSeconds=0"))
        .await;
    let seen = hooks.take();
    assert_eq!(seen.len(), 4);
    assert_eq!(summary(&seen[2]), "DELETE ConfigMap b DeleteOptions");
    assert_eq!(seen[2]["options"]["gracePeriodSeconds"], 0);
    assert_eq!(seen[2]["oldObject"]["data"]["a"], "1");
    assert!(seen[2]["object"].is_null());
}

#[tokio::test]
async fn subresources_have_their_own_kinds() {
    let api = Api::start().await;
    let hooks = Hooks::start(|_, request| match request["subResource"].as_str() {
        Some("scale") => add("/spec/replicas", 5),
        Some("binding") => add("/target/name", "other"),
        Some("token") => add("/spec/expirationSeconds", 700),
        _ => Value::Null,
    })
    .await;
    api.create(DEPLOYMENTS, deployment("web")).await;
    api.create(PODS, pod("bound")).await;
    api.create(PODS, pod("pending")).await;
    configure(
        &api,
        MUTATING,
        "a",
        &[hooks.webhook("all", &["*/*"], &Value::Null)],
    )
    .await;

    let wanted = json!({"spec": {"replicas": 9}});
    let scale = api
        .patch(&format!("{DEPLOYMENTS}/web/scale"), MERGE, wanted)
        .await;
    assert_eq!(scale.body["spec"]["replicas"], 5);
    let binding = json!({"metadata": {"name": "bound"}, "target": {"name": "n"}});
    api.create(&format!("{PODS}/bound/binding"), binding).await;
    assert_eq!(
        api.get(&format!("{PODS}/bound")).await.body["spec"]["nodeName"],
        "other"
    );
    let eviction = json!({"metadata": {"name": "pending"}});
    api.create(&format!("{PODS}/pending/eviction"), eviction)
        .await;
    let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
    assert_eq!(
        api.create(path, json!({})).await["spec"]["expirationSeconds"],
        700
    );

    let seen = hooks.take();
    assert_eq!(
        seen.iter().map(summary).collect::<Vec<_>>(),
        [
            "UPDATE Scale scale web UpdateOptions",
            "CREATE Binding binding bound CreateOptions",
            "CREATE Eviction eviction pending CreateOptions",
            "CREATE TokenRequest token default CreateOptions",
        ]
    );
    assert_eq!(seen[0]["oldObject"]["spec"], json!({"replicas": 3}));
    assert_eq!(seen[2]["object"]["apiVersion"], "policy/v1");
    assert_eq!(seen[3]["object"]["spec"]["expirationSeconds"], 3600);
}

#[tokio::test]
async fn the_options_of_a_connect_are_admitted() {
    let api = super::super::streams::with_pod().await;
    let hooks = Hooks::start(|_, request| match request["subResource"].as_str() {
        Some("proxy") => add("/path", "/other path"),
        Some("exec") => add("/container", "a&b"),
        _ => json!({"allowed": false}),
    })
    .await;
    configure(
        &api,
        MUTATING,
        "a",
        &[hooks.webhook("all", &["pods/*"], &Value::Null)],
    )
    .await;
    let get = async |path: &str| api.get(&format!("{PODS}/web/{path}")).await;

    assert_eq!(get("log").await.body, "log");
    assert_eq!(get("proxy/a/b/?c").await.body, "GET /other%20path?c 0");
    let exec = get("exec?stdout=1&stdin=false&command=a+b&command=c").await;
    assert_eq!(message(&exec), "container a&b is not valid for pod web");
    for path in ["attach?stdin=true&container=c", "portforward?ports=1,2"] {
        assert_eq!(
            message(&get(path).await),
            "admission webhook \"all.example.org\" denied the request without explanation"
        );
    }
    let seen = hooks.take();
    assert_eq!(summary(&seen[1]), "CONNECT PodExecOptions exec web");
    assert_eq!(
        seen.iter()
            .map(|it| it["object"].clone())
            .collect::<Value>(),
        json!([
            {"apiVersion": "v1", "kind": "PodProxyOptions", "path": "/a/b/"},
            {"apiVersion": "v1", "kind": "PodExecOptions", "stdout": true, "command": ["a b", "c"]},
            {"apiVersion": "v1", "kind": "PodAttachOptions", "stdin": true, "container": "c"},
            {"apiVersion": "v1", "kind": "PodPortForwardOptions", "ports": [1, 2]},
        ])
    );
}

#[tokio::test]
async fn an_equivalent_resource_is_converted_both_ways() {
    let api = Api::start().await;
    let hooks = Hooks::start(|_, request| {
        add(
            "/note",
            format!("{}!", request["object"]["note"].as_str().unwrap()),
        )
    })
    .await;
    let webhooks = ["Exact", "Equivalent"].map(|policy| {
        let rule = json!({
            "operations": ["CREATE"], "apiGroups": ["events.k8s.io"], "apiVersions": ["v1"], "resources": ["events"],
        });
        hooks.webhook(&policy.to_lowercase(), &[], &json!({"matchPolicy": policy, "rules": [rule]}))
    });
    configure(&api, MUTATING, "a", &webhooks).await;
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "message": "hello"});
    let created = api.create("/api/v1/namespaces/default/events", event).await;
    assert_eq!(created["message"], "hello!");
    let seen = hooks.take();
    assert_eq!(seen.len(), 1);
    assert_eq!(seen[0]["resource"]["group"], "events.k8s.io");
    assert_eq!(seen[0]["requestResource"]["group"], "");
}

#[tokio::test]
async fn a_patch_is_admitted_with_its_result_and_the_stored_object() {
    let (api, hooks) = (Api::start().await, Hooks::start(|_, _| Value::Null).await);
    let mut stored = api
        .create("/api/v1/nodes", json!({"metadata": {"name": "a"}}))
        .await;
    let webhook = hooks.webhook("validate", &["nodes", "nodes/status"], &Value::Null);
    configure(&api, VALIDATING, "a", &[webhook]).await;
    for (path, change) in [
        (
            "a",
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"unschedulable": true, "taints": null}}),
        ),
        ("a/status", json!({"status": {"capacity": {"cpu": "1"}}})),
    ] {
        let patched = api
            .patch(&format!("/api/v1/nodes/{path}"), MERGE, change)
            .await
            .body;
        let seen = hooks.take().remove(0);
        for part in ["/metadata/labels", "/spec", "/status"] {
            assert_eq!(seen["oldObject"].pointer(part), stored.pointer(part));
            assert_eq!(seen["object"].pointer(part), patched.pointer(part));
        }
        stored = patched;
    }
}
