//! Topology keys that no node has as a label.

use std::collections::BTreeMap;

use pintle_kube_types::lookup::text;
use pintle_rest::Resource;

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::pod::fix;
use super::referent::values;
use super::{Cause, Code};

const CHANGE: &str = "Label the nodes, or correct the topologyKey";

/// A fact for each such key of the pod, with whether it rules out every node.
async fn unknown_keys(inquiry: &mut Inquiry<'_>, pod: &Document) -> BTreeMap<String, bool> {
    const SPREAD: &str = "topologySpreadConstraints";
    let mut terms = Vec::new();
    for term in values(&pod["spec"], SPREAD) {
        terms.push((SPREAD, term, term["whenUnsatisfiable"] == "DoNotSchedule"));
    }
    for field in ["podAffinity", "podAntiAffinity"] {
        let rules = &pod["spec"]["affinity"][field];
        for term in values(rules, "requiredDuringSchedulingIgnoredDuringExecution") {
            terms.push((field, term, field == "podAffinity"));
        }
        for term in values(
            rules,
            "preferredDuringSchedulingIgnoredDuringExecution.podAffinityTerm",
        ) {
            terms.push((field, term, false));
        }
    }
    // Every node has this one.
    terms.retain(|it| it.1["topologyKey"] != "kubernetes.io/hostname");
    let mut facts = BTreeMap::new();
    for (field, term, is_required) in terms {
        let (key, path) = (text(&term["topologyKey"]), Resource::NODE.collection(""));
        let nodes = inquiry.list(&Resource::NODE, &path, Need::Detail).await;
        if nodes.is_some_and(|all| all.iter().all(|it| !it.meta.labels.contains_key(key))) {
            let fact =
                format!("no node has the label {key}, which is a topologyKey of its {field}");
            *facts.entry(fact).or_insert(false) |= is_required;
        }
    }
    facts
}

/// Adds the keys that keep a pod from being scheduled.
pub(super) async fn refine(inquiry: &mut Inquiry<'_>, pod: &Document, cause: Cause) -> Cause {
    let mut facts = unknown_keys(inquiry, pod).await;
    facts.retain(|_, is_required| *is_required);
    if facts.is_empty() {
        return cause;
    }
    fix(cause.facts(facts.into_keys()), pod, CHANGE)
}

/// The notes for a pod that runs nonetheless.
pub(super) async fn of_running(inquiry: &mut Inquiry<'_>, pod: &Document) -> Vec<Cause> {
    let facts = unknown_keys(inquiry, pod).await.into_keys();
    facts
        .map(|it| fix(Cause::note(Code::NoEffect, it), pod, CHANGE))
        .collect()
}
