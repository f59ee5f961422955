//! The policies of other nodes' pods, enforced on this node for a pod whose address is in quarantine. Pure.
//!
//! A node that has missed the end of the address's earlier pod gives the new pod the earlier one's labels. This node knows
//! which pod sends and receives, so that pod's own rule sets also deny what the other side's policies do. For that the
//! policies are *inverted*: of each, what it allows with this pod remains, and the pods that it selects become the peer.
//! The result is matched by identity like any other rule, so its size does not depend on the number of pods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use pintle_kube_types::cluster_policy as api;

use super::cluster::{Cluster, Exposure, Member};
use super::identities::Trait;
use super::ports::Ports;
use super::rules::{Direction, Namespaces, Peer, Rule};
use super::tiers::Tiers;

/// What other nodes' pods allow with one address of a pod, in one direction.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Remote {
    /// The `podCIDR`s of the stale nodes. A pod that was deleted by force may still run there, under unknown rules.
    stale: Vec<IpNet>,
    /// The cluster's pod CIDR, if any node may be stale.
    all: Vec<IpNet>,
    /// The exception to that: this node's `podCIDR`.
    own: Vec<IpNet>,
    /// One rule for each NetworkPolicy, by namespace.
    policies: BTreeMap<String, Vec<Rule>>,
    /// For pods that one of those isolates.
    admin: Tiers,
    tiers: Tiers,
}

impl Remote {
    /// One for each of the pod's addresses; none if every node gives the pod its own verdicts.
    pub(super) fn of(cluster: &Cluster, pod: &Member, direction: Direction) -> Vec<Arc<Self>> {
        let theirs = direction.opposite();
        let lease = cluster.leases.get(&pod.uid);
        let lease = lease.filter(|it| !it.exposure.is_empty() && cluster.owners.has_peers());
        let Some(lease) = lease.filter(|_| depends_on_pods(cluster, theirs)) else {
            return Vec::new();
        };
        let each = lease.addresses.iter();
        each.filter_map(|address| Self::new(cluster, (*address, pod), &lease.exposure, theirs))
            .map(Arc::new)
            .collect()
    }

    fn new(
        cluster: &Cluster,
        (address, pod): (IpAddr, &Member),
        exposure: &Exposure,
        theirs: Direction,
    ) -> Option<Self> {
        let owners = &cluster.owners;
        let is_of_family = |cidr: &IpNet| cidr.addr().is_ipv4() == address.is_ipv4();
        let stale = exposure.nodes.iter().flat_map(|name| owners.of_peer(name));
        let stale: Vec<IpNet> = stale.filter(is_of_family).collect();
        let (mut all, mut own) = (Vec::new(), Vec::new());
        if exposure.is_to_all {
            all.extend(owners.cluster().iter().copied().filter(is_of_family));
            own.extend(owners.own().filter(is_of_family));
        } else if stale.is_empty() {
            return None;
        }
        let [admin, tiers] = Tiers::inverted(cluster, (address, pod), theirs);
        Some(Self {
            stale,
            all,
            own,
            policies: inverted(cluster, (address, pod), theirs),
            admin,
            tiers,
        })
    }

    /// The ports that a pod in this CIDR allows; with `None`, an unknown one.
    pub(super) fn allowed(&self, cluster: &Cluster, cidr: IpNet, pod: Option<&Member>) -> Ports {
        let is_in = |cidrs: &[IpNet]| cidrs.iter().any(|it| it.contains(&cidr));
        let is_stale = is_in(&self.stale);
        match pod {
            None if is_stale => Ports::NONE,
            Some(pod) if is_stale || is_in(&self.all) && !is_in(&self.own) => {
                self.of_pod(cluster, pod)
            }
            _ => Ports::Every,
        }
    }

    fn of_pod(&self, cluster: &Cluster, pod: &Member) -> Ports {
        let rules = self.policies.get(&pod.namespace).into_iter().flatten();
        let selects = |rule: &&Rule| rule.peers.iter().any(|it| cluster.selects(it, pod));
        let isolating: Vec<&Rule> = rules.filter(selects).collect();
        if isolating.is_empty() {
            return self.tiers.with_pod(cluster, pod, &Ports::Every);
        }
        self.admin.with_pod(cluster, pod, &pod.ports_of(&isolating))
    }

    /// What it asks about a pod or a node.
    pub(super) fn traits(&self) -> impl Iterator<Item = Trait> {
        let policies = self.policies.values().flatten().flat_map(Trait::of);
        policies.chain(self.tiers.traits()).chain([Trait::Known])
    }

    /// The CIDRs at whose borders the result may change.
    pub(super) fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.stale.iter().chain(&self.all).chain(&self.own).copied()
    }
}

/// Whether any rule in this direction could take one pod for another.
fn depends_on_pods(cluster: &Cluster, direction: Direction) -> bool {
    let policies = cluster.all_policies();
    let mut rules = policies.filter_map(|(_, it)| it.rules(direction)).flatten();
    let tiered = cluster.cluster_policies().into_iter();
    let mut peers = tiered
        .flat_map(|(_, it)| direction.of(it))
        .flat_map(|it| &it.peers);
    rules.any(Rule::depends_on_pods) || peers.any(|it| matches!(it, api::Peer::Pods(_)))
}

/// What each NetworkPolicy allows in `direction` with `pod` at `address`.
fn inverted(
    cluster: &Cluster,
    (address, pod): (IpAddr, &Member),
    direction: Direction,
) -> BTreeMap<String, Vec<Rule>> {
    let mut inverted: BTreeMap<String, Vec<Rule>> = BTreeMap::new();
    for (namespace, policy) in cluster.all_policies() {
        let Some(rules) = policy.rules(direction) else {
            continue;
        };
        let matches = |rule: &&Rule| {
            rule.has_address(address) || rule.peers.iter().any(|it| cluster.selects(it, pod))
        };
        let rules: Vec<&Rule> = rules.iter().filter(matches).collect();
        let mut rule = Rule {
            peers: vec![Peer::Pods {
                namespaces: Namespaces::Own(namespace.to_owned()),
                pods: policy.pods.clone(),
            }],
            ports: Ports::NONE,
            named: Vec::new(),
        };
        // Names are those of the listening side's ports.
        match direction {
            Direction::Egress => rule.ports = pod.ports_of(&rules),
            Direction::Ingress => {
                rule.ports.join(rules.iter().map(|it| &it.ports));
                rule.named
                    .extend(rules.iter().flat_map(|it| it.named.iter().cloned()));
            }
        }
        inverted.entry(namespace.to_owned()).or_default().push(rule);
    }
    inverted
}
