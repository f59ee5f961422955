//! Tells the data path at which of the node's own addresses it serves LoadBalancers, and which ports stay the host's.
//!
//! The kernel does not notify of a new listener, so the sockets are read every second while any address is served, and
//! before the data path sees a Service at one. The ports are reported on the Node, for the controller, and stored for
//! the next boot.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pintle_kube_types::external::{ExternalPort, TCP};
use pintle_kube_types::load_balancer;
use pintle_kube_types::node_session::NodeReport;
use pintle_supervisor::Supervisor;
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::HOST_PORTS;
use pintle_util::sort::CollectTree as _;
use pintle_view::ClusterChange;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Networking;
use crate::service::{OwnAddresses, Rivals, UsedPorts};

const FILE: &str = "host-ports.json";
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(10);

/// The content of [`FILE`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct Stored {
    tcp: Vec<SocketAddr>,
    udp: Vec<SocketAddr>,
}

fn encode(ports: &BTreeSet<ExternalPort>) -> io::Result<Vec<u8>> {
    let mut stored = Stored::default();
    for at in ports {
        let list = if at.protocol == TCP {
            &mut stored.tcp
        } else {
            &mut stored.udp
        };
        list.push(SocketAddr::new(at.address, at.port));
    }
    Ok(serde_json::to_vec(&stored)?)
}

fn decode(json: &[u8]) -> io::Result<BTreeSet<ExternalPort>> {
    let Stored { tcp, udp } = HOST_PORTS.decode(json)?;
    let udp = udp
        .iter()
        .filter_map(|it| ExternalPort::new(it.ip(), it.port().into(), Some("UDP")));
    Ok(tcp
        .into_iter()
        .map(ExternalPort::tcp)
        .chain(udp)
        .collect_tree())
}

fn store(path: &Path, ports: &BTreeSet<ExternalPort>) -> io::Result<()> {
    if let Ok(stored) = std::fs::read(path) {
        HOST_PORTS.check_json(&stored)?;
    }
    atomic::write(path, &encode(ports)?, 0o600, Durability::Full)
}

#[derive(Debug)]
struct State {
    used: UsedPorts,
    rivals: Rivals,
    /// Whether the settings are known.
    is_synced: bool,
    /// Whether a scan has succeeded. Until then no address is served.
    has_scanned: bool,
}

/// See the module's description. Cheap to clone.
#[derive(Clone)]
pub(super) struct HostGuard {
    net: Networking,
    state: Arc<Mutex<State>>,
    report: watch::Sender<Option<NodeReport>>,
    remembered: watch::Sender<BTreeSet<ExternalPort>>,
}

pub(super) fn start(net: &Networking, supervisor: &Supervisor) -> HostGuard {
    let stored = std::fs::read(net.config.agent_dir.join(FILE)).and_then(|it| decode(&it));
    let remembered = stored.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "failed to read {FILE}");
        }
        BTreeSet::new()
    });
    let guard = HostGuard {
        net: net.clone(),
        remembered: watch::Sender::new(remembered.clone()),
        state: Arc::new(Mutex::new(State {
            used: UsedPorts::new(remembered, Instant::now()),
            rivals: Rivals::default(),
            is_synced: false,
            has_scanned: false,
        })),
        report: watch::Sender::default(),
    };
    if !net.config.is_standalone {
        let component = supervisor.component("node/own-addresses");
        component.restart_with(guard.clone(), |guard| async move {
            let (state, control_plane) = (&guard.net.view.state, &*guard.net.control_plane);
            let reports = guard.report.subscribe();
            tokio::select! {
                () = pintle_view::report::publish(reports, Clone::clone, state, control_plane) => {}
                () = guard.follow() => {}
                () = guard.remember() => {}
            }
        });
    }
    guard
}

impl HostGuard {
    /// Precedes a new subscription to the cluster.
    pub(super) fn reset(&self) {
        let mut state = self.state.lock();
        (state.rivals, state.is_synced) = (Rivals::default(), false);
    }

    /// Sees each change before the data path does.
    pub(super) fn observe(&self, change: &ClusterChange) {
        self.state.lock().rivals.observe(change);
        match change {
            ClusterChange::Synced => {
                self.state.lock().is_synced = true;
                self.refresh();
            }
            ClusterChange::Service(_, Some(service))
                if load_balancer::proxy_addresses(service).next().is_some() =>
            {
                self.refresh();
            }
            _ => {}
        }
    }

    /// Returns whether the settings give this node an address to serve.
    fn refresh(&self) -> bool {
        let (net, mut state) = (&self.net, self.state.lock());
        let config = net.view.state.watch_cluster_config().borrow().clone();
        let local = net.services.reserved().borrow().local.clone();
        let node = net.view.state.node();
        let statuses = node.iter().flat_map(|it| &it.status);
        let stated = statuses.flat_map(|it| it.addresses.iter().flatten());
        let stated: BTreeSet<IpAddr> = stated
            .filter_map(|it| it.address.parse().ok())
            .collect_tree();
        let is_on = config.load_balancer_node_addresses == Some(true);
        let singles = config.load_balancer_single_addresses();
        let mut own = OwnAddresses {
            classes: config.load_balancer_classes.clone(),
            served: OwnAddresses::plan(&local, &stated, &singles, is_on),
            ..OwnAddresses::default()
        };
        let is_active = !own.served.is_empty();
        if !state.is_synced {
            return is_active;
        }
        if is_active {
            let is_restart = !state.has_scanned && net.config.was_forwarding;
            let State { used, rivals, .. } = &mut *state;
            // Only after a boot may the host's programs be yet to start.
            if is_restart {
                used.release(&|at| rivals.owner(&own, at).is_some());
            }
            let decision = rivals.decide(&own, &|at| used.has(at));
            for (pod, message) in decision.waiting {
                net.view.events.pod_warning(&pod, "AddressInUse", message);
            }
            match used.scan(&decision.of_pods, Instant::now()) {
                Ok(()) => state.has_scanned = true,
                Err(error) => {
                    pintle_supervisor::retrying("list the host's sockets", &error, SCAN_INTERVAL);
                }
            }
        }
        if !state.has_scanned {
            own.served.clear();
        }
        own.reserve(&state.used.all(), &local);
        let ports = state.used.remembered();
        let report = Some(NodeReport::HostPorts(own.report(&state.used.lasting())));
        net.services.set_own_addresses(own);
        self.report
            .send_if_modified(|known| std::mem::replace(known, report) != *known);
        self.remembered
            .send_if_modified(|known| std::mem::replace(known, ports) != *known);
        is_active
    }

    async fn follow(&self) {
        let mut config = self.net.view.state.watch_cluster_config();
        let mut node = self.net.view.state.watch_node();
        let mut reserved = self.net.services.reserved();
        loop {
            let is_active = self.refresh();
            tokio::select! {
                Ok(()) = config.changed() => {}
                Ok(()) = node.changed() => {}
                Ok(()) = reserved.changed() => {}
                () = tokio::time::sleep(SCAN_INTERVAL), if is_active => {}
                else => return,
            }
        }
    }

    /// Writes the file on another thread, so that a stalled disk delays no scan.
    async fn remember(&self) {
        let mut remembered = self.remembered.subscribe();
        // The first scan may precede this task.
        if !remembered.borrow().is_empty() {
            remembered.mark_changed();
        }
        while remembered.changed().await.is_ok() {
            let ports = remembered.borrow_and_update().clone();
            let path = self.net.config.agent_dir.join(FILE);
            let stored = tokio::task::spawn_blocking(move || store(&path, &ports)).await;
            if let Ok(Err(error)) = stored {
                pintle_supervisor::retrying("store the host's ports", &error, RETRY);
                tokio::time::sleep(RETRY).await;
                remembered.mark_changed();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_host_ports() {
        let samples = pintle_samples::of(HOST_PORTS, "json");
        for sample in samples.read() {
            let ports = decode(&sample).unwrap();
            assert_eq!(ports.len(), 3);
            samples.assert_written_json(&encode(&ports).unwrap());
        }
        samples.assert_later_is_refused(decode);
    }
}
