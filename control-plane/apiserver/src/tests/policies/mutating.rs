//! MutatingAdmissionPolicy in admission.

use super::*;
use crate::tests::definitions;

async fn install(api: &Api, name: &str, resource: &str, spec: &Value) {
    let spec = with(&json!({"reinvocationPolicy": "Never"}), spec);
    api.create(MUTATING, policy(name, resource, &spec)).await;
    let binding = binding(name, &json!({}));
    api.create(MUTATING_BINDINGS, binding).await;
}

#[tokio::test]
async fn mutations_are_merged_in_order_and_defaulted() {
    let api = Api::start().await;
    let spec = json!({
        "matchConditions": [{"name": "once", "expression": "object.spec.template.spec.containers.size() == 1"}],
        "variables": [{"name": "key", "expression": "'example.com/containers'"}],
        "mutations": [
            applies("Object{metadata: Object.metadata{annotations: {'mutated-by': 'policy'}}}"),
            applies(
                "Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{containers: [
                    Object.spec.template.spec.containers{name: 'c', workingDir: '/srv'},
                    Object.spec.template.spec.containers{name: 'sidecar', image: 'proxy'}]}}}}",
            ),
            patches(
                "[JSONPatch{op: 'add', path: '/metadata/annotations/' + jsonpatch.escapeKey(variables.key),
                    value: string(object.spec.template.spec.containers.size())}]",
            ),
            patches(
                "[JSONPatch{op: 'test', path: '/spec/replicas', value: 1},
                  JSONPatch{op: 'replace', path: '/spec/replicas', value: 0}]",
            ),
        ],
    });
    install(&api, "p", "deployments", &spec).await;
    let created = api.create(DEPLOYMENTS, deployment("web")).await;
    let annotations = json!({"mutated-by": "policy", "example.com/containers": "2"});
    assert_eq!(created["metadata"]["annotations"], annotations);
    assert_eq!(created["spec"]["replicas"], 3);
    let containers = &created["spec"]["template"]["spec"]["containers"];
    assert_eq!(containers[0]["image"], "nginx:1.27");
    assert_eq!(containers[0]["workingDir"], "/srv");
    assert_eq!(containers[1]["imagePullPolicy"], "Always");
    let managers = created["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!(managers.len(), 1);

    let path = format!("{DEPLOYMENTS}/web");
    let patch = json!({"metadata": {"annotations": null}});
    let patched = api.patch(&path, "merge-patch+json", patch).await.body;
    assert_eq!(patched["metadata"].get("annotations"), None, "{patched}");
    assert_eq!(api.delete(&path).await.code, 200);
}

#[tokio::test]
async fn a_mutation_cannot_put_a_wrong_type_into_the_schema_of_a_crd() {
    let api = Api::start().await;
    let patch = "[JSONPatch{op: 'add', path: '/spec/versions/0/schema/openAPIV3Schema/required', value: 'a'}]";
    let spec = json!({"mutations": [patches(patch)]});
    install(&api, "p", "customresourcedefinitions", &spec).await;
    let refused = api.post(definitions::CRDS, definitions::widgets()).await;
    let message = refused.body["message"].as_str().unwrap();
    assert!(message.contains("cannot unmarshal string"), "{message}");
}

#[tokio::test]
async fn a_failed_mutation_follows_the_failure_policy() {
    let api = Api::start().await;
    install(
        &api,
        "p",
        "pods",
        &json!({"mutations": [applies("Object{}")]}),
    )
    .await;
    let labels = applies("Object{metadata: Object.metadata{labels: {'a': 'b'}}}");
    for (mutation, error) in [
        (
            applies(
                "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'c', args: ['x']}], nodeSelector: {'a': 'b'}}}",
            ),
            "error applying patch: invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: .spec.containers[0].args, .spec.nodeSelector",
        ),
        (
            applies("Object{spec: Object.spec{foo: 1}}"),
            r#"unknown field "spec.foo""#,
        ),
        (
            applies("Object{spec: Object.status{nodeName: 'a'}}"),
            r#"type mismatch: unexpected type name "Object.status", expected "Object.spec""#,
        ),
        (
            patches("[JSONPatch{op: 'add', path: '/spec/nodeName', value: 1}]"),
            "cannot unmarshal number",
        ),
        (
            patches("[JSONPatch{op: 'remove', path: '/spec/foo'}]"),
            "JSON Patch: ",
        ),
        (
            patches("[JSONPatch{op: 'replace', path: '', value: 1}]"),
            "JSON Patch: ",
        ),
        (
            patches("[JSONPatch{op: 'add', path: '/spec/nodeName', value: object.nope}]"),
            "resulted in error: no such key: nope",
        ),
    ] {
        let spec = json!({"failurePolicy": "Fail", "mutations": [mutation, labels]});
        api.change_spec(MUTATING, "p", spec).await;
        let answer = api.dry_run(PODS, pod("a")).await;
        assert_refused(&answer, 403, error);
        assert_refused(&answer, 403, "policy 'p' with binding 'p' denied request: ");
        assert_eq!(answer.body["reason"], "Invalid");

        let ignore = json!({"failurePolicy": "Ignore"});
        api.change_spec(MUTATING, "p", ignore).await;
        let created = api.dry_run(PODS, pod("a")).await.body;
        assert_eq!(created["metadata"]["labels"]["a"], "b", "{created}");
    }
}

#[tokio::test]
async fn a_mutation_cannot_move_an_object_to_another_namespace() {
    let api = Api::start().await;
    let moves = applies("Object{metadata: Object.metadata{namespace: 'kube-system'}}");
    install(&api, "p", "configmaps", &json!({"mutations": [moves]})).await;
    let answer = api.post(CONFIG_MAPS, config_map("a")).await;
    assert_refused(&answer, 400, "does not match the namespace");
}

#[tokio::test]
async fn a_policy_is_reinvoked_only_if_it_asks_and_another_changed_the_object() {
    let api = Api::start().await;
    let appends = |letter: &str| {
        let source = format!("Object{{data: {{'a': object.data.a + '{letter}'}}}}");
        json!({"mutations": [applies(&source)]})
    };
    let data = async || api.dry_run(CONFIG_MAPS, config_map("a")).await.body["data"]["a"].take();
    let again = json!({"reinvocationPolicy": "IfNeeded"});
    install(&api, "a", "configmaps", &with(&appends("a"), &again)).await;
    assert_eq!(data().await, "1a");
    install(&api, "b", "configmaps", &appends("b")).await;
    assert_eq!(data().await, "1aba");
    let never = json!({"reinvocationPolicy": "Never"});
    api.change_spec(MUTATING, "a", never).await;
    assert_eq!(data().await, "1ab");
}

#[tokio::test]
async fn a_custom_kind_is_mutated_with_each_parameter() {
    let api = Api::start().await;
    api.server.registry().register(widgets());
    let spec = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "mutations": [applies(
            "Object{spec: Object.spec{size: object.spec.size + int(params.data.a), extra: {params.metadata.name: 1}}}",
        )],
    });
    install(&api, "p", "widgets", &spec).await;
    for name in ["one", "two"] {
        api.create(CONFIG_MAPS, config_map(name)).await;
    }
    let all = json!({"paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}});
    api.change_spec(MUTATING_BINDINGS, "p", all).await;
    let spec = json!({"size": 1, "color": "red", "extra": {"own": 1}});
    let widget = widget(&json!({"name": "a"}), &spec);
    let answer = api.post(WIDGETS, widget.clone()).await;
    assert_refused(&answer, 403, "cannot use namespaced paramRef");

    let namespace = json!({"paramRef": {"namespace": "default"}});
    api.change_spec(MUTATING_BINDINGS, "p", namespace).await;
    let expected = json!({"size": 3, "color": "red", "extra": {"own": 1, "one": 1, "two": 1}});
    assert_eq!(api.create(WIDGETS, widget).await["spec"], expected);
}
