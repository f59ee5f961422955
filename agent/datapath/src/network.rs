//! Pod networking: one pair of interfaces per pod, addresses from the node's PodCIDR; or what CNI plugins of
//! others do in its place ([`plugins`]).
//!
//! Watches the pods the pod manager attaches and detaches, the other nodes, and the links the
//! kernel has with this instance's mark. Changes interfaces, addresses, routes and neighbours in the host's
//! and the pods' network namespaces, the masquerade table, the pod map of the BPF data path,
//! what it enforces of NetworkPolicies ([`policy`]), and one lease file per pod under the state directory. Who reacts next: the pod's status,
//! which carries the address; from there EndpointSlices and the service data path.

pub mod announce;
mod arp;
mod bandwidth;
mod blackholes;
pub(crate) mod checksum;
mod diverted;
mod drift;
mod ipam;
mod local;
mod mesh;
mod monitor;
mod multihoming;
mod named_netns;
mod ndp;
mod node;
mod overlay;
pub(crate) mod paths;
mod peers;
mod plugins;
mod pod;
mod pod_cidrs;
pub(crate) mod policy;
mod request;
mod reserved;
mod routes;
pub mod secondary;
mod slot;
mod sysctl;
mod way;
pub mod wireguard;

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use pintle_kube_types::node_session::StaleNodes;
use pintle_view::journal::Changes;
use pintle_view::{ClusterState, Rollback};
use tokio::sync::Notify;

pub use bandwidth::{Bandwidth, BandwidthError};
pub use blackholes::set_blackholes;
pub(crate) use diverted::diverted;
pub use drift::{Drift, DriftMonitor};
pub use ipam::IpamError;
pub(crate) use local::node_addresses;
pub use mesh::TranslationError;
pub use monitor::LinkMonitor;
pub use overlay::overlay_name;
pub use paths::{Choice, Choices, Path as PeerPath, PathReport, Prober};
pub use plugins::{PluginsConfig, PluginsError};
pub(crate) use pod_cidrs::Site;
pub use pod_cidrs::{PeerTable, PodCidrs};
pub(crate) use policy::Ruling;
pub(crate) use policy::isolating;
pub use policy::{Direction, Explainer, Opinion, Policies, PolicyHandle};
pub use request::{IPS, MAC, PodRequest, PortMapping, RequestError};
pub use slot::{AttachError, NetworkSlot};
pub(crate) use way::next_hops;
pub use way::{Way, way_to};

pub use node::gateway_name;
pub use node::{PeerUpdate, Release, Repair, forwarding_notice, has_ipv6};

use ipam::Listed;
use node::Node;
use plugins::Plugins;

use crate::netlink::NetlinkError;
use crate::nft;
use crate::service::{DataPath, DataPathError};

/// How long a detached pod's interface may take to go with its namespace before it is removed.
const LINK_GRACE: Duration = Duration::from_secs(1);

/// What the network of one node is built from.
#[derive(Clone, Debug)]
pub struct NetworkConfig {
    /// The mark on everything made here: first eight hex digits of the hash of the run directory.
    pub instance_id: String,
    /// This node's share of the pod addresses; its first address is the gateway.
    pub pod_cidr: Ipv4Net,
    /// Addresses of all pods of the cluster; traffic to them is not masqueraded.
    pub cluster_cidr: Ipv4Net,
    /// Addresses of all Services; what no Service has is unreachable instead of leaving the node.
    pub service_cidr: Option<Ipv4Net>,
    /// Made a local address of this node, for the DNS server.
    pub cluster_dns: Option<Ipv4Addr>,
    /// Where pods have IPv6 addresses too.
    pub ipv6: Option<Ipv6Ranges>,
    /// Directory of the leases.
    pub state_dir: PathBuf,
    /// MTU of the pods' interfaces; `None`: that of the link with `node_ip`.
    pub mtu: Option<u32>,
    /// The node's address at startup; `None`: that of the default route.
    pub node_ip: Option<IpAddr>,
    /// Where pods have been, or are to be, connected by plugins of others.
    pub plugins: Option<PluginsConfig>,
}

impl NetworkConfig {
    fn has_chain(&self) -> bool {
        self.plugins.as_ref().is_some_and(|it| it.chain.is_some())
    }

    /// Addresses that NetworkPolicy treats as the node's although no interface has them. They are routed nowhere, so a
    /// pod cannot use that to leave the node.
    fn probe_sources(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let has_chain = self.has_chain();
        mesh::PROBE_SOURCES.into_iter().filter(move |_| has_chain)
    }
}

/// Ranges of a cluster with both families. A pod's address has the place in the node's range that its IPv4
/// address has in the other one, so one lease is for both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Ranges {
    /// This node's share; its first address is the gateway.
    pub pod_cidr: Ipv6Net,
    /// Addresses of all pods of the cluster.
    pub cluster_cidr: Ipv6Net,
    /// Addresses of all Services.
    pub service_cidr: Ipv6Net,
}

/// A pod that is connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodNetwork {
    /// Its addresses, the primary one first.
    pub ips: Vec<IpAddr>,
    /// What its user should know, for an Event.
    pub warning: Option<String>,
}

/// What joins a container of another runtime to the pod network, as CNI names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attachment {
    /// Name of the network, by which runtimes tell several apart.
    pub network: String,
    /// The runtime's id of the container.
    pub container: String,
    /// Name of the interface in the container.
    pub interface: String,
}

/// How a container of another runtime is connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// Its address.
    pub address: Ipv4Addr,
    /// Its way to everybody else.
    pub gateway: Ipv4Addr,
    /// The same of IPv6, where the cluster has that.
    pub ipv6: Option<(Ipv6Addr, Ipv6Addr)>,
    /// MTU of its interface.
    pub mtu: u32,
    /// Hardware address of its interface.
    pub hardware: [u8; 6],
    /// The other end, on the node.
    pub host_interface: String,
    /// Hardware address of that.
    pub host_hardware: [u8; 6],
    /// What it reaches by way of the gateways.
    pub routes: Vec<IpNet>,
    /// Where it can ask for the cluster's names.
    pub resolver: Option<Ipv4Addr>,
}

/// The way to the pods of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRoute {
    /// Name of the node.
    pub name: String,
    /// A share of its pods' addresses.
    pub pods: Ipv4Net,
    /// Its address.
    pub address: Ipv4Addr,
    /// Its ExternalIP, if NAT is between the two nodes.
    pub external: Option<Ipv4Addr>,
    /// The same of IPv6.
    pub ipv6: Option<PeerRoute6>,
}

impl PeerRoute {
    /// The destination of VXLAN and WireGuard packets.
    pub fn endpoint(&self) -> Ipv4Addr {
        self.external.unwrap_or(self.address)
    }

    /// The node's InternalIPs.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let second = self.ipv6.and_then(|it| it.address).map(IpAddr::V6);
        std::iter::once(IpAddr::V4(self.address)).chain(second)
    }
}

/// The way to the IPv6 addresses of another node's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerRoute6 {
    /// A share of them.
    pub pods: Ipv6Net,
    /// The node's own, if it has one.
    pub address: Option<Ipv6Addr>,
}

/// Why the network of this node or of a pod cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The PodCIDR has no room for a gateway and pods.
    #[error("the pod CIDR {0} is too small; hint: a node needs at least a /29")]
    TooSmall(Ipv4Net),
    /// The kernel did not list the addresses of the node's interfaces.
    #[error("failed to list the node's addresses")]
    ListAddresses(#[source] io::Error),
    /// The agent is stopping, so a new pod would not be isolated.
    #[error("NetworkPolicy enforcement has stopped")]
    PoliciesStopped,
    /// A pod cannot have an address.
    #[error(transparent)]
    Ipam(#[from] IpamError),
    /// The kernel refused a change of interfaces, addresses, routes or neighbours.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// The data path refused a pod.
    #[error(transparent)]
    DataPath(#[from] DataPathError),
    /// A pod's network namespace cannot be entered.
    #[error("failed to enter the network namespace {path}")]
    Namespace {
        /// The namespace.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// A pod cannot be connected by the plugins of others.
    #[error(transparent)]
    Plugins(#[from] PluginsError),
    /// A pod asks for an address.
    #[error(
        "the pod requests a static address ({IPS}, {MAC}), which requires CNI plugins; hint: set `podNetwork: cni`"
    )]
    FixedAddress,
    /// The cluster has IPv6 CIDRs, which this node cannot serve.
    #[error(
        "the cluster is dual-stack, but this kernel has no IPv6; hint: boot without ipv6.disable=1"
    )]
    NoIpv6,
    /// A kernel setting cannot be read or written.
    #[error("failed to set {path}")]
    Sysctl {
        /// Its file.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// There is no network of Pintle's for containers of other runtimes.
    #[error(
        "`podNetwork: cni`: this node uses third-party CNI plugins, so Pintle's pod network is unavailable"
    )]
    NoOwnNetwork,
    /// A container of another runtime is to be connected in the node's place.
    #[error("invalid network namespace: it is the host network namespace")]
    OwnNamespace,
    /// A container of another runtime has an interface of the name it is to get.
    #[error("the container already has an interface {0}")]
    InterfaceExists(String),
    /// A container of another runtime is not connected as it was.
    #[error("the container's network attachment has changed: {0}")]
    Differs(String),
    /// An interface vanished while it was being set up.
    #[error("interface {0} disappeared during setup")]
    LinkGone(String),
    /// The host side of a pod's interface did not become operational.
    #[error("interface {0} has no carrier")]
    NoCarrier(String),
    /// The thread that did the work died.
    #[error("the network task was cancelled")]
    Stopped(#[source] tokio::task::JoinError),
}

/// The pod network of one node. Cheap to clone; clones are the same network.
#[derive(Clone, Debug)]
pub struct Network {
    node: Arc<Node>,
    plugins: Option<Arc<Plugins>>,
    enforcement: Option<Enforcement>,
    quarantined: Arc<Notify>,
}

/// What ties a network's leases to NetworkPolicy.
#[derive(Clone, Debug)]
pub struct Enforcement {
    /// Enforces the policies.
    pub policies: PolicyHandle,
    /// Has the addresses that the node's pods list.
    pub state: ClusterState,
    /// Release 0.6.0 would deny all traffic of a container that is no pod and has a rule set.
    pub rollback: Rollback,
}

impl Enforcement {
    fn publish(&self, node: &Node) {
        self.policies.set_leases(&|| {
            let mut leases = node.policy_leases();
            leases.retain(|_, lease| lease.is_pod || !self.rollback.is_possible());
            leases
        });
    }
}

impl Network {
    /// Prepares the node: gateway and DNS address, routes, forwarding, masquerade. With a
    /// data path, pods of this node reach each other past the kernel's routing. Pods that
    /// are connected already stay so.
    pub async fn build(
        config: NetworkConfig,
        data_path: Option<DataPath>,
    ) -> Result<Self, NetworkError> {
        let plugins = match config.plugins.clone() {
            Some(plugins) => Some(Arc::new(Plugins::open(plugins, config.pod_cidr)?)),
            None => None,
        };
        let node = blocking(move || Node::build(config, data_path)).await?;
        let network = Self {
            quarantined: node.quarantined(),
            node: Arc::new(node),
            plugins,
            enforcement: None,
        };
        if let Some(plugins) = network.plugins_in_use() {
            plugins.check_ready().await?;
        }
        Ok(network)
    }

    /// Those that connect new pods.
    fn plugins_in_use(&self) -> Option<&Arc<Plugins>> {
        self.plugins.as_ref().filter(|plugins| plugins.are_wanted())
    }

    /// Those that connect a pod, or have. A pod stays where it is, whatever new ones are connected by.
    fn plugins_of(&self, uid: &str) -> Option<&Arc<Plugins>> {
        let plugins = self.plugins.as_ref()?;
        let is_theirs = plugins.know(uid) || (plugins.are_wanted() && !self.node.knows(uid));
        is_theirs.then_some(plugins)
    }

    /// The same network, whose pods are connected only when their policies are enforced.
    #[must_use]
    pub fn with_policies(self, enforcement: Enforcement) -> Self {
        enforcement.publish(&self.node);
        Self {
            enforcement: Some(enforcement),
            ..self
        }
    }

    /// Runs what may change the leases, and passes them on to the policies.
    async fn change_leases<T: Send + 'static>(
        &self,
        change: impl FnOnce(&Node) -> Result<T, NetworkError> + Send + 'static,
    ) -> Result<T, NetworkError> {
        let (node, enforcement) = (self.node.clone(), self.enforcement.clone());
        blocking(move || {
            let result = change(&node);
            if let Some(enforcement) = enforcement {
                enforcement.publish(&node);
            }
            result
        })
        .await
    }

    fn listed(&self) -> Listed {
        let pods = self.enforcement.as_ref().map(|it| it.state.api_pods());
        Listed::of(&pods.unwrap_or_default())
    }

    async fn enforced(&self) -> Result<(), NetworkError> {
        match &self.enforcement {
            Some(enforcement) => enforcement.policies.enforced().await,
            None => Ok(()),
        }
    }

    /// Waits until an address has entered the quarantine, which only [`set_stale_nodes`](Self::set_stale_nodes) ends.
    pub async fn quarantined(&self) {
        self.quarantined.notified().await;
    }

    /// Returns whether an address is still in quarantine.
    pub async fn set_stale_nodes(&self, nodes: StaleNodes) -> Result<bool, NetworkError> {
        let listed = self.listed();
        self.change_leases(move |node| node.set_stale_nodes(nodes, &listed))
            .await
    }

    /// Connects the network namespace at `netns` for the pod; the same pod gets the same
    /// address again, and what exists already is kept.
    pub async fn attach(
        &self,
        mut pod: PodRequest,
        netns: &Path,
    ) -> Result<PodNetwork, NetworkError> {
        if let Some(plugins) = self.plugins_of(&pod.uid) {
            let (ips, warning) = Box::pin(plugins.attach(&pod, netns)).await?;
            let (node, netns, known) = (self.node.clone(), netns.to_owned(), ips.clone());
            blocking(move || node.welcome(&pod, &known, &netns)).await?;
            return Ok(PodNetwork { ips, warning });
        }
        if !pod.addresses.is_empty() || pod.hardware.is_some() {
            return Err(NetworkError::FixedAddress);
        }
        // Any pod may get a chained plugin's rules, also while it runs.
        pod.per_packet |= self.node.config().has_chain() && !pod.at_socket;
        // The pod's rule sets depend on its address.
        let (uid, listed) = (pod.uid.clone(), self.listed());
        self.change_leases(move |node| node.lease(&uid, &listed))
            .await?;
        self.enforced().await?;
        let node = self.node.clone();
        let netns = netns.to_owned();
        blocking(move || {
            let network = node.attach(&pod, &netns)?;
            named_netns::add(&node.config().instance_id, &pod.uid, &netns);
            Ok(network)
        })
        .await
    }

    /// Gives the pod's address back. Its interface goes with its network namespace; what is left
    /// of it after a moment is removed behind.
    pub async fn detach(&self, pod_uid: &str) -> Result<(), NetworkError> {
        if let Some(plugins) = self.plugins.as_ref().filter(|it| it.know(pod_uid)) {
            let ips = Box::pin(plugins.detach(pod_uid)).await?;
            let (node, uid) = (self.node.clone(), pod_uid.to_owned());
            return blocking(move || node.dismiss(&uid, &ips)).await;
        }
        let uid = pod_uid.to_owned();
        let link = self
            .change_leases(move |node| {
                let link = node.detach(&uid)?;
                named_netns::remove(&node.config().instance_id, &uid);
                Ok(link)
            })
            .await?;
        if let Some(link) = link {
            let node = self.node.clone();
            tokio::spawn(async move {
                tokio::time::sleep(LINK_GRACE).await;
                let removed = blocking(move || node.remove_link(&link)).await;
                if let Err(error) = removed {
                    tracing::warn!(%error, "failed to remove an interface; retrying at the next reconciliation");
                }
            });
        }
        Ok(())
    }

    /// Connects a container of another runtime, whose network namespace is at `netns`.
    pub async fn connect_container(
        &self,
        attachment: Attachment,
        netns: PathBuf,
        bandwidth: Bandwidth,
    ) -> Result<Connection, NetworkError> {
        self.node.check_own()?;
        let (uid, listed) = (attachment.uid(), self.listed());
        let lease = move |node: &Node| Ok((!node.knows(&uid), node.lease(&uid, &listed)?));
        let (is_new, is_exposed) = self.change_leases(lease).await?;
        if is_exposed {
            self.enforced().await?;
        }
        self.change_leases(move |node| {
            let connection = node.connect_container(&attachment, &netns, bandwidth);
            if connection.is_err() && is_new {
                node.disconnect_container(&attachment)?;
            }
            connection
        })
        .await
    }

    /// Disconnects a container of another runtime. One that is not connected stays so.
    pub async fn disconnect_container(&self, attachment: Attachment) -> Result<(), NetworkError> {
        self.change_leases(move |node| node.disconnect_container(&attachment))
            .await
    }

    /// Whether a container of another runtime is connected as it was when it got these addresses;
    /// [`NetworkError::Differs`] says how it is not.
    pub async fn check_container(
        &self,
        attachment: Attachment,
        netns: PathBuf,
        addresses: Vec<IpAddr>,
    ) -> Result<(), NetworkError> {
        let node = self.node.clone();
        blocking(move || node.check_container(&attachment, &netns, &addresses)).await
    }

    /// Disconnects the containers of a network other than `valid`, as many as can be.
    pub async fn retain_containers(
        &self,
        network: String,
        valid: Vec<Attachment>,
    ) -> Result<(), NetworkError> {
        self.change_leases(move |node| node.retain_containers(&network, &valid))
            .await
    }

    /// Why no container can be connected, if none can.
    pub async fn check_room(&self) -> Result<(), NetworkError> {
        let node = self.node.clone();
        blocking(move || node.check_room()).await
    }

    /// How many containers of other runtimes are connected.
    pub fn containers(&self) -> usize {
        self.node.containers()
    }

    /// Reconciles the routes to other nodes' pods, and returns them. [`problem`](Self::problem) names those that
    /// cannot be made.
    pub async fn set_peers(
        &self,
        mut peers: Vec<PeerRoute>,
        choices: Choices,
    ) -> Result<Changes<IpNet, PeerPath>, NetworkError> {
        if self.plugins_in_use().is_some() {
            // Nobody else knows where their pods are.
            peers.clear();
        }
        let node = self.node.clone();
        blocking(move || node.set_paths(&peers, choices)).await
    }

    /// The same for some nodes, while this node's links, addresses and routes are as they were at the last call. After
    /// `None` or an error, [`set_peers`](Self::set_peers) has to follow.
    pub async fn update_peers(
        &self,
        mut update: PeerUpdate,
    ) -> Result<Option<Changes<IpNet, PeerPath>>, NetworkError> {
        if self.plugins_in_use().is_some() {
            update.routes.clear();
        }
        let node = self.node.clone();
        blocking(move || node.update_paths(update)).await
    }

    /// Turns WireGuard on or off, from the next [`sync_mtu`](Self::sync_mtu) and [`set_peers`](Self::set_peers).
    pub fn set_wireguard(&self, settings: Option<wireguard::Settings>) {
        self.node.wireguard.lock().settings = settings;
    }

    /// Its state after the last pass; `None` while it is off.
    pub fn tunnel(&self) -> Option<wireguard::Tunnel> {
        self.node.wireguard.lock().tunnel.clone()
    }

    /// Whether the host's links drop clear traffic between nodes.
    pub fn is_guarded(&self) -> bool {
        self.node.is_guarded()
    }

    /// Gives the pods the MTU of the link that has the node's address now.
    pub async fn sync_mtu(&self, node_ip: IpAddr) -> Result<(), NetworkError> {
        let node = self.node.clone();
        blocking(move || node.sync_mtu(node_ip)).await
    }

    /// Updates the addresses that NetworkPolicy treats as this node's.
    pub async fn sync_addresses(&self) -> Result<(), NetworkError> {
        let node = self.node.clone();
        blocking(move || node.sync_addresses()).await
    }

    /// Replaces the CIDRs of ClusterIPs beyond those of the configuration.
    pub async fn set_service_cidrs(&self, cidrs: Vec<IpNet>) -> Result<(), NetworkError> {
        let node = self.node.clone();
        blocking(move || node.set_service_cidrs(cidrs)).await
    }

    /// Restores what is missing of this node's state in the kernel.
    pub async fn repair(&self, drift: Drift) -> Repair {
        let node = self.node.clone();
        let repair = blocking(move || Ok(node.repair(&drift))).await;
        repair.unwrap_or_else(|error| Repair {
            errors: vec![error],
            ..Repair::default()
        })
    }

    /// The pods and containers whose addresses are from an earlier `podCIDR`.
    pub fn outside_pod_cidr(&self) -> Vec<String> {
        self.node.outside_pod_cidr()
    }

    /// Waits until no task or thread uses this network, so that a successor can take over its leases.
    pub async fn retire(self: Arc<Self>) {
        while Arc::strong_count(&self) > 1 || Arc::strong_count(&self.node) > 1 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Removes whatever belongs to pods other than `live`.
    pub async fn reconcile(&self, live: &[String]) -> Result<(), NetworkError> {
        let node = self.node.clone();
        let live: HashSet<String> = live.iter().cloned().collect();
        let by_plugins = match &self.plugins {
            Some(plugins) => Box::pin(plugins.reconcile(|uid| live.contains(uid))).await,
            None => Vec::new(),
        };
        blocking(move || {
            let result = node.reconcile(&live, &by_plugins);
            named_netns::retain(&node.config().instance_id, |uid| live.contains(uid));
            result
        })
        .await
    }
    /// Who connects new pods, if that is not Pintle, in one line for people.
    pub fn plugins(&self) -> Option<String> {
        self.plugins_in_use()?.words()
    }

    /// Whether new pods are connected by netkit; `None`: plugins of others connect them.
    pub fn has_netkit(&self) -> Option<bool> {
        let is_own = self.plugins_in_use().is_none();
        is_own.then(|| self.node.has_netkit())
    }

    /// The same of IPv6.
    pub fn gateway_6(&self) -> Option<Ipv6Addr> {
        self.node.gateway_6()
    }

    /// First address of the PodCIDR, a local address of the node.
    pub fn gateway(&self) -> Ipv4Addr {
        self.node.gateway()
    }

    /// What does not work although the network does, in one line for people.
    pub fn problem(&self) -> Option<String> {
        let policies = self
            .enforcement
            .as_ref()
            .and_then(|it| it.policies.problem());
        let problems: Vec<String> = self.node.problem().into_iter().chain(policies).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

/// Removes the instance's links, routes and tables, which it finds by their mark. Needs no built network.
pub async fn cleanup(instance_id: &str, state_dir: &Path) -> Result<(), NetworkError> {
    let (instance, state_dir) = (instance_id.to_owned(), state_dir.to_owned());
    blocking(move || {
        // First, because the kernel removes the links of unused namespaces in one batch.
        named_netns::retain(&instance, |_| false);
        node::cleanup(&instance, &state_dir)
    })
    .await
}

/// Takes all pods off the networks that plugins have connected them to, while no agent runs.
pub async fn cleanup_plugins(config: &PluginsConfig) -> Result<(), NetworkError> {
    Ok(Box::pin(plugins::cleanup(config)).await?)
}

/// Whether there may be containers for [`release_containers`].
pub fn has_leases(state_dir: &Path) -> bool {
    ipam::has_any(state_dir)
}

/// Disconnects containers of other runtimes while no agent runs, which the caller sees to. What
/// the data path knows of them goes when the next one starts.
pub async fn release_containers(
    instance_id: &str,
    state_dir: &Path,
    which: Release,
) -> Result<(), NetworkError> {
    let (instance, state_dir) = (instance_id.to_owned(), state_dir.to_owned());
    blocking(move || node::release(&instance, &state_dir, &which)).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NetworkError> + Send + 'static,
) -> Result<T, NetworkError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(NetworkError::Stopped)?
}
