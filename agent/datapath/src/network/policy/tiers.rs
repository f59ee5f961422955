//! The ClusterNetworkPolicies of one pod and direction, as a function from a peer to its allowed ports.
//!
//! Pure. Each rule in turn takes the ports that it matches out of those that are still undecided:
//!
//! ```text
//!   all ports ─▶ Admin rules ─▶ NetworkPolicies, if any isolates the pod ─▶ otherwise Baseline rules ─▶ allowed
//! ```
//! The result fits the rule sets of NetworkPolicies, so the BPF programs know no tiers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use pintle_kube_types::cluster_dns;
use pintle_kube_types::cluster_policy::{self as api, Action, KIND, Tier};
use pintle_kube_types::selector::LabelSelector;
use pintle_util::sort::CollectTree as _;

use super::blocks::Blocks;
use super::cluster::{Cluster, Labels, Member};
use super::identities::Trait;
use super::ports::{PortRange, Ports};
use super::rules::{
    Block, Direction, IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP, NamedPort, Namespaces, Peer, Rule,
};

/// One rule of one policy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Step {
    policy: String,
    label: String,
    tier: Tier,
    action: Action,
    /// Its pods, networks and ports.
    rule: Rule,
    nodes: Vec<LabelSelector>,
    domains: Vec<String>,
}

/// The rules in the order of evaluation. They include Baseline rules only if no NetworkPolicy isolates the pod.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Tiers {
    steps: Vec<Step>,
    blocks: Blocks,
    /// The cluster's, if a rule selects pods.
    pod_cidrs: Vec<IpNet>,
}

/// What is known of the other side.
#[derive(Clone, Default)]
struct Target<'a> {
    /// The steps with a network that contains it.
    by_block: BTreeSet<usize>,
    pod: Option<&'a Member>,
    nodes: Vec<&'a Labels>,
    /// It has a pod's address, but no known pod has it. A new pod may send before the other nodes learn its labels.
    is_unknown_pod: bool,
}

/// What the ClusterNetworkPolicies of a pod say of one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ruling {
    /// The `Accept` or `Deny` rule that decides.
    pub(crate) decision: Option<Match>,
    /// The `Pass` rules before it.
    pub(crate) passes: Vec<Match>,
    /// The `domainNames` that would have accepted it, had cluster DNS resolved one to the address.
    pub(crate) domains: Vec<String>,
}

/// A rule that matches a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Match {
    pub(crate) policy: String,
    pub(crate) action: Action,
    rule: String,
    /// Why it matches, if its peers do not tell. Empty, or it starts with a comma.
    pub(crate) reason: String,
}

impl fmt::Display for Match {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {KIND} {}", self.rule, self.policy)
    }
}

impl Step {
    fn read(policy: &str, tier: Tier, source: &api::Rule) -> Self {
        let mut step = Self::deny_all(policy, tier);
        (step.label, step.action) = (source.label.clone(), source.action);
        let rule = &mut step.rule;
        rule.peers.clear();
        for peer in &source.peers {
            match peer {
                api::Peer::Pods(it) => rule.peers.push(Peer::Pods {
                    namespaces: Namespaces::Labelled(it.namespaces.clone()),
                    pods: it.pods.clone(),
                }),
                api::Peer::Network(cidr) => rule.peers.push(Peer::Block(Block::whole(*cidr))),
                api::Peer::Nodes(selector) => step.nodes.push(selector.clone()),
                api::Peer::Domain(pattern) => step.domains.push(pattern.clone()),
            }
        }
        if !source.ports.is_empty() {
            rule.ports = Ports::NONE;
        }
        for port in &source.ports {
            match port {
                &api::Port::Range(protocol, first, last) => rule.ports.extend([PortRange {
                    protocol,
                    first,
                    last,
                }]),
                api::Port::Named(name) => {
                    let named = |protocol| NamedPort {
                        protocol,
                        name: name.clone(),
                    };
                    rule.named
                        .extend([IPPROTO_TCP, IPPROTO_UDP, IPPROTO_SCTP].map(named));
                }
            }
        }
        step
    }

    fn deny_all(policy: &str, tier: Tier) -> Self {
        Self {
            policy: policy.to_owned(),
            label: String::new(),
            tier,
            action: Action::Deny,
            rule: Rule::everything(),
            nodes: Vec::new(),
            domains: Vec::new(),
        }
    }

    fn selects_pods(&self) -> bool {
        self.rule
            .peers
            .iter()
            .any(|it| matches!(it, Peer::Pods { .. }))
    }

    fn has_peer(&self, at: usize, cluster: &Cluster, target: &Target<'_>) -> bool {
        let is_pod = |pod| self.rule.peers.iter().any(|it| cluster.selects(it, pod));
        let is_node =
            |labels: &&Labels| self.nodes.iter().any(|it| it.matches_labels(Some(labels)));
        target.by_block.contains(&at)
            || target.pod.is_some_and(is_pod)
            || target.nodes.iter().any(is_node)
    }

    /// What it does, and to which ports. An unknown pod may be any pod, so `Deny` and `Pass` deny it.
    fn effect(&self, at: usize, cluster: &Cluster, target: &Target<'_>) -> Option<(Action, Ports)> {
        if self.has_peer(at, cluster, target) {
            let mut ports = self.rule.ports.clone();
            ports.extend(
                target
                    .pod
                    .iter()
                    .flat_map(|pod| pod.resolve(&self.rule.named)),
            );
            Some((self.action, ports))
        } else if !target.is_unknown_pod || self.action == Action::Accept || !self.selects_pods() {
            None
        } else if self.rule.named.is_empty() {
            Some((Action::Deny, self.rule.ports.clone()))
        } else {
            Some((Action::Deny, Ports::Every))
        }
    }

    fn matched(&self, action: Action, reason: String) -> Match {
        Match {
            policy: self.policy.clone(),
            action,
            rule: format!("{:?} rule {}", self.tier, self.label),
            reason,
        }
    }
}

impl Tiers {
    /// `None`: no rule applies. `is_isolated`: NetworkPolicies isolate the pod in this direction.
    pub(super) fn of(
        cluster: &Cluster,
        pod: &Member,
        direction: Direction,
        is_isolated: bool,
    ) -> Option<Self> {
        let namespace = cluster.namespace(&pod.namespace);
        let mut steps = Vec::new();
        for (name, policy) in cluster.cluster_policies() {
            let rules = direction.of(policy);
            if rules.is_empty() || is_isolated && policy.tier == Tier::Baseline {
                continue;
            }
            // A pod may arrive before its namespace does.
            if namespace.is_none() {
                let mut step = Step::deny_all(name, policy.tier);
                step.label = format!("for the unknown namespace {}", pod.namespace);
                steps.push(step);
            } else if policy.subject.selects(namespace, Some(&pod.labels)) {
                steps.extend(rules.iter().map(|rule| Step::read(name, policy.tier, rule)));
            }
        }
        if direction == Direction::Ingress {
            // The names are those of the pod's own ports.
            for Step { rule, .. } in &mut steps {
                let named = std::mem::take(&mut rule.named);
                rule.ports.extend(pod.resolve(&named));
            }
        }
        (!steps.is_empty()).then(|| Self::new(steps, &cluster.pod_cidrs))
    }

    /// The rules that apply to other pods' connections in `direction` with `pod` at `address`. Each has the subject of its
    /// policy as its peer. The first result is for pods that NetworkPolicies isolate, and the second for the others.
    pub(super) fn inverted(
        cluster: &Cluster,
        (address, pod): (IpAddr, &Member),
        direction: Direction,
    ) -> [Self; 2] {
        let mut steps = Vec::new();
        for (name, policy) in cluster.cluster_policies() {
            for rule in direction.of(policy) {
                let mut step = Step::read(name, policy.tier, rule);
                let named = match direction {
                    Direction::Ingress => std::mem::take(&mut step.rule.named),
                    Direction::Egress => Vec::new(),
                };
                let target = Target {
                    by_block: step
                        .rule
                        .has_address(address)
                        .then_some(0)
                        .into_iter()
                        .collect_tree(),
                    pod: Some(pod),
                    nodes: Vec::new(),
                    is_unknown_pod: cluster.namespace(&pod.namespace).is_none(),
                };
                let Some((action, ports)) = step.effect(0, cluster, &target) else {
                    continue;
                };
                let peers = vec![Peer::Pods {
                    namespaces: Namespaces::Labelled(policy.subject.namespaces.clone()),
                    pods: policy.subject.pods.clone(),
                }];
                steps.push(Step {
                    action,
                    rule: Rule {
                        peers,
                        ports,
                        named,
                    },
                    ..Step::deny_all(name, policy.tier)
                });
            }
        }
        let admin = steps.iter().filter(|it| it.tier == Tier::Admin);
        [admin.cloned().collect(), steps].map(|steps| Self::new(steps, &[]))
    }

    fn new(steps: Vec<Step>, pod_cidrs: &[IpNet]) -> Self {
        let selects_pods = steps.iter().any(Step::selects_pods);
        Self {
            blocks: Blocks::of(steps.iter().map(|it| &it.rule)),
            pod_cidrs: if selects_pods {
                pod_cidrs.to_vec()
            } else {
                Vec::new()
            },
            steps,
        }
    }

    /// The same rules for addresses that no pod has.
    pub(super) fn for_own_node(&self) -> Self {
        let mut steps = self.steps.clone();
        for step in &mut steps {
            step.rule.peers.retain(|it| matches!(it, Peer::Block(_)));
            step.domains.clear();
        }
        Self::new(steps, &[])
    }

    /// Each group of `domainNames` that are in the same rules, and rules that accept what those then do.
    pub(super) fn for_domains(&self) -> Vec<(Vec<&str>, Self)> {
        let mut positions: BTreeMap<&str, BTreeSet<usize>> = BTreeMap::new();
        for (at, step) in self.steps.iter().enumerate() {
            for domain in &step.domains {
                positions.entry(domain).or_default().insert(at);
            }
        }
        let mut groups: BTreeMap<BTreeSet<usize>, Vec<&str>> = BTreeMap::new();
        for (domain, positions) in positions {
            groups.entry(positions).or_default().push(domain);
        }
        let variant = |(positions, domains): (BTreeSet<usize>, _)| {
            let mut steps = self.steps[..=*positions.last()?].to_vec();
            for (at, step) in steps.iter_mut().enumerate() {
                step.domains.clear();
                if positions.contains(&at) {
                    step.rule.peers = Rule::everything().peers;
                }
            }
            steps.push(Step::deny_all("", Tier::Baseline));
            Some((domains, Self::new(steps, &self.pod_cidrs)))
        };
        groups.into_iter().filter_map(variant).collect()
    }

    /// Whether the result changes with the cluster's pods or nodes.
    pub(super) fn has_selectors(&self) -> bool {
        self.steps
            .iter()
            .any(|it| it.selects_pods() || !it.nodes.is_empty())
    }

    /// What the rules ask about a pod or a node.
    pub(super) fn traits(&self) -> impl Iterator<Item = Trait> {
        self.steps.iter().flat_map(|step| {
            let denies_unknown = step.action != Action::Accept && step.selects_pods();
            let nodes = step.nodes.iter().cloned().map(Trait::Node);
            let known = denies_unknown.then_some(Trait::Known);
            Trait::of(&step.rule).chain(nodes).chain(known)
        })
    }

    /// The CIDRs at whose borders the result may change.
    pub(super) fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.blocks.cidrs().chain(self.pod_cidrs.iter().copied())
    }

    pub(super) fn names(&self, cidr: IpNet) -> bool {
        self.blocks.names(cidr)
    }

    /// The allowed ports in a CIDR, except at its pods and nodes. `by_policies` are those that NetworkPolicies allow.
    pub(super) fn in_cidr(&self, cluster: &Cluster, cidr: IpNet, by_policies: &Ports) -> Ports {
        self.evaluate(cluster, &self.anonymous(cidr), by_policies)
    }

    /// The allowed ports in a CIDR, with the nodes at `address` and with one of its pods.
    pub(super) fn with(
        &self,
        cluster: &Cluster,
        cidr: IpNet,
        (address, pod): (IpAddr, Option<&Member>),
        by_policies: &Ports,
    ) -> Ports {
        let target = self.target(cluster, cidr, address, pod);
        self.evaluate(cluster, &target, by_policies)
    }

    /// The allowed ports with a pod, for rules without networks.
    pub(super) fn with_pod(&self, cluster: &Cluster, pod: &Member, by_policies: &Ports) -> Ports {
        let target = Target {
            pod: Some(pod),
            ..Target::default()
        };
        self.evaluate(cluster, &target, by_policies)
    }

    /// The allowed ports at the address of cluster DNS. It is an address of the node, so no rule opens its other ports.
    pub(super) fn at_dns(&self, cluster: &Cluster, address: IpAddr, by_policies: &Ports) -> Ports {
        let pod = Member::cluster_dns();
        let target = self.dns_target(cluster, address, &pod);
        self.evaluate(cluster, &target, by_policies)
            .within(&dns_ports())
    }

    fn anonymous<'a>(&self, cidr: IpNet) -> Target<'a> {
        Target {
            by_block: self.blocks.rules_for(cidr),
            is_unknown_pod: self.pod_cidrs.iter().any(|it| it.contains(&cidr)),
            ..Target::default()
        }
    }

    fn target<'a>(
        &self,
        cluster: &'a Cluster,
        cidr: IpNet,
        address: IpAddr,
        pod: Option<&'a Member>,
    ) -> Target<'a> {
        let mut target = self.anonymous(cidr);
        (target.pod, target.nodes) = (pod, cluster.nodes.at(address).collect());
        target.is_unknown_pod = match pod {
            Some(pod) => cluster.namespace(&pod.namespace).is_none(),
            None => target.is_unknown_pod && target.nodes.is_empty(),
        };
        target
    }

    /// Policies are written for the DNS pods of other distributions, so a network with all pods has cluster DNS too.
    fn dns_target<'a>(&self, cluster: &Cluster, address: IpAddr, pod: &'a Member) -> Target<'a> {
        let pods = cluster
            .pod_cidrs
            .iter()
            .filter(|it| it.addr().is_ipv4() == address.is_ipv4());
        let cidrs = pods.copied().chain([address.into()]);
        Target {
            by_block: cidrs
                .flat_map(|it| self.blocks.rules_for(it))
                .collect_tree(),
            pod: Some(pod),
            ..Target::default()
        }
    }

    fn evaluate(&self, cluster: &Cluster, target: &Target<'_>, by_policies: &Ports) -> Ports {
        let (mut accepted, mut undecided) = (Ports::NONE, Ports::Every);
        for tier in [Tier::Admin, Tier::Baseline] {
            let mut passed = Ports::NONE;
            let steps = self
                .steps
                .iter()
                .enumerate()
                .filter(|(_, it)| it.tier == tier);
            for (action, ports) in steps.filter_map(|(at, it)| it.effect(at, cluster, target)) {
                match action {
                    Action::Accept => accepted.join([&undecided.within(&ports)]),
                    Action::Pass => passed.join([&undecided.within(&ports)]),
                    Action::Deny => {}
                }
                undecided = undecided.without(&ports);
            }
            undecided.join([&passed]);
            undecided = undecided.within(by_policies);
        }
        accepted.join([&undecided]);
        accepted
    }

    /// The rules that match one connection. `is_resolved` says whether an entry of `domainNames` has the address.
    pub(super) fn ruling(
        &self,
        cluster: &Cluster,
        address: IpAddr,
        (protocol, port): (u8, u16),
        is_resolved: &dyn Fn(&str) -> bool,
    ) -> Ruling {
        let (dns, is_dns) = (Member::cluster_dns(), cluster.dns == Some(address));
        let target = if is_dns {
            self.dns_target(cluster, address, &dns)
        } else {
            // Of two pods at the address, the one that is denied decides.
            let target = |pod| self.target(cluster, address.into(), address, pod);
            let is_allowed = |it: &Target<'_>| {
                self.evaluate(cluster, it, &Ports::Every)
                    .has(protocol, port)
            };
            let targets = cluster.at(address).map(|pod| target(Some(pod)));
            targets
                .min_by_key(is_allowed)
                .unwrap_or_else(|| target(None))
        };
        let (mut ruling, mut passed) = (Ruling::default(), None);
        for (at, step) in self.steps.iter().enumerate() {
            if is_dns && !dns_ports().has(protocol, port) {
                ruling.decision = Some(Match {
                    rule: "any egress rule".to_owned(),
                    ..step.matched(
                        Action::Deny,
                        ", since cluster DNS has only port 53".to_owned(),
                    )
                });
                break;
            }
            if passed == Some(step.tier) {
                continue;
            }
            let effect = step.effect(at, cluster, &target);
            let found = match effect.filter(|(_, ports)| ports.has(protocol, port)) {
                Some((action, _)) if step.has_peer(at, cluster, &target) => {
                    step.matched(action, String::new())
                }
                Some((action, _)) => {
                    step.matched(action, ", since no known pod has that address".to_owned())
                }
                None if is_dns || !step.rule.ports.has(protocol, port) => continue,
                None => {
                    let Some(domain) = step.domains.iter().find(|it| is_resolved(it)) else {
                        ruling.domains.extend(step.domains.iter().cloned());
                        continue;
                    };
                    step.matched(step.action, format!(", by the name {domain}"))
                }
            };
            if found.action != Action::Pass {
                ruling.decision = Some(found);
                break;
            }
            passed = Some(step.tier);
            ruling.passes.push(found);
        }
        ruling
    }
}

fn dns_ports() -> Ports {
    Ports::of([IPPROTO_TCP, IPPROTO_UDP].map(|it| PortRange::one(it, cluster_dns::PORT)))
}
