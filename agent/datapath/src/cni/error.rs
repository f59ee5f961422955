//! How a plugin fails: a document on its standard output.

use serde_json::{Value, json};

/// Well-known codes; from [`OWN`](code::OWN) on they are a plugin's own.
pub mod code {
    /// The configuration is of a version that the plugin does not speak.
    pub const INCOMPATIBLE_VERSION: u32 = 1;
    /// The configuration has a field that the plugin does not know.
    pub const UNSUPPORTED_FIELD: u32 = 2;
    /// There is no such container, and nothing to clean up.
    pub const UNKNOWN_CONTAINER: u32 = 3;
    /// A variable of the environment is missing or cannot be what it says.
    pub const INVALID_ENVIRONMENT: u32 = 4;
    /// Something cannot be read.
    pub const IO: u32 = 5;
    /// The configuration is not JSON, or not of the expected shape.
    pub const DECODE: u32 = 6;
    /// The configuration contradicts itself.
    pub const INVALID_CONFIGURATION: u32 = 7;
    /// It may work later.
    pub const TRY_AGAIN: u32 = 11;
    /// No container can be connected; those that are go on.
    pub const NOT_AVAILABLE: u32 = 50;
    /// Of Pintle: the network could not be changed as asked.
    pub const OWN: u32 = 100;
    /// Of Pintle: CHECK found the container connected otherwise, or not at all.
    pub const DIFFERS: u32 = 101;
}

/// An error as the specification has it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}{}{details}", if details.is_empty() { "" } else { ": " })]
pub struct PluginError {
    /// See [`code`].
    pub code: u32,
    /// What is wrong.
    pub message: String,
    /// More of it; may be empty.
    pub details: String,
}

impl PluginError {
    /// An error without details.
    pub fn new(code: u32, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            details: String::new(),
        }
    }

    /// The same error with more words.
    #[must_use]
    pub fn with(self, details: impl Into<String>) -> Self {
        Self {
            details: details.into(),
            ..self
        }
    }

    /// The document.
    pub fn to_json(&self, version: &str) -> Value {
        let mut document = json!({
            "cniVersion": version,
            "code": self.code,
            "msg": self.message,
        });
        if !self.details.is_empty() {
            document["details"] = self.details.as_str().into();
        }
        document
    }
}
