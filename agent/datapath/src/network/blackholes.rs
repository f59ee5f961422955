//! Blackhole routes for the addresses that the node announces by BGP.
//!
//! The BPF programs take a Service's packets before routing. The kernel would forward all others, such as a port scan,
//! back to the router, and they would loop until their TTL ends.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::route::{RouteMessage, RouteType};

use super::NetworkError;
use super::routes::{destination_of, is_own_route, route_metric};
use crate::cidr::Address;
use crate::netlink::{Netlink, Route, Via};

/// Replaces the instance's blackhole routes for BGP. Blocks.
pub fn set_blackholes(instance: &str, addresses: &BTreeSet<IpAddr>) -> Result<(), NetworkError> {
    let mut netlink = Netlink::open()?;
    set::<Ipv4Addr>(&mut netlink, instance, addresses.clone())?;
    set::<Ipv6Addr>(&mut netlink, instance, addresses.clone())
}

/// Only host routes: WireGuard has a blackhole for the pod CIDR, which keeps traffic from leaving in clear.
pub(super) fn is_for_bgp<A: Address>(route: &RouteMessage) -> bool {
    route.header.kind == RouteType::BlackHole && route.header.destination_prefix_length == A::BITS
}

fn set<A: Address>(
    netlink: &mut Netlink,
    instance: &str,
    mut missing: BTreeSet<IpAddr>,
) -> Result<(), NetworkError> {
    for route in netlink.routes_of::<A>()? {
        let destination: IpNet = destination_of::<A>(&route).into();
        if is_own_route(&route, instance)
            && is_for_bgp::<A>(&route)
            && !missing.remove(&destination.addr())
        {
            netlink.delete_listed_route(route)?;
        }
    }
    for address in missing.into_iter().filter_map(A::try_from_ip) {
        let via = Via::Blackhole {
            metric: route_metric(instance),
        };
        netlink.add_route(&Route::<A> {
            destination: address.net(A::BITS),
            via,
            source: None,
        })?;
    }
    Ok(())
}
