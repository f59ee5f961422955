//! Runs the [`Detector`] of unreachable peers, unless `trafficFailover` is off.
//!
//! Watches the other nodes and the hints of the data path, DNS and the API. Publishes the verdict to those, and writes
//! the report on the watched peers to the Node. Reacts next: the leader, which compares the reports.

mod evidence;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::reachability::Report;
use pintle_proto::admin::{Check, Health};
use pintle_supervisor::Supervisor;
use pintle_util::sort::CollectTree as _;
use pintle_view::journal::{Changes, Cursor};
use pintle_view::{Clock, health};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::network::RETRY;
use super::{Networking, pod_cidr};
use crate::cidr::ClusterCidr;
use crate::links::HostLinks;
use crate::network::PeerRoute;
use crate::network::paths::detector::{Detector, Outcome, Peer};
use crate::network::paths::echo::Probe;
use crate::network::paths::gateway;
use crate::service::DataPath;

/// Bounds the work that a flood of hints causes.
const HINT_INTERVAL: Duration = Duration::from_millis(20);
/// The least time between two writes to the Node.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// A probe that began this soon after the node was seen offline may have begun before its link returned.
const OFFLINE_MARGIN: Duration = Duration::from_secs(2);
/// The peers that the check names.
const NAMED: usize = 5;

pub(super) fn start(net: &Networking, data_path: DataPath, supervisor: &Supervisor) {
    let component = supervisor.component("node/reachability");
    let component = component.on(net.main_runtime.clone());
    component.restart_with((net.clone(), data_path), |state| async move {
        let (net, data_path) = &*state;
        let (report, reports) = watch::channel(Report::default());
        tokio::select! {
            Err(error) = data_path.hint_unanswered(&net.paths.reachability) => Err::<(), _>(error),
            never = Box::pin(detect(net, data_path, report)) => match never {},
            never = Box::pin(publish(net, reports)) => match never {},
        }
    });
}

/// What decides the targets, besides the other nodes.
#[derive(PartialEq)]
struct Origin {
    own: Option<ClusterCidr>,
    /// If this node is one of them. The servers watch one another, because the leader's loss may take the other watchers'
    /// sessions.
    servers: Vec<IpAddr>,
}

impl Origin {
    /// `None` while `trafficFailover` is off.
    fn read(net: &Networking) -> Option<Self> {
        let state = &net.view.state;
        if state.watch_cluster_config().borrow().traffic_failover == Some(false) {
            return None;
        }
        let mut servers: Vec<_> = state
            .server_endpoints()
            .iter()
            .map(SocketAddr::ip)
            .collect();
        if !servers.contains(&net.address.known()) {
            servers.clear();
        }
        // CNI plugins may place pods anywhere.
        let own = pod_cidr::current(net)
            .ok()
            .filter(|_| !net.config.has_plugins());
        Some(Self { own, servers })
    }

    fn peers(&self, routes: Changes<String, PeerRoute>) -> Changes<String, Peer> {
        let entries = routes.entries.into_iter();
        Changes {
            entries: entries
                .map(|(name, it)| (name, it.map(|it| self.peer(&it))))
                .collect_tree(),
            is_complete: routes.is_complete,
        }
    }

    fn peer(&self, route: &PeerRoute) -> Peer {
        let own = self.own;
        let v4 = own.map(|own| (IpNet::V4(own.v4), IpNet::V4(route.pods)));
        let v6 = own.and_then(|own| Some((IpNet::V6(own.v6?), IpNet::V6(route.ipv6?.pods))));
        let pods = v4.into_iter().chain(v6);
        let pods = pods.map(|(own, pods)| (pods.trunc(), Some(gateway(own)), gateway(pods)));
        let hosts = route.addresses().map(|it| (it.into(), None, it));
        let targets = pods.chain(hosts);
        let targets = targets.map(|(cidr, source, destination)| {
            (
                cidr,
                Probe {
                    source,
                    destination,
                },
            )
        });
        Peer {
            targets: targets.collect(),
            is_watched: self.servers.contains(&route.address.into()),
        }
    }
}

async fn detect(
    net: &Networking,
    data_path: &DataPath,
    report: watch::Sender<Report>,
) -> Infallible {
    let (state, reachability) = (&net.view.state, &net.paths.reachability);
    let (mut nodes, mut own) = (state.watch_peers(), state.watch_node());
    let mut config = state.watch_cluster_config();
    nodes.mark_changed();
    let mut detector = Detector::new(net.config.node_name.clone(), Instant::now());
    let (mut origin, mut cursor, clock) = (None, Cursor::default(), Clock::system());
    let (mut probes, mut last_offline) = (FuturesUnordered::new(), None);
    let mut next_hints = Instant::now();
    let probe = |attempt| async move {
        let began = Instant::now();
        (
            attempt,
            began,
            evidence::gather(net, data_path, attempt).await,
        )
    };
    loop {
        let due = OptionFuture::from(detector.next().map(|(start, target)| async move {
            sleep_until(start).await;
            target
        }));
        let has_new_peers = tokio::select! {
            Some(target) = due => {
                probes.extend(detector.start(target, Instant::now()).map(probe));
                continue;
            }
            hints = sleep_until(next_hints).then(|()| reachability.hints()) => {
                next_hints = Instant::now() + HINT_INTERVAL;
                for (address, hint) in hints {
                    detector.hint(address, hint, Instant::now());
                }
                continue;
            }
            Some((attempt, began, mut outcome)) = probes.next() => {
                if outcome == Outcome::Silent && is_offline(net) {
                    last_offline = Some(Instant::now());
                }
                if outcome == Outcome::Silent && last_offline.is_some_and(|it| it + OFFLINE_MARGIN >= began) {
                    outcome = Outcome::Void;
                }
                if !detector.finish(attempt, outcome, (Instant::now(), clock.now())) {
                    continue;
                }
                false
            }
            Ok(()) = nodes.changed() => true,
            Ok(()) = own.changed() => true,
            Ok(()) = config.changed() => true,
        };
        if has_new_peers {
            if std::mem::replace(&mut origin, Origin::read(net)) != origin {
                cursor = Cursor::default();
            }
            let peers = match &origin {
                Some(origin) => origin.peers(net.peers.since(&mut cursor)),
                None => Changes::complete([]),
            };
            detector.set_peers(peers, Instant::now());
        }
        let (before, after) = (reachability.unreachable(), detector.unreachable());
        for (cidr, node) in after.0.iter().filter(|it| !before.0.contains_key(it.0)) {
            tracing::warn!(node, %cidr, "a peer is unreachable; avoiding its backends");
        }
        for (cidr, node) in before.0.iter().filter(|it| !after.0.contains_key(it.0)) {
            tracing::info!(node, %cidr, "no longer avoiding the backends on a peer");
        }
        reachability.publish(after);
        let new = detector.report();
        report.send_if_modified(|known| std::mem::replace(known, new) != *known);
    }
}

/// Whether the link with the node's address is gone, down or without a carrier.
fn is_offline(net: &Networking) -> bool {
    let is_up = |links: HostLinks| {
        let link = links.with_address(net.address.known());
        link.is_some_and(|it| it.is_up)
    };
    !HostLinks::read().is_ok_and(is_up)
}

/// Writes the report whenever the Node has another one.
async fn publish(net: &Networking, mut reports: watch::Receiver<Report>) -> Infallible {
    const ACTION: &str = "report unreachable peers";
    let (mut nodes, name) = (net.view.state.watch_node(), &net.config.node_name);
    let mut pause = RETRY.first;
    loop {
        net.control_plane.connected().await;
        let report = reports.borrow_and_update().clone();
        if net
            .view
            .state
            .node()
            .is_some_and(|it| Report::of(&it) != report)
        {
            let patch = report.patch();
            let written = net.control_plane.patch::<Node>(None, name, &patch, None);
            if let Err(error) = written.await {
                tracing::warn!(%error, "failed to report unreachable peers");
                pintle_supervisor::retrying(ACTION, &error, pause);
                sleep(pause).await;
                pause = RETRY.after(pause);
                continue;
            }
            pintle_supervisor::repaired(ACTION);
            pause = RETRY.first;
            sleep(REPORT_INTERVAL).await;
        }
        tokio::select! {
            Ok(()) = reports.changed() => {}
            _ = nodes.changed() => {}
        }
    }
}

/// A line of `pintle status` while a peer is unreachable.
pub(super) fn check(net: &Networking) -> Option<Check> {
    let unreachable = net.paths.reachability.unreachable();
    let nodes = Vec::from_iter(unreachable.nodes());
    let more = match nodes.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = nodes[..nodes.len().min(NAMED)].join(", ");
    let detail =
        format!("no response from {named}{more}; new connections go to backends elsewhere");
    let hint = "run `pintle why node/NAME`; this ends when the peer responds again";
    (!nodes.is_empty()).then(|| {
        health::check(
            "data path",
            "unreachable peers",
            Health::Degraded,
            detail,
            hint,
        )
    })
}
