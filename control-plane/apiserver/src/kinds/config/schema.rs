//! OpenAPI schemas with a description, for the kinds of `config.pintle.io`.

use serde_json::{Value, json};

pub(super) fn string(about: &str) -> Value {
    json!({"type": "string", "description": about})
}

pub(super) fn boolean(about: &str) -> Value {
    json!({"type": "boolean", "description": about})
}

pub(super) fn integer(about: &str) -> Value {
    json!({"type": "integer", "format": "int64", "description": about})
}

pub(super) fn list(about: &str, items: &Value) -> Value {
    json!({"type": "array", "items": items, "description": about})
}

pub(super) fn object(about: &str, properties: &Value) -> Value {
    json!({"type": "object", "properties": properties, "description": about})
}
