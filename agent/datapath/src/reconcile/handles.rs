//! What the agent gives the reconcilers.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use pintle_view::{ControlPlane, Rollback, View};
use tokio::sync::watch;

use crate::cidr::ClusterCidr;
use crate::dns::{KeeperConfig, Nameserver};
use crate::links::{InterfaceSettings, NodeAddress};
use crate::network::{NetworkSlot, PathReport, PeerTable, PluginsConfig};
use crate::service::ServiceHandle;

/// The node's network settings.
#[derive(Debug)]
pub struct Config {
    /// Name of the Node.
    pub node_name: String,
    /// The mark on everything that this instance creates on the host.
    pub instance_id: String,
    /// Whether the node has no cluster, and only serves CRI.
    pub is_standalone: bool,
    /// This node's pod addresses; `None`: the Node's `podCIDRs`.
    pub pod_cidr: Option<ClusterCidr>,
    /// The addresses of all pods.
    pub cluster_cidr: ClusterCidr,
    /// The addresses of all Services.
    pub service_cidr: ClusterCidr,
    /// The domain of the cluster's DNS names.
    pub cluster_domain: String,
    /// The address of the cluster's DNS server.
    pub cluster_dns: IpAddr,
    /// Empty: those of `/etc/resolv.conf`.
    pub dns_upstreams: Vec<Nameserver>,
    /// How the DNS sockets outlive the server.
    pub dns_keeper: KeeperConfig,
    /// `HOST:PORT` of the servers and their datastore, which no Service may capture.
    pub servers: Vec<String>,
    /// The node's HTTPS port, likewise; `None`: the cluster's default.
    pub kubelet_port: Option<u16>,
    /// The port of kube-proxy's health checks, likewise.
    pub proxy_health_port: Option<u16>,
    /// The links that are excluded from Services, or closed.
    pub interfaces: InterfaceSettings,
    /// Third-party CNI plugins.
    pub plugins: PluginsConfig,
    /// Holds the address leases and the WireGuard keys.
    pub agent_dir: PathBuf,
    /// Holds the pinned maps and links.
    pub bpffs_dir: PathBuf,
    /// Whether an earlier agent had pinned the data path when this one started.
    pub was_forwarding: bool,
    /// Whether 0.6.0 may take over again.
    pub rollback: Rollback,
}

impl Config {
    /// Whether CNI plugins connect new pods.
    pub fn has_plugins(&self) -> bool {
        self.plugins.networks.is_some()
    }

    pub(super) fn is_dual_stack(&self) -> bool {
        self.cluster_cidr.v6.is_some() && self.service_cidr.v6.is_some()
    }
}

/// The node's sandboxes and pod workers.
#[async_trait]
pub trait Pods: Send + Sync {
    /// The IDs of all sandboxes.
    fn sandboxes(&self) -> Vec<String>;
    /// Kills a sandbox, which its owner then starts again.
    async fn interrupt(&self, id: &str) -> Result<(), Box<dyn Error + Send + Sync>>;
    /// Has the pods that waited for the network try again.
    fn retry(&self);
}

/// The handles that all reconcilers share. Cheap to clone.
#[derive(Clone)]
pub struct Networking {
    /// The settings.
    pub config: Arc<Config>,
    /// The cluster, and the sinks for Events and health.
    pub view: View,
    /// The node's InternalIPs.
    pub address: NodeAddress,
    /// The pod network.
    pub slot: NetworkSlot,
    /// The Service data path.
    pub services: ServiceHandle,
    /// The probed paths to other nodes.
    pub paths: PathReport,
    /// The routes to the other nodes' pods, and their conflicts.
    pub peers: PeerTable,
    /// For writes to the Node.
    pub control_plane: Arc<dyn ControlPlane>,
    /// Whether there is a session with a server.
    pub has_session: watch::Receiver<bool>,
    /// Authenticates the address elections; `None` until a server has sent one.
    pub election_key: watch::Receiver<Option<[u8; 16]>>,
    /// The listener of the server in this process, while that is fit to hold the cluster's `apiAddress`.
    pub api_backend: watch::Receiver<Option<SocketAddr>>,
    /// Serves DNS, announcements and BGP also while a stalled disk blocks the agent's other tasks.
    pub main_runtime: tokio::runtime::Handle,
}
