//! What the server writes into the spec of a new pod, from the pod's own labels, annotations and containers.

use std::collections::HashSet;

use pintle_kube_types::Object;
use pintle_kube_types::defaults::pod::{pod_level_requests, pod_level_resources};
use pintle_kube_types::defaults::{each, object_at, str_of};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::pod::annotations::APP_ARMOR_PREFIX;
use pintle_util::sort::Tree as _;
use serde_json::{Map, Value, json};

pub(super) fn create(pod: &mut Object) {
    let mut spec = pod.0.remove("spec").unwrap_or_default();
    if let Value::Object(spec) = &mut spec {
        label_keys(spec, pod);
        app_armor(spec, pod);
        pod_level_resources(spec);
    }
    pod.0.insert("spec".to_owned(), spec);
}

/// Keeps the requirements that [`create`] added, which a repeated apply of the pod's manifest lacks.
pub(super) fn update(new: &mut Object, old: &Object) {
    keep_resources(object_entry(&mut new.0, "spec"), at(old, "/spec/resources"));
    for field in ["affinity", "topologySpreadConstraints"] {
        let stored = &at(old, "/spec")[field];
        let Some(sent) = new.get_path(&["spec", field]).filter(|it| *it != stored) else {
            continue;
        };
        let mut spec = Map::from_items([(field.to_owned(), sent.clone())]);
        label_keys(&mut spec, old);
        if spec.get(field) == Some(stored) {
            new.set_path(&["spec", field], stored.clone());
        }
    }
}

/// Keeps the stored pod-level resources if a client omits them, or sends the ones from which they were completed.
fn keep_resources(spec: &mut Map<String, Value>, stored: &Value) {
    if stored.is_null() || spec.get("resources") == Some(stored) {
        return;
    }
    // Before 0.6.0, only requests were completed.
    let mut completions = [pod_level_resources, pod_level_requests].into_iter();
    if completions.any(|complete| {
        let mut spec = spec.clone();
        complete(&mut spec);
        spec.get("resources").is_none_or(|sent| sent == stored)
    }) {
        spec.insert("resources".to_owned(), stored.clone());
    }
}

/// Turns `matchLabelKeys` and `mismatchLabelKeys` into requirements on the pod's current label values.
fn label_keys(spec: &mut Map<String, Value>, pod: &Object) {
    for constraint in each(spec, "topologySpreadConstraints") {
        merge_keys(constraint, pod);
    }
    for field in ["podAffinity", "podAntiAffinity"] {
        let Some(affinity) = object_at(spec, "affinity").and_then(|it| object_at(it, field)) else {
            continue;
        };
        for term in each(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
            merge_keys(term, pod);
        }
        for weighted in each(affinity, "preferredDuringSchedulingIgnoredDuringExecution") {
            merge_keys(object_entry(weighted, "podAffinityTerm"), pod);
        }
    }
}

fn merge_keys(term: &mut Map<String, Value>, pod: &Object) {
    let mut added = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in term.get(field).map_or_default(items) {
            // Validation refuses a longer value, which each key would copy.
            if let Some(value) = pod.label(text(key)).filter(|value| value.len() <= 63) {
                added.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    if let Some(selector) = object_at(term, "labelSelector")
        && !added.is_empty()
        && let Value::Array(list) = selector.entry("matchExpressions").or_insert(json!([]))
    {
        // A pod that is restored from a backup has them already.
        let present: HashSet<&Value> = list.iter().collect();
        added.retain(|it| !present.contains(it));
        list.extend(added);
    }
}

/// Copies the deprecated AppArmor annotations into the containers that have no profile of their own.
fn app_armor(spec: &mut Map<String, Value>, pod: &Object) {
    if !pod
        .annotations()
        .keys()
        .any(|key| key.starts_with(APP_ARMOR_PREFIX))
    {
        return;
    }
    let context = spec.get("securityContext");
    let inherited = context.and_then(|it| it.get("appArmorProfile")).cloned();
    let mut seen = HashSet::new();
    for list in ["initContainers", "containers"] {
        for container in each(spec, list) {
            let key = format!("{APP_ARMOR_PREFIX}{}", str_of(container, "name"));
            let annotation = pod.annotation(&key).unwrap_or_default();
            // Validation refuses a repeated name, and each container would copy the profile.
            if !seen.insert(key) {
                continue;
            }
            let profile = match (annotation, annotation.strip_prefix("localhost/")) {
                ("runtime/default", _) => json!({"type": "RuntimeDefault"}),
                ("unconfined", _) => json!({"type": "Unconfined"}),
                (_, Some(name)) if !name.is_empty() && name.trim() == name => {
                    json!({"type": "Localhost", "localhostProfile": name})
                }
                _ => continue,
            };
            if inherited.as_ref() != Some(&profile) {
                let context = object_entry(container, "securityContext");
                context.entry("appArmorProfile").or_insert(profile);
            }
        }
    }
}
