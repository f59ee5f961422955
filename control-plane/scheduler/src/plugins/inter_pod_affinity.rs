//! InterPodAffinity: the pod's own affinity and anti-affinity terms, and those of existing pods that
//! select it.

use super::{MAX_SCORE, Unfit, add_scores};
use crate::cluster::{Cluster, Counter, NodeId, Reading};
use crate::pod::{Effect, PodInfo, Term};

const WEIGHT: i64 = 2;
/// What an existing pod's required affinity term adds: Kubernetes' `hardPodAffinityWeight`.
const REQUIRED_AFFINITY: i32 = 1;

/// The counters of the required terms.
#[derive(Debug)]
pub(crate) struct Prepared {
    affinity: Vec<Counter>,
    /// The pod matches its own affinity terms, so it may be the first of its group.
    matches_itself: bool,
    forbidden: Vec<(Counter, Unfit)>,
}

/// The pod's own terms that have this effect.
pub(crate) fn terms(pod: &PodInfo, effect: Effect) -> impl Iterator<Item = &Term> {
    pod.terms.iter().filter(move |term| term.effect == effect)
}

pub(crate) fn prepare(cluster: &mut Cluster, pod: &PodInfo) -> Prepared {
    // One pod must match all affinity terms.
    let all: Vec<_> = terms(pod, Effect::Affinity)
        .map(|it| it.pods.clone())
        .collect();
    let affinity = terms(pod, Effect::Affinity)
        .map(|term| cluster.tally(all.clone(), &term.topology_key))
        .collect();
    let mut forbidden: Vec<_> = terms(pod, Effect::AntiAffinity)
        .map(|term| cluster.tally(vec![term.pods.clone()], &term.topology_key))
        .map(|counter| (counter, Unfit::AntiAffinity))
        .collect();
    forbidden
        .extend(repelling(cluster, pod).map(|(_, counter)| (counter, Unfit::ExistingAntiAffinity)));
    Prepared {
        affinity,
        matches_itself: all.iter().all(|it| it.matches(pod, cluster.namespaces())),
        forbidden,
    }
}

/// The anti-affinity terms of other pods that select `pod`.
fn repelling<'a>(
    cluster: &'a Cluster,
    pod: &'a PodInfo,
) -> impl Iterator<Item = (&'a Term, Counter)> {
    (cluster.holders(pod)).filter(|(term, _)| term.effect == Effect::AntiAffinity)
}

/// [`Prepared`] with the current counts.
pub(crate) struct Filter<'a> {
    affinity: Vec<Reading<'a>>,
    is_first: bool,
    forbidden: Vec<(Reading<'a>, Unfit)>,
}

impl Prepared {
    pub(crate) fn read<'a>(&self, cluster: &'a Cluster) -> Filter<'a> {
        let affinity: Vec<_> = self.affinity.iter().map(|it| cluster.read(*it)).collect();
        Filter {
            is_first: self.matches_itself && affinity.iter().all(|it| it.counts.occupied() == 0),
            affinity,
            forbidden: (self.forbidden.iter())
                .map(|(counter, unfit)| (cluster.read(*counter), *unfit))
                .filter(|(reading, _)| reading.counts.occupied() > 0)
                .collect(),
        }
    }

    /// The topology key of the term for which the filter rejects a node.
    pub(crate) fn violated_key<'a>(
        &self,
        cluster: &'a Cluster,
        pod: &'a PodInfo,
        node: NodeId,
    ) -> Option<&'a str> {
        let filter = self.read(cluster);
        let mut readings = filter.affinity.iter();
        if let Some(index) = readings.position(|reading| !filter.holds(reading, node)) {
            return Some(&terms(pod, Effect::Affinity).nth(index)?.topology_key);
        }
        let mut counters = self.forbidden.iter();
        let index = counters.position(|(counter, _)| cluster.read(*counter).at(node) > 0)?;
        let others = repelling(cluster, pod).map(|(term, _)| term);
        let mut all = terms(pod, Effect::AntiAffinity).chain(others);
        Some(&all.nth(index)?.topology_key)
    }
}

impl Filter<'_> {
    pub(crate) fn is_empty(&self) -> bool {
        self.affinity.is_empty() && self.forbidden.is_empty()
    }

    /// Whether a node meets one of the affinity terms.
    #[inline]
    fn holds(&self, term: &Reading<'_>, node: NodeId) -> bool {
        term.at(node) > 0 || (self.is_first && term.has_key(node))
    }

    #[inline]
    pub(crate) fn check(&self, node: NodeId) -> Option<Unfit> {
        if !self.affinity.iter().all(|term| self.holds(term, node)) {
            return Some(Unfit::Affinity);
        }
        let violated = self.forbidden.iter().find(|(it, _)| it.at(node) > 0);
        violated.map(|(_, unfit)| *unfit)
    }
}

pub(crate) fn score(cluster: &mut Cluster, pod: &PodInfo, nodes: &[NodeId], totals: &mut [i64]) {
    let mut weighted = Vec::new();
    for term in &*pod.terms {
        if let Effect::Preference(weight) = term.effect {
            let counter = cluster.tally(vec![term.pods.clone()], &term.topology_key);
            weighted.push((counter, weight));
        }
    }
    for (term, counter) in cluster.holders(pod) {
        match term.effect {
            Effect::Affinity => weighted.push((counter, REQUIRED_AFFINITY)),
            Effect::Preference(weight) => weighted.push((counter, weight)),
            Effect::AntiAffinity => {}
        }
    }
    let mut raw = Vec::new();
    for (counter, weight) in weighted {
        let reading = cluster.read(counter);
        if reading.counts.occupied() > 0 {
            raw.resize(nodes.len(), 0_i64);
            for (sum, node) in raw.iter_mut().zip(nodes) {
                *sum += i64::from(weight) * i64::from(reading.at(*node));
            }
        }
    }
    let least = raw.iter().copied().min().unwrap_or(0);
    let range = raw.iter().copied().max().unwrap_or(0) - least;
    if range > 0 {
        add_scores(totals, &raw, |raw| {
            WEIGHT * (MAX_SCORE * (raw - least) / range)
        });
    }
}
