//! Filter and score: a pod goes to a tainted node only if it tolerates the taints, and rather not
//! where a taint says so softly.

use k8s_openapi::api::core::v1::{Pod, Taint};
pub(crate) use pintle_kube_types::placement::tolerates;

use super::{Plugin, Rejection};
use crate::cluster::{NodeInfo, PodInfo};

/// The first taint that keeps the pod away.
pub(crate) fn untolerated<'a>(pod: &Pod, node: &'a NodeInfo) -> Option<&'a Taint> {
    node.node
        .as_ref()?
        .spec
        .as_ref()?
        .taints
        .iter()
        .flatten()
        .filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
        .find(|taint| !tolerates(pod, taint))
}

pub(crate) fn filter(pod: &PodInfo, node: &NodeInfo) -> Option<Rejection> {
    let taint = untolerated(&pod.pod, node)?;
    let value = taint.value.as_deref().unwrap_or_default();
    Some(Rejection::new(
        Plugin::TaintToleration,
        format!("node(s) had untolerated taint {{{}: {value}}}", taint.key),
        false,
    ))
}

/// How many soft taints the pod does not tolerate; fewer is better.
pub(crate) fn score(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let count = node
        .node
        .iter()
        .filter_map(|node| node.spec.as_ref())
        .flat_map(|spec| spec.taints.iter().flatten())
        .filter(|taint| taint.effect == "PreferNoSchedule" && !tolerates(&pod.pod, taint))
        .count();
    i64::try_from(count).unwrap_or(i64::MAX)
}
