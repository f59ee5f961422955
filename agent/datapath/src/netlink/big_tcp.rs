//! BIG TCP: GSO packets over 64 KiB, which cross the stack once instead of several times.
//!
//! A pod's loopback always has it, but its interface only where the operator has enabled it on the uplink. That has
//! one GSO size for all destinations, and a link with a smaller one segments such packets in software, which is slower
//! than not building them.

use netlink_packet_route::link::LinkAttribute;
use rtnetlink::LinkUnspec;

use super::{Link, Netlink, NetlinkError};

/// The kernel's default, and its maximum before Linux 5.19 (IPv6) and 6.3 (IPv4).
const LEGACY: u32 = 65_536;
const LOOPBACK: u32 = 3 * LEGACY;

/// A link's largest GSO packet of each family, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GsoSize {
    pub(crate) ipv4: u32,
    pub(crate) ipv6: u32,
}

impl Default for GsoSize {
    fn default() -> Self {
        Self {
            ipv4: LEGACY,
            ipv6: LEGACY,
        }
    }
}

impl GsoSize {
    /// The smaller size of each family.
    pub(crate) fn min(self, other: Self) -> Self {
        Self {
            ipv4: self.ipv4.min(other.ipv4),
            ipv6: self.ipv6.min(other.ipv6),
        }
    }

    /// Gives a link this size, but no more than its driver supports and no less than the default.
    pub(crate) fn apply(self, netlink: &mut Netlink, link: &Link) -> Result<(), NetlinkError> {
        let supported = |size: u32| size.min(link.tso_max_size).max(LEGACY);
        let (ipv4, ipv6) = (supported(self.ipv4), supported(self.ipv6));
        let present = link.gso_size;
        if (ipv4, ipv6) == (present.ipv4.max(LEGACY), present.ipv6.max(LEGACY)) {
            return Ok(());
        }
        let message = LinkUnspec::new_with_ifindex(link.index)
            .append_attribute(LinkAttribute::GsoMaxSize(ipv6))
            .append_attribute(LinkAttribute::GsoIpv4MaxSize(ipv4))
            .build();
        netlink.set_link(format!("set the GSO size of {}", link.name), message)
    }
}

impl Netlink {
    /// Brings a loopback interface up with BIG TCP for IPv4, whose attribute kernels before 6.3 ignore. For IPv6 it
    /// may add an extension header, which a pod's packet filters need not expect.
    pub(crate) fn set_up_with_big_tcp(&mut self, loopback: u32) -> Result<(), NetlinkError> {
        let message = LinkUnspec::new_with_ifindex(loopback)
            .up()
            .append_attribute(LinkAttribute::GsoIpv4MaxSize(LOOPBACK))
            .build();
        self.set_link("bring the loopback interface up".to_owned(), message)
    }
}
