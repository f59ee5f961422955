//! The members of `paths`, in the dialect of OpenAPI v2 or v3.
//!
//! Pure.

use pintle_kube_types::gvk::GroupVersion;
use pintle_util::sort::CollectTree as _;
use serde_json::{Map, Value, json};

use super::operations::{self, Endpoint, Operation, PRETTY, Parameter, Shape};

pub(super) const V2_REFERENCE: &str = "#/definitions/";
pub(super) const V3_REFERENCE: &str = "#/components/schemas/";
pub(super) const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
pub(super) const GVK: &str = "x-kubernetes-group-version-kind";

/// Writes the paths of one group and version.
pub(super) struct Paths<'a> {
    pub(super) for_v2: bool,
    pub(super) gv: &'a GroupVersion,
    /// The definitions that bodies can refer to.
    pub(super) schemas: &'a Map<String, Value>,
}

impl Paths<'_> {
    /// The path of an endpoint, and its Path Item Object.
    pub(super) fn item(&self, endpoint: &Endpoint) -> (String, Value) {
        let operations = endpoint.operations.iter();
        let item = operations.map(|it| (it.method.to_owned(), self.operation(it)));
        let parameters = endpoint.parameters.iter().map(|it| {
            let in_query = it.name == PRETTY.name;
            self.parameter(it, if in_query { "query" } else { "path" })
        });
        let item = with_parameters(Value::Object(item.collect_tree()), parameters.collect());
        (endpoint.path.clone(), item)
    }

    fn operation(&self, operation: &Operation) -> Value {
        let (group, version, kind) = &operation.gvk;
        let returned = self.schema(&operation.returns);
        let mut responses = json!({"401": {"description": "Unauthorized"}});
        for code in operation.codes.iter().copied() {
            let description = match code {
                201 => "Created",
                202 => "Accepted",
                _ => "OK",
            };
            responses[code.to_string()] = if self.for_v2 {
                json!({"description": description, "schema": returned})
            } else {
                json!({"description": description, "content": {"application/json": {"schema": returned}}})
            };
        }
        let mut object = json!({
            "tags": [operations::tag(self.gv)],
            "description": operation.description,
            "operationId": operation.id,
            "responses": responses,
            "x-kubernetes-action": operation.action,
            (GVK): {"group": group, "version": version, "kind": kind},
        });
        let consumes = match operation.body {
            Some(Shape::Patch(media_types)) => media_types,
            _ => &["*/*"],
        };
        if self.for_v2 {
            object["consumes"] = json!(consumes);
            object["produces"] = json!(["application/json", "application/yaml"]);
            object["schemes"] = json!(["https"]);
        }
        let parameters = operation.parameters.iter();
        let mut parameters: Vec<_> = parameters.map(|it| self.parameter(it, "query")).collect();
        if let Some(body) = &operation.body {
            let schema = self.schema(body);
            let mut request = json!({});
            if *body != Shape::DeleteOptions {
                request["required"] = true.into();
            }
            if self.for_v2 {
                request["name"] = "body".into();
                request["in"] = "body".into();
                request["schema"] = schema;
                parameters.insert(0, request);
            } else {
                for media_type in consumes {
                    request["content"][*media_type] = json!({"schema": schema});
                }
                object["requestBody"] = request;
            }
        }
        with_parameters(object, parameters)
    }

    fn parameter(&self, parameter: &Parameter, place: &str) -> Value {
        let schema = json!({"type": parameter.type_, "uniqueItems": true});
        let mut object = if self.for_v2 {
            schema
        } else {
            json!({"schema": schema})
        };
        object["name"] = json!(parameter.name);
        object["in"] = place.into();
        object["description"] = json!(parameter.description);
        if place == "path" {
            object["required"] = true.into();
        }
        object
    }

    fn schema(&self, shape: &Shape) -> Value {
        let prefix = if self.for_v2 {
            V2_REFERENCE
        } else {
            V3_REFERENCE
        };
        match definition_name(shape, self.schemas) {
            Some(name) => json!({"$ref": format!("{prefix}{name}")}),
            None if *shape == Shape::Text => json!({"type": "string"}),
            None => json!({"type": "object"}),
        }
    }
}

/// An empty list is omitted: it would not survive a round trip through Go's types.
fn with_parameters(mut object: Value, parameters: Vec<Value>) -> Value {
    if !parameters.is_empty() {
        object["parameters"] = parameters.into();
    }
    object
}

/// The definition that describes a body, where there is one.
fn definition_name(shape: &Shape, schemas: &Map<String, Value>) -> Option<String> {
    match shape {
        Shape::Kind {
            group,
            version,
            kind,
        } => find(
            schemas,
            &GroupVersion::new(group.clone(), version.clone()),
            kind,
        ),
        Shape::Patch(_) => Some(format!("{META}.Patch")),
        Shape::DeleteOptions => Some(format!("{META}.DeleteOptions")),
        Shape::Status => Some(format!("{META}.Status")),
        Shape::Text => None,
    }
    .filter(|name| schemas.contains_key(name))
}

/// The name of the definition of a kind.
fn find(definitions: &Map<String, Value>, gv: &GroupVersion, kind: &str) -> Option<String> {
    definitions
        .iter()
        .find(|(_, definition)| {
            definition
                .get(GVK)
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .any(|gvk| {
                    gvk["kind"] == kind
                        && gvk["group"] == gv.group.as_ref()
                        && gvk["version"] == gv.version.as_ref()
                })
        })
        .map(|(name, _)| name.clone())
}
