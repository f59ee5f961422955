//! Lists the addresses of the node's interfaces, which NetworkPolicy treats as the pod's own node.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressHeaderFlags;
use pintle_util::sort::CollectTree as _;

use crate::netlink::{Netlink, local_address};

/// Those of the calling thread's network namespace, except loopback and IPv6 link-local addresses.
pub(crate) fn node_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let listed = Netlink::open().and_then(|mut it| it.all_addresses(AddressFamily::Unspec));
    let mut messages = listed.map_err(|error| error.source)?;
    // Unless duplicate address detection has passed, the address may be another host's.
    messages.retain(|it| !it.header.flags.contains(AddressHeaderFlags::Tentative));
    let addresses = messages.iter().filter_map(local_address);
    let is_scoped = |address: &IpAddr| {
        address.is_loopback() || matches!(address, IpAddr::V6(it) if it.is_unicast_link_local())
    };
    Ok(addresses
        .filter(|address| !is_scoped(address))
        .collect_tree())
}
