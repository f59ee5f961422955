//! The RuntimeClass kind.

use std::collections::HashSet;

use k8s_openapi::api::node::v1::{RuntimeClass, Scheduling};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy, decode};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::lookup::at;
use pintle_kube_types::validation::pod::scheduling::toleration;
use pintle_kube_types::validation::{immutable, invalid_each, meta};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names, resource_list};
use serde_json::Value;

use crate::kinds::resource_names;

pub(crate) fn resource() -> Resource {
    Resource::of::<RuntimeClass>(RuntimeClassStrategy, TABLE)
        .create_on_update()
        .require_resource_version()
}

struct RuntimeClassStrategy;

impl Strategy for RuntimeClassStrategy {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let Some(class) = decode::<RuntimeClass>(new, errors) else {
            return;
        };
        let path = Path::new("handler");
        invalid_each(
            errors,
            &path,
            &class.handler,
            names::dns1123_label(&class.handler),
        );
        validate_overhead(at(new, "/overhead/podFixed"), errors);
        if let Some(scheduling) = &class.scheduling {
            validate_scheduling(scheduling, errors);
        }
        if let Change::Update(old) = change {
            immutable(errors, &path, at(new, "/handler"), at(old, "/handler"));
        }
    }
}

fn validate_overhead(overhead: &Value, errors: &mut ErrorList) {
    let (overhead, path) = (resource_list::parse(overhead), Path::new("overhead"));
    for (name, amount) in &overhead {
        // Kubernetes validates, and reports, the overhead as a container's limits.
        resource_names::entry(
            name,
            *amount,
            resource_names::for_container,
            &path.child("limits"),
            errors,
        );
    }
    if overhead.keys().any(|name| name.starts_with("hugepages-"))
        && !overhead.contains_key("cpu")
        && !overhead.contains_key("memory")
    {
        errors.push(FieldError::forbidden(
            &path,
            "HugePages require cpu or memory",
        ));
    }
}

fn validate_scheduling(scheduling: &Scheduling, errors: &mut ErrorList) {
    if let Some(selector) = &scheduling.node_selector {
        meta::validate_labels(selector, &Path::new("scheduling.nodeSelector"), errors);
    }
    let path = Path::new("scheduling.tolerations");
    let mut seen = HashSet::new();
    for (index, item) in scheduling.tolerations.iter().flatten().enumerate() {
        // The repeated segment is in Kubernetes' messages too.
        toleration(item, &path.child("tolerations").index(index), errors);
        if !seen.insert([&item.key, &item.operator, &item.value, &item.effect]) {
            errors.push(FieldError::duplicate(&path.index(index), item));
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Handler", "string", "The runtime that runs its pods.").value("/handler"),
    AGE,
];
