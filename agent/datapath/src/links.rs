//! A snapshot of the host's links and addresses, without those that Pintle creates.
//!
//! It is read again after each netlink notification. The node's addresses and the links that get BPF programs are pure
//! functions of it.

mod foreign;
mod link_address;
mod node_address;
mod node_ip;
mod settings;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoKind, InfoPortKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use pintle_util::sort::CollectTree as _;

use crate::link_names::is_own_link;
use crate::netlink::{Link, Netlink, NetlinkError, local_address};

pub(crate) use foreign::foreign_addresses;
pub use link_address::LinkAddress;
pub use node_address::{LastAddress, NodeAddress, Selected, routed};
pub use node_ip::NodeRoutes;
pub use settings::{
    HostFirewall, InterfacePattern, InterfaceSettings, InvalidPattern, InvalidXdpMode, Masquerade,
    XdpMode,
};

/// Hardware types whose packets start at the IP header (the kernel's `dev_is_mac_header_xmit`).
pub(crate) const LAYER_3: [u16; 9] = [
    libc::ARPHRD_NONE,
    libc::ARPHRD_VOID,
    libc::ARPHRD_PPP,
    libc::ARPHRD_TUNNEL,
    libc::ARPHRD_TUNNEL6,
    libc::ARPHRD_SIT,
    libc::ARPHRD_IPGRE,
    ARPHRD_IP6GRE,
    ARPHRD_RAWIP,
];
const ARPHRD_RAWIP: u16 = 519;
const ARPHRD_IP6GRE: u16 = 823;

/// The type of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkKind {
    /// A NIC, or any other link with Ethernet frames.
    #[default]
    Ethernet,
    /// A bond.
    Bond,
    /// A VLAN subinterface.
    Vlan,
    /// A bridge.
    Bridge,
    /// Without a link layer, such as tun and WireGuard.
    Layer3,
    /// `lo`.
    Loopback,
    /// With a link layer that the data path cannot parse, such as InfiniBand.
    Unsupported,
}

impl LinkKind {
    /// Whether it exchanges Ethernet frames with other machines.
    pub fn has_ethernet_header(self) -> bool {
        matches!(
            self,
            Self::Ethernet | Self::Bond | Self::Vlan | Self::Bridge
        )
    }
}

/// The state of an address, the most durable first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressState {
    /// Without a lifetime.
    Permanent,
    /// From DHCP or SLAAC.
    Dynamic,
    /// An IPv6 privacy address (RFC 8981).
    Temporary,
    /// Past its preferred lifetime. Floating addresses are often added like this.
    Deprecated,
    /// Duplicate address detection is running or has failed, so it may be another host's.
    Tentative,
}

/// An address of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostAddress {
    /// The local address.
    pub ip: IpAddr,
    /// The on-link prefix; on a point-to-point link, that of the other end.
    pub subnet: IpNet,
    /// Its state.
    pub state: AddressState,
}

impl HostAddress {
    fn parse(message: &AddressMessage) -> Option<Self> {
        let ip = local_address(message)?;
        let mut prefix = ip;
        for attribute in &message.attributes {
            if let AddressAttribute::Address(address) = attribute {
                prefix = *address;
            }
        }
        let has = |flags| message.header.flags.intersects(flags);
        let state = if has(AddressHeaderFlags::Tentative | AddressHeaderFlags::DadFailed) {
            AddressState::Tentative
        } else if has(AddressHeaderFlags::Deprecated) {
            AddressState::Deprecated
        } else if ip.is_ipv6() && has(AddressHeaderFlags::Secondary) {
            // `IFA_F_TEMPORARY` is the same bit.
            AddressState::Temporary
        } else if has(AddressHeaderFlags::Permanent) {
            AddressState::Permanent
        } else {
            AddressState::Dynamic
        };
        let subnet = IpNet::new(prefix, message.header.prefix_len).ok()?.trunc();
        Some(Self { ip, subnet, state })
    }

    /// Whether it is a /32 or a /128.
    pub fn is_single(&self) -> bool {
        self.subnet.prefix_len() == self.subnet.max_prefix_len()
    }
}

/// A link of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostLink {
    /// The interface index.
    pub index: u32,
    /// The interface name.
    pub name: String,
    /// Its type.
    pub kind: LinkKind,
    /// Its MTU.
    pub mtu: u32,
    /// Its Ethernet address.
    pub mac: Option<[u8; 6]>,
    /// Up, and with a carrier.
    pub is_up: bool,
    /// A member of a bond or a bridge, which receives its packets.
    pub is_port: bool,
    /// Loopback or a dummy: packets for its addresses arrive on other links.
    pub is_stub: bool,
    /// Within a family and scope, the oldest first.
    pub addresses: Vec<HostAddress>,
}

impl HostLink {
    fn parse(message: LinkMessage) -> Self {
        let hardware = u16::from(message.header.link_layer_type);
        let is_up = message
            .header
            .flags
            .contains(LinkFlags::Up | LinkFlags::LowerUp);
        let is_port = |info: &LinkInfo| matches!(info, LinkInfo::PortKind(kind) if *kind != InfoPortKind::Vrf);
        let is_port = (message.attributes.iter())
            .any(|it| matches!(it, LinkAttribute::LinkInfo(infos) if infos.iter().any(is_port)));
        let link = Link::from(message);
        let kind = match (hardware, &link.kind) {
            (libc::ARPHRD_ETHER, Some(InfoKind::Bond)) => LinkKind::Bond,
            (libc::ARPHRD_ETHER, Some(InfoKind::Vlan)) => LinkKind::Vlan,
            (libc::ARPHRD_ETHER, Some(InfoKind::Bridge)) => LinkKind::Bridge,
            (libc::ARPHRD_ETHER, _) => LinkKind::Ethernet,
            (libc::ARPHRD_LOOPBACK, _) => LinkKind::Loopback,
            _ if LAYER_3.contains(&hardware) => LinkKind::Layer3,
            _ => LinkKind::Unsupported,
        };
        Self {
            index: link.index,
            name: link.name,
            kind,
            mtu: link.mtu,
            mac: link.address.filter(|_| kind.has_ethernet_header()),
            is_up,
            is_port,
            is_stub: kind == LinkKind::Loopback || link.kind == Some(InfoKind::Dummy),
            addresses: Vec::new(),
        }
    }

    /// The addresses that other machines can use: not loopback, IPv6 link-local or tentative.
    pub fn usable(&self) -> impl Iterator<Item = &HostAddress> {
        self.addresses.iter().filter(|it| {
            let is_scoped = matches!(it.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
            it.state != AddressState::Tentative && !it.ip.is_loopback() && !is_scoped
        })
    }

    /// Its IPv6 link-local address, once duplicate address detection has passed.
    pub fn link_local(&self) -> Option<Ipv6Addr> {
        let settled = self
            .addresses
            .iter()
            .filter(|it| it.state != AddressState::Tentative);
        settled.map(|it| it.ip).find_map(|ip| match ip {
            IpAddr::V6(ip) if ip.is_unicast_link_local() => Some(ip),
            _ => None,
        })
    }

    /// Whether `ip` is one of its usable addresses.
    pub fn has(&self, ip: IpAddr) -> bool {
        self.usable().any(|it| it.ip == ip)
    }

    /// Whether one of its subnets contains `ip`.
    pub fn is_on_link(&self, ip: IpAddr) -> bool {
        self.usable().any(|it| it.subnet.contains(&ip))
    }

    /// Whether the TC programs can run on it.
    pub fn takes_programs(&self) -> bool {
        !self.is_port && (self.kind.has_ethernet_header() || self.kind == LinkKind::Layer3)
    }
}

/// See the module's description.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostLinks(BTreeMap<u32, HostLink>);

impl FromIterator<HostLink> for HostLinks {
    fn from_iter<T: IntoIterator<Item = HostLink>>(links: T) -> Self {
        Self(
            links
                .into_iter()
                .map(|link| (link.index, link))
                .collect_tree(),
        )
    }
}

impl HostLinks {
    /// Those of the calling thread's network namespace.
    pub fn read() -> Result<Self, NetlinkError> {
        Self::read_from(&mut Netlink::open()?)
    }

    pub(crate) fn read_from(netlink: &mut Netlink) -> Result<Self, NetlinkError> {
        let links = netlink.link_messages()?.into_iter().map(HostLink::parse);
        let mut links: Self = links.filter(|link| !is_own_link(&link.name)).collect();
        for message in netlink.all_addresses(AddressFamily::Unspec)? {
            if let Some(link) = links.0.get_mut(&message.header.index)
                && let Some(address) = HostAddress::parse(&message)
            {
                // The kernel lists IPv6 addresses newest first.
                let after_ipv4 = link.addresses.partition_point(|it| it.ip.is_ipv4());
                link.addresses.insert(after_ipv4, address);
            }
        }
        Ok(links)
    }

    /// All links, by index.
    pub fn iter(&self) -> impl Iterator<Item = &HostLink> {
        self.0.values()
    }

    /// The link with this index.
    pub fn get(&self, index: u32) -> Option<&HostLink> {
        self.0.get(&index)
    }

    /// The link that has this address; of several, one that carries traffic.
    pub fn with_address(&self, ip: IpAddr) -> Option<&HostLink> {
        let links = self.iter().filter(|link| link.has(ip));
        links.min_by_key(|link| (link.is_port, link.is_stub, !link.is_up))
    }

    /// The [usable](HostLink::usable) addresses of all links.
    pub fn usable(&self) -> impl Iterator<Item = (&HostLink, &HostAddress)> {
        self.iter()
            .flat_map(|link| link.usable().map(move |it| (link, it)))
    }
}
