//! Zero values are dropped and filled in as by Go's types, also in objects that 0.1.0 stored.

use pintle_api::storage::key;
use pintle_api::storage::value::Encoded;
use pintle_kube_types::Object;
use pintle_kube_types::schema::{self, Schema, Shape};
use pintle_store::{Op, Txn};
use serde_json::{Value, json};

use super::{Api, DEPLOYMENTS, PODS, deployment, pod};

fn add_zero_values(pod_spec: &mut Value) {
    pod_spec["hostNetwork"] = json!(false);
    pod_spec["hostname"] = json!("");
    pod_spec["containers"][0]["tty"] = json!(false);
}

#[tokio::test]
async fn zero_values_are_no_change_unless_the_field_is_a_pointer() {
    let api = Api::start().await;
    let mut plain = deployment("web");
    plain["spec"]["replicas"] = json!(0);
    let spec = &mut plain["spec"]["template"]["spec"];
    spec["automountServiceAccountToken"] = json!(false);
    spec["containers"][0]["livenessProbe"] =
        json!({"httpGet": {"port": 80, "httpHeaders": [{"name": "a"}]}});
    let mut spelled = plain.clone();
    spelled["spec"]["minReadySeconds"] = json!(0);
    let spec = &mut spelled["spec"]["template"]["spec"];
    add_zero_values(spec);
    spec["containers"][0]["livenessProbe"]["httpGet"]["httpHeaders"][0]["value"] = json!("");

    let created = api.create(DEPLOYMENTS, spelled.clone()).await;
    assert_eq!(created["spec"]["replicas"], 0);
    let spec = &created["spec"]["template"]["spec"];
    assert_eq!(spec["automountServiceAccountToken"], false);
    assert_eq!(spec.get("hostNetwork"), None);
    let path = format!("{DEPLOYMENTS}/web");
    for manifest in [plain, spelled] {
        assert_eq!(api.put(&path, manifest.clone()).await.body, created);
        assert_eq!(
            api.patch(&path, "merge-patch+json", manifest).await.body,
            created
        );
    }
}

/// Every struct and list of a type, with all scalars absent or all zero.
fn skeleton(schema: &Schema, zeros: bool) -> Value {
    match &schema.shape {
        Shape::Struct(fields) => fields
            .iter()
            .map(|(name, field)| (name.to_string(), skeleton(&field.schema, zeros)))
            .collect(),
        Shape::List(items) => json!([skeleton(items, zeros)]),
        Shape::String if zeros => json!(""),
        Shape::Bool if zeros => json!(false),
        Shape::Int32 | Shape::Int64 if zeros => json!(0),
        _ => Value::Null,
    }
}

/// Otherwise an update with the manifest that created an object would be a change.
#[test]
fn the_canonical_form_of_every_kind_is_stable() {
    for resource in crate::kinds::registry().resources() {
        let schema = resource.schema.get();
        let listed = format!("\n{} ", schema.name);
        let has_protobuf = schema::PROTOBUF_FIELDS.contains(&listed);
        let is_json_only = super::JSON_ONLY.contains(&&*resource.kind);
        assert_eq!(has_protobuf, !is_json_only, "{resource:?}");
        let canonical = |mut value: Value| {
            schema::normalise(schema, &mut value);
            let mut object = Object::from_value(value).unwrap();
            resource.apply_defaults(&mut object);
            object.into_value()
        };
        for input in [json!({}), skeleton(schema, false), skeleton(schema, true)] {
            let once = canonical(input);
            assert_eq!(canonical(once.clone()), once, "{resource:?}");
        }
    }
}

#[tokio::test]
async fn objects_stored_with_zero_values_keep_their_spec_and_generation() {
    let api = Api::start().await;
    for (collection, prefix, manifest, pod_spec) in [
        (
            DEPLOYMENTS,
            key::resource("apps", "deployments"),
            deployment("web"),
            "/spec/template/spec",
        ),
        (PODS, key::resource("", "pods"), pod("web"), "/spec"),
    ] {
        let mut typed = api
            .create(&format!("{collection}?dryRun=All"), manifest)
            .await;
        typed["metadata"]
            .as_object_mut()
            .unwrap()
            .remove("managedFields");
        let mut legacy = typed.clone();
        add_zero_values(legacy.pointer_mut(pod_spec).unwrap());
        let put = Op::Put {
            key: key::object(&prefix, Some("default"), "web"),
            value: Encoded::encode(&Object::from_value(legacy).unwrap()).stored(),
            lease: 0,
        };
        api.store
            .txn(Txn {
                success: vec![put],
                ..Txn::default()
            })
            .await
            .unwrap();
        let path = format!("{collection}/web");
        let stored = api.get(&path).await.body;
        for same in [&typed, &stored] {
            assert_eq!(api.put(&path, same.clone()).await.body, stored);
        }
        typed["metadata"]["labels"]["a"] = json!("b");
        let status = json!({"status": {"observedGeneration": 1}});
        for changed in [
            api.put(&path, typed).await.body,
            api.patch(&format!("{path}/status"), "merge-patch+json", status)
                .await
                .body,
        ] {
            assert_eq!(changed["metadata"]["labels"]["a"], "b", "{changed}");
            assert_eq!(changed["spec"], stored["spec"]);
            assert_eq!(
                changed["metadata"]["generation"],
                stored["metadata"]["generation"]
            );
            assert_eq!(changed["metadata"].get("managedFields"), None);
        }
        let label = json!({"metadata": {"labels": {"a": "c"}}});
        let conflict = api
            .patch(&format!("{path}?fieldManager=m"), "apply-patch+yaml", label)
            .await
            .body;
        assert!(
            conflict["message"]
                .as_str()
                .unwrap()
                .contains("before-first-apply")
        );
    }
}
