//! Finds the addresses that another program has put on Pintle's own links.

use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::InfoKind;

use super::{AddressState, HostAddress};
use crate::link_names::link_prefix;
use crate::netlink::{Netlink, NetlinkError};

/// Each as `ADDRESS on LINK`. Pintle gives a pod's link no address, and its other links only permanent /32s and /128s.
pub(crate) fn foreign_addresses(instance: &str) -> Result<Vec<String>, NetlinkError> {
    let (mut netlink, prefix) = (Netlink::open()?, link_prefix(instance));
    let mut links = netlink.links()?;
    links.retain(|it| it.name.starts_with(&prefix));
    let messages = netlink.all_addresses(AddressFamily::Unspec)?;
    let foreign = messages.iter().filter_map(|message| {
        let link = links.iter().find(|it| it.index == message.header.index)?;
        let address = HostAddress::parse(message)?;
        let is_of_pod = matches!(link.kind, Some(InfoKind::Veth | InfoKind::Netkit));
        let is_own = !is_of_pod && address.is_single() && address.state != AddressState::Dynamic;
        let is_of_kernel = matches!(address.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        (!is_own && !is_of_kernel).then(|| format!("{} on {}", address.ip, link.name))
    });
    Ok(foreign.collect())
}
