//! The service data path: Services and EndpointSlices become entries of BPF maps.
//!
//! Watches Services and EndpointSlices, as [`ClusterChange`]s. Looks for the difference
//! between what they ask for and what the maps hold, and writes only that, in an order that
//! never exposes half a service. Changes the pinned maps, programs and links of this instance
//! on bpffs; they work on while no agent runs. Who reacts next: the BPF programs, at the next
//! `connect` or `sendmsg` of a process.

mod aliases;
mod api_address;
mod arrivals;
mod bpffs;
pub mod btf;
pub(crate) mod cluster;
mod cluster_dns;
mod datapath;
pub(crate) mod desired;
mod dns_probe;
mod driver;
mod error;
mod exposed;
pub(crate) mod health_check;
mod hook;
mod host_ports;
mod loading;
mod local_endpoints;
mod log;
mod orphans;
mod other_nodes;
mod own_addresses;
mod peers;
pub(crate) mod pins;
mod places;
pub mod reserved;
mod served;
mod shares;
pub(crate) mod sizes;
mod sock_diag;
mod sources;
mod stranded;
mod sync;
mod table;
pub(crate) mod tables;
#[cfg(test)]
pub(crate) mod testing;
mod topology;
mod uplink;
mod warnings;
mod xdp;

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use pintle_kube_types::external::Reserved;
use pintle_kube_types::node_frontends::NodeFrontends;
use pintle_progress::Reachability;
use pintle_view::Rollback;
use pintle_view::journal::{Changes, Cursor};
use pintle_view::{ClusterChange, EventSink};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use health_check::HealthChecks;
use shares::Shares;
use sync::Synchroniser;

use crate::cidr::ClusterCidr;
use crate::links::{HostFirewall, Masquerade, XdpMode};

pub use api_address::ApiFrontend;
pub use arrivals::ServiceBackends;
#[cfg(test)]
pub(crate) use datapath::MAX_PER_POD;
pub use datapath::probe::{lacks_context_types, probe_programs};
pub use datapath::{DataPath, Filtering, PodLink, Preload};
pub(crate) use datapath::{
    Isolation, PortPrefix, RemoteRange, Variants, domain_selector, split_key,
};
pub use error::DataPathError;
pub(crate) use exposed::ExposedPort;
pub use hook::has_tcx;
pub use loading::LoadingProxy;
pub(crate) use local_endpoints::local_endpoints;
pub(crate) use own_addresses::{OwnAddresses, Rivals, UsedPorts};
pub use peers::{PeerAddresses, PeerRole};
pub use reserved::release_endpoints;
pub use served::{Served, ServedBy};
pub use sizes::{default_memory, parse_memory};
pub use sock_diag::{Listeners, has_dual_stack_listener, probe as probe_ending};
pub use uplink::{ClusterAccess, Guard, ServedLink, Uplink};
pub use xdp::xdp_check;

/// Changes taken at once; several changes of one Service cost one comparison.
const BATCH: usize = 1_024;
const QUEUED_QUERIES: usize = 16;
/// The interval of retries after an error, which keeps the node from being Ready.
const RETRY: Duration = Duration::from_secs(10);

/// A request for what the maps hold. Its client may have left before the response.
#[derive(Debug)]
enum Query {
    /// Of the Services with these keys.
    Backends(Vec<String>, oneshot::Sender<Vec<ServiceBackends>>),
    ExposedPorts(oneshot::Sender<Option<Vec<ExposedPort>>>),
}

/// How long Services wait after an upgrade for the pods to be in the new maps. Without a pod network
/// there may be none for long.
const PODS_PATIENCE: Duration = Duration::from_secs(10);

/// What the service data path of one node is built from.
#[derive(Clone, Debug)]
pub struct ServiceConfig {
    /// Processes below this cgroup v2 reach Services; normally the root of the hierarchy.
    pub attach_cgroup: PathBuf,
    /// Directory on bpffs for this instance's pins.
    pub bpffs_dir: PathBuf,
    /// Name of the node, as endpoints on it have it.
    pub node_name: String,
    /// Bytes that the maps may take when they are full.
    pub map_memory: u64,
    /// Whether the previous release may take over again.
    pub rollback: Rollback,
    /// Whether pods and Services have IPv6 addresses too.
    pub dual_stack: bool,
    /// Where ClusterIPs are.
    pub cluster_ips: ClusterCidr,
    /// Where the pods of all nodes are.
    pub pod_ips: ClusterCidr,
    /// Part of the names of nftables tables.
    pub instance_id: String,
    /// Whether external connections pass the host's netfilter rules, until the handle says otherwise.
    pub host_firewall: HostFirewall,
    /// Whether the programs masquerade.
    pub masquerade: Masquerade,
    /// When the XDP program is attached.
    pub xdp: XdpMode,
}

/// State of the data path, for conditions, Events and `pintle status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceStatus {
    /// The maps hold what the control plane asked for.
    pub synced: bool,
    /// Addresses and ports that are translated.
    pub frontends: usize,
    /// Endpoints behind them.
    pub backends: usize,
    /// How clients outside the cluster are served, in one line for people; `None`: nobody is.
    pub outside: Option<String>,
    /// Whether the XDP program forwards packets.
    pub uses_xdp: bool,
    /// Whether new connections of external clients pass the host's firewall.
    pub filtering: Filtering,
    /// Why one of the links is not served, or not all backends are through the host's firewall. The node stays Ready.
    pub unattached: Option<String>,
    /// What is wrong, in one line for people.
    pub problem: Option<String>,
    /// What a full map keeps out, likewise. Everything else works.
    pub shortage: Option<String>,
}

/// The room as a whole; [`run`](Self::run) it.
#[derive(Debug)]
pub struct ServiceProxy {
    data_path: DataPath,
    node_name: String,
    sizes: sizes::Sizes,
    events: Option<EventSink>,
    reachability: Reachability,
    handle: ServiceHandle,
    changes: mpsc::UnboundedReceiver<ClusterChange>,
    queries: mpsc::Receiver<Query>,
}

/// Feeds the data path and tells its state. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ServiceHandle {
    changes: mpsc::UnboundedSender<ClusterChange>,
    queries: mpsc::Sender<Query>,
    uplink: watch::Sender<Option<Uplink>>,
    peers: watch::Sender<PeerAddresses>,
    reserved: watch::Sender<Reserved>,
    own_addresses: watch::Sender<OwnAddresses>,
    api: watch::Sender<Option<ApiFrontend>>,
    firewall: watch::Sender<HostFirewall>,
    status: watch::Sender<ServiceStatus>,
    served: watch::Sender<Option<Served>>,
    frontends: watch::Sender<Option<NodeFrontends>>,
    /// Those of CRI clients that have host ports, by ID.
    sandboxes: Arc<Mutex<HashMap<String, Arc<Pod>>>>,
}

/// A handle, and the receivers of what is sent through it.
#[derive(Debug)]
struct Channels {
    handle: ServiceHandle,
    changes: mpsc::UnboundedReceiver<ClusterChange>,
    queries: mpsc::Receiver<Query>,
}

impl Channels {
    fn new(config: &ServiceConfig) -> Self {
        let (sender, changes) = mpsc::unbounded_channel();
        let (query_sender, queries) = mpsc::channel(QUEUED_QUERIES);
        let handle = ServiceHandle {
            changes: sender,
            queries: query_sender,
            uplink: watch::Sender::default(),
            peers: watch::Sender::default(),
            reserved: watch::Sender::default(),
            own_addresses: watch::Sender::default(),
            api: watch::Sender::default(),
            firewall: watch::Sender::new(config.host_firewall),
            status: watch::Sender::default(),
            served: watch::Sender::default(),
            frontends: watch::Sender::default(),
            sandboxes: Arc::default(),
        };
        Self {
            handle,
            changes,
            queries,
        }
    }
}

impl ServiceProxy {
    fn of(data_path: DataPath, config: &ServiceConfig, channels: Channels) -> Self {
        Self {
            data_path,
            node_name: config.node_name.clone(),
            sizes: sizes::within(config.map_memory, config.dual_stack),
            events: None,
            reachability: Reachability::default(),
            handle: channels.handle,
            changes: channels.changes,
            queries: channels.queries,
        }
    }

    /// Records Events about Services and pods that are not served in full.
    #[must_use]
    pub fn with_events(mut self, events: EventSink) -> Self {
        self.events = Some(events);
        self
    }

    /// Gives no new connections to unreachable backends, as long as a Service has others.
    #[must_use]
    pub(crate) fn avoiding(mut self, reachability: Reachability) -> Self {
        self.reachability = reachability;
        self
    }

    /// The feeding end.
    pub fn handle(&self) -> ServiceHandle {
        self.handle.clone()
    }

    /// The loaded programs, for the pod network.
    pub fn data_path(&self) -> DataPath {
        self.data_path.clone()
    }

    /// Discards the queued changes of the cluster, whose whole state must be applied again before another run.
    pub(crate) fn reset(&mut self) {
        let sandboxes = self.handle.sandboxes.lock();
        while self.changes.try_recv().is_ok() {}
        for (id, pod) in sandboxes.iter() {
            let change = ClusterChange::Pod(id.clone(), Some(pod.clone()));
            self.handle.apply(change);
        }
    }

    /// Applies changes until `shutdown`; the data path stays in the kernel.
    ///
    /// Nothing is written before the first [`ClusterChange::Synced`], so that what an earlier
    /// process left in the maps serves until the whole new state is known. After an upgrade to other
    /// maps that takes the pods too, whom the programs have to know as well.
    pub async fn run(&mut self, shutdown: CancellationToken) {
        let mut has_pods = self.data_path.has_pods();
        let pods = tokio::time::timeout(PODS_PATIENCE, has_pods.wait_for(|has| *has));
        match shutdown.run_until_cancelled(pods).await {
            None => return,
            Some(Ok(_)) => {}
            Some(Err(_elapsed)) => {
                tracing::warn!(
                    "timed out waiting for the pod network; syncing Services without local pods"
                );
            }
        }
        let mut synchroniser = Synchroniser::new(self.data_path.clone(), self.node_name.clone())
            .with_shares(Shares::new(&self.sizes));
        let log = self.data_path.take_log();
        let program_log = async {
            if let Some(log) = log {
                log.run().await;
            }
            std::future::pending::<()>().await;
        };
        tokio::pin!(program_log);
        let (checks, checked) = watch::channel(HealthChecks::new());
        let mut health_checks = pin!(health_check::run(checked, shutdown.clone()));
        let (dns_targets, to_probe) = watch::channel(dns_probe::Targets::new());
        let (probed, mut closed_dns) = watch::channel(dns_probe::Targets::new());
        let mut dns_probe = Box::pin(dns_probe::run(to_probe, probed));
        let mut reconnecting = JoinSet::new();
        let mut ending = JoinSet::new();
        let mut batch = Vec::new();
        let mut uplink = self.handle.uplink.subscribe();
        // Known from the start, or node ports would vanish for a moment when an agent is restarted.
        synchroniser.set_uplink(uplink.borrow_and_update().clone());
        let (mut peers, mut cursor) = (self.handle.peers(), Cursor::default());
        synchroniser.set_peers(peers.borrow_and_update().since(&mut cursor));
        let mut reserved = self.handle.reserved();
        synchroniser.reserve(reserved.borrow_and_update().clone());
        let mut own = self.handle.own_addresses.subscribe();
        own.mark_changed();
        let mut api = self.handle.api.subscribe();
        synchroniser.set_api_frontend(*api.borrow_and_update());
        let mut firewall = self.handle.firewall.subscribe();
        synchroniser.set_firewall(latest(&mut firewall));
        let mut unreachable = self.reachability.subscribe();
        unreachable.mark_changed();
        let mut retry = pin!(tokio::time::sleep(RETRY));
        let mut has_failed = false;
        loop {
            batch.clear();
            let status = tokio::select! {
                () = shutdown.cancelled() => return,
                () = &mut program_log => continue,
                () = &mut health_checks => return,
                () = &mut dns_probe => return,
                Ok(()) = closed_dns.changed() => synchroniser.set_closed_dns(latest(&mut closed_dns)),
                Some(_done) = reconnecting.join_next(), if !reconnecting.is_empty() => {
                    synchroniser.reconnected()
                }
                () = &mut retry, if has_failed => {
                    has_failed = false;
                    synchroniser.retry()
                }
                Some(_done) = ending.join_next(), if !ending.is_empty() => continue,
                Some(query) = self.queries.recv() => {
                    match query {
                        Query::Backends(keys, reply) => drop(reply.send(synchroniser.backends(keys))),
                        Query::ExposedPorts(reply) => drop(reply.send(synchroniser.exposed_ports())),
                    }
                    continue;
                }
                Ok(()) = firewall.changed() => synchroniser.set_firewall(latest(&mut firewall)),
                Ok(()) = uplink.changed() => synchroniser.set_uplink(latest(&mut uplink)),
                Ok(()) = peers.changed() => {
                    let changes = peers.borrow_and_update().since(&mut cursor);
                    let Some(status) = synchroniser.set_peers(changes) else {
                        continue;
                    };
                    status
                }
                Ok(()) = reserved.changed() => synchroniser.reserve(latest(&mut reserved)),
                Ok(()) = own.changed() => synchroniser.set_own_addresses(latest(&mut own)),
                Ok(()) = api.changed() => synchroniser.set_api_frontend(latest(&mut api)),
                Ok(()) = unreachable.changed() => {
                    let unreachable = unreachable.borrow_and_update().clone();
                    synchroniser.set_unreachable(&unreachable)
                }
                taken = self.changes.recv_many(&mut batch, BATCH) => {
                    if taken == 0 {
                        return;
                    }
                    let _barriers: Vec<_> = batch.extract_if(.., |it| matches!(it, ClusterChange::Barrier(_))).collect();
                    let _timer = pintle_metrics::node::SERVICE_SYNC.time([]);
                    // The host's ports are reserved before a Service can take one.
                    if own.has_changed().unwrap_or(false) {
                        synchroniser.set_own_addresses(latest(&mut own));
                    }
                    synchroniser.apply(batch.drain(..))
                }
            };
            if let Some(events) = &self.events {
                synchroniser.record(events);
            }
            self.handle.publish_served(&synchroniser);
            let needs_retry = status.problem.is_some() || status.unattached.is_some();
            if needs_retry && !has_failed {
                retry.as_mut().reset(Instant::now() + RETRY);
            }
            has_failed = needs_retry;
            let stranded = synchroniser.take_stranded();
            if !stranded.is_empty() {
                let data_path = self.data_path.clone();
                reconnecting.spawn_blocking(move || stranded::reconnect(&data_path, &stranded));
            }
            publish(&checks, synchroniser.health_checks());
            publish(&self.handle.frontends, synchroniser.frontends());
            publish(&dns_targets, synchroniser.dns_targets());
            self.handle.status.send_if_modified(|current| {
                if *current == status {
                    return false;
                }
                for (new, old) in [
                    (&status.problem, &current.problem),
                    (&status.shortage, &current.shortage),
                ] {
                    if let Some(problem) = new.as_ref().filter(|_| new != old) {
                        tracing::error!(problem, "failed to sync the service data path");
                    }
                }
                *current = status;
                true
            });
            let orphans = synchroniser.take_orphans();
            if !orphans.is_empty() {
                ending.spawn(orphans::end(orphans));
            }
        }
    }
}

fn publish<T: PartialEq>(values: &watch::Sender<T>, now: T) {
    values.send_if_modified(|known| std::mem::replace(known, now) != *known);
}

fn latest<T: Clone>(values: &mut watch::Receiver<T>) -> T {
    values.borrow_and_update().clone()
}

impl ServiceHandle {
    /// Takes one change; never blocks.
    pub fn apply(&self, change: ClusterChange) {
        if self.changes.send(change).is_err() {
            tracing::debug!("the service data path has stopped");
        }
    }

    /// Sets or removes the pod that stands for a CRI client's sandbox.
    pub fn set_sandbox(&self, id: &str, pod: Option<Arc<Pod>>) {
        let mut sandboxes = self.sandboxes.lock();
        match &pod {
            Some(pod) => sandboxes.insert(id.to_owned(), pod.clone()),
            None => sandboxes.remove(id),
        };
        self.apply(ClusterChange::Pod(id.to_owned(), pod));
    }

    /// The ready backends that the maps have of these Services. `None`: the data path has stopped.
    pub async fn backends(&self, keys: Vec<String>) -> Option<Vec<ServiceBackends>> {
        let (reply, backends) = oneshot::channel();
        self.queries.send(Query::Backends(keys, reply)).await.ok()?;
        backends.await.ok()
    }

    /// The ports that external clients can connect to. `None`: the maps are not in sync.
    pub(crate) async fn exposed_ports(&self) -> Option<Vec<ExposedPort>> {
        let (reply, ports) = oneshot::channel();
        self.queries.send(Query::ExposedPorts(reply)).await.ok()?;
        ports.await.ok()?
    }

    /// Sends new connections through the host's firewall or past it. [`HostFirewall::Auto`] means that the host has rules.
    pub(crate) fn set_firewall(&self, mode: HostFirewall) {
        self.firewall.send_replace(mode);
    }

    /// Tells by which interface the world reaches the node now.
    pub fn set_uplink(&self, uplink: Option<Uplink>) {
        self.uplink.send_if_modified(|known| {
            let changed = *known != uplink;
            *known = uplink;
            changed
        });
    }

    /// Follows the interface by which the world reaches the node.
    pub fn uplink(&self) -> watch::Receiver<Option<Uplink>> {
        self.uplink.subscribe()
    }

    /// Replaces the addresses of some of the other nodes.
    pub(crate) fn set_peers(&self, nodes: Changes<String, Vec<(IpAddr, PeerRole)>>) {
        self.peers.send_if_modified(|known| known.apply(nodes));
    }

    /// Follows the addresses of all other nodes.
    pub(crate) fn peers(&self) -> watch::Receiver<PeerAddresses> {
        self.peers.subscribe()
    }

    /// Replaces the addresses that this node depends on. [`Reserved::peers`] has to be empty.
    pub fn set_reserved(&self, reserved: Reserved) {
        if *self.reserved.borrow() != reserved {
            self.reserved.send_replace(reserved);
        }
    }

    /// Replaces the load balancer settings. They take effect before any later [change](Self::apply).
    pub(crate) fn set_own_addresses(&self, own: OwnAddresses) {
        self.own_addresses
            .send_if_modified(|known| std::mem::replace(known, own) != *known);
    }

    /// Follows the addresses that this node depends on.
    pub fn reserved(&self) -> watch::Receiver<Reserved> {
        self.reserved.subscribe()
    }

    /// Replaces the frontend at the API's address. The data path must be in sync.
    pub fn set_api_frontend(&self, frontend: Option<ApiFrontend>) {
        self.api
            .send_if_modified(|known| std::mem::replace(known, frontend) != frontend);
    }

    /// Follows the addresses in the maps; `None` until they are known. They are computed only while a receiver exists.
    pub fn served(&self) -> watch::Receiver<Option<Served>> {
        self.served.send_replace(None);
        let receiver = self.served.subscribe();
        // Wakes the synchroniser.
        self.apply(ClusterChange::Barrier(mpsc::channel(1).0));
        receiver
    }

    fn publish_served(&self, synchroniser: &Synchroniser) {
        // After a restart the maps serve the same addresses as before, although the synchroniser has not read them yet.
        if !self.served.is_closed()
            && let served @ Some(_) = synchroniser.served()
        {
            self.served
                .send_if_modified(|known| std::mem::replace(known, served) != *known);
        }
    }

    /// Follows the frontends that the other nodes are to translate for their pods; `None` until they are known.
    pub(crate) fn frontends(&self) -> watch::Receiver<Option<NodeFrontends>> {
        self.frontends.subscribe()
    }

    /// Follows the state of the data path.
    pub fn status(&self) -> watch::Receiver<ServiceStatus> {
        self.status.subscribe()
    }
}

/// Whether programs are attached by pins below `bpffs_dir`. None are after a reboot.
pub fn is_pinned(bpffs_dir: &std::path::Path) -> bool {
    std::fs::read_dir(bpffs_dir.join("links")).is_ok_and(|mut pins| pins.next().is_some())
}

/// Removes the pins below `bpffs_dir`, which ends the data path of that instance.
pub fn teardown(bpffs_dir: &std::path::Path) -> Result<(), DataPathError> {
    datapath::remove_pins(bpffs_dir)
}
