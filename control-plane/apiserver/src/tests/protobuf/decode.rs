//! The decoder of request bodies.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::DeleteOptions;
use pintle_api::request::protobuf::{self, ProtobufError};
use pintle_kube_types::GroupVersionKind;
use pintle_kube_types::schema::{self, PROTOBUF_FIELDS, Schema, Shape};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::tests::JSON_ONLY;

pub(super) const MAGIC: &[u8] = b"k8s\0";

pub(super) fn decode(bytes: &[u8]) -> Result<Value, ProtobufError> {
    static REGISTRY: LazyLock<pintle_api::registry::Registry> =
        LazyLock::new(crate::kinds::registry);
    protobuf::decode(bytes, &|gvk| REGISTRY.schema(gvk))
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(u8::try_from(value & 0x7f).unwrap() | 0x80);
        value >>= 7;
    }
    out.push(u8::try_from(value).unwrap());
    out
}

fn bytes(number: u64, value: &[u8]) -> Vec<u8> {
    [
        varint(number << 3 | 2),
        varint(value.len() as u64),
        value.to_vec(),
    ]
    .concat()
}

fn number(field: u64, value: i64) -> Vec<u8> {
    [varint(field << 3), varint(value.cast_unsigned())].concat()
}

fn envelope(version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let type_meta = [bytes(1, version.as_bytes()), bytes(2, kind.as_bytes())].concat();
    [MAGIC.to_vec(), bytes(1, &type_meta), bytes(2, raw)].concat()
}

/// The fields of a message and of its parts.
pub(super) fn names(message: &str) -> Vec<&'static str> {
    static LINES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
        let lines = PROTOBUF_FIELDS.lines();
        lines
            .map(|line| line.split_once(' ').unwrap_or((line, "")))
            .collect()
    });
    let entries = LINES.get(message).expect(message).split_whitespace();
    entries
        .map(|entry| entry.split_once(':').unwrap().1)
        .flat_map(|name| match name.strip_prefix('=') {
            Some(part) => names(part),
            None => vec![name.trim_start_matches('?')],
        })
        .collect()
}

/// Checks that a message says of each of its fields what the schema does.
fn fits(schema: &Schema, seen: &mut HashSet<Box<str>>) {
    match &schema.shape {
        Shape::Struct(_) if seen.insert(schema.name.clone()) => {
            let message = &*schema.name;
            for name in names(message) {
                let field = schema.field(name);
                assert!(field.is_some(), "{message}.{name}");
                fits(&field.unwrap().schema, seen);
            }
        }
        Shape::List(inner) | Shape::Map(inner) => fits(inner, seen),
        _ => {}
    }
}

#[test]
fn every_kind_that_is_served_can_be_read() {
    // Not a body but a query.

    let registry = crate::kinds::registry();
    let mut kinds = vec![GroupVersionKind::of("", "v1", "DeleteOptions")];
    for resource in registry
        .resources()
        .filter(|it| !JSON_ONLY.contains(&&*it.kind))
    {
        kinds.push(resource.gvk());
        kinds.extend(
            resource
                .subresources
                .iter()
                .filter_map(|s| Some(s.schema.as_ref()?.gvk.clone())),
        );
    }
    let mut seen = HashSet::new();
    for kind in kinds {
        let read = decode(&envelope(&kind.api_version(), &kind.kind, b""));
        assert_eq!(read.map(|_| ()), Ok(()), "{kind}");
        fits(
            &registry
                .schema(&kind)
                .unwrap_or_else(schema::of::<DeleteOptions>),
            &mut seen,
        );
    }
}

#[test]
fn a_service() {
    let port = [
        bytes(1, b"http"),
        number(3, 80),
        bytes(4, &[number(1, 1), bytes(3, b"web")].concat()),
        number(5, 0),
    ]
    .concat();
    let spec = [
        bytes(1, &port),
        bytes(2, &[bytes(1, b"app"), bytes(2, b"web")].concat()),
        bytes(4, b"ClusterIP"),
    ]
    .concat();
    let metadata = [bytes(1, b"web"), bytes(3, b""), bytes(8, b"")].concat();
    let raw = [bytes(1, &metadata), bytes(2, &spec), bytes(3, b"")].concat();
    assert_eq!(
        decode(&envelope("v1", "Service", &raw)).unwrap(),
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
            "spec": {
                "ports": [{"name": "http", "port": 80, "targetPort": "web"}],
                "selector": {"app": "web"}, "type": "ClusterIP",
            },
            "status": {},
        })
    );
}

#[test]
fn zero_is_kept_where_it_was_set() {
    let raw = bytes(2, &[number(1, 0), number(5, 0)].concat());
    let object = decode(&envelope("apps/v1", "Deployment", &raw)).unwrap();
    assert_eq!(object["spec"], json!({"replicas": 0}));
}

#[test]
fn inlined_messages_maps_of_bytes_and_times() {
    let volume = [bytes(1, b"v"), bytes(2, &bytes(1, &bytes(1, b"/data")))].concat();
    let raw = bytes(2, &bytes(1, &volume));
    let pod = decode(&envelope("v1", "Pod", &raw)).unwrap();
    assert_eq!(
        pod["spec"]["volumes"],
        json!([{"name": "v", "hostPath": {"path": "/data"}}])
    );
    let entry = [bytes(1, b"key"), bytes(2, b"secret")].concat();
    let metadata = bytes(9, &number(1, 1_700_000_000));
    let raw = [bytes(1, &metadata), bytes(2, &entry)].concat();
    let secret = decode(&envelope("v1", "Secret", &raw)).unwrap();
    assert_eq!(secret["data"], json!({"key": "c2VjcmV0"}));
    assert_eq!(
        secret["metadata"]["deletionTimestamp"],
        "2023-11-14T22:13:20Z"
    );
}

#[test]
fn what_is_no_object_is_refused() {
    assert_eq!(decode(b"{}"), Err(ProtobufError::Magic));
    for (version, kind) in [("v1", "Nothing"), ("apps/v1", "Pod"), ("", "Pod")] {
        assert!(
            matches!(
                decode(&envelope(version, kind, b"")),
                Err(ProtobufError::Kind { .. })
            ),
            "{version} {kind}"
        );
    }
    let whole = envelope("v1", "Pod", &bytes(1, b"\x0a\x05short"));
    assert_eq!(decode(&whole).map(|_| ()), Ok(()));
    let cut = envelope("v1", "Pod", &bytes(1, b"\x0a\x06short"));
    assert_eq!(decode(&cut), Err(ProtobufError::Truncated));
}

proptest! {
    #[test]
    fn no_bytes_panic(raw in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _any = decode(&raw);
        let _pod = decode(&envelope("v1", "Pod", &raw));
    }
}
