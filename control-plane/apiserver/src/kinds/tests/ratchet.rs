//! Objects that an earlier release stored stay updatable although they break a newer rule.

use pintle_kube_types::patch::merge::merge_patch;
use serde_json::{Value, json};

use super::*;

/// The fields with errors after a merge patch of the object and of its status.
fn refused(old: &Object, patch: &Value) -> [Vec<String>; 2] {
    let gvk = old.gvk().unwrap();
    let new = Object::from_value(merge_patch(&old.to_value(), patch).unwrap()).unwrap();
    [
        validate_update(&gvk, &new, old),
        validate_status_update(&gvk, &new, old),
    ]
    .map(|errors| errors.iter().map(|error| error.field.clone()).collect())
}

fn stored(mut value: Value) -> Object {
    value["metadata"] = json!({
        "name": "old", "namespace": "default", "resourceVersion": "1", "finalizers": ["example.org/keep"],
    });
    let mut object = Object::from_value(value).unwrap();
    let gvk = object.gvk().unwrap();
    apply_defaults(&gvk, &mut object);
    assert!(!validate_create(&gvk, &object).is_empty(), "{}", gvk.kind);
    object
}

#[test]
fn only_a_new_fault_is_refused() {
    let container = |name: &str| json!({"name": name, "image": "a:1", "securityContext": {"procMount": "Unmasked"}});
    let deployment = stored(
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {
            "selector": {"matchLabels": {"app": "a"}},
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [container("a")]}},
        }}),
    );
    let pod = stored(json!({
        "apiVersion": "v1", "kind": "Pod",
        "spec": {"containers": [container("a")]}, "status": {"podIPs": [{"ip": "none"}]},
    }));
    let service = stored(json!({
        "apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 80}], "externalIPs": ["127.0.0.1"]},
    }));
    let none = [Vec::<String>::new(), Vec::new()];
    for old in [&deployment, &pod, &service] {
        assert_eq!(
            refused(old, &json!({"metadata": {"finalizers": null}})),
            none
        );
    }
    assert_eq!(
        refused(&deployment, &json!({"spec": {"replicas": 5}})),
        none
    );
    assert_eq!(refused(&pod, &json!({"status": {"phase": "Failed"}})), none);

    let mut second = deployment
        .pointer("/spec/template/spec/containers/0")
        .unwrap()
        .clone();
    let first = second.clone();
    second["name"] = "b".into();
    assert_eq!(
        refused(
            &deployment,
            &json!({"spec": {"template": {"spec": {"containers": [first, second]}}}})
        )[0],
        ["spec.template.spec.containers[1].securityContext.procMount"]
    );
    assert_eq!(
        refused(&service, &json!({"spec": {"externalIPs": ["127.0.0.2"]}}))[0],
        ["spec.externalIPs[0]"]
    );
}
