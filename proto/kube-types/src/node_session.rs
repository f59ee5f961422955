//! The settings that nodes receive and the reports that they send, and the annotations in which the API stores both.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::balancing::{Forwarding, USUAL_FORWARDING};
use crate::bgp::SessionState;
use crate::external::{API_ADDRESS, SERVER_ENDPOINTS};
use crate::load_balancer::{self, Port};
use crate::node_frontends::{self, NodeFrontends};
use crate::{announce, bgp, fencing, wireguard};

/// The Node condition that is true while the node's state takes long to reach it. The node stays Ready, as a kubelet
/// with a slow watch does.
pub const BEHIND_CONDITION: &str = "StateBehind";

/// The query with which a server probes a node's agent because another process claims the node.
pub const CONTESTED_QUERY: &str = "contested";

/// The TCP port on which nodes serve images to one another, with `imageSharing`.
pub const IMAGE_PORT: u16 = 6445;

/// How recent the nodes' copies of the cluster are. Each node has received all changes before its revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleNodes {
    /// The server's revision.
    pub revision: u64,
    /// The nodes that receive no changes now, with their revisions. At most [`Self::MAX`], the oldest first.
    pub stale: Vec<(String, u64)>,
    /// The lowest revision of all other nodes.
    pub others: u64,
}

impl StaleNodes {
    /// Each listed node costs the others a table in some of their rule sets.
    pub const MAX: usize = 8;
}

/// The network settings on which all nodes must agree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSettings {
    /// `None`: unknown, so a node keeps its state.
    pub wireguard: Option<bool>,
    /// The default for Services.
    pub forwarding: Forwarding,
    /// The servers' listeners; empty if unknown.
    pub server_endpoints: Vec<SocketAddr>,
    /// The cluster's `apiAddress`, with the API's port.
    pub api_address: Option<SocketAddr>,
}

impl NetworkSettings {
    /// Reads them from the `kubernetes` Service, where the leader stores them.
    pub fn of(service: &Service) -> Self {
        let text = |name: &str| {
            let annotations = service.metadata.annotations.as_ref();
            let value = annotations.and_then(|it| it.get(name));
            value.map_or("", String::as_str)
        };
        let endpoints = text(SERVER_ENDPOINTS).split(',');
        Self {
            wireguard: text(wireguard::ENABLED).parse().ok(),
            forwarding: text(USUAL_FORWARDING).parse().unwrap_or_default(),
            server_endpoints: endpoints.filter_map(|it| it.parse().ok()).collect(),
            api_address: text(API_ADDRESS).parse().ok(),
        }
    }
}

/// A node's report, which replaces its previous one of the same kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeReport {
    /// Its part in the address elections.
    Announcements(announce::Report),
    /// Its BGP sessions, by neighbor.
    Bgp(BTreeMap<String, SessionState>),
    /// Its watchdog, and the fencing plan that it enforces.
    Fencing(fencing::Report),
    /// The frontends that the other nodes translate for their pods.
    Frontends(NodeFrontends),
    /// The ports that its host uses; `None` if it serves no LoadBalancer at its own addresses.
    HostPorts(Option<BTreeSet<Port>>),
}

impl NodeReport {
    fn annotation(&self) -> (&'static str, Option<String>) {
        match self {
            Self::Announcements(report) => (announce::ANNOUNCES, Some(report.encode())),
            Self::Fencing(report) => (fencing::REPORT, Some(report.encode())),
            Self::Frontends(report) => (node_frontends::ANNOTATION, report.encode()),
            Self::HostPorts(ports) => (
                load_balancer::HOST_PORTS,
                ports.as_ref().map(load_balancer::format_ports),
            ),
            Self::Bgp(sessions) if sessions.is_empty() => (bgp::SESSIONS, None),
            Self::Bgp(sessions) => {
                let states = sessions.iter().map(|(name, it)| (name, it.to_string()));
                let states: BTreeMap<_, _> = states.collect_tree();
                (bgp::SESSIONS, Some(json!(states).to_string()))
            }
        }
    }

    /// The merge patch that stores it in a Node.
    pub fn patch(&self) -> Value {
        let (name, text) = self.annotation();
        json!({"metadata": {"annotations": {name: text}}})
    }

    /// Whether the Node has this report.
    pub fn is_stored_in(&self, node: &Node) -> bool {
        let (name, text) = self.annotation();
        let annotations = node.metadata.annotations.as_ref();
        annotations.and_then(|it| it.get(name)) == text.as_ref()
    }
}
