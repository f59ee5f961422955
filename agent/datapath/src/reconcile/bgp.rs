//! Runs this node's BGP sessions while a BGPNeighbor selects it.
//!
//! Gives the speaker a new [`Plan`] for each change of the neighbors, the Node, its health or the addresses in the BPF
//! maps. The checkpoint has all inputs, so a restarted agent needs no server.

mod plan;
mod report;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use pintle_bgp::Speaker;
use pintle_proto::admin::Check;
use pintle_supervisor::Supervisor;
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;
use pintle_view::desired::BgpState;
use pintle_view::health::{State, Subsystem};
use pintle_view::journal::Cursor;
use pintle_view::{HealthReport, PodChange};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Networking;
use super::network::RETRY;
use crate::network::set_blackholes;
use crate::service::{PeerAddresses, Served};
use plan::{Plan, Situation, Standing};
use report::{Session, Sessions};

/// For a server to replace the checkpoint, which may be days old.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// For the routers to converge, and for requests in flight.
const DRAIN: Duration = Duration::from_secs(2);
/// For the speaker to send a withdrawal.
const FLUSH: Duration = Duration::from_millis(200);

/// Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Bgp {
    sessions: watch::Sender<Sessions>,
    leaving: CancellationToken,
}

impl Bgp {
    /// During a restart, routers with graceful restart keep the routes.
    pub(super) fn start(&self, net: &Networking, supervisor: &Supervisor) {
        let state = (self.clone(), net.clone(), supervisor.shutdown());
        let component = supervisor.component("node/bgp").graceful();
        let component = component.on(net.main_runtime.clone());
        component.restart_with(state, |state| async move {
            let (this, net, shutdown) = &*state;
            let _running = net.view.health.running(Subsystem::Bgp);
            net.view.health.set(Subsystem::Bgp, State::Ok);
            tokio::select! {
                biased;
                () = this.run(net, shutdown) => {}
                () = report::publish(this.sessions.subscribe(), &net.view.state, &*net.control_plane) => {}
            }
        });
    }

    /// Withdraws the routes of Services and of the API for good. The sessions end when the agent does.
    pub(super) async fn leave(&self) {
        self.leaving.cancel();
        if self.sessions.borrow().values().any(|it| it.is_up) {
            tokio::time::sleep(DRAIN).await;
        }
    }

    /// One line of `pintle status` for each neighbor.
    pub(super) fn checks(&self, node: Option<&Node>) -> Vec<Check> {
        self.sessions
            .borrow()
            .iter()
            .map(|(name, it)| it.check(name, node))
            .collect()
    }

    async fn run(&self, net: &Networking, shutdown: &CancellationToken) {
        let mut config = net.view.state.watch_bgp();
        while !shutdown.is_cancelled() {
            if config.borrow_and_update().config.neighbors.is_empty() {
                // An earlier agent may have left some.
                blackhole(net, &mut None, BTreeSet::new()).await;
                shutdown.run_until_cancelled(config.changed()).await;
            } else {
                Box::pin(self.speak(net, shutdown)).await;
            }
        }
    }

    /// Returns at shutdown, or when no neighbor selects the node any more.
    async fn speak(&self, net: &Networking, shutdown: &CancellationToken) {
        let (state, services) = (&net.view.state, &net.services);
        let (mut config, mut node) = (state.watch_bgp(), state.watch_node());
        let (mut served, mut uplink, mut reserved) =
            (services.served(), services.uplink(), services.reserved());
        let (mut health, mut backend) = (net.view.health.watch(), net.api_backend.clone());
        let (mut peers, mut cursor, balancers) =
            (services.peers(), Cursor::default(), served.clone());
        // A session that is still reported was one of this process, before the component restarted.
        let has_spoken = self.sessions.borrow().values().any(|it| it.is_up);
        let mut speaker = Speaker::new(net.config.was_forwarding || has_spoken);
        let mut status = speaker.status();
        // The first routes of a session replace those that the router kept of the previous agent.
        let mut ready = std::pin::pin!(until_ready(net, served.clone()));
        let (mut is_ready, mut plan, mut blackholes) = (false, Plan::default(), None);
        loop {
            let (is_stopping, is_leaving) = (shutdown.is_cancelled(), self.leaving.is_cancelled());
            let bgp = config.borrow_and_update().clone();
            if bgp.config.neighbors.is_empty() || (is_stopping && is_leaving) {
                speaker.shutdown().await;
                return self.report(net, Sessions::new());
            }
            if is_stopping {
                // The data path keeps serving Services, but the API stops with this process.
                let api = served.borrow().as_ref().and_then(|it| it.api);
                if let Some(api) = api.filter(|it| plan.addresses().contains(it)) {
                    for peer in plan.peers.values_mut() {
                        peer.routes.remove(&api.into());
                    }
                    speaker.apply(plan.peers.clone());
                    blackhole(net, &mut blackholes, plan.addresses()).await;
                    tokio::time::sleep(FLUSH).await;
                }
                return;
            }
            if is_ready {
                plan = decide(net, &bgp, served.borrow_and_update().as_ref(), is_leaving);
                speaker.apply(plan.peers.clone());
                blackhole(net, &mut blackholes, plan.addresses()).await;
            }
            let statuses = status.borrow_and_update().clone();
            let neighbors = bgp.config.neighbors.iter();
            self.report(
                net,
                neighbors
                    .map(|(name, it)| (name.clone(), Session::of(name, it, &plan, &statuses)))
                    .collect_tree(),
            );
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = self.leaving.cancelled(), if !is_leaving => {}
                () = &mut ready, if !is_ready => is_ready = true,
                () = tokio::time::sleep(RETRY.max), if is_ready && blackholes.is_none() => {}
                Ok(()) = status.changed() => {}
                Ok(()) = config.changed() => {}
                Ok(()) = node.changed() => {}
                Ok(()) = served.changed() => {}
                Ok(()) = uplink.changed() => {}
                Ok(()) = reserved.changed() => {}
                () = until_shared(&mut peers, &mut cursor, &balancers) => {}
                Ok(()) = health.changed() => {}
                Ok(()) = backend.changed() => {}
            }
        }
    }

    fn report(&self, net: &Networking, new: Sessions) {
        self.sessions.send_if_modified(|known| {
            report::record(&net.view, known, &new);
            std::mem::replace(known, new) != *known
        });
    }
}

/// Waits until a node gains or loses a load balancer's address. Cancel safe.
async fn until_shared(
    peers: &mut watch::Receiver<PeerAddresses>,
    cursor: &mut Cursor,
    served: &watch::Receiver<Option<Served>>,
) {
    while peers.changed().await.is_ok() {
        let changes = peers.borrow().since(cursor);
        let is_shared = |it: &Served| {
            changes
                .entries
                .keys()
                .any(|at| it.balancers.contains_key(at))
        };
        if changes.is_complete || served.borrow().as_ref().is_some_and(is_shared) {
            return;
        }
    }
    std::future::pending::<()>().await;
}

async fn until_ready(net: &Networking, mut served: watch::Receiver<Option<Served>>) {
    let mut changes = net.view.state.subscribe_pods();
    let synced =
        async move { while !matches!(changes.recv().await, Some(PodChange::Synced) | None) {} };
    if tokio::time::timeout(SYNC_TIMEOUT, synced).await.is_err() {
        tracing::info!("no server is reachable; announcing BGP routes from the checkpoint");
    }
    drop(
        net.view
            .health
            .watch()
            .wait_for(HealthReport::has_network)
            .await,
    );
    drop(served.wait_for(Option::is_some).await);
}

fn decide(net: &Networking, bgp: &BgpState, served: Option<&Served>, is_leaving: bool) -> Plan {
    let uplink = net.services.uplink().borrow().clone();
    let (Some(node), Some(uplink), Some(served)) = (net.view.state.node(), uplink, served) else {
        return Plan {
            note: Some("the node has no InternalIP or no Node object"),
            ..Plan::default()
        };
    };
    let standing =
        if !net.view.health.now().has_network() || uplink.node_link().is_some_and(|it| !it.is_up) {
            Standing::Broken
        } else if is_leaving {
            Standing::Leaving
        } else {
            Standing::Serving
        };
    let mut reserved = net.services.reserved().borrow().clone();
    let peers = net.services.peers();
    for address in served.balancers.keys() {
        reserved
            .peers
            .extend(peers.borrow().within(IpNet::from(*address)));
    }
    let situation = Situation {
        bgp,
        node: &node,
        addresses: (
            uplink.address,
            uplink.address_6.filter(|_| net.config.is_dual_stack()),
        ),
        links: uplink.links.values().map(|it| &it.link).collect(),
        served,
        reserved: &reserved,
        standing,
        serves_api: net.api_backend.borrow().is_some(),
    };
    situation.plan()
}

/// Sets the blackhole routes unless they are `known`. An on-link address cannot loop, and another node may hold it.
async fn blackhole(
    net: &Networking,
    known: &mut Option<BTreeSet<IpAddr>>,
    mut addresses: BTreeSet<IpAddr>,
) {
    if let Some(uplink) = &*net.services.uplink().borrow() {
        addresses.retain(|address| !uplink.links.values().any(|it| it.link.is_on_link(*address)));
    }
    if known.as_ref() == Some(&addresses) {
        return;
    }
    let _busy = pintle_supervisor::busy();
    let instance = net.config.instance_id.clone();
    let set = tokio::task::spawn_blocking(move || {
        let result = set_blackholes(&instance, &addresses);
        let result = result.inspect_err(|error| {
            tracing::warn!(error = chain(error), "failed to set blackhole routes");
            pintle_supervisor::retrying("set BGP's blackhole routes", &chain(error), RETRY.max);
        });
        result.is_ok().then_some(addresses)
    });
    *known = set.await.ok().flatten();
}
