//! The node pages `/resolve`, `/connection` and `/isolation`, which agents write and `pintle why` reads.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A part of a connection's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// From the name to addresses.
    Dns,
    /// From a Service address or `hostPort` to endpoints.
    Service,
    /// The client's NetworkPolicies.
    Egress,
    /// A node's route, and the probes of its path to the next node.
    Route,
    /// A node's netfilter rules.
    Firewall,
    /// The server's NetworkPolicies.
    Ingress,
    /// The server's listening socket.
    Socket,
}

/// The result of a stage, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It was observed to pass.
    Ok,
    /// It could not be observed.
    Unknown,
    /// The connection ends here.
    Failed,
}

/// One observation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// What it covers.
    pub stage: Stage,
    /// How it ended.
    pub result: Outcome,
    /// What was observed, or why nothing was.
    pub detail: String,
    /// Set if a ClusterNetworkPolicy denies the connection, or would accept it by a domain name.
    #[serde(rename = "clusterPolicy", skip_serializing_if = "Option::is_none")]
    pub cluster_policy: Option<Box<ClusterDenial>>,
}

/// The part that ClusterNetworkPolicies have in a denial.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterDenial {
    /// The policy with the `Deny` rule. `None`: NetworkPolicies deny it.
    pub policy: Option<String>,
    /// The `domainNames` of earlier rules, which cluster DNS has not resolved to the address for this pod.
    pub domains: Vec<String>,
    /// The address of cluster DNS.
    pub dns: Option<IpAddr>,
}

impl Stage {
    /// An observation of this stage.
    pub fn check(self, result: Outcome, detail: impl Into<String>) -> Check {
        Check {
            stage: self,
            result,
            detail: detail.into(),
            cluster_policy: None,
        }
    }
}

/// `/resolve`: a name as a pod's resolver finds it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resolution {
    /// Empty if the name was not resolved.
    pub addresses: Vec<IpAddr>,
    /// The name that has them, after the search list and CNAME records.
    pub name: String,
    /// The pod's nameservers; empty if /etc/hosts has the name.
    pub nameservers: Vec<IpAddr>,
    /// Whether any of them responded.
    pub has_response: bool,
    /// Each name that was queried in vain, with the result.
    pub failures: Vec<String>,
}

/// `/connection`: what one node does with a connection.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Hop {
    /// The namespace and name of the Service at the address.
    pub service: Option<(String, String)>,
    /// Whether the data path replaces the address.
    pub is_translated: bool,
    /// Why there are no branches.
    pub refusal: Option<Refusal>,
    /// One for each endpoint.
    pub branches: Vec<Branch>,
    /// The number of further endpoints.
    pub omitted: usize,
}

/// Why a Service address leads to no endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The Service has only other ports.
    NoSuchPort,
    /// It has the port, but the data path does not.
    NotServed,
    /// The client is outside `loadBalancerSourceRanges`.
    SourceRange,
    /// It has no ready endpoint.
    NoEndpoints,
    /// Its traffic policy is `Local`, and only other nodes have endpoints.
    NoLocalEndpoints,
}

/// The part of a [`Hop`] for one endpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Branch {
    /// The endpoint.
    pub to: SocketAddr,
    /// Its pod as `namespace/name`, if the node knows it.
    pub pod: Option<String>,
    /// They end at the first failure.
    pub checks: Vec<Check>,
    /// The next node, and the source address that it sees.
    pub next: Option<(String, IpAddr)>,
}

/// `/isolation`: what the rule sets of a pod allow.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Isolation {
    /// The number of pod addresses and CIDRs that may connect to the port; `None`: ingress is not restricted.
    pub clients: Option<usize>,
    /// Whether one of those CIDRs has all addresses.
    pub is_open: bool,
    /// Whether the pod's queries to cluster DNS are dropped.
    pub blocks_dns: bool,
}
