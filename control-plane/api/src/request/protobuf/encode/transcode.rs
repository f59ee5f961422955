//! Walks JSON text along the tables of a [`Message`], and writes each value as it is reached.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pintle_kube_types::Status;
use pintle_kube_types::schema::Shape;
use pintle_kube_types::time::parse_time;
use serde_json::Number;

use super::{
    Message, Type, begin, finish, json_schema, nested, write_bytes, write_double, write_header,
    write_integer,
};
use crate::storage::scan::Scanner;

/// Its methods return `None` if the JSON is malformed or has another type than the field.
struct Transcoder {
    out: Vec<u8>,
    /// The innermost field that failed. Its value is not reported, because it may be secret.
    failed: Option<&'static str>,
}

pub(super) fn transcode(message: &Message, json: &[u8]) -> Result<Vec<u8>, Status> {
    let mut transcoder = Transcoder {
        out: Vec::with_capacity(json.len()),
        failed: None,
    };
    match transcoder.message(message, &mut Scanner::new(json)) {
        Some(()) => Ok(transcoder.out),
        None => Err(Status::internal_error(format!(
            "failed to encode the object as protobuf: invalid {}",
            transcoder.failed.unwrap_or("JSON")
        ))),
    }
}

impl Transcoder {
    /// Writes the members of an object as the fields of a message.
    fn message(&mut self, message: &Message, json: &mut Scanner<'_>) -> Option<()> {
        json.members(|json, name| {
            let Some((name, field)) = message.field(name) else {
                return json.skip().map(drop);
            };
            let written = self.field(field.number, &field.type_, json);
            if written.is_none() {
                self.failed.get_or_insert(name);
            }
            written
        })
    }

    fn nested(&mut self, number: u64, write: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        let start = begin(number, &mut self.out);
        write(self)?;
        finish(start, &mut self.out);
        Some(())
    }

    /// Writes one value as a field.
    fn field(&mut self, number: u64, type_: &Type, json: &mut Scanner<'_>) -> Option<()> {
        match (type_, json.peek()?) {
            (Type::Wrapper(field), _) => {
                self.nested(number, |this| this.field(field.number, &field.type_, json))
            }
            (_, b'n') => (json.skip()? == b"null").then_some(()),
            (Type::Scalar(Shape::String), _) => {
                write_bytes(number, &json.text()?, &mut self.out);
                Some(())
            }
            (Type::Scalar(shape), b'"') => write_text(number, shape, &json.text()?, &mut self.out),
            (Type::Scalar(shape), _) => write_literal(number, shape, json.skip()?, &mut self.out),
            (Type::Message(message), _) => self.nested(number, |this| this.message(message, json)),
            (Type::Repeated(item), _) => json.items(|json| self.item(number, item, json)),
            (Type::Map(values), _) => json.members(|json, key| {
                self.nested(number, |this| {
                    write_bytes(1, key, &mut this.out);
                    this.field(2, values, json)
                })
            }),
            (Type::Json, _) => {
                write_wrapped(number, json.skip()?, &mut self.out);
                Some(())
            }
            (Type::JsonSchema, _) => {
                let schema = serde_json::from_slice(json.skip()?).ok()?;
                json_schema::encode(number, &schema, &mut self.out);
                Some(())
            }
        }
    }

    /// Writes an element of a repeated field, in which null stands for the zero value.
    fn item(&mut self, number: u64, type_: &Type, json: &mut Scanner<'_>) -> Option<()> {
        let before = self.out.len();
        self.field(number, type_, json)?;
        if self.out.len() == before {
            match type_ {
                Type::Scalar(Shape::Int32 | Shape::Int64 | Shape::Bool) => {
                    write_integer(number, 0, &mut self.out);
                }
                _ => write_header(number, 0, &mut self.out),
            }
        }
        Some(())
    }
}

/// Writes a message whose first field is these bytes.
fn write_wrapped(number: u64, bytes: &[u8], out: &mut Vec<u8>) {
    write_header(number, super::field_size(bytes.len()), out);
    write_bytes(1, bytes, out);
}

/// Writes a JSON string that stands for another type.
fn write_text(number: u64, shape: &Shape, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    match shape {
        Shape::Bytes => nested(number, out, |out| STANDARD.decode_vec(text, out)).ok()?,
        Shape::Quantity => write_wrapped(number, text, out),
        Shape::IntOrString => nested(number, out, |out| {
            write_integer(1, 1, out);
            write_bytes(3, text, out);
        }),
        Shape::Time | Shape::MicroTime => {
            let time = parse_time(std::str::from_utf8(text).ok()?)?;
            // Before 1970 the nanoseconds still count forward.
            let borrow = i64::from(time.subsec_nanosecond() < 0);
            let nanos = i64::from(time.subsec_nanosecond()) + borrow * 1_000_000_000;
            nested(number, out, |out| {
                write_integer(1, time.as_second() - borrow, out);
                write_integer(2, nanos, out);
            });
        }
        _ => return None,
    }
    Some(())
}

/// Writes a JSON boolean or number.
fn write_literal(number: u64, shape: &Shape, literal: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let parse = || serde_json::from_slice::<Number>(literal).ok();
    match (shape, literal) {
        (Shape::Bool, b"true") => write_integer(number, 1, out),
        (Shape::Bool, b"false") => write_integer(number, 0, out),
        (Shape::Int32 | Shape::Int64, _) => write_integer(number, parse()?.as_i64()?, out),
        (Shape::IntOrString, _) => {
            let value = parse()?.as_i64()?;
            nested(number, out, |out| write_integer(2, value, out));
        }
        (Shape::Float, _) => write_double(number, parse()?.as_f64()?, out),
        (Shape::Quantity, _) => {
            write_wrapped(number, parse()?.as_f64()?.to_string().as_bytes(), out);
        }
        _ => return None,
    }
    Some(())
}
