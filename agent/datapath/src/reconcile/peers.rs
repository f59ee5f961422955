//! Keeps the routes to the other nodes' pods.
//!
//! A change of other nodes, or a new choice of the probes, is applied to those nodes alone. A change of this node's
//! links, addresses or keys takes a full pass, as do the start and any failure.

use ipnet::IpNet;
use pintle_kube_types::nat::external_ip;
use pintle_supervisor::{busy, repaired, retrying};
use pintle_util::error::chain;
use pintle_view::View;
use pintle_view::health::Subsystem;
use pintle_view::journal::{Changes, Cursor};

use super::interfaces::uplink;
use super::network::RETRY;
use super::wireguard::Encryption;
use super::{Networking, nat};
use crate::network::{LinkMonitor, Network, NetworkError, PeerPath, PeerUpdate, Prober};

const ACTION: &str = "update the routes to other nodes";

type Paths = Changes<IpNet, PeerPath>;

struct Follower<'a> {
    net: &'a Networking,
    network: &'a Network,
    prober: Prober,
    encryption: Encryption,
    /// In the peer table.
    cursor: Cursor,
    /// Those that have been reported.
    conflicts: Vec<String>,
}

pub(super) async fn follow(net: &Networking, network: &Network) {
    let View { state, events, .. } = &net.view;
    let (mut peers, mut own, mut moves) =
        (state.watch_peers(), state.watch_node(), net.address.watch());
    let mut links = LinkMonitor::open(&net.config.instance_id)
        .inspect_err(|error| tracing::warn!(%error, "failed to watch link changes"))
        .ok();
    let mut follower = Follower {
        net,
        network,
        prober: Prober::new(net.paths.clone(), state.clone(), events.clone()),
        encryption: Encryption::default(),
        cursor: Cursor::default(),
        conflicts: Vec::new(),
    };
    let own_external = || state.node().and_then(|it| external_ip(&it));
    let (mut stated, mut is_incremental, mut retry) = (None, false, None);
    loop {
        peers.borrow_and_update();
        let before = std::mem::replace(&mut stated, own_external());
        is_incremental &= before == stated && links.is_some() && retry.is_none();
        // Before the first delta nothing is known, which is not the same as no peers.
        if state.revision() > 0 {
            retry = follower.pass(is_incremental).await.err().map(|error| {
                tracing::error!("routes to other nodes: {}", chain(&error));
                retrying(ACTION, &chain(&error), RETRY.max);
                retry.map_or(RETRY.first, |it| RETRY.after(it))
            });
        }
        let heard = async {
            match &mut links {
                Some(links) => links.changed().await,
                None => std::future::pending().await,
            }
        };
        let restated = async {
            while own_external() == stated {
                if own.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        is_incremental = tokio::select! {
            Ok(()) = peers.changed() => true,
            () = follower.prober.rerouted() => true,
            () = restated => false,
            () = follower.encryption.changed(net) => false,
            () = tokio::time::sleep(retry.unwrap_or_default()), if retry.is_some() => false,
            Ok(()) = moves.changed() => false,
            heard = heard => {
                if let Err(error) = heard {
                    tracing::warn!(%error, "stopped receiving link notifications");
                    links = None;
                }
                false
            }
        };
    }
}

impl Follower<'_> {
    async fn pass(&mut self, is_incremental: bool) -> Result<(), NetworkError> {
        let _busy = busy();
        self.report_conflicts();
        let updated = if is_incremental {
            self.update().await
        } else {
            None
        };
        let paths = match updated {
            Some(paths) => Ok(paths),
            None => self.set_all().await,
        };
        // There may be an overlay now, or none any more.
        self.net.services.set_uplink(uplink(self.net));
        self.prober.set_paths(paths?);
        repaired(ACTION);
        Ok(())
    }

    /// `None`: it takes a full pass.
    async fn update(&mut self) -> Option<Paths> {
        let changes = self.net.peers.since(&mut self.cursor);
        let mut routes = (!changes.is_complete).then_some(changes.entries)?;
        nat::localize(self.net, routes.values_mut().flatten());
        tracing::debug!(?routes, "changed routes to other nodes");
        let update = PeerUpdate {
            keys: self.encryption.keys_of(self.net, routes.keys())?,
            choices: self.prober.take_rerouted(),
            routes,
        };
        let updated = self.network.update_peers(update).await;
        updated.unwrap_or_else(|error| {
            tracing::warn!(
                error = chain(&error),
                "failed to update the routes to other nodes"
            );
            None
        })
    }

    async fn set_all(&mut self) -> Result<Paths, NetworkError> {
        let (net, network) = (self.net, self.network);
        let mut routes = net.peers.routes(&mut self.cursor);
        nat::localize(net, routes.iter_mut());
        tracing::debug!(?routes, "routes to other nodes");
        self.encryption.before_pass(net, network);
        // The routes' MTUs follow the pods'. `follow_addresses` reports a failure.
        if let Err(error) = network.sync_mtu(net.address.known()).await {
            tracing::debug!(%error, "failed to update the MTU of pods");
        }
        self.prober.take_rerouted();
        let choices = self.prober.choices();
        let paths = network.set_peers(routes, choices).await;
        self.encryption.after_pass(net, network);
        paths
    }

    fn report_conflicts(&mut self) {
        let net = self.net;
        // CNI plugins route pods themselves.
        if net.config.has_plugins() {
            return;
        }
        let conflicts = net.peers.conflicts();
        for conflict in conflicts.iter().filter(|it| !self.conflicts.contains(it)) {
            tracing::warn!("{conflict}");
            net.view.warn("PodCIDRConflict", conflict.clone());
        }
        let problem = (!conflicts.is_empty()).then(|| conflicts.join("; "));
        net.view.health.set(Subsystem::PodCidrs, problem.into());
        self.conflicts = conflicts;
    }
}
