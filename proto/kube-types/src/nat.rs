//! The addresses of a node behind NAT: the public one that it states, and the one from which a server saw it connect.

use std::net::{IpAddr, Ipv4Addr};

use k8s_openapi::api::core::v1::Node;

use crate::cidr;

/// The type of the stated address in `status.addresses`.
pub const EXTERNAL_IP: &str = "ExternalIP";
/// Annotation of a Node: the source address of its session, if the node does not report that address. The node can
/// change it, so it is only for diagnosis.
pub const OBSERVED: &str = "pintle.io/observed-address";
/// Annotation of a Node that the node cannot change: its InternalIPs that another Node had first, comma-separated.
pub const CONTESTED: &str = "pintle.io/contested-addresses";

fn addresses(node: &Node) -> impl Iterator<Item = (&str, IpAddr)> {
    let all = node.status.iter().flat_map(|it| &it.addresses).flatten();
    all.filter_map(|it| Some((it.type_.as_str(), it.address.parse().ok()?)))
}

/// The node's first IPv4 ExternalIP.
pub fn external_ip(node: &Node) -> Option<Ipv4Addr> {
    addresses(node).find_map(|it| match it {
        (EXTERNAL_IP, IpAddr::V4(address)) => Some(address),
        _ => None,
    })
}

/// Whether a tunnel can end at this address.
pub fn is_endpoint(address: Ipv4Addr) -> bool {
    let is_special = address.is_broadcast() || address.is_link_local();
    !is_special && cidr::unroutable(IpAddr::V4(address).into()).is_none()
}

/// Whether a connection of the node from `source` may have passed NAT.
pub fn is_translated(node: &Node, source: IpAddr) -> bool {
    !source.is_loopback() && addresses(node).all(|(_, it)| it != source)
}

/// The address in the annotation [`OBSERVED`], unless the node has reported it since.
pub fn observed(node: &Node) -> Option<IpAddr> {
    let address = node.metadata.annotations.as_ref()?.get(OBSERVED)?;
    address.parse().ok().filter(|it| is_translated(node, *it))
}
