//! Decides which node owns each `podCIDR`. Routes, the data path's list of nodes and NetworkPolicy all follow it.
//!
//! An administrator or an earlier release may have stored CIDRs that overlap. A node always keeps its own CIDRs; among
//! the others the oldest Node wins. A node reports its addresses itself, so they never cost a third node its CIDR: an
//! InternalIP inside an owned CIDR is ignored instead. Pure.

mod cache;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::cidr::overlaps;
use pintle_kube_types::nat;

pub use self::cache::PodCidrCache;
use super::{PeerRoute, PeerRoute6};
use crate::cidr::{self, Address as _};

/// The outcome for all nodes.
#[derive(Debug, Default)]
pub struct PodCidrs {
    /// Disjoint.
    owners: BTreeMap<IpNet, String>,
    /// By node.
    ignored: BTreeMap<String, Vec<IpNet>>,
    /// To the other nodes' pods.
    pub routes: Vec<PeerRoute>,
    /// What is ignored, and why.
    pub conflicts: Vec<String>,
}

struct Claim<'a> {
    name: &'a str,
    /// Servers of 0.2.0 do not send it.
    created: Option<Timestamp>,
    cidrs: BTreeSet<IpNet>,
    addresses: Vec<IpAddr>,
    external: Option<Ipv4Addr>,
}

impl<'a> Claim<'a> {
    fn of(node: &'a Node) -> Self {
        let spec = node.spec.iter();
        let cidrs = spec.flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
        let addresses = node.status.iter().flat_map(|status| &status.addresses);
        let internal = addresses.flatten().filter(|it| it.type_ == "InternalIP");
        Self {
            name: node.metadata.name.as_deref().unwrap_or_default(),
            created: node.metadata.creation_timestamp.as_ref().map(|time| time.0),
            cidrs: cidrs.filter_map(|cidr| cidr::parse(cidr)).collect(),
            addresses: internal.filter_map(|it| it.address.parse().ok()).collect(),
            external: nat::external_ip(node),
        }
    }

    /// Whether a CIDR has a size that the allocator does not hand out. It decides between Nodes of the same second.
    fn is_irregular(&self) -> bool {
        self.cidrs.iter().any(|cidr| match cidr {
            IpNet::V4(cidr) => cidr.prefix_len() != 24,
            IpNet::V6(cidr) => cidr.prefix_len() != 64,
        })
    }
}

pub(crate) fn internal_ips(node: &Node) -> Vec<IpAddr> {
    Claim::of(node).addresses
}

impl PodCidrs {
    /// `cluster` has the cluster's pod CIDRs, which are disjoint from its Service CIDRs.
    pub fn resolve(cluster: &[IpNet], own: Option<&Node>, peers: &[Arc<Node>]) -> Self {
        let mut all = Self::default();
        let own = own.map(Claim::of);
        if let Some(own) = &own {
            let cidrs = own.cidrs.iter();
            all.owners
                .extend(cidrs.map(|cidr| (*cidr, own.name.to_owned())));
        }
        let mut peers: Vec<Claim<'_>> = peers.iter().map(|node| Claim::of(node)).collect();
        peers.sort_by_cached_key(|peer| (peer.created, peer.is_irregular(), peer.name));
        for peer in &peers {
            for cidr in &peer.cidrs {
                let name = peer.name.to_owned();
                if let Some(reason) = all.objection(*cidr, cluster, own.iter().chain([peer])) {
                    all.conflicts.push(format!(
                        "ignoring podCIDR {cidr} of node {name}: it {reason}"
                    ));
                    all.ignored.entry(name).or_default().push(*cidr);
                } else {
                    all.owners.insert(*cidr, name);
                }
            }
        }
        for mut peer in peers {
            peer.external = all.external(&peer, own.as_ref(), cluster);
            all.route(peer);
        }
        all
    }

    /// Whether a pod of `node` can have this address. One outside all `podCIDR`s may be from a CNI plugin.
    pub fn admits(&self, node: &str, address: IpAddr) -> bool {
        if let Some(owner) = self.owner(address) {
            return owner == node;
        }
        let mut ignored = self.ignored.get(node).into_iter().flatten();
        !ignored.any(|cidr| cidr.contains(&address))
    }

    /// The node whose `podCIDR` has this address.
    pub fn owner(&self, address: IpAddr) -> Option<&str> {
        Some(self.overlapping(IpNet::from(address))?.1)
    }

    fn objection<'a>(
        &self,
        cidr: IpNet,
        cluster: &[IpNet],
        mut nodes: impl Iterator<Item = &'a Claim<'a>>,
    ) -> Option<String> {
        if !cluster.iter().any(|all| all.contains(&cidr)) {
            return Some("is not within the cluster's pod CIDR".to_owned());
        }
        if let Some((other, owner)) = self.overlapping(cidr) {
            return Some(format!("overlaps {other} of node {owner}"));
        }
        nodes.find_map(|node| {
            let address = node.addresses.iter().find(|it| cidr.contains(*it))?;
            Some(format!(
                "contains the address {address} of node {}",
                node.name
            ))
        })
    }

    /// CIDRs are ordered by network and prefix length, so only the two neighbours can overlap.
    fn overlapping(&self, cidr: IpNet) -> Option<(&IpNet, &String)> {
        let before = self.owners.range(..=cidr).next_back();
        let mut neighbours = before.into_iter().chain(self.owners.range(cidr..).next());
        neighbours.find(|(other, _)| overlaps(**other, cidr))
    }

    /// The peer's ExternalIP, unless both nodes are behind the same NAT. It only ever receives that peer's own traffic,
    /// so nodes may share it.
    fn external(
        &mut self,
        peer: &Claim<'_>,
        own: Option<&Claim<'_>>,
        cluster: &[IpNet],
    ) -> Option<Ipv4Addr> {
        let external = peer.external?;
        let address = IpAddr::V4(external);
        if !nat::is_endpoint(external) || cluster.iter().any(|it| it.contains(&address)) {
            self.conflicts.push(format!(
                "ignoring ExternalIP {address} of node {}: expected a routable unicast address outside the pod CIDR",
                peer.name
            ));
            return None;
        }
        let is_shared =
            own.is_some_and(|it| it.external == peer.external || it.addresses.contains(&address));
        (!is_shared && !peer.addresses.contains(&address)).then_some(external)
    }

    fn route(&mut self, mut peer: Claim<'_>) {
        let name = peer.name;
        peer.cidrs
            .retain(|cidr| self.owners.get(cidr).is_some_and(|it| it == name));
        let mut conflict = None;
        peer.addresses.retain(|address| {
            let Some(owner) = self.owner(*address) else {
                return true;
            };
            conflict = Some(format!(
                "ignoring InternalIP {address} of node {name}: it is in the podCIDR of node {owner}"
            ));
            false
        });
        self.conflicts.extend(conflict);
        let addresses = || peer.addresses.iter().copied();
        let ipv6 = peer
            .cidrs
            .iter()
            .copied()
            .find_map(Ipv6Addr::try_from_net)
            .map(|pods| PeerRoute6 {
                pods,
                address: addresses().find_map(Ipv6Addr::try_from_ip),
            });
        if let Some(pods) = peer.cidrs.iter().copied().find_map(Ipv4Addr::try_from_net)
            && let Some(address) = addresses().find_map(Ipv4Addr::try_from_ip)
        {
            let name = name.to_owned();
            self.routes.push(PeerRoute {
                name,
                pods,
                address,
                external: peer.external,
                ipv6,
            });
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
