//! The paths and schemas of one custom resource, as `k8s.io/apiextensions-apiserver` publishes them.
//!
//! Pure.

use pintle_api::registry::Resource;
use pintle_kube_types::gvk::GroupVersion;
use pintle_kube_types::object::object_entry;
use pintle_util::sort::{CollectTree as _, Tree as _};
use serde_json::{Map, Value, json};

use super::operations;
use super::paths::{GVK, META, Paths};

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

type Members = Map<String, Value>;

/// The members of `paths` and of the schemas, for v2 or for v3.
pub(super) fn members(resource: &Resource, for_v2: bool) -> (Members, Members) {
    let writer = Writer { for_v2 };
    let gv = GroupVersion::new(resource.group.clone(), resource.version.clone());
    let package: Vec<&str> = gv.group.rsplit('.').chain([&*gv.version]).collect();
    let name = |kind: &str| format!("{}.{kind}", package.join("."));
    let object = writer.object(resource.schema.document().unwrap_or_default());
    let list = writer.list(resource, &name(&resource.kind));

    // The operations also refer to schemas that every document has.
    let scale = json!({GVK: [{"group": "autoscaling", "version": "v1", "kind": "Scale"}]});
    let mut known = Members::from_items([("io.k8s.api.autoscaling.v1.Scale".to_owned(), scale)]);
    known.extend(
        ["DeleteOptions", "Patch", "Status"].map(|it| (format!("{META}.{it}"), Value::Null)),
    );
    let mut schemas = Members::new();
    for (kind, mut schema) in [(&resource.kind, object), (&resource.list_kind, list)] {
        let gvk = json!([{"group": gv.group, "kind": kind, "version": gv.version}]);
        known.insert(name(kind), json!({GVK: gvk}));
        schema.insert(GVK.to_owned(), gvk);
        if !resource.fields.is_empty() {
            let fields = resource
                .fields
                .iter()
                .map(|it| json!({"fieldPath": it.name}));
            schema.insert(
                "x-kubernetes-selectable-fields".to_owned(),
                fields.collect(),
            );
        }
        schemas.insert(name(kind), schema.into());
    }

    let mut endpoints = Vec::new();
    operations::of_resource(resource, &mut endpoints);
    let writer = Paths {
        for_v2,
        gv: &gv,
        schemas: &known,
    };
    let paths = endpoints.iter().map(|it| writer.item(it));
    (paths.collect_tree(), schemas)
}

#[derive(Clone, Copy)]
struct Writer {
    for_v2: bool,
}

impl Writer {
    fn object(self, mut schema: Value) -> Members {
        if self.for_v2 && schema[PRESERVE] == true {
            // kubectl would refuse every field that is not among the properties.
            schema = Value::Null;
        }
        self.rewrite(&mut schema);
        let Value::Object(mut schema) = schema else {
            return Members::from_items([("type".to_owned(), "object".into())]);
        };
        self.add_metadata(&mut schema, "ObjectMeta", "Standard object's metadata.");
        schema
    }

    fn list(self, resource: &Resource, item: &str) -> Members {
        let Resource {
            kind,
            list_kind,
            plural,
            ..
        } = resource;
        let description = format!("List of {plural}.");
        let items =
            json!({"description": description, "type": "array", "items": self.reference(item)});
        let fields = [
            (
                "description",
                format!("{list_kind} is a list of {kind}").into(),
            ),
            ("type", "object".into()),
            ("required", json!(["items"])),
            ("properties", json!({"items": items})),
        ];
        let mut schema = Members::from_items(fields.map(|(name, value)| (name.to_owned(), value)));
        self.add_metadata(&mut schema, "ListMeta", "Standard list metadata.");
        schema
    }

    fn reference(self, name: &str) -> Value {
        let root = if self.for_v2 {
            "definitions"
        } else {
            "components/schemas"
        };
        json!({"$ref": format!("#/{root}/{name}")})
    }

    /// Adds `apiVersion`, `kind` and `metadata`.
    fn add_metadata(self, schema: &mut Members, type_: &str, description: &str) {
        let mut metadata = self.reference(&format!("{META}.{type_}"));
        if !self.for_v2 {
            metadata = json!({"allOf": [metadata]});
        }
        metadata["description"] = description.into();
        let properties = object_entry(schema, "properties");
        properties.insert("metadata".to_owned(), metadata);
        for (name, description) in [
            (
                "apiVersion",
                "APIVersion defines the versioned schema of this representation of an object.",
            ),
            (
                "kind",
                "Kind is a string value representing the REST resource this object represents.",
            ),
        ] {
            let property = json!({"description": description, "type": "string"});
            properties.insert(name.to_owned(), property);
        }
    }

    /// Brings a structural schema and those below it into the published form.
    fn rewrite(self, schema: &mut Value) {
        let Value::Object(schema) = schema else {
            return;
        };
        if self.for_v2 {
            downgrade(schema);
        } else if is_set(schema, "x-kubernetes-int-or-string") {
            unfold(schema);
        }
        for (keyword, value) in &mut *schema {
            match (keyword.as_str(), value) {
                ("properties", Value::Object(properties)) => {
                    properties.values_mut().for_each(|it| self.rewrite(it));
                }
                ("items" | "additionalProperties", child) => self.rewrite(child),
                _ => {}
            }
        }
        // In v2 a schema without a type may have no properties.
        let may_have_properties = !self.for_v2 || schema.contains_key("type");
        if is_set(schema, "x-kubernetes-embedded-resource") && may_have_properties {
            self.add_metadata(schema, "ObjectMeta", "Standard object's metadata.");
            if let Value::Array(required) = schema.entry("required").or_insert_with(|| json!([])) {
                for name in ["kind", "apiVersion"].map(Value::from) {
                    if !required.contains(&name) {
                        required.push(name);
                    }
                }
            }
        }
    }
}

fn is_set(schema: &Members, flag: &str) -> bool {
    schema.get(flag) == Some(&Value::Bool(true))
}

/// Spells out `x-kubernetes-int-or-string` for clients that do not know it.
fn unfold(schema: &mut Members) {
    let either = json!([{"type": "integer"}, {"type": "string"}]);
    let first = schema.get("allOf").and_then(|it| it.pointer("/0/anyOf"));
    if first == Some(&either) || *schema.entry("anyOf").or_insert_with(|| either.clone()) == either
    {
        return;
    }
    if let Value::Array(all) = schema.entry("allOf").or_insert_with(|| json!([])) {
        all.insert(0, json!({"anyOf": either}));
    }
}

/// Drops what v2 cannot express, and whatever would make kubectl refuse a valid object.
fn downgrade(schema: &mut Members) {
    for keyword in ["allOf", "anyOf", "oneOf", "not", "default"] {
        schema.remove(keyword);
    }
    let is_nullable = schema.remove("nullable") == Some(Value::Bool(true));
    if is_nullable || is_set(schema, PRESERVE) {
        schema.remove("items");
        schema.remove("properties");
        let type_ = schema.get("type").and_then(Value::as_str);
        if is_nullable || matches!(type_, Some("array" | "object")) {
            schema.remove("type");
        }
    }
    // kubectl takes null for a missing value.
    if let Some(Value::Array(mut required)) = schema.remove("required") {
        let child = |keyword: &str| schema.get(keyword).unwrap_or(&Value::Null);
        required.retain(|name| {
            let property = &child("properties")[name.as_str().unwrap_or_default()];
            property["nullable"] != true && child("additionalProperties")["nullable"] != true
        });
        if !required.is_empty() {
            schema.insert("required".to_owned(), required.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(for_v2: bool, mut schema: Value) -> Value {
        Writer { for_v2 }.rewrite(&mut schema);
        schema
    }

    #[test]
    fn v2_accepts_all_that_the_schema_does() {
        let schema = json!({"type": "object", "required": ["a", "default"], "oneOf": [{}], "properties": {
            "a": {"type": "array", "nullable": true, "items": {"type": "string"}},
            "default": {"type": "string", "default": "x", "pattern": "x"},
            "open": {"type": "object", PRESERVE: true, "x-kubernetes-embedded-resource": true, "properties": {"b": {}}},
            "list": {"type": "array", "items": {"x-kubernetes-int-or-string": true, "anyOf": [{}]}},
        }});
        let expected = json!({"type": "object", "required": ["default"], "properties": {
            "a": {},
            "default": {"type": "string", "pattern": "x"},
            "open": {PRESERVE: true, "x-kubernetes-embedded-resource": true},
            "list": {"type": "array", "items": {"x-kubernetes-int-or-string": true}},
        }});
        assert_eq!(published(true, schema), expected);
    }

    #[test]
    fn v3_spells_out_the_extensions() {
        let either = json!([{"type": "integer"}, {"type": "string"}]);
        let plain = published(false, json!({"x-kubernetes-int-or-string": true}));
        assert_eq!(plain["anyOf"], either);
        assert_eq!(published(false, plain.clone()), plain);
        let other = json!({"x-kubernetes-int-or-string": true, "anyOf": [{"pattern": "a"}]});
        assert_eq!(published(false, other)["allOf"], json!([{"anyOf": either}]));

        let embedded =
            json!({"type": "object", "x-kubernetes-embedded-resource": true, "required": ["kind"]});
        let embedded = published(false, embedded);
        assert_eq!(embedded["required"], json!(["kind", "apiVersion"]));
        assert_eq!(embedded["properties"]["kind"]["type"], "string");
    }
}
