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
use std::net::IpAddr;

use ipnet::IpNet;
use pintle_kube_types::cluster_dns;

use super::blocks::Blocks;
use super::cluster::{Cluster, Member};
use super::ports::{PortRange, Ports};
use super::rules::{IPPROTO_TCP, IPPROTO_UDP, NamedPort, Namespaces, Peer, Policy, Rule};

/// The largest [`complexity`] that is compiled. One task compiles the policies of all namespaces.
pub(super) const MAX_COMPLEXITY: usize = 1 << 22;

/// A rule set as the maps hold it.
pub(super) type Ranges = BTreeMap<IpNet, Ports>;

/// Who opens the connections that a rule set is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The other side.
    Ingress,
    /// The pod.
    Egress,
}

impl Policy {
    /// `None`: it says nothing of this direction.
    pub(super) fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

/// What a pod allows in one direction: any of these rules.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Recipe {
    rules: Vec<Rule>,
    blocks: Blocks,
    /// For egress with `strictNetworkPolicy`: the DNS address and all that is allowed there. It is an address of the
    /// node, so no rule opens its other ports.
    dns: Option<(IpAddr, Ports)>,
    /// The rules exceed [`MAX_COMPLEXITY`] and are left out.
    pub(super) is_too_complex: bool,
}

impl Recipe {
    /// `None`: no policy isolates the pod in this direction.
    pub(super) fn of(cluster: &Cluster, pod: &Member, direction: Direction) -> Option<Self> {
        let policies = cluster.policies(pod).map(|(_, policy)| policy);
        Self::new(policies.collect(), cluster, pod, direction)
    }

    /// The same for some of its policies.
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
                rule.ports.extend(resolve(&named, pod));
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
            dns,
            is_too_complex,
        })
    }

    /// Whether it also applies to the pod's own node.
    pub(super) fn is_strict(&self) -> bool {
        self.dns.is_some()
    }

    /// Whether its rule set changes with the cluster's pods.
    pub(super) fn depends_on_pods(&self) -> bool {
        let is_selector = |peer: &Peer| matches!(peer, Peer::Pods { .. });
        let mut rules = self.rules.iter();
        rules.any(|rule| !rule.named.is_empty() || rule.peers.iter().any(is_selector))
    }

    /// The ports that are allowed with one address.
    pub(super) fn allowed(&self, cluster: &Cluster, address: IpAddr) -> Ports {
        let own = self.at(cluster, address);
        own.unwrap_or_else(|| self.in_blocks(IpNet::from(address)))
    }

    /// The whole rule set.
    pub(super) fn ranges(&self, cluster: &Cluster) -> Ranges {
        let mut ranges: Ranges = self
            .blocks
            .cidrs()
            .map(|range| (range, self.in_blocks(range)))
            .collect();
        let pods = self.depends_on_pods().then(|| cluster.addresses());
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
        let by_block = self.blocks.rules_for(range);
        let without_pods = self.ports_of(&by_block);
        let mut ports = without_pods.clone();
        for pod in cluster.at(address) {
            let rules = self.rules.iter().enumerate().filter(|(at, rule)| {
                by_block.contains(at) || rule.peers.iter().any(|it| selects(it, cluster, pod))
            });
            let rules: Vec<&Rule> = rules.map(|(_, rule)| rule).collect();
            ports.join(rules.iter().map(|rule| &rule.ports));
            ports.extend(rules.iter().flat_map(|rule| resolve(&rule.named, pod)));
        }
        (ports != without_pods || self.blocks.names(range)).then_some(ports)
    }

    fn in_blocks(&self, range: IpNet) -> Ports {
        self.ports_of(&self.blocks.rules_for(range))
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

/// Whether a peer's selectors match a pod.
fn selects(peer: &Peer, cluster: &Cluster, pod: &Member) -> bool {
    match peer {
        Peer::Block(_) => false,
        Peer::Pods { namespaces, pods } => {
            let is_there = match namespaces {
                Namespaces::Own(name) => pod.namespace == *name,
                Namespaces::Labelled(labels) => cluster
                    .namespace(&pod.namespace)
                    .is_some_and(|own| labels.matches_labels(Some(own))),
            };
            is_there && pods.matches_labels(Some(&pod.labels))
        }
    }
}

/// The numbers of those named ports that the pod has.
fn resolve(named: &[NamedPort], pod: &Member) -> Vec<PortRange> {
    let ports = named.iter().filter_map(|name| {
        let port = pod.ports.get(name)?;
        Some(PortRange::one(name.protocol, *port))
    });
    ports.collect()
}

#[cfg(test)]
mod tests;
