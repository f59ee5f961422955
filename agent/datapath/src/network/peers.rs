//! The routes to the pods of other nodes, one per node and family.
//!
//! A route is direct, via the node's address, if the kernel accepts that as a next hop on the link that it routes the
//! address by, and the [probes](super::paths) have not chosen VXLAN. Otherwise it leads through the [`overlay`].
//! The routes also record what the probes chose, so a restarted agent keeps it.
//! While [`wireguard`] is on, it is the only transport.
//!
//! A full pass compares with what the kernel lists. An update runs the same steps for some peers, and compares with what
//! the passes before it have written.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::route::RouteType;
use pintle_kube_types::cidr::overlaps;
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;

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
}

/// What the passes have left in the kernel. One that fails leaves it incomplete.
#[derive(Debug, Default)]
pub(super) struct Settled {
    /// Only their gateways and MTUs.
    pub(super) routes: BTreeMap<IpNet, PathTo>,
    /// On the overlay.
    pub(super) neighbours: BTreeSet<IpAddr>,
    overlay: Option<Overlay>,
    paths: BTreeMap<IpNet, Path>,
    /// By node.
    pub(super) problems: BTreeMap<String, Vec<String>>,
}

impl Settled {
    /// The index of the overlay, which is part of every path.
    pub(super) fn overlay(&self) -> Option<u32> {
        self.overlay.map(|it| it.index)
    }

    pub(super) fn path(&self, pods: IpNet) -> Option<Path> {
        Some(Path {
            overlay: self.overlay(),
            ..self.paths.get(&pods)?.clone()
        })
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = (IpNet, Path)> {
        let all = self.paths.keys();
        all.filter_map(|pods| Some((*pods, self.path(*pods)?)))
    }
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

impl Target<'_> {
    /// The destinations of the routes that make a probe take VXLAN, and the direct route.
    fn probes(self) -> [IpNet; 2] {
        [Transport::Vxlan, Transport::Direct].map(|it| IpNet::from(it.probe_address(self.pods)))
    }

    fn neighbours(self) -> [IpAddr; 2] {
        [self.peer.pods.network().into(), self.pods.network()]
    }
}

/// One reconciliation.
struct Pass<'a> {
    node: &'a Peers<'a>,
    netlink: &'a mut Netlink,
    /// By link index.
    mtus: BTreeMap<u32, u32>,
    /// The routes that the pass is to replace or remove.
    stale: BTreeMap<IpNet, PathTo>,
    /// Once the pass has checked it.
    overlay: Option<Overlay>,
    settled: &'a mut Settled,
}

impl Peers<'_> {
    /// Reconciles the routes. A path without a choice keeps the one that its routes show.
    pub(super) fn set(
        &self,
        netlink: &mut Netlink,
        peers: &[PeerRoute],
        choices: &Choices,
    ) -> Result<Settled, NetworkError> {
        let mut stale = self.routes::<Ipv4Addr>(netlink)?;
        stale.extend(self.routes::<Ipv6Addr>(netlink)?);
        let mut settled = Settled::default();
        self.pass(netlink, &mut settled, stale, peers, choices)?;
        if let Some(overlay) = settled.overlay {
            overlay.retain(netlink, self.config, &settled.neighbours)?;
        }
        Ok(settled)
    }

    /// Replaces the routes of the peers `before` by those of the peers `after`, and returns the CIDRs of both. No other
    /// peer may have one of these.
    pub(super) fn update(
        &self,
        netlink: &mut Netlink,
        settled: &mut Settled,
        [before, after]: [&[PeerRoute]; 2],
        choices: &Choices,
    ) -> Result<BTreeSet<IpNet>, NetworkError> {
        let (mut stale, mut neighbours) = (BTreeMap::new(), BTreeSet::new());
        for target in before.iter().flat_map(|peer| self.targets(peer)) {
            let routes = target.probes().into_iter().chain([target.pods]);
            stale.extend(routes.filter_map(|it| settled.routes.remove_entry(&it)));
            let addresses = target.neighbours().into_iter();
            neighbours.extend(addresses.filter_map(|it| settled.neighbours.take(&it)));
            settled.paths.remove(&target.pods);
            settled.problems.remove(&target.peer.name);
        }
        self.pass(netlink, settled, stale, after, choices)?;
        if let Some(overlay) = settled.overlay {
            for address in neighbours
                .into_iter()
                .filter(|it| !settled.neighbours.contains(it))
            {
                overlay.disconnect(netlink, self.config, address)?;
            }
        }
        let targets = before.iter().chain(after).flat_map(|it| self.targets(it));
        Ok(targets.map(|it| it.pods).collect_tree())
    }

    fn pass(
        &self,
        netlink: &mut Netlink,
        settled: &mut Settled,
        stale: BTreeMap<IpNet, PathTo>,
        peers: &[PeerRoute],
        choices: &Choices,
    ) -> Result<(), NetworkError> {
        let links = netlink.links()?.into_iter();
        let mut pass = Pass {
            node: self,
            mtus: links.map(|it| (it.index, it.mtu)).collect_tree(),
            netlink,
            stale,
            overlay: None,
            settled,
        };
        for address in peers.iter().flat_map(PeerRoute::addresses) {
            pass.uncover(address)?;
        }
        for target in peers.iter().flat_map(|peer| self.targets(peer)) {
            let choice = choices.get(&target.pods).copied();
            let choice = choice.unwrap_or_else(|| pass.recorded_choice(target.pods));
            match pass.route(target, choice) {
                Ok(path) => drop(pass.settled.paths.insert(target.pods, path)),
                Err(error) => {
                    // The present route may still work.
                    let present = pass.stale.remove_entry(&target.pods);
                    pass.settled.routes.extend(present);
                    pass.report(target, &chain(&error));
                }
            }
        }
        Ok(pass.remove_stale()?)
    }

    fn routes<A: Address>(
        &self,
        netlink: &mut Netlink,
    ) -> Result<BTreeMap<IpNet, PathTo>, NetlinkError> {
        let mut routes = netlink.routes_of::<A>()?;
        routes.retain(|it| {
            is_own_route(it, &self.config.instance_id) && it.header.kind == RouteType::Unicast
        });
        Ok(routes
            .iter()
            .map(|it| (destination_of::<A>(it).into(), PathTo::from(it)))
            .collect_tree())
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
    /// Removes the routes of a former `podCIDR` that has a node's address, which would decide the route to that node.
    fn uncover(&mut self, address: IpAddr) -> Result<(), NetlinkError> {
        // The CIDR sorts before its two probe routes.
        let candidates = self.stale.range(..=IpNet::from(address)).rev().take(3);
        let covering = candidates
            .map(|(cidr, _)| *cidr)
            .filter(|it| it.contains(&address));
        for destination in covering.collect::<Vec<_>>() {
            self.remove(destination)?;
        }
        Ok(())
    }

    fn present(&self, pods: IpNet) -> Option<(Transport, Option<u32>)> {
        let route = self.stale.get(&pods)?;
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
            if (before, choice.mode) == (Some(Transport::Direct), Mode::Default) {
                self.remove(pods)?;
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
        let [vxlan, direct] = target.probes();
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
        match self.add(destination, hop, mtu) {
            Err(error) if error.is_transient() => Err(error),
            added => Ok(added.is_ok()),
        }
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
        let route = PathTo {
            gateway: hop.gateway(),
            mtu,
            ..PathTo::default()
        };
        self.settled.routes.insert(destination, route);
        Ok(())
    }

    fn remove(&mut self, destination: IpNet) -> Result<(), NetlinkError> {
        let metric = route_metric(&self.node.config.instance_id);
        self.netlink.delete_peer_route(destination, metric)?;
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

    /// Makes the peer a neighbour on the overlay, which is created at its first use.
    fn connect(&mut self, target: Target<'_>) -> Result<Overlay, NetworkError> {
        let node = self.node;
        let overlay = match self.overlay {
            Some(overlay) => overlay,
            None => Overlay::make(self.netlink, node.config, node.mtu, node.gso_size)?,
        };
        (self.overlay, self.settled.overlay) = (Some(overlay), Some(overlay));
        self.settled.neighbours.extend(target.neighbours());
        overlay.connect(self.netlink, target.peer, target.pods)?;
        Ok(overlay)
    }

    fn report(&mut self, target: Target<'_>, problem: &str) {
        let (name, pods) = (&target.peer.name, target.pods);
        let problems = self.settled.problems.entry(name.clone()).or_default();
        problems.push(format!(
            "cannot reach the pods of node {name} ({pods}): {problem}"
        ));
    }

    /// Removes the routes that no peer needs, and the overlay if none does.
    fn remove_stale(&mut self) -> Result<(), NetlinkError> {
        while let Some((destination, _)) = self.stale.pop_first() {
            self.remove(destination)?;
        }
        if self.settled.neighbours.is_empty() {
            self.settled.overlay = None;
            let name = overlay_name(&self.node.config.instance_id);
            if let Some(link) = self.netlink.link(&name)? {
                self.netlink.delete_link(link.index)?;
            }
        }
        Ok(())
    }
}
