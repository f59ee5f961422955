//! The names and OpenAPI schemas of NodeMetrics and PodMetrics, which `k8s-openapi` lacks.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde_json::{Value, json};

pub(super) struct NodeMetrics;
pub(super) struct PodMetrics;

impl k8s_openapi::Resource for NodeMetrics {
    const API_VERSION: &'static str = "metrics.k8s.io/v1beta1";
    const GROUP: &'static str = super::GROUP;
    const KIND: &'static str = "NodeMetrics";
    const VERSION: &'static str = super::VERSION;
    const URL_PATH_SEGMENT: &'static str = "nodes";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Resource for PodMetrics {
    const API_VERSION: &'static str = "metrics.k8s.io/v1beta1";
    const GROUP: &'static str = super::GROUP;
    const KIND: &'static str = "PodMetrics";
    const VERSION: &'static str = super::VERSION;
    const URL_PATH_SEGMENT: &'static str = "pods";
    type Scope = NamespaceResourceScope;
}

impl JsonSchema for NodeMetrics {
    fn schema_name() -> Cow<'static, str> {
        "io.k8s.metrics.pkg.apis.metrics.v1beta1.NodeMetrics".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let (about, usage) = ("NodeMetrics is the usage of a node.", usage(generator));
        kind(generator, about, "usage", &usage)
    }
}

impl JsonSchema for PodMetrics {
    fn schema_name() -> Cow<'static, str> {
        "io.k8s.metrics.pkg.apis.metrics.v1beta1.PodMetrics".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let containers = json!({
            "description": "The running containers.",
            "type": "array",
            "items": {
                "type": "object",
                "required": ["name", "usage"],
                "properties": {"name": text("The container's name."), "usage": usage(generator)},
            },
        });
        let about = "PodMetrics is the usage of a pod's containers.";
        kind(generator, about, "containers", &containers)
    }
}

fn text(about: &str) -> Value {
    json!({"type": "string", "description": about})
}

fn usage(generator: &mut SchemaGenerator) -> Value {
    json!({
        "description": "cpu is the average number of cores used in the window; memory is the working set.",
        "type": "object",
        "additionalProperties": generator.subschema_for::<Quantity>(),
    })
}

fn kind(generator: &mut SchemaGenerator, about: &str, field: &str, schema: &Value) -> Schema {
    json_schema!({
        "description": about,
        "type": "object",
        "required": ["timestamp", "window", field],
        "properties": {
            "apiVersion": text("The versioned schema of this object."),
            "kind": text("The REST resource that this object represents."),
            "metadata": generator.subschema_for::<ObjectMeta>(),
            "timestamp": generator.subschema_for::<Time>(),
            "window": text("The time before timestamp over which CPU usage is averaged, such as 15s."),
            field: schema,
        },
    })
}
