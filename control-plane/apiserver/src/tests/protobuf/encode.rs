//! The encoder against our decoder, on random objects of every kind, and against `k8s-pb`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Pod;
use k8s_pb::api::core::v1 as core;
use pintle_api::request::protobuf::encode::{Message, envelope};
use pintle_api::request::protobuf::supports;
use pintle_kube_types::Status;
use pintle_kube_types::schema::{KindSchema, Schema, Shape};
use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Map, Value, json};

use super::decode::{decode, names};
use crate::tests::JSON_ONLY;

/// A value without zeros or empty collections, which the decoder would drop.
fn random(schema: &Schema, rng: &mut StdRng, density: f64) -> Value {
    let text = |rng: &mut StdRng| {
        let piece = *["a", "\"\\\n", "é☃"].choose(rng).unwrap();
        piece.repeat(*[1, 2, 5, 127, 128].choose(rng).unwrap())
    };
    let mut one_of = |values: Value| values.as_array().unwrap().choose(rng).unwrap().clone();
    match &schema.shape {
        Shape::Bool => json!(true),
        Shape::Int32 => one_of(json!([1, -1, 128, i32::MAX, i32::MIN])),
        Shape::Int64 => one_of(json!([1, -1, i64::MAX, i64::MIN])),
        Shape::Float => json!(0.5),
        Shape::IntOrString => one_of(json!([80, -1, "http", "25%"])),
        Shape::Quantity => one_of(json!(["0", "100m", "1Gi"])),
        Shape::Time => one_of(json!(["1970-01-01T00:00:00Z", "2026-05-06T07:08:09Z"])),
        Shape::MicroTime => one_of(json!([
            "1969-12-31T23:59:59.250000Z",
            "2026-05-06T07:08:09.123456Z"
        ])),
        Shape::Any if schema.name.ends_with(".JSONSchemaProps") => {
            json!({"type": "array", "items": {"minimum": 0}})
        }
        Shape::Any => json!({"f:a": {".": {}}, "b": [1, null]}),
        Shape::String => text(rng).into(),
        Shape::Bytes => STANDARD.encode(text(rng)).into(),
        Shape::List(items) => (0..rng.random_range(1..3))
            .map(|_| random(items, rng, density))
            .collect(),
        Shape::Map(values) => (0..rng.random_range(1..3))
            .map(|_| (text(rng), random(values, rng, density)))
            .collect(),
        Shape::Struct(fields) => {
            let mut object = Map::new();
            for (name, field) in fields {
                // Only the envelope has a type; an object within another loses it.
                let is_type = matches!(&**name, "apiVersion" | "kind")
                    && !names(&schema.name).contains(&&**name);
                if !is_type && rng.random_bool(density) {
                    object.insert(name.to_string(), random(&field.schema, rng, density));
                }
            }
            object.into()
        }
    }
}

#[test]
fn every_field_of_every_kind_survives_a_round_trip() {
    let registry = crate::kinds::registry();
    let kinds = registry.resources().flat_map(|resource| {
        let others = resource.subresources.iter();
        let others = others.filter_map(|subresource| subresource.schema.as_ref());
        let others = others.filter(|other| other.gvk != resource.schema.gvk);
        others.chain([&resource.schema])
    });
    for kind in kinds.filter(|kind| !JSON_ONLY.contains(&&*kind.gvk.kind)) {
        assert!(supports(kind), "{}", kind.gvk);
        // The first object has every field.
        for (seed, density) in [(0, 1.0), (1, 0.7), (2, 0.5), (3, 0.3)] {
            let mut object = random(kind.get(), &mut StdRng::seed_from_u64(seed), density);
            object["apiVersion"] = kind.gvk.api_version().into();
            object["kind"] = kind.gvk.kind.as_ref().into();
            let message = Message::of(kind.get());
            let raw = message.encode(object.to_string().as_bytes()).unwrap();
            let head = envelope(&kind.gvk.api_version(), &kind.gvk.kind, raw.len());
            let decoded = decode(&[head, raw].concat()).unwrap();
            assert!(decoded == object, "{} with seed {seed}", kind.gvk);
        }
    }
}

fn pod(json: &Value) -> Result<core::Pod, Status> {
    let message = Message::of(KindSchema::of::<Pod>().get());
    let raw = message.encode(json.to_string().as_bytes())?;
    Ok(core::Pod::decode(&raw[..]).unwrap())
}

#[test]
fn another_decoder_reads_zeros_nulls_and_inlined_messages() {
    let long = "x".repeat(20_000);
    let pod = pod(&json!({
        "metadata": {"creationTimestamp": null, "annotations": {"empty": "", "long": long}},
        "unknown": [{"a": 1}],
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "automountServiceAccountToken": false,
            "overhead": {"cpu": 2},
            "ephemeralContainers": [{"name": "debug", "image": "busybox", "args": ["a", null]}],
            "volumes": [{"name": "v", "emptyDir": {}}],
        },
    }))
    .unwrap();
    let (metadata, spec) = (pod.metadata.unwrap(), pod.spec.unwrap());
    assert_eq!(metadata.creation_timestamp, None);
    assert_eq!(metadata.annotations["empty"], "");
    assert_eq!(metadata.annotations["long"], long);
    assert_eq!(spec.termination_grace_period_seconds, Some(0));
    assert_eq!(spec.automount_service_account_token, Some(false));
    assert_eq!(spec.overhead["cpu"].string.as_deref(), Some("2"));
    let debug = core::EphemeralContainerCommon {
        name: Some("debug".to_owned()),
        image: Some("busybox".to_owned()),
        args: vec!["a".to_owned(), String::new()],
        ..Default::default()
    };
    let common = &spec.ephemeral_containers[0].ephemeral_container_common;
    assert_eq!(*common, Some(debug));
    let source = spec.volumes[0].volume_source.as_ref().unwrap();
    assert!(source.empty_dir.is_some());
}

#[test]
fn a_value_of_the_wrong_type_is_an_error() {
    for spec in [
        json!({"nodeName": 1}),
        json!({"priority": "1"}),
        json!({"containers": {}}),
        json!({"hostname": []}),
        json!(true),
    ] {
        assert_eq!(pod(&json!({"spec": spec})).unwrap_err().code, 500);
    }
}
