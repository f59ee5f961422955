//! The hosts that a namespace sends to directly.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{RouteAddress, RouteAttribute};

use super::{Mac, Netlink, NetlinkError};

fn resolved(entry: &NeighbourMessage) -> Option<(IpAddr, Mac)> {
    let (mut address, mut mac) = (None, None);
    for attribute in &entry.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(it)) => {
                address = Some(IpAddr::V4(*it));
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(it)) => {
                address = Some(IpAddr::V6(*it));
            }
            NeighbourAttribute::LinkLayerAddress(it) => mac = Mac::try_from(it.as_slice()).ok(),
            _ => {}
        }
    }
    address.zip(mac)
}

impl Netlink {
    /// The entries of the ARP and NDP caches that have a MAC address.
    pub(crate) fn resolved_neighbours(&mut self) -> Result<Vec<(IpAddr, Mac)>, NetlinkError> {
        let request = self.handle.neighbour().dump();
        let entries = self.list("list neighbours", request.execute())?;
        Ok(entries.iter().filter_map(resolved).collect())
    }

    /// The gateways of the default routes.
    pub(crate) fn default_gateways(&mut self) -> Result<Vec<IpAddr>, NetlinkError> {
        let mut routes = self.routes_of::<Ipv4Addr>()?;
        routes.extend(self.routes_of::<Ipv6Addr>()?);
        routes.retain(|it| it.header.destination_prefix_length == 0);
        let attributes = routes.into_iter().flat_map(|it| it.attributes);
        let gateways = attributes.filter_map(|it| match it {
            RouteAttribute::Gateway(RouteAddress::Inet(it)) => Some(IpAddr::V4(it)),
            RouteAttribute::Gateway(RouteAddress::Inet6(it)) => Some(IpAddr::V6(it)),
            _ => None,
        });
        Ok(gateways.collect())
    }
}
