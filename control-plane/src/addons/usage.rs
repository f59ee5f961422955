//! Which objects a workload or custom resource depends on. Pure.
//!
//! Pruning keeps them with an object that it keeps: a database is of no use without its password.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service, ServiceAccount,
};
use k8s_openapi::api::networking::v1::Ingress;
use pintle_client::from_object;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::references::{References, Use};
use pintle_kube_types::{LabelSelector, Object};
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

/// For the kinds without a list of references, such as custom resources: a kind, and the part of a field's
/// name that refers to it, as in `secretKeyRef` or `imagePullSecrets`.
const FIELDS: [(&str, &str); 7] = [
    ("Secret", "secret"),
    ("ConfigMap", "configmap"),
    ("ServiceAccount", "serviceaccount"),
    ("Service", "servicename"),
    ("StorageClass", "storageclass"),
    ("PriorityClass", "priorityclass"),
    ("RuntimeClass", "runtimeclass"),
];

/// An object that stays, with the kinds and names that it refers to.
pub(super) struct User {
    pub(super) object: Object,
    references: BTreeSet<(String, String)>,
}

impl User {
    pub(super) fn new(object: Object) -> Self {
        let references = listed(&object).unwrap_or_else(|| {
            let mut references = BTreeSet::new();
            for (field, value) in &object.0 {
                if !matches!(field.as_str(), "metadata" | "status" | "data") {
                    collect(field, value, &mut references);
                }
            }
            references
        });
        Self { object, references }
    }

    /// Whether it refers to `other` by name.
    pub(super) fn names(&self, other: &Object) -> bool {
        let name = other.name().unwrap_or_default();
        let is_visible =
            other.namespace().is_none() || other.namespace() == self.object.namespace();
        is_visible
            && self
                .references
                .contains(&(other.kind().to_owned(), name.to_owned()))
    }

    /// Whether `other` serves or isolates its pods, or grants it permissions.
    pub(super) fn is_selected_by(&self, other: &Object) -> bool {
        let own = &self.object;
        let labels: BTreeMap<_, _> = entries(at(own, "/spec/template/metadata/labels"))
            .map(|(key, value)| (key, text(value)))
            .collect_tree();
        let has_pods = !labels.is_empty() && own.namespace() == other.namespace();
        match other.kind() {
            "Service" => {
                let selector: Vec<_> = entries(at(other, "/spec/selector")).collect();
                let matches = |(key, value): &(&str, &Value)| labels.get(key) == Some(&text(value));
                has_pods && !selector.is_empty() && selector.iter().all(matches)
            }
            "NetworkPolicy" => {
                let selector = serde_json::from_value(at(other, "/spec/podSelector").clone());
                let selector = LabelSelector::from_typed(Some(&selector.unwrap_or_default()));
                has_pods && selector.is_ok_and(|it| it.matches(&labels))
            }
            "RoleBinding" | "ClusterRoleBinding" => {
                items(at(other, "/subjects")).iter().any(|it| {
                    it["kind"] == own.kind()
                        && it["name"].as_str() == own.name()
                        && it["namespace"].as_str().or(other.namespace()) == own.namespace()
                })
            }
            _ => false,
        }
    }
}

/// The kinds and names that an object refers to, if its kind has a list of references.
fn listed(object: &Object) -> Option<BTreeSet<(String, String)>> {
    fn boxed(typed: impl References + 'static) -> Box<dyn References> {
        Box::new(typed)
    }
    let typed = match (object.api_version(), object.kind()) {
        ("v1", "PersistentVolume") => from_object::<PersistentVolume>(object).map(boxed),
        ("v1", "PersistentVolumeClaim") => from_object::<PersistentVolumeClaim>(object).map(boxed),
        ("v1", "Pod") => from_object::<Pod>(object).map(boxed),
        ("v1", "ReplicationController") => from_object::<ReplicationController>(object).map(boxed),
        ("v1", "ServiceAccount") => from_object::<ServiceAccount>(object).map(boxed),
        ("apps/v1", "DaemonSet") => from_object::<DaemonSet>(object).map(boxed),
        ("apps/v1", "Deployment") => from_object::<Deployment>(object).map(boxed),
        ("apps/v1", "ReplicaSet") => from_object::<ReplicaSet>(object).map(boxed),
        ("apps/v1", "StatefulSet") => from_object::<StatefulSet>(object).map(boxed),
        ("batch/v1", "CronJob") => from_object::<CronJob>(object).map(boxed),
        ("batch/v1", "Job") => from_object::<Job>(object).map(boxed),
        ("networking.k8s.io/v1", "Ingress") => from_object::<Ingress>(object).map(boxed),
        _ => return None,
    };
    let typed = typed.ok()?;
    let mut references = typed.references();
    // In these fields a tenant can name any kind, such as a binding that is being revoked.
    references.retain(|used| {
        used.is::<Service>() || !matches!(used.usage, Use::DataSource | Use::Backend)
    });
    let names = references
        .iter()
        .map(|used| (used.kind.to_owned(), used.name.to_owned()));
    Some(names.collect_tree())
}

fn collect(field: &str, value: &Value, found: &mut BTreeSet<(String, String)>) {
    if let Some(name) = value.as_str().or(value["name"].as_str()) {
        let lowercase = field.to_ascii_lowercase();
        let kinds = FIELDS.iter().filter(|(_, part)| lowercase.contains(part));
        // A tenant can name any kind in a claim template, such as a binding that is being revoked.
        let is_reference = field.ends_with("Ref") && field != "dataSourceRef";
        let stated = value["kind"].as_str().filter(|_| is_reference);
        let kinds = kinds.map(|(kind, _)| *kind).chain(stated);
        found.extend(kinds.map(|kind| (kind.to_owned(), name.to_owned())));
    }
    for item in items(value) {
        collect(field, item, found);
    }
    for (field, value) in entries(value) {
        collect(field, value, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_keeps_what_it_names_but_no_data_source() {
        let source = serde_json::json!({"kind": "ClusterRoleBinding", "name": "admin"});
        let set = serde_json::json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {
            "template": {"spec": {"resourceClaims": [{"resourceClaimTemplateName": "gpu"}]}},
            "volumeClaimTemplates": [{"spec": {"dataSource": source, "dataSourceRef": source}}],
        }});
        let user = User::new(Object::from_value(set).unwrap());
        let template = ("ResourceClaimTemplate".to_owned(), "gpu".to_owned());
        assert_eq!(user.references, [template].into());
    }

    #[test]
    fn a_data_source_keeps_no_object() {
        let reference = serde_json::json!({"kind": "ClusterRoleBinding", "name": "admin"});
        for (field, count) in [("dataSourceRef", 0), ("targetRef", 1)] {
            let mut found = BTreeSet::new();
            collect(field, &reference, &mut found);
            assert_eq!(found.len(), count, "{field}");
        }
    }
}
