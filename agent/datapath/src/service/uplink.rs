//! Which interfaces have the node's addresses.
//!
//! Watches nothing: it looks when it is asked, in the network namespace of the caller. Who reacts
//! next: the data path, which serves clients outside the cluster there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use nix::net::if_::{InterfaceFlags, if_nametoindex};

use crate::link_names::is_own_link;
use crate::netlink::balanced_addresses;

/// The interface by which the world reaches the node, and others by which it may.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    /// Its name, in the network namespace of the caller.
    pub interface: String,
    /// Its index.
    pub ifindex: u32,
    /// The node's address, which is on it.
    pub address: Ipv4Addr,
    /// An IPv6 address that others can reach, on the same interface.
    pub address_6: Option<Ipv6Addr>,
    /// Other interfaces with addresses of the node, by index.
    pub others: BTreeMap<u32, String>,
    /// All of the node's addresses; its ports are at each of them.
    pub addresses: BTreeSet<IpAddr>,
    /// The overlay's interface, if there is any, and this node's addresses there.
    pub overlay: Option<(u32, Ipv4Addr, Option<Ipv6Addr>)>,
    /// Addresses of the other nodes, which may hand on what is for ports there.
    pub peers: BTreeSet<IpAddr>,
}

impl Uplink {
    /// The interface that has the node's address; `None` while none has it, or one on which packets
    /// do not begin with an Ethernet header, as on tunnels.
    pub fn of(address: IpAddr) -> Option<Self> {
        let IpAddr::V4(address) = address else {
            return None;
        };
        let interfaces: Vec<_> = nix::ifaddrs::getifaddrs().ok()?.collect();
        let is_ethernet = |name: &str| {
            interfaces.iter().any(|interface| {
                let link = interface.address.as_ref();
                let link = link.and_then(|link| link.as_link_addr());
                interface.interface_name == name
                    && link.is_some_and(|link| link.hatype() == libc::ARPHRD_ETHER)
            })
        };
        let mut found = None;
        let (mut others, mut addresses) = (BTreeMap::new(), BTreeSet::new());
        let mut at_6 = Vec::new();
        let balanced = balanced_addresses();
        for interface in &interfaces {
            let name = &interface.interface_name;
            if interface.flags.contains(InterfaceFlags::IFF_LOOPBACK) || is_own_link(name) {
                continue;
            }
            let own = interface.address.as_ref();
            if let Some(own) = own.and_then(|own| own.as_sockaddr_in6()) {
                if !own.ip().is_unicast_link_local() && !balanced.contains(&own.ip()) {
                    addresses.insert(own.ip().into());
                    at_6.push((name, own.ip()));
                }
                continue;
            }
            let Some(own) = own.and_then(|own| own.as_sockaddr_in()) else {
                continue;
            };
            addresses.insert(own.ip().into());
            if own.ip() == address && found.is_none() {
                found = Some(name);
            } else if is_ethernet(name)
                && let Ok(index) = if_nametoindex(name.as_str())
            {
                others.insert(index, name.clone());
            }
        }
        let name = found?;
        if !is_ethernet(name) {
            tracing::warn!(
                interface = name,
                "NodePorts are not served: not an Ethernet interface"
            );
            return None;
        }
        let ifindex = if_nametoindex(name.as_str()).ok()?;
        others.remove(&ifindex);
        Some(Self {
            interface: name.clone(),
            ifindex,
            address,
            address_6: at_6.iter().find(|(on, _)| *on == name).map(|(_, at)| *at),
            others,
            addresses,
            overlay: None,
            peers: BTreeSet::new(),
        })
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
