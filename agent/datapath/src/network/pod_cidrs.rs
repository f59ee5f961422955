//! Decides which node owns each `podCIDR`. Routes, the data path's list of nodes and NetworkPolicy all follow it.
//!
//! An administrator or an earlier release may have stored CIDRs that overlap. A node always keeps its own CIDRs; among
//! the others the oldest Node wins. A node reports its addresses itself, so they never cost a third node its CIDR: an
//! InternalIP inside an owned CIDR is ignored instead. Pure.
//!
//! An update decides again for the changed nodes, the irregular ones, and the owners of CIDRs that overlap theirs. Any
//! other node owns all of its CIDRs and has no address in a `podCIDR`, so its outcome depends on none of these.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cidr::overlaps;
use pintle_kube_types::nat;
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_view::journal::Changes;

pub use self::table::PeerTable;
pub(crate) use self::table::Site;
use super::{PeerRoute, PeerRoute6};
use crate::cidr::{self, Address as _};

/// The outcome for all nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodCidrs {
    /// The cluster's pod CIDRs, which are disjoint from its Service CIDRs.
    cluster: Vec<IpNet>,
    own: Option<Claim>,
    peers: BTreeMap<String, Peer>,
    /// Disjoint.
    owners: BTreeMap<IpNet, String>,
    /// The peers with a conflict, or with an InternalIP in the cluster's pod CIDRs.
    irregular: BTreeSet<String>,
}

/// The outcome for another node.
#[derive(Debug, PartialEq, Eq)]
struct Peer {
    claim: Claim,
    ignored: Vec<IpNet>,
    route: Option<PeerRoute>,
    conflicts: Vec<String>,
}

/// What an update may have changed.
#[derive(Debug, Default)]
pub(crate) struct Affected {
    /// The peers that have changed, or whose route has.
    pub(crate) nodes: BTreeSet<String>,
    /// [`PodCidrs::admits`] is the same as before outside these.
    pub(crate) cidrs: BTreeSet<IpNet>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Claim {
    name: String,
    created: Option<Timestamp>,
    /// Sorted.
    cidrs: Vec<IpNet>,
    addresses: Vec<IpAddr>,
    external: Option<Ipv4Addr>,
}

impl Claim {
    fn of(node: &Node) -> Self {
        let spec = node.spec.iter();
        let cidrs = spec.flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
        let cidrs: BTreeSet<_> = cidrs.filter_map(|cidr| cidr::parse(cidr)).collect_tree();
        Self {
            name: node.name().to_owned(),
            created: node.metadata.creation_timestamp.as_ref().map(|time| time.0),
            cidrs: Vec::from_iter(cidrs),
            addresses: node.internal_ips().collect(),
            external: nat::external_ip(node),
        }
    }

    /// The lower one wins. Between Nodes of the same second, a CIDR of a size that the allocator does not hand out loses.
    fn rank(&self) -> (Option<Timestamp>, bool, &str) {
        let has_odd_size = self.cidrs.iter().any(|cidr| match cidr {
            IpNet::V4(cidr) => cidr.prefix_len() != 24,
            IpNet::V6(cidr) => cidr.prefix_len() != 64,
        });
        (self.created, has_odd_size, &self.name)
    }
}

impl Peer {
    fn owned(&self) -> impl Iterator<Item = IpNet> {
        let cidrs = self.claim.cidrs.iter().copied();
        cidrs.filter(|cidr| !self.ignored.contains(cidr))
    }
}

impl PodCidrs {
    /// Without nodes, for a cluster with these pod CIDRs.
    pub(crate) fn new(cluster: Vec<IpNet>) -> Self {
        Self {
            cluster,
            ..Self::default()
        }
    }

    /// With these nodes.
    pub fn resolve(cluster: &[IpNet], own: Option<&Node>, peers: &[Arc<Node>]) -> Self {
        let named = |it: &Arc<Node>| (it.name().to_owned(), it.clone());
        let mut all = Self::new(cluster.to_vec());
        all.update(own, Changes::complete(peers.iter().map(named)));
        all
    }

    pub(crate) fn has_cluster_cidrs(&self) -> bool {
        !self.cluster.is_empty()
    }

    /// Takes this node as it is now, and the other nodes that have changed.
    pub(crate) fn update(
        &mut self,
        own: Option<&Node>,
        peers: Changes<String, Arc<Node>>,
    ) -> Affected {
        let (own, mut affected) = (own.map(Claim::of), Affected::default());
        let is_whole = peers.is_complete || own != self.own;
        if !is_whole && peers.entries.is_empty() {
            return affected;
        }
        let mut claims = Vec::new();
        for (name, node) in peers.against(self.peers.keys()) {
            affected.nodes.insert(name.clone());
            claims.extend(node.map(|it| Claim {
                name,
                ..Claim::of(&it)
            }));
        }
        let mut before = if is_whole {
            let both = self.own.iter().chain(&own);
            affected.cidrs.extend(both.flat_map(|it| &it.cidrs));
            self.release_all(own)
        } else {
            self.release_related(&affected.nodes, &claims)
        };
        let unchanged = before.iter().filter(|it| !affected.nodes.contains(it.0));
        claims.extend(unchanged.map(|(_, it)| it.claim.clone()));
        claims.order_by(|a, b| a.rank().cmp(&b.rank()));
        let peers: Vec<Peer> = claims.into_iter().map(|it| self.assign(it)).collect();
        for mut peer in peers {
            peer.route = self.route(&mut peer);
            let name = peer.claim.name.clone();
            if before.get(&name) == Some(&peer) {
                before.remove(&name);
            } else {
                affected.nodes.insert(name.clone());
                affected.cidrs.extend(&peer.claim.cidrs);
            }
            let mut addresses = peer.claim.addresses.iter();
            if !peer.conflicts.is_empty() || addresses.any(|it| self.is_in_cluster(*it)) {
                self.irregular.insert(name.clone());
            }
            self.peers.insert(name, peer);
        }
        let released = before.values().flat_map(|it| &it.claim.cidrs);
        affected.cidrs.extend(released);
        affected
    }

    fn release_all(&mut self, own: Option<Claim>) -> BTreeMap<String, Peer> {
        self.irregular.clear();
        self.owners.clear();
        if let Some(own) = &own {
            let cidrs = own.cidrs.iter();
            self.owners.extend(cidrs.map(|it| (*it, own.name.clone())));
        }
        self.own = own;
        take(&mut self.peers)
    }

    /// Removes the peers whose outcome may depend on the `changed` ones, which make these `claims` now.
    fn release_related(
        &mut self,
        changed: &BTreeSet<String>,
        claims: &[Claim],
    ) -> BTreeMap<String, Peer> {
        let irregular = take(&mut self.irregular);
        let names = irregular.union(changed);
        let mut released: BTreeMap<_, _> = names.filter_map(|it| self.release(it)).collect_tree();
        let claims = released.values().map(|it| &it.claim).chain(claims);
        let cidrs = claims.flat_map(|it| &it.cidrs);
        let owners = cidrs.flat_map(|it| self.overlapping(*it));
        let owners: Vec<String> = owners.map(|(_, owner)| owner.clone()).collect();
        released.extend(owners.iter().filter_map(|it| self.release(it)));
        released
    }

    fn release(&mut self, name: &str) -> Option<(String, Peer)> {
        let (name, peer) = self.peers.remove_entry(name)?;
        for cidr in peer.owned() {
            self.owners.remove(&cidr);
        }
        Some((name, peer))
    }

    /// Gives a peer those of its CIDRs that are free.
    fn assign(&mut self, claim: Claim) -> Peer {
        let (mut ignored, mut conflicts, name) = (Vec::new(), Vec::new(), &claim.name);
        for &cidr in &claim.cidrs {
            if let Some(reason) = self.objection(cidr, &claim) {
                conflicts.push(format!(
                    "ignoring podCIDR {cidr} of node {name}: it {reason}"
                ));
                ignored.push(cidr);
            } else {
                self.owners.insert(cidr, name.clone());
            }
        }
        Peer {
            claim,
            ignored,
            route: None,
            conflicts,
        }
    }

    /// To the other nodes' pods, the oldest Node's first.
    pub fn routes(&self) -> Vec<PeerRoute> {
        let mut peers: Vec<_> = self.peers.values().collect();
        peers.order_by_key(|it| it.claim.rank());
        peers.iter().filter_map(|it| it.route.clone()).collect()
    }

    /// What is ignored, and why.
    pub fn conflicts(&self) -> Vec<String> {
        let peers = self.irregular.iter().filter_map(|it| self.peers.get(it));
        peers.flat_map(|it| &it.conflicts).cloned().collect()
    }

    /// Whether a pod of `node` can have this address. One outside all `podCIDR`s may be from a CNI plugin.
    pub fn admits(&self, node: &str, address: IpAddr) -> bool {
        if let Some(owner) = self.owner(address) {
            return owner == node;
        }
        let mut ignored = self.peers.get(node).into_iter().flat_map(|it| &it.ignored);
        !ignored.any(|cidr| cidr.contains(&address))
    }

    /// The cluster's pod CIDRs.
    pub(crate) fn cluster(&self) -> &[IpNet] {
        &self.cluster
    }

    /// This node's `podCIDR`s.
    pub(crate) fn own(&self) -> impl Iterator<Item = IpNet> {
        self.own.iter().flat_map(|it| &it.cidrs).copied()
    }

    /// The `podCIDR`s that another node owns.
    pub(crate) fn of_peer(&self, name: &str) -> impl Iterator<Item = IpNet> + use<'_> {
        self.peers.get(name).into_iter().flat_map(Peer::owned)
    }

    pub(crate) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// The node whose `podCIDR` has this address.
    pub fn owner(&self, address: IpAddr) -> Option<&str> {
        Some(self.overlapping(IpNet::from(address)).next()?.1)
    }

    fn is_in_cluster(&self, address: IpAddr) -> bool {
        self.cluster.iter().any(|it| it.contains(&address))
    }

    fn objection(&self, cidr: IpNet, claim: &Claim) -> Option<String> {
        if !self.cluster.iter().any(|all| all.contains(&cidr)) {
            return Some("is not within the cluster's pod CIDR".to_owned());
        }
        if let Some((other, owner)) = self.overlapping(cidr).next() {
            return Some(format!("overlaps {other} of node {owner}"));
        }
        self.own.iter().chain([claim]).find_map(|node| {
            let address = node.addresses.iter().find(|it| cidr.contains(*it))?;
            Some(format!(
                "contains the address {address} of node {}",
                node.name
            ))
        })
    }

    /// CIDRs are ordered by network and prefix length, so only the one before and a run of those after can overlap.
    fn overlapping(&self, cidr: IpNet) -> impl Iterator<Item = (&IpNet, &String)> {
        let overlap = move |(other, _): &(&IpNet, &String)| overlaps(**other, cidr);
        let before = self.owners.range(..cidr).next_back().filter(overlap);
        let after = self.owners.range(cidr..).take_while(overlap);
        before.into_iter().chain(after)
    }

    /// The peer's ExternalIP, unless both nodes are behind the same NAT. It only ever receives that peer's own traffic,
    /// so nodes may share it.
    fn external(&self, peer: &mut Peer) -> Option<Ipv4Addr> {
        let claim = &peer.claim;
        let external = claim.external?;
        let address = IpAddr::V4(external);
        if !nat::is_endpoint(external) || self.is_in_cluster(address) {
            peer.conflicts.push(format!(
                "ignoring ExternalIP {address} of node {}: expected a routable unicast address outside the pod CIDR",
                claim.name
            ));
            return None;
        }
        let mut own = self.own.iter();
        let is_shared =
            own.any(|it| it.external == claim.external || it.addresses.contains(&address));
        (!is_shared && !claim.addresses.contains(&address)).then_some(external)
    }

    fn route(&self, peer: &mut Peer) -> Option<PeerRoute> {
        let external = self.external(peer);
        let (name, mut addresses) = (peer.claim.name.clone(), peer.claim.addresses.clone());
        let mut conflict = None;
        addresses.retain(|address| {
            let Some(owner) = self.owner(*address) else {
                return true;
            };
            conflict = Some(format!(
                "ignoring InternalIP {address} of node {name}: it is in the podCIDR of node {owner}"
            ));
            false
        });
        peer.conflicts.extend(conflict);
        let addresses = || addresses.iter().copied();
        let ipv6 = peer.owned().find_map(Ipv6Addr::try_from_net);
        let ipv6 = ipv6.map(|pods| PeerRoute6 {
            pods,
            address: addresses().find_map(Ipv6Addr::try_from_ip),
        });
        let pods = peer.owned().find_map(Ipv4Addr::try_from_net)?;
        let address = addresses().find_map(Ipv4Addr::try_from_ip)?;
        Some(PeerRoute {
            name,
            pods,
            address,
            external,
            ipv6,
        })
    }
}

#[cfg(test)]
pub(super) mod tests;
