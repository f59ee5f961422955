//! PodTopologySpread: the pod's constraints or, if it has none, the default ones, which spread the
//! pods of a controller or Service over nodes and zones.

use std::sync::Arc;

use k8s_openapi::api::core::v1::TopologySpreadConstraint;

use super::{MAX_SCORE, Unfit, add_scores};
use crate::cluster::{Cluster, Counter, NodeId, Reading};
use crate::pod::{Constraint, PodInfo};

const WEIGHT: i64 = 2;
/// Topology keys and their `maxSkew`.
const DEFAULTS: [(&str, i32); 2] = [
    ("kubernetes.io/hostname", 3),
    ("topology.kubernetes.io/zone", 5),
];
/// The raw score of a node that lacks a topology key.
const IGNORED: i64 = -1;

#[derive(Debug)]
struct Required {
    counter: Counter,
    domains: i32,
    has_min_domains: bool,
    /// `maxSkew`, less the pod itself if the selector matches it.
    slack: i32,
}

/// The counters of the `DoNotSchedule` constraints.
#[derive(Debug)]
pub(crate) struct Prepared(Vec<Required>);

/// The pod's `DoNotSchedule` constraints.
pub(crate) fn required(pod: &PodInfo) -> impl Iterator<Item = &Constraint> {
    pod.constraints
        .iter()
        .filter(|constraint| constraint.required)
}

pub(crate) fn prepare(cluster: &mut Cluster, pod: &Arc<PodInfo>) -> Prepared {
    let keys: Vec<&str> = required(pod).map(|it| it.topology_key.as_str()).collect();
    let prepared = required(pod).map(|constraint| {
        let (counter, domains) = cluster.spread(pod, constraint, &keys);
        let itself = constraint.pods.matches(pod, cluster.namespaces());
        Required {
            counter,
            domains,
            has_min_domains: domains >= constraint.min_domains,
            slack: constraint.max_skew.saturating_sub(itself.into()),
        }
    });
    Prepared(prepared.collect())
}

/// The current counts, each with the highest that admits the pod.
pub(crate) struct Filter<'a>(Vec<(Reading<'a>, i32)>);

impl Prepared {
    pub(crate) fn read<'a>(&self, cluster: &'a Cluster) -> Filter<'a> {
        let limits = self.0.iter().map(|required| {
            let reading = cluster.read(required.counter);
            let least = if required.has_min_domains {
                reading.counts.minimum(required.domains)
            } else {
                0
            };
            (reading, least.saturating_add(required.slack))
        });
        Filter(limits.collect())
    }

    /// The topology key of the constraint for which the filter rejects a node.
    pub(crate) fn violated_key<'a>(
        &self,
        cluster: &Cluster,
        pod: &'a PodInfo,
        node: NodeId,
    ) -> Option<&'a str> {
        let Filter(limits) = self.read(cluster);
        let index = (limits.iter())
            .position(|(reading, limit)| violation(reading, *limit, node).is_some())?;
        Some(&required(pod).nth(index)?.topology_key)
    }
}

impl Filter<'_> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn check(&self, node: NodeId) -> Option<Unfit> {
        (self.0.iter()).find_map(|(reading, limit)| violation(reading, *limit, node))
    }
}

#[inline]
fn violation(reading: &Reading<'_>, limit: i32, node: NodeId) -> Option<Unfit> {
    if !reading.has_key(node) {
        return Some(Unfit::SpreadLabel);
    }
    (reading.at(node) > limit).then_some(Unfit::Spread)
}

/// The pod's `ScheduleAnyway` constraints, or the default ones.
pub(crate) fn preferred(cluster: &Cluster, pod: &PodInfo) -> Vec<Constraint> {
    if !pod.constraints.is_empty() {
        let own = pod.constraints.iter().filter(|it| !it.required);
        return own.cloned().collect();
    }
    let Some(selector) = cluster.workloads.siblings(pod) else {
        return Vec::new();
    };
    let constraint = TopologySpreadConstraint {
        label_selector: Some(selector),
        ..TopologySpreadConstraint::default()
    };
    let constraint = Constraint::new(&constraint, &pod.pod);
    let defaults = DEFAULTS.map(|(key, max_skew)| Constraint {
        topology_key: key.to_owned(),
        max_skew,
        ..constraint.clone()
    });
    defaults.into()
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "rounds a small positive number"
)]
pub(crate) fn score(
    cluster: &mut Cluster,
    pod: &Arc<PodInfo>,
    nodes: &[NodeId],
    totals: &mut [i64],
) {
    let constraints = preferred(cluster, pod);
    if constraints.is_empty() {
        return;
    }
    // A node that lacks a key of the pod's own constraints is ignored. The default ones use the
    // keys that it has.
    let keys: Vec<&str> = (constraints.iter())
        .filter(|_| !pod.constraints.is_empty())
        .map(|it| it.topology_key.as_str())
        .collect();
    let counters: Vec<Counter> = (constraints.iter())
        .map(|constraint| cluster.spread(pod, constraint, &keys).0)
        .collect();
    let readings: Vec<Reading<'_>> = counters.iter().map(|it| cluster.read(*it)).collect();
    let mut raw = vec![0; nodes.len()];
    for reading in readings.iter().take(keys.len()) {
        for (raw, node) in raw.iter_mut().zip(nodes) {
            if !reading.has_key(*node) {
                *raw = IGNORED;
            }
        }
    }
    let mut sums = vec![0.0_f64; nodes.len()];
    for (constraint, reading) in constraints.iter().zip(&readings) {
        // The last entry stands for the nodes without the key.
        let without = reading.domains.len();
        if without == 0 {
            continue;
        }
        let of_node = reading.domains.of_node.as_slice();
        let mut seen = vec![false; without + 1];
        for (_, node) in raw.iter().zip(nodes).filter(|(raw, _)| **raw != IGNORED) {
            seen[of_node[*node].min(without)] = true;
        }
        let domains: u32 = seen.into_iter().map(u32::from).sum();
        let weight = f64::from(domains + 2).ln();
        let tolerance = f64::from(constraint.max_skew) - 1.0;
        let mut by_domain =
            (reading.counts).map(without + 1, |count| f64::from(count) * weight + tolerance);
        by_domain[without] = 0.0;
        for (sum, node) in sums.iter_mut().zip(nodes) {
            *sum += by_domain[of_node[*node].min(without)];
        }
    }
    let (mut least, mut most) = (i64::MAX, 0);
    for (raw, sum) in raw.iter_mut().zip(sums).filter(|(raw, _)| **raw != IGNORED) {
        *raw = (sum + 0.5) as i64;
        (least, most) = (least.min(*raw), most.max(*raw));
    }
    add_scores(totals, &raw, |raw| match (raw, most) {
        (IGNORED, _) => 0,
        (_, 0) => WEIGHT * MAX_SCORE,
        _ => WEIGHT * (MAX_SCORE * (most + least - raw) / most),
    });
}
