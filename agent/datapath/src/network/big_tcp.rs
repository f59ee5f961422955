//! BIG TCP: GSO packets over 64 KiB, which cross the stack once instead of several times.
//!
//! Pods get it only where the operator has enabled it on the uplink. A pod has one GSO size for all destinations, and
//! a link with a smaller one segments such packets in software, which is slower than not building them.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};

use super::netlink::{Link, Netlink, NetlinkError};

/// The kernel's default, and its maximum before Linux 5.19 (IPv6) and 6.3 (IPv4).
const LEGACY: u32 = 65_536;

/// A link's largest GSO packet of each family, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GsoSize {
    pub(super) ipv4: u32,
    pub(super) ipv6: u32,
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
    pub(super) fn min(self, other: Self) -> Self {
        Self {
            ipv4: self.ipv4.min(other.ipv4),
            ipv6: self.ipv6.min(other.ipv6),
        }
    }

    /// Gives a link this size, but no more than its driver supports and no less than the default.
    pub(super) fn apply(self, netlink: &mut Netlink, link: &Link) -> Result<(), NetlinkError> {
        let supported = |size: u32| size.min(link.tso_max_size).max(LEGACY);
        let (ipv4, ipv6) = (supported(self.ipv4), supported(self.ipv6));
        let present = link.gso_size;
        if (ipv4, ipv6) == (present.ipv4.max(LEGACY), present.ipv6.max(LEGACY)) {
            return Ok(());
        }
        let mut message = LinkMessage::default();
        message.header.index = link.index;
        message.attributes = vec![
            LinkAttribute::GsoMaxSize(ipv6),
            LinkAttribute::GsoIpv4MaxSize(ipv4),
        ];
        netlink.change(
            format!("set the GSO size of {}", link.name),
            RouteNetlinkMessage::SetLink(message),
        )
    }
}
