//! The columns of `kubectl get crd`.

use pintle_api::table::format::object_list;
use pintle_api::table::{NAME, PrinterColumn, column, wide};
use pintle_kube_types::Object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::text;
use pintle_util::sort::Order as _;
use serde_json::Value;

pub(super) static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Scope", "string", "Cluster or Namespaced.").text("/spec/scope"),
    column("Versions", "string", "The served versions.").with(versions),
    column("Created At", "date", "Time the object was created.")
        .value("/metadata/creationTimestamp"),
    wide("Group", "string", "The API group.").text("/spec/group"),
    wide("Kind", "string", "The kind of the objects.").text("/spec/names/kind"),
    wide("ShortNames", "string", "Short names of the resource.")
        .joined("/spec/names/shortNames", ""),
    wide("Established", "boolean", "Whether the resource is served.").with(is_established),
];

/// What the columns read, which leaves out the schemas.
pub(super) const READS: &[&str] = &[
    "metadata.name",
    "metadata.creationTimestamp",
    "spec.group",
    "spec.names",
    "spec.scope",
    "spec.versions.name",
    "spec.versions.served",
    "spec.versions.storage",
    "status.conditions",
];

fn versions(definition: &Object) -> Value {
    let served = object_list(definition, "/spec/versions")
        .iter()
        .filter(|version| version["served"] == true);
    let labels = served.map(|version| {
        let mark = if version["storage"] == true {
            "(storage)"
        } else {
            ""
        };
        format!("{}{mark}", text(&version["name"]))
    });
    let mut labels: Vec<String> = labels.collect();
    labels.order();
    labels.join(",").into()
}

fn is_established(definition: &Object) -> Value {
    definition.has_condition("Established").into()
}
