//! The way to pods of nodes that share no link with this one: VXLAN (RFC 7348).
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
//! Changes one link of the node, which exists while a peer needs it, and its routes and
//! neighbours. Who reacts next: the kernel.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use rtnetlink::LinkVxlan;
use sha2::{Digest as _, Sha256};

use super::pod::set_ipv6;
use super::{NetworkConfig, NetworkError, PeerRoute};
use crate::cidr::Address;
use crate::link_names::{link_alias, link_prefix};
use crate::netlink::{GsoSize, Link, Mac, Netlink, NetlinkError, Route, Via};

/// The UDP port, which the BPF programs keep pods from.
const PORT: u16 = pintle_ebpf_abi::OVERLAY_PORT;
/// Outer Ethernet, IP, UDP and VXLAN headers.
const HEADERS: u32 = 50;

/// The overlay's link on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overlay {
    index: u32,
    /// Source addresses of what the node itself sends, so that answers come the same way.
    source: Ipv4Addr,
    source_6: Option<Ipv6Addr>,
    metric: u32,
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
        (source, source_6): (Ipv4Addr, Option<Ipv6Addr>),
        mtu: u32,
        gso_size: GsoSize,
        metric: u32,
    ) -> Result<Self, NetworkError> {
        let name = overlay_name(&config.instance_id);
        let (mac, mtu) = (mac(config.pod_cidr), mtu.saturating_sub(HEADERS));
        let mut present = netlink.link(&name)?;
        // The node had other pods' addresses, or another uplink, when it was made.
        let is_other = |link: &mut Link| link.address != Some(mac) || link.mtu != mtu;
        if let Some(old) = present.take_if(is_other) {
            netlink.delete_link(old.index)?;
        }
        let link = if let Some(link) = present {
            link
        } else {
            let vxlan = LinkVxlan::new(&name, network_id(config.cluster_cidr));
            let vxlan = vxlan.port(PORT).learning(false);
            let vxlan = vxlan.address(mac.to_vec()).mtu(mtu).up().build();
            netlink.add_link(format!("create the VXLAN interface {name}"), vxlan)?;
            netlink
                .link(&name)?
                .ok_or_else(|| NetworkError::LinkGone(name.clone()))?
        };
        gso_size.apply(netlink, &link)?;
        let alias = link_alias(&config.instance_id, "overlay");
        if link.alias.as_deref() != Some(&alias) {
            netlink.set_alias(link.index, &alias)?;
        }
        set_ipv6(&name, source_6.is_some());
        netlink.set_up(link.index)?;
        Ok(Self {
            index: link.index,
            source,
            source_6,
            metric,
        })
    }

    /// Makes the way to a node's pods, or brings it up to date.
    pub(super) fn connect(
        self,
        netlink: &mut Netlink,
        peer: &PeerRoute,
    ) -> Result<(), NetlinkError> {
        self.route(netlink, peer, peer.pods, Some(self.source))
    }

    /// The same to their IPv6 addresses, whether or not the others are reached so.
    pub(super) fn connect_6(
        self,
        netlink: &mut Netlink,
        peer: &PeerRoute,
        pods: Ipv6Net,
    ) -> Result<(), NetlinkError> {
        self.route(netlink, peer, pods, self.source_6)
    }

    fn route<A: Address>(
        self,
        netlink: &mut Netlink,
        peer: &PeerRoute,
        pods: A::Net,
        source: Option<A>,
    ) -> Result<(), NetlinkError> {
        let mac = mac(peer.pods);
        let next = A::network(pods);
        netlink.add_fdb_entry(self.index, mac, peer.address)?;
        netlink.add_neighbour(self.index, next, mac)?;
        netlink.add_route(&Route {
            destination: pods,
            via: Via::Overlay {
                next,
                index: self.index,
                metric: self.metric,
            },
            source,
        })
    }
}

/// Forgets where a node is, whose route goes or has gone another way.
pub(super) fn disconnect(
    netlink: &mut Netlink,
    index: u32,
    pods: Ipv4Net,
) -> Result<(), NetlinkError> {
    let mac = mac(pods);
    netlink.delete_neighbour(index, pods.network())?;
    netlink.delete_fdb_entry(index, mac)
}

/// Hardware address of a node's end: locally administered, unique by the node's PodCIDR.
fn mac(pods: Ipv4Net) -> Mac {
    let [a, b, c, d] = pods.network().octets();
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
