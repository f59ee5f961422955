//! Which way packets to an address take, for people.
//!
//! Watches and changes nothing: it asks the kernel, in the network namespace of the caller, so routing rules apply.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType,
};
use nix::net::if_::if_indextoname;

use super::routes::{destination_of, gateway_of, is_own_route};
use crate::cidr::Address;
use crate::netlink::{Netlink, NetlinkError};

/// A route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Way {
    /// The addresses it is for.
    pub range: IpNet,
    /// The machine that passes packets on; `None`: the address is on the link.
    pub gateway: Option<IpAddr>,
    /// The interface that they leave by; `None`: they go nowhere, and their sender is told so.
    pub interface: Option<String>,
    /// Whether it is in the main table.
    pub is_main: bool,
}

const LOOPBACK: u32 = 1;

/// The route to an address; `None`: there is none, or a rule rejects the packet. `from` is the packet's source and, unless it is the node's own,
/// its input interface.
pub fn way_to(
    address: IpAddr,
    from: Option<(IpAddr, Option<u32>)>,
) -> Result<Option<Way>, NetlinkError> {
    match address {
        IpAddr::V4(address) => way(address, from),
        IpAddr::V6(address) => way(address, from),
    }
}

fn way<A: Address>(
    address: A,
    from: Option<(IpAddr, Option<u32>)>,
) -> Result<Option<Way>, NetlinkError> {
    let mut netlink = Netlink::open()?;
    let (source, input) = match from {
        Some((source, Some(input @ 1..))) => (A::try_from_ip(source), Some(input)),
        Some((source, _))
            if netlink
                .route_to(source)?
                .is_some_and(|it| it.index == LOOPBACK) =>
        {
            (A::try_from_ip(source), None)
        }
        // The kernel looks up no packet of another host without its interface.
        _ => (None, None),
    };
    let source = source.unwrap_or(A::UNSPECIFIED);
    let mut ask = |flags| match netlink.matching_routes(address, source, input, flags) {
        Ok(mut routes) => Ok(routes.pop()),
        Err(error) if error.is_unreachable() => Ok(None),
        Err(error) => Err(error),
    };
    // The entry of a multipath route names no single next hop.
    let Some((entry, hop)) = ask(RouteFlags::FibMatch)?.zip(ask(RouteFlags::empty())?) else {
        return rejecting_route(&mut netlink, address);
    };
    Ok(Some(Way {
        range: destination_of::<A>(&entry).into(),
        gateway: gateway_of::<A>(&hop).map(Into::into),
        interface: interface(&hop).filter(|_| entry.header.kind == RouteType::Unicast),
        is_main: entry.header.table == RouteHeader::RT_TABLE_MAIN,
    }))
}

/// A failed lookup does not name its cause. This is the main table's route to the address, if that rejects packets.
fn rejecting_route<A: Address>(
    netlink: &mut Netlink,
    address: A,
) -> Result<Option<Way>, NetlinkError> {
    let routes = netlink.routes_of::<A>()?;
    let destination = |route: &RouteMessage| -> IpNet { destination_of::<A>(route).into() };
    let address: IpAddr = address.into();
    let matching = routes
        .iter()
        .filter(|route| destination(route).contains(&address));
    // The kernel's order: the longest prefix, then the smallest metric.
    let best = matching.min_by_key(|route| {
        let prefix = destination(route).prefix_len();
        (std::cmp::Reverse(prefix), metric(route))
    });
    let rejecting = best.filter(|route| route.header.kind != RouteType::Unicast);
    Ok(rejecting.map(|route| Way {
        range: destination(route),
        gateway: None,
        interface: None,
        is_main: true,
    }))
}

/// The next hop and interface of each of this instance's routes to another node's pods.
pub(crate) fn next_hops<A: Address>(instance: &str) -> Result<Vec<(IpAddr, String)>, NetlinkError> {
    let routes = Netlink::open()?.routes_of::<A>()?;
    let own = routes.iter().filter(|it| is_own_route(it, instance));
    Ok(own
        .filter_map(|it| Some((gateway_of::<A>(it)?.into(), interface(it)?)))
        .collect())
}

fn metric(route: &RouteMessage) -> u32 {
    let mut attributes = route.attributes.iter();
    let metric = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    });
    metric.unwrap_or_default()
}

fn interface(route: &RouteMessage) -> Option<String> {
    let mut attributes = route.attributes.iter();
    let index = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })?;
    let name = if_indextoname(index).ok()?.into_string().ok()?;
    (!name.is_empty()).then_some(name)
}
