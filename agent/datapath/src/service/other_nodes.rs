//! The addresses and frontends of the other nodes, which this node translates for its own pods. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use foldhash::HashMap;
use pintle_kube_types::external::ExternalPort;
use pintle_kube_types::node_frontends::Target;
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_view::NodeAddresses;

/// See the module's description. This node is among them if it has an ExternalIP.
#[derive(Debug, Default)]
pub(super) struct OtherNodes {
    by_name: HashMap<String, NodeAddresses>,
    /// The nodes that have each InternalIP.
    internal: BTreeMap<IpAddr, BTreeSet<String>>,
    /// The nodes that have each address, in the order in which they got it.
    holders: HashMap<IpAddr, Vec<String>>,
    /// The nodes that report each frontend. Several may share an address.
    reports: BTreeMap<ExternalPort, BTreeMap<String, Target>>,
    /// The frontends at which each Service is reported, with the node.
    of_services: HashMap<String, BTreeSet<(ExternalPort, String)>>,
    /// The ports that the cluster depends on, such as the API's, which no report can take.
    endpoints: BTreeSet<ExternalPort>,
}

impl OtherNodes {
    /// Replaces or removes a node. Returns the old and the new target of each frontend that changes, with its node.
    pub(super) fn set(&mut self, name: &str, new: NodeAddresses) -> Vec<(String, Target)> {
        let old = self.by_name.get(name).cloned().unwrap_or_default();
        let mut affected = BTreeSet::new();
        for node in [&old, &new] {
            affected.extend(frontends(node).map(|(at, _)| *at));
            for &address in &node.internal {
                let first = ExternalPort {
                    address,
                    port: 0,
                    protocol: 0,
                };
                let ports = self.reports.range(first..).map(|(at, _)| *at);
                affected.extend(ports.take_while(|at| at.address == address));
            }
        }
        let targets = |nodes: &Self| -> Vec<_> {
            let owned = |(node, target): (&String, &Target)| (node.clone(), target.clone());
            let all = affected.iter();
            all.map(|at| nodes.target(at).map(owned)).collect()
        };
        let before = targets(self);
        self.unindex(name, &old);
        self.index(name, &new);
        self.move_addresses(name, &old, &new);
        if new == NodeAddresses::default() {
            self.by_name.remove(name);
        } else {
            self.by_name.insert(name.to_owned(), new);
        }
        let changes = before.into_iter().zip(targets(self));
        let changes = changes.filter(|(old, new)| old != new);
        changes.flat_map(<[_; 2]>::from).flatten().collect()
    }

    /// Replaces the cluster's endpoints. Returns each report of a frontend that this frees or reserves, with its node.
    pub(super) fn reserve(&mut self, endpoints: &BTreeSet<ExternalPort>) -> Vec<(String, Target)> {
        let changed = self.endpoints.symmetric_difference(endpoints);
        let reports = changed.filter_map(|at| self.reports.get(at)).flatten();
        let reports = reports
            .map(|(node, target)| (node.clone(), target.clone()))
            .collect();
        self.endpoints.clone_from(endpoints);
        reports
    }

    fn move_addresses(&mut self, name: &str, old: &NodeAddresses, new: &NodeAddresses) {
        let [old, new] = [old, new].map(|it| addresses(it).collect_tree::<BTreeSet<_>>());
        for address in old.difference(&new) {
            let holders = self.holders.entry(*address).or_default();
            holders.retain(|it| it != name);
            if holders.is_empty() {
                self.holders.remove(address);
            }
        }
        for address in new.difference(&old) {
            let holders = self.holders.entry(*address).or_default();
            holders.push(name.to_owned());
        }
    }

    fn index(&mut self, name: &str, node: &NodeAddresses) {
        for address in &node.internal {
            let nodes = self.internal.entry(*address).or_default();
            nodes.insert(name.to_owned());
        }
        for (at, target) in frontends(node) {
            let nodes = self.reports.entry(*at).or_default();
            nodes.insert(name.to_owned(), target.clone());
            if let Target::Service(key) = target {
                let ports = self.of_services.entry(key.clone()).or_default();
                ports.insert((*at, name.to_owned()));
            }
        }
    }

    fn unindex(&mut self, name: &str, node: &NodeAddresses) {
        for address in &node.internal {
            if let Some(nodes) = self.internal.get_mut(address)
                && nodes.remove(name)
                && nodes.is_empty()
            {
                self.internal.remove(address);
            }
        }
        for (at, target) in frontends(node) {
            if let Some(nodes) = self.reports.get_mut(at)
                && nodes.remove(name).is_some()
                && nodes.is_empty()
            {
                self.reports.remove(at);
            }
            if let Target::Service(key) = target
                && let Some(ports) = self.of_services.get_mut(key)
                && ports.remove(&(*at, name.to_owned()))
                && ports.is_empty()
            {
                self.of_services.remove(key);
            }
        }
    }

    /// The eligible node to which an address leads. An InternalIP is its node's alone. A failed node still reports the
    /// floating address that another has taken over, so the last one to get it wins, unless that is disconnected.
    fn holder(&self, address: IpAddr, is_eligible: &dyn Fn(&str) -> bool) -> Option<&String> {
        let owners = self.internal.get(&address);
        let newest_first = self.holders.get(&address)?.iter().rev();
        let mut eligible = newest_first
            .filter(|node| owners.is_none_or(|it| it.contains(*node)) && is_eligible(node));
        let is_connected = |node: &&String| {
            self.by_name
                .get(*node)
                .is_some_and(|it| !it.is_disconnected)
        };
        let connected = eligible.clone().find(is_connected);
        connected.or_else(|| eligible.next())
    }

    /// Where a reported frontend leads, and by which node's report.
    pub(super) fn target(&self, at: &ExternalPort) -> Option<(&String, &Target)> {
        let reports = self
            .reports
            .get(at)
            .filter(|_| !self.endpoints.contains(at))?;
        reports.get_key_value(self.holder(at.address, &|node| reports.contains_key(node))?)
    }

    /// The frontends that lead to the Service with this key.
    pub(super) fn of_service(&self, key: &str) -> impl Iterator<Item = ExternalPort> {
        let reported = self.of_services.get(key).into_iter().flatten();
        let own = reported.filter(move |(at, node)| self.target(at).is_some_and(|it| it.0 == node));
        own.map(|(at, _)| *at)
    }

    /// The frontends that lead to the pods of a node, each with its backend.
    pub(super) fn host_ports(&self, name: &str) -> Vec<(ExternalPort, SocketAddr)> {
        let reported = self.by_name.get(name).into_iter().flat_map(frontends);
        let own = reported.filter_map(|(at, _)| match self.target(at)? {
            (node, Target::Pod(backend)) if node == name => Some((*at, *backend)),
            _ => None,
        });
        own.collect()
    }

    /// The nodes that report any frontend.
    pub(super) fn with_frontends(&self) -> impl Iterator<Item = &String> {
        let all = self.by_name.iter();
        all.filter_map(|(name, node)| frontends(node).next().map(|_| name))
    }

    /// Whether pods can dial no node's address that this machine does not have.
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Whether there are nodes, and the reports of all of them are in use.
    pub(super) fn are_complete(&self) -> bool {
        !self.is_empty() && self.by_name.values().all(|it| it.frontends.is_some())
    }

    /// The addresses of one node, without the secondary ones that lead to another.
    pub(super) fn addresses_of(&self, name: &str) -> Vec<IpAddr> {
        let Some(node) = self.by_name.get(name) else {
            return Vec::new();
        };
        let is_held = |address| self.holder(address, &|_| true).is_some_and(|it| it == name);
        let own = addresses(node).filter(|it| !node.secondary.contains(it) || is_held(*it));
        own.collect()
    }

    /// Whether [`further_addresses`](Self::further_addresses) may change if a node gets these addresses.
    pub(super) fn would_move(&self, name: &str, new: &NodeAddresses) -> bool {
        let none = NodeAddresses::default();
        let old = self.by_name.get(name).unwrap_or(&none);
        old.external != new.external || old.secondary != new.secondary
    }

    /// The ExternalIPs of all nodes, and then their secondary addresses.
    pub(super) fn further_addresses(&self) -> Vec<IpAddr> {
        let nodes = || self.by_name.values();
        let external: BTreeSet<IpAddr> =
            nodes().flat_map(|it| &it.external).copied().collect_tree();
        let mut secondary: Vec<IpAddr> = nodes().flat_map(|it| &it.secondary).copied().collect();
        secondary.retain(|it| !external.contains(it));
        secondary.order();
        secondary.dedup();
        external.into_iter().chain(secondary).collect()
    }

    /// Whether an address is among those.
    pub(super) fn has_further_address(&self, address: IpAddr) -> bool {
        let mut nodes = self.by_name.values();
        nodes.any(|it| it.external.contains(&address) || it.secondary.contains(&address))
    }
}

fn addresses(node: &NodeAddresses) -> impl Iterator<Item = IpAddr> {
    let all = node.internal.iter().chain(&node.external);
    all.chain(&node.secondary).copied()
}

fn frontends(node: &NodeAddresses) -> impl Iterator<Item = (&ExternalPort, &Target)> {
    node.frontends.iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> ExternalPort {
        ExternalPort::tcp(text.parse().unwrap())
    }

    fn node(internal: &str, frontends: &[(&str, &Target)]) -> NodeAddresses {
        let all = frontends.iter().map(|(it, to)| (at(it), (*to).clone()));
        NodeAddresses {
            internal: vec![internal.parse().unwrap()],
            secondary: frontends.iter().map(|it| at(it.0).address).collect(),
            frontends: Some(all.collect()),
            ..NodeAddresses::default()
        }
    }

    #[test]
    fn no_report_takes_an_endpoint_of_the_cluster() {
        let (api, backend) = ("203.0.113.1:6443", "10.244.1.9:80".parse().unwrap());
        let pod = Target::Pod(backend);
        let mut nodes = OtherNodes::default();
        nodes.set("b", node("192.0.2.2", &[(api, &pod)]));
        let report = [("b".to_owned(), pod)];
        assert_eq!(nodes.reserve(&[at(api)].into()), report);
        assert_eq!(nodes.host_ports("b"), []);
        assert_eq!(nodes.reserve(&BTreeSet::new()), report);
        assert_eq!(nodes.host_ports("b"), [(at(api), backend)]);
    }

    #[test]
    fn a_frontend_has_one_target_and_no_node_takes_anothers_internal_ip() {
        let backend = "10.244.1.9:80".parse().unwrap();
        let (pod, service) = (Target::Pod(backend), Target::Service("a/web".to_owned()));
        let [shared, of_c] = ["203.0.113.1:80", "192.0.2.3:80"];
        let mut nodes = OtherNodes::default();
        let of_b = node("192.0.2.2", &[(shared, &pod), (of_c, &pod)]);
        assert_eq!(nodes.set("b", of_b.clone()).len(), 2);
        assert_eq!(nodes.set("b", of_b), []);

        let changed = nodes.set("c", node("192.0.2.3", &[]));
        assert_eq!(changed, [("b".to_owned(), pod.clone())]);
        assert_eq!(nodes.host_ports("b"), [(at(shared), backend)]);

        let changed = nodes.set("c", node("192.0.2.3", &[(shared, &service)]));
        assert_eq!(changed, [("b".to_owned(), pod), ("c".to_owned(), service)]);
        assert_eq!(nodes.host_ports("b"), []);
        assert!(nodes.of_service("a/web").eq([at(shared)]));

        for name in ["b", "c"] {
            nodes.set(name, NodeAddresses::default());
        }
        assert!(nodes.reports.is_empty() && nodes.internal.is_empty() && nodes.holders.is_empty());
        assert!(nodes.of_services.is_empty() && !nodes.are_complete());
    }

    #[test]
    fn a_floating_address_leads_to_the_last_connected_node_that_got_it() {
        let (floating, target) = ("192.0.2.100:80", Target::Service("a/web".to_owned()));
        let mut nodes = OtherNodes::default();
        for (name, internal, is_disconnected, expected) in [
            ("b", "192.0.2.2", false, "b"),
            ("a", "192.0.2.1", false, "a"),
            ("b", "192.0.2.2", false, "a"),
            ("a", "192.0.2.1", true, "b"),
            ("b", "192.0.2.2", true, "a"),
        ] {
            let addresses = NodeAddresses {
                is_disconnected,
                ..node(internal, &[(floating, &target)])
            };
            nodes.set(name, addresses);
            assert_eq!(nodes.target(&at(floating)).unwrap().0, expected);
            let has_it = nodes.addresses_of(name).contains(&at(floating).address);
            assert_eq!(has_it, name == expected);
        }
    }
}
