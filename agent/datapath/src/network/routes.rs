//! Reads the kernel's routes, recognises those of an instance, and sets a link's addresses.

use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};

use super::NetworkError;
use crate::cidr::Address;
use crate::netlink::{Netlink, ROUTE_PROTOCOL};

/// Metric of the instance's unreachable routes, by which they are found again.
pub(super) fn route_metric(instance: &str) -> u32 {
    u32::from_str_radix(instance, 16).unwrap_or_default() | 0x8000_0000
}

pub(super) fn is_own_route(route: &RouteMessage, instance: &str) -> bool {
    let metric = route_metric(instance);
    route.header.protocol == ROUTE_PROTOCOL
        && route.attributes.iter().any(
            |attribute| matches!(attribute, RouteAttribute::Priority(value) if *value == metric),
        )
}

/// Where a route of that family leads.
pub(super) fn destination_of<A: Address>(route: &RouteMessage) -> A::Net {
    let network = route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Destination(address) => of_family(address),
            _ => None,
        });
    let network = network.unwrap_or(A::UNSPECIFIED);
    network.net(route.header.destination_prefix_length)
}

fn of_family<A: Address>(address: &RouteAddress) -> Option<A> {
    match address {
        RouteAddress::Inet(address) => A::try_from_ip((*address).into()),
        RouteAddress::Inet6(address) => A::try_from_ip((*address).into()),
        _ => None,
    }
}

pub(super) fn gateway_of<A: Address>(route: &RouteMessage) -> Option<A> {
    route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Gateway(address) => of_family(address),
            _ => None,
        })
}

/// Brings the addresses of one family that a link has to those wanted.
pub(super) fn set_addresses<A: Address>(
    netlink: &mut Netlink,
    link: u32,
    wanted: Vec<A>,
) -> Result<(), NetworkError> {
    for address in netlink.addresses::<A>(link)? {
        if !wanted.contains(&address) {
            netlink.delete_address(link, address)?;
        }
    }
    for address in wanted {
        netlink.add_address(link, address)?;
    }
    Ok(())
}
