//! Trait objects between the parser and the type that is read, so that neither is compiled for the other.
//!
//! Every call passes through unchanged, so a type reads as it would from the parser itself. The erased-serde crate
//! turns an error into text at each level, which would lose its position and the expected fields.

mod parser;
mod typed;

use std::fmt;

pub(crate) use parser::drive;
use serde::de::{self, Expected, Unexpected};

type Names = &'static [&'static str];
type Step = Result<(), Failure>;

/// Reads one node, and keeps the result.
pub(crate) type Seed<'a> = &'a mut dyn FnMut(Deserializer<'_>) -> Step;

/// A node that has not been read.
pub(crate) struct Deserializer<'a>(&'a mut dyn Node);

/// A method of a deserializer.
#[derive(Clone, Copy)]
enum Hint {
    Any,
    Bool,
    I8,
    I16,
    I32,
    I64,
    U8,
    U16,
    U32,
    U64,
    F32,
    F64,
    Char,
    Str,
    String,
    Bytes,
    Option,
    Unit,
    Seq,
    Map,
    Identifier,
    Ignored,
    UnitStruct(&'static str),
    Newtype(&'static str),
    Tuple(usize),
    Struct(&'static str, Names),
    Enum(&'static str, Names),
}

/// A method of a visitor.
enum Input<'a> {
    Bool(bool),
    I64(i64),
    U64(u64),
    F64(f64),
    Str(&'a str),
    Bytes(&'a [u8]),
    None,
    Unit,
    Some(&'a mut dyn Node),
    Newtype(&'a mut dyn Node),
    Seq(&'a mut dyn Items),
    Map(&'a mut dyn Entries),
    Enum(&'a mut dyn Variant),
}

/// A method of a variant's accessor.
enum Content<'a> {
    Unit,
    Newtype(Seed<'a>),
    Tuple(usize, &'a mut dyn Sink),
    Struct(Names, &'a mut dyn Sink),
}

/// A visitor that keeps its result.
trait Sink {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
    fn visit(&mut self, input: Input<'_>) -> Step;
}

trait Node {
    fn read(&mut self, hint: Hint, sink: &mut dyn Sink) -> Step;
}

trait Items {
    /// Does not call the seed after the last item.
    fn item(&mut self, seed: Seed<'_>) -> Step;
}

trait Entries {
    /// Does not call the seed after the last entry.
    fn key(&mut self, seed: Seed<'_>) -> Step;
    fn value(&mut self, seed: Seed<'_>) -> Step;
}

trait Variant {
    fn name(&mut self, seed: Seed<'_>) -> Step;
    fn content(&mut self, content: Content<'_>) -> Step;
}

/// An error on its way to the parser, which adds the position.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The parser failed, and its side of the call holds the error.
    Parser,
    Custom(String),
    InvalidType(String, String),
    InvalidValue(String, String),
    InvalidLength(usize, String),
    UnknownVariant(String, Names),
    UnknownField(String, Names),
    MissingField(&'static str),
}

impl Failure {
    /// A call out of the order that serde defines.
    fn out_of_order() -> Self {
        Self::Custom("a value was read twice or not at all".to_owned())
    }

    fn to_error<E: de::Error>(&self) -> E {
        match self {
            Self::Parser => E::custom("invalid YAML"),
            Self::Custom(message) => E::custom(message),
            Self::InvalidType(found, expected) => {
                E::invalid_type(Unexpected::Other(found), &expected.as_str())
            }
            Self::InvalidValue(found, expected) => {
                E::invalid_value(Unexpected::Other(found), &expected.as_str())
            }
            Self::InvalidLength(length, expected) => E::invalid_length(*length, &expected.as_str()),
            Self::UnknownVariant(variant, expected) => E::unknown_variant(variant, expected),
            Self::UnknownField(field, expected) => E::unknown_field(field, expected),
            Self::MissingField(field) => E::missing_field(field),
        }
    }
}

impl de::Error for Failure {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::InvalidType(found.to_string(), expected.to_string())
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::InvalidValue(found.to_string(), expected.to_string())
    }

    fn invalid_length(length: usize, expected: &dyn Expected) -> Self {
        Self::InvalidLength(length, expected.to_string())
    }

    fn unknown_variant(variant: &str, expected: Names) -> Self {
        Self::UnknownVariant(variant.to_owned(), expected)
    }

    fn unknown_field(field: &str, expected: Names) -> Self {
        Self::UnknownField(field.to_owned(), expected)
    }

    fn missing_field(field: &'static str) -> Self {
        Self::MissingField(field)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.to_error::<de::value::Error>(), f)
    }
}

impl std::error::Error for Failure {}
