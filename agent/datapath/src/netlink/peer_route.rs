//! Adds routes to other nodes, in either family and with an MTU.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAttribute, RouteMessage, RouteMetric, RouteMetricLock, RouteScope,
};
use rtnetlink::RouteMessageBuilder;

use super::{Netlink, NetlinkError, ROUTE_PROTOCOL};

/// The next hop of such a route.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NextHop {
    /// A gateway, which the kernel refuses unless it is on this link. Without the index the kernel would choose one, and
    /// could take the default route of a VPN's table.
    Neighbour { index: u32, gateway: IpAddr },
    /// The destination is on the link with this index.
    Link(u32),
    /// A link without neighbours, and the source of the host's own packets.
    Tunnel { index: u32, source: IpAddr },
    /// A gateway on the link, outside its subnets, and the source of the host's own packets.
    OnLink {
        index: u32,
        gateway: IpAddr,
        source: IpAddr,
    },
}

impl NextHop {
    pub(crate) fn gateway(self) -> Option<IpAddr> {
        match self {
            Self::Neighbour { gateway, .. } | Self::OnLink { gateway, .. } => Some(gateway),
            Self::Link(_) | Self::Tunnel { .. } => None,
        }
    }
}

fn set_destination(message: &mut RouteMessage, destination: IpNet) {
    message.header.address_family = match destination {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    };
    message.header.destination_prefix_length = destination.prefix_len();
    let network = RouteAttribute::Destination(destination.network().into());
    message.attributes.push(network);
}

impl Netlink {
    /// Removes the route with this destination and metric, whatever its next hop.
    pub(crate) fn delete_peer_route(
        &mut self,
        destination: IpNet,
        metric: u32,
    ) -> Result<(), NetlinkError> {
        let route = RouteMessageBuilder::<IpAddr>::new_static().protocol(ROUTE_PROTOCOL);
        let mut message = route.priority(metric).scope(RouteScope::Nowhere).build();
        set_destination(&mut message, destination);
        self.delete_listed_route(message)
    }

    /// Adds or atomically replaces the route with this destination and metric.
    pub(crate) fn add_peer_route(
        &mut self,
        destination: IpNet,
        metric: u32,
        hop: NextHop,
        mtu: Option<u32>,
    ) -> Result<(), NetlinkError> {
        let route = RouteMessageBuilder::<IpAddr>::new_static()
            .protocol(ROUTE_PROTOCOL)
            .priority(metric);
        let mut attributes = Vec::new();
        let route = match hop {
            NextHop::Neighbour { index, gateway } => {
                attributes.push(RouteAttribute::Gateway(gateway.into()));
                route.output_interface(index)
            }
            NextHop::Link(index) => route.scope(RouteScope::Link).output_interface(index),
            NextHop::Tunnel { index, source } => {
                attributes.push(RouteAttribute::PrefSource(source.into()));
                route.scope(RouteScope::Link).output_interface(index)
            }
            NextHop::OnLink {
                index,
                gateway,
                source,
            } => {
                attributes.push(RouteAttribute::Gateway(gateway.into()));
                attributes.push(RouteAttribute::PrefSource(source.into()));
                route.onlink().output_interface(index)
            }
        };
        // `bpf_fib_lookup` ignores an MTU that is not locked.
        let lock = RouteMetric::Lock(RouteMetricLock::Mtu);
        let metrics = mtu.map(|mtu| vec![lock, RouteMetric::Mtu(mtu)]);
        attributes.extend(metrics.map(RouteAttribute::Metrics));
        let mut message = route.build();
        set_destination(&mut message, destination);
        message.attributes.extend(attributes);
        let request = self.handle.route().replace(message);
        self.run(format!("add the route to {destination}"), request.execute())
    }
}
