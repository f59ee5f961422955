//! Runs this node's part in announcing LoadBalancer addresses and the API's address.
//!
//! Watches Services, the Node, its links and its health, and gives the [`Speaker`] a plan for each change. It needs
//! only the checkpoint and the stored election key, so addresses fail over while all servers are down.

mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use pintle_kube_types::announce::Announcer;
use pintle_supervisor::Supervisor;
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;
use pintle_view::ClusterChange;
use pintle_view::health::{State, Subsystem};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Networking;
use crate::network::LinkMonitor;
use crate::network::announce::{
    AnnounceError, Condition, Fitness, Plan, Situation, Speaker, is_local,
};
use crate::service::{ApiFrontend, release_endpoints};

pub(super) use status::Announcements;

const RETRY: Duration = Duration::from_secs(2);
/// Longer than the nodes differ in noticing that the servers have failed or returned.
const HEALTH_HYSTERESIS: Duration = Duration::from_secs(15);
const API_HYSTERESIS: Duration = Duration::from_secs(1);

pub(super) fn start(net: &Networking, shared: &Announcements, supervisor: &Supervisor) {
    let component = supervisor.component("node/announcement-reports");
    component.restart_with((shared.clone(), net.clone()), |state| async move {
        let (shared, net) = &*state;
        shared.publish(&net.view.state, &*net.control_plane).await;
    });
    let task = Task {
        net: net.clone(),
        shared: shared.clone(),
        services: BTreeMap::new(),
        has_peers: false,
        api_address: None,
        api_backend: None,
        health: Debounced::new(HEALTH_HYSTERESIS),
        api_health: Debounced::new(API_HYSTERESIS),
    };
    let component = supervisor.component("node/announcements").graceful();
    let component = component.on(net.main_runtime.clone());
    component.restart_with((task, supervisor.shutdown()), |mut state| async move {
        let (task, shutdown) = &mut *state;
        let _running = task.net.view.health.running(Subsystem::Announcements);
        // Until the data path is in sync, the leases of an earlier agent age as if none were running.
        let mut status = task.net.services.status();
        shutdown
            .run_until_cancelled(async { drop(status.wait_for(|it| it.synced).await) })
            .await;
        task.net
            .view
            .health
            .set(Subsystem::Announcements, State::Ok);
        while !shutdown.is_cancelled() {
            if let Err(error) = Box::pin(task.run(shutdown)).await {
                tracing::error!(error = chain(&error), "failed to announce addresses");
                task.shared.set(None, vec![(None, chain(&error))], None);
                shutdown
                    .run_until_cancelled(tokio::time::sleep(RETRY))
                    .await;
            }
        }
    });
}

/// Derives a [`Condition`] from samples.
struct Debounced {
    value: bool,
    since: Instant,
    delay: Duration,
}

impl Debounced {
    fn new(delay: Duration) -> Self {
        Self {
            value: false,
            since: Instant::now(),
            delay,
        }
    }

    /// Leaves out time in which this process did not run, and so could not see the value change back.
    fn discount(&mut self, lost: Duration) {
        self.since += lost;
    }

    fn sample(&mut self, value: bool) -> Condition {
        if std::mem::replace(&mut self.value, value) != value {
            self.since = Instant::now();
        }
        match value {
            _ if self.since.elapsed() < self.delay => Condition::Unsure,
            true => Condition::Holds,
            false => Condition::Fails,
        }
    }
}

/// For Services and for the API.
type Fitnesses = [Fitness; 2];

struct Task {
    net: Networking,
    shared: Announcements,
    /// Those with an announcer.
    services: BTreeMap<String, Arc<Service>>,
    has_peers: bool,
    api_address: Option<SocketAddr>,
    /// The last one known: a server that is unavailable still responds while it holds the address.
    api_backend: Option<SocketAddr>,
    health: Debounced,
    api_health: Debounced,
}

impl Task {
    /// Returns at shutdown, or when the election key changes.
    async fn run(&mut self, shutdown: &CancellationToken) -> Result<(), AnnounceError> {
        let net = self.net.clone();
        let (config, state) = (&net.config, &net.view.state);
        let (mut changes, mut node, mut peers) = (
            state.subscribe_cluster(),
            state.watch_node(),
            state.watch_peers(),
        );
        let (mut uplink, mut reserved) = (net.services.uplink(), net.services.reserved());
        let (mut health, mut session) = (net.view.health.watch(), net.has_session.clone());
        let (mut backend, mut keys) = (net.api_backend.clone(), net.election_key.clone());
        let mut bgp = state.watch_bgp();
        let mut links = LinkMonitor::open(&config.instance_id)?;
        let leaving = self.shared.leaving.clone();
        self.has_peers = state.has_peers();
        self.services.clear();
        while let Ok(change) = changes.try_recv() {
            self.apply(change);
        }
        let key = *keys.borrow_and_update();
        let mut fitness = self.fitness();
        // A random key makes the node deaf to all others.
        let (secret, plan) = (
            key.unwrap_or_else(rand::random),
            self.plan(fitness, key.is_some()),
        );
        let mut speaker = Speaker::open(
            &config.bpffs_dir,
            &config.instance_id,
            secret,
            rand::random(),
            plan,
        )?;
        let mut has_settled = false;
        loop {
            // The first report ends the controller's assignments, so the node must hold these addresses by then.
            has_settled = has_settled || fitness[0].can_serve && speaker.is_settled();
            net.services.set_api_frontend(self.api_frontend(&speaker));
            self.shared.set(
                (has_settled && key.is_some()).then(|| speaker.report()),
                speaker.problems(),
                self.api_address.map(|it| it.ip()),
            );
            let (mut is_stale, had_peers) = (true, self.has_peers);
            let first_or_last_peer =
                async { while state.has_peers() == had_peers && peers.changed().await.is_ok() {} };
            let due = speaker.next_round().map(|it| it.max(Instant::now()));
            tokio::select! {
                () = shutdown.cancelled() => break,
                Ok(()) = keys.changed() => return Ok(()),
                () = speaker.step() => is_stale = false,
                Some(change) = changes.recv() => {
                    is_stale = self.apply(change);
                    while let Ok(change) = changes.try_recv() {
                        is_stale |= self.apply(change);
                    }
                }
                changed = links.changed() => {
                    changed?;
                    speaker.links_changed();
                }
                () = leaving.cancelled(), if !fitness[0].is_leaving => {}
                Ok(()) = node.changed() => {}
                () = first_or_last_peer => self.has_peers = !had_peers,
                Ok(()) = bgp.changed() => {}
                Ok(()) = uplink.changed() => {}
                Ok(()) = reserved.changed() => {}
                Ok(()) = health.changed() => is_stale = false,
                Ok(()) = session.changed() => is_stale = false,
                Ok(()) = backend.changed() => is_stale = false,
            }
            if let Some(lost) = due.map(|it| it.elapsed()) {
                self.health.discount(lost);
                self.api_health.discount(lost);
            }
            if std::mem::replace(&mut fitness, self.fitness()) != fitness || is_stale {
                speaker.set(self.plan(fitness, key.is_some()));
            }
        }
        // The data path keeps serving Services, but the API stops with this process.
        if let Some(address) = self.api_address {
            fitness[1].is_leaving = true;
            speaker.set(self.plan(fitness, key.is_some()));
            release_endpoints(&config.bpffs_dir, &[address.to_string()]).await;
        }
        Ok(())
    }

    /// Returns whether the change may affect the plan.
    fn apply(&mut self, change: ClusterChange) -> bool {
        match change {
            ClusterChange::Settings(settings) => {
                self.api_address = settings.api_address;
                true
            }
            ClusterChange::Service(key, Some(service))
                if Announcer::of(&service) != Announcer::default() =>
            {
                self.services.insert(key, service);
                true
            }
            ClusterChange::Service(key, _) => self.services.remove(&key).is_some(),
            ClusterChange::EndpointSlice(key, _) => self
                .local_namespaces()
                .any(|it| key.split('/').next() == Some(it)),
            _ => false,
        }
    }

    /// The namespaces whose EndpointSlices matter.
    fn local_namespaces(&self) -> impl Iterator<Item = &str> {
        let local = self.services.values().filter(|it| is_local(it));
        local.filter_map(|it| it.metadata.namespace.as_deref())
    }

    fn fitness(&mut self) -> Fitnesses {
        let report = self.net.view.health.now();
        let is_healthy = report.problems().is_empty() && *self.net.has_session.borrow();
        let is_leaving = self.shared.leaving.is_cancelled();
        let backend = *self.net.api_backend.borrow();
        self.api_backend = backend.or(self.api_backend);
        [
            Fitness {
                can_serve: report.has_network(),
                health: self.health.sample(is_healthy),
                is_leaving,
            },
            Fitness {
                can_serve: backend.is_some(),
                health: self.api_health.sample(backend.is_some()),
                is_leaving,
            },
        ]
    }

    fn plan(&self, [fitness, api]: Fitnesses, has_key: bool) -> Plan {
        let (state, services) = (&self.net.view.state, &self.net.services);
        // A node that was deleted from the cluster announces nothing.
        let Some(node) = state.node() else {
            return Plan::default();
        };
        let namespaces: BTreeSet<_> = self.local_namespaces().collect_tree();
        let slices: Vec<_> = namespaces
            .into_iter()
            .flat_map(|it| state.endpoint_slices(it))
            .collect();
        let (uplink, reserved) = (
            services.uplink().borrow().clone(),
            services.reserved().borrow().clone(),
        );
        let bgp = Arc::clone(&state.watch_bgp().borrow().config);
        let situation = Situation {
            bgp: &bgp,
            node: &node,
            has_peers: self.has_peers,
            has_key,
            uplink: uplink.as_ref(),
            reserved: &reserved,
            services: &self.services,
            slices: &slices,
            fitness,
            api: self.api_address.map(|it| (it.ip(), api)),
        };
        situation.plan()
    }

    fn api_frontend(&self, speaker: &Speaker) -> Option<ApiFrontend> {
        let (address, backend) = (self.api_address?, self.api_backend?);
        let is_local = !speaker.is_elsewhere(address.ip());
        Some(ApiFrontend {
            address,
            backend,
            is_local,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_neither_settles_nor_unsettles_a_condition() {
        let (mut health, pause) = (Debounced::new(HEALTH_HYSTERESIS), Duration::from_mins(1));
        for expected in [Condition::Unsure, Condition::Fails] {
            assert_eq!(health.sample(false), expected);
            tokio::time::advance(pause).await;
            health.discount(pause);
            assert_eq!(health.sample(false), expected);
            tokio::time::advance(HEALTH_HYSTERESIS).await;
        }
    }
}
