//! `x-kubernetes-embedded-resource`: `apiVersion`, `kind` and `metadata` follow the rules of all resources.

use std::sync::{Arc, LazyLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_types::schema::{self, Schema};
use pintle_kube_types::validation::meta::validate_metadata;
use pintle_kube_types::{ErrorList, FieldError, Object, names};
use serde_json::{Map, Value};

use crate::Malformed;
use crate::json::Json;
use crate::node::Node;
use crate::report::{At, Errors};

static METADATA: LazyLock<Arc<Schema>> = LazyLock::new(schema::of::<ObjectMeta>);

/// Does what a round trip through `ObjectMeta` does. Returns whether that changed anything and the paths of
/// the unknown fields, or the decoding error.
pub(crate) fn normalise_metadata(
    metadata: &mut Value,
    malformed: Malformed,
) -> Result<(bool, Vec<String>), String> {
    let report = schema::check(&METADATA, metadata);
    let before = metadata.clone();
    if let Some(error) = report.type_errors.into_iter().next() {
        let (Malformed::Drop, Value::Object(fields)) = (malformed, &mut *metadata) else {
            return Err(error);
        };
        fields.retain(|name, value| {
            METADATA
                .member(name)
                .is_some_and(|field| schema::check(field, value).type_errors.is_empty())
        });
    }
    schema::normalise(&METADATA, metadata);
    let unknown = report
        .unknown
        .iter()
        .map(|text| text.trim_start_matches("unknown field ").trim_matches('"'));
    Ok((*metadata != before, unknown.map(str::to_owned).collect()))
}

/// Validates the embedded resources below a value, and the value itself if it `is_resource`.
pub(crate) fn validate(
    node: &Node,
    is_resource: bool,
    value: Json<'_>,
    at: &At<'_>,
    errors: &mut Errors,
) {
    if is_resource && let Some(fields) = value.as_object() {
        resource(fields, at, errors);
    }
    if node.contains.embedded {
        value.each_child(
            node,
            at,
            |child| child.contains.embedded,
            |child, value, at| {
                validate(child, child.embedded, value, at, errors);
            },
        );
    }
}

fn resource(fields: &Map<String, Value>, at: &At<'_>, errors: &mut Errors) {
    for name in ["apiVersion", "kind"] {
        let at = at.field(name);
        match fields.get(name) {
            None => errors.required(&at, ""),
            Some(Value::String(text)) if text.is_empty() => {
                errors.invalid(&at, text, "must not be empty");
            }
            Some(Value::String(text)) if name == "kind" => {
                let problems = names::dns1035_label(&text.to_lowercase()).join(",");
                if !problems.is_empty() {
                    errors.invalid(
                        &at,
                        text,
                        &format!("may have mixed case, but should otherwise match: {problems}"),
                    );
                }
            }
            Some(Value::String(text)) => {
                if text.matches('/').count() > 1 {
                    errors.invalid(
                        &at,
                        text,
                        &format!("unexpected GroupVersion string: {text}"),
                    );
                }
            }
            Some(other) => errors.invalid(&at, other, "must be a string"),
        }
    }
    if let Some(value) = fields.get("metadata") {
        metadata(value, at, errors);
    }
}

fn metadata(value: &Value, resource: &At<'_>, errors: &mut Errors) {
    if let Some(error) = schema::check(&METADATA, value).type_errors.first() {
        return errors.invalid(&resource.field("metadata"), value, error);
    }
    let mut fields = value.as_object().cloned().unwrap_or_default();
    // The name is optional here.
    if fields
        .get("name")
        .and_then(Value::as_str)
        .is_none_or(str::is_empty)
    {
        fields.insert("name".to_owned(), "unnamed".into());
    }
    let object = Object(Map::from_iter([(
        "metadata".to_owned(),
        Value::Object(fields),
    )]));
    let check_name = |name: &str, is_prefix: bool| {
        if is_prefix && matches!(name, "." | "..") {
            Vec::new()
        } else {
            names::path_segment(name)
        }
    };
    let mut found = ErrorList::new();
    validate_metadata(
        &object,
        object.namespace().is_some(),
        &check_name,
        &mut found,
    );
    for error in found.0 {
        errors.add(resource, |path| FieldError {
            field: path.child(&error.field).to_string(),
            ..error
        });
    }
}
