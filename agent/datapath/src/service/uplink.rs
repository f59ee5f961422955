//! Decides which of the host's links get the TC programs, and what clients reach through each.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use nix::net::if_::if_nametoindex;
use pintle_util::sort::CollectTree as _;

use super::PeerAddresses;
use crate::cidr::Address;
use crate::links::{HostLink, HostLinks, InterfaceSettings};

/// Which senders on a link reach ClusterIPs, pod addresses and the VXLAN port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterAccess {
    /// All of them. ClusterIPs are translated, and pod-to-pod packets bypass netfilter.
    Open,
    /// ClusterIPs are not translated; the host's routes and firewall decide the rest.
    Kernel,
    /// Other nodes and their pods.
    NodesOnly,
    /// None, since no node is on this link.
    Closed,
}

/// A link with the TC programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedLink {
    /// The link.
    pub link: HostLink,
    /// Whether it serves NodePorts, host ports and external addresses.
    pub is_external: bool,
    /// Access to the cluster's internal addresses.
    pub cluster: ClusterAccess,
}

/// What the programs need while WireGuard is on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// The links that serve nothing, but must not leak either.
    pub(super) other_links: Vec<ServedLink>,
    /// Whether the uplink's overlay is the WireGuard device.
    pub(super) has_device: bool,
    pub(super) has_node_6: bool,
}

/// The links and addresses by which other machines reach the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    /// The node's IPv4 InternalIP.
    pub address: Ipv4Addr,
    /// Its IPv6 InternalIP, or else any IPv6 address of a served link.
    pub address_6: Option<Ipv6Addr>,
    /// By index. The overlay is not among them.
    pub links: BTreeMap<u32, ServedLink>,
    /// All of the node's addresses; its ports are at each of them.
    pub addresses: BTreeSet<IpAddr>,
    /// The overlay's interface, if there is any, and this node's addresses there.
    pub overlay: Option<(u32, Ipv4Addr, Option<Ipv6Addr>)>,
    /// The served links whose IPv4 subnets have at least two other nodes.
    pub shared_links: BTreeSet<u32>,
    /// Set while WireGuard is on.
    pub guard: Option<Guard>,
}

impl Uplink {
    /// For the node with these InternalIPs; `None` if no link needs the programs. The node may have lost its address:
    /// the other links are still served, and closed ones stay closed.
    pub fn plan(
        host: &HostLinks,
        (address, address_6): (Ipv4Addr, Option<Ipv6Addr>),
        peers: &PeerAddresses,
        settings: &InterfaceSettings,
        has_cni_plugins: bool,
    ) -> Option<Self> {
        let own = host.with_address(address.into());
        // With the node IP on a VPN, the Ethernet links are the untrusted underlay.
        let is_on_ethernet = own.is_some_and(|it| it.kind.has_ethernet_header());
        // With the node IP on loopback, any link may carry it, even one without an address (BGP unnumbered).
        let is_on_stub = own.is_some_and(|it| it.is_stub) && !has_cni_plugins;
        let serve = |link: &HostLink| {
            let is_primary = link.has(address.into());
            let has_node_ip = is_primary || address_6.is_some_and(|it| link.has(it.into()));
            let has_peer = || {
                link.usable()
                    .any(|it| peers.within(it.subnet).next().is_some())
            };
            // Behind any other link may be a plugin's pods, whose replies would be taken for clients' packets.
            let is_eligible = is_primary || !has_cni_plugins;
            let is_in_use = link.usable().next().is_some() || is_on_stub && link.is_up;
            let is_external = is_eligible && is_in_use && !settings.excludes(link);
            let cluster = if settings.closes(link) {
                if has_node_ip || is_on_stub || has_peer() {
                    ClusterAccess::NodesOnly
                } else {
                    ClusterAccess::Closed
                }
            } else if !(is_external || is_eligible && (has_node_ip || has_peer())) {
                return None;
            } else if is_on_ethernet
                && link.kind.has_ethernet_header()
                && link.primary_ipv4().is_some()
            {
                ClusterAccess::Open
            } else {
                ClusterAccess::Kernel
            };
            let link = link.clone();
            Some((
                link.index,
                ServedLink {
                    link,
                    is_external,
                    cluster,
                },
            ))
        };
        let links = host.iter().filter(|link| link.takes_programs());
        let links: BTreeMap<_, _> = links.filter_map(serve).collect_tree();
        let served = links.values().flat_map(|it| it.link.usable());
        let any_6 = served
            .filter(|it| it.ip.is_ipv6())
            .min_by_key(|it| it.state);
        let address_6 = address_6.or_else(|| Ipv6Addr::try_from_ip(any_6?.ip));
        let is_shared = |link: &HostLink| {
            let own = link.usable().filter(|it| it.ip.is_ipv4());
            let nodes = own.flat_map(|it| peers.within(it.subnet).take(2));
            nodes.collect_tree::<BTreeSet<_>>().len() >= 2
        };
        let shared = links.iter().filter(|(_, it)| is_shared(&it.link));
        let shared_links = shared.map(|(index, _)| *index).collect_tree();
        (!links.is_empty()).then(|| Self {
            address,
            address_6,
            links,
            addresses: host.usable().map(|(_, it)| it.ip).collect_tree(),
            overlay: None,
            shared_links,
            guard: None,
        })
    }

    /// With default settings and no peers, in the calling thread's network namespace.
    #[cfg(test)]
    pub(crate) fn of(address: IpAddr) -> Option<Self> {
        let (host, settings) = (HostLinks::read().ok()?, InterfaceSettings::default());
        let address = Ipv4Addr::try_from_ip(address)?;
        let address_6 = host.node_ipv6(address, &crate::links::NodeRoutes::default(), &settings);
        Self::plan(
            &host,
            (address, address_6),
            &PeerAddresses::default(),
            &settings,
            false,
        )
    }

    /// The served link that has the IPv4 InternalIP.
    pub fn node_link(&self) -> Option<&HostLink> {
        let links = self.links.values().map(|it| &it.link);
        links
            .filter(|link| link.has(self.address.into()))
            .min_by_key(|link| (link.is_stub, !link.is_up))
    }

    /// With WireGuard on. `device` replaces the overlay, and `has_node_6` says that there is an IPv6 InternalIP.
    #[must_use]
    pub fn guarded(
        mut self,
        host: &HostLinks,
        device: Option<(u32, Ipv4Addr, Option<Ipv6Addr>)>,
        has_node_6: bool,
    ) -> Self {
        let others = host
            .iter()
            .filter(|it| it.takes_programs() && !self.links.contains_key(&it.index));
        let others = others.map(|link| ServedLink {
            link: link.clone(),
            is_external: false,
            cluster: ClusterAccess::Kernel,
        });
        self.guard = Some(Guard {
            other_links: others.collect(),
            has_device: device.is_some(),
            has_node_6,
        });
        self.overlay = device.or(self.overlay);
        self
    }

    /// The host's links that get the programs.
    pub(super) fn attached(&self) -> impl Iterator<Item = &ServedLink> {
        let others = self.guard.iter().flat_map(|it| &it.other_links);
        self.links.values().chain(others)
    }

    /// With the overlay's interface, on which the node has these addresses.
    #[must_use]
    pub fn with_overlay(
        self,
        interface: &str,
        address: Ipv4Addr,
        address_6: Option<Ipv6Addr>,
    ) -> Self {
        let index = if_nametoindex(interface).ok();
        Self {
            overlay: index.map(|index| (index, address, address_6)),
            ..self
        }
    }
}
