//! Feeds Services and EndpointSlices to the Service data path, and reports its state.

mod nodes;

use std::time::Duration;

use pintle_kube_types::external::Reserved;
use pintle_kube_types::node_session::NodeReport;
use pintle_proto::admin::{Check, Health};
use pintle_supervisor::Supervisor;
use pintle_view::ClusterChange;
use pintle_view::health::{self, Subsystem};
use tokio_util::sync::CancellationToken;

use super::Networking;
use super::own_addresses::HostGuard;
use crate::links::XdpMode;
use crate::service::ServiceProxy;

/// How often an unfinalized upgrade is looked at.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn start(
    net: &Networking,
    proxy: ServiceProxy,
    guard: HostGuard,
    supervisor: &Supervisor,
) {
    if !net.config.is_standalone {
        let component = supervisor.component("node/frontends");
        component.restart_with(net.clone(), |net| async move {
            let (state, control_plane) = (&net.view.state, &*net.control_plane);
            let report = |it: &Option<_>| it.clone().map(NodeReport::Frontends);
            pintle_view::report::publish(net.services.frontends(), report, state, control_plane)
                .await;
        });
    }
    let proxy = proxy.with_events(net.view.events.clone());
    let proxy = proxy.avoiding(net.paths.reachability.clone());
    let state = (net.clone(), proxy, guard, supervisor.shutdown());
    let component = supervisor.component("node/services").graceful();
    component.restart_with(state, |mut state| async move {
        let (net, proxy, guard, shutdown) = &mut *state;
        Box::pin(run(net, proxy, guard.clone(), shutdown)).await;
    });
}

async fn run(
    net: &Networking,
    proxy: &mut ServiceProxy,
    guard: HostGuard,
    shutdown: &CancellationToken,
) {
    let health = &net.view.health;
    let _running = health.running(Subsystem::DataPath);
    proxy.reset();
    guard.reset();
    pintle_supervisor::spawn(feed(net.clone(), guard));
    let mut status = net.services.status();
    let report = async {
        loop {
            let problem = status.borrow_and_update().problem.clone();
            health.set(Subsystem::DataPath, problem.into());
            // `net` keeps the sender alive.
            let _open = status.changed().await;
        }
    };
    tokio::select! {
        () = proxy.run(shutdown.clone()) => {}
        () = report => {}
    }
}

/// The other nodes' reports wait until an upgrade from 0.6.0 is finalized: that release would not go on with the connections
/// that were translated there.
async fn feed(net: Networking, guard: HostGuard) {
    let state = &net.view.state;
    let mut changes = state.subscribe_cluster();
    let (mut peers, mut own) = (state.watch_peers(), state.watch_node());
    let mut told = nodes::Told::default();
    let mut is_unfinalized = net.config.rollback.is_possible();
    let [pods, services] = [net.config.cluster_cidr, net.config.service_cidr];
    let cidrs = Reserved::of_cidrs(&pods.to_string(), &services.to_string()).cidrs;
    let mut upgrade_checks = tokio::time::interval(UPGRADE_INTERVAL);
    loop {
        let change = tokio::select! {
            change = changes.recv() => match change {
                Some(change) => Some(change),
                None => return,
            },
            Ok(()) = peers.changed() => None,
            Ok(()) = own.changed() => None,
            _ = upgrade_checks.tick(), if is_unfinalized => None,
        };
        // The first sync would otherwise remove the frontends that the previous agent has left at those addresses.
        if matches!(change, None | Some(ClusterChange::Synced)) {
            is_unfinalized = is_unfinalized && net.config.rollback.is_possible();
            let reserved = (!is_unfinalized).then(|| cidrs.clone());
            for change in told.changes(state, &net.config.node_name, reserved) {
                net.services.apply(change);
            }
        }
        if let Some(change) = change {
            guard.observe(&change);
            net.services.apply(change);
        }
    }
}

/// How external clients are served.
pub(super) fn check(net: &Networking) -> Option<Check> {
    let status = net.services.status().borrow().clone();
    let (level, detail) = match status.unattached {
        Some(why) => (Health::Degraded, why),
        None if net.config.interfaces.xdp == XdpMode::On && status.synced && !status.uses_xdp => {
            let how = status.outside.as_deref().unwrap_or("without XDP");
            (
                Health::Degraded,
                format!("`xdp: on` has no effect: served {how}"),
            )
        }
        None => (Health::Ok, format!("served {}", status.outside?)),
    };
    Some(health::check(
        "data path",
        "clients outside",
        level,
        detail,
        "",
    ))
}
