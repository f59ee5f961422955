//! Membership in solicited-node multicast groups that outlives the agent, so that NICs and MLD-snooping switches
//! deliver the neighbour solicitations for an announced address.
//!
//! The kernel joins the group of each NDP proxy entry. The entries are for addresses in the discard prefix 100::/64
//! (RFC 6666) with the same last 24 bits, so the kernel never answers for the real address, even with `proxy_ndp`.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags};
use pintle_util::sort::CollectTree as _;
use rtnetlink::NeighbourMessageBuilder;

use super::{Netlink, NetlinkError, gone_is_fine};

const DISCARD: u128 = 0x100 << 112;
const GROUP_BITS: u128 = 0xff_ffff;

impl Netlink {
    /// Joins the groups of these addresses on their links, and leaves the others that were joined with this mark.
    pub(crate) fn set_solicited_groups(
        &mut self,
        mark: u32,
        addresses: &[(u32, Ipv6Addr)],
    ) -> Result<(), NetlinkError> {
        let prefix = DISCARD | u128::from(mark) << 32;
        let proxy =
            |(index, address): &(u32, Ipv6Addr)| (*index, prefix | address.to_bits() & GROUP_BITS);
        let mut missing: BTreeSet<_> = addresses.iter().map(proxy).collect_tree();
        let request = self.handle.neighbour().dump().proxy();
        let request = request.match_family(AddressFamily::Inet6);
        for entry in self.list("list NDP proxy entries", request.execute())? {
            let address = entry.attributes.iter().find_map(|it| match it {
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => {
                    Some(address.to_bits())
                }
                _ => None,
            });
            if address.is_some_and(|it| {
                it & !GROUP_BITS == prefix && !missing.remove(&(entry.header.ifindex, it))
            }) {
                let request = self.handle.neighbour().del(entry);
                gone_is_fine(self.run("remove an NDP proxy entry", request.execute()))?;
            }
        }
        for (index, address) in missing {
            let entry = NeighbourMessageBuilder::new()
                .ifindex(index)
                .destination(Ipv6Addr::from_bits(address).into())
                .flags(NeighbourFlags::Proxy);
            let request = self.handle.neighbour().replace(entry.build());
            self.run("add an NDP proxy entry", request.execute())?;
        }
        Ok(())
    }
}
