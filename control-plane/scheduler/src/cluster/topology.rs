//! Pod counts by topology domain, updated as pods and nodes change.
//!
//! A *tally* counts the pods that a selector matches; it is built when a pending pod first needs it.
//! A *holder* counts the placed pods that carry one affinity term. Both are indexed by a label that
//! their selector requires, so a pod is matched against few of them. Nothing is removed one by one:
//! the cache [rebuilds](super::Cluster::trim) the whole once enough may be unused.

use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use pintle_kube_types::selector::Operator;
use pintle_kube_types::{LabelSelector, placement};

use super::counts::Counts;
use super::{NodeId, NodeInfo};
use crate::plugins::node_rules;
use crate::pod::{Constraint, Namespaces, Placement, PodInfo, PodSelector, Term, label_hash};

/// The domain of a node that lacks the topology key.
pub(crate) const NO_DOMAIN: usize = usize::MAX;

/// The values of one topology key, numbered.
#[derive(Debug)]
pub(crate) struct Domains {
    key: String,
    ids: HashMap<String, usize>,
    pub(crate) of_node: Vec<usize>,
}

impl Domains {
    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    fn set(&mut self, id: NodeId, node: &NodeInfo) {
        if self.of_node.len() <= id {
            self.of_node.resize(id + 1, NO_DOMAIN);
        }
        let next = self.ids.len();
        self.of_node[id] = node.label(&self.key).map_or(NO_DOMAIN, |value| {
            *self.ids.entry(value.to_owned()).or_insert(next)
        });
    }
}

/// Which nodes a spread constraint counts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ScopeKey {
    key: usize,
    required_keys: Vec<usize>,
    affinity: Option<Placement>,
    taints: Option<Placement>,
}

#[derive(Debug)]
struct Scope {
    key: ScopeKey,
    eligible: Vec<bool>,
    /// Eligible nodes by domain.
    nodes: Counts,
}

impl Scope {
    fn attach(&mut self, id: NodeId, node: &NodeInfo, keys: &[Domains]) {
        if self.eligible.len() <= id {
            self.eligible.resize(id + 1, false);
        }
        let key = &self.key;
        let allows = |it: &Placement| placement::allows(&it.0.pod, &node.name, node.labels());
        let tolerates = |it: &Placement| node_rules::tolerates_taints(&it.0, node);
        let mut required = key.required_keys.iter().chain([&key.key]);
        self.eligible[id] = required.all(|key| keys[*key].of_node[id] != NO_DOMAIN)
            && key.affinity.as_ref().is_none_or(allows)
            && key.taints.as_ref().is_none_or(tolerates);
        if self.eligible[id] {
            self.nodes.add(keys[key.key].of_node[id], 1);
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TallyKey {
    /// A pod must match all of them.
    selectors: Vec<PodSelector>,
    key: usize,
    /// Set for a spread constraint, which also leaves out terminating pods.
    scope: Option<usize>,
}

#[derive(Debug)]
struct Tally {
    key: Arc<TallyKey>,
    counts: Counts,
}

impl Tally {
    fn count(&mut self, pod: &PodInfo, node: NodeId, amount: i32, at: &Context<'_>) {
        let key = &self.key;
        let domain = at.keys[key.key].of_node[node];
        let in_scope = |scope: usize| at.scopes[scope].eligible[node] && !pod.is_terminating();
        if domain != NO_DOMAIN
            && key.scope.is_none_or(in_scope)
            && (key.selectors.iter()).all(|it| it.matches(pod, at.namespaces))
        {
            self.counts.add(domain, amount);
        }
    }
}

struct Context<'a> {
    keys: &'a [Domains],
    scopes: &'a [Scope],
    namespaces: &'a Namespaces,
}

#[derive(Debug)]
struct Holder {
    term: Arc<Term>,
    key: usize,
    counts: Counts,
}

/// Finds the selectors that may match a pod.
#[derive(Debug, Default)]
struct SelectorIndex {
    by_label: HashMap<u64, Vec<usize>>,
    unindexed: Vec<usize>,
}

impl SelectorIndex {
    /// Files `id` under the rarest labels of which a matching pod must have one, and returns them.
    fn insert(
        &mut self,
        id: usize,
        selectors: &[PodSelector],
        pods: &PodIndex,
    ) -> Option<Vec<u64>> {
        let mut choices: Vec<Vec<u64>> = Vec::new();
        for selector in selectors {
            if selector.labels == LabelSelector::nothing() {
                return Some(Vec::new());
            }
            for requirement in selector.labels.requirements() {
                if let Operator::In(values) = &requirement.operator {
                    let hash = |value: &String| label_hash(&requirement.key, value);
                    choices.push(values.iter().map(hash).collect());
                }
            }
            if selector.namespace_selector.is_none() {
                let hash = |name: &String| label_hash("", name);
                choices.push(selector.namespaces.iter().map(hash).collect());
            }
        }
        let users = |label: &u64| {
            pods.get(label).map_or(0, HashSet::len) + self.by_label.get(label).map_or(0, Vec::len)
        };
        let rarest = (choices.into_iter()).min_by_key(|it| it.iter().map(users).sum::<usize>());
        match &rarest {
            None => self.unindexed.push(id),
            Some(labels) => {
                for label in labels {
                    self.by_label.entry(*label).or_default().push(id);
                }
            }
        }
        rarest
    }

    fn candidates<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = usize> + 'a {
        let labels = pod.label_hashes.iter();
        let indexed = labels.filter_map(|label| self.by_label.get(label));
        indexed.flatten().chain(&self.unindexed).copied()
    }
}

/// The slots of the placed pods by [`label_hash`].
pub(super) type PodIndex = HashMap<u64, HashSet<usize>>;

/// What the counts are derived from.
#[derive(Debug, Default)]
pub(super) struct Objects {
    pub(super) nodes: Vec<NodeInfo>,
    pub(super) pods: Vec<Option<(Arc<PodInfo>, NodeId)>>,
    pub(super) by_label: PodIndex,
    pub(super) namespaces: Namespaces,
}

/// Names a tally or a holder until the next rebuild.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Counter {
    Tally(usize),
    Holder(usize),
}

/// The counts of one tally or holder, readable by node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading<'a> {
    pub(crate) domains: &'a Domains,
    pub(crate) counts: &'a Counts,
}

impl Reading<'_> {
    pub(crate) fn has_key(&self, node: NodeId) -> bool {
        self.domains.of_node[node] != NO_DOMAIN
    }

    /// The count in the node's domain.
    pub(crate) fn at(&self, node: NodeId) -> i32 {
        self.counts.get(self.domains.of_node[node])
    }
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Topology {
    keys: Vec<Domains>,
    key_ids: HashMap<String, usize>,
    scopes: Vec<Scope>,
    scope_ids: HashMap<ScopeKey, usize>,
    tallies: Vec<Tally>,
    tally_ids: HashMap<Arc<TallyKey>, usize>,
    tally_index: SelectorIndex,
    holders: Vec<Holder>,
    holder_ids: HashMap<Arc<Term>, usize>,
    holder_index: SelectorIndex,
    /// Each may have left a domain unused.
    node_changes: usize,
}

impl Topology {
    /// Grows with everything that a rebuild may free.
    pub(super) fn size(&self) -> usize {
        let heavy = self.keys.len() + self.scopes.len();
        4 * heavy + self.tallies.len() + self.holders.len() + self.node_changes
    }

    pub(super) fn depends_on_namespace_labels(&self) -> bool {
        let mut selectors = self.tallies.iter().flat_map(|it| &it.key.selectors);
        selectors.any(|it| it.namespace_selector.is_some())
    }

    fn key(&mut self, key: &str, objects: &Objects) -> usize {
        if let Some(id) = self.key_ids.get(key) {
            return *id;
        }
        let mut domains = Domains {
            key: key.to_owned(),
            ids: HashMap::default(),
            of_node: Vec::with_capacity(objects.nodes.len()),
        };
        for (id, node) in objects.nodes.iter().enumerate() {
            domains.set(id, node);
        }
        self.key_ids.insert(key.to_owned(), self.keys.len());
        self.keys.push(domains);
        self.keys.len() - 1
    }

    /// A node is new or has changed. Its pods must not be counted meanwhile.
    pub(super) fn set_node(&mut self, id: NodeId, node: &NodeInfo) {
        for scope in &mut self.scopes {
            if scope.eligible.get(id) == Some(&true) {
                scope.nodes.add(self.keys[scope.key.key].of_node[id], -1);
            }
        }
        for domains in &mut self.keys {
            domains.set(id, node);
        }
        for scope in &mut self.scopes {
            scope.attach(id, node, &self.keys);
        }
        self.node_changes += usize::from(!self.keys.is_empty());
    }

    /// Counts a pod on a node `amount` more times. Zero only creates the holders of its terms.
    pub(super) fn count(&mut self, pod: &PodInfo, node: NodeId, amount: i32, objects: &Objects) {
        if !self.tallies.is_empty() {
            let context = Context {
                keys: &self.keys,
                scopes: &self.scopes,
                namespaces: &objects.namespaces,
            };
            for id in self.tally_index.candidates(pod) {
                self.tallies[id].count(pod, node, amount, &context);
            }
        }
        for term in &*pod.terms {
            let id = self.holder(term, objects);
            let holder = &mut self.holders[id];
            let domain = self.keys[holder.key].of_node[node];
            if domain != NO_DOMAIN {
                holder.counts.add(domain, amount);
            }
        }
    }

    fn holder(&mut self, term: &Term, objects: &Objects) -> usize {
        if let Some(id) = self.holder_ids.get(term) {
            return *id;
        }
        let id = self.holders.len();
        let key = self.key(&term.topology_key, objects);
        let selectors = std::slice::from_ref(&term.pods);
        self.holder_index.insert(id, selectors, &objects.by_label);
        let term = Arc::new(term.clone());
        self.holder_ids.insert(Arc::clone(&term), id);
        let counts = Counts::default();
        self.holders.push(Holder { term, key, counts });
        id
    }

    /// The terms of placed and nominated pods that select `pod`.
    pub(super) fn holders<'a>(
        &'a self,
        pod: &'a PodInfo,
        namespaces: &'a Namespaces,
    ) -> impl Iterator<Item = (&'a Term, Counter)> + 'a {
        (self.holder_index.candidates(pod))
            .map(|id| (&*self.holders[id].term, Counter::Holder(id)))
            .filter(|(term, _)| term.pods.matches(pod, namespaces))
    }

    /// The pods that match all `selectors`, on all nodes.
    pub(super) fn tally(
        &mut self,
        selectors: Vec<PodSelector>,
        topology_key: &str,
        objects: &Objects,
    ) -> Counter {
        let key = TallyKey {
            selectors,
            key: self.key(topology_key, objects),
            scope: None,
        };
        self.intern(key, objects)
    }

    /// The pods that a constraint of `pod` counts, on its eligible nodes that have all
    /// `required_keys`, and the number of domains of those nodes.
    pub(super) fn spread(
        &mut self,
        pod: &Arc<PodInfo>,
        constraint: &Constraint,
        required_keys: &[&str],
        objects: &Objects,
    ) -> (Counter, i32) {
        let selective = pod.node_selector().is_some() || placement::affinity(&pod.pod).is_some();
        let placement = || Placement(Arc::clone(pod));
        let key = ScopeKey {
            key: self.key(&constraint.topology_key, objects),
            required_keys: (required_keys.iter())
                .map(|key| self.key(key, objects))
                .collect(),
            affinity: (constraint.honor_affinity && selective).then(placement),
            taints: constraint.honor_taints.then(placement),
        };
        let topology_key = key.key;
        let scope = *self.scope_ids.entry(key).or_insert_with_key(|key| {
            let mut scope = Scope {
                key: key.clone(),
                eligible: Vec::with_capacity(objects.nodes.len()),
                nodes: Counts::default(),
            };
            for (id, node) in objects.nodes.iter().enumerate() {
                scope.attach(id, node, &self.keys);
            }
            self.scopes.push(scope);
            self.scopes.len() - 1
        });
        let key = TallyKey {
            selectors: vec![constraint.pods.clone()],
            key: topology_key,
            scope: Some(scope),
        };
        let domains = self.scopes[scope].nodes.occupied();
        (self.intern(key, objects), domains)
    }

    fn intern(&mut self, key: TallyKey, objects: &Objects) -> Counter {
        if let Some(id) = self.tally_ids.get(&key) {
            return Counter::Tally(*id);
        }
        let id = self.tallies.len();
        let labels = (self.tally_index).insert(id, &key.selectors, &objects.by_label);
        let mut tally = Tally {
            key: Arc::new(key),
            counts: Counts::default(),
        };
        let context = Context {
            keys: &self.keys,
            scopes: &self.scopes,
            namespaces: &objects.namespaces,
        };
        let count = |(pod, node): &(Arc<PodInfo>, NodeId)| tally.count(pod, *node, 1, &context);
        match labels {
            None => objects.pods.iter().flatten().for_each(count),
            Some(labels) => (labels.iter())
                .filter_map(|label| objects.by_label.get(label))
                .flatten()
                .filter_map(|slot| objects.pods[*slot].as_ref())
                .for_each(count),
        }
        self.tally_ids.insert(Arc::clone(&tally.key), id);
        self.tallies.push(tally);
        Counter::Tally(id)
    }

    pub(super) fn read(&self, counter: Counter) -> Reading<'_> {
        let (key, counts) = match counter {
            Counter::Tally(id) => (self.tallies[id].key.key, &self.tallies[id].counts),
            Counter::Holder(id) => (self.holders[id].key, &self.holders[id].counts),
        };
        let domains = &self.keys[key];
        Reading { domains, counts }
    }
}
