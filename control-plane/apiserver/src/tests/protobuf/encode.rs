//! The encoder against our decoder, on random objects of every kind, and against `k8s-pb`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Pod;
use k8s_pb::api::core::v1 as core;
use k8s_pb::apimachinery::pkg::apis::meta::v1 as meta;
use pintle_api::request::protobuf::encode::{Message, envelope};
use pintle_api::request::protobuf::supports;
use pintle_kube_types::Status;
use pintle_kube_types::schema::{KindSchema, Schema, Shape};
use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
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

fn pod_bytes(json: &str) -> Result<Vec<u8>, Status> {
    Message::of(KindSchema::of::<Pod>().get()).encode(json.as_bytes())
}

fn pod(json: &Value) -> Result<core::Pod, Status> {
    let raw = pod_bytes(&json.to_string())?;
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
fn the_bytes_are_exact_and_truncated_json_is_an_error() {
    let cases: [(&str, &[u8]); 12] = [
        ("{}", b""),
        (r#"{"metadata":null,"":1,"spek":[{"y":"]}\""}]}"#, b""),
        // Each differs from a field's name only in the middle.
        (
            r#"{"metadata":{"nome":1,"genera-ion":"","creation-imestamp":1}}"#,
            b"\x0a\0",
        ),
        (" {\n\"metadata\" : { } , \"spec\":\t{}}", b"\x0a\0\x12\0"),
        (
            r#"{"metadata":{"n\u0061me":"\ud83d\ude01\u00e9\/\u0000"}}"#,
            b"\x0a\x0a\x0a\x08\xf0\x9f\x98\x81\xc3\xa9/\0",
        ),
        (
            r#"{"metadata":{"generation":-1}}"#,
            b"\x0a\x0b\x38\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        ),
        (
            r#"{"metadata":{"labels":{"\"":"","a":null}}}"#,
            b"\x0a\x0c\x5a\x05\x0a\x01\"\x12\0\x5a\x03\x0a\x01a",
        ),
        (
            r#"{"metadata":{"finalizers":[null,""],"ownerReferences":[]}}"#,
            b"\x0a\x04\x72\0\x72\0",
        ),
        (
            r#"{"metadata":{"managedFields":[{"fieldsV1":{"k:{\"}":{}}}]}}"#,
            b"\x0a\x14\x8a\x01\x11\x3a\x0f\x0a\x0d{\"k:{\\\"}\":{}}",
        ),
        (
            r#"{"metadata":{"creationTimestamp":"1969-12-31T23:59:59Z"}}"#,
            b"\x0a\x0f\x42\x0d\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x10\0",
        ),
        (
            r#"{"spec":{"overhead":{"cpu":1.5}}}"#,
            b"\x12\x0f\x82\x02\x0c\x0a\x03cpu\x12\x05\x0a\x031.5",
        ),
        (
            r#"{"spec":{"volumes":[{"emptyDir":{}}]}}"#,
            b"\x12\x06\x0a\x04\x12\x02\x12\0",
        ),
    ];
    for (json, bytes) in cases {
        assert_eq!(pod_bytes(json).unwrap(), bytes, "{json}");
        for end in 0..json.len() {
            assert!(pod_bytes(&json[..end]).is_err(), "{}", &json[..end]);
        }
    }
    let error = pod_bytes(r#"{"metadata":{"name":"\ud83d"}}"#).unwrap_err();
    assert!(error.to_string().contains("invalid name"), "{error}");
}

/// The lengths are those at which a varint grows. Recursion would overflow the stack at the last.
#[test]
fn long_and_deeply_nested_values_have_the_bytes_of_another_encoder() {
    for depth in (55..66).chain(8180..8195).chain([100_000]) {
        let raw = "[".repeat(depth) + &"]".repeat(depth);
        for name in ["", "a"] {
            let entries = format!(r#"[{{"manager":"{name}","fieldsV1":{raw}}}]"#);
            let json = format!(r#"{{"unknown":{raw},"metadata":{{"managedFields":{entries}}}}}"#);
            let entry = meta::ManagedFieldsEntry {
                manager: Some(name.to_owned()),
                fields_v1: Some(meta::FieldsV1 {
                    raw: Some(raw.clone().into()),
                }),
                ..Default::default()
            };
            let expected = core::Pod {
                metadata: Some(meta::ObjectMeta {
                    managed_fields: vec![entry],
                    ..Default::default()
                }),
                ..Default::default()
            };
            let is_equal = pod_bytes(&json).unwrap() == expected.encode_to_vec();
            assert!(is_equal, "depth {depth}");
        }
    }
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
