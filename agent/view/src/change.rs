//! The changes that subscribers of the node's copy of the cluster receive.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_kube_types::cluster_policy::{Addresses, ClusterPolicy};
use pintle_kube_types::external::ExternalPort;
use pintle_kube_types::node_frontends::Target;
use pintle_kube_types::node_session::NetworkSettings;

use crate::journal::Changes;

/// A change of the cluster state that the service data path and DNS follow.
///
/// A subscription starts with everything that exists, then `Synced`, then changes as they
/// come. After a break of the session the changes missed arrive the same way; objects that
/// went away arrive as `None`. Keys are `namespace/name`.
#[derive(Clone, Debug)]
pub enum ClusterChange {
    /// A Service appeared or changed, or is gone.
    Service(String, Option<Arc<Service>>),
    /// An EndpointSlice appeared or changed, or is gone.
    EndpointSlice(String, Option<Arc<EndpointSlice>>),
    /// A pod of this node appeared or changed, or is gone.
    Pod(String, Option<Arc<Pod>>),
    /// This node is in another zone than before, or in none; nothing is said of none at first.
    Zone(Option<String>),
    /// The addresses of a node at which this node translates Services for its pods; none if it is gone. The Service data
    /// path adds these to its subscription itself.
    NodeAddresses(String, NodeAddresses),
    /// The settings changed; they start as the default.
    Settings(NetworkSettings),
    /// Everything known so far has been sent.
    Synced,
    /// A subscriber drops this when the changes before it are in effect.
    Barrier(tokio::sync::mpsc::Sender<std::convert::Infallible>),
}

/// See [`ClusterChange::NodeAddresses`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Its InternalIPs, unless it is this node.
    pub internal: Vec<IpAddr>,
    /// Its ExternalIPs.
    pub external: Vec<IpAddr>,
    /// The other addresses that it reports.
    pub secondary: Vec<IpAddr>,
    /// The frontends that it reports, at each of their addresses; `None` until an upgrade from 0.6.0 is finalized.
    pub frontends: Option<BTreeMap<ExternalPort, Target>>,
    /// Whether its heartbeats have stopped, so that it may have lost a floating address.
    pub is_disconnected: bool,
}

/// A change of what NetworkPolicies are compiled from; a subscription works as that of
/// [`ClusterChange`].
#[derive(Clone, Debug)]
pub enum PolicyChange {
    /// A NetworkPolicy appeared or changed, or is gone.
    Policy(String, Option<Arc<NetworkPolicy>>),
    /// A ClusterNetworkPolicy appeared or changed, or is gone.
    ClusterPolicy(String, Option<(Arc<ClusterPolicy>, Addresses)>),
    /// The labels of a namespace. Told of only while there are policies, as are peers.
    Namespace(String, Option<Arc<Namespace>>),
    /// A pod of any node: its labels, addresses and named ports.
    Peer(String, Option<Arc<Pod>>),
    /// Cluster DNS with `strictNetworkPolicy`, or `None` without it, as at the start.
    Strict(Option<ClusterDns>),
    /// This node, and the other nodes that have changed.
    Nodes(Option<Arc<Node>>, Changes<String, Arc<Node>>),
    /// A pod of this node appeared or changed, or is gone.
    Pod(String, Option<Arc<Pod>>),
    /// Everything known so far has been sent.
    Synced,
}

/// A change of what volumes are set up from. It names the object; the getters of `ClusterState` return its present
/// state, or `None` if it is gone. A subscription starts with everything that exists, except Secrets.
#[derive(Clone, Debug)]
pub enum StorageChange {
    /// A PersistentVolumeClaim, by `namespace/name`.
    Claim(String),
    /// A PersistentVolume, by name.
    Volume(String),
    /// A VolumeAttachment of this node, by name.
    Attachment(String),
    /// A CSIDriver, by name.
    Driver(String),
    /// This node's CSINode.
    CsiNode,
    /// A Secret of a pod or volume, by `namespace/name`.
    Secret(String),
    /// A pod of this node appeared or changed, or its object is gone.
    Pod(String, Option<Arc<Pod>>),
    /// `ClusterState::storage_support` changed. It follows the changes of the same batch.
    Support(StorageSupport),
}

/// What the absence of a storage object from the local copy means.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StorageSupport {
    /// No server has sent its state since the agent started, or the agent stands by. The copy may be stale.
    #[default]
    Unknown,
    /// The copy has everything the server knew at its last batch. Kinds are watched independently, so an object may
    /// still arrive shortly after the pod that uses it.
    Synced,
}

/// A change of the state that the pod manager and the node room follow; a subscription
/// works as that of [`ClusterChange`].
#[derive(Clone, Debug)]
pub enum PodChange {
    /// A pod of this node appeared or changed, or its object is gone.
    Pod(String, Option<Arc<Pod>>),
    /// A server's snapshot lacks the pod with this UID, as after a restore, so nobody may have asked for its deletion.
    /// Precedes the [`Pod`](Self::Pod) that removes or replaces it.
    Vanished(String),
    /// A Secret that some pod here uses changed.
    Secret(String),
    /// A ConfigMap that some pod here uses changed.
    ConfigMap(String),
    /// A ClusterTrustBundle of the pod with this UID changed, or one of its PodCertificateRequests was completed or deleted.
    Certificates(String),
    /// This node's own object.
    Node(Option<Arc<Node>>),
    /// The control plane has said what is so now, and all of it has been sent. Until then there is what an
    /// earlier session left: pods may be gone since.
    Synced,
}
