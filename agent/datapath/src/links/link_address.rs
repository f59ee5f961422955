//! What addresses a machine has on its links, so that no range of its cluster takes them.
//!
//! Watches nothing: it looks when it is asked, in the network namespace of the caller. Who reacts next:
//! `pintle up` and `pintle agent`, which refuse such a cluster, and `pintle status`.

use std::fmt;
use std::net::IpAddr;

use pintle_kube_types::cidr::IpNet;

use super::HostLinks;

/// An address of this machine. As text, `192.0.2.7/24 on eth0`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkAddress {
    /// The address.
    pub address: IpAddr,
    /// How many of its bits all machines on the link have in common.
    pub prefix: u32,
    /// The interface that has it.
    pub interface: String,
    /// Whether that interface has the node's address.
    pub is_on_node_link: bool,
}

impl LinkAddress {
    /// Those of all links. A single address on loopback or a dummy is left out, unless the node's is there too:
    /// node-local DNS caches and other proxies bind ClusterIPs that way.
    pub fn of(links: &HostLinks, node: IpAddr) -> Vec<Self> {
        let all = links
            .iter()
            .flat_map(|link| link.addresses.iter().map(move |it| (link, it)));
        all.filter(|(link, it)| !(link.is_stub && it.is_single()) || link.has(node))
            .map(|(link, it)| Self {
                address: it.ip,
                prefix: it.subnet.prefix_len().into(),
                interface: link.name.clone(),
                is_on_node_link: link.has(node),
            })
            .collect()
    }

    /// Whether a CIDR of the cluster contains it. CNI plugins give their own links addresses from the pod CIDR.
    pub fn conflicts(&self, cidr: IpNet, is_of_plugins: bool) -> bool {
        cidr.contains(&self.address) && (self.is_on_node_link || !is_of_plugins)
    }
}

impl fmt::Display for LinkAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} on {}", self.address, self.prefix, self.interface)
    }
}

#[cfg(test)]
mod tests {
    use crate::links::{AddressState, HostAddress, HostLink};

    use super::*;

    #[test]
    fn a_cidr_conflicts_with_the_addresses_of_every_link() {
        let link = |index, name: &str, address: &str| {
            let net: IpNet = address.parse().unwrap();
            HostLink {
                index,
                name: name.to_owned(),
                is_stub: name == "nodelocaldns",
                addresses: vec![HostAddress {
                    ip: net.addr(),
                    subnet: net.trunc(),
                    state: AddressState::Permanent,
                }],
                ..HostLink::default()
            }
        };
        let links = HostLinks::from_iter([
            link(2, "eth0", "10.1.0.7/8"),
            link(3, "nodelocaldns", "10.96.0.10/32"),
            link(4, "eth1", "10.96.0.50/24"),
            link(5, "cni0", "10.244.0.1/24"),
            link(6, "wg0", "fd00:244::1/128"),
        ]);
        let own = LinkAddress::of(&links, [10, 1, 0, 7].into());
        for (cidr, is_of_plugins, wanted) in [
            ("10.96.0.0/16", false, Some("10.96.0.50/24 on eth1")),
            ("fd00:244::/48", false, Some("fd00:244::1/128 on wg0")),
            ("10.244.0.0/16", false, Some("10.244.0.1/24 on cni0")),
            ("10.244.0.0/16", true, None),
            ("10.1.0.0/16", true, Some("10.1.0.7/8 on eth0")),
            ("10.2.0.0/16", false, None),
        ] {
            let found = own
                .iter()
                .find(|it| it.conflicts(cidr.parse().unwrap(), is_of_plugins));
            assert_eq!(found.map(ToString::to_string).as_deref(), wanted, "{cidr}");
        }
    }
}
