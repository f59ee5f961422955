//! VXLAN (RFC 7348), for the pods of nodes to which no direct route works.
//!
//! ```text
//!   10.244.8.0/24  via 10.244.8.0 dev pt<instance>vx        route
//!   10.244.8.0     0a:72:0a:f4:08:00                        neighbour
//!   0a:72:0a:f4:08:00  at 192.0.2.7                         where to send the packet in a packet
//! ```
//! Everything follows from a node's address and PodCIDR, so nodes tell each other nothing else,
//! nobody asks for a hardware address, and nothing is learnt from packets. The link's MTU is what is
//! left of the uplink's: the kernel tells senders, whose own MTU stays that of the uplink for
//! everybody nearer.
//!
//! Changes one link of the node, which exists while a peer needs it, its neighbours and its
//! [probe addresses](Transport::probe_address). Who reacts next: the kernel.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::NeighbourAttribute::{Destination, LinkLayerAddress};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourMessage};
use rtnetlink::LinkVxlan;
use sha2::{Digest as _, Sha256};

use super::paths::{Transport, minimum_mtu};
use super::pod::set_ipv6;
use super::{NetworkConfig, NetworkError, PeerRoute};
use crate::cidr::Address;
use crate::link_names::{link_alias, link_prefix};
use crate::netlink::{GsoSize, Link, Mac, Netlink, NetlinkError};

/// The UDP port, which the BPF programs keep pods from.
const PORT: u16 = pintle_ebpf_abi::OVERLAY_PORT;
/// Outer Ethernet, IP, UDP and VXLAN headers.
pub(super) const HEADERS: u32 = 50;

/// The overlay's link on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overlay {
    pub(super) index: u32,
    pub(super) mtu: u32,
}

/// Name of the link.
pub fn overlay_name(instance: &str) -> String {
    format!("{}vx", link_prefix(instance))
}

impl Overlay {
    /// The link, made if it is not there.
    pub(super) fn make(
        netlink: &mut Netlink,
        config: &NetworkConfig,
        mtu: u32,
        gso_size: GsoSize,
    ) -> Result<Self, NetworkError> {
        let name = overlay_name(&config.instance_id);
        let mac = mac(config.pod_cidr.network());
        // The kernel disables IPv6 on a link below its minimum. The outer packets are fragmented instead.
        let minimum = config.ipv6.map_or(0, |it| minimum_mtu(it.pod_cidr.into()));
        let mtu = mtu.saturating_sub(HEADERS).max(minimum);
        let mut present = netlink.link(&name)?;
        // The node had another `podCIDR` when it was made.
        let is_other = |link: &mut Link| link.address != Some(mac);
        if let Some(old) = present.take_if(is_other) {
            netlink.delete_link(old.index)?;
        }
        let link = if let Some(link) = present {
            link
        } else {
            let vxlan = LinkVxlan::new(&name, network_id(config.cluster_cidr));
            let vxlan = vxlan.port(PORT).learning(false);
            let vxlan = vxlan.address(mac.to_vec()).mtu(mtu).up().build();
            let what =
                format!("create the VXLAN interface {name} (the kernel needs the module vxlan)");
            netlink.add_link(what, vxlan)?;
            netlink
                .link(&name)?
                .ok_or_else(|| NetworkError::LinkGone(name.clone()))?
        };
        if link.mtu != mtu {
            netlink.set_mtu(link.index, mtu)?;
        }
        gso_size.apply(netlink, &link)?;
        let alias = link_alias(&config.instance_id, "overlay");
        if link.alias.as_deref() != Some(&alias) {
            netlink.set_alias(link.index, &alias)?;
        }
        set_ipv6(&name, config.ipv6.is_some());
        netlink.set_up(link.index)?;
        let overlay = Self {
            index: link.index,
            mtu,
        };
        overlay.add_probe_addresses::<Ipv4Addr>(netlink, config.pod_cidr)?;
        if let Some(ipv6) = config.ipv6 {
            overlay.add_probe_addresses::<Ipv6Addr>(netlink, ipv6.pod_cidr)?;
        }
        Ok(overlay)
    }

    fn add_probe_addresses<A: Address>(
        self,
        netlink: &mut Netlink,
        pods: A::Net,
    ) -> Result<(), NetlinkError> {
        let present = netlink.addresses::<A>(self.index)?;
        for transport in [Transport::Vxlan, Transport::Direct] {
            // Replacing an address would notify the monitors, which would start another pass.
            if let Some(address) = A::try_from_ip(transport.probe_address(pods.into()))
                && !present.contains(&address)
            {
                netlink.add_address(self.index, address)?;
            }
        }
        Ok(())
    }

    /// Adds the entries for one of a peer's CIDRs. The IPv4 neighbour outlives the forwarding entry, which
    /// [`retain`](Self::retain) finds by it.
    pub(super) fn connect(
        self,
        netlink: &mut Netlink,
        peer: &PeerRoute,
        pods: IpNet,
    ) -> Result<(), NetlinkError> {
        let mac = mac(peer.pods.network());
        netlink.add_neighbour(self.index, peer.pods.network(), mac)?;
        if let IpNet::V6(pods) = pods {
            netlink.add_neighbour(self.index, pods.network(), mac)?;
        }
        netlink.add_fdb_entry(self.index, mac, peer.endpoint())
    }

    /// Removes the entries of all other neighbours.
    pub(super) fn retain(
        self,
        netlink: &mut Netlink,
        config: &NetworkConfig,
        neighbours: &BTreeSet<IpAddr>,
    ) -> Result<(), NetlinkError> {
        let mut entries = netlink.permanent_neighbours()?;
        entries.retain(|(index, address)| *index == self.index && !neighbours.contains(address));
        entries
            .into_iter()
            .try_for_each(|(_, address)| self.disconnect(netlink, config, address))
    }

    /// Removes the entries of one neighbour.
    pub(super) fn disconnect(
        self,
        netlink: &mut Netlink,
        config: &NetworkConfig,
        address: IpAddr,
    ) -> Result<(), NetlinkError> {
        match address {
            IpAddr::V4(address) if config.cluster_cidr.contains(&address) => {
                netlink.delete_fdb_entry(self.index, mac(address))?;
                netlink.delete_neighbour(self.index, address)
            }
            // The remote end of a forwarding entry.
            IpAddr::V4(_) => Ok(()),
            IpAddr::V6(address) => netlink.delete_neighbour(self.index, address),
        }
    }
}

/// The neighbour that a neighbour entry or a forwarding entry of the overlay is for.
pub(super) fn neighbour_of(entry: &NeighbourMessage) -> Option<IpAddr> {
    let is_forwarding = entry.header.family == AddressFamily::Bridge;
    entry.attributes.iter().find_map(|it| match it {
        LinkLayerAddress(bytes) if is_forwarding => {
            let network = Ipv4Addr::from(*bytes.last_chunk::<4>()?);
            (*bytes == mac(network)).then_some(network.into())
        }
        Destination(NeighbourAddress::Inet(it)) if !is_forwarding => Some((*it).into()),
        Destination(NeighbourAddress::Inet6(it)) if !is_forwarding => Some((*it).into()),
        _ => None,
    })
}

/// Hardware address of a node's end: locally administered, unique by the node's PodCIDR.
fn mac(pod_network: Ipv4Addr) -> Mac {
    let [a, b, c, d] = pod_network.octets();
    [0x0a, 0x72, a, b, c, d]
}

/// The VXLAN network identifier: the same on all nodes of a cluster, and another for a cluster that
/// shares a machine with it, whose pods have other addresses.
fn network_id(cluster: Ipv4Net) -> u32 {
    let hash = Sha256::digest(cluster.to_string().as_bytes());
    u32::from_be_bytes([0, hash[0], hash[1], hash[2]]).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_on_one_machine_have_networks_of_their_own() {
        let id = |cidr: &str| network_id(cidr.parse().unwrap());
        assert_eq!(id("10.244.0.0/16"), id("10.244.0.0/16"));
        assert_ne!(id("10.244.0.0/16"), id("10.245.0.0/16"));
        assert!(id("10.244.0.0/16") < 1 << 24);
    }
}
