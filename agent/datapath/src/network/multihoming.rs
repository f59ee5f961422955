//! Routing in a pod that has secondary networks.
//!
//! Their subnets and default routes would attract the cluster's traffic, and the replies to external clients of a
//! Service. So the primary interface's routes are copied to a table, which rules select for those packets. The rules
//! outlast that interface, and mark the namespace as multihomed.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::route::{RouteAttribute, RouteMessage};

use crate::cidr::Address;
use crate::netlink::rule::Selector;
use crate::netlink::{Netlink, NetlinkError, Route};

/// The `sbr` plugin counts from 100.
const TABLE: u8 = 80;
/// Shortly before the main table, and after the rules of VPN clients in the pod.
const PRIORITY: u32 = 32_700;

fn routes(pod: &mut Netlink, family: IpAddr) -> Result<Vec<RouteMessage>, NetlinkError> {
    match family {
        IpAddr::V4(_) => pod.routes_of::<Ipv4Addr>(),
        IpAddr::V6(_) => pod.routes_of::<Ipv6Addr>(),
    }
}

fn is_default(route: &RouteMessage) -> bool {
    route.header.destination_prefix_length == 0
}

/// Keeps the traffic from `ips` and to `cidrs` on the primary interface. Idempotent.
pub(super) fn pin(
    pod: &mut Netlink,
    primary: u32,
    ips: &[IpAddr],
    cidrs: &[IpNet],
) -> Result<(), NetlinkError> {
    for &ip in ips {
        let mut own = routes(pod, ip)?;
        own.retain(|it| it.attributes.contains(&RouteAttribute::Oif(primary)));
        for route in own {
            pod.copy_route(route, TABLE)?;
        }
        pod.add_lookup_rule(Selector::From(ip.into()), PRIORITY, TABLE)?;
        for cidr in cidrs
            .iter()
            .filter(|it| it.addr().is_ipv4() == ip.is_ipv4())
        {
            pod.add_lookup_rule(Selector::To(*cidr), PRIORITY + 1, TABLE)?;
        }
    }
    Ok(())
}

/// Replaces the default routes of the gateway's family.
pub(super) fn set_default(
    pod: &mut Netlink,
    gateway: IpAddr,
    index: u32,
) -> Result<(), NetlinkError> {
    for route in routes(pod, gateway)?.into_iter().filter(is_default) {
        pod.delete_listed_route(route)?;
    }
    pod.add_default_route(gateway, index)
}

/// Adds or restores a route of the primary interface, without displacing a multihomed pod's default route.
pub(super) fn add_primary_route<A: Address>(
    pod: &mut Netlink,
    route: &Route<A>,
) -> Result<(), NetlinkError> {
    if pod.has_lookup_rule(PRIORITY, TABLE)? {
        pod.add_route_to_table(route, TABLE)?;
        if pod.routes_of::<A>()?.iter().any(is_default) {
            return Ok(());
        }
    }
    pod.add_route(route)
}
