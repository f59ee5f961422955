//! Reads and writes all YAML, with one set of limits.
//!
//! The parser is compiled for each type that it reads, so the generic functions here do nothing but call it.

mod error;
mod limits;
#[cfg(test)]
mod tests;

use std::panic::resume_unwind;
use std::thread;

use serde::de::DeserializeOwned;
use serde_json::Value;
pub use serde_saphyr::Spanned;
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy, Options};

pub use crate::error::Error;

/// How numbers and repeated keys are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// Configuration files. A leading zero does not make a number octal, and a repeated key is an error.
    Config,
    /// The same for a type that skips other types' keys. A skipped value is read without a type, so a string such as
    /// `12e4567` looks like a number that overflows. Here that is no error.
    ConfigPart,
    /// Kubernetes manifests and CDI specifications. `0644` is octal, and a repeated key is an error.
    Manifest,
    /// Request bodies. `0644` is octal, and the visitor gets each repeated key, so that `fieldValidation` can decide.
    Request,
}

impl Dialect {
    fn options(self) -> Options {
        let is_config = matches!(self, Self::Config | Self::ConfigPart);
        serde_saphyr::options! {
            // The parser's own limits refuse ordinary files. Those of `limits` replace them.
            budget: None,
            alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: usize::MAX },
            emit_comments: false,
            legacy_octal_numbers: !is_config,
            non_finite_float_policy: if self == Self::ConfigPart {
                NonFiniteFloatPolicy::PassThrough
            } else {
                NonFiniteFloatPolicy::Reject
            },
            duplicate_keys: match self {
                Self::Config | Self::ConfigPart | Self::Manifest => DuplicateKeyPolicy::Error,
                Self::Request => DuplicateKeyPolicy::PassThrough,
            },
            with_snippet: is_config,
        }
    }
}

/// Reads a single document of [`Dialect::Config`].
pub fn from_str<T: DeserializeOwned + Send>(text: &str) -> Result<T, Error> {
    document(text, Dialect::Config)
}

/// Reads a single document. Empty documents around it, as after a final `---`, do not count.
pub fn document<T: DeserializeOwned + Send>(text: &str, dialect: Dialect) -> Result<T, Error> {
    let mut found = documents(text, dialect)?;
    if found.len() != 1 {
        // The parser's function for one document reads none as null, and locates the second of several.
        within_limits(text, &mut || {
            found = vec![
                serde_saphyr::from_str_with_options(text, dialect.options())
                    .map_err(Error::parser)?,
            ];
            Ok(())
        })?;
    }
    Ok(found.swap_remove(0))
}

/// Reads the documents of a stream, except those that are empty or null.
pub fn documents<T: DeserializeOwned + Send>(
    text: &str,
    dialect: Dialect,
) -> Result<Vec<T>, Error> {
    let mut found = Vec::new();
    within_limits(text, &mut || {
        found = serde_saphyr::from_str_multiple_with_options(text, dialect.options())
            .map_err(Error::parser)?;
        Ok(())
    })?;
    Ok(found)
}

/// Reads the [`documents`] of a manifest. This is not generic, so its callers share one copy of the parser.
pub fn manifests(text: &str) -> Result<Vec<Value>, Error> {
    documents(text, Dialect::Manifest)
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
