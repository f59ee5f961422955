//! Topology keys that no node has as a label.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_rest::Resource;
use pintle_scheduler::{PodView, TopologyRule, required_labels};

use super::inquiry::{Inquiry, Need};
use super::pod::fix;
use super::{Cause, Code};

const CHANGE: &str = "Label the nodes, or correct the topologyKey";
const SPREAD: &str = "topologySpreadConstraints";
const AFFINITY: &str = "podAffinity";
const ANTI_AFFINITY: &str = "podAntiAffinity";

/// A topology key, and the field of the pod that has it.
struct Key {
    field: &'static str,
    label: String,
}

/// All topology keys of a pod, those of its preferences included.
fn keys(pod: &Pod) -> Vec<Key> {
    let spec = pod.spec.or_zero();
    let key = |field, label: &String| Key {
        field,
        label: label.clone(),
    };
    let constraints = spec.topology_spread_constraints.or_zero().iter();
    let mut keys: Vec<Key> = constraints
        .map(|constraint| key(SPREAD, &constraint.topology_key))
        .collect();
    let affinity = spec.affinity.or_zero();
    let near = affinity.pod_affinity.as_ref().map(|rules| {
        let required = &rules.required_during_scheduling_ignored_during_execution;
        let preferred = &rules.preferred_during_scheduling_ignored_during_execution;
        (AFFINITY, required, preferred)
    });
    let far = affinity.pod_anti_affinity.as_ref().map(|rules| {
        let required = &rules.required_during_scheduling_ignored_during_execution;
        let preferred = &rules.preferred_during_scheduling_ignored_during_execution;
        (ANTI_AFFINITY, required, preferred)
    });
    for (field, required, preferred) in near.into_iter().chain(far) {
        let preferred = preferred
            .or_zero()
            .iter()
            .map(|weighted| &weighted.pod_affinity_term);
        let terms = required.or_zero().iter().chain(preferred);
        keys.extend(terms.map(|term| key(field, &term.topology_key)));
    }
    keys
}

/// A fact for each of these keys that no node has.
async fn unknown(inquiry: &mut Inquiry<'_>, keys: Vec<Key>) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for Key { field, label } in keys {
        // Every node has this one.
        if label == "kubernetes.io/hostname" {
            continue;
        }
        let path = Resource::NODE.collection("");
        let nodes = inquiry.list(&Resource::NODE, &path, Need::Detail).await;
        if nodes.is_some_and(|nodes| nodes.iter().all(|node| node.label(&label).is_none())) {
            facts.insert(format!(
                "no node has the label {label}, which is a topologyKey of its {field}"
            ));
        }
    }
    facts
}

/// Adds the keys that keep a pod from being scheduled.
pub(super) async fn refine(
    inquiry: &mut Inquiry<'_>,
    pod: &Pod,
    view: &PodView,
    cause: Cause,
) -> Cause {
    let required = required_labels(view).into_iter().map(|(rule, label)| {
        let field = if rule == TopologyRule::Affinity {
            AFFINITY
        } else {
            SPREAD
        };
        Key { field, label }
    });
    let facts = unknown(inquiry, required.collect()).await;
    if facts.is_empty() {
        return cause;
    }
    fix(cause.facts(facts), pod, CHANGE)
}

/// The notes for a pod that runs nonetheless.
pub(super) async fn of_running(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Vec<Cause> {
    let facts = unknown(inquiry, keys(pod)).await.into_iter();
    facts
        .map(|fact| fix(Cause::note(Code::NoEffect, fact), pod, CHANGE))
        .collect()
}
