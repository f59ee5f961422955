//! DefaultPreemption: finds the node where evicting the least important pods makes room. It only
//! does dry runs; the caller evicts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use foldhash::HashMap;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pintle_kube_types::LabelSelector;
use pintle_kube_types::access::prelude::*;
use pintle_reason as reason;

use crate::cluster::{Cluster, NodeId};
use crate::core::{self, Prepared, Reasons};
use crate::plugins::{Causes, Unfit};
use crate::pod::{PodInfo, parse_selector};

/// The search ends after this many candidates, or a tenth of the nodes if that is more, provided
/// that one of them violates no budget.
const MIN_CANDIDATES: usize = 100;
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";
const NO_VICTIMS: &str = "No preemption victims found for incoming pod";

/// The reason of a victim's `DisruptionTarget` condition.
pub(crate) const REASON: &str = "PreemptionByScheduler";

#[derive(Debug)]
struct Budget {
    selector: LabelSelector,
    allowed: i32,
    /// Pods whose eviction `allowed` accounts for already.
    disrupted: BTreeSet<String>,
}

/// PodDisruptionBudgets by namespace and name.
#[derive(Debug, Default)]
pub(crate) struct Budgets(HashMap<String, BTreeMap<String, Budget>>);

impl Budgets {
    pub(crate) fn set(&mut self, object: &PodDisruptionBudget, exists: bool) {
        let namespace = object.namespace().to_owned();
        let name = object.name().to_owned();
        let budgets = self.0.entry(namespace.clone()).or_default();
        let selector = parse_selector(object.spec.as_ref().and_then(|it| it.selector.as_ref()));
        let status = object.status.as_ref();
        if exists {
            let disrupted = status.and_then(|it| it.disrupted_pods.as_ref());
            let budget = Budget {
                selector,
                allowed: status.and_then(|it| it.disruptions_allowed).unwrap_or(0),
                disrupted: (disrupted.into_iter().flat_map(BTreeMap::keys).cloned()).collect(),
            };
            budgets.insert(name, budget);
        } else {
            budgets.remove(&name);
            if budgets.is_empty() {
                self.0.remove(&namespace);
            }
        }
    }

    /// Whether evicting each of `pods`, in order, exceeds a budget.
    fn violations(&self, pods: &[Arc<PodInfo>]) -> Vec<bool> {
        let mut left: HashMap<(&str, &str), i32> = HashMap::default();
        let mut violations = vec![false; pods.len()];
        for (pod, violates) in pods.iter().zip(&mut violations) {
            for (name, budget) in self.0.get(pod.namespace()).into_iter().flatten() {
                if budget.selector.matches_labels(pod.labels())
                    && !budget.disrupted.contains(pod.name())
                {
                    let key = (pod.namespace(), name.as_str());
                    let left = left.entry(key).or_insert(budget.allowed);
                    *left = left.saturating_sub(1);
                    *violates |= *left < 0;
                }
            }
        }
        violations
    }
}

/// A node and the pods that must leave it.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    /// The most important first.
    pub(crate) victims: Vec<Arc<PodInfo>>,
    /// How many of them exceed a disruption budget.
    pub(crate) violations: usize,
}

/// A pod that has not started is the youngest.
fn start_time(pod: &PodInfo) -> i64 {
    let time = (pod.pod.status.as_ref()).and_then(|status| status.start_time.as_ref());
    time.map_or(i64::MAX, |time| time.0.as_second())
}

/// Higher priority first, then the longer running.
fn sort_by_importance(pods: &mut [Arc<PodInfo>]) {
    let key = |pod: &PodInfo| (Reverse(pod.priority), start_time(pod));
    pods.sort_by(|a, b| key(a).cmp(&key(b)).then_with(|| a.uid().cmp(b.uid())));
}

impl Candidate {
    /// Kubernetes' order: fewest violations, lowest top priority, lowest sum of priorities, fewest
    /// victims, latest start.
    fn cost(&self) -> impl Ord + use<> {
        let top = self.victims.first();
        let shifted = |pod: &Arc<PodInfo>| i64::from(pod.priority) - i64::from(i32::MIN);
        (
            self.violations,
            top.map(|pod| pod.priority),
            self.victims.iter().map(shifted).sum::<i64>(),
            self.victims.len(),
            Reverse(top.map(|pod| start_time(pod))),
        )
    }
}

/// Removes all of `pods`, then puts back as many as possible: first those that a budget protects,
/// and the more important before the less.
fn dry_run(
    cluster: &mut Cluster,
    prepared: &Prepared,
    node: NodeId,
    mut pods: Vec<Arc<PodInfo>>,
) -> Result<Candidate, Unfit> {
    for pod in &pods {
        cluster.count(pod, node, -1);
    }
    if let Some(unfit) = core::check_occupancy(cluster, prepared, node) {
        for pod in &pods {
            cluster.count(pod, node, 1);
        }
        return Err(unfit);
    }
    sort_by_importance(&mut pods);
    let violations = cluster.budgets.violations(&pods);
    let mut order: Vec<_> = pods.into_iter().zip(violations).collect();
    // Pods that are leaving anyway are the cheapest victims.
    order.sort_by_cached_key(|(pod, violates)| (cluster.is_leaving(pod.uid()), !violates));
    let (mut victims, mut violations, mut undecided) = (Vec::new(), 0, None);
    for (pod, violates) in order {
        cluster.count(&pod, node, 1);
        if let Some(unfit) = core::check_occupancy(cluster, prepared, node) {
            // A plugin at its work limit has not shown that the pod is in the way.
            if matches!(unfit, Unfit::Plugin { .. }) && !unfit.is_resolvable() {
                undecided = Some(unfit);
            }
            cluster.count(&pod, node, -1);
            violations += usize::from(violates && !cluster.is_leaving(pod.uid()));
            victims.push(pod);
        }
    }
    for pod in &victims {
        cluster.count(pod, node, 1);
    }
    if let Some(unfit) = undecided {
        return Err(unfit);
    }
    sort_by_importance(&mut victims);
    Ok(Candidate {
        node,
        victims,
        violations,
    })
}

/// Why no node is a candidate.
#[derive(Debug)]
pub(crate) struct NoCandidate {
    pub(crate) message: String,
    pub(crate) causes: Causes,
}

/// The explanation when no node was rejected for a reason that evictions could remove.
pub(crate) fn not_helpful(cluster: &Cluster) -> String {
    let nodes = cluster.node_count();
    reason::NO_NODES.with([&nodes, &format!("{nodes} {NOT_HELPFUL}.")])
}

/// The best candidate; without victims if the pod fits as it is, or once the devices of ended pods are
/// released. `may_evict` is `None` if it would accept no pod. `offset` picks where the search begins.
pub(crate) fn find(
    cluster: &mut Cluster,
    prepared: &Prepared,
    may_evict: Option<&dyn Fn(&PodInfo) -> bool>,
    offset: u64,
) -> Result<Candidate, NoCandidate> {
    // A preemptor keeps its nomination between the end of its victims and the release of their devices.
    let is_nominated = cluster.nomination(prepared.pod.uid()).is_some();
    let before = cluster.set_foresight(may_evict.is_some() || is_nominated);
    let found = search(cluster, prepared, may_evict, offset);
    cluster.set_foresight(before);
    found
}

fn search(
    cluster: &mut Cluster,
    prepared: &Prepared,
    may_evict: Option<&dyn Fn(&PodInfo) -> bool>,
    offset: u64,
) -> Result<Candidate, NoCandidate> {
    let mut nodes = core::verdicts(cluster, prepared);
    let nominated = cluster.nomination(prepared.pod.uid());
    let fitting = nodes.iter().filter(|(_, unfit)| unfit.is_none());
    if let Some((node, _)) = fitting.min_by_key(|(node, _)| Some(*node) != nominated) {
        return Ok(Candidate {
            node: *node,
            victims: Vec::new(),
            violations: 0,
        });
    }
    nodes.retain(|(_, unfit)| unfit.is_some_and(Unfit::is_resolvable));
    let start = core::pick(offset, nodes.len().max(1));
    nodes.rotate_left(start);
    let enough = MIN_CANDIDATES.max(nodes.len() / 10);
    let mut reasons = Reasons::default();
    let mut best: Option<Candidate> = None;
    let (mut candidates, mut examined) = (0, 0);
    for (node, _) in &nodes {
        let Some(may_evict) = may_evict else { break };
        let pods = cluster.pods_on(*node).filter(|pod| may_evict(pod));
        let pods: Vec<_> = pods.cloned().collect();
        if pods.is_empty() {
            continue;
        }
        examined += 1;
        match dry_run(cluster, prepared, *node, pods) {
            Err(unfit) => reasons.extend(Some(unfit)),
            Ok(candidate) => {
                candidates += 1;
                if best.as_ref().is_none_or(|it| candidate.cost() < it.cost()) {
                    best = Some(candidate);
                }
            }
        }
        if candidates >= enough && best.as_ref().is_some_and(|it| it.violations == 0) {
            break;
        }
    }
    best.ok_or_else(|| {
        let total = cluster.node_count();
        let others = [
            (NO_VICTIMS, nodes.len() - examined),
            (NOT_HELPFUL, total - nodes.len()),
        ];
        let text = reasons.describe(prepared, &others);
        NoCandidate {
            message: reason::NO_NODES.with([&total, &text]) + ".",
            causes: reasons.causes,
        }
    })
}

fn was_preempted(pod: &PodInfo) -> bool {
    pod.is_terminating() && pod.pod.is_preempted()
}

/// Why the pod may not preempt now.
pub(crate) fn ineligible(cluster: &mut Cluster, prepared: &Prepared) -> Option<&'static str> {
    let pod = &prepared.pod;
    if !pod.may_preempt() {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    let node = cluster.nomination(pod.uid())?;
    let is_victim = |other: &Arc<PodInfo>| {
        other.priority < pod.priority && (cluster.is_evicting(other.uid()) || was_preempted(other))
    };
    let waiting = cluster.pods_on(node).any(is_victim);
    (waiting && core::check(cluster, prepared, node).is_none_or(Unfit::is_resolvable))
        .then_some("not eligible due to a terminating pod on the nominated node.")
}
