//! Which way packets to an address take, for people.
//!
//! Watches and changes nothing: it looks at the kernel's routes in the network namespace of the caller.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};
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
}

/// The route to an address; `None`: there is none. `from` is the packet's source and, unless it is the node's own,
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
    // A lookup follows the routing rules, but does not name a route that rejects the packet.
    let found = from.and_then(|(source, input)| {
        Some(netlink.matching_routes(address, A::try_from_ip(source)?, input))
    });
    let routes = match found {
        Some(Ok(routes)) => routes,
        _ => netlink.routes_of::<A>()?,
    };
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
    Ok(best.map(|route| Way {
        range: destination(route),
        gateway: gateway_of::<A>(route).map(Into::into),
        interface: (route.header.kind == RouteType::Unicast)
            .then(|| interface(route))
            .flatten(),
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
