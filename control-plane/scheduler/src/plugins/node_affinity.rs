//! Filter and score: node selectors and node affinity.

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::placement::{self, affinity, term};

use super::{Plugin, Rejection};
use crate::cluster::{NodeInfo, PodInfo};

/// Whether the pod's node selector and required affinity allow the node.
pub(crate) fn allows(pod: &Pod, name: &str, node: &NodeInfo) -> bool {
    placement::allows(pod, name, node.labels())
}

pub(crate) fn filter(pod: &PodInfo, name: &str, node: &NodeInfo) -> Option<Rejection> {
    (!allows(&pod.pod, name, node)).then(|| {
        Rejection::new(
            Plugin::NodeAffinity,
            "node(s) didn't match Pod's node affinity/selector",
            false,
        )
    })
}

/// The weights of the preferred terms that match; more is better.
pub(crate) fn score(pod: &PodInfo, name: &str, node: &NodeInfo) -> i64 {
    affinity(&pod.pod)
        .and_then(|affinity| {
            affinity
                .preferred_during_scheduling_ignored_during_execution
                .as_ref()
        })
        .into_iter()
        .flatten()
        .filter(|preferred| {
            let wanted = &preferred.preference;
            // Unlike a required one, an empty preferred term matches every node.
            (wanted.match_expressions.is_none() && wanted.match_fields.is_none())
                || term(wanted, name, node.labels())
        })
        .map(|preferred| i64::from(preferred.weight))
        .sum()
}
