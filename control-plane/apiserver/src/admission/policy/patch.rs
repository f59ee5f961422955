//! Applies the result of a mutation's expression to an object.

use json_patch::PatchErrorKind;
use pintle_api::request::body::MAX_BYTES;
use pintle_kube_types::Object;
use pintle_kube_types::patch::apply::{self, ApplyError, ManagedFields, Write};
use pintle_kube_types::patch::{PatchError, json::apply_json_patch};
use pintle_kube_types::schema::{self, KindSchema, ListType, Schema, Shape};
use serde_json::Value;

/// Why a mutation does not apply.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("JSON Patch: {0}")]
    JsonPatch(String),
    #[error("JSON Patch: invalid result: {0}")]
    Result(String),
    #[error("error applying patch: the object has no schema; use a JSONPatch")]
    NoSchema,
    #[error("error applying patch: failed to convert patch object to typed object: {0}")]
    Configuration(String),
    #[error(
        "error applying patch: invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
        .0.join(", ")
    )]
    Atomic(Vec<String>),
    #[error("error applying patch: {0}")]
    Merge(#[from] ApplyError),
    #[error("the mutated object is larger than {MAX_BYTES} bytes")]
    TooLarge,
}

/// Applies a list of JSON Patch operations. If a `test` among them is false, nothing changes.
pub(super) fn json(
    object: &Value,
    operations: &Value,
    kind: Option<&KindSchema>,
) -> Result<Value, Error> {
    let patched = match apply_json_patch(object, operations.to_string().as_bytes()) {
        Ok(patched) => patched,
        Err(PatchError::Operation(error)) if matches!(error.kind, PatchErrorKind::TestFailed) => {
            return Ok(object.clone());
        }
        Err(PatchError::Operation(error)) => return Err(Error::JsonPatch(error.to_string())),
        Err(PatchError::Malformed(error)) => return Err(Error::JsonPatch(error.to_string())),
        Err(error) => return Err(Error::JsonPatch(error.to_string())),
    };
    if let Some(fault) = kind.and_then(|kind| first_fault(kind, &patched)) {
        return Err(Error::Result(fault));
    }
    bounded(patched)
}

/// Merges an apply configuration as server-side apply would, without a field manager.
pub(super) fn apply_configuration(
    object: &Value,
    configuration: Value,
    kind: Option<&KindSchema>,
) -> Result<Value, Error> {
    let kind = kind.ok_or(Error::NoSchema)?;
    if let Some(fault) = first_fault(kind, &configuration) {
        return Err(Error::Configuration(fault));
    }
    let (schema, mut atomics) = (kind.get(), Vec::new());
    find_atomics(schema, schema.atomic, &configuration, "", &mut atomics);
    if !atomics.is_empty() {
        return Err(Error::Atomic(atomics));
    }
    let mut live = Object::from_value(object.clone()).unwrap_or_default();
    let mut configuration = Object::from_value(configuration).unwrap_or_default();
    for fixed in ["apiVersion", "kind"] {
        configuration.0.remove(fixed);
    }
    // Without earlier owners, an apply has no conflicts and removes nothing.
    let owners = ManagedFields::take(&mut live);
    let write = Write {
        manager: "policy",
        api_version: live.api_version(),
        subresource: "",
        time: "",
        ignored: &[],
    };
    let mut merged = apply::apply(Some(&live), &configuration, schema, &write, true)?;
    merged.remove_path(&["metadata", "managedFields"]);
    owners.unwrap_or_default().put(&mut merged);
    bounded(merged.into_value())
}

/// A wrong type or an unknown field. Custom resources are pruned and validated later instead.
fn first_fault(kind: &KindSchema, value: &Value) -> Option<String> {
    if kind.is_custom() {
        return None;
    }
    let report = schema::check(kind.get(), value);
    report.type_errors.into_iter().chain(report.unknown).next()
}

/// Without a limit, a series of mutations could fill the memory.
fn bounded(object: Value) -> Result<Value, Error> {
    if object.to_string().len() > MAX_BYTES {
        return Err(Error::TooLarge);
    }
    Ok(object)
}

/// Collects the paths of the lists, maps and structs that a merge would replace as a whole. `atomic` says
/// that of `value` itself.
fn find_atomics(schema: &Schema, atomic: bool, value: &Value, path: &str, found: &mut Vec<String>) {
    if atomic && (value.is_array() || value.is_object()) {
        found.push(path.to_owned());
        return;
    }
    match (&schema.shape, value) {
        (Shape::Struct(fields), Value::Object(members)) => {
            for (name, value) in members {
                let Some(field) = fields.get(name.as_str()) else {
                    continue;
                };
                let atomic = match value {
                    Value::Array(_) => field.list == ListType::Atomic,
                    _ => field.atomic,
                };
                let path = format!("{path}.{name}");
                find_atomics(&field.schema, atomic, value, &path, found);
            }
        }
        (Shape::List(of), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                find_atomics(of, of.atomic, item, &format!("{path}[{index}]"), found);
            }
        }
        _ => {}
    }
}
