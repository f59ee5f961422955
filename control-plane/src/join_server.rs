//! The ServerJoin service: a token of the role server becomes a place in the group that keeps
//! the cluster's state, and what every server has: the CA and the key of service accounts.
//!
//! Watches nothing; keeps the name of the new server's node for it ([`pintle_session::node_keys`]) and adds a
//! member to the store's group. The new server's store is then fed by the leader, and [`crate::run`]
//! there has it vote. Everything that can be refused is checked before the group is changed.

use std::net::SocketAddr;
use std::sync::Arc;

use pintle_kube_types::cluster_config::Protections;
use pintle_kube_types::impact;
use pintle_pki::{Pki, clock};
use pintle_proto::node::server_join_server::ServerJoin;
use pintle_proto::node::{ClusterSettings, JoinServerRequest, JoinServerResponse};
use pintle_session::caller::unavailable;
use pintle_session::node_keys::{ClaimError, NodeKeys};
use pintle_session::version_skew::{self, PROGRAM_VERSION};
use pintle_store::Store;
use pintle_util::error::chain;
use tonic::{Request, Response, Status};

use crate::api_servers;
use crate::ca::Ca;
use crate::cidr::ClusterCidr;
use crate::config::is_dns_subdomain;
use crate::error::is_transient;
use crate::guards::{self, Guards};
use crate::join::{refused_name, refused_token};
use crate::machines;
use crate::peers::PeerError;
use crate::state::State;
use crate::token::{JoinTokens, Role};

/// Serves ServerJoin.
pub(crate) struct ServerJoiner {
    /// Changes the group.
    pub(crate) state: Arc<State>,
    /// No other machine can reach this server.
    pub(crate) is_loopback_only: bool,
    /// Has the keys that are handed over.
    pub(crate) pki: Arc<Pki>,
    /// Refuses joins during a rotation.
    pub(crate) ca: Arc<Ca>,
    /// Decides who may join.
    pub(crate) tokens: Arc<JoinTokens>,
    /// Who has which name.
    pub(crate) keys: NodeKeys,
    /// Name of the node of this process, which nobody else may have.
    pub(crate) own_node: String,
    /// Port of this server's API.
    pub(crate) api_port: u16,
    /// Has the settings that the new server needs too.
    pub(crate) guards: Guards,
    /// Handed over.
    pub(crate) settings: ClusterSettings,
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl ServerJoin for ServerJoiner {
    async fn join_server(
        &self,
        request: Request<JoinServerRequest>,
    ) -> Result<Response<JoinServerResponse>, Status> {
        let request = request.into_inner();
        self.ca.check_join().await?;
        let token = self
            .tokens
            .check(&request.token, Role::Server, clock::now())
            .await
            .map_err(refused_token)?;
        let address = self.check(&request)?;
        if request.node_name == self.own_node {
            return Err(refused_name(ClaimError::Taken(request.node_name)));
        }
        let mut warnings = Box::pin(self.check_settings(&request)).await?;
        if !Box::pin(self.is_returning(&request, address)).await? {
            self.keys
                .claim_for_server(&request.node_name, address, clock::now())
                .await
                .map_err(refused_name)?;
        }
        warnings.extend(Box::pin(self.warnings(&request)).await?);
        let joins =
            self.state
                .add_member(&address.to_string())
                .await
                .map_err(|error| match &error {
                    PeerError::Store(source) if is_transient(source) => {
                        Status::unavailable(chain(&error))
                    }
                    _ => Status::failed_precondition(chain(&error)),
                })?;
        tracing::info!(
            token,
            node = request.node_name,
            member = joins.member_id,
            %address,
            "a server joined as a learner; it is promoted once it has caught up"
        );
        Ok(Response::new(JoinServerResponse {
            member_id: joins.member_id,
            warnings,
            ca_pem: self.pki.ca_with_key().map_err(|error| {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "failed to read the CA"
                );
                Status::internal("failed to read the cluster CA; see this server's log")
            })?,
            service_account_key_pem: self.pki.service_account_key().serialize_pem(),
            settings: Some(self.settings.clone()),
        }))
    }
}

impl ServerJoiner {
    /// Refuses a server that would be a way around a protection. Returns a warning for each setting that only it has.
    async fn check_settings(&self, request: &JoinServerRequest) -> Result<Vec<String>, Status> {
        if !guards::is_current(&request.version) {
            if self.guards.are_shared() {
                return Err(Status::failed_precondition(format!(
                    "the new server runs pintle {}, which would ignore the cluster's {}; join with pintle {PROGRAM_VERSION}",
                    request.version,
                    Protections::KEYS.join(" and ")
                )));
            }
            // It sends no settings. `pintle status` reports that until it is upgraded with the others.
            return Ok(Vec::new());
        }
        let required = self.guards.required().await;
        let mut required = required.map_err(|error| Status::unavailable(chain(&error)))?;
        let only_own = request.settings.iter().filter(|setting| {
            !required.contains(setting) && !Protections::KEYS.contains(&setting.as_str())
        });
        let warning = |setting| {
            format!(
                "{setting} is set only on the new server; add it to the config files of the others, and restart them"
            )
        };
        let warnings = only_own.map(warning).collect();
        if request.force {
            guards::waive(&mut required);
        }
        let missing = guards::missing(&required, &request.settings);
        if missing.is_empty() {
            return Ok(warnings);
        }
        Err(Status::failed_precondition(format!(
            "the new server lacks these settings of the cluster's servers: {}; add them to its config file, and repeat the command",
            missing.join(", ")
        )))
    }

    async fn warnings(&self, request: &JoinServerRequest) -> Result<Vec<String>, Status> {
        let mut lines = Vec::new();
        if request.node_key_hash.is_empty() {
            let stranded = self.keys.replacement_warnings(&request.node_name).await;
            lines = stranded.map_err(unavailable)?;
        }
        let state = impact::State {
            members: machines::members(&self.state.datastore(), &[]).await?.0,
            ..impact::State::default()
        };
        lines.extend(impact::assess(&state, impact::Action::AddServer).lines());
        Ok(lines)
    }

    /// Whether the machine keeps a Node that it had before a restore or its removal. A server token grants
    /// the cluster's keys, so this guards against mistakes and needs no proof.
    async fn is_returning(
        &self,
        request: &JoinServerRequest,
        address: SocketAddr,
    ) -> Result<bool, Status> {
        let store = self.state.datastore();
        let key = request.node_key_hash[..].try_into().ok();
        // Servers on one host share their address.
        let ip = request
            .node_ip
            .parse()
            .ok()
            .filter(|_| !self.is_loopback_only);
        let is_own = self.keys.belongs_to(&request.node_name, key, ip).await;
        if !is_own.map_err(unavailable)? {
            return Ok(false);
        }
        // A copy of a running server's disk has its key too.
        let servers = api_servers::others(&store, "").await;
        let mut servers = servers.map_err(|error| Status::unavailable(chain(&error)))?;
        servers.retain(|(_, server)| server.node == request.node_name);
        let members = store.own().map_or_default(Store::members);
        let mut elsewhere = members
            .iter()
            .filter(|it| it.address.parse() != Ok(address));
        Ok(!elsewhere.any(|it| {
            servers
                .iter()
                .any(|(_, server)| server.server.parse() == Ok(it.id))
        }))
    }

    /// What needs no look at the cluster's state.
    fn check(&self, request: &JoinServerRequest) -> Result<SocketAddr, Status> {
        if !is_dns_subdomain(&request.node_name) {
            return Err(Status::invalid_argument(format!(
                "invalid node name {:?}: expected a lowercase RFC 1123 subdomain; set one with --node-name",
                request.node_name
            )));
        }
        if version_skew::check(&request.version).is_err() {
            return Err(Status::failed_precondition(format!(
                "the new server runs pintle {} and this one runs pintle {PROGRAM_VERSION}, more than one minor version apart; join with the version of the cluster's servers",
                request.version
            )));
        }
        let address: SocketAddr = request.raft_address.parse().map_err(|_unparsed| {
            Status::invalid_argument(format!(
                "invalid Raft address {:?}: expected an address and port that the other servers can reach; set --raft-advertise",
                request.raft_address
            ))
        })?;
        if address.ip().is_unspecified() || address.port() == 0 {
            return Err(Status::invalid_argument(format!(
                "invalid Raft address {address}: expected one that the other servers can reach; set --raft-advertise"
            )));
        }
        for range in [&self.settings.pod_cidr, &self.settings.service_cidr] {
            let cluster: Result<ClusterCidr, _> = range.parse();
            if cluster.is_ok_and(|cluster| cluster.contains(address.ip())) {
                return Err(Status::failed_precondition(format!(
                    "the new server's address {} is inside the cluster CIDR {range}; change the address, or create a cluster with a different CIDR",
                    address.ip()
                )));
            }
        }
        if address.ip().is_loopback() != self.is_loopback_only {
            return Err(Status::failed_precondition(if address.ip().is_loopback() {
                format!(
                    "the new server's Raft address {address} is unreachable from the other servers; start it with --bind ADDRESS"
                )
            } else {
                "this server listens on loopback only, so the new server cannot reach it; restart it with `pintle up --bind ADDRESS`".to_owned()
            }));
        }
        if request.api_port != u32::from(self.api_port) {
            return Err(Status::failed_precondition(format!(
                "--port {}: this cluster's servers serve the API on port {}; use the same port",
                request.api_port, self.api_port
            )));
        }
        Ok(address)
    }
}
