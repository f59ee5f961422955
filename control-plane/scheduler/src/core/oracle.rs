//! A naive scheduler that recounts everything for every node, and the property test that compares
//! the incremental one with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_kube_types::placement;
use proptest::prelude::*;

use crate::Scoring;
use crate::cluster::{Cluster, NodeInfo};
use crate::plugins::{Unfit, node_resources, node_rules, pod_topology_spread};
use crate::pod::{Constraint, Effect, Namespaces, PodInfo, Term};
use crate::resources::Resources;
use crate::test_objects::view;
use crate::test_random::{Dice, NAMESPACES, NODES};

type Placed = (Arc<PodInfo>, String);

/// The objects of a cluster, and nothing derived from them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Naive {
    pub(crate) nodes: BTreeMap<String, Arc<Node>>,
    pub(crate) namespaces: Namespaces,
    /// By uid.
    pub(crate) pods: BTreeMap<String, Placed>,
    pub(crate) nominated: BTreeMap<String, Placed>,
}

fn count(items: impl Iterator) -> i32 {
    i32::try_from(items.count()).unwrap()
}

impl Naive {
    fn info(&self, name: &str) -> NodeInfo {
        let node = &self.nodes[name];
        let allocatable = node.status.as_ref().unwrap().allocatable.as_ref();
        let mut info = NodeInfo::default();
        name.clone_into(&mut info.name);
        info.node = Some(Arc::clone(node));
        info.allocatable = Resources::from_list(allocatable);
        info.max_pods = Resources::pods_of(allocatable);
        for (pod, _) in self.pods.values().filter(|(_, node)| node == name) {
            info.requested.add(&pod.requests);
            info.weight = (info.weight.0 + pod.weight.0, info.weight.1 + pod.weight.1);
            info.pod_count += 1;
            info.ports.extend(pod.ports.iter().cloned());
        }
        info
    }

    fn label(&self, node: &str, key: &str) -> Option<&String> {
        self.nodes.get(node)?.metadata.labels.as_ref()?.get(key)
    }

    /// The pods in the same domain as `node`.
    fn neighbours(&self, node: &str, key: &str) -> Vec<&PodInfo> {
        let domain = self.label(node, key);
        (self.pods.values())
            .filter(|(_, other)| domain.is_some() && self.label(other, key) == domain)
            .map(|(pod, _)| &**pod)
            .collect()
    }

    fn selects(&self, term: &Term, pod: &PodInfo) -> bool {
        term.pods.matches(pod, &self.namespaces)
    }

    /// The terms of the pods around `node` that select `pod`.
    fn effects_on(&self, pod: &PodInfo, node: &str) -> Vec<Effect> {
        let mut effects = Vec::new();
        for (other, at) in self.pods.values() {
            for term in other.terms.iter().filter(|term| self.selects(term, pod)) {
                let domain = self.label(node, &term.topology_key);
                if domain.is_some() && domain == self.label(at, &term.topology_key) {
                    effects.push(term.effect);
                }
            }
        }
        effects
    }

    fn spread(&self, pod: &PodInfo, it: &Constraint, keys: &[&str]) -> BTreeMap<&String, i32> {
        let mut counts = BTreeMap::new();
        for (name, node) in &self.nodes {
            if let Some(domain) = self.label(name, &it.topology_key)
                && keys.iter().all(|key| self.label(name, key).is_some())
                && (!it.honor_affinity
                    || placement::allows(&pod.pod, name, node.metadata.labels.as_ref()))
                && (!it.honor_taints || node_rules::tolerates_taints(pod, &self.info(name)))
            {
                *counts.entry(domain).or_default() +=
                    count(self.pods.values().filter(|(other, at)| {
                        at == name
                            && !other.is_terminating()
                            && it.pods.matches(other, &self.namespaces)
                    }));
            }
        }
        counts
    }

    fn check_pods(&self, pod: &PodInfo, node: &str) -> Option<Unfit> {
        if let Some(unfit) =
            node_resources::filter(pod, &self.info(node), &foldhash::HashSet::default())
        {
            return Some(unfit);
        }
        let required = || pod.constraints.iter().filter(|it| it.required);
        let keys: Vec<&str> = required().map(|it| it.topology_key.as_str()).collect();
        for constraint in required() {
            let Some(domain) = self.label(node, &constraint.topology_key) else {
                return Some(Unfit::SpreadLabel);
            };
            let counts = self.spread(pod, constraint, &keys);
            let enough = count(counts.iter()) >= constraint.min_domains;
            let least = counts.values().min().filter(|_| enough).unwrap_or(&0);
            let itself = i32::from(constraint.pods.matches(pod, &self.namespaces));
            if counts.get(domain).unwrap_or(&0) + itself - least > constraint.max_skew {
                return Some(Unfit::Spread);
            }
        }
        let with = |effect| pod.terms.iter().filter(move |it| it.effect == effect);
        let all = |other: &PodInfo| with(Effect::Affinity).all(|it| self.selects(it, other));
        let near = |node: &str, term: &Term| {
            (self.neighbours(node, &term.topology_key).into_iter()).any(all)
        };
        let first = all(pod)
            && !(self.nodes.keys()).any(|node| with(Effect::Affinity).any(|it| near(node, it)));
        if with(Effect::Affinity).any(|it| self.label(node, &it.topology_key).is_none())
            || !(first || with(Effect::Affinity).all(|it| near(node, it)))
        {
            return Some(Unfit::Affinity);
        }
        for term in with(Effect::AntiAffinity) {
            let neighbours = self.neighbours(node, &term.topology_key);
            if neighbours.iter().any(|other| self.selects(term, other)) {
                return Some(Unfit::AntiAffinity);
            }
        }
        (self.effects_on(pod, node).contains(&Effect::AntiAffinity))
            .then_some(Unfit::ExistingAntiAffinity)
    }

    pub(crate) fn check(&self, pod: &PodInfo, node: &str) -> Option<Unfit> {
        if node_rules::only_node(&pod.pod).is_some_and(|only| only != node) {
            return Some(Unfit::NotNamed);
        }
        node_rules::filter(pod, &self.info(node))
            .or_else(|| self.check_pods(pod, node))
            .or_else(|| {
                let mut later = self.clone();
                later
                    .pods
                    .extend(self.nominated.clone().into_iter().filter(|(uid, it)| {
                        uid != pod.uid() && it.1 == node && it.0.priority >= pod.priority
                    }));
                later.check_pods(pod, node)
            })
    }

    fn affinity_score(&self, pod: &PodInfo, node: &str) -> i64 {
        let mut sum = 0;
        for term in &*pod.terms {
            if let Effect::Preference(weight) = term.effect {
                let neighbours = self.neighbours(node, &term.topology_key).into_iter();
                sum += weight * count(neighbours.filter(|other| self.selects(term, other)));
            }
        }
        for effect in self.effects_on(pod, node) {
            sum += match effect {
                Effect::Affinity => 1,
                Effect::AntiAffinity => 0,
                Effect::Preference(weight) => weight,
            };
        }
        sum.into()
    }

    #[expect(clippy::cast_possible_truncation, reason = "small numbers")]
    fn spread_scores(&self, pod: &PodInfo, soft: &[Constraint], nodes: &[&str]) -> Vec<i64> {
        let own = soft.iter().filter(|_| !pod.constraints.is_empty());
        let keys: Vec<&str> = own.map(|it| it.topology_key.as_str()).collect();
        let complete = |node: &str| keys.iter().all(|key| self.label(node, key).is_some());
        let raw = |node: &str| {
            let mut sum = 0.0;
            for it in soft {
                let domains: BTreeSet<_> = (nodes.iter().filter(|node| complete(node)))
                    .map(|node| self.label(node, &it.topology_key))
                    .collect();
                if let Some(domain) = self.label(node, &it.topology_key) {
                    let pods = *self.spread(pod, it, &keys).get(domain).unwrap_or(&0);
                    let weight = f64::from(count(domains.iter()) + 2).ln();
                    sum += f64::from(pods) * weight + f64::from(it.max_skew - 1);
                }
            }
            f64::round(sum) as i64
        };
        let raw: Vec<_> = nodes
            .iter()
            .map(|it| complete(it).then(|| raw(it)))
            .collect();
        let (least, most) = (raw.iter().flatten().min(), raw.iter().flatten().max());
        let score = |raw: &Option<i64>| match (raw, least, most) {
            (Some(_), _, Some(0)) => 100,
            (Some(raw), Some(least), Some(most)) => 100 * (most + least - raw) / most,
            _ => 0,
        };
        raw.iter().map(score).collect()
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        reason = "small numbers"
    )]
    fn image_score(&self, pod: &PodInfo, node: &str) -> i64 {
        let wanted = pod.spec().unwrap().containers[0].image.as_ref().unwrap();
        let size = |node: &Arc<Node>| {
            let mut images = node.status.as_ref()?.images.iter().flatten();
            let found = images.find(|it| it.names.as_ref().unwrap().contains(wanted));
            found?.size_bytes
        };
        let having = count(self.nodes.values().filter_map(size));
        let share = f64::from(having) / f64::from(count(self.nodes.iter()));
        let sum = (size(&self.nodes[node]).unwrap_or(0) as f64 * share) as i64;
        100 * (sum.clamp(23 << 20, 1000 << 20) - (23 << 20)) / (977 << 20)
    }

    fn scores(&self, pod: &PodInfo, soft: &[Constraint], nodes: &[&str], by: Scoring) -> Vec<i64> {
        let each = |score: &dyn Fn(&NodeInfo) -> i64| -> Vec<i64> {
            nodes.iter().map(|node| score(&self.info(node))).collect()
        };
        let stretch = |raw: Vec<i64>, from: i64| -> Vec<i64> {
            let range = (raw.iter().max().unwrap() - from).max(1);
            raw.iter().map(|raw| 100 * (raw - from) / range).collect()
        };
        let taints = stretch(each(&|it| node_rules::soft_taints(pod, it).into()), 0);
        let preference = stretch(each(&|it| node_rules::preference(pod, it).into()), 0);
        let affinity = each(&|it| self.affinity_score(pod, &it.name));
        let least = *affinity.iter().min().unwrap();
        let affinity = stretch(affinity, least);
        let spread = self.spread_scores(pod, soft, nodes);
        let resources = each(&|it| node_resources::score(pod, it, by).into());
        let images = each(&|it| self.image_score(pod, &it.name));
        let total = |i: usize| {
            3 * (100 - taints[i])
                + 2 * (preference[i] + affinity[i] + spread[i])
                + resources[i]
                + images[i]
        };
        (0..nodes.len()).map(total).collect()
    }
}

fn relative(scores: &[i64]) -> Vec<i64> {
    scores.iter().map(|score| score - scores[0]).collect()
}

/// Compares every verdict and score, and returns the chosen node.
fn compare(cluster: &mut Cluster, naive: &Naive, pod: &Arc<PodInfo>, tie: u64) -> Option<String> {
    let prepared = super::prepare(cluster, pod).unwrap();
    let verdicts = super::verdicts(cluster, &prepared);
    assert_eq!(verdicts.len(), naive.nodes.len());
    let (mut ids, mut names) = (Vec::new(), Vec::new());
    for (id, unfit) in verdicts {
        let name = cluster.node(id).name.clone();
        assert_eq!(unfit, naive.check(pod, &name), "{name}: {pod:?}");
        if unfit.is_none() {
            ids.push(id);
            names.push(name);
        }
    }
    let chosen = super::select(cluster, &prepared, tie).ok();
    assert_eq!(chosen.is_none(), ids.is_empty());
    let chosen = ids.iter().position(|id| Some(*id) == chosen)?;
    let view = cluster.refresh_view(pod);
    let scores = super::scores(cluster, pod, view, &ids);
    let soft = pod_topology_spread::preferred(cluster, pod);
    let nodes: Vec<&str> = names.iter().map(String::as_str).collect();
    let expected = naive.scores(pod, &soft, &nodes, cluster.scoring);
    assert_eq!(relative(&scores), relative(&expected), "{pod:?}");
    assert_eq!(Some(&expected[chosen]), expected.iter().max());
    Some(names.swap_remove(chosen))
}

fn run(seed: u64) {
    let mut dice = Dice::new(seed);
    let (mut cluster, mut naive) = (Cluster::default(), Naive::default());
    cluster.scoring = dice.pick(&[Scoring::LeastAllocated, Scoring::MostAllocated]);
    (cluster.workloads).set_controller("rs".into(), Some(dice.selector()));
    let mut templates: Vec<_> = (0..8).map(|_| dice.pod("")).collect();
    // These differ from the first only in their containers, so their views start as copies.
    for _ in 0..2 {
        let mut similar = templates[0].clone();
        similar.spec.as_mut().unwrap().containers = dice.pod("").spec.unwrap().containers;
        templates.push(similar);
    }
    for step in 0..90 {
        let mut pod = templates[dice.below(templates.len())].clone();
        pod.metadata.uid = Some(step.to_string());
        let existing = naive.pods.values().nth(dice.below(12)).cloned();
        let name = dice.pick(&NODES);
        let mut placement = None;
        match (if step < 8 { 0 } else { dice.below(20) }, existing) {
            (0 | 1, _) => {
                let node = Arc::new(dice.node(name));
                cluster.set_node(name, Some(Arc::clone(&node)));
                naive.nodes.insert(name.into(), node);
            }
            (2, _) if dice.one_in(2) => {
                cluster.set_node(name, None);
                naive.nodes.remove(name);
                naive.nominated.retain(|_, (_, node)| node != name);
            }
            (2, _) => cluster.trim(),
            (3, _) => {
                let (namespace, labels) = (dice.pick(&NAMESPACES), dice.labels());
                cluster.set_namespace(namespace, Some(labels.clone()));
                naive.namespaces.insert(namespace.into(), labels);
            }
            (4..=7, Some((pod, _))) => {
                let (_, node) = cluster.remove_pod(pod.uid()).unwrap();
                cluster.release_node(node);
                naive.pods.remove(pod.uid());
            }
            (8, Some((old, node))) => {
                let mut pod = old.pod.whole().unwrap();
                pod.metadata.labels = Some(dice.labels());
                let now = Time(k8s_openapi::jiff::Timestamp::UNIX_EPOCH);
                pod.metadata.deletion_timestamp = dice.one_in(2).then_some(now);
                placement = Some((Arc::new(PodInfo::new(view(pod))), node));
            }
            (9, _) => placement = Some((Arc::new(PodInfo::new(view(pod))), name.into())),
            (10, _) if naive.nominated.len() < 2 && naive.nodes.contains_key(name) => {
                let pod = Arc::new(PodInfo::new(view(pod)));
                cluster.nominate(Arc::clone(&pod), cluster.node_id(name).unwrap());
                naive.nominated.insert(pod.uid().into(), (pod, name.into()));
            }
            _ => {
                let pod = Arc::new(PodInfo::new(view(pod)));
                placement = compare(&mut cluster, &naive, &pod, step).map(|node| (pod, node));
            }
        }
        if let Some((pod, name)) = placement {
            let node = cluster.intern_node(&name);
            cluster.add_pod(Arc::clone(&pod), node);
            naive.pods.insert(pod.uid().into(), (pod, name));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: ProptestConfig::default().cases / 8,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_incremental_core_agrees_with_the_naive_one(seed in any::<u64>()) {
        run(seed);
    }
}
