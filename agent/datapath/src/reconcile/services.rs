//! Feeds Services and EndpointSlices to the Service data path, and reports its state.

use pintle_proto::admin::{Check, Health};
use pintle_supervisor::Supervisor;
use pintle_view::health::{self, Subsystem};
use tokio_util::sync::CancellationToken;

use super::Networking;
use super::own_addresses::HostGuard;
use crate::links::XdpMode;
use crate::service::ServiceProxy;

pub(super) fn start(
    net: &Networking,
    proxy: ServiceProxy,
    guard: HostGuard,
    supervisor: &Supervisor,
) {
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
    let (mut changes, services) = (net.view.state.subscribe_cluster(), net.services.clone());
    pintle_supervisor::spawn(async move {
        while let Some(change) = changes.recv().await {
            guard.observe(&change);
            services.apply(change);
        }
    });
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
