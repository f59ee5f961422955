//! The ways to the pods of other nodes.
//!
//! Watches nothing; the node says who the others are. Changes this instance's routes: by way of the
//! other node's address where both share a link, through the [`overlay`] where routers lie between.
//! Which of the two is found out by the kernel, for each node and anew at every change, so a cluster
//! may have both. Who reacts next: the kernel, which forwards pods' packets.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use pintle_kube_types::cidr::overlaps;
use pintle_util::error;
use rtnetlink::packet_route::route::RouteType;

use super::node::{destination, destination_of, gateway_of, is_own_route, route_metric};
use super::overlay::{self, Overlay, overlay_name};
use super::{NetworkConfig, NetworkError, PeerRoute, PeerRoute6};
use crate::netlink::{GsoSize, Netlink, NetlinkError, Route, Via};

/// What the ways start from.
pub(super) struct Peers<'a> {
    pub(super) config: &'a NetworkConfig,
    pub(super) gateway: Ipv4Addr,
    pub(super) gateway_6: Option<Ipv6Addr>,
    /// Of the uplink.
    pub(super) mtu: u32,
    pub(super) gso_size: GsoSize,
}

/// The routes there are.
#[derive(Default)]
struct Present {
    direct: Vec<Ipv4Net>,
    overlaid: Vec<Ipv4Net>,
}

impl Peers<'_> {
    /// Brings the ways to `peers`; answers what is wrong with those that cannot be made.
    pub(super) fn set(
        &self,
        netlink: &mut Netlink,
        peers: &[PeerRoute],
    ) -> Result<Vec<String>, NetworkError> {
        let wanted: Vec<&PeerRoute> = peers.iter().filter(|peer| self.may_have(peer)).collect();
        let name = overlay_name(&self.config.instance_id);
        let link = netlink.link(&name)?.map(|link| link.index);
        let present = self.remove_others(netlink, &wanted, link)?;
        let present_6 = self.remove_others_6(netlink, &wanted)?;
        let mut overlay = None;
        let mut problems = Vec::new();
        for peer in wanted {
            if let Some(ipv6) = peer.ipv6.filter(|ipv6| self.may_have_6(ipv6))
                && !present_6.contains(&ipv6.pods)
                && let Err(error) = self.connect_6(netlink, peer, ipv6, &mut overlay)
            {
                problems.push(format!(
                    "cannot reach the IPv6 addresses of the pods of node {} ({}): {}",
                    peer.name,
                    ipv6.pods,
                    error::chain(&error)
                ));
            }
            if present.direct.contains(&peer.pods) {
                continue;
            }
            let was_overlaid = present.overlaid.contains(&peer.pods);
            let Err(error) = self.connect(netlink, peer) else {
                tracing::info!(node = peer.name, pods = %peer.pods, via = %peer.address, "using a direct route to a node's pods");
                if let Some(link) = link.filter(|_| was_overlaid) {
                    overlay::disconnect(netlink, link, peer.pods)?;
                }
                continue;
            };
            if !netlink.has_route_to(peer.address)? {
                // There may be one soon, and then nothing is missing.
                problems.push(format!(
                    "cannot reach the pods of node {} ({}): this node has no route to {} ({}); hint: set --node-ip on each node to an address that the others can reach",
                    peer.name, peer.pods, peer.address, error.source
                ));
            }
            let overlaid = match self.overlay(netlink, &mut overlay) {
                Ok(overlay) => overlay.connect(netlink, peer).map_err(Into::into),
                Err(error) => Err(error),
            };
            if let Err(error) = overlaid {
                problems.push(format!(
                    "cannot reach the pods of node {} ({}): it is not on this node's L2 network, and VXLAN setup failed ({}); hint: load the vxlan kernel module",
                    peer.name, peer.pods, error::chain(&error)
                ));
                continue;
            }
            if !was_overlaid {
                tracing::info!(node = peer.name, pods = %peer.pods, at = %peer.address, "using VXLAN to reach a node's pods");
            }
        }
        if let Some(link) = link.filter(|_| overlay.is_none()) {
            netlink.delete_link(link)?;
        }
        Ok(problems)
    }

    /// A node that claims what is not its to give would cut off this one's own pods.
    fn may_have(&self, peer: &PeerRoute) -> bool {
        let cluster = self.config.cluster_cidr;
        cluster.contains(&peer.pods) && !overlaps(peer.pods.into(), self.config.pod_cidr.into())
    }

    fn may_have_6(&self, peer: &PeerRoute6) -> bool {
        self.config.ipv6.is_some_and(|own| {
            own.cluster_cidr.contains(&peer.pods)
                && !overlaps(peer.pods.into(), own.pod_cidr.into())
        })
    }

    /// Removes the routes to IPv6 addresses that lead to nobody any more; answers those that need nothing.
    fn remove_others_6(
        &self,
        netlink: &mut Netlink,
        wanted: &[&PeerRoute],
    ) -> Result<Vec<Ipv6Net>, NetworkError> {
        let routes = match netlink.routes_of::<Ipv6Addr>() {
            Ok(routes) => routes,
            // A kernel without IPv6 has none.
            Err(_) if self.config.ipv6.is_none() => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };
        let mut direct = Vec::new();
        for route in routes {
            if !is_own_route(&route, &self.config.instance_id)
                || route.header.kind != RouteType::Unicast
            {
                continue;
            }
            let (pods, next) = (destination_of::<Ipv6Addr>(&route), gateway_of(&route));
            let mut peers = wanted.iter().filter_map(|peer| peer.ipv6);
            match peers.find(|peer| peer.pods == pods && self.may_have_6(peer)) {
                Some(peer) if next.is_some() && next == peer.address => direct.push(pods),
                Some(_) if next == Some(pods.network()) => {}
                _ => netlink.delete_listed_route(route)?,
            }
        }
        Ok(direct)
    }

    /// By way of the other node's IPv6 address where both share a link, else through the overlay.
    fn connect_6(
        &self,
        netlink: &mut Netlink,
        peer: &PeerRoute,
        PeerRoute6 { pods, address }: PeerRoute6,
        overlay: &mut Option<Overlay>,
    ) -> Result<(), NetworkError> {
        let metric = route_metric(&self.config.instance_id);
        if let Some(address) = address {
            let connected = netlink.add_route(&Route {
                destination: pods,
                via: Via::Neighbour { address, metric },
                source: None,
            });
            if connected.is_ok() {
                return Ok(());
            }
        }
        let overlay = self.overlay(netlink, overlay)?;
        Ok(overlay.connect_6(netlink, peer, pods)?)
    }

    /// Removes the routes that lead to nobody, or where nobody is any more.
    fn remove_others(
        &self,
        netlink: &mut Netlink,
        wanted: &[&PeerRoute],
        link: Option<u32>,
    ) -> Result<Present, NetworkError> {
        let mut present = Present::default();
        for route in netlink.routes()? {
            if !is_own_route(&route, &self.config.instance_id)
                || route.header.kind != RouteType::Unicast
            {
                continue;
            }
            let (pods, next) = (destination(&route), gateway_of(&route));
            let peer = wanted.iter().find(|peer| peer.pods == pods);
            let is_overlaid = next == Some(pods.network());
            match peer {
                Some(_) if is_overlaid => present.overlaid.push(pods),
                Some(peer) if next == Some(peer.address) => present.direct.push(pods),
                _ => {
                    if let Some(link) = link.filter(|_| is_overlaid) {
                        overlay::disconnect(netlink, link, pods)?;
                    }
                    netlink.delete_listed_route(route)?;
                }
            }
        }
        Ok(present)
    }

    /// The short way, which takes the place of one through the overlay.
    fn connect(&self, netlink: &mut Netlink, peer: &PeerRoute) -> Result<(), NetlinkError> {
        netlink.add_route(&Route {
            destination: peer.pods,
            via: Via::Neighbour {
                address: peer.address,
                metric: route_metric(&self.config.instance_id),
            },
            source: None,
        })
    }

    fn overlay(
        &self,
        netlink: &mut Netlink,
        made: &mut Option<Overlay>,
    ) -> Result<Overlay, NetworkError> {
        if let Some(overlay) = made {
            return Ok(*overlay);
        }
        let metric = route_metric(&self.config.instance_id);
        let sources = (self.gateway, self.gateway_6);
        let overlay = Overlay::make(
            netlink,
            self.config,
            sources,
            self.mtu,
            self.gso_size,
            metric,
        )?;
        *made = Some(overlay);
        Ok(overlay)
    }
}
