//! The ReplicationController kind: a ReplicaSet with a mutable selector that is a plain map.

use k8s_openapi::api::core::v1::ReplicationController;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode};
use pintle_api::registry::{Resource, ScalePaths, Subresource};
use pintle_api::table::{PrinterColumn, SELECTOR};
use pintle_kube_types::defaults::{default, object_at, pod};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::workload::{optional, template};
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::{Map, Value, json};

use crate::kinds::apps::counts::{self, Bound};
use crate::kinds::apps::replica_set;
use crate::kinds::warnings;

const BOUNDS: &[Bound] = &[
    ("fullyLabeledReplicas", "replicas", "status.replicas"),
    ("readyReplicas", "replicas", "status.replicas"),
    ("availableReplicas", "replicas", "status.replicas"),
    ("availableReplicas", "readyReplicas", "readyReplicas"),
];

pub(crate) fn resource() -> Resource {
    Resource::of::<ReplicationController>(ReplicationControllers, TABLE)
        .short_name("rc")
        .category("all")
        .with_generation()
        .with_status()
        .with(Subresource::scale(ScalePaths::default()))
        .field_at("status.replicas", "status.replicas", "0")
}

struct ReplicationControllers;

impl Strategy for ReplicationControllers {
    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = object_entry(root, "spec");
        default(spec, "replicas", 1);
        let Some(template) = object_at(spec, "template") else {
            return;
        };
        pod::template(template);
        let Some(labels) = template
            .get("metadata")
            .and_then(|meta| meta.get("labels"))
            .cloned()
        else {
            return;
        };
        for (parent, field) in [("spec", "selector"), ("metadata", "labels")] {
            let parent = object_entry(root, parent);
            if parent
                .get(field)
                .and_then(Value::as_object)
                .is_none_or(Map::is_empty)
            {
                parent.insert(field.to_owned(), labels.clone());
            }
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(old) = change {
            return counts::validate(new, old, BOUNDS, errors);
        }
        let Some(spec) = decode::<ReplicationController>(new, errors).and_then(|rc| rc.spec) else {
            return;
        };
        let path = Path::new("spec");
        optional(errors, &path, "minReadySeconds", spec.min_ready_seconds);
        let wanted = spec.selector.unwrap_or_default();
        if wanted.is_empty() {
            errors.push(FieldError::required(&path.child("selector"), ""));
        }
        optional(errors, &path, "replicas", spec.replicas);
        let path = path.child("template");
        let Some(pods) = &spec.template else {
            return errors.push(FieldError::required(&path, ""));
        };
        // Compared as text: the syntax of this kind's selector is not validated.
        let labels = pods.metadata.as_ref().and_then(|meta| meta.labels.as_ref());
        if wanted
            .iter()
            .any(|(key, value)| labels.and_then(|labels| labels.get(key)) != Some(value))
        {
            errors.push(FieldError::invalid(
                &path.child("metadata.labels"),
                labels,
                "`selector` does not match template `labels`",
            ));
        }
        template("ReplicationController", pods, &path, errors);
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        warnings::workload(object)
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({"replicas": 0}));
    }

    fn orphans_by_default(&self) -> bool {
        true
    }
}

static TABLE: &[PrinterColumn] = &replica_set::table(SELECTOR.column.labels("/spec/selector"));
