//! Rules of where a pod may run: affinity, tolerations, spreading, gates.
//!
//! The scheduler relies on selectors and operators being valid.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Affinity, NodeSelector, NodeSelectorTerm, PodAffinityTerm, PodSpec, Toleration,
    TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::field::{ErrorList, FieldError, Path};
use crate::names;
use crate::validation::{invalid_each, meta, one_of, one_of_if_set, one_of_or_none};

/// All rules of scheduling.
pub(super) fn rules(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    if let Some(affinity) = &spec.affinity {
        self::affinity(affinity, &path.child("affinity"), errors);
    }
    if let Some(group) = &spec.scheduling_group {
        let path = path.child("schedulingGroup.podGroupName");
        if let Some(name) = &group.pod_group_name {
            invalid_each(errors, &path, name, names::dns1123_subdomain(name));
        } else {
            let detail = "must specify one of: `podGroupName`";
            errors.push(FieldError::invalid(&path, None::<&str>, detail));
        }
    }
    for (i, item) in spec.tolerations.iter().flatten().enumerate() {
        toleration(item, &path.child("tolerations").index(i), errors);
    }
    spread(
        spec.topology_spread_constraints
            .as_deref()
            .unwrap_or_default(),
        &path.child("topologySpreadConstraints"),
        errors,
    );
    for (i, gate) in spec.readiness_gates.iter().flatten().enumerate() {
        invalid_each(
            errors,
            &path.child("readinessGates").index(i).child("conditionType"),
            &gate.condition_type,
            names::qualified_name(&gate.condition_type),
        );
    }
    let gates = spec.scheduling_gates.as_deref().unwrap_or_default();
    let mut seen = HashSet::new();
    for (i, gate) in gates.iter().enumerate() {
        let path = path.child("schedulingGates").index(i);
        invalid_each(errors, &path, &gate.name, names::qualified_name(&gate.name));
        if !seen.insert(&gate.name) {
            errors.push(FieldError::duplicate(&path, &gate.name));
        }
    }
    if let Some(policy) = &spec.preemption_policy {
        one_of(
            errors,
            &path.child("preemptionPolicy"),
            Some(policy),
            &["PreemptLowerPriority", "Never"],
        );
    }
}

fn affinity(affinity: &Affinity, path: &Path, errors: &mut ErrorList) {
    if let Some(node) = &affinity.node_affinity {
        let path = path.child("nodeAffinity");
        if let Some(required) = &node.required_during_scheduling_ignored_during_execution {
            node_selector(
                required,
                &path.child("requiredDuringSchedulingIgnoredDuringExecution"),
                errors,
            );
        }
        let preferred = node
            .preferred_during_scheduling_ignored_during_execution
            .as_deref()
            .unwrap_or_default();
        for (i, term) in preferred.iter().enumerate() {
            let path = path
                .child("preferredDuringSchedulingIgnoredDuringExecution")
                .index(i);
            weight(term.weight, &path, errors);
            node_term(&term.preference, &path.child("preference"), errors);
        }
    }
    let pods = affinity.pod_affinity.as_ref().map(|a| {
        (
            "podAffinity",
            &a.required_during_scheduling_ignored_during_execution,
            &a.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let anti = affinity.pod_anti_affinity.as_ref().map(|a| {
        (
            "podAntiAffinity",
            &a.required_during_scheduling_ignored_during_execution,
            &a.preferred_during_scheduling_ignored_during_execution,
        )
    });
    for (field, required, preferred) in pods.into_iter().chain(anti) {
        let path = path.child(field);
        for (i, term) in required.iter().flatten().enumerate() {
            let path = path
                .child("requiredDuringSchedulingIgnoredDuringExecution")
                .index(i);
            pod_term(term, &path, errors);
        }
        for (i, term) in preferred.iter().flatten().enumerate() {
            let path = path
                .child("preferredDuringSchedulingIgnoredDuringExecution")
                .index(i);
            weight(term.weight, &path, errors);
            pod_term(
                &term.pod_affinity_term,
                &path.child("podAffinityTerm"),
                errors,
            );
        }
    }
}

fn weight(weight: i32, path: &Path, errors: &mut ErrorList) {
    if !(1..=100).contains(&weight) {
        errors.push(FieldError::invalid(
            &path.child("weight"),
            weight,
            "must be in the range 1-100",
        ));
    }
}

/// Rules of a required node selector. Unlike a preferred term, it is limited to valid label values.
pub fn node_selector(selector: &NodeSelector, path: &Path, errors: &mut ErrorList) {
    let path = path.child("nodeSelectorTerms");
    if selector.node_selector_terms.is_empty() {
        errors.push(FieldError::required(
            &path,
            "must have at least one node selector term",
        ));
    }
    for (i, term) in selector.node_selector_terms.iter().enumerate() {
        let path = path.index(i);
        node_term(term, &path, errors);
        for (j, requirement) in term.match_expressions.iter().flatten().enumerate() {
            let path = path.child("matchExpressions").index(j).child("values");
            for (k, value) in requirement.values.iter().flatten().enumerate() {
                invalid_each(errors, &path.index(k), value, names::label_value(value));
            }
        }
    }
}

fn node_term(term: &NodeSelectorTerm, path: &Path, errors: &mut ErrorList) {
    for (i, requirement) in term.match_expressions.iter().flatten().enumerate() {
        let path = path.child("matchExpressions").index(i);
        let values = requirement.values.as_deref().unwrap_or_default();
        let (key, operator) = (requirement.key.as_str(), requirement.operator.as_str());
        if !matches!(operator, "Gt" | "Lt") {
            meta::requirement(key, operator, values, &path, errors);
            continue;
        }
        if values.len() != 1 {
            errors.push(FieldError::required(
                &path.child("values"),
                "must be specified single value when `operator` is 'Lt' or 'Gt'",
            ));
        }
        invalid_each(errors, &path.child("key"), key, names::qualified_name(key));
    }
    for (i, requirement) in term.match_fields.iter().flatten().enumerate() {
        let path = path.child("matchFields").index(i);
        if requirement.key == "metadata.name" {
            for (j, name) in requirement.values.iter().flatten().enumerate() {
                invalid_each(
                    errors,
                    &path.child("values").index(j),
                    name,
                    names::dns1123_subdomain(name),
                );
            }
        } else {
            errors.push(FieldError::invalid(
                &path.child("key"),
                &requirement.key,
                "not a valid field selector key",
            ));
        }
        if !matches!(requirement.operator.as_str(), "In" | "NotIn") {
            errors.push(FieldError::invalid(
                &path.child("operator"),
                &requirement.operator,
                "not a valid selector operator",
            ));
        } else if requirement.values.as_ref().map_or(0, Vec::len) != 1 {
            errors.push(FieldError::required(
                &path.child("values"),
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            ));
        }
    }
}

fn pod_term(term: &PodAffinityTerm, path: &Path, errors: &mut ErrorList) {
    if let Some(selector) = &term.label_selector {
        meta::label_selector(selector, &path.child("labelSelector"), errors);
    }
    if let Some(selector) = &term.namespace_selector {
        meta::label_selector(selector, &path.child("namespaceSelector"), errors);
    }
    for namespace in term.namespaces.iter().flatten() {
        let messages = names::dns1123_label(namespace);
        invalid_each(errors, &path.child("namespace"), namespace, messages);
    }
    let selector = term.label_selector.as_ref();
    let matching = term.match_label_keys.as_deref().unwrap_or_default();
    let mismatching = term.mismatch_label_keys.as_deref().unwrap_or_default();
    match_label_keys(matching, selector, path, errors);
    label_keys(
        mismatching,
        selector,
        &path.child("mismatchLabelKeys"),
        errors,
    );
    let mismatching: HashSet<_> = mismatching.iter().collect();
    for (i, key) in matching.iter().enumerate() {
        if mismatching.contains(key) {
            let detail = "exists in both matchLabelKeys and mismatchLabelKeys";
            errors.push(FieldError::invalid(
                &path.child("matchLabelKeys").index(i),
                key,
                detail,
            ));
        }
    }
    let (key, path) = (&term.topology_key, path.child("topologyKey"));
    if key.is_empty() {
        errors.push(FieldError::required(&path, "can not be empty"));
    }
    invalid_each(errors, &path, key, names::qualified_name(key));
}

fn label_keys(
    keys: &[String],
    selector: Option<&LabelSelector>,
    path: &Path,
    errors: &mut ErrorList,
) {
    if selector.is_none() && !keys.is_empty() {
        let detail = "must not be specified when labelSelector is not set";
        return errors.push(FieldError::forbidden(path, detail));
    }
    for (i, key) in keys.iter().enumerate() {
        invalid_each(errors, &path.index(i), key, names::qualified_name(key));
    }
}

/// A pod's keys have been merged into its selector by now, so a key may occur there once.
fn match_label_keys(
    keys: &[String],
    selector: Option<&LabelSelector>,
    path: &Path,
    errors: &mut ErrorList,
) {
    label_keys(keys, selector, &path.child("matchLabelKeys"), errors);
    let Some(selector) = selector else { return };
    let labels = selector.match_labels.iter().flatten().map(|(key, _)| key);
    let expressions = selector.match_expressions.iter().flatten();
    let mut seen = HashSet::new();
    let used = labels.chain(expressions.map(|it| &it.key));
    let repeated: HashSet<_> = used.filter(|key| !seen.insert(*key)).collect();
    let last: HashMap<_, _> = keys.iter().zip(0..).collect();
    for (i, key) in keys.iter().enumerate() {
        if repeated.contains(key) && last.get(key) == Some(&i) {
            let detail = "exists in both matchLabelKeys and labelSelector";
            errors.push(FieldError::invalid(&path.index(i), key, detail));
        }
    }
}

/// Rules of a toleration.
pub fn toleration(toleration: &Toleration, path: &Path, errors: &mut ErrorList) {
    let key = toleration.key.as_deref().unwrap_or("");
    let operator = toleration.operator.as_deref().unwrap_or("");
    let effect = toleration.effect.as_deref().unwrap_or("");
    if !key.is_empty() {
        invalid_each(errors, &path.child("key"), key, names::qualified_name(key));
    }
    if key.is_empty() && operator != "Exists" {
        errors.push(FieldError::invalid(
            &path.child("operator"),
            operator,
            "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
        ));
    }
    if toleration.toleration_seconds.is_some() && effect != "NoExecute" {
        errors.push(FieldError::invalid(
            &path.child("effect"),
            effect,
            "effect must be 'NoExecute' when `tolerationSeconds` is set",
        ));
    }
    let value = toleration.value.as_deref().unwrap_or("");
    match operator {
        "" | "Equal" => {
            let messages = names::label_value(value);
            invalid_each(errors, &path.child("operator"), value, messages);
        }
        "Exists" => {
            if !value.is_empty() {
                errors.push(FieldError::invalid(
                    &path.child("operator"),
                    toleration,
                    "value must be empty when `operator` is 'Exists'",
                ));
            }
        }
        other => errors.push(FieldError::not_supported(
            &path.child("operator"),
            other,
            &["Equal", "Exists"],
        )),
    }
    one_of_or_none(
        errors,
        &path.child("effect"),
        Some(effect),
        &["NoSchedule", "PreferNoSchedule", "NoExecute"],
    );
}

fn spread(constraints: &[TopologySpreadConstraint], path: &Path, errors: &mut ErrorList) {
    let pairs = constraints
        .iter()
        .map(|it| (&it.topology_key, &it.when_unsatisfiable));
    let last: HashMap<_, _> = pairs.zip(0..).collect();
    for (i, constraint) in constraints.iter().enumerate() {
        let path = path.index(i);
        if constraint.max_skew <= 0 {
            errors.push(FieldError::invalid(
                &path.child("maxSkew"),
                constraint.max_skew,
                "must be greater than zero",
            ));
        }
        if constraint.topology_key.is_empty() {
            errors.push(FieldError::required(
                &path.child("topologyKey"),
                "can not be empty",
            ));
        }
        if !matches!(
            constraint.when_unsatisfiable.as_str(),
            "DoNotSchedule" | "ScheduleAnyway"
        ) {
            errors.push(FieldError::not_supported(
                &path.child("whenUnsatisfiable"),
                &constraint.when_unsatisfiable,
                &["DoNotSchedule", "ScheduleAnyway"],
            ));
        }
        if let Some(domains) = constraint.min_domains {
            if domains <= 0 {
                errors.push(FieldError::invalid(
                    &path.child("minDomains"),
                    domains,
                    "must be greater than zero",
                ));
            }
            if constraint.when_unsatisfiable != "DoNotSchedule" {
                errors.push(FieldError::invalid(
                    &path.child("minDomains"),
                    domains,
                    format!(
                        "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}",
                        constraint.when_unsatisfiable
                    ),
                ));
            }
        }
        for (field, policy) in [
            ("nodeAffinityPolicy", &constraint.node_affinity_policy),
            ("nodeTaintsPolicy", &constraint.node_taints_policy),
        ] {
            one_of_if_set(
                errors,
                &path.child(field),
                policy.as_deref(),
                &["Honor", "Ignore"],
            );
        }
        if last.get(&(&constraint.topology_key, &constraint.when_unsatisfiable)) != Some(&i) {
            errors.push(FieldError::duplicate(
                &path.child("{topologyKey, whenUnsatisfiable}"),
                format!(
                    "{{{}, {}}}",
                    constraint.topology_key, constraint.when_unsatisfiable
                ),
            ));
        }
        let keys = constraint.match_label_keys.as_deref().unwrap_or_default();
        match_label_keys(keys, constraint.label_selector.as_ref(), &path, errors);
        if let Some(selector) = &constraint.label_selector {
            meta::label_selector(selector, &path.child("labelSelector"), errors);
        }
    }
}
