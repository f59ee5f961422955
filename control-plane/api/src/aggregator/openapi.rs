//! The part of a backend's OpenAPI documents that is published.
//!
//! kubectl rejects the whole v2 document for one malformed schema, and picks a schema by the kind that it claims.
//! So a backend contributes only its own paths and kinds, and nothing if a schema is malformed.

use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::Aggregator;
use crate::request::path::Query;

pub(super) const V3_PATH: &str = "/openapi/v3";
const GVK: &str = "x-kubernetes-group-version-kind";
const METHODS: [&str; 7] = ["get", "put", "post", "delete", "patch", "head", "options"];

/// Why a v2 document is not published.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("unresolved reference {0}")]
    Reference(Value),
    #[error("invalid schema: {0}")]
    Schema(&'static str),
}

/// The documents of one aggregated group and version.
#[derive(Debug, Clone, Default)]
pub struct Extension {
    /// `/apis/GROUP/VERSION`.
    pub path: String,
    /// Set if the server has a v3 document, which the aggregator proxies.
    pub v3_hash: Option<String>,
    /// `paths` and `definitions` for the v2 document, as JSON; empty for none.
    pub v2: Bytes,
    /// Changes with `v2`.
    pub v2_hash: String,
}

impl Aggregator {
    /// What the backends add to the OpenAPI documents.
    pub(crate) fn openapi(&self) -> Vec<Extension> {
        let backends = self.backends.read();
        let all = backends.values();
        all.map(|it| it.state.borrow().openapi.clone()).collect()
    }
}

/// The hash with which a v3 index lists the document of `/apis/GROUP/VERSION`.
pub(super) fn v3_hash(index: &[u8], prefix: &str) -> Option<String> {
    let index: Value = serde_json::from_slice(index).ok()?;
    let url = index["paths"][prefix.trim_start_matches('/')]["serverRelativeURL"].as_str()?;
    let query = Query::parse(url.split_once('?').unwrap_or_default().1);
    let mut hash = query.get("hash").unwrap_or_default().to_owned();
    hash.retain(|it| it.is_ascii_alphanumeric());
    Some(hash)
}

/// The paths of a group and version with the definitions that they use, as JSON.
pub(super) fn v2_part(document: &[u8], group: &str, version: &str) -> Result<Bytes, Error> {
    let document: Value = serde_json::from_slice(document)?;
    let prefix = format!("/apis/{group}/{version}/");
    let mut paths = document["paths"].as_object().cloned().unwrap_or_default();
    paths.retain(|path, item| path.starts_with(&prefix) && item.is_object());
    let mut references = Vec::new();
    for item in paths.values_mut() {
        inline_parameters(item, &document, &mut references)?;
        for method in METHODS {
            let Some(operation) = item.get_mut(method) else {
                continue;
            };
            inline_parameters(operation, &document, &mut references)?;
            let responses = operation["responses"].as_object().into_iter().flatten();
            for schema in responses.filter_map(|(_, response)| response.get("schema")) {
                check(schema, &mut references)?;
            }
            if let Some(operation) = operation.as_object_mut() {
                operation.retain(|key, value| key != GVK || value["group"] == group);
            }
        }
    }
    let mut definitions = Map::new();
    while let Some(reference) = references.pop() {
        let name = reference.as_str();
        let name = name.and_then(|name| name.strip_prefix("#/definitions/"));
        let found = name.and_then(|name| Some((name, document["definitions"].get(name)?)));
        let (name, definition) = found.ok_or_else(|| Error::Reference(reference.clone()))?;
        if !definitions.contains_key(name) {
            check(definition, &mut references)?;
            let mut definition = definition.clone();
            if let Some(kinds) = definition.get_mut(GVK) {
                let all = kinds.as_array().into_iter().flatten();
                *kinds = all.filter(|it| it["group"] == group).cloned().collect();
            }
            definitions.insert(name.to_owned(), definition);
        }
    }
    let part = json!({"paths": paths, "definitions": definitions});
    Ok(part.to_string().into())
}

/// Replaces references to shared parameters, which the merged document does not have.
fn inline_parameters(
    owner: &mut Value,
    document: &Value,
    references: &mut Vec<Value>,
) -> Result<(), Error> {
    let owner = owner.as_object_mut();
    let owner = owner.ok_or(Error::Schema("an operation is not an object"))?;
    let parameters = owner.get_mut("parameters").and_then(Value::as_array_mut);
    for parameter in parameters.into_iter().flatten() {
        if let Some(reference) = parameter.get("$ref") {
            let name = reference.as_str();
            let name = name.and_then(|name| name.strip_prefix("#/parameters/"));
            let shared = name.and_then(|name| document["parameters"].get(name));
            // The size limit keeps many references to one parameter from multiplying it.
            let shared = shared.filter(|it| it.to_string().len() <= 8 << 10).cloned();
            *parameter = shared.ok_or_else(|| Error::Reference(reference.clone()))?;
        }
        if let Some(schema) = parameter.get("schema") {
            check(schema, references)?;
        }
    }
    Ok(())
}

/// Checks a schema as kubectl's parser does, and collects its references. The JSON parser bounds the depth.
fn check(schema: &Value, references: &mut Vec<Value>) -> Result<(), Error> {
    let fields = schema.as_object().ok_or(Error::Schema("not an object"))?;
    if let Some(reference) = fields.get("$ref") {
        if fields.contains_key("properties") || fields.contains_key("type") {
            return Err(Error::Schema("a reference has a type or properties"));
        }
        references.push(reference.clone());
    }
    match fields.get("type").map(Value::as_str) {
        None | Some(Some("object" | "string" | "number" | "integer" | "boolean")) => {}
        Some(Some("array")) if fields.contains_key("items") => {}
        Some(_) => return Err(Error::Schema("an unknown type, or an array without items")),
    }
    let properties = schema["properties"].as_object().into_iter().flatten();
    let values = schema.get("additionalProperties");
    properties
        .map(|(_, property)| property)
        .chain(schema.get("items"))
        .chain(values.filter(|it| !it.is_boolean()))
        .try_for_each(|schema| check(schema, references))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(definitions: &Value) -> Result<Value, String> {
        let get = json!({
            "parameters": [{"$ref": "#/parameters/p"}],
            "responses": {"200": {"schema": {"$ref": "#/definitions/A"}}},
        });
        let document = json!({
            "paths": {"/apis/g/v/things": {"get": get}, "/api/v1/pods": {"get": get}},
            "parameters": {"p": {"name": "pretty", "in": "query", "type": "string"}},
            "definitions": definitions,
        });
        let part = v2_part(document.to_string().as_bytes(), "g", "v");
        Ok(serde_json::from_slice(&part.map_err(|it| it.to_string())?).unwrap())
    }

    #[test]
    fn a_backend_contributes_only_its_own_paths_and_kinds() {
        let kinds = json!([{"group": "", "kind": "Pod"}, {"group": "g", "kind": "A"}]);
        let own = json!({GVK: kinds, "properties": {"a": {"$ref": "#/definitions/A"}}});
        let part = part(&json!({"A": own, "Unused": 1})).unwrap();
        let keys = |field: &str| part[field].as_object().unwrap().keys().collect::<Vec<_>>();
        assert_eq!(keys("paths"), ["/apis/g/v/things"]);
        assert_eq!(keys("definitions"), ["A"]);
        assert_eq!(part["definitions"]["A"][GVK], json!([kinds[1]]));
        let get = &part["paths"]["/apis/g/v/things"]["get"];
        assert_eq!(get["parameters"][0]["name"], "pretty");
    }

    #[test]
    fn a_malformed_schema_is_refused() {
        for schema in [
            json!(1),
            json!({"type": "array"}),
            json!({"type": "text"}),
            json!({"properties": {"a": {"$ref": "#/definitions/Missing"}}}),
            json!({"additionalProperties": {"$ref": "https://example.com/a"}}),
        ] {
            assert!(part(&json!({"A": schema})).is_err(), "{schema}");
        }
    }
}
