//! The limit on how deeply an object may nest.
//!
//! Cloning, encoding and dropping a JSON value recurse, and `serde_json` parses at most 127
//! levels. An object must stay below that even inside a list, a table or a watch event.

use serde_json::Value;

use crate::Object;

/// Levels of maps and lists that a stored object may have, itself and `managedFields` included.
pub const MAX_DEPTH: usize = 100;

/// A write would nest an object more deeply than [`MAX_DEPTH`].
#[derive(Debug, thiserror::Error)]
#[error("invalid object: expected at most {MAX_DEPTH} levels of nesting")]
pub struct TooDeep;

/// Levels of maps and lists in a value; 0 for a scalar.
pub fn of_value(value: &Value) -> usize {
    match value {
        Value::Array(items) => of_container(items.iter()),
        Value::Object(fields) => of_container(fields.values()),
        _ => 0,
    }
}

/// Levels of maps and lists in an object, itself included.
pub fn of_object(object: &Object) -> usize {
    of_container(object.0.values())
}

/// An upper bound of [`of_text`] that is much cheaper: one more than the number of lists and non-empty maps.
pub fn bound(json: &str) -> usize {
    let (bytes, next) = (
        json.as_bytes(),
        json.as_bytes().get(1..).unwrap_or_default(),
    );
    let opens = |(byte, next): (&u8, &u8)| u8::from(byte | 0x20 == b'{') & u8::from(*next != b'}');
    let count =
        |(bytes, next): (&[u8], &[u8])| usize::from(bytes.iter().zip(next).map(opens).sum::<u8>());
    1 + bytes
        .chunks(128)
        .zip(next.chunks(128))
        .map(count)
        .sum::<usize>()
}

/// As [`of_value`], for valid JSON text.
pub fn of_text(json: &str) -> usize {
    let (mut depth, mut deepest, mut is_quoted) = (0_usize, 0, false);
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_quoted = !is_quoted,
            b'{' | b'[' if !is_quoted => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            b'}' | b']' if !is_quoted => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

fn of_container<'a>(children: impl Iterator<Item = &'a Value>) -> usize {
    1 + children.map(of_value).max().unwrap_or(0)
}
