//! From the policies of a pod to what the BPF programs look up.
//!
//! Pure. A [`Recipe`] is what one direction of a pod allows, however its policies say it, so that
//! pods that are treated alike share one. From it and the [`Cluster`] comes a rule set: ranges of
//! addresses, each with the ports allowed there. Every range that the recipe names is in the set,
//! so the longest one that an address is in tells which blocks it is in, and which exceptions:
//!
//! ```text
//!   10.0.0.0/8 except 10.1.0.0/16, at 80     0.0.0.0/0    443
//!   everybody, at 443                    ─▶  10.0.0.0/8   80, 443
//!   pods with app=web, at http               10.1.0.0/16  443
//!                                            10.1.0.7/32  443, 8080    (a pod with app=web)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::fast::FixedState;
use ipnet::IpNet;
use pintle_ebpf_abi::Address6;
use pintle_ebpf_abi::tiers::OWN_NODE;
use pintle_kube_types::cluster_dns;
use pintle_util::sort::CollectTree as _;

use super::blocks::Blocks;
use super::cluster::{Cluster, Member};
use super::identities::Trait;
use super::ports::{PortRange, Ports};
use super::remote::Remote;
use super::rules::{Direction, IPPROTO_TCP, IPPROTO_UDP, Peer, Policy, Rule};
use super::tiers::Tiers;
use crate::service::domain_selector;

/// The largest [`complexity`] that is compiled. One task compiles the policies of all namespaces.
pub(super) const MAX_COMPLEXITY: usize = 1 << 22;

/// A rule set as the maps hold it.
pub(super) type Ranges = BTreeMap<IpNet, Ports>;

impl Policy {
    /// `None`: it says nothing of this direction.
    pub(super) fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

/// What a pod allows in one direction: any of these rules, as far as the tiers leave the decision to them.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Recipe {
    rules: Vec<Rule>,
    blocks: Blocks,
    tiers: Option<Tiers>,
    /// For egress with `strictNetworkPolicy` or tiers: the DNS address and all that is allowed there. It is an address
    /// of the node, so no rule opens its other ports.
    dns: Option<(IpAddr, Ports)>,
    own_node: OwnNode,
    /// What the other side has to allow too.
    remote: Vec<Arc<Remote>>,
    /// The rules exceed [`MAX_COMPLEXITY`] and are left out.
    pub(super) is_too_complex: bool,
}

/// What applies to connections with the pod's own node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnNode {
    Nothing,
    /// They are exempt from NetworkPolicies, but not from ClusterNetworkPolicies.
    Tiers,
    Everything,
}

impl Recipe {
    /// `None`: everything is allowed in this direction.
    pub(super) fn of(cluster: &Cluster, pod: &Member, direction: Direction) -> Option<Self> {
        let own = Self::of_own(cluster, pod, direction);
        let remote = Remote::of(cluster, pod, direction);
        if remote.is_empty() {
            return own;
        }
        let own = own.unwrap_or_else(|| Self::open(None, None));
        Some(Self { remote, ..own })
    }

    /// `None`: no policy isolates the pod in this direction.
    fn of_own(cluster: &Cluster, pod: &Member, direction: Direction) -> Option<Self> {
        if cluster.is_container(pod) {
            return None;
        }
        let policies = cluster.policies(pod).map(|(_, policy)| policy);
        let own = Self::new(policies.collect(), cluster, pod, direction);
        let Some(tiers) = Tiers::of(cluster, pod, direction, own.is_some()) else {
            return own;
        };
        let is_exempt = own.as_ref().is_some_and(|it| !it.is_strict());
        let mut recipe = own.unwrap_or_else(|| Self::open(None, None));
        if direction == Direction::Egress {
            recipe.own_node = if is_exempt {
                OwnNode::Tiers
            } else {
                OwnNode::Everything
            };
            if let Some(address) = cluster.dns {
                let by_policies = recipe.dns.map_or(Ports::Every, |(_, ports)| ports);
                recipe.dns = Some((address, tiers.at_dns(cluster, address, &by_policies)));
            }
        }
        recipe.tiers = Some(tiers);
        Some(recipe)
    }

    /// Without NetworkPolicies.
    fn open(tiers: Option<Tiers>, dns: Option<(IpAddr, Ports)>) -> Self {
        let rules = vec![Rule::everything()];
        Self {
            blocks: Blocks::of(&rules),
            rules,
            tiers,
            dns,
            own_node: OwnNode::Nothing,
            remote: Vec::new(),
            is_too_complex: false,
        }
    }

    /// Its [variants](pintle_ebpf_abi::tiers), each with its selectors.
    pub(super) fn variants(&self) -> Vec<(Vec<Address6>, Self)> {
        let Some(tiers) = &self.tiers else {
            return Vec::new();
        };
        let own_node =
            (self.own_node == OwnNode::Tiers).then(|| (vec![OWN_NODE], tiers.for_own_node()));
        let domains = tiers.for_domains().into_iter();
        let domains =
            domains.map(|(names, tiers)| (names.into_iter().map(domain_selector).collect(), tiers));
        let all = own_node.into_iter().chain(domains);
        let variant = |tiers| Self {
            remote: self.remote.clone(),
            ..Self::open(Some(tiers), self.dns.clone())
        };
        all.map(|(selectors, tiers)| (selectors, variant(tiers)))
            .collect()
    }

    /// The same for some of its NetworkPolicies alone.
    pub(super) fn new(
        mut policies: Vec<&Policy>,
        cluster: &Cluster,
        pod: &Member,
        direction: Direction,
    ) -> Option<Self> {
        policies.retain(|policy| policy.rules(direction).is_some());
        policies.first()?;
        let all = policies
            .iter()
            .filter_map(|it| it.rules(direction))
            .flatten();
        let is_too_complex = complexity(all.clone()) > MAX_COMPLEXITY;
        let mut rules: Vec<Rule> = Vec::new();
        for rule in all.filter(|_| !is_too_complex) {
            let mut rule = rule.clone();
            if direction == Direction::Ingress {
                // The names are those of the pod's own ports.
                let named = std::mem::take(&mut rule.named);
                rule.ports.extend(pod.resolve(&named));
            }
            if !rules.contains(&rule) {
                rules.push(rule);
            }
        }
        let dns = match direction {
            Direction::Ingress => None,
            Direction::Egress => dns(&policies, cluster),
        };
        Some(Self {
            blocks: Blocks::of(&rules),
            rules,
            tiers: None,
            own_node: if dns.is_some() {
                OwnNode::Everything
            } else {
                OwnNode::Nothing
            },
            dns,
            remote: Vec::new(),
            is_too_complex,
        })
    }

    /// Whether it also applies to the pod's own node.
    pub(super) fn is_strict(&self) -> bool {
        self.own_node != OwnNode::Nothing
    }

    /// Whether its rule set changes with the cluster's pods or nodes.
    pub(super) fn depends_on_pods(&self) -> bool {
        self.rules.iter().any(Rule::depends_on_pods)
            || !self.remote.is_empty()
            || self.tiers.as_ref().is_some_and(Tiers::has_selectors)
    }

    /// The ports that are allowed with one address.
    pub(super) fn allowed(&self, cluster: &Cluster, address: IpAddr) -> Ports {
        let own = self.at(cluster, address);
        own.unwrap_or_else(|| self.in_blocks(cluster, IpNet::from(address)))
    }

    /// What the rules ask about a pod or a node.
    pub(super) fn traits(&self) -> impl Iterator<Item = Trait> {
        let tiers = self.tiers.iter().flat_map(Tiers::traits);
        let remote = self.remote.iter().flat_map(|it| it.traits());
        self.rules
            .iter()
            .flat_map(Trait::of)
            .chain(tiers)
            .chain(remote)
    }

    /// Equal recipes have the same, and it is much cheaper to compare.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = FixedState::default().build_hasher();
        self.traits().for_each(|asked| asked.hash(&mut hasher));
        self.cidrs().count().hash(&mut hasher);
        hasher.finish()
    }

    /// The CIDRs and single addresses that the rules name.
    pub(super) fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        let tiers = self.tiers.iter().flat_map(Tiers::cidrs);
        let dns = self.dns.as_ref().map(|(address, _)| IpNet::from(*address));
        let remote = self.remote.iter().flat_map(|it| it.cidrs());
        self.blocks.cidrs().chain(tiers).chain(dns).chain(remote)
    }

    /// Whether the rules name exactly this address.
    pub(super) fn names(&self, address: IpAddr) -> bool {
        let range = IpNet::from(address);
        self.blocks.names(range)
            || self.tiers.as_ref().is_some_and(|tiers| tiers.names(range))
            || self.dns.as_ref().is_some_and(|(dns, _)| *dns == address)
    }

    /// The whole rule set, with an entry for each pod and node that differs from its CIDR.
    pub(super) fn ranges(&self, cluster: &Cluster) -> Ranges {
        let mut ranges: Ranges = self
            .cidrs()
            .map(|range| (range, self.in_blocks(cluster, range)))
            .collect_tree();
        let pods = self
            .depends_on_pods()
            .then(|| cluster.addresses().chain(cluster.nodes.addresses()));
        let dns = self.dns.as_ref().map(|(address, _)| *address);
        for address in pods.into_iter().flatten().chain(dns) {
            if let Some(ports) = self.at(cluster, address) {
                ranges.insert(IpNet::from(address), ports);
            }
        }
        ranges
    }

    /// What the rule set has to hold for one address alone; `None`: nothing.
    pub(super) fn at(&self, cluster: &Cluster, address: IpAddr) -> Option<Ports> {
        if let Some((_, ports)) = self.dns.as_ref().filter(|(dns, _)| *dns == address) {
            return Some(ports.clone());
        }
        let range = IpNet::from(address);
        let ports = self.with(cluster, range, address);
        (self.names(address) || ports != self.in_blocks(cluster, range)).then_some(ports)
    }

    /// The ports that are allowed in a CIDR with a pod or node like the one at `address`. If several pods have the address,
    /// those that are allowed with each.
    pub(super) fn with(&self, cluster: &Cluster, range: IpNet, address: IpAddr) -> Ports {
        let by_block = self.blocks.rules_for(range);
        let with = |pod: Option<&Member>| {
            let mut ports = match pod {
                Some(pod) => pod.ports_of(&self.matching(cluster, &by_block, pod)),
                None => self.ports_of(&by_block),
            };
            if let Some(tiers) = &self.tiers {
                ports = tiers.with(cluster, range, (address, pod), &ports);
            }
            if pod.is_none() && cluster.nodes.at(address).next().is_some() {
                return ports;
            }
            self.within_remote(cluster, range, pod, ports)
        };
        let each = cluster.at(address).map(|pod| with(Some(pod)));
        let common = each.reduce(|one, other| one.within(&other));
        common.unwrap_or_else(|| with(None))
    }

    /// The ports that are allowed in a CIDR, except with its pods and nodes.
    pub(super) fn in_blocks(&self, cluster: &Cluster, range: IpNet) -> Ports {
        let mut ports = self.ports_of(&self.blocks.rules_for(range));
        if let Some(tiers) = &self.tiers {
            ports = tiers.in_cidr(cluster, range, &ports);
        }
        self.within_remote(cluster, range, None, ports)
    }

    /// The rules that select a pod, and those at the positions `by_block`.
    fn matching(&self, cluster: &Cluster, by_block: &BTreeSet<usize>, pod: &Member) -> Vec<&Rule> {
        let rules = self.rules.iter().enumerate().filter(|(at, rule)| {
            by_block.contains(at) || rule.peers.iter().any(|peer| cluster.selects(peer, pod))
        });
        rules.map(|(_, rule)| rule).collect()
    }

    fn within_remote(
        &self,
        cluster: &Cluster,
        range: IpNet,
        pod: Option<&Member>,
        ports: Ports,
    ) -> Ports {
        let limits = self.remote.iter().map(|it| it.allowed(cluster, range, pod));
        limits.fold(ports, |ports, limit| ports.within(&limit))
    }

    fn ports_of(&self, rules: &BTreeSet<usize>) -> Ports {
        let mut ports = Ports::NONE;
        ports.join(rules.iter().map(|at| &self.rules[*at].ports));
        ports
    }
}

/// Bounds the work of compiling: any peer or exception may be combined with every port range, and with every block
/// that has exceptions.
fn complexity<'a>(rules: impl Iterator<Item = &'a Rule>) -> usize {
    let (mut peers, mut terms) = (0, 0);
    for rule in rules {
        let numbered = match &rule.ports {
            Ports::Every => 1,
            Ports::These(ranges) => ranges.len(),
        };
        terms += numbered + rule.named.len();
        peers += rule.peers.len();
        for peer in &rule.peers {
            if let Peer::Block(block) = peer {
                peers += block.except.len();
                terms += usize::from(!block.except.is_empty());
            }
        }
    }
    peers.saturating_mul(terms)
}

/// The DNS address and what egress policies allow there, if they are strict.
fn dns(policies: &[&Policy], cluster: &Cluster) -> Option<(IpAddr, Ports)> {
    let dns = cluster.strict_dns?;
    let labels = cluster.namespace(cluster_dns::NAMESPACE);
    let mut ports = Ports::NONE;
    let has_rules = |it: &&&Policy| matches!(it.egress.as_deref(), Some([_, ..]));
    for policy in policies.iter().filter(has_rules) {
        for (name, protocol) in [("UDP", IPPROTO_UDP), ("TCP", IPPROTO_TCP)] {
            if dns.is_allowed(&policy.object, name, labels) {
                ports.extend([PortRange::one(protocol, cluster_dns::PORT)]);
            }
        }
    }
    Some((dns.address, ports))
}

#[cfg(test)]
mod tests;
