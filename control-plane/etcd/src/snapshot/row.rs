//! A version as a row of etcd's bucket `key`.
//!
//! The value is an `mvccpb.KeyValue`. The generated type owns its bytes, so it would copy each value only to measure it.

use pintle_store::{Revision, Version};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use crate::keyspace;

/// etcd's key of a version: its revision and its number within it.
pub(super) fn revision_key(revision: Revision, sub: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    key.extend_from_slice(&revision.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&sub.to_be_bytes());
    key
}

pub(super) fn key(version: &Version<'_>) -> Vec<u8> {
    let mut key = revision_key(version.mod_revision, version.nth.into());
    if version.deleted {
        key.push(b't');
    }
    key
}

/// A field of a protobuf message.
struct Field<'a> {
    tag: u32,
    /// The value, or the length of `bytes`.
    number: u64,
    bytes: &'a [u8],
}

/// The fields that differ from their default. A tombstone has only the key.
fn fields<'a>(version: &Version<'a>) -> impl Iterator<Item = Field<'a>> {
    let number = |tag, number| Field {
        tag,
        number,
        bytes: &[],
    };
    let bytes = |tag, bytes: &'a [u8]| Field {
        tag,
        number: bytes.len() as u64,
        bytes,
    };
    let all = [
        bytes(1, keyspace::strip_slice(version.key)),
        number(2, version.create_revision),
        number(3, version.mod_revision),
        number(4, version.version),
        bytes(5, version.value),
        number(6, version.lease),
    ];
    let count = if version.deleted { 1 } else { all.len() };
    all.into_iter()
        .take(count)
        .filter(|field| field.number != 0)
}

pub(super) fn value_length(version: &Version<'_>) -> usize {
    let length = |field: Field<'_>| {
        key_len(field.tag) + encoded_len_varint(field.number) + field.bytes.len()
    };
    fields(version).map(length).sum()
}

/// Replaces the contents of `value`.
pub(super) fn encode_value(version: &Version<'_>, value: &mut Vec<u8>) {
    value.clear();
    for field in fields(version) {
        let wire_type = match field.bytes {
            [] => WireType::Varint,
            _ => WireType::LengthDelimited,
        };
        encode_key(field.tag, wire_type, value);
        encode_varint(field.number, value);
        value.extend_from_slice(field.bytes);
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::etcd::mvccpb::KeyValue;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    proptest! {
        #[test]
        fn a_value_is_what_the_generated_type_encodes(
            name in "[a-z]{1,200}",
            value in "|[a-z]{1,200}",
            numbers in prop::array::uniform4(prop_oneof![0_u64..300, any::<u64>()]),
            deleted in any::<bool>(),
        ) {
            let [create_revision, mod_revision, version, lease] = numbers;
            let key = keyspace::key(name.as_bytes());
            let stored = Version {
                key: &key,
                mod_revision,
                nth: 0,
                create_revision,
                version,
                lease,
                value: value.as_bytes(),
                deleted,
            };
            let mut expected = KeyValue { key: name.into(), ..KeyValue::default() };
            if !deleted {
                expected.create_revision = create_revision.cast_signed();
                expected.mod_revision = mod_revision.cast_signed();
                expected.version = version.cast_signed();
                expected.value = value.clone().into();
                expected.lease = lease.cast_signed();
            }
            let mut encoded = Vec::new();
            encode_value(&stored, &mut encoded);
            prop_assert_eq!(value_length(&stored), encoded.len());
            prop_assert_eq!(encoded, expected.encode_to_vec());
        }
    }
}
