//! Devices of device plugins and DRA drivers, as the kubelet provides them.
//!
//! Watches the plugins' device lists; changes the Node's extended resources (through the health report)
//! and the allocations in `agent/devices.json`. A pod's worker allocates before it creates a sandbox
//! and releases after it has removed it, so a slow plugin delays only the pods that need it.
//!
//! - `ledger`: which container has which device, and the choice of devices (pure).
//! - `inventory`: which devices exist, and their health (pure).
//! - `registration`: the Registration service, and each plugin's `ListAndWatch`.
//! - `allocate`: the calls to plugins for a pod.
//! - `edits`: what an allocation adds to a container.
//! - `claims`: dynamic resource allocation.
//! - `checkpoint`: the file.
//! - `pod_resources`: the API for monitoring agents.

mod allocate;
mod authority;
mod checkpoint;
mod claims;
mod edits;
mod inventory;
mod ledger;
mod pod_resources;
mod registration;
mod server;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, PodStatus, ResourceHealth, ResourceStatus};
use pintle_kube_types::access::prelude::*;
use pintle_proto::deviceplugin::registration_server::RegistrationServer;
use pintle_proto::podresources::pod_resources_lister_server::PodResourcesListerServer;
use pintle_supervisor::work;
use pintle_util::sort::CollectTree as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

pub use allocate::AllocateError;
pub use checkpoint::CheckpointError;
pub use claims::{ClaimError, DraDrivers};
pub use edits::StartError;

use crate::device::server::Server;
use crate::pod::machine::terminal_phase;
use crate::pod::{Message, PodTable};
use crate::runtime::cdi::Cdi;
use inventory::Inventory;
use ledger::Ledger;
use pintle_util::error::chain;
use pintle_view::ClusterState;
use pintle_view::{Health, PodChange};
use pintle_volumes::kubelet_dir::{DEVICE_PLUGINS, KubeletDir, POD_RESOURCES};
use pintle_volumes::sockets::watcher::Watcher;
use registration::Plugin;

/// How often an expired resource is checked for pods that still request it.
const FORGET_INTERVAL: Duration = Duration::from_mins(1);
/// A timer that fires later than this means that the process was paused.
const PAUSE: Duration = Duration::from_secs(1);

/// What [`Devices`] needs.
#[derive(Clone, Debug, Default)]
pub struct DevicesConfig {
    /// `agent/devices.json`.
    pub checkpoint: PathBuf,
    /// Where the sockets are.
    pub kubelet_dir: KubeletDir,
    /// Where the CDI specs are.
    pub cdi: Cdi,
}

/// The device manager. Cheap to clone. The default has no plugins.
#[derive(Clone, Default)]
pub struct Devices(Arc<Inner>);

#[derive(Default)]
struct Inner {
    config: DevicesConfig,
    cluster: ClusterState,
    health: Health,
    /// Of the Registration service.
    server: Server,
    inventory: watch::Sender<Inventory<Plugin>>,
    ledger: watch::Sender<Ledger>,
    claims: watch::Sender<claims::Records>,
    /// Of DRA drivers, newest first.
    endpoints: watch::Sender<Vec<claims::Endpoint>>,
    reports: watch::Sender<claims::Reports>,
    /// The checkpoint's content; locked while it is written.
    written: Arc<tokio::sync::Mutex<Vec<u8>>>,
}

impl Devices {
    /// Reads the checkpoint. Its resources have no devices until their plugins register again.
    pub fn build(
        config: DevicesConfig,
        cluster: ClusterState,
        health: Health,
    ) -> Result<Self, CheckpointError> {
        let (resources, ledger, claims) = checkpoint::read(&config.checkpoint)?;
        let devices = Self(Arc::new(Inner {
            server: Server::new(config.kubelet_dir.path().join(DEVICE_PLUGINS)),
            config,
            cluster,
            health,
            ledger: watch::Sender::new(ledger),
            claims: watch::Sender::new(claims),
            ..Inner::default()
        }));
        devices.count_claims();
        for name in resources {
            devices.change(|inventory| inventory.expect(&name, Instant::now()));
        }
        Ok(devices)
    }

    /// Serves the sockets and follows the plugins for ever. `workers` receives changes of devices.
    pub async fn run(self, table: PodTable, workers: mpsc::UnboundedSender<Message>) {
        let plugins = &self.0.server;
        let monitors = Server::new(self.0.config.kubelet_dir.path().join(POD_RESOURCES));
        let mut watcher = Watcher::new(vec![plugins.directory.clone(), monitors.directory.clone()]);
        let changes = watch::Sender::new(());
        let watching = async {
            loop {
                watcher.scan();
                changes.send_replace(());
                watcher.changed().await;
            }
        };
        let (service, following) = self.registration_service();
        let service = RegistrationServer::new(service);
        let lister = PodResourcesListerServer::new(pod_resources::Lister {
            devices: self.clone(),
            table,
        });
        tokio::select! {
            () = watching => {}
            () = following => {}
            () = Box::pin(plugins.serve(service, changes.subscribe())) => {}
            () = Box::pin(monitors.serve(lister, changes.subscribe())) => {}
            () = self.expire(workers) => {}
            () = self.recall_when_synced() => {}
        }
    }

    /// Awaits the plugins whose devices the node's pods have had, according to their statuses. A machine that takes over a
    /// Node, as after a restore, has no checkpoint, and would take those resources for ones that need no plugin.
    fn recall(&self) {
        for pod in self.active_pods() {
            let containers = pod.status.iter().flat_map(|it| &it.container_statuses);
            let held = containers
                .flatten()
                .flat_map(|it| &it.allocated_resources_status);
            for name in held.flatten().map(|it| &it.name) {
                let is_unknown = self.0.inventory.borrow().get(name).is_none();
                if is_unknown && ledger::requests(&pod).contains_key(name) {
                    self.change(|inventory| inventory.expect(name, Instant::now()));
                }
            }
        }
    }

    /// Pods that were evicted meanwhile are gone by the time that their replacements need devices. Never returns.
    async fn recall_when_synced(&self) {
        let mut changes = self.0.cluster.subscribe_pods();
        while !matches!(changes.recv().await, Some(PodChange::Synced) | None) {}
        drop(changes);
        self.recall();
        std::future::pending::<()>().await;
    }

    /// Ends grace periods, and tells the workers of every change of the inventory, the DRA drivers or their reports.
    async fn expire(&self, workers: mpsc::UnboundedSender<Message>) {
        let mut changes = self.0.inventory.subscribe();
        let (mut drivers, mut reports) = (self.0.endpoints.subscribe(), self.0.reports.subscribe());
        loop {
            let due = changes
                .borrow()
                .next_expiry(Instant::now() + FORGET_INTERVAL);
            tokio::select! {
                _ = changes.changed() => drop(workers.send(Message::Devices)),
                _ = drivers.changed() => drop(workers.send(Message::Devices)),
                _ = reports.changed() => drop(workers.send(Message::Devices)),
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    if let Some(lost) = due.map(|it| it.elapsed()).filter(|it| *it > PAUSE) {
                        self.change(|inventory| inventory.extend(Instant::now(), lost));
                    }
                    self.change(|inventory| inventory.expire(Instant::now(), |name| self.is_obsolete(name)));
                    work(self.save_or_warn()).await;
                }
            }
        }
    }

    /// Whether the Node shows that a resource is gone, and no pod would start without its devices.
    fn is_obsolete(&self, resource: &str) -> bool {
        let node = self.0.cluster.node();
        let capacity = node
            .as_ref()
            .and_then(|it| it.status.as_ref()?.capacity.as_ref());
        capacity.is_some_and(|all| all.get(resource).is_none_or(|it| it.0 == "0"))
            && !self
                .active_pods()
                .any(|pod| ledger::requests(&pod).contains_key(resource))
    }

    /// The pods whose requests the scheduler counts.
    fn active_pods(&self) -> impl Iterator<Item = Arc<Pod>> {
        let pods = self.0.cluster.pods().into_iter();
        pods.filter(|pod| terminal_phase(pod).is_none())
    }

    /// Edits the inventory; `edit` returns whether it changed anything.
    fn change(&self, edit: impl FnOnce(&mut Inventory<Plugin>) -> bool) -> bool {
        self.0.inventory.send_if_modified(|inventory| {
            let is_changed = edit(inventory);
            self.0.health.set_devices(inventory.counts());
            is_changed
        })
    }

    async fn save_or_warn(&self) {
        if let Err(error) = self.save().await {
            let error = chain(&error);
            tracing::warn!(error, "the device checkpoint is out of date");
        }
    }

    /// The Node without the plugins' resources: their allocation decides whether a pod fits.
    pub fn omit_resources(&self, mut node: Arc<Node>) -> Arc<Node> {
        for name in self.0.inventory.borrow().names() {
            let status = Arc::make_mut(&mut node).status.as_mut();
            if let Some(allocatable) = status.and_then(|it| it.allocatable.as_mut()) {
                allocatable.remove(name);
            }
        }
        node
    }

    /// Whether the pod requests an extended resource or has claims.
    pub fn may_concern(pod: &Pod) -> bool {
        !ledger::requests(pod).is_empty() || claims::has_claims(pod)
    }

    /// Whether the pod has devices.
    pub fn holds(&self, uid: &str) -> bool {
        !self.0.ledger.borrow().of(uid).is_empty() || self.holds_claims(uid)
    }

    /// The UIDs of the pods that have devices.
    pub fn pods(&self) -> Vec<String> {
        let (ledger, claims) = (self.0.ledger.borrow(), self.0.claims.borrow());
        ledger.pods().chain(claims.pods()).cloned().collect()
    }

    /// The IDs of a pod's devices of one resource.
    pub fn ids(&self, uid: &str, resource: &str) -> std::collections::BTreeSet<String> {
        let ledger = self.0.ledger.borrow();
        let grants = ledger.of(uid).iter().filter(|it| it.resource == resource);
        grants
            .flat_map(|it| it.devices.keys().cloned())
            .collect_tree()
    }

    /// Frees the devices of a pod whose sandbox is gone. Idempotent.
    pub async fn release(&self, uid: &str) {
        // If the write fails, the next agent releases them again.
        if self.0.ledger.send_if_modified(|ledger| ledger.release(uid)) {
            work(self.save_or_warn()).await;
        }
    }

    /// Adds `allocatedResourcesStatus`. A pod that has released its devices keeps that of `before`.
    pub fn report(&self, pod: &Pod, status: &mut PodStatus, before: Option<&PodStatus>) {
        let uid = pod.uid();
        let (inventory, ledger) = (self.0.inventory.borrow(), self.0.ledger.borrow());
        for container in status.container_statuses.iter_mut().flatten() {
            let grants = ledger.of(uid).iter();
            let grants = grants.filter(|grant| grant.container == container.name);
            let resources = grants.map(|grant| {
                let health = grant.devices.keys().map(|id| ResourceHealth {
                    resource_id: id.clone(),
                    health: Some(inventory.health(&grant.resource, id).to_owned()),
                    message: None,
                });
                ResourceStatus {
                    name: grant.resource.clone(),
                    resources: Some(health.collect()),
                }
            });
            let mut resources: Vec<ResourceStatus> = resources.collect();
            let mut specs = pod.spec.iter().flat_map(|it| &it.containers);
            if claims::has_claims(pod)
                && let Some(spec) = specs.find(|it| it.name == container.name)
            {
                resources.extend(self.claim_health(pod, spec));
            }
            container.allocated_resources_status = if resources.is_empty() {
                let mut old = before
                    .iter()
                    .flat_map(|it| &it.container_statuses)
                    .flatten();
                let old = old.find(|it| it.name == container.name);
                old.and_then(|it| it.allocated_resources_status.clone())
            } else {
                Some(resources)
            };
        }
    }
}

/// Devices by ID, each with its NUMA nodes.
type DeviceSet = BTreeMap<String, Vec<i64>>;
