//! The cluster as NetworkPolicies see it.
//!
//! Takes [`PolicyChange`]s and tells what they concern: pods of this node, whose policies may be
//! others now, and addresses, whose pods may be. No I/O. Who reacts next: the
//! [`synchroniser`](super::sync).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_dns::{self, ClusterDns};
use pintle_kube_types::cluster_policy::ClusterPolicy;
use pintle_util::sort::{Order as _, Tree};
use pintle_view::PolicyChange;

use super::nodes::Nodes;
use super::ports::{PortRange, Ports};
use super::rules::{
    IPPROTO_TCP, IPPROTO_UDP, NamedPort, Namespaces, Peer, Policy, Rule, container_port,
};
use crate::cidr;
use crate::network::PodCidrs;

pub(super) type Labels = BTreeMap<String, String>;

/// The nodes that may still know an earlier pod at an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Exposure {
    /// Those that receive no changes.
    pub(crate) nodes: BTreeSet<String>,
    /// The address was released so recently that any node may.
    pub(crate) is_to_all: bool,
}

impl Exposure {
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && !self.is_to_all
    }
}

/// The addresses of a pod or container of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    pub(crate) addresses: Vec<IpAddr>,
    /// False for a container of another runtime and a sandbox of a CRI client, which no policy selects.
    pub(crate) is_pod: bool,
    pub(crate) exposure: Exposure,
}

/// By UID. Those of pods without an exposure may be missing.
pub(crate) type Leases = BTreeMap<String, Lease>;

/// What a pod is for policies.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) uid: String,
    pub(super) namespace: String,
    pub(super) labels: Labels,
    pub(super) ports: BTreeMap<NamedPort, u16>,
    addresses: Vec<IpAddr>,
    node: Option<String>,
}

impl Member {
    /// The pod that cluster DNS counts as.
    pub(super) fn cluster_dns() -> Self {
        let port = |(protocol, name): (u8, &str)| {
            let name = name.to_owned();
            (NamedPort { protocol, name }, cluster_dns::PORT)
        };
        Self {
            namespace: cluster_dns::NAMESPACE.to_owned(),
            labels: Tree::from_items([("k8s-app".to_owned(), cluster_dns::SERVICE.to_owned())]),
            ports: Tree::from_items([(IPPROTO_UDP, "dns"), (IPPROTO_TCP, "dns-tcp")].map(port)),
            ..Self::default()
        }
    }

    /// The numbers of those named ports that the pod has.
    pub(super) fn resolve(&self, named: &[NamedPort]) -> Vec<PortRange> {
        let ports = named.iter().filter_map(|name| {
            let port = self.ports.get(name)?;
            Some(PortRange::one(name.protocol, *port))
        });
        ports.collect()
    }

    /// The ports of these rules, with the names taken for this pod's.
    pub(super) fn ports_of(&self, rules: &[&Rule]) -> Ports {
        let mut ports = Ports::of(rules.iter().flat_map(|rule| self.resolve(&rule.named)));
        ports.join(rules.iter().map(|rule| &rule.ports));
        ports
    }

    /// A node reports its pods' addresses itself, so one in another node's `podCIDR` gives no identity.
    fn may_have(&self, address: IpAddr, cidrs: &PodCidrs) -> bool {
        self.node.iter().all(|node| cidrs.admits(node, address))
    }
}

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    policies: BTreeMap<String, Policy>,
    /// The ClusterNetworkPolicies.
    tiered: BTreeMap<String, Arc<ClusterPolicy>>,
    namespaces: BTreeMap<String, Labels>,
    peers: BTreeMap<String, Member>,
    /// Keys of `peers`. A pod that ends and the one that gets its address next may both be known.
    by_address: BTreeMap<IpAddr, BTreeSet<String>>,
    /// Pods of this node with a network of their own.
    pods: BTreeMap<String, Member>,
    /// By UID, those with a lease that are no pods.
    containers: BTreeMap<String, Member>,
    pub(super) leases: Leases,
    pub(super) owners: PodCidrs,
    /// With `strictNetworkPolicy`.
    pub(super) strict_dns: Option<ClusterDns>,
    pub(super) nodes: Nodes,
    /// The address of cluster DNS, which comes with the ClusterNetworkPolicies.
    pub(super) dns: Option<IpAddr>,
    /// Likewise.
    pub(super) pod_cidrs: Vec<IpNet>,
}

/// What changes concern.
#[derive(Debug, Default)]
pub(super) struct Touched {
    /// Keys of pods of this node.
    pub(super) pods: BTreeSet<String>,
    /// Uids of those that are no more.
    pub(super) gone: Vec<String>,
    /// Addresses whose pods have changed.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Those whose nodes have.
    pub(super) nodes: BTreeSet<IpAddr>,
}

impl Cluster {
    /// Without `cluster_cidrs`, every pod address is trusted.
    pub(super) fn new(cluster_cidrs: Vec<IpNet>) -> Self {
        Self {
            owners: PodCidrs::new(cluster_cidrs),
            ..Self::default()
        }
    }

    pub(super) fn apply(&mut self, change: PolicyChange, touched: &mut Touched) {
        match change {
            PolicyChange::Policy(key, object) => {
                let namespace = key.split('/').next().unwrap_or_default();
                let pods = self.pods.iter();
                touched.pods.extend(
                    pods.filter(|(_, pod)| pod.namespace == namespace)
                        .map(|(key, _)| key.clone()),
                );
                self.touch_leases(touched);
                match object {
                    Some(object) => self.policies.insert(key, Policy::read(&object)),
                    None => self.policies.remove(&key),
                };
            }
            PolicyChange::ClusterPolicy(name, policy) => {
                touched.pods.extend(self.own_keys().cloned());
                self.tiered.remove(&name);
                if let Some((policy, addresses)) = policy {
                    let cidrs = addresses
                        .pod_cidrs
                        .iter()
                        .filter_map(|it| cidr::around_text(it));
                    (self.dns, self.pod_cidrs) = (addresses.dns, cidrs.collect());
                    self.tiered.insert(name, policy);
                }
            }
            PolicyChange::Strict(dns) => {
                self.strict_dns = dns;
                touched.pods.extend(self.pods.keys().cloned());
            }
            PolicyChange::Namespace(name, object) => {
                let labels =
                    object.map(|object| object.metadata.labels.clone().unwrap_or_default());
                if self.namespaces.get(&name) == labels.as_ref() {
                    return;
                }
                let is_affected =
                    |pod: &Member| name == cluster_dns::NAMESPACE || pod.namespace == name;
                let pods = self.pods.iter().filter(|(_, pod)| is_affected(pod));
                touched.pods.extend(pods.map(|(key, _)| key.clone()));
                let peers = self.peers.values().filter(|peer| peer.namespace == name);
                touched
                    .addresses
                    .extend(peers.flat_map(|peer| &peer.addresses));
                match labels {
                    Some(labels) => self.namespaces.insert(name, labels),
                    None => self.namespaces.remove(&name),
                };
            }
            PolicyChange::Peer(key, object) => {
                self.peer(key, object.map(|object| member(&object)), touched);
            }
            PolicyChange::Pod(key, object) => {
                let object = object.filter(|pod| !pod.host_network());
                self.pod(key, object.map(|object| member(&object)), touched);
            }
            PolicyChange::Nodes(own, others) => {
                touched
                    .nodes
                    .extend(self.nodes.update(own.as_deref(), others.clone()));
                if !self.owners.has_cluster_cidrs() {
                    return;
                }
                let cidrs = self.owners.update(own.as_deref(), others).cidrs;
                if !cidrs.is_empty() {
                    self.touch_leases(touched);
                }
                for cidr in cidrs {
                    let pods = self.by_address.range(cidr.network()..=cidr.broadcast());
                    touched.addresses.extend(pods.map(|(address, _)| *address));
                }
            }
            PolicyChange::Synced => {}
        }
    }

    /// Returns whether they have changed.
    pub(super) fn set_leases(&mut self, leases: &Leases, touched: &mut Touched) -> bool {
        if self.leases == *leases {
            return false;
        }
        let before = std::mem::replace(&mut self.leases, leases.clone());
        let gone = self
            .containers
            .extract_if(.., |uid, _| !leases.contains_key(uid));
        touched.gone.extend(gone.map(|(uid, _)| uid));
        for (uid, _) in leases.iter().filter(|(_, lease)| !lease.is_pod) {
            let container = Member {
                uid: uid.clone(),
                ..Member::default()
            };
            self.containers.insert(uid.clone(), container);
        }
        self.touch(&|uid| before.get(uid) != leases.get(uid), touched);
        true
    }

    /// Their rule sets depend on the policies of all namespaces, and on the nodes' `podCIDR`s.
    fn touch_leases(&self, touched: &mut Touched) {
        if !self.leases.is_empty() {
            self.touch(&|uid| self.leases.contains_key(uid), touched);
        }
    }

    fn touch(&self, is_affected: &dyn Fn(&str) -> bool, touched: &mut Touched) {
        let own = self.pods.iter().chain(&self.containers);
        let affected = own.filter(|(_, it)| is_affected(&it.uid));
        touched.pods.extend(affected.map(|(key, _)| key.clone()));
    }

    fn peer(&mut self, key: String, new: Option<Member>, touched: &mut Touched) {
        let old = self.peers.remove(&key);
        for address in old.iter().flat_map(|peer| &peer.addresses) {
            touched.addresses.insert(*address);
            if let Some(keys) = self.by_address.get_mut(address) {
                keys.remove(&key);
                if keys.is_empty() {
                    self.by_address.remove(address);
                }
            }
        }
        if let Some(new) = new {
            for address in &new.addresses {
                touched.addresses.insert(*address);
                let keys = self.by_address.entry(*address).or_default();
                keys.insert(key.clone());
            }
            self.peers.insert(key, new);
        }
    }

    fn pod(&mut self, key: String, new: Option<Member>, touched: &mut Touched) {
        let old = self.pods.get(&key);
        if old == new.as_ref() {
            return;
        }
        if let Some(old) = old
            && new.as_ref().is_none_or(|new| new.uid != old.uid)
        {
            touched.gone.push(old.uid.clone());
        }
        if let Some(new) = new {
            touched.pods.insert(key.clone());
            self.pods.insert(key, new);
        } else {
            touched.pods.remove(&key);
            self.pods.remove(&key);
        }
    }

    /// Keys of the pods and containers of this node.
    pub(super) fn own_keys(&self) -> impl Iterator<Item = &String> {
        self.pods.keys().chain(self.containers.keys())
    }

    /// A pod or container of this node.
    pub(super) fn own(&self, key: &str) -> Option<&Member> {
        self.pods.get(key).or_else(|| self.containers.get(key))
    }

    /// Whether it is no pod, so that no policy selects it.
    pub(super) fn is_container(&self, member: &Member) -> bool {
        self.containers.contains_key(&member.uid)
    }

    /// The NetworkPolicies of all namespaces, each with its namespace.
    pub(super) fn all_policies(&self) -> impl Iterator<Item = (&str, &Policy)> {
        let all = self.policies.iter();
        all.map(|(key, policy)| (key.split('/').next().unwrap_or_default(), policy))
    }

    /// A pod of any node.
    pub(super) fn member(&self, key: &str) -> Option<&Member> {
        self.pods.get(key).or_else(|| self.peers.get(key))
    }

    /// The policies that select a pod, with their keys, in the order of names.
    pub(super) fn policies(&self, pod: &Member) -> impl Iterator<Item = (&String, &Policy)> {
        let prefix = format!("{}/", pod.namespace);
        self.policies
            .range(prefix.clone()..)
            .take_while(move |(key, _)| key.starts_with(&prefix))
            .filter(move |(_, policy)| policy.pods.matches_labels(Some(&pod.labels)))
    }

    /// The ClusterNetworkPolicies in the order of evaluation. Names order those of equal priority.
    pub(super) fn cluster_policies(&self) -> Vec<(&String, &ClusterPolicy)> {
        let mut all: Vec<_> = self.tiered.iter().map(|(name, it)| (name, &**it)).collect();
        all.order_by_key(|(_, it)| (it.tier, it.priority));
        all
    }

    /// Whether a peer's selectors match a pod.
    pub(super) fn selects(&self, peer: &Peer, pod: &Member) -> bool {
        let Peer::Pods { namespaces, pods } = peer else {
            return false;
        };
        self.is_among(&pod.namespace, namespaces) && pods.matches_labels(Some(&pod.labels))
    }

    pub(super) fn is_among(&self, namespace: &str, namespaces: &Namespaces) -> bool {
        match namespaces {
            Namespaces::Own(name) => namespace == name,
            Namespaces::Labelled(labels) => self
                .namespace(namespace)
                .is_some_and(|own| labels.matches_labels(Some(own))),
        }
    }

    /// Keys of the policies that select no pod of any node.
    pub(super) fn idle_policies(&self) -> impl Iterator<Item = &String> {
        let idle = self.policies.iter().filter(|(key, policy)| {
            let namespace = key.split('/').next();
            let mut pods = self.pods.values().chain(self.peers.values());
            !pods.any(|pod| {
                Some(&*pod.namespace) == namespace && policy.pods.matches_labels(Some(&pod.labels))
            })
        });
        idle.map(|(key, _)| key)
    }

    /// The labels of a namespace.
    pub(super) fn namespace(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    /// The pods at an address: one, or for a moment two.
    pub(super) fn at(&self, address: IpAddr) -> impl Iterator<Item = &Member> {
        let keys = self.by_address.get(&address).into_iter().flatten();
        keys.filter_map(|key| self.peers.get(key))
            .filter(move |pod| pod.may_have(address, &self.owners))
    }

    /// Every address that pods have.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.by_address.keys().copied()
    }
}

fn member(pod: &Pod) -> Member {
    let metadata = &pod.metadata;
    let ports = pod
        .lasting_containers()
        .flat_map(|container| container.ports.or_zero());
    // The first port of a name counts, as for a Service's `targetPort`.
    let mut named = BTreeMap::new();
    for (name, port) in ports.filter_map(container_port) {
        named.entry(name).or_insert(port);
    }
    let addresses = pod.status.iter().flat_map(|status| status.pod_ips.iter());
    Member {
        uid: metadata.uid.clone().unwrap_or_default(),
        namespace: metadata.namespace.clone().unwrap_or_default(),
        labels: metadata.labels.clone().unwrap_or_default(),
        ports: named,
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        addresses: addresses
            .flatten()
            .filter_map(|address| address.ip.parse().ok())
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_policy_is_idle_while_its_namespace_has_no_pod_for_it() {
        let mut cluster = Cluster::default();
        let policy = |app: &str| {
            let object = json!({"spec": {"podSelector": {"matchLabels": {"app": app}}}});
            Some(Arc::new(serde_json::from_value(object).unwrap()))
        };
        let pod = |namespace: &str| {
            let metadata = json!({"namespace": namespace, "labels": {"app": "web"}});
            let object: Value = json!({"metadata": metadata, "status": {"podIP": "10.244.1.2"}});
            Some(Arc::new(serde_json::from_value(object).unwrap()))
        };
        for change in [
            PolicyChange::Policy("a/web".to_owned(), policy("web")),
            PolicyChange::Policy("a/wbe".to_owned(), policy("wbe")),
            PolicyChange::Policy("b/web".to_owned(), policy("web")),
            PolicyChange::Peer("a/one".to_owned(), pod("a")),
        ] {
            cluster.apply(change, &mut Touched::default());
        }
        assert!(cluster.idle_policies().eq(["a/wbe", "b/web"]));
    }
}
