//! The names and the OpenAPI schema of Journey.

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use pintle_kube_types::schema::Defined;
use serde_json::{Value, json};

pub(super) const API_VERSION: &str = "journey.pintle.io/v1alpha1";

pub(super) struct Journey;

impl k8s_openapi::Resource for Journey {
    const API_VERSION: &'static str = API_VERSION;
    const GROUP: &'static str = "journey.pintle.io";
    const KIND: &'static str = "Journey";
    const VERSION: &'static str = "v1alpha1";
    const URL_PATH_SEGMENT: &'static str = "journeys";
    type Scope = NamespaceResourceScope;
}

impl Defined for Journey {
    const NAME: &'static str = "io.pintle.journey.v1alpha1.Journey";

    fn definition() -> Value {
        let time = MicroTime::reference();
        let step = |about: &str| object(about, [("time", time.clone())]);
        let manager = || text("The field manager of the write, if managedFields shows it.");
        let generation = [
            ("generation", number("metadata.generation after the write.")),
            ("time", time.clone()),
            ("manager", manager()),
            (
                "changed",
                list("The fields of spec that changed.", &text("A field's name.")),
            ),
            ("replicas", number("spec.replicas after the write.")),
        ];
        let change = [("ready", flag("The new state.")), ("time", time.clone())];
        let phase = [
            (
                "name",
                text("admission, volumes, sandbox, network, pull, init, start or readiness."),
            ),
            ("container", text("The container of a pull, init or start.")),
            ("image", text("The image of a pull.")),
            ("cached", flag("Whether the node already had the image.")),
            ("start", time.clone()),
            ("end", time.clone()),
            ("attempts", number("How often the phase began.")),
            ("failures", number("How often it failed.")),
            ("error", text("The last failure of an unfinished phase.")),
        ];
        let node = [
            ("unknown", text("Why the node's data is unavailable.")),
            (
                "clockErrorMicros",
                number("Maximum offset of these times from the server's clock."),
            ),
            ("received", step("The node received the pod.")),
            ("ready", step("The node first found the pod ready.")),
            (
                "phases",
                list(
                    "In the order of their start; they may overlap.",
                    &object("A phase.", phase),
                ),
            ),
        ];
        let nodes = [
            ("total", number("Nodes in the cluster.")),
            (
                "asked",
                number("Ready nodes that were asked; a sample in a large cluster."),
            ),
            (
                "programmed",
                number("Nodes that have the endpoint in their maps."),
            ),
            ("pending", number("Nodes that do not have it yet.")),
            (
                "skipped",
                number("Nodes that a traffic policy or topology keeps from using it."),
            ),
            ("unknown", number("Nodes that did not report.")),
        ];
        let service = [
            ("name", text("The Service's name.")),
            (
                "endpoint",
                step("The pod became a ready endpoint in an EndpointSlice."),
            ),
            (
                "reachable",
                step("The last of the nodes that responded had the endpoint in its maps."),
            ),
            ("nodes", object("The nodes' responses.", nodes)),
            (
                "headless",
                flag("Nodes program nothing: the Service has no ClusterIP, or another proxy."),
            ),
        ];
        let created = [("time", time.clone()), ("manager", manager())];
        let properties = properties([
            ("apiVersion", text("The versioned schema of this object.")),
            (
                "kind",
                text("The REST resource that this object represents."),
            ),
            ("metadata", ObjectMeta::reference()),
            ("object", reference("The workload or pod.")),
            ("owner", reference("Its controller.")),
            (
                "root",
                text(
                    "The field selector root=UID selects an object and all that it controls. Otherwise, the object's UID.",
                ),
            ),
            ("observed", time.clone()),
            ("created", object("The object was stored.", created)),
            ("deleting", step("Its deletionTimestamp was set.")),
            ("generation", number("A workload's metadata.generation.")),
            (
                "generations",
                list(
                    "A workload's latest generations whose time is known.",
                    &object("A write.", generation),
                ),
            ),
            ("nodeName", text("A pod's spec.nodeName.")),
            ("phase", text("A pod's status.phase.")),
            ("bound", step("The pod was assigned to a node.")),
            ("running", step("Its phase became Running.")),
            ("ready", step("It first became ready.")),
            ("isReady", flag("Whether it is ready now.")),
            (
                "readiness",
                list(
                    "The latest changes after it first became ready.",
                    &object("A change.", change),
                ),
            ),
            ("finished", step("Its phase became Succeeded or Failed.")),
            ("node", object("The pod on its node.", node)),
            (
                "services",
                list(
                    "The Services that it is a ready endpoint of.",
                    &object("A Service.", service),
                ),
            ),
        ]);
        json!({
            "description": "Journey says when each step of a workload or pod happened, on the clock of the server that responds. It is named after the object's UID. An absent step has not happened; a step without a time happened at an unknown time.",
            "type": "object",
            "properties": properties,
        })
    }
}

fn text(about: &str) -> Value {
    json!({"type": "string", "description": about})
}

fn number(about: &str) -> Value {
    json!({"type": "integer", "format": "int64", "description": about})
}

fn flag(about: &str) -> Value {
    json!({"type": "boolean", "description": about})
}

fn list(about: &str, items: &Value) -> Value {
    json!({"type": "array", "description": about, "items": items})
}

fn properties(fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    fields.into_iter().collect()
}

fn object(about: &str, fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    json!({"type": "object", "description": about, "properties": properties(fields)})
}

fn reference(about: &str) -> Value {
    let fields = ["apiVersion", "kind", "name", "uid"];
    object(
        about,
        fields.map(|name| (name, text(&format!("Its {name}.")))),
    )
}
