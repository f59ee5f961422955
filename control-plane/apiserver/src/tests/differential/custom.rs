//! Custom resources in the differential test: installs their CRDs, and mutates a CRD's schema.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::http::Method;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_types::schema::{self, Field, ListType, PatchStrategy, Presence, Schema, Shape};
use serde::Deserialize;
use serde_json::Value;

use super::mutation::{Mutation, Tier};
use super::{Run, text};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// `keywords.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Keywords {
    definition: Value,
    /// The values that each keyword gets in each of the definition's schemas.
    values: BTreeMap<String, Vec<Value>>,
}

impl Run {
    /// Creates a CRD on both servers and waits until they serve it.
    pub(super) async fn install(&mut self, definition: &Value) {
        let case = format!(
            "CustomResourceDefinition/{} create",
            text(&definition["metadata"]["name"])
        );
        if self
            .write(&case, Method::POST, DEFINITIONS, [definition; 2])
            .await
            .is_none()
        {
            return;
        }
        let spec = &definition["spec"];
        let versions = spec["versions"].as_array().unwrap();
        let Some(version) = versions
            .iter()
            .find(|it| it["storage"] == true && it["served"] == true)
        else {
            return;
        };
        let [group, version, plural] =
            [&spec["group"], &version["name"], &spec["names"]["plural"]].map(text);
        let path = format!("/apis/{group}/{version}/{plural}");
        pintle_wait::eventually(&path, async || {
            self.pintle.get(&path).await.code == 200
                && self
                    .reference
                    .call(Method::GET, &path, &Value::Null)
                    .await
                    .code
                    == 200
        })
        .await;
    }

    pub(super) async fn mutate_keywords(&mut self, keywords: &Keywords) {
        let Keywords { definition, values } = keywords;
        let mut pointers = vec!["/spec/versions/0/schema/openAPIV3Schema".to_owned()];
        let mut mutations = Vec::new();
        while let Some(pointer) = pointers.pop() {
            let node = definition.pointer(&pointer).unwrap();
            let properties = node["properties"].as_object().into_iter().flatten();
            let children = properties.map(|(name, _)| format!("properties/{name}"));
            let children = children
                .chain(["items", "additionalProperties", "not", "anyOf/0"].map(str::to_owned));
            let children = children.map(|child| format!("{pointer}/{child}"));
            pointers.extend(children.filter(|child| definition.pointer(child).is_some()));
            for (keyword, values) in values {
                mutations.extend(values.iter().cloned().map(Some).chain([None]).map(|value| {
                    Mutation {
                        pointer: format!("{pointer}/{keyword}"),
                        tier: Tier::Validity,
                        value,
                    }
                }));
            }
        }
        let (case, both) = ("CustomResourceDefinition/keywords create", [definition; 2]);
        self.write(
            case,
            Method::POST,
            &format!("{DEFINITIONS}?dryRun=All"),
            both,
        )
        .await;
        self.send_mutations(
            case,
            Method::POST,
            DEFINITIONS,
            both,
            &mutations,
            Tier::Validity,
        )
        .await;
    }
}

/// The schema from which mutations are derived. Each part of it is named after its entry in `sources`.
pub(super) fn typed(source: &Value, name: &str, sources: &mut Value) -> Arc<Schema> {
    sources[name] = source.clone();
    let mut child = |key: &str, source: &Value| typed(source, &format!("{name}/{key}"), sources);
    let is_resource = !name.contains('/') || source["x-kubernetes-embedded-resource"] == true;
    let shape = match (text(&source["type"]), text(&source["format"])) {
        _ if source["x-kubernetes-int-or-string"] == true => Shape::IntOrString,
        ("string", "byte") => Shape::Bytes,
        ("string", "date-time") => Shape::Time,
        ("string", _) => Shape::String,
        ("integer", "int32") => Shape::Int32,
        ("integer", _) => Shape::Int64,
        ("number", _) => Shape::Float,
        ("boolean", _) => Shape::Bool,
        ("array", _) => Shape::List(child("items", &source["items"])),
        _ if source["additionalProperties"].is_object() => {
            Shape::Map(child("values", &source["additionalProperties"]))
        }
        _ if source["properties"].is_object() || is_resource => {
            let properties = source["properties"].as_object().into_iter().flatten();
            let mut members: Vec<_> = properties
                .map(|(key, source)| (key.as_str(), child(key, source)))
                .collect();
            if is_resource {
                let string = child("kind", &serde_json::json!({"type": "string"}));
                members.extend([
                    ("apiVersion", string.clone()),
                    ("kind", string),
                    ("metadata", schema::of::<ObjectMeta>()),
                ]);
                // The generator takes a field that the source lacks for one that kube-apiserver lacks.
                sources[name]["properties"] = Value::Null;
            }
            Shape::Struct(
                members
                    .into_iter()
                    .map(|(key, schema)| (key.into(), field(schema)))
                    .collect(),
            )
        }
        _ => Shape::Any,
    };
    Arc::new(Schema {
        name: name.into(),
        shape,
        atomic: false,
        custom: Some(Box::default()),
    })
}

fn field(schema: Arc<Schema>) -> Field {
    Field {
        schema,
        required: false,
        presence: Presence::Given,
        patch: PatchStrategy::default(),
        list: ListType::Atomic,
        atomic: false,
    }
}
