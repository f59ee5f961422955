//! Keeps the kernel's state for the other nodes: routes, the overlay, WireGuard's peers and their masquerade exemption.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use pintle_kube_types::wireguard::PublicKey;
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_view::journal::Changes;

use super::Node;
use crate::netlink::Netlink;
use crate::network::paths::{Choice, Choices, Path};
use crate::network::peers::{Peers, Settled};
use crate::network::wireguard::WireGuard;
use crate::network::{Drift, NetworkError, PeerRoute};

/// What has changed of the other nodes since the last pass.
#[derive(Debug, Default)]
pub struct PeerUpdate {
    /// By node; `None`: it has no route.
    pub routes: BTreeMap<String, Option<PeerRoute>>,
    /// The WireGuard keys of the same nodes, while that is on.
    pub keys: BTreeMap<String, Option<PublicKey>>,
    /// The new choices of the probes, each with its node.
    pub choices: Vec<(String, IpNet, Choice)>,
}

/// The desired state, and what the passes have made of it.
#[derive(Debug)]
pub(super) struct Routing {
    /// Each with its rank, since the older Node keeps a contested WireGuard key.
    peers: BTreeMap<String, (usize, PeerRoute)>,
    last_rank: usize,
    /// With those adopted from the kernel, which a repair may no longer find there.
    choices: Choices,
    /// `None` after a pass that did not complete.
    settled: Option<Settled>,
    /// False after a repair, whose paths the probes have not received.
    is_reported: bool,
}

impl Routing {
    fn set(&mut self, name: String, route: Option<PeerRoute>) {
        self.last_rank += 1;
        let rank = self.peers.remove(&name).map_or(self.last_rank, |it| it.0);
        self.peers.extend(route.map(|it| (name, (rank, it))));
    }

    fn routes<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> Vec<PeerRoute> {
        let mut peers: Vec<_> = names
            .into_iter()
            .filter_map(|it| self.peers.get(it))
            .collect();
        peers.order_by_key(|it| it.0);
        peers.iter().map(|it| it.1.clone()).collect()
    }

    /// The paths to these CIDRs, or all.
    fn report(&mut self, cidrs: Option<BTreeSet<IpNet>>) -> Changes<IpNet, Path> {
        let settled = self.settled.as_ref();
        let paths = match cidrs.filter(|_| self.is_reported) {
            Some(cidrs) => Changes::partial(
                cidrs
                    .into_iter()
                    .map(|it| (it, settled.and_then(|all| all.path(it)))),
            ),
            None => Changes::complete(settled.into_iter().flat_map(Settled::paths)),
        };
        if paths.is_complete {
            self.choices.clear();
        }
        for (pods, path) in &paths.entries {
            self.choices.remove(pods);
            self.choices
                .extend(path.as_ref().map(|it| (*pods, it.choice)));
        }
        self.is_reported = true;
        paths
    }

    /// Whether a removed route or neighbour is still needed. The passes' own removals are notified too.
    pub(super) fn is_concerned(&self, drift: &Drift) -> bool {
        let settled = self.settled.as_ref();
        let mut routes = drift.peer_routes.iter();
        let mut neighbours = drift.neighbours.iter();
        routes.any(|it| settled.is_none_or(|all| all.routes.contains_key(it)))
            || neighbours.any(|it| settled.is_none_or(|all| all.neighbours.contains(it)))
    }
}

impl Node {
    /// Reconciles everything with `peers`, of which the oldest Node's is the first, and returns all paths.
    pub(in crate::network) fn set_paths(
        &self,
        peers: &[PeerRoute],
        choices: Choices,
    ) -> Result<Changes<IpNet, Path>, NetworkError> {
        let netlink = &mut self.state.lock().netlink;
        let desired = &mut *self.desired.lock();
        let routing = desired.routing.insert(Routing {
            peers: BTreeMap::new(),
            last_rank: 0,
            choices,
            settled: None,
            is_reported: false,
        });
        for peer in peers {
            routing.set(peer.name.clone(), Some(peer.clone()));
        }
        self.route_peers(netlink, routing)?;
        let paths = routing.report(None);
        self.sync_masquerade(desired, peers)?;
        Ok(paths)
    }

    /// Writes only the state of the changed peers, and of those with a problem, and returns the paths that may have
    /// changed. After `None` or an error, [`set_paths`](Self::set_paths) has to follow.
    pub(in crate::network) fn update_paths(
        &self,
        update: PeerUpdate,
    ) -> Result<Option<Changes<IpNet, Path>>, NetworkError> {
        let netlink = &mut self.state.lock().netlink;
        let desired = &mut *self.desired.lock();
        let Some(routing) = &mut desired.routing else {
            return Ok(None);
        };
        let Some(mut settled) = routing.settled.take() else {
            return Ok(None);
        };
        let names = update.routes.keys().chain(settled.problems.keys());
        let mut names: BTreeSet<String> = names.cloned().collect_tree();
        for (name, pods, choice) in update.choices {
            names.insert(name);
            routing.choices.insert(pods, choice);
        }
        let before = routing.routes(&names);
        for (name, route) in update.routes {
            routing.set(name, route);
        }
        let after = routing.routes(&names);
        let changed = [&before[..], &after[..]];
        let mut wireguard = self.wireguard.lock();
        if !wireguard.update(update.keys, changed) {
            return Ok(None);
        }
        let overlay = settled.overlay();
        let peers = self.peers(&wireguard);
        let cidrs = peers.update(netlink, &mut settled, changed, &routing.choices)?;
        let cidrs = (settled.overlay() == overlay).then_some(cidrs);
        self.settle(routing, settled);
        let paths = routing.report(cidrs);
        if wireguard.settings.is_some() {
            self.update_masquerade(desired, changed)?;
        }
        Ok(Some(paths))
    }

    /// A full pass.
    pub(super) fn route_peers(
        &self,
        netlink: &mut Netlink,
        routing: &mut Routing,
    ) -> Result<(), NetworkError> {
        (routing.settled, routing.is_reported) = (None, false);
        let peers = routing.routes(routing.peers.keys());
        let mut wireguard = self.wireguard.lock();
        let node = (&self.config, self.data_path.as_ref());
        wireguard.sync(netlink, node, self.mtu(), &peers)?;
        let settled = self
            .peers(&wireguard)
            .set(netlink, &peers, &routing.choices)?;
        self.settle(routing, settled);
        Ok(())
    }

    fn peers<'a>(&'a self, wireguard: &'a WireGuard) -> Peers<'a> {
        Peers {
            config: &self.config,
            tunnel: wireguard.tunnel.as_ref(),
            mtu: self.mtu(),
            gso_size: self.gso_size,
        }
    }

    fn settle(&self, routing: &mut Routing, settled: Settled) {
        let problems: BTreeSet<String> =
            settled.problems.values().flatten().cloned().collect_tree();
        let mut known = self.peer_problems.lock();
        for problem in problems.difference(&known) {
            tracing::warn!("{problem}");
        }
        (*known, routing.settled) = (problems, Some(settled));
    }
}
