//! Transcodes JSON to protobuf in one pass, without building the object.
//!
//! Fields are written in the order of the JSON, and each field of an inlined message in an occurrence of that
//! message of its own; protobuf decoders merge them. A field that the JSON lacks is left out, where Go writes a
//! zero value. Both decode to the same object.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use parking_lot::Mutex;
use pintle_kube_types::Status;
use pintle_kube_types::schema::{self, Schema, Shape};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{Entry, MAGIC, MESSAGES, json_schema};

mod discovery;
mod transcode;

const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const DELIMITED: u64 = 2;

/// A protobuf message: the number and type of each JSON member.
#[derive(Debug)]
pub struct Message {
    /// A hash table of the fields by name, with a power of two of buckets.
    buckets: Box<[Box<[Named]>]>,
}

type Named = (&'static str, Field);

#[derive(Debug)]
struct Field {
    number: u64,
    type_: Type,
}

#[derive(Debug)]
enum Type {
    /// A string, number or boolean in JSON.
    Scalar(Shape),
    /// `RawExtension` or `FieldsV1`: JSON as bytes.
    Json,
    JsonSchema,
    Message(Arc<Message>),
    Repeated(Box<Type>),
    Map(Box<Type>),
    /// A message with one field, which the JSON has in its place.
    Wrapper(Box<Field>),
}

type Compiled = HashMap<Box<str>, Arc<Message>>;

static COMPILED: LazyLock<Mutex<Compiled>> = LazyLock::new(Mutex::default);

/// The bucket of a name among `count`. The hash is weak, which is safe because the tables never change.
fn bucket(name: &[u8], count: usize) -> usize {
    let byte = |it: Option<&u8>| it.map_or(0, |byte| usize::from(*byte));
    (name.len() * 11 + byte(name.first()) * 5 + byte(name.last())) & (count - 1)
}

/// `a == b`, without a call to `memcmp` for the lengths that most names have.
fn is_equal(a: &[u8], b: &[u8]) -> bool {
    fn ends<const N: usize>(a: &[u8], b: &[u8]) -> bool {
        a.first_chunk::<N>() == b.first_chunk() && a.last_chunk::<N>() == b.last_chunk()
    }
    match a.len() {
        length if length != b.len() => false,
        4..8 => ends::<4>(a, b),
        8..=16 => ends::<8>(a, b),
        _ => a == b,
    }
}

impl Message {
    fn new(fields: Vec<Named>) -> Self {
        let count = (fields.len() * 2).next_power_of_two();
        let mut buckets: Vec<_> = (0..count).map(|_| Vec::new()).collect();
        for field in fields {
            buckets[bucket(field.0.as_bytes(), count)].push(field);
        }
        Self {
            buckets: buckets.into_iter().map(Vec::into_boxed_slice).collect(),
        }
    }

    fn field(&self, name: &[u8]) -> Option<&Named> {
        let mut fields = self.buckets[bucket(name, self.buckets.len())].iter();
        fields.find(|field| is_equal(field.0.as_bytes(), name))
    }

    /// The message of a built-in type.
    pub fn of(schema: &Schema) -> Arc<Self> {
        Self::compile(schema, &mut COMPILED.lock())
    }

    /// `Status`.
    pub fn status() -> Arc<Self> {
        Self::of(&schema::of::<meta::Status>())
    }

    /// `ListMeta`.
    pub fn list_metadata() -> Arc<Self> {
        Self::of(&schema::of::<meta::ListMeta>())
    }

    /// `PartialObjectMetadata`; it takes the JSON of any object.
    pub fn partial() -> &'static Self {
        static PARTIAL: LazyLock<Message> = LazyLock::new(|| {
            let type_ = Type::Message(Message::of(&schema::of::<meta::ObjectMeta>()));
            Message::new(vec![("metadata", Field { number: 1, type_ })])
        });
        &PARTIAL
    }

    fn compile(schema: &Schema, compiled: &mut Compiled) -> Arc<Self> {
        if let Some(message) = compiled.get(&schema.name) {
            return message.clone();
        }
        let message = Arc::new(Self::new(fields(schema, &schema.name, compiled)));
        compiled.insert(schema.name.clone(), message.clone());
        message
    }

    /// Encodes a JSON object that this server wrote; it is not fully validated. Members that the message lacks are
    /// dropped, as Go's decoder drops them.
    pub fn encode(&self, json: &[u8]) -> Result<Vec<u8>, Status> {
        transcode::transcode(self, json)
    }
}

/// The fields of `message`, which is the struct's own or is inlined in it.
fn fields(schema: &Schema, message: &str, compiled: &mut Compiled) -> Vec<Named> {
    let mut found = Vec::new();
    for (&number, entry) in MESSAGES.get(message).into_iter().flatten() {
        match *entry {
            Entry::Field { name, .. } => {
                if let Some(member) = schema.member(name) {
                    let type_ = Type::of(member, compiled);
                    found.push((name, Field { number, type_ }));
                }
            }
            Entry::Part(part) => {
                for (name, inner) in fields(schema, part, compiled) {
                    let type_ = Type::Wrapper(Box::new(inner));
                    found.push((name, Field { number, type_ }));
                }
            }
        }
    }
    found
}

impl Type {
    fn of(schema: &Schema, compiled: &mut Compiled) -> Self {
        // Repeated fields do not nest without a message between them.
        let mut element = |schema: &Schema| {
            Box::new(match Self::of(schema, compiled) {
                type_ @ (Self::Repeated(_) | Self::Map(_)) => {
                    Self::Wrapper(Box::new(Field { number: 1, type_ }))
                }
                type_ => type_,
            })
        };
        match &schema.shape {
            Shape::List(items) => Self::Repeated(element(items)),
            Shape::Map(values) => Self::Map(element(values)),
            Shape::Struct(_) => Self::Message(Message::compile(schema, compiled)),
            Shape::Any if json_schema::is(schema) => Self::JsonSchema,
            Shape::Any => Self::Json,
            scalar => Self::Scalar(scalar.clone()),
        }
    }
}

/// Appends two varints: a field's key, and its value or length.
#[inline]
fn write_pair(key: u64, value: u64, out: &mut Vec<u8>) {
    if let (Ok(key @ ..0x80), Ok(value @ ..0x80)) = (u8::try_from(key), u8::try_from(value)) {
        out.extend_from_slice(&[key, value]);
    } else {
        write_long_pair(key, value, out);
    }
}

#[inline(never)]
fn write_long_pair(key: u64, value: u64, out: &mut Vec<u8>) {
    encode_varint(key, out);
    encode_varint(value, out);
}

/// Appends the key and length of a length-delimited field.
#[inline]
pub fn write_header(number: u64, length: usize, out: &mut Vec<u8>) {
    write_pair((number << 3) | DELIMITED, length as u64, out);
}

/// Appends a length-delimited field.
#[inline]
pub fn write_bytes(number: u64, bytes: &[u8], out: &mut Vec<u8>) {
    write_header(number, bytes.len(), out);
    out.extend_from_slice(bytes);
}

/// The encoded size of a length-delimited field with a number below 16.
pub fn field_size(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

/// The start of a `runtime.Unknown` envelope, which a message of `length` bytes completes.
pub fn envelope(api_version: &str, kind: &str, length: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(envelope_size(api_version, kind, length) - length);
    write_envelope(api_version, kind, length, &mut out);
    out
}

/// Appends what [`envelope`] returns.
pub fn write_envelope(api_version: &str, kind: &str, length: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    nested(1, out, |out| {
        write_bytes(1, api_version.as_bytes(), out);
        write_bytes(2, kind.as_bytes(), out);
    });
    write_header(2, length, out);
}

/// The size of an envelope together with its message of `length` bytes.
pub fn envelope_size(api_version: &str, kind: &str, length: usize) -> usize {
    let type_meta = field_size(api_version.len()) + field_size(kind.len());
    MAGIC.len() + field_size(type_meta) + field_size(length)
}

pub(super) fn write_double(number: u64, value: f64, out: &mut Vec<u8>) {
    encode_varint((number << 3) | FIXED64, out);
    out.extend_from_slice(&value.to_le_bytes());
}

pub(super) fn write_integer(number: u64, value: i64, out: &mut Vec<u8>) {
    write_pair((number << 3) | VARINT, value.cast_unsigned(), out);
}

/// Appends the message that `write` writes.
pub(super) fn nested<T>(
    number: u64,
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> T,
) -> T {
    let start = begin(number, out);
    let result = write(out);
    finish(start, out);
    result
}

/// Begins a message, with one byte reserved for its length, and returns where its fields start.
#[inline]
fn begin(number: u64, out: &mut Vec<u8>) -> usize {
    write_header(number, 0, out);
    out.len()
}

/// Ends the message whose fields begin at `start`, and moves them if the length needs more bytes.
#[inline]
fn finish(start: usize, out: &mut Vec<u8>) {
    let (end, length) = (out.len(), (out.len() - start) as u64);
    if let Ok(length @ ..0x80) = u8::try_from(length) {
        out[start - 1] = length;
        return;
    }
    let extra = encoded_len_varint(length) - 1;
    out.resize(end + extra, 0);
    out.copy_within(start..end, start + extra);
    let mut prefix = &mut out[start - 1..];
    encode_varint(length, &mut prefix);
}
