//! Requests to the kernel's routing subsystem by `rtnetlink`, one at a time and synchronous.
//!
//! A [`Netlink`] belongs to the network namespace of the thread that opened it and stays there
//! whoever uses it later: that is how the agent works inside a pod's namespace without leaving
//! its own. Changes links, addresses, routes and neighbours; decides nothing.

mod big_tcp;
pub(crate) mod conntrack;
mod filter;
pub(crate) mod generic;
mod modules;
mod neighbours;
pub(crate) mod path;
mod peer_route;
pub(crate) mod raw;
pub(crate) mod rule;
mod solicited;
#[cfg(test)]
mod tests;
mod transport;
pub(crate) mod wireguard;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::RawFd;

use futures_util::{Stream, StreamExt, TryStreamExt};
use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoNetkit, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
    NetkitMode, NetkitPolicy, State,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage};
use rtnetlink::{
    Error, Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, NeighbourMessageBuilder,
    RouteMessageBuilder, try_rtnl,
};

use crate::cidr::Address;
use crate::sys;
use transport::Transport;

pub(crate) use big_tcp::GsoSize;
pub use modules::missing_modules;
pub(crate) use peer_route::NextHop;
pub(crate) use transport::{Notification, Notifications};

/// The qdisc that limits bandwidth.
const TOKEN_BUCKET: &str = "tbf";

/// `rtm_protocol` of every route made here (`p`): shows who made it.
pub(crate) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(112);

/// Hardware address.
pub(crate) type Mac = [u8; 6];

/// A request the kernel did not carry out.
#[derive(Debug, thiserror::Error)]
#[error("failed to {request}")]
pub struct NetlinkError {
    /// What was asked for, in words.
    pub request: String,
    /// What the kernel said.
    pub source: io::Error,
}

impl NetlinkError {
    /// What was asked to be removed is not there.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(
            self.source.raw_os_error(),
            Some(libc::ENODEV | libc::ESRCH | libc::ENOENT | libc::EADDRNOTAVAIL)
        )
    }

    /// The kernel lacked memory, which says nothing about the request.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self.source.raw_os_error(),
            Some(libc::ENOMEM | libc::ENOBUFS)
        )
    }

    /// There is no way to an address: no route, or one that says so.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(
            self.source.raw_os_error(),
            Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL)
        )
    }
}

/// What the agent needs to know of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) alias: Option<String>,
    pub(crate) mtu: u32,
    pub(crate) gso_size: GsoSize,
    /// The largest GSO size that the driver supports; 0 before Linux 5.19.
    pub(crate) tso_max_size: u32,
    /// Index of the other end, in that end's namespace, or of the link that it is on top of.
    pub(crate) peer: Option<u32>,
    /// What makes it; hardware has none.
    pub(crate) kind: Option<InfoKind>,
    pub(crate) address: Option<Mac>,
    /// Number of the namespace the other end is in.
    pub(crate) peer_namespace: Option<i32>,
    /// What leaves by it has a limit, see `bandwidth`.
    pub(crate) is_limited: bool,
    pub(crate) is_up: bool,
    /// The kernel has noticed its carrier, and so started its queue.
    pub(crate) is_operational: bool,
}

/// A pair of interfaces to be made.
#[derive(Clone, Debug)]
pub(crate) struct LinkPair<'a> {
    pub(crate) host_name: &'a str,
    pub(crate) host_mac: Mac,
    pub(crate) pod_name: &'a str,
    pub(crate) pod_mac: Mac,
    pub(crate) pod_netns: RawFd,
    pub(crate) mtu: u32,
}

/// A route to be made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route<A: Address = Ipv4Addr> {
    pub(crate) destination: A::Net,
    pub(crate) via: Via<A>,
    /// Source address the host uses.
    pub(crate) source: Option<A>,
}

/// Where a route leads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Via<A = Ipv4Addr> {
    /// The destination is on that link.
    Link(u32),
    /// A gateway on that link.
    Gateway(A, u32),
    /// Nowhere: senders are told at once. The metric tells whose route it is.
    Unreachable { metric: u32 },
    /// Packets are dropped without an ICMP error.
    Blackhole { metric: u32 },
}

/// One socket in one network namespace.
#[derive(Debug)]
pub(crate) struct Netlink {
    transport: Transport,
    handle: Handle,
}

impl Netlink {
    /// A socket in the calling thread's network namespace.
    pub(crate) fn open() -> Result<Self, NetlinkError> {
        let (transport, handle) = Transport::open(&[]).map_err(|source| NetlinkError {
            request: "open a netlink socket".to_owned(),
            source,
        })?;
        Ok(Self { transport, handle })
    }

    #[cfg(test)]
    pub(crate) fn meter(&mut self) -> &transport::Meter {
        self.transport.meter()
    }

    /// Cookie of the namespace this socket is in.
    pub(crate) fn namespace(&mut self) -> Result<u64, NetlinkError> {
        sys::netns::cookie(self.transport.socket()).map_err(|source| NetlinkError {
            request: "identify a network namespace".to_owned(),
            source,
        })
    }

    /// The link of that name.
    pub(crate) fn link(&mut self, name: &str) -> Result<Option<Link>, NetlinkError> {
        // `match_name` would discard a link that the kernel finds by an alternative name.
        let link = LinkUnspec::new_with_name(name).build();
        let mut message = NetlinkMessage::from(RouteNetlinkMessage::GetLink(link));
        message.header.flags = NLM_F_REQUEST;
        let responses = self.handle.request(message);
        let request = async {
            let links = responses?.map(|it| Ok(try_rtnl!(it, RouteNetlinkMessage::NewLink)));
            links.try_collect::<Vec<_>>().await
        };
        match self.run(format!("look up the interface {name}"), request) {
            Ok(mut links) => Ok(links.pop().map(Link::from)),
            Err(error) if error.is_gone() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// All links of this namespace.
    pub(crate) fn links(&mut self) -> Result<Vec<Link>, NetlinkError> {
        let links = self.handle.link().dump().execute();
        self.list("list interfaces", links.map_ok(Link::from))
    }

    /// The same with all attributes.
    pub(crate) fn link_messages(&mut self) -> Result<Vec<LinkMessage>, NetlinkError> {
        self.list("list interfaces", self.handle.link().dump().execute())
    }

    /// Makes both ends of a veth pair, the second one in another namespace and still down: the
    /// kernel cannot take it up before the pair is complete.
    pub(crate) fn add_veth(&mut self, pair: &LinkPair<'_>) -> Result<(), NetlinkError> {
        let peer = InfoVeth::Peer(pair.pod_side());
        self.add_pair(pair, InfoKind::Veth, InfoData::Veth(vec![peer]))
    }

    /// The same of netkit. What is sent at the second end is dropped as long as there is no program that looks
    /// at it.
    pub(crate) fn add_netkit(&mut self, pair: &LinkPair<'_>) -> Result<(), NetlinkError> {
        let settings = vec![
            InfoNetkit::Mode(NetkitMode::L2),
            InfoNetkit::PeerPolicy(NetkitPolicy::Drop),
            InfoNetkit::Peer(pair.pod_side()),
        ];
        self.add_pair(pair, InfoKind::Netkit, InfoData::Netkit(settings))
    }

    /// Whether the kernel has netkit whose interfaces can be given hardware addresses (`CONFIG_NETKIT`, Linux 6.10).
    /// It is asked for a mode that there is not: only one that has it gets as far as to mind, and nothing is made.
    pub(crate) fn has_netkit(&mut self) -> bool {
        let mode = InfoNetkit::Mode(NetkitMode::Other(u32::MAX));
        let link = link_of_kind(InfoKind::Netkit, InfoData::Netkit(vec![mode]));
        let link = link.address(vec![2, 0, 0, 0, 0, 1]).build();
        let asked = self.add_link("probe for netkit support".to_owned(), link);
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
        let link = link_of_kind(kind, data).name(pair.host_name).mtu(pair.mtu);
        let link = link.address(pair.host_mac.to_vec()).up().build();
        self.add_link(format!("create the interface {}", pair.host_name), link)
    }

    /// Creates a link; `what` describes that in an error.
    pub(crate) fn add_link(&mut self, what: String, link: LinkMessage) -> Result<(), NetlinkError> {
        self.run(what, self.handle.link().add(link).execute())
    }

    fn set_link(&mut self, what: String, link: LinkMessage) -> Result<(), NetlinkError> {
        self.run(what, self.handle.link().set(link).execute())
    }

    /// Makes a bridge, up. One without ports is a place for addresses.
    pub(crate) fn add_bridge(&mut self, name: &str) -> Result<(), NetlinkError> {
        let link = LinkBridge::new(name).up().build();
        self.add_link(format!("create the bridge {name}"), link)
    }

    /// Marks a link.
    pub(crate) fn set_alias(&mut self, index: u32, alias: &str) -> Result<(), NetlinkError> {
        let link = LinkUnspec::new_with_ifindex(index).alias(alias).build();
        self.set_link(format!("set the alias {alias}"), link)
    }

    pub(crate) fn set_mtu(&mut self, index: u32, mtu: u32) -> Result<(), NetlinkError> {
        let link = LinkUnspec::new_with_ifindex(index).mtu(mtu).build();
        self.set_link(format!("set the MTU {mtu}"), link)
    }

    /// Takes a link up.
    pub(crate) fn set_up(&mut self, index: u32) -> Result<(), NetlinkError> {
        let link = LinkUnspec::new_with_ifindex(index).up().build();
        self.set_link("bring an interface up".to_owned(), link)
    }

    /// Removes a link and with it addresses, routes and neighbours. Takes some 20 ms.
    pub(crate) fn delete_link(&mut self, index: u32) -> Result<(), NetlinkError> {
        let request = self.handle.link().del_ifindex(index);
        gone_is_fine(self.run("remove an interface", request.execute()))
    }

    /// Gives a link an address of its own. Nobody else is asked whether he has it too.
    pub(crate) fn add_address<A: Address>(
        &mut self,
        index: u32,
        address: A,
    ) -> Result<(), NetlinkError> {
        let addresses = self.handle.address();
        let mut request = addresses.replace_ip(index, address.into(), A::BITS);
        if matches!(address.into(), IpAddr::V6(_)) {
            request.message_mut().header.flags = AddressHeaderFlags::NoDad;
        }
        self.run(format!("add the address {address}"), request.execute())
    }

    /// The addresses of all links.
    pub(crate) fn all_addresses(
        &mut self,
        family: AddressFamily,
    ) -> Result<Vec<AddressMessage>, NetlinkError> {
        let request = self.handle.address().dump().match_family(family);
        self.list("list addresses", request.execute())
    }

    /// The addresses of a link, of one family.
    pub(crate) fn addresses<A: Address>(&mut self, index: u32) -> Result<Vec<A>, NetlinkError> {
        let messages = self.all_addresses(family::<A>())?;
        let own = messages.iter().filter(|it| it.header.index == index);
        let addresses = own.filter_map(|it| A::try_from_ip(local_address(it)?));
        Ok(addresses.collect())
    }

    /// Takes an address off a link.
    pub(crate) fn delete_address<A: Address>(
        &mut self,
        index: u32,
        address: A,
    ) -> Result<(), NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.family = family::<A>();
        message.header.prefix_len = A::BITS;
        message.header.index = index;
        message.attributes = vec![AddressAttribute::Local(address.into())];
        let request = self.handle.address().del(message);
        gone_is_fine(self.run(format!("remove the address {address}"), request.execute()))
    }

    /// Makes or replaces a route.
    pub(crate) fn add_route<A: Address>(&mut self, route: &Route<A>) -> Result<(), NetlinkError> {
        let what = format!("add the route to {}", route.destination);
        let request = self.handle.route().replace(route.message());
        self.run(what, request.execute())
    }

    /// Removes a route.
    pub(crate) fn delete_route<A: Address>(
        &mut self,
        route: &Route<A>,
    ) -> Result<(), NetlinkError> {
        let what = format!("remove the route to {}", route.destination);
        gone_is_fine(self.run(what, self.handle.route().del(route.message()).execute()))
    }

    /// IPv4 routes of the main table.
    pub(crate) fn routes(&mut self) -> Result<Vec<RouteMessage>, NetlinkError> {
        self.routes_of::<Ipv4Addr>()
    }

    /// Routes of the main table, of one family.
    pub(crate) fn routes_of<A: Address>(&mut self) -> Result<Vec<RouteMessage>, NetlinkError> {
        self.routes_in(family::<A>())
    }

    /// For a family that it lacks, such as IPv6 with `ipv6.disable=1`, the kernel dumps all the others (`rtnl_dump_all`).
    /// `match_family` discards those, as long as the socket has no strict checking.
    fn routes_in(&mut self, family: AddressFamily) -> Result<Vec<RouteMessage>, NetlinkError> {
        let request = self.handle.route().dump().match_family(family);
        let mut routes = self.list("list routes", request.execute())?;
        routes.retain(|it| it.header.table == RouteHeader::RT_TABLE_MAIN);
        Ok(routes)
    }

    /// The route that the kernel selects for a packet, from any table. With `FibMatch` it is the table's entry, and
    /// otherwise the packet's own next hop.
    pub(crate) fn matching_routes<A: Address>(
        &mut self,
        destination: A,
        source: A,
        input: Option<u32>,
        flags: RouteFlags,
    ) -> Result<Vec<RouteMessage>, NetlinkError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family::<A>();
        message.header.destination_prefix_length = A::BITS;
        message.header.source_prefix_length = A::BITS;
        message.header.flags = flags;
        if family::<A>() == AddressFamily::Inet {
            // Otherwise the response always names the main table.
            message.header.flags |= RouteFlags::LookupTable;
        }
        message.attributes = vec![
            RouteAttribute::Destination(route_address(destination)),
            RouteAttribute::Source(route_address(source)),
        ];
        message.attributes.extend(input.map(RouteAttribute::Iif));
        self.look_up_route(destination.into(), message)
    }

    fn look_up_route(
        &mut self,
        destination: IpAddr,
        message: RouteMessage,
    ) -> Result<Vec<RouteMessage>, NetlinkError> {
        let request = self.handle.route().lookup(message);
        let routes = async { request?.execute().try_collect().await };
        self.run(format!("look up the route to {destination}"), routes)
    }

    /// Removes a route as the kernel listed it.
    pub(crate) fn delete_listed_route(&mut self, route: RouteMessage) -> Result<(), NetlinkError> {
        gone_is_fine(self.run("remove a route", self.handle.route().del(route).execute()))
    }

    /// Forgets a neighbour's hardware address.
    pub(crate) fn delete_neighbour<A: Address>(
        &mut self,
        index: u32,
        address: A,
    ) -> Result<(), NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = family::<A>();
        message.header.ifindex = index;
        let address: IpAddr = address.into();
        message.attributes = vec![NeighbourAttribute::Destination(address.into())];
        let request = self.handle.neighbour().del(message);
        gone_is_fine(self.run("remove a neighbour", request.execute()))
    }

    /// Fixes the hardware address of a neighbour, so that nobody asks for it.
    pub(crate) fn add_neighbour<A: Address>(
        &mut self,
        index: u32,
        address: A,
        mac: Mac,
    ) -> Result<(), NetlinkError> {
        let entry = NeighbourMessageBuilder::new()
            .ifindex(index)
            .destination(address.into())
            .link_layer_address(&mac);
        let request = self.handle.neighbour().replace(entry.build());
        self.run(format!("add the neighbour {address}"), request.execute())
    }

    /// Link and address of each permanent neighbour and VXLAN forwarding entry.
    pub(crate) fn permanent_neighbours(&mut self) -> Result<Vec<(u32, IpAddr)>, NetlinkError> {
        use AddressFamily::{Bridge, Inet, Inet6};
        let mut all = Vec::new();
        for family in [Inet, Inet6, Bridge] {
            let request = self.handle.neighbour().dump().match_family(family);
            let entries = self.list("list neighbours", request.execute())?;
            all.extend(entries.into_iter().filter_map(permanent));
        }
        Ok(all)
    }

    /// Makes a VXLAN link send the frames for `mac` to `remote`.
    pub(crate) fn add_fdb_entry(
        &mut self,
        index: u32,
        mac: Mac,
        remote: Ipv4Addr,
    ) -> Result<(), NetlinkError> {
        let entry = fdb_entry(index, mac).destination(remote.into());
        let request = self.handle.neighbour().replace(entry.build());
        let what = format!("add the VXLAN forwarding entry for {remote}");
        self.run(what, request.execute())
    }

    pub(crate) fn delete_fdb_entry(&mut self, index: u32, mac: Mac) -> Result<(), NetlinkError> {
        let request = self.handle.neighbour().del(fdb_entry(index, mac).build());
        gone_is_fine(self.run("remove a VXLAN forwarding entry", request.execute()))
    }

    /// Makes a token bucket the root qdisc.
    pub(crate) fn set_token_bucket(
        &mut self,
        link: &Link,
        options: Vec<TcOption>,
    ) -> Result<(), NetlinkError> {
        let mut qdisc = TcMessage::with_index(link.index.cast_signed());
        qdisc.header.parent = TcHandle::ROOT;
        qdisc.header.handle = TcHandle::new(1, 0);
        qdisc.attributes = vec![
            TcAttribute::Kind(TOKEN_BUCKET.to_owned()),
            TcAttribute::Options(options),
        ];
        let request = self.handle.qdisc().replace(qdisc);
        let what = format!(
            "limit the bandwidth of {} (the kernel needs the module sch_tbf)",
            link.name
        );
        self.run(what, request.execute())
    }

    pub(crate) fn delete_token_bucket(&mut self, link: &Link) -> Result<(), NetlinkError> {
        let mut qdisc = TcMessage::with_index(link.index.cast_signed());
        qdisc.header.parent = TcHandle::ROOT;
        let request = self.handle.qdisc().del(qdisc);
        let what = format!("remove the bandwidth limit of {}", link.name);
        gone_is_fine(self.run(what, request.execute()))
    }

    fn list<T>(
        &mut self,
        what: impl Into<String>,
        responses: impl Stream<Item = Result<T, Error>>,
    ) -> Result<Vec<T>, NetlinkError> {
        self.run(what, responses.try_collect())
    }

    fn run<T>(
        &mut self,
        what: impl Into<String>,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, NetlinkError> {
        self.transport.run(request).map_err(|source| NetlinkError {
            request: what.into(),
            source,
        })
    }
}

impl LinkPair<'_> {
    /// The second end, as the kernel is told of it.
    fn pod_side(&self) -> LinkMessage {
        LinkUnspec::new_with_name(self.pod_name)
            .address(self.pod_mac.to_vec())
            .mtu(self.mtu)
            .setns_by_fd(self.pod_netns)
            .build()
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

fn route_address(address: impl Into<IpAddr>) -> RouteAddress {
    RouteAddress::from(address.into())
}

impl<A: Address> Route<A> {
    fn message(&self) -> RouteMessage {
        let route = RouteMessageBuilder::<IpAddr>::new_static().protocol(ROUTE_PROTOCOL);
        let (route, gateway) = match self.via {
            Via::Link(index) => (route.scope(RouteScope::Link).output_interface(index), None),
            Via::Gateway(gateway, index) => (route.onlink().output_interface(index), Some(gateway)),
            Via::Blackhole { metric } => (route.kind(RouteType::BlackHole).priority(metric), None),
            Via::Unreachable { metric } => {
                (route.kind(RouteType::Unreachable).priority(metric), None)
            }
        };
        let destination: IpNet = self.destination.into();
        let mut message = route.build();
        message.header.address_family = family::<A>();
        message.header.destination_prefix_length = destination.prefix_len();
        let addresses = [
            Some(RouteAttribute::Destination(destination.network().into())),
            gateway.map(route_address).map(RouteAttribute::Gateway),
            self.source
                .map(route_address)
                .map(RouteAttribute::PrefSource),
        ];
        message.attributes.extend(addresses.into_iter().flatten());
        message
    }
}

/// The family is explicit because a destination would otherwise replace it with its own.
fn fdb_entry(index: u32, mac: Mac) -> NeighbourMessageBuilder {
    NeighbourMessageBuilder::new()
        .family(AddressFamily::Bridge)
        .ifindex(index)
        .link_layer_address(&mac)
        .flags(NeighbourFlags::Own)
}

fn link_of_kind(kind: InfoKind, data: InfoData) -> LinkMessageBuilder<LinkUnspec> {
    LinkMessageBuilder::new_with_info_kind(kind).set_info_data(data)
}

/// `IFA_LOCAL` if there is one: on a point-to-point link, `IFA_ADDRESS` is the other end.
pub(crate) fn local_address(message: &AddressMessage) -> Option<IpAddr> {
    let mut found = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(address) => return Some(*address),
            AddressAttribute::Address(address) => found = Some(*address),
            _ => {}
        }
    }
    found
}

fn permanent(entry: NeighbourMessage) -> Option<(u32, IpAddr)> {
    use NeighbourAttribute::Destination;
    let address = entry.attributes.into_iter().find_map(|it| match it {
        Destination(NeighbourAddress::Inet(address)) => Some(address.into()),
        Destination(NeighbourAddress::Inet6(address)) => Some(address.into()),
        _ => None,
    })?;
    let is_permanent = u16::from(entry.header.state) & libc::NUD_PERMANENT != 0;
    is_permanent.then_some((entry.header.ifindex, address))
}

/// What was to be removed and is not there is removed.
fn gone_is_fine(result: Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    match result {
        Err(error) if error.is_gone() => Ok(()),
        other => other,
    }
}

impl From<LinkMessage> for Link {
    fn from(message: LinkMessage) -> Self {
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
                LinkAttribute::OperState(state) => link.is_operational = state == State::Up,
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
                LinkAttribute::Qdisc(kind) => link.is_limited = kind == TOKEN_BUCKET,
                LinkAttribute::Address(address) => {
                    link.address = <[u8; 6]>::try_from(address.as_slice()).ok();
                }
                _ => {}
            }
        }
        link
    }
}
