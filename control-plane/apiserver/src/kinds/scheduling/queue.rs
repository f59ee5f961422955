//! The Queue kind of `scheduling.pintle.io`, which has no protobuf encoding. The scheduler maintains its status.

use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::table::format::{NONE, object_number, or};
use pintle_api::table::{AGE, NAME, PrinterColumn, column, wide};
use pintle_kube_types::defaults::default_absent;
use pintle_kube_types::lookup::{at, entries, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::schema::Defined;
use pintle_kube_types::validation::{meta, not_negative, one_of, resource_names};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names, resource_list, scheduling};
use serde_json::{Map, Value, json};

pub(crate) fn resource() -> Resource {
    Resource::of::<Queue>(Queue, TABLE)
        .with_generation()
        .with_status()
}

struct Queue;

impl k8s_openapi::Resource for Queue {
    const API_VERSION: &'static str = "scheduling.pintle.io/v1alpha1";
    const GROUP: &'static str = scheduling::GROUP;
    const KIND: &'static str = "Queue";
    const VERSION: &'static str = scheduling::VERSION;
    const URL_PATH_SEGMENT: &'static str = "queues";
    type Scope = ClusterResourceScope;
}

impl Defined for Queue {
    const NAME: &'static str = "io.pintle.scheduling.v1alpha1.Queue";

    fn definition() -> Value {
        let quantity = Quantity::reference();
        let field = |type_: &str, about: &str| json!({"type": type_, "description": about});
        let count =
            |about: &str| json!({"type": "integer", "format": "int32", "description": about});
        let amounts = |about: &str| json!({"type": "object", "additionalProperties": quantity, "description": about});
        let object = |about: &str, properties: Value| json!({"type": "object", "properties": properties, "description": about});
        let spec = json!({
            "weight": count("The queue's share of a contended cluster, relative to other queues. Defaults to 1."),
            "capability": amounts("The most that the queue's scheduled pods may request in total."),
            "reclaimable": field("boolean", "Whether other queues may preempt its pods beyond its share. Defaults to true."),
            "state": field("string", "Open (the default), or Closed: running pods stay, and no others are scheduled."),
        });
        let status = json!({
            "share": field("string", "The largest fraction of any of the cluster's resources that the queue holds, in percent."),
            "allocated": amounts("The requests of its scheduled pods."),
            "running": count("The number of its scheduled pods."),
            "pending": count("The number of its pods that wait to be scheduled."),
        });
        json!({
            "description": "Queue is a weighted share of the cluster. Pods, Jobs and PodGroups join it with the label scheduling.pintle.io/queue.",
            "type": "object",
            "properties": {
                "apiVersion": field("string", "The versioned schema of this object."),
                "kind": field("string", "The REST resource that this object represents."),
                "metadata": ObjectMeta::reference(),
                "spec": object("The queue's share and limits.", spec),
                "status": object("What the queue holds. Set by the scheduler.", status),
            },
        })
    }
}

impl Strategy for Queue {
    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = object_entry(root, "spec");
        default_absent(spec, "weight", 1);
        default_absent(spec, "reclaimable", true);
        default_absent(spec, "state", "Open");
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            for field in ["running", "pending"] {
                let count = at(new, "/status")[field].as_i64().unwrap_or(0);
                not_negative(errors, &Path::new("status").child(field), count);
            }
            return;
        }
        let weight = object_number(new, "/spec/weight");
        if weight < 1 {
            let detail = "must be greater than or equal to 1";
            errors.push(FieldError::invalid(
                &Path::new("spec.weight"),
                weight,
                detail,
            ));
        }
        let state = at(new, "/spec/state").as_str();
        one_of(errors, &Path::new("spec.state"), state, &["Closed", "Open"]);
        let rule = |name: &str| match name {
            "pods" => Vec::new(),
            _ => resource_names::for_container(name),
        };
        let path = Path::new("spec.capability");
        for (name, amount) in resource_list::parse(at(new, "/spec/capability")) {
            resource_names::entry(&name, amount, rule, &path, errors);
        }
    }

    /// The name must also be a label value.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        meta::name_or_prefix(names::dns1123_label, name, prefix)
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Weight", "integer", "Share relative to other queues.").number("/spec/weight"),
    column("State", "string", "Open or Closed.").text("/spec/state"),
    column("Share", "string", "Dominant share of the cluster.").text_or("/status/share", "0%"),
    column("Running", "integer", "Scheduled pods.").number("/status/running"),
    column("Pending", "integer", "Pods that wait to be scheduled.").number("/status/pending"),
    column("Allocated", "string", "Requests of the scheduled pods.")
        .with(|it| amounts_cell(it, "/status/allocated")),
    AGE,
    wide("Capability", "string", "Upper limit of the requests.")
        .with(|it| amounts_cell(it, "/spec/capability")),
    wide(
        "Reclaimable",
        "boolean",
        "Whether other queues may preempt its pods.",
    )
    .with(|it| (at(it, "/spec/reclaimable") == true).into()),
];

fn amounts_cell(queue: &Object, pointer: &str) -> Value {
    let list: Vec<String> = entries(at(queue, pointer))
        .map(|(name, amount)| format!("{name}={}", text(amount)))
        .collect();
    or(&list.join(","), NONE).into()
}
