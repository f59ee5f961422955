//! Requests to the kernel's routing subsystem, one at a time and synchronous.
//!
//! A [`Netlink`] belongs to the network namespace of the thread that opened it and stays there
//! whoever uses it later: that is how the agent works inside a pod's namespace without leaving
//! its own. Changes links, addresses, routes and neighbours; decides nothing.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::RawFd;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressProtocol,
    AddressScope, CacheInfo,
};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoNetkit, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
    NetkitMode, NetkitPolicy,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::protocols::NETLINK_ROUTE;

use super::bandwidth;
use super::big_tcp::GsoSize;
use super::cidr::{Address, Cidr};
use super::exchange::Exchange;
use crate::sys;

/// `rtm_protocol` of every route made here (`p`): shows who made it.
pub(super) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(112);

/// `ifa_proto` of addresses that are not the node's own.
const BALANCED_PROTOCOL: AddressProtocol = AddressProtocol::Other(112);

/// Hardware address.
pub(super) type Mac = [u8; 6];

/// A request the kernel did not carry out.
#[derive(Debug, thiserror::Error)]
#[error("cannot {request}")]
pub struct NetlinkError {
    /// What was asked for, in words.
    pub request: String,
    /// What the kernel said.
    pub source: io::Error,
}

impl NetlinkError {
    /// What was asked to be removed is not there.
    pub(super) fn is_gone(&self) -> bool {
        matches!(
            self.source.raw_os_error(),
            Some(libc::ENODEV | libc::ESRCH | libc::ENOENT | libc::EADDRNOTAVAIL)
        )
    }

    /// There is no way to an address: no route, or one that says so.
    fn is_unreachable(&self) -> bool {
        matches!(
            self.source.raw_os_error(),
            Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL)
        )
    }
}

/// What the agent needs to know of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) alias: Option<String>,
    pub(super) mtu: u32,
    pub(super) gso_size: GsoSize,
    /// The largest GSO size that the driver supports; 0 before Linux 5.19.
    pub(super) tso_max_size: u32,
    /// Index of the other end, in that end's namespace, or of the link that it is on top of.
    pub(super) peer: Option<u32>,
    /// What makes it; hardware has none.
    pub(super) kind: Option<InfoKind>,
    pub(super) address: Option<Mac>,
    /// Number of the namespace the other end is in.
    pub(super) peer_namespace: Option<i32>,
    /// What leaves by it has a limit, see `bandwidth`.
    pub(super) is_limited: bool,
    pub(super) is_up: bool,
}

/// A pair of interfaces to be made.
#[derive(Clone, Debug)]
pub(super) struct LinkPair<'a> {
    pub(super) host_name: &'a str,
    pub(super) host_mac: Mac,
    pub(super) pod_name: &'a str,
    pub(super) pod_mac: Mac,
    pub(super) pod_netns: RawFd,
    pub(super) mtu: u32,
}

/// A route to be made.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route<A: Address = Ipv4Addr> {
    pub(super) destination: Cidr<A>,
    pub(super) via: Via<A>,
    /// Source address the host uses.
    pub(super) source: Option<A>,
}

/// Where a route leads.
#[derive(Clone, Copy, Debug)]
pub(super) enum Via<A = Ipv4Addr> {
    /// The destination is on that link.
    Link(u32),
    /// A gateway on that link.
    Gateway(A, u32),
    /// A neighbour on whichever link the kernel reaches it by. The metric tells whose route it
    /// is.
    Neighbour { address: A, metric: u32 },
    /// An address at the other end of the overlay's link. The metric tells whose route it is.
    Overlay { next: A, index: u32, metric: u32 },
    /// Nowhere: senders are told at once. The metric tells whose route it is.
    Unreachable { metric: u32 },
}

/// An address of a load balancer on a link of the node, which answers there for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BalancedAddress {
    /// The link's index.
    pub(super) index: u32,
    pub(super) address: Ipv6Addr,
    /// Tells whose it is.
    pub(super) metric: u32,
}

/// One socket in one network namespace.
#[derive(Debug)]
pub(super) struct Netlink(Exchange);

impl Netlink {
    /// A socket in the calling thread's network namespace.
    pub(super) fn open() -> Result<Self, NetlinkError> {
        let exchange = Exchange::open(NETLINK_ROUTE).map_err(|source| NetlinkError {
            request: "open a netlink socket".to_owned(),
            source,
        })?;
        Ok(Self(exchange))
    }

    /// Cookie of the namespace this socket is in.
    pub(super) fn namespace(&self) -> Result<u64, NetlinkError> {
        sys::netns::cookie(&self.0).map_err(|source| NetlinkError {
            request: "identify a network namespace".to_owned(),
            source,
        })
    }

    /// The link of that name.
    pub(super) fn link(&mut self, name: &str) -> Result<Option<Link>, NetlinkError> {
        let mut message = LinkMessage::default();
        message
            .attributes
            .push(LinkAttribute::IfName(name.to_owned()));
        let request = RouteNetlinkMessage::GetLink(message);
        match self.request(format!("look up the interface {name}"), request, 0) {
            Ok(answers) => Ok(links(answers).next()),
            Err(error) if error.is_gone() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// All links of this namespace.
    pub(super) fn links(&mut self) -> Result<Vec<Link>, NetlinkError> {
        let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
        let answers = self.request("list interfaces".to_owned(), request, NLM_F_DUMP)?;
        Ok(links(answers).collect())
    }

    /// Makes both ends of a veth pair, the second one in another namespace and still down: the
    /// kernel cannot take it up before the pair is complete.
    pub(super) fn add_veth(&mut self, pair: &LinkPair<'_>) -> Result<(), NetlinkError> {
        let peer = InfoVeth::Peer(pair.pod_side());
        self.add_pair(pair, InfoKind::Veth, InfoData::Veth(peer))
    }

    /// The same of netkit. What is sent at the second end is dropped as long as there is no program that looks
    /// at it.
    pub(super) fn add_netkit(&mut self, pair: &LinkPair<'_>) -> Result<(), NetlinkError> {
        let settings = vec![
            InfoNetkit::Mode(NetkitMode::L2),
            InfoNetkit::PeerPolicy(NetkitPolicy::Drop),
            InfoNetkit::Peer(pair.pod_side()),
        ];
        self.add_pair(pair, InfoKind::Netkit, InfoData::Netkit(settings))
    }

    /// Whether the kernel has netkit whose interfaces can be given hardware addresses (`CONFIG_NETKIT`, Linux 6.10).
    /// It is asked for a mode that there is not: only one that has it gets as far as to mind, and nothing is made.
    pub(super) fn has_netkit(&mut self) -> bool {
        let mut message = LinkMessage::default();
        message.attributes = vec![
            LinkAttribute::Address(vec![2, 0, 0, 0, 0, 1]),
            LinkAttribute::LinkInfo(vec![
                LinkInfo::Kind(InfoKind::Netkit),
                LinkInfo::Data(InfoData::Netkit(vec![InfoNetkit::Mode(NetkitMode::Other(
                    u32::MAX,
                ))])),
            ]),
        ];
        let asked = self.create(
            "look for netkit".to_owned(),
            RouteNetlinkMessage::NewLink(message),
        );
        asked.is_err_and(|error| {
            let said = error.source.raw_os_error();
            matches!(said, Some(libc::EINVAL | libc::ERANGE))
        })
    }

    fn add_pair(
        &mut self,
        pair: &LinkPair<'_>,
        kind: InfoKind,
        data: InfoData,
    ) -> Result<(), NetlinkError> {
        let mut message = up(LinkMessage::default());
        message.attributes = vec![
            LinkAttribute::IfName(pair.host_name.to_owned()),
            LinkAttribute::Address(pair.host_mac.to_vec()),
            LinkAttribute::Mtu(pair.mtu),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind), LinkInfo::Data(data)]),
        ];
        self.create(
            format!("create the interface {}", pair.host_name),
            RouteNetlinkMessage::NewLink(message),
        )
    }

    /// Makes a bridge, up. One without ports is a place for addresses.
    pub(super) fn add_bridge(&mut self, name: &str) -> Result<(), NetlinkError> {
        let mut message = up(LinkMessage::default());
        message.attributes = vec![
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]),
        ];
        self.create(
            format!("create the bridge {name}"),
            RouteNetlinkMessage::NewLink(message),
        )
    }

    /// Marks a link.
    pub(super) fn set_alias(&mut self, index: u32, alias: &str) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message
            .attributes
            .push(LinkAttribute::IfAlias(alias.to_owned()));
        self.change(
            format!("set the alias {alias}"),
            RouteNetlinkMessage::SetLink(message),
        )
    }

    /// Takes a link up.
    pub(super) fn set_up(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = up(LinkMessage::default());
        message.header.index = index;
        self.change(
            "take an interface up".to_owned(),
            RouteNetlinkMessage::SetLink(message),
        )
    }

    /// Removes a link and with it addresses, routes and neighbours. Takes some 20 ms.
    pub(super) fn delete_link(&mut self, index: u32) -> Result<(), NetlinkError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        gone_is_fine(self.change(
            "remove an interface".to_owned(),
            RouteNetlinkMessage::DelLink(message),
        ))
    }

    /// Gives a link an address of its own. Nobody else is asked whether he has it too.
    pub(super) fn add_address<A: Address>(
        &mut self,
        index: u32,
        address: A,
    ) -> Result<(), NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = family::<A>();
        message.header.prefix_len = A::BITS;
        message.header.scope = AddressScope::Universe;
        message.header.index = index;
        message.attributes = vec![
            AddressAttribute::Local(address.into()),
            AddressAttribute::Address(address.into()),
        ];
        if matches!(address.into(), IpAddr::V6(_)) {
            message.header.flags = AddressHeaderFlags::Nodad;
        }
        self.replace(
            format!("add the address {address}"),
            RouteNetlinkMessage::NewAddress(message),
        )
    }

    /// Has a link answer for an address that is not the node's own: it is never the source of what the
    /// node sends, and makes no route.
    pub(super) fn add_balanced_address(
        &mut self,
        balanced: &BalancedAddress,
    ) -> Result<(), NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = AddressFamily::Inet6;
        message.header.prefix_len = 128;
        message.header.scope = AddressScope::Universe;
        message.header.index = balanced.index;
        let mut life = CacheInfo::default();
        life.ifa_valid = u32::MAX;
        message.attributes = vec![
            AddressAttribute::Local(balanced.address.into()),
            AddressAttribute::Address(balanced.address.into()),
            AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute),
            AddressAttribute::CacheInfo(life),
            AddressAttribute::RoutePriority(balanced.metric),
            AddressAttribute::Protocol(BALANCED_PROTOCOL),
        ];
        self.replace(
            format!("add the address {}", balanced.address),
            RouteNetlinkMessage::NewAddress(message),
        )
    }

    /// All of those, of whichever instance; none where the kernel has no IPv6.
    pub(super) fn balanced_addresses(&mut self) -> Result<Vec<BalancedAddress>, NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = AddressFamily::Inet6;
        let request = RouteNetlinkMessage::GetAddress(message);
        let answers = self.request("list addresses".to_owned(), request, NLM_F_DUMP)?;
        Ok(answers.into_iter().filter_map(balanced).collect())
    }

    /// The addresses of a link, of one family.
    pub(super) fn addresses<A: Address>(&mut self, index: u32) -> Result<Vec<A>, NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = family::<A>();
        let request = RouteNetlinkMessage::GetAddress(message);
        let answers = self.request("list addresses".to_owned(), request, NLM_F_DUMP)?;
        Ok(answers
            .into_iter()
            .filter_map(|answer| match answer {
                RouteNetlinkMessage::NewAddress(message) if message.header.index == index => {
                    let mut attributes = message.attributes.into_iter();
                    attributes.find_map(|attribute| match attribute {
                        // The kernel tells of only one of the two with IPv6.
                        AddressAttribute::Local(address) | AddressAttribute::Address(address) => {
                            A::try_from_ip(address)
                        }
                        _ => None,
                    })
                }
                _ => None,
            })
            .collect())
    }

    /// Takes an address off a link.
    pub(super) fn delete_address<A: Address>(
        &mut self,
        index: u32,
        address: A,
    ) -> Result<(), NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = family::<A>();
        message.header.prefix_len = A::BITS;
        message.header.index = index;
        message.attributes = vec![AddressAttribute::Local(address.into())];
        gone_is_fine(self.change(
            format!("remove the address {address}"),
            RouteNetlinkMessage::DelAddress(message),
        ))
    }

    /// Makes or replaces a route.
    pub(super) fn add_route<A: Address>(&mut self, route: &Route<A>) -> Result<(), NetlinkError> {
        self.replace(
            format!("add the route to {}", route.destination),
            RouteNetlinkMessage::NewRoute(route.message()),
        )
    }

    /// Removes a route.
    pub(super) fn delete_route<A: Address>(
        &mut self,
        route: &Route<A>,
    ) -> Result<(), NetlinkError> {
        gone_is_fine(self.change(
            format!("remove the route to {}", route.destination),
            RouteNetlinkMessage::DelRoute(route.message()),
        ))
    }

    /// IPv4 routes of the main table.
    pub(super) fn routes(&mut self) -> Result<Vec<RouteMessage>, NetlinkError> {
        self.routes_of::<Ipv4Addr>()
    }

    /// Routes of the main table, of one family.
    pub(super) fn routes_of<A: Address>(&mut self) -> Result<Vec<RouteMessage>, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family::<A>();
        let request = RouteNetlinkMessage::GetRoute(message);
        let answers = self.request("list routes".to_owned(), request, NLM_F_DUMP)?;
        Ok(answers
            .into_iter()
            .filter_map(|answer| match answer {
                RouteNetlinkMessage::NewRoute(route)
                    if route.header.table == RouteHeader::RT_TABLE_MAIN =>
                {
                    Some(route)
                }
                _ => None,
            })
            .collect())
    }

    /// The route that the kernel selects for a packet, from any table.
    pub(super) fn matching_routes<A: Address>(
        &mut self,
        destination: A,
        source: A,
        input: Option<u32>,
    ) -> Result<Vec<RouteMessage>, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family::<A>();
        message.header.destination_prefix_length = A::BITS;
        message.header.source_prefix_length = A::BITS;
        message.header.flags = RouteFlags::FibMatch;
        message.attributes = vec![
            RouteAttribute::Destination(route_address(destination)),
            RouteAttribute::Source(route_address(source)),
        ];
        message.attributes.extend(input.map(RouteAttribute::Iif));
        let request = RouteNetlinkMessage::GetRoute(message);
        let answers = self.request(format!("look up the route to {destination}"), request, 0)?;
        let routes = answers.into_iter().filter_map(|answer| match answer {
            RouteNetlinkMessage::NewRoute(route) => Some(route),
            _ => None,
        });
        Ok(routes.collect())
    }

    /// Whether the kernel knows a way to an address.
    pub(super) fn has_route_to(&mut self, address: Ipv4Addr) -> Result<bool, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        message.header.destination_prefix_length = 32;
        message
            .attributes
            .push(RouteAttribute::Destination(RouteAddress::Inet(address)));
        let request = RouteNetlinkMessage::GetRoute(message);
        match self.request(format!("look up the route to {address}"), request, 0) {
            Ok(_) => Ok(true),
            Err(error) if error.is_unreachable() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Removes a route as the kernel listed it.
    pub(super) fn delete_listed_route(&mut self, route: RouteMessage) -> Result<(), NetlinkError> {
        gone_is_fine(self.change(
            "remove a route".to_owned(),
            RouteNetlinkMessage::DelRoute(route),
        ))
    }

    /// Forgets a neighbour's hardware address.
    pub(super) fn delete_neighbour<A: Address>(
        &mut self,
        index: u32,
        address: A,
    ) -> Result<(), NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = family::<A>();
        message.header.ifindex = index;
        let address = neighbour_address(address);
        message
            .attributes
            .push(NeighbourAttribute::Destination(address));
        gone_is_fine(self.change(
            "remove a neighbour".to_owned(),
            RouteNetlinkMessage::DelNeighbour(message),
        ))
    }

    /// Fixes the hardware address of a neighbour, so that nobody asks for it.
    pub(super) fn add_neighbour<A: Address>(
        &mut self,
        index: u32,
        address: A,
        mac: Mac,
    ) -> Result<(), NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = family::<A>();
        message.header.ifindex = index;
        message.header.state = NeighbourState::Permanent;
        message.header.kind = RouteType::Unicast;
        message.attributes = vec![
            NeighbourAttribute::Destination(neighbour_address(address)),
            NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
        ];
        self.replace(
            format!("add the neighbour {address}"),
            RouteNetlinkMessage::NewNeighbour(message),
        )
    }

    pub(super) fn create(
        &mut self,
        what: String,
        request: RouteNetlinkMessage,
    ) -> Result<(), NetlinkError> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.request(what, request, flags).map(drop)
    }

    pub(super) fn replace(
        &mut self,
        what: String,
        request: RouteNetlinkMessage,
    ) -> Result<(), NetlinkError> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.request(what, request, flags).map(drop)
    }

    pub(super) fn change(
        &mut self,
        what: String,
        request: RouteNetlinkMessage,
    ) -> Result<(), NetlinkError> {
        self.request(what, request, NLM_F_ACK).map(drop)
    }

    fn request(
        &mut self,
        what: String,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<Vec<RouteNetlinkMessage>, NetlinkError> {
        self.0
            .request(request, flags)
            .map_err(|source| NetlinkError {
                request: what,
                source,
            })
    }
}

impl LinkPair<'_> {
    /// The second end, as the kernel is told of it.
    fn pod_side(&self) -> LinkMessage {
        let mut message = LinkMessage::default();
        message.attributes = vec![
            LinkAttribute::IfName(self.pod_name.to_owned()),
            LinkAttribute::Address(self.pod_mac.to_vec()),
            LinkAttribute::Mtu(self.mtu),
            LinkAttribute::NetNsFd(self.pod_netns),
        ];
        message
    }
}

/// As the kernel calls it.
fn family<A: Address>() -> AddressFamily {
    if A::BITS == <Ipv4Addr as Address>::BITS {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

fn neighbour_address<A: Address>(address: A) -> NeighbourAddress {
    match address.into() {
        IpAddr::V4(address) => NeighbourAddress::Inet(address),
        IpAddr::V6(address) => NeighbourAddress::Inet6(address),
    }
}

fn route_address<A: Address>(address: A) -> RouteAddress {
    match address.into() {
        IpAddr::V4(address) => RouteAddress::Inet(address),
        IpAddr::V6(address) => RouteAddress::Inet6(address),
    }
}

impl<A: Address> Route<A> {
    fn message(&self) -> RouteMessage {
        let mut message = RouteMessage::default();
        message.header.address_family = family::<A>();
        message.header.table = RouteHeader::RT_TABLE_MAIN;
        message.header.protocol = ROUTE_PROTOCOL;
        message.header.destination_prefix_length = self.destination.prefix();
        if self.destination.prefix() > 0 {
            message
                .attributes
                .push(RouteAttribute::Destination(route_address(
                    self.destination.network(),
                )));
        }
        if let Some(source) = self.source {
            message
                .attributes
                .push(RouteAttribute::PrefSource(route_address(source)));
        }
        message.header.kind = RouteType::Unicast;
        match self.via {
            Via::Link(index) => {
                message.header.scope = RouteScope::Link;
                message.attributes.push(RouteAttribute::Oif(index));
            }
            Via::Gateway(gateway, index) => {
                message.header.scope = RouteScope::Universe;
                message.header.flags = RouteFlags::Onlink;
                message
                    .attributes
                    .push(RouteAttribute::Gateway(route_address(gateway)));
                message.attributes.push(RouteAttribute::Oif(index));
            }
            Via::Neighbour { address, metric } => {
                message.header.scope = RouteScope::Universe;
                message
                    .attributes
                    .push(RouteAttribute::Gateway(route_address(address)));
                message.attributes.push(RouteAttribute::Priority(metric));
            }
            Via::Overlay {
                next,
                index,
                metric,
            } => {
                message.header.scope = RouteScope::Universe;
                message.header.flags = RouteFlags::Onlink;
                message.attributes.extend([
                    RouteAttribute::Gateway(route_address(next)),
                    RouteAttribute::Oif(index),
                    RouteAttribute::Priority(metric),
                ]);
            }
            Via::Unreachable { metric } => {
                message.header.kind = RouteType::Unreachable;
                message.header.scope = RouteScope::Universe;
                message.attributes.push(RouteAttribute::Priority(metric));
            }
        }
        message
    }
}

/// The message, with the interface up.
pub(super) fn up(mut message: LinkMessage) -> LinkMessage {
    message.header.flags = LinkFlags::Up;
    message.header.change_mask = LinkFlags::Up;
    message
}

/// What was to be removed and is not there is removed.
pub(super) fn gone_is_fine(result: Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    match result {
        Err(error) if error.is_gone() => Ok(()),
        other => other,
    }
}

fn balanced(answer: RouteNetlinkMessage) -> Option<BalancedAddress> {
    let RouteNetlinkMessage::NewAddress(message) = answer else {
        return None;
    };
    let (mut address, mut metric, mut is_balanced) = (None, 0, false);
    for attribute in message.attributes {
        match attribute {
            AddressAttribute::Address(IpAddr::V6(own)) => address = Some(own),
            AddressAttribute::RoutePriority(value) => metric = value,
            AddressAttribute::Protocol(protocol) => is_balanced = protocol == BALANCED_PROTOCOL,
            _ => {}
        }
    }
    address
        .filter(|_| is_balanced)
        .map(|address| BalancedAddress {
            index: message.header.index,
            address,
            metric,
        })
}

fn links(answers: Vec<RouteNetlinkMessage>) -> impl Iterator<Item = Link> {
    answers.into_iter().filter_map(|answer| {
        let RouteNetlinkMessage::NewLink(message) = answer else {
            return None;
        };
        let mut link = Link {
            index: message.header.index,
            is_up: message.header.flags.contains(LinkFlags::Up),
            ..Link::default()
        };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::GsoIpv4MaxSize(size) => link.gso_size.ipv4 = size,
                LinkAttribute::GsoMaxSize(size) => link.gso_size.ipv6 = size,
                LinkAttribute::TsoMaxSize(size) => link.tso_max_size = size,
                LinkAttribute::Link(peer) => link.peer = Some(peer),
                LinkAttribute::LinkNetNsId(id) => link.peer_namespace = Some(id),
                LinkAttribute::LinkInfo(infos) => {
                    link.kind = infos.into_iter().find_map(|info| match info {
                        LinkInfo::Kind(kind) => Some(kind),
                        _ => None,
                    });
                }
                LinkAttribute::Qdisc(kind) => link.is_limited = kind == bandwidth::KIND,
                LinkAttribute::Address(address) => {
                    link.address = <[u8; 6]>::try_from(address.as_slice()).ok();
                }
                _ => {}
            }
        }
        Some(link)
    })
}
