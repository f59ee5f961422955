//! Reads and writes all YAML, with one set of limits.
//!
//! The parser is generic over the type that it reads. Here it reads one erased type, so it is compiled once.

mod erased;
mod error;
mod limits;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::Cell;
use std::panic::resume_unwind;
use std::thread;

use serde::de::{self, Deserialize, DeserializeOwned};
use serde_json::Value;
pub use serde_saphyr::Spanned;
use serde_saphyr::{DuplicateKeyPolicy, Options};

use crate::erased::{Deserializer, Failure};
pub use crate::error::Error;
pub use crate::limits::Limit;

/// How numbers and repeated keys are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// Configuration files. A leading zero does not make a number octal, and a repeated key is an error.
    Config,
    /// Kubernetes manifests and CDI specifications. `0644` is octal, and a repeated key is an error.
    Manifest,
    /// Request bodies. `0644` is octal, and the visitor gets each repeated key, so that `fieldValidation` can decide.
    Request,
}

impl Dialect {
    fn options(self) -> Options {
        serde_saphyr::options! {
            // The parser's own limits refuse ordinary files. Those of `limits` replace them.
            budget: None,
            alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: usize::MAX },
            emit_comments: false,
            legacy_octal_numbers: self != Self::Config,
            duplicate_keys: match self {
                Self::Config | Self::Manifest => DuplicateKeyPolicy::Error,
                Self::Request => DuplicateKeyPolicy::PassThrough,
            },
            with_snippet: self == Self::Config,
        }
    }
}

/// Reads a single document of [`Dialect::Config`].
pub fn from_str<T: DeserializeOwned + Send>(text: &str) -> Result<T, Error> {
    document(text, Dialect::Config)
}

/// Reads a single document.
pub fn document<T: DeserializeOwned + Send>(text: &str, dialect: Dialect) -> Result<T, Error> {
    let mut value = None;
    read_document(text, dialect, &mut |node| {
        value = Some(T::deserialize(node)?);
        Ok(())
    })?;
    value.ok_or_else(|| Error::message("expected a document"))
}

fn read_document(
    text: &str,
    dialect: Dialect,
    seed: &mut (dyn FnMut(Deserializer<'_>) -> Result<(), Failure> + Send),
) -> Result<(), Error> {
    within_limits(text, &mut || {
        let read = serde_saphyr::with_deserializer_from_str_with_options(
            text,
            dialect.options(),
            |parser| erased::drive(parser, &mut *seed),
        );
        read.map_err(Error::parser)
    })
}

/// Reads the documents of a stream, except those that are empty or null.
pub fn documents<T: DeserializeOwned + Send + 'static>(
    text: &str,
    dialect: Dialect,
) -> Result<Vec<T>, Error> {
    let read = read_documents(text, dialect, |node| Ok(Box::new(T::deserialize(node)?)))?;
    let typed = (read.into_iter()).filter_map(|boxed| boxed.0?.downcast::<T>().ok());
    Ok(typed.map(|value| *value).collect())
}

type ReadBoxed = fn(Deserializer<'_>) -> Result<Box<dyn Any + Send>, Failure>;

thread_local! {
    /// How a [`Boxed`] is read. The parser's function for streams takes a type, and no seed.
    static READ_BOXED: Cell<Option<ReadBoxed>> = const { Cell::new(None) };
}

struct Boxed(Option<Box<dyn Any + Send>>);

impl<'de> Deserialize<'de> for Boxed {
    fn deserialize<D: de::Deserializer<'de>>(parser: D) -> Result<Self, D::Error> {
        let mut value = None;
        erased::drive(parser, &mut |node| {
            value = READ_BOXED.get().map(|read| read(node)).transpose()?;
            Ok(())
        })?;
        Ok(Self(value))
    }
}

fn read_documents(text: &str, dialect: Dialect, read: ReadBoxed) -> Result<Vec<Boxed>, Error> {
    let mut documents = Vec::new();
    within_limits(text, &mut || {
        let outer = READ_BOXED.replace(Some(read));
        let result = serde_saphyr::from_multiple_with_options(text, dialect.options());
        READ_BOXED.set(outer);
        documents = result.map_err(Error::parser)?;
        Ok(())
    })?;
    Ok(documents)
}

/// Calls `read` if the text is within the limits. The parser recurses with frames of tens of KiB, so a deep text gets
/// a stack of its own.
fn within_limits(
    text: &str,
    read: &mut (dyn FnMut() -> Result<(), Error> + Send),
) -> Result<(), Error> {
    const MAX_SHALLOW_DEPTH: usize = 12;
    const STACK_BYTES_PER_LEVEL: usize = 128 << 10;
    let depth = limits::check(text).map_err(Error::exceeded)?;
    if depth <= MAX_SHALLOW_DEPTH {
        return read();
    }
    thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(depth * STACK_BYTES_PER_LEVEL);
        let reader = builder.spawn_scoped(scope, read);
        let reader = reader
            .map_err(|error| Error::message(&format!("failed to start a thread: {error}")))?;
        reader.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Writes a document.
pub fn to_string(value: &Value) -> Result<String, Error> {
    serde_saphyr::to_string(value).map_err(|error| Error::message(&error.to_string()))
}
