//! Configuration of the API server.

use std::sync::Arc;

use pintle_datastore::Datastore;
use pintle_kube_types::balancing::Forwarding;
use pintle_kube_types::cluster_config::Protections;
use pintle_kube_types::cluster_dns::ClusterDns;

use crate::audit::AuditConfig;
use crate::auth::authenticate::{Authenticate, TokenIssuer};
use crate::auth::front_proxy::FrontProxy;
use crate::auth::jwt::JwtAuthenticators;
use crate::clock::SharedClock;
use crate::storage::encryption::Keyring;
use crate::stream::NodeProxy;

/// What `/version` answers.
#[derive(Debug, Clone, Default, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VersionInfo {
    /// `1`.
    pub major: String,
    /// The minor version.
    pub minor: String,
    /// `vMAJOR.MINOR.PATCH`, with `+pintle` and the like after it.
    pub git_version: String,
    /// Commit.
    pub git_commit: String,
    /// `clean` or `dirty`.
    pub git_tree_state: String,
    /// RFC 3339.
    pub build_date: String,
    /// Kept for clients that print it.
    pub go_version: String,
    /// Kept for clients that print it.
    pub compiler: String,
    /// `linux/amd64`.
    pub platform: String,
}

/// Configuration of the API server.
#[derive(Clone)]
pub struct ApiConfig {
    /// Where objects are kept.
    pub store: Datastore,
    /// Root keys for the Secrets in it.
    pub keyring: Keyring,
    /// Range of cluster IPs, as `ADDRESS/PREFIX`.
    pub service_cidr: String,
    /// The pod CIDRs, in the same form.
    pub pod_cidr: String,
    /// Those of this server's config file, which are in effect until the ClusterConfig holds them.
    pub file_protections: Protections,
    /// First and last node port.
    pub node_ports: (u16, u16),
    /// DNS domain of the cluster.
    pub cluster_domain: String,
    /// Port the `kubernetes` Service leads to; see `ApiServer::advertise`.
    pub port: u16,
    /// Turns certificates and tokens into users.
    pub authenticator: Arc<dyn Authenticate>,
    /// Verifies the tokens of OIDC issuers, which `authenticator` refuses.
    pub jwt: JwtAuthenticators,
    /// Mints service-account tokens.
    pub token_issuer: Arc<dyn TokenIssuer>,
    /// The identity with which requests are proxied to extension API servers.
    pub front_proxy: FrontProxy,
    /// Leads to the nodes' agents.
    pub node_proxy: Arc<dyn NodeProxy>,
    /// How clients outside reach endpoints on other nodes, where a Service does not say it.
    pub usual_forwarding: Forwarding,
    /// Cluster DNS as a peer of egress policies, if the cluster has one.
    pub cluster_dns: Option<ClusterDns>,
    /// The audit log, if there is one.
    pub audit: Option<AuditConfig>,
    /// What `/version` answers.
    pub version: VersionInfo,
    /// The time.
    pub clock: SharedClock,
    /// The components of this process.
    pub components: pintle_supervisor::Registry,
}

impl ApiConfig {
    /// The CIDRs of ClusterIPs, in canonical form.
    pub fn service_cidrs(&self) -> Vec<ipnet::IpNet> {
        self.service_cidr
            .split(',')
            .filter_map(|cidr| Some(cidr.parse::<ipnet::IpNet>().ok()?.trunc()))
            .collect()
    }
}
