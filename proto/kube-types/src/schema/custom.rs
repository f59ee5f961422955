//! Builds the [`Schema`] by which server-side apply divides a custom resource.
//!
//! It describes structure only: types, pruning and defaults are checked against the OpenAPI schema itself.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::{Field, ListType, PatchStrategy, Presence, Schema, Shape};

/// What a custom resource's schema says about a value, besides its shape.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Custom {
    /// How a list merges.
    pub list: ListType,
    /// The default of a scalar, which counts for a missing key of a list's element.
    pub default: Option<Value>,
}

static DEDUCED: LazyLock<Arc<Schema>> =
    LazyLock::new(|| schema(Shape::Any, false, Custom::default()));

/// The schema of an undeclared value: its objects are granular, its lists atomic.
pub(crate) fn deduced() -> &'static Schema {
    &DEDUCED
}

/// The schema of a custom resource with this `openAPIV3Schema`.
pub(super) fn from_openapi(source: &Value) -> Arc<Schema> {
    build(source, true)
}

fn schema(shape: Shape, atomic: bool, custom: Custom) -> Arc<Schema> {
    Arc::new(Schema {
        name: Box::default(),
        shape,
        atomic,
        custom: Some(Box::new(custom)),
    })
}

fn field(schema: Arc<Schema>) -> Field {
    Field {
        required: false,
        presence: Presence::Given,
        patch: PatchStrategy::default(),
        list: schema.custom.as_ref().map_or_default(|it| it.list.clone()),
        atomic: schema.atomic,
        schema,
    }
}

fn build(source: &Value, is_root: bool) -> Arc<Schema> {
    let is_resource = is_root || source["x-kubernetes-embedded-resource"] == true;
    let properties = source["properties"].as_object();
    let mut custom = Custom::default();
    let shape = if is_resource || properties.is_some() {
        let mut fields: BTreeMap<Box<str>, Field> = properties
            .into_iter()
            .flatten()
            .map(|(name, source)| (name.as_str().into(), field(build(source, false))))
            .collect();
        if is_resource {
            fields.insert("apiVersion".into(), field(DEDUCED.clone()));
            fields.insert("kind".into(), field(DEDUCED.clone()));
            fields.insert("metadata".into(), field(super::of::<ObjectMeta>()));
        }
        Shape::Struct(fields.into_iter().collect())
    } else if source["additionalProperties"].is_object() {
        Shape::Map(build(&source["additionalProperties"], false))
    } else if source["type"] == "array" {
        custom.list = match source["x-kubernetes-list-type"].as_str() {
            Some("set") => ListType::Set,
            Some("map") => {
                let keys = source["x-kubernetes-list-map-keys"].as_array();
                let keys = keys.into_iter().flatten().filter_map(Value::as_str);
                ListType::Map(keys.map(Into::into).collect())
            }
            _ => ListType::Atomic,
        };
        Shape::List(build(&source["items"], false))
    } else {
        custom.default = source.get("default").cloned();
        Shape::Any
    };
    let atomic = !is_root && source["x-kubernetes-map-type"] == "atomic";
    if shape == Shape::Any && !atomic && custom.default.is_none() {
        return DEDUCED.clone();
    }
    schema(shape, atomic, custom)
}
