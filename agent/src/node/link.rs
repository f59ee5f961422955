//! What addresses a machine has on its link, so that no range of its cluster takes them.
//!
//! Watches nothing: it looks when it is asked, in the network namespace of the caller. Who reacts next:
//! `pintle up` and `pintle agent`, which refuse such a cluster, and `pintle status`.

use std::fmt;
use std::net::IpAddr;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;
use pintle_datapath::netlink::balanced_addresses;
use pintle_kube_types::cidr::IpNet;

/// An address of this machine. As text, `192.0.2.7/24 on eth0`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkAddress {
    /// The address.
    pub address: IpAddr,
    /// How many of its bits all machines on the link have in common.
    pub prefix: u32,
    /// The interface that has it.
    pub interface: String,
}

impl LinkAddress {
    /// Those of the interface that has the node's address; none while there is no such interface.
    pub fn all(node: IpAddr) -> Vec<Self> {
        let interfaces = getifaddrs().into_iter().flatten();
        let mut all: Vec<Self> = interfaces.filter_map(|one| Self::read(&one)).collect();
        let own = all.iter().find(|own| own.address == node);
        let Some(interface) = own.map(|own| own.interface.clone()) else {
            return Vec::new();
        };
        // Those of load balancers come and go, and are for the cluster.
        let balanced = balanced_addresses();
        let is_balanced =
            |address| matches!(address, IpAddr::V6(address) if balanced.contains(&address));
        all.retain(|own| own.interface == interface && !is_balanced(own.address));
        all
    }

    fn read(interface: &InterfaceAddress) -> Option<Self> {
        let mask = ip(interface.netmask.as_ref()?)?;
        Some(Self {
            address: ip(interface.address.as_ref()?)?,
            prefix: match mask {
                IpAddr::V4(mask) => mask.to_bits().count_ones(),
                IpAddr::V6(mask) => mask.to_bits().count_ones(),
            },
            interface: interface.interface_name.clone(),
        })
    }

    /// The one that lies in one of these ranges, and that range.
    pub fn taken(own: &[Self], ranges: &[IpNet]) -> Option<(Self, IpNet)> {
        ranges.iter().find_map(|range| {
            let taken = own.iter().find(|own| range.contains(&own.address))?;
            Some((taken.clone(), *range))
        })
    }
}

impl fmt::Display for LinkAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} on {}", self.address, self.prefix, self.interface)
    }
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| v4.ip().into());
    v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_range_takes_an_address_that_lies_in_it_and_not_its_neighbours() {
        let loopback = LinkAddress::all(Ipv4Addr::LOCALHOST.into());
        let own = loopback.iter().find(|own| own.address.is_ipv4()).unwrap();
        assert_eq!(own.to_string(), "127.0.0.1/8 on lo");
        let taken = |range: &str| {
            let ranges = ["10.96.0.0/16".parse().unwrap(), range.parse().unwrap()];
            LinkAddress::taken(&loopback, &ranges).map(|(own, _)| own.address)
        };
        assert_eq!(taken("127.0.0.0/16"), Some(own.address));
        assert_eq!(taken("127.1.0.0/16"), None, "the rest of a large network");
        assert!(LinkAddress::all(Ipv4Addr::BROADCAST.into()).is_empty());
    }
}
