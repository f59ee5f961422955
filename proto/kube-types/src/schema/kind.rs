//! A kind with its schema, from a `k8s-openapi` type or from an OpenAPI document.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use schemars::{JsonSchema, SchemaGenerator};
use serde_json::Value;

use super::{Schema, build};
use crate::gvk::GroupVersionKind;

/// A kind and its schema, which is built at first use.
#[derive(Debug, Clone)]
pub struct KindSchema {
    /// The kind.
    pub gvk: GroupVersionKind,
    /// The name of its OpenAPI definition.
    pub(super) name: Cow<'static, str>,
    pub(super) source: Source,
    built: OnceLock<Arc<Schema>>,
}

#[derive(Debug, Clone)]
pub(super) enum Source {
    Type(fn(&mut SchemaGenerator)),
    Document(Arc<Value>),
}

pub(super) fn generate<T: JsonSchema>(generator: &mut SchemaGenerator) {
    drop(generator.subschema_for::<T>());
}

impl KindSchema {
    /// The schema of a built-in kind.
    pub fn of<T: k8s_openapi::Resource + JsonSchema>() -> Self {
        Self {
            gvk: GroupVersionKind::of(T::GROUP, T::VERSION, T::KIND),
            name: T::schema_name(),
            source: Source::Type(generate::<T>),
            built: OnceLock::new(),
        }
    }

    /// The schema of a kind defined at run time by an OpenAPI v3 schema. `apiVersion`, `kind` and `metadata`
    /// are added to its properties.
    pub fn custom(gvk: GroupVersionKind, mut document: Value) -> Self {
        if let Value::Object(root) = &mut document {
            let properties = crate::object::object_entry(root, "properties");
            for name in ["apiVersion", "kind"] {
                properties.insert(name.to_owned(), serde_json::json!({"type": "string"}));
            }
            let metadata = format!("{}{}.ObjectMeta", build::REFERENCE, super::openapi::META);
            properties.insert("metadata".to_owned(), serde_json::json!({"$ref": metadata}));
        }
        let name: Vec<&str> = gvk
            .group
            .rsplit('.')
            .chain([&*gvk.version, &*gvk.kind])
            .collect();
        let name = name.join(".").into();
        Self {
            gvk,
            name,
            source: Source::Document(Arc::new(document)),
            built: OnceLock::new(),
        }
    }

    /// The OpenAPI schema of a kind defined at run time.
    pub fn document(&self) -> Option<&Value> {
        match &self.source {
            Source::Type(_) => None,
            Source::Document(document) => Some(document),
        }
    }

    /// The schema.
    pub fn get(&self) -> &Arc<Schema> {
        self.built.get_or_init(|| match &self.source {
            Source::Type(generate) => build::from_type(&self.name, *generate),
            Source::Document(document) => build::from_openapi(document),
        })
    }
}
