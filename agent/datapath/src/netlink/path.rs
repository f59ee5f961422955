//! Looks up the route that the kernel selects for a local packet, as `ip route get` does.

use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteVia,
};

use super::{Netlink, NetlinkError};

/// The route to one address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathTo {
    /// Of the output link, which is loopback for a local address.
    pub(crate) index: u32,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) source: Option<IpAddr>,
    /// Set on the route, or learned by path MTU discovery.
    pub(crate) mtu: Option<u32>,
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some((*address).into()),
        RouteAddress::Inet6(address) => Some((*address).into()),
        _ => None,
    }
}

impl Netlink {
    /// `None`: the address is unreachable, or the kernel lacks its family.
    pub(crate) fn route_to(&mut self, address: IpAddr) -> Result<Option<PathTo>, NetlinkError> {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        (header.address_family, header.destination_prefix_length) = match address {
            IpAddr::V4(_) => (AddressFamily::Inet, 32),
            IpAddr::V6(_) => (AddressFamily::Inet6, 128),
        };
        message.attributes = vec![RouteAttribute::Destination(address.into())];
        match self.look_up_route(address, message) {
            Ok(routes) => Ok(routes.first().map(PathTo::from)),
            Err(error)
                if error.is_unreachable()
                    || error.source.raw_os_error() == Some(libc::EOPNOTSUPP) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

impl From<&RouteMessage> for PathTo {
    fn from(route: &RouteMessage) -> Self {
        let mut path = Self::default();
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Oif(index) => path.index = *index,
                RouteAttribute::Gateway(address) => path.gateway = ip(address),
                RouteAttribute::Via(RouteVia::Inet6(address)) => {
                    path.gateway = Some((*address).into());
                }
                RouteAttribute::PrefSource(address) => path.source = ip(address),
                RouteAttribute::Metrics(metrics) => {
                    path.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        path
    }
}
