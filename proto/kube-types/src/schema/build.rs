//! Builds compact [`Schema`]s from generated JSON schemas.
//!
//! Each definition is built once per process and shared by all kinds that use it.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use serde_json::Value;

use super::definition::{generated, referenced};
use super::{Field, Fields, ListType, PatchStrategy, Schema, Shape, keys, presence};

static CACHE: LazyLock<Mutex<Cache>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Cache {
    definitions: HashMap<String, Arc<Schema>>,
}

/// The schema of a built-in kind.
pub(super) fn from_type(name: &str, load: fn() -> Value) -> Arc<Schema> {
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    let mut builder = Builder {
        built: &mut cache.definitions,
        open: Vec::new(),
    };
    builder.definition(name, load)
}

/// `core.v1.PodSpec` of `io.k8s.api.core.v1.PodSpec`: how `keys` names a definition.
pub(super) fn short_name(definition: &str) -> &str {
    definition
        .strip_prefix("io.k8s.apimachinery.pkg.apis.")
        .or_else(|| definition.strip_prefix("io.k8s.api."))
        .or_else(|| definition.strip_prefix("io.k8s.kube-aggregator.pkg.apis."))
        .or_else(|| definition.strip_prefix("io.k8s.apiextensions-apiserver.pkg.apis."))
        .unwrap_or(definition)
}

/// How a field merges, from the table.
pub(super) fn merge_row(definition: &str, field: &str) -> Option<(&'static str, &'static str)> {
    let name = short_name(definition);
    keys::MERGE
        .iter()
        .find(|(t, f, _, _)| *t == name && *f == field)
        .map(|(_, _, patch, list)| (*patch, *list))
}

fn parse_patch(text: &str) -> PatchStrategy {
    let (strategies, key) = text.split_once(':').unwrap_or((text, ""));
    PatchStrategy {
        merge: strategies.split(',').any(|s| s == "merge"),
        replace: strategies == "replace",
        retain_keys: strategies.split(',').any(|s| s == "retainKeys"),
        merge_key: (!key.is_empty()).then(|| key.into()),
    }
}

fn parse_list(text: &str) -> ListType {
    match text.split_once(':') {
        Some(("map", keys)) => ListType::Map(keys.split(',').map(Into::into).collect()),
        _ if text == "set" => ListType::Set,
        _ => ListType::Atomic,
    }
}

struct Builder<'a> {
    built: &'a mut HashMap<String, Arc<Schema>>,
    /// Definitions being built, to stop at recursive ones.
    open: Vec<String>,
}

impl Builder<'_> {
    fn definition(&mut self, name: &str, load: impl FnOnce() -> Value) -> Arc<Schema> {
        if let Some(schema) = self.built.get(name) {
            return Arc::clone(schema);
        }
        if self.open.iter().any(|n| n == name) {
            return Arc::new(Schema {
                name: name.into(),
                shape: Shape::Any,
                atomic: true,
                custom: None,
            });
        }
        self.open.push(name.to_owned());
        let shape = self.shape(name, &load());
        self.open.pop();
        let schema = Arc::new(Schema {
            name: name.into(),
            shape,
            atomic: merge_row(name, "").is_some_and(|(_, list)| list == "atomic"),
            custom: None,
        });
        self.built.insert(name.to_owned(), Arc::clone(&schema));
        schema
    }

    fn anonymous(&mut self, source: &Value) -> Arc<Schema> {
        if let Some(name) = referenced(source) {
            return self.definition(name, || generated(name));
        }
        Arc::new(Schema {
            name: Box::default(),
            shape: self.shape("", source),
            atomic: false,
            custom: None,
        })
    }

    fn shape(&mut self, name: &str, source: &Value) -> Shape {
        match name.rsplit('.').next().unwrap_or("") {
            "Quantity" => return Shape::Quantity,
            "MicroTime" => return Shape::MicroTime,
            "Time" => return Shape::Time,
            "FieldsV1" | "JSONSchemaProps" | "RawExtension" => return Shape::Any,
            _ if presence::is_empty_struct(name) => return Shape::Struct(Fields::default()),
            _ => {}
        }
        let flag = |name: &str| source.get(name).and_then(Value::as_bool) == Some(true);
        if flag("x-kubernetes-int-or-string") {
            return Shape::IntOrString;
        }
        let format = source.get("format").and_then(Value::as_str).unwrap_or("");
        let kind = source.get("type").and_then(Value::as_str).unwrap_or("");
        match (kind, format) {
            ("string", "byte") => Shape::Bytes,
            ("string", "date-time") => Shape::Time,
            ("string", _) => Shape::String,
            ("integer", "int32") => Shape::Int32,
            ("integer", _) => Shape::Int64,
            ("number", _) => Shape::Float,
            ("boolean", _) => Shape::Bool,
            ("array", _) => match source.get("items") {
                Some(items) => Shape::List(self.anonymous(items)),
                None => Shape::Any,
            },
            ("object", _) => self.object(name, source),
            _ if source.get("properties").is_some() => self.object(name, source),
            _ => Shape::Any,
        }
    }

    fn object(&mut self, name: &str, source: &Value) -> Shape {
        if source.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true)) {
            return Shape::Any;
        }
        if let Some(properties) = source.get("properties").and_then(Value::as_object) {
            let required: Vec<&str> = source
                .get("required")
                .and_then(Value::as_array)
                .map_or_default(|list| list.iter().filter_map(Value::as_str).collect());
            let fields: Fields = properties
                .iter()
                .map(|(field, source)| {
                    let schema = self.anonymous(source);
                    let (patch, list) = merge_row(name, field).unwrap_or_default();
                    let atomic = list == "atomic" || schema.atomic;
                    let required = required.contains(&field.as_str());
                    let field_schema = Field {
                        presence: presence::of(name, field, &schema.shape, required),
                        schema,
                        required,
                        patch: parse_patch(patch),
                        list: parse_list(list),
                        atomic,
                    };
                    (field.as_str().into(), field_schema)
                })
                .collect();
            return Shape::Struct(fields);
        }
        match source.get("additionalProperties") {
            Some(values @ Value::Object(_)) => Shape::Map(self.anonymous(values)),
            _ => Shape::Any,
        }
    }
}
