//! What may change in a pod once it exists: images, deadlines, tolerations, and little else.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{
    Affinity, Container, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_codec::Codec;
use pintle_kube_types::validation::pod::annotations::APP_ARMOR_PREFIX;
use pintle_kube_types::{ErrorList, FieldError, Path};
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Rules of a changed pod.
pub(super) fn pod_update(new: &PodSpec, old: &PodSpec, errors: &mut ErrorList) {
    let path = Path::new("spec");
    super::spec(new, &path, false, errors);
    let count = |list: &Option<Vec<Container>>| list.as_ref().map_or(0, Vec::len);
    if new.containers.len() != old.containers.len() {
        errors.push(FieldError::forbidden(
            &path.child("containers"),
            "pod updates may not add or remove containers",
        ));
        return;
    }
    if count(&new.init_containers) != count(&old.init_containers) {
        errors.push(FieldError::forbidden(
            &path.child("initContainers"),
            "pod updates may not add or remove containers",
        ));
        return;
    }
    let before = errors.len();
    deadline(new, old, &path, errors);
    if errors.len() > before && new.active_deadline_seconds.is_some() {
        return;
    }
    gates(new, old, &path, errors);
    tolerations(new, old, &path, errors);

    // What may change is put back; what then differs may not.
    let mut allowed = new.clone();
    for (new, old) in allowed.containers.iter_mut().zip(&old.containers) {
        new.image.clone_from(&old.image);
    }
    for (new, old) in allowed
        .init_containers
        .iter_mut()
        .flatten()
        .zip(old.init_containers.iter().flatten())
    {
        new.image.clone_from(&old.image);
    }
    allowed.active_deadline_seconds = old.active_deadline_seconds;
    allowed.tolerations.clone_from(&old.tolerations);
    allowed.scheduling_gates.clone_from(&old.scheduling_gates);
    if new.termination_grace_period_seconds == Some(1)
        && old.termination_grace_period_seconds.is_some_and(|s| s < 0)
    {
        allowed.termination_grace_period_seconds = old.termination_grace_period_seconds;
    }
    let gated = old.scheduling_gates.as_ref().is_some_and(|g| !g.is_empty());
    if gated {
        let kept = old
            .node_selector
            .iter()
            .flatten()
            .all(|(k, v)| new.node_selector.as_ref().and_then(|s| s.get(k)) == Some(v));
        allowed.node_selector.clone_from(&old.node_selector);
        if !kept {
            errors.push(FieldError::invalid(
                &path.child("nodeSelector"),
                &new.node_selector,
                "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
            ));
        }
        narrowed_node_affinity(new, old, errors);
        let mut affinity = new.affinity.clone().unwrap_or_default();
        let before = old.affinity.clone().unwrap_or_default();
        affinity.node_affinity.clone_from(&before.node_affinity);
        if affinity == before {
            allowed.affinity.clone_from(&old.affinity);
        }
    }
    if allowed != *old {
        let (allowed, old) = (
            allowed.to_json_value().unwrap_or_default(),
            old.to_json_value().unwrap_or_default(),
        );
        let mut difference = String::new();
        describe(&allowed, &old, "spec", &mut difference);
        errors.push(FieldError::forbidden(
            &path,
            format!("pod updates may not change fields other than {UPDATABLE}\n{difference}"),
        ));
    }
}

/// A gated pod's required node affinity may only gain requirements (KEP-3838).
fn narrowed_node_affinity(new: &PodSpec, old: &PodSpec, errors: &mut ErrorList) {
    fn terms(affinity: Option<&Affinity>) -> &[NodeSelectorTerm] {
        let node = affinity.and_then(|it| it.node_affinity.as_ref());
        let required = node.and_then(|it| {
            it.required_during_scheduling_ignored_during_execution
                .as_ref()
        });
        required.map_or(&[], |it| &it.node_selector_terms)
    }
    fn requirements(term: &NodeSelectorTerm) -> [&[NodeSelectorRequirement]; 2] {
        [&term.match_expressions, &term.match_fields].map(|it| it.as_deref().unwrap_or_default())
    }
    let (new, old) = (terms(new.affinity.as_ref()), terms(old.affinity.as_ref()));
    let path = Path::new(
        "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms",
    );
    if !old.is_empty() && new.len() != old.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return errors.push(FieldError::invalid_omitted(&path, detail));
    }
    for (i, (new, old)) in new.iter().zip(old).enumerate() {
        let mut lists = requirements(new).into_iter().zip(requirements(old));
        // An empty term matches no node, so an addition to it would widen the affinity.
        let widens = *old == NodeSelectorTerm::default() && new != old;
        if widens || !lists.all(|(new, old)| new.starts_with(old)) {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.push(FieldError::invalid_omitted(&path.index(i), detail));
        }
    }
}

/// The AppArmor and mirror pod annotations took effect when the pod was created.
pub(super) fn fixed_annotations(new: &ObjectMeta, old: &ObjectMeta, errors: &mut ErrorList) {
    let mut forbid = |key: &str, change: &str| {
        let what = match key {
            super::MIRROR => "mirror pod annotation",
            _ if key.starts_with(APP_ARMOR_PREFIX) => "AppArmor annotations",
            _ => return,
        };
        let path = Path::new("metadata.annotations").key(key);
        errors.push(FieldError::forbidden(
            &path,
            format!("may not {change} {what}"),
        ));
    };
    for (key, before) in old.annotations.iter().flatten() {
        if new.annotations.as_ref().and_then(|it| it.get(key)) != Some(before) {
            forbid(key, "remove or update");
        }
    }
    for (key, _) in new.annotations.iter().flatten() {
        if old
            .annotations
            .as_ref()
            .and_then(|it| it.get(key))
            .is_none()
        {
            forbid(key, "add");
        }
    }
}

/// Lines of what differs: `-` what is stored, `+` what was asked for.
pub(super) fn describe(new: &Value, old: &Value, path: &str, out: &mut String) {
    match (new, old) {
        (Value::Object(a), Value::Object(b)) => {
            let names: std::collections::BTreeSet<&String> =
                a.keys().chain(b.keys()).collect_tree();
            for name in names {
                let (a, b) = (
                    a.get(name).unwrap_or(&Value::Null),
                    b.get(name).unwrap_or(&Value::Null),
                );
                describe(a, b, &format!("{path}.{name}"), out);
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (i, (a, b)) in a.iter().zip(b).enumerate() {
                describe(a, b, &format!("{path}[{i}]"), out);
            }
        }
        (a, b) if a != b => {
            if !b.is_null() {
                out.extend(["- ", path, ": ", &b.to_string(), "\n"]);
            }
            if !a.is_null() {
                out.extend(["+ ", path, ": ", &a.to_string(), "\n"]);
            }
        }
        _ => {}
    }
}

fn deadline(new: &PodSpec, old: &PodSpec, path: &Path, errors: &mut ErrorList) {
    let path = path.child("activeDeadlineSeconds");
    match (new.active_deadline_seconds, old.active_deadline_seconds) {
        (Some(new), Some(old)) if new > old => errors.push(FieldError::invalid(
            &path,
            new,
            "must be less than or equal to previous value",
        )),
        (None, Some(_)) => errors.push(FieldError::invalid(
            &path,
            Value::Null,
            "must not update from a positive integer to nil value",
        )),
        _ => {}
    }
}

fn gates(new: &PodSpec, old: &PodSpec, path: &Path, errors: &mut ErrorList) {
    let known = old.scheduling_gates.iter().flatten();
    let known: HashSet<_> = known.map(|gate| &gate.name).collect();
    for (i, gate) in new.scheduling_gates.iter().flatten().enumerate() {
        if !known.contains(&gate.name) {
            errors.push(FieldError::forbidden(
                &path.child("schedulingGates").index(i).child("name"),
                format!(
                    "only deletion is allowed, but found new scheduling gate '{}'",
                    gate.name
                ),
            ));
        }
    }
}

fn tolerations(new: &PodSpec, old: &PodSpec, path: &Path, errors: &mut ErrorList) {
    fn identity(it: &Toleration) -> [Option<&str>; 4] {
        [&it.key, &it.operator, &it.value, &it.effect].map(Option::as_deref)
    }
    let [new, old]: [HashSet<_>; 2] =
        [new, old].map(|spec| spec.tolerations.iter().flatten().map(identity).collect());
    if !old.is_subset(&new) {
        errors.push(FieldError::forbidden(
            &path.child("tolerations"),
            "existing toleration can not be modified except its tolerationSeconds",
        ));
    }
}
