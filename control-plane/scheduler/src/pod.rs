//! A pod with its scheduling constraints parsed, and the equivalence that makes pods one template.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock};

use k8s_openapi::api::core::v1::{
    ObjectReference, PodAffinityTerm, PodResourceClaim, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use pintle_client::PodView;
use pintle_client::pod::SpecView;
use pintle_kube_types::access::HostPort;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{self, ClaimName};
use pintle_kube_types::selector::Operator;
use pintle_kube_types::{LabelSelector, placement};
use pintle_util::sort::Order as _;

use crate::resources::{self, Resources};

pub(crate) type Labels = BTreeMap<String, String>;

/// The labels of each namespace.
pub(crate) type Namespaces = foldhash::HashMap<String, Labels>;

/// The index key of a label. A pod's namespace counts as a label with the empty key.
pub(crate) fn label_hash(key: &str, value: &str) -> u64 {
    static STATE: LazyLock<foldhash::quality::RandomState> = LazyLock::new(Default::default);
    STATE.hash_one((key, value))
}

/// The pods that a term or constraint selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodSelector {
    pub(crate) namespaces: Vec<String>,
    pub(crate) namespace_selector: Option<LabelSelector>,
    pub(crate) labels: LabelSelector,
}

impl Hash for PodSelector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespaces.hash(state);
        let selectors = self.namespace_selector.iter().chain([&self.labels]);
        for requirement in selectors.flat_map(LabelSelector::requirements) {
            requirement.key.hash(state);
            if let Operator::In(values) | Operator::NotIn(values) = &requirement.operator {
                values.hash(state);
            }
        }
    }
}

impl PodSelector {
    pub(crate) fn matches(&self, pod: &PodInfo, namespaces: &Namespaces) -> bool {
        let namespace = pod.namespace();
        let by_labels = |it: &LabelSelector| it.matches_labels(namespaces.get(namespace));
        (self.namespaces.iter().any(|name| name == namespace)
            || self.namespace_selector.as_ref().is_some_and(by_labels))
            && self.labels.matches_labels(pod.labels())
    }
}

/// The API admits no invalid selector; one stored by an older version selects nothing.
pub(crate) fn parse_selector(selector: Option<&meta::LabelSelector>) -> LabelSelector {
    LabelSelector::from_typed(selector).unwrap_or_else(|_| LabelSelector::nothing())
}

/// What a pod affinity term asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    Affinity,
    AntiAffinity,
    /// Negative for anti-affinity.
    Preference(i32),
}

/// A pod affinity or anti-affinity term. The API has merged `matchLabelKeys` into its selector.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Term {
    pub(crate) effect: Effect,
    pub(crate) pods: PodSelector,
    pub(crate) topology_key: String,
}

impl Term {
    fn new(effect: Effect, term: &PodAffinityTerm, namespace: &str) -> Self {
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(namespace.to_owned());
        }
        namespaces.order();
        namespaces.dedup();
        let namespace_selector = term.namespace_selector.as_ref();
        Self {
            effect,
            pods: PodSelector {
                namespaces,
                namespace_selector: namespace_selector.map(|it| parse_selector(Some(it))),
                labels: parse_selector(term.label_selector.as_ref()),
            },
            topology_key: term.topology_key.clone(),
        }
    }
}

fn terms(spec: &SpecView, namespace: &str) -> Vec<Term> {
    let Some(affinity) = spec.affinity.as_ref() else {
        return Vec::new();
    };
    let near = affinity.pod_affinity.as_ref().map(|it| {
        let required = &it.required_during_scheduling_ignored_during_execution;
        let preferred = &it.preferred_during_scheduling_ignored_during_execution;
        (Effect::Affinity, 1, required, preferred)
    });
    let far = affinity.pod_anti_affinity.as_ref().map(|it| {
        let required = &it.required_during_scheduling_ignored_during_execution;
        let preferred = &it.preferred_during_scheduling_ignored_during_execution;
        (Effect::AntiAffinity, -1, required, preferred)
    });
    let mut terms = Vec::new();
    for (effect, sign, required, preferred) in near.into_iter().chain(far) {
        let required = required.iter().flatten();
        terms.extend(required.map(|term| Term::new(effect, term, namespace)));
        terms.extend(preferred.iter().flatten().map(|term| {
            let effect = Effect::Preference(sign * term.weight.clamp(0, 100));
            Term::new(effect, &term.pod_affinity_term, namespace)
        }));
    }
    terms
}

/// A topology spread constraint.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Constraint {
    /// `DoNotSchedule`.
    pub(crate) required: bool,
    pub(crate) pods: PodSelector,
    pub(crate) topology_key: String,
    pub(crate) max_skew: i32,
    pub(crate) min_domains: i32,
    pub(crate) honor_affinity: bool,
    pub(crate) honor_taints: bool,
}

impl Constraint {
    pub(crate) fn new(constraint: &TopologySpreadConstraint, pod: &PodView) -> Self {
        let mut selector = constraint.label_selector.clone();
        for key in constraint.match_label_keys.iter().flatten() {
            let value = pod.metadata.labels.as_ref().and_then(|it| it.get(key));
            if let (Some(selector), Some(value)) = (&mut selector, value) {
                let labels = selector.match_labels.get_or_insert_default();
                labels.insert(key.clone(), value.clone());
            }
        }
        // As in Kubernetes, an empty selector counts no pods.
        let labels = Some(parse_selector(selector.as_ref())).filter(|it| !it.is_everything());
        Self {
            required: constraint.when_unsatisfiable == "DoNotSchedule",
            pods: PodSelector {
                namespaces: vec![pod.namespace().to_owned()],
                namespace_selector: None,
                labels: labels.unwrap_or_else(LabelSelector::nothing),
            },
            topology_key: constraint.topology_key.clone(),
            max_skew: constraint.max_skew,
            min_domains: constraint.min_domains.unwrap_or(1),
            honor_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honor_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
        }
    }
}

/// A pod with what scheduling needs of it, computed once.
#[derive(Debug)]
pub(crate) struct PodInfo {
    pub(crate) pod: Arc<PodView>,
    pub(crate) priority: i32,
    pub(crate) requests: Resources,
    /// CPU and memory for scoring, with defaults for containers that request none.
    pub(crate) weight: (i64, i64),
    pub(crate) ports: Vec<HostPort>,
    pub(crate) terms: Arc<[Term]>,
    pub(crate) constraints: Arc<[Constraint]>,
    /// See [`label_hash`].
    pub(crate) label_hashes: Vec<u64>,
}

impl PodInfo {
    pub(crate) fn new(pod: Arc<PodView>) -> Self {
        let spec = pod.spec.as_ref();
        let namespace = pod.namespace();
        let labels = pod.metadata.labels.iter().flatten();
        let constraints = spec.and_then(|spec| spec.topology_spread_constraints.as_ref());
        Self {
            priority: spec.and_then(|spec| spec.priority).unwrap_or(0),
            requests: resources::pod_requests(&pod),
            weight: resources::pod_weight(&pod),
            ports: pod.host_ports().collect(),
            terms: spec.map_or_default(|spec| terms(spec, namespace).into()),
            constraints: (constraints.into_iter().flatten())
                .map(|constraint| Constraint::new(constraint, &pod))
                .collect(),
            label_hashes: labels
                .map(|(key, value)| label_hash(key, value))
                .chain([label_hash("", namespace)])
                .collect(),
            pod,
        }
    }

    pub(crate) fn uid(&self) -> &str {
        self.pod.uid()
    }

    pub(crate) fn namespace(&self) -> &str {
        self.pod.namespace()
    }

    pub(crate) fn name(&self) -> &str {
        self.pod.name()
    }

    pub(crate) fn labels(&self) -> Option<&Labels> {
        self.pod.metadata.labels.as_ref()
    }

    /// The node that the API has it bound to; `None` while it is only assumed.
    pub(crate) fn node_name(&self) -> Option<&str> {
        node_name(&self.pod)
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pod.is_deleting()
    }

    pub(crate) fn may_preempt(&self) -> bool {
        self.spec().and_then(|it| it.preemption_policy.as_deref()) != Some("Never")
    }

    pub(crate) fn spec(&self) -> Option<&SpecView> {
        self.pod.spec.as_ref()
    }

    pub(crate) fn node_selector(&self) -> Option<&Labels> {
        self.spec()?.node_selector.as_ref()
    }

    fn tolerations(&self) -> Option<&[Toleration]> {
        self.spec()?.tolerations.as_deref()
    }

    /// The entries of `spec.resourceClaims` that have a ResourceClaim, with its name.
    pub(crate) fn resource_claims(&self) -> impl Iterator<Item = (&PodResourceClaim, &str)> {
        let claims = device_claims::of_pod(&self.pod).into_iter();
        claims.filter_map(|(entry, name)| Some((entry, name.get()?)))
    }

    /// Whether it names claims, or requests a resource that a claim could serve.
    pub(crate) fn may_have_claims(&self) -> bool {
        !self.requests.scalar.is_empty() || !device_claims::entries(&self.pod).is_empty()
    }

    /// Whether the two count alike on a node.
    pub(crate) fn counts_like(&self, other: &Self) -> bool {
        self.requests == other.requests
            && self.weight == other.weight
            && self.labels() == other.labels()
            && self.is_terminating() == other.is_terminating()
    }

    pub(crate) fn reference(&self) -> ObjectReference {
        let metadata = &self.pod.metadata;
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone(),
            uid: metadata.uid.clone(),
            resource_version: metadata.resource_version.clone(),
            field_path: None,
        }
    }
}

/// Parses pods so that replicas share their terms and constraints.
#[derive(Default)]
pub(crate) struct Parser {
    terms: foldhash::HashSet<Arc<[Term]>>,
    constraints: foldhash::HashSet<Arc<[Constraint]>>,
}

impl Parser {
    pub(crate) fn parse(&mut self, pod: Arc<PodView>) -> Arc<PodInfo> {
        let mut info = PodInfo::new(pod);
        intern(&mut self.terms, &mut info.terms);
        intern(&mut self.constraints, &mut info.constraints);
        Arc::new(info)
    }
}

/// Unused lists are dropped whenever the set is full.
fn intern<T: Eq + Hash>(known: &mut foldhash::HashSet<Arc<[T]>>, list: &mut Arc<[T]>) {
    if let Some(shared) = known.get(&**list) {
        *list = Arc::clone(shared);
        return;
    }
    if known.len() == known.capacity() {
        known.retain(|it| Arc::strong_count(it) > 1);
        known.reserve(known.len());
    }
    known.insert(Arc::clone(list));
}

pub(crate) fn node_name(pod: &PodView) -> Option<&str> {
    let name = pod.spec.as_ref()?.node_name.as_deref();
    name.filter(|name| !name.is_empty())
}

/// Whether a claim has yet to be made from a template. As in Kubernetes, such a pod is not queued.
pub(crate) fn awaits_claims(pod: &PodView) -> bool {
    device_claims::of_pod(pod)
        .iter()
        .any(|it| it.1 == ClaimName::Pending)
}

/// A pod compared by its node selector, node affinity and tolerations only.
#[derive(Debug, Clone)]
pub(crate) struct Placement(pub(crate) Arc<PodInfo>);

impl PartialEq for Placement {
    fn eq(&self, Self(other): &Self) -> bool {
        self.0.node_selector() == other.node_selector()
            && placement::affinity(&self.0.pod) == placement::affinity(&other.pod)
            && self.0.tolerations() == other.tolerations()
    }
}

impl Eq for Placement {}

impl Hash for Placement {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.node_selector().hash(state);
        if let Some(affinity) = placement::affinity(&self.0.pod) {
            format!("{affinity:?}").hash(state);
        }
        for toleration in self.0.tolerations().unwrap_or_default() {
            (&toleration.key, &toleration.value).hash(state);
            (&toleration.operator, &toleration.effect).hash(state);
        }
    }
}

/// A pod compared by all that decides whether it fits a node regardless of other nodes. Labels are
/// not part of it, so the pods of a StatefulSet or an indexed Job are one template.
#[derive(Debug, Clone)]
pub(crate) struct Template(Placement);

impl Template {
    pub(crate) fn of(pod: &Arc<PodInfo>) -> Self {
        Self(Placement(Arc::clone(pod)))
    }

    fn demand(&self) -> (&Resources, (i64, i64), &[HostPort]) {
        let pod = &self.0.0;
        (&pod.requests, pod.weight, &pod.ports)
    }
}

impl PartialEq for Template {
    fn eq(&self, other: &Self) -> bool {
        self.demand() == other.demand() && self.0 == other.0
    }
}

impl Eq for Template {}

impl Hash for Template {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.demand().hash(state);
        self.0.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_lists_are_shared_and_unused_ones_dropped() {
        let mut known = foldhash::HashSet::default();
        let (mut first, mut second) = (Arc::<[i32]>::from([0]), Arc::from([0]));
        intern(&mut known, &mut first);
        for number in 1..1000 {
            intern(&mut known, &mut Arc::from([number]));
        }
        intern(&mut known, &mut second);
        assert!(Arc::ptr_eq(&first, &second));
        assert!(known.len() < 16);
    }
}
