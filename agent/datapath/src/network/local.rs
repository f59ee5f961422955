//! Lists the addresses of the node's interfaces, which NetworkPolicy treats as the pod's own node.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;

use super::raw;

/// The size of `struct ifaddrmsg`, and the offset of its flags.
const HEADER: usize = 8;
const FLAGS: usize = 2;

/// Those of the calling thread's network namespace, except loopback and IPv6 link-local addresses.
pub(crate) fn node_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let messages = raw::dump(NETLINK_ROUTE, libc::RTM_GETADDR, &[0; HEADER])?;
    let addresses = messages.iter().filter_map(|message| address(message));
    let is_scoped = |address: &IpAddr| {
        address.is_loopback() || matches!(address, IpAddr::V6(it) if it.is_unicast_link_local())
    };
    Ok(addresses.filter(|address| !is_scoped(address)).collect())
}

fn address(message: &[u8]) -> Option<IpAddr> {
    // Unless duplicate address detection has passed, the address may be another host's.
    if u32::from(*message.get(FLAGS)?) & libc::IFA_F_TENTATIVE != 0 {
        return None;
    }
    // On a point-to-point link, `IFA_ADDRESS` is the other end.
    let bytes = raw::attribute(message, HEADER, libc::IFA_LOCAL)
        .or_else(|| raw::attribute(message, HEADER, libc::IFA_ADDRESS))?;
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}
