//! Which way packets to an address take, for people.
//!
//! Watches and changes nothing: it looks at the kernel's routes in the network namespace of the caller.

use std::net::IpAddr;

use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};
use nix::net::if_::if_indextoname;

use super::cidr::{Address, Cidr, IpRange};
use super::netlink::{Netlink, NetlinkError};
use super::node::{destination_of, gateway_of};

/// A route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Way {
    /// The addresses it is for.
    pub range: IpRange,
    /// The machine that passes packets on; `None`: the address is on the link.
    pub gateway: Option<IpAddr>,
    /// The interface that they leave by; `None`: they go nowhere, and their sender is told so.
    pub interface: Option<String>,
}

/// The route to an address; `None`: there is none.
pub fn way_to(address: IpAddr) -> Result<Option<Way>, NetlinkError> {
    match address {
        IpAddr::V4(address) => way(address, IpRange::V4),
        IpAddr::V6(address) => way(address, IpRange::V6),
    }
}

fn way<A: Address>(
    address: A,
    range: impl Fn(Cidr<A>) -> IpRange,
) -> Result<Option<Way>, NetlinkError> {
    let routes = Netlink::open()?.routes_of::<A>()?;
    let matching = routes
        .iter()
        .filter(|route| destination_of::<A>(route).contains(address));
    // The kernel's order: the longest prefix, then the smallest metric.
    let best = matching.min_by_key(|route| {
        let prefix = destination_of::<A>(route).prefix();
        (std::cmp::Reverse(prefix), metric(route))
    });
    Ok(best.map(|route| Way {
        range: range(destination_of(route)),
        gateway: gateway_of::<A>(route).map(Into::into),
        interface: (route.header.kind == RouteType::Unicast)
            .then(|| interface(route))
            .flatten(),
    }))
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
