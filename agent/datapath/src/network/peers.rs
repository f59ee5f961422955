//! The routes to the pods of other nodes, one per node and family.
//!
//! A route is direct, via the node's address, if the kernel accepts that as a next hop on the link that it routes the
//! address by, and the [probes](super::paths) have not chosen VXLAN. Otherwise it leads through the [`overlay`].
//! The routes also record what the probes chose, so a restarted agent keeps it.
//! While [`wireguard`] is on, it is the only transport.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::route::{RouteMessage, RouteType};
use pintle_kube_types::cidr::overlaps;
use pintle_util::error::chain;

use super::overlay::{self, Overlay, overlay_name};
use super::paths::{Choice, Choices, Mode, Path, Transport, gateway, minimum_mtu};
use super::routes::{destination_of, is_own_route, route_metric};
use super::wireguard::{self, Tunnel};
use super::{NetworkConfig, NetworkError, PeerRoute};
use crate::cidr::Address;
use crate::netlink::path::PathTo;
use crate::netlink::{GsoSize, Netlink, NetlinkError, NextHop};

/// The node that the routes start from.
pub(super) struct Peers<'a> {
    pub(super) config: &'a NetworkConfig,
    pub(super) tunnel: Option<&'a Tunnel>,
    /// Of the pods.
    pub(super) mtu: u32,
    pub(super) gso_size: GsoSize,
    pub(super) settled: Settled,
}

/// What the last pass left in the kernel.
#[derive(Debug, Default)]
pub(super) struct Settled {
    /// Not written again while their peer is the same. The kernel compares each written route with those of all other
    /// peers.
    paths: BTreeMap<IpNet, (PeerRoute, Path)>,
    /// The overlay's neighbours, if they are known. They are listed again only when one has to be removed.
    neighbours: Option<BTreeSet<IpAddr>>,
}

/// The result of a pass.
#[derive(Default)]
pub(super) struct Routed {
    pub(super) paths: Vec<Path>,
    pub(super) problems: Vec<String>,
    pub(super) settled: Settled,
}

/// One family of a peer.
#[derive(Clone, Copy)]
struct Target<'a> {
    peer: &'a PeerRoute,
    own_pods: IpNet,
    pods: IpNet,
    /// The next hop of a direct route.
    address: Option<IpAddr>,
}

/// One reconciliation.
struct Pass<'a> {
    node: &'a Peers<'a>,
    netlink: &'a mut Netlink,
    /// By link index.
    mtus: BTreeMap<u32, u32>,
    /// This instance's routes that the pass has not replaced.
    stale: BTreeMap<IpNet, RouteMessage>,
    overlay: Option<Overlay>,
    /// The overlay's neighbours that are in use.
    neighbours: BTreeSet<IpAddr>,
    problems: Vec<String>,
}

impl Peers<'_> {
    /// Reconciles the routes. A path without a choice keeps the one that its routes show.
    pub(super) fn set(
        &self,
        netlink: &mut Netlink,
        peers: &[PeerRoute],
        choices: &Choices,
    ) -> Result<Routed, NetworkError> {
        let mut stale = self.routes::<Ipv4Addr>(netlink)?;
        match self.routes::<Ipv6Addr>(netlink) {
            Ok(routes) => stale.extend(routes),
            // The kernel may lack IPv6.
            Err(_) if self.config.ipv6.is_none() => {}
            Err(error) => return Err(error.into()),
        }
        let mut pass = Pass {
            node: self,
            mtus: netlink
                .links()?
                .iter()
                .map(|it| (it.index, it.mtu))
                .collect(),
            netlink,
            stale,
            overlay: None,
            neighbours: BTreeSet::new(),
            problems: Vec::new(),
        };
        let (mut paths, mut settled) = (Vec::new(), Vec::new());
        for target in peers.iter().flat_map(|peer| self.targets(peer)) {
            let choice = choices.get(&target.pods).copied();
            let choice = choice.unwrap_or_else(|| pass.recorded_choice(target.pods));
            let problems = pass.problems.len();
            match pass.route(target, choice) {
                Ok(path) => {
                    if choice.mode == Mode::Default && pass.problems.len() == problems {
                        settled.push((path.pods, (target.peer.clone(), path.clone())));
                    }
                    paths.push(path);
                }
                Err(error) => {
                    // The present route may still work.
                    pass.stale.remove(&target.pods);
                    pass.report(target, &chain(&error));
                }
            }
        }
        for path in &mut paths {
            path.overlay = pass.overlay.map(|it| it.index);
        }
        pass.remove_stale()?;
        Ok(Routed {
            paths,
            problems: pass.problems,
            settled: Settled {
                paths: BTreeMap::from_iter(settled),
                neighbours: Some(pass.neighbours),
            },
        })
    }

    fn routes<A: Address>(
        &self,
        netlink: &mut Netlink,
    ) -> Result<BTreeMap<IpNet, RouteMessage>, NetlinkError> {
        let mut routes = netlink.routes_of::<A>()?;
        routes.retain(|it| {
            is_own_route(it, &self.config.instance_id) && it.header.kind == RouteType::Unicast
        });
        Ok(routes
            .into_iter()
            .map(|it| (destination_of::<A>(&it).into(), it))
            .collect())
    }

    /// A CIDR outside the cluster's or over this node's gets no route: it would capture other traffic.
    fn targets<'a>(&self, peer: &'a PeerRoute) -> Vec<Target<'a>> {
        let config = self.config;
        let target = |[cluster, own_pods, pods]: [IpNet; 3], address: Option<IpAddr>| {
            let is_valid = cluster.contains(&pods) && !overlaps(pods, own_pods);
            is_valid.then_some(Target {
                peer,
                own_pods,
                pods,
                address: address.filter(|_| peer.external.is_none()),
            })
        };
        let cidrs = [config.cluster_cidr, config.pod_cidr, peer.pods];
        let Some(ipv4) = target(cidrs.map(IpNet::V4), Some(IpAddr::V4(peer.address))) else {
            return Vec::new();
        };
        let ipv6 = config.ipv6.zip(peer.ipv6).and_then(|(own, other)| {
            let cidrs = [own.cluster_cidr, own.pod_cidr, other.pods];
            target(cidrs.map(IpNet::V6), other.address.map(IpAddr::V6))
        });
        [ipv4].into_iter().chain(ipv6).collect()
    }
}

impl Pass<'_> {
    fn present(&self, pods: IpNet) -> Option<(Transport, Option<u32>)> {
        let route = PathTo::from(self.stale.get(&pods)?);
        let is_vxlan = route.gateway == Some(pods.network());
        let transport = if is_vxlan {
            Transport::Vxlan
        } else {
            Transport::Direct
        };
        Some((transport, route.mtu))
    }

    fn recorded_choice(&self, pods: IpNet) -> Choice {
        let (transport, mtu) = self.present(pods).unzip();
        let probe = IpNet::from(Transport::Vxlan.probe_address(pods));
        let mode = match (self.stale.contains_key(&probe), transport) {
            (false, _) => Mode::Default,
            (true, Some(Transport::Vxlan)) => Mode::Fallback,
            (true, _) => Mode::Trial,
        };
        Choice {
            mode,
            mtu: mtu.flatten(),
        }
    }

    fn route(&mut self, target: Target<'_>, choice: Choice) -> Result<Path, NetworkError> {
        let Target {
            peer,
            own_pods,
            pods,
            ..
        } = target;
        let before = self.present(pods).map(|(transport, _)| transport);
        let node = self.node;
        if let Some((known, path)) = node.settled.paths.get(&pods)
            && node.tunnel.is_none()
            && (known, path.choice, Some(path.transport)) == (peer, choice, before)
        {
            if path.transport == Transport::Vxlan {
                self.use_overlay(target)?;
            }
            self.stale.remove(&pods);
            return Ok(path.clone());
        }
        let mut path = Path {
            node: peer.name.clone(),
            address: peer.endpoint(),
            own_pods,
            pods,
            transport: Transport::Direct,
            is_on_link: false,
            link_mtu: self.node.mtu,
            overlay: None,
            choice,
        };
        if let Some(tunnel) = node.tunnel {
            self.route_over_wireguard(target, tunnel, &mut path)?;
            return Ok(path);
        }
        if choice.mode != Mode::Default {
            match self.add_probe_routes(target) {
                Ok(is_on_link) => path.is_on_link = is_on_link,
                Err(error) => self.report(target, &chain(&error)),
            }
        }
        let mut is_direct = false;
        if let Some(address) = target.address.filter(|_| choice.mode != Mode::Fallback) {
            let (device, underlay) = self
                .mtus_to(address)?
                .unwrap_or((self.node.mtu, self.node.mtu));
            path.link_mtu = underlay.min(self.node.mtu).max(minimum_mtu(pods));
            let mtu = Some(path.mtu()).filter(|mtu| *mtu < device);
            is_direct = self.add_direct(pods, address, mtu)?;
            path.is_on_link = is_direct;
        }
        if !is_direct {
            // IPv6 refuses a gateway that is routed over another link, unless a probe route covers it.
            if (before, choice.mode) == (Some(Transport::Direct), Mode::Default)
                && let Some(route) = self.stale.remove(&pods)
            {
                self.netlink.delete_listed_route(route)?;
            }
            self.route_over_vxlan(target, &mut path)?;
        }
        if before != Some(path.transport) {
            tracing::info!(node = peer.name, %pods, "using {} to reach a node's pods", path.transport);
        }
        Ok(path)
    }

    /// A node that is not a peer of the device gets no route, and its path fails.
    fn route_over_wireguard(
        &mut self,
        target: Target<'_>,
        tunnel: &Tunnel,
        path: &mut Path,
    ) -> Result<(), NetlinkError> {
        let Target { peer, pods, .. } = target;
        (path.transport, path.choice.mode) = (Transport::WireGuard, Mode::Default);
        let Some(index) = tunnel
            .index
            .filter(|_| tunnel.peers.contains_key(&peer.name))
        else {
            return Ok(());
        };
        if let Some((_, underlay)) = self.mtus_to(peer.endpoint().into())? {
            let inner = underlay.saturating_sub(wireguard::HEADERS);
            path.link_mtu = inner.min(self.node.mtu).max(minimum_mtu(pods));
        }
        let mtu = Some(path.mtu()).filter(|mtu| *mtu < self.node.mtu);
        let mut add = |source| self.add(pods, NextHop::Tunnel { index, source }, mtu);
        // As on a direct route, so that `ipBlock`s match and a UDP server replies from the address that the pod used.
        let own = tunnel
            .addresses
            .iter()
            .find(|it| it.is_ipv4() == pods.addr().is_ipv4());
        if own.is_some_and(|own| add(*own).is_ok()) {
            return Ok(());
        }
        add(gateway(target.own_pods))
    }

    fn route_over_vxlan(
        &mut self,
        target: Target<'_>,
        path: &mut Path,
    ) -> Result<(), NetworkError> {
        let (address, pods) = (target.peer.endpoint(), target.pods);
        let underlay = self.mtus_to(address.into())?;
        if underlay.is_none() {
            // The pods get their route all the same: it works as soon as the node has one.
            let problem = format!(
                "this node has no route to {address}; hint: set --node-ip on each node to an address that the others can reach"
            );
            self.report(target, &problem);
        }
        let overlay = self.connect(target)?;
        let underlay = underlay.map_or(self.node.mtu, |(_, mtu)| mtu.min(self.node.mtu));
        path.transport = Transport::Vxlan;
        path.link_mtu = underlay
            .saturating_sub(overlay::HEADERS)
            .max(minimum_mtu(pods));
        let hop = NextHop::OnLink {
            index: overlay.index,
            gateway: pods.network(),
            // So that replies to the host's own packets use the overlay too.
            source: gateway(target.own_pods),
        };
        Ok(self.add(pods, hop, Some(path.mtu()).filter(|mtu| *mtu < overlay.mtu))?)
    }

    /// Routes each probe address over its transport. Returns whether the kernel accepts the direct route.
    fn add_probe_routes(&mut self, target: Target<'_>) -> Result<bool, NetworkError> {
        let [vxlan, direct] = [Transport::Vxlan, Transport::Direct]
            .map(|it| IpNet::from(it.probe_address(target.pods)));
        let overlay = self.connect(target)?;
        self.add(vxlan, NextHop::Link(overlay.index), None)?;
        match target.address {
            Some(address) => Ok(self.add_direct(direct, address, None)?),
            None => Ok(false),
        }
    }

    /// Returns whether the kernel accepts the node as a next hop on the link that its own packets take.
    fn add_direct(
        &mut self,
        destination: IpNet,
        gateway: IpAddr,
        mtu: Option<u32>,
    ) -> Result<bool, NetlinkError> {
        let Some(PathTo { index, .. }) = self.netlink.route_to(gateway)? else {
            return Ok(false);
        };
        let hop = NextHop::Neighbour { index, gateway };
        Ok(self.add(destination, hop, mtu).is_ok())
    }

    fn add(
        &mut self,
        destination: IpNet,
        hop: NextHop,
        mtu: Option<u32>,
    ) -> Result<(), NetlinkError> {
        let metric = route_metric(&self.node.config.instance_id);
        self.netlink.add_peer_route(destination, metric, hop, mtu)?;
        self.stale.remove(&destination);
        Ok(())
    }

    /// The MTUs of the link and of the route to a node.
    fn mtus_to(&mut self, address: IpAddr) -> Result<Option<(u32, u32)>, NetlinkError> {
        Ok(self.netlink.route_to(address)?.map(|route| {
            let link = self
                .mtus
                .get(&route.index)
                .copied()
                .unwrap_or(self.node.mtu);
            (link, route.mtu.map_or(link, |mtu| mtu.min(link)))
        }))
    }

    /// Makes the peer a neighbour on the overlay.
    fn connect(&mut self, target: Target<'_>) -> Result<Overlay, NetworkError> {
        let overlay = self.use_overlay(target)?;
        overlay.connect(self.netlink, target.peer, target.pods)?;
        Ok(overlay)
    }

    /// Keeps the peer's entries on the overlay, which is created at its first use.
    fn use_overlay(&mut self, target: Target<'_>) -> Result<Overlay, NetworkError> {
        let node = self.node;
        let overlay = match self.overlay {
            Some(overlay) => overlay,
            None => Overlay::make(self.netlink, node.config, node.mtu, node.gso_size)?,
        };
        self.overlay = Some(overlay);
        self.neighbours
            .extend([target.peer.pods.network().into(), target.pods.network()]);
        Ok(overlay)
    }

    fn report(&mut self, target: Target<'_>, problem: &str) {
        let (name, pods) = (&target.peer.name, target.pods);
        self.problems.push(format!(
            "cannot reach the pods of node {name} ({pods}): {problem}"
        ));
    }

    /// Removes what no peer needs.
    fn remove_stale(&mut self) -> Result<(), NetlinkError> {
        let config = self.node.config;
        for route in std::mem::take(&mut self.stale).into_values() {
            self.netlink.delete_listed_route(route)?;
        }
        if let Some(overlay) = self.overlay {
            let before = self.node.settled.neighbours.as_ref();
            if !before.is_some_and(|it| it.is_subset(&self.neighbours)) {
                overlay.retain(self.netlink, config, &self.neighbours)?;
            }
        } else if let Some(link) = self.netlink.link(&overlay_name(&config.instance_id))? {
            self.netlink.delete_link(link.index)?;
        }
        Ok(())
    }
}
