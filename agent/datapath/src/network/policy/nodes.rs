//! The nodes as peers of ClusterNetworkPolicies: their labels, by address. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::nat;
use pintle_view::journal::Changes;

use crate::cidr;
use crate::network::paths::gateway;

#[derive(Debug, PartialEq, Eq)]
struct Host {
    /// Of another node, only those that a policy reads.
    labels: BTreeMap<String, String>,
    addresses: Vec<IpAddr>,
}

impl Host {
    /// A node also has the first address of each `podCIDR`, at which pods reach the same listeners.
    fn of(node: &Node) -> Self {
        let listed = node
            .status
            .iter()
            .flat_map(|it| it.addresses.iter().flatten());
        let listed = listed.filter(|it| matches!(&*it.type_, "InternalIP" | nat::EXTERNAL_IP));
        let cidrs = node
            .spec
            .iter()
            .flat_map(|it| it.pod_cidrs.iter().flatten().chain(&it.pod_cidr));
        let gateways = cidrs.filter_map(|it| cidr::parse(it)).map(gateway);
        Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            addresses: listed
                .filter_map(|it| it.address.parse().ok())
                .chain(gateways)
                .collect(),
        }
    }
}

/// This node has the empty name.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    hosts: BTreeMap<String, Host>,
    by_address: BTreeMap<IpAddr, BTreeSet<String>>,
}

impl Nodes {
    /// Returns the addresses whose nodes have changed.
    pub(super) fn update(
        &mut self,
        own: Option<&Node>,
        others: Changes<String, Arc<Node>>,
    ) -> Vec<IpAddr> {
        let others = others.against(self.hosts.keys().filter(|it| !it.is_empty()));
        let others = others
            .iter()
            .map(|(name, node)| (name.as_str(), node.as_deref()));
        let mut touched = Vec::new();
        for (name, node) in others.chain([("", own)]) {
            let new = node.map(Host::of);
            if self.hosts.get(name) == new.as_ref() {
                continue;
            }
            for address in self
                .hosts
                .remove(name)
                .into_iter()
                .flat_map(|it| it.addresses)
            {
                touched.push(address);
                if let Some(names) = self.by_address.get_mut(&address) {
                    names.remove(name);
                    if names.is_empty() {
                        self.by_address.remove(&address);
                    }
                }
            }
            let Some(new) = new else { continue };
            for address in &new.addresses {
                touched.push(*address);
                self.by_address
                    .entry(*address)
                    .or_default()
                    .insert(name.to_owned());
            }
            self.hosts.insert(name.to_owned(), new);
        }
        touched
    }

    /// The labels of the nodes at an address. Several may share an ExternalIP.
    pub(super) fn at(&self, address: IpAddr) -> impl Iterator<Item = &BTreeMap<String, String>> {
        let names = self.by_address.get(&address).into_iter().flatten();
        names.filter_map(|name| Some(&self.hosts.get(name)?.labels))
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.by_address.keys().copied()
    }
}
