//! Calls the servers' Departure service with the node's stored certificate, whether or not its agent is running.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use pintle_proto::node::departure_client::DepartureClient;
use pintle_proto::node::{DepartingMember, DepartureRequest, DepartureResponse};
use pintle_util::error::chain;
use pintle_util::sort::Order as _;
use pintle_view::checkpoint;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::identity::{self, Identity, IdentityStore};
use super::link::SERVERS_EXTENSION;
use super::membership::Membership;
use super::{channel, disk};

const INSPECT_TIMEOUT: Duration = Duration::from_secs(30);
const LEAVE_TIMEOUT: Duration = Duration::from_mins(2);

/// A machine's access to its cluster. It is a gRPC client, so its errors are gRPC's.
#[derive(Debug)]
pub struct Departure {
    agent_dir: PathBuf,
    node_name: String,
    identity: Identity,
    ca_pem: String,
    servers: Vec<String>,
    request: DepartureRequest,
}

impl Departure {
    /// A server passes `more` addresses of servers, such as its own.
    pub fn open(
        agent_dir: &Path,
        node_name: &str,
        more: Vec<String>,
        request: DepartureRequest,
    ) -> Result<Self, Status> {
        let directory = agent_dir.join("identity");
        let stored = identity::stored(&directory).map_err(|it| Status::internal(chain(&it)))?;
        let stored =
            stored.ok_or_else(|| Status::unauthenticated("this node has no certificate"))?;
        let (mut identity, ca_pem) = (stored.identity, stored.ca_pem);
        let store = IdentityStore::new(directory, node_name.to_owned(), ca_pem.clone());
        identity.certificate_pem += &store.issuer();
        let mut servers = if let Ok(Some(membership)) = Membership::load(agent_dir) {
            membership.addresses()
        } else {
            let list = agent_dir
                .join(checkpoint::FILE)
                .with_extension(SERVERS_EXTENSION);
            let list = std::fs::read_to_string(list).unwrap_or_default();
            list.lines().map(str::to_owned).collect()
        };
        servers.extend(more);
        servers.order();
        servers.dedup();
        Ok(Self {
            agent_dir: agent_dir.to_owned(),
            node_name: node_name.to_owned(),
            identity,
            ca_pem,
            servers,
            request,
        })
    }

    /// The directory that it was opened with.
    pub fn agent_dir(&self) -> &Path {
        &self.agent_dir
    }

    /// Whether another disk has run the member's node since this one was copied from it.
    pub fn is_older_copy(&self, member: &DepartingMember) -> Result<bool, disk::DiskRecordError> {
        let known = member.disk.as_ref();
        known.map_or(Ok(false), |known| disk::is_behind(&self.agent_dir, known))
    }

    async fn client(&self, server: &str) -> Result<DepartureClient<Channel>, Status> {
        let channel = channel::connect(server, &self.ca_pem, Some(&self.identity)).await;
        channel
            .map(DepartureClient::new)
            .map_err(|it| Status::unavailable(chain(&it)))
    }

    async fn inspect_at(&self, server: &str) -> Result<DepartureResponse, Status> {
        let call = Box::pin(async {
            self.client(server)
                .await?
                .inspect(self.request.clone())
                .await
        });
        let response = pintle_progress::timeout(INSPECT_TIMEOUT, call).await;
        Ok(response.map_err(|_stalled| silent(server))??.into_inner())
    }

    /// What a reset of this machine would do, from the first server that can tell.
    pub async fn inspect(&self) -> Result<DepartureResponse, Status> {
        let mut calls = FuturesUnordered::new();
        for server in &self.servers {
            calls.push(self.inspect_at(server));
        }
        let mut failure = Status::unavailable("no server is known");
        while let Some(result) = calls.next().await {
            match result {
                Ok(response) => return Ok(response),
                Err(status) if failure.code() == Code::Unavailable => failure = status,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Has another of the `inspected` servers remove this machine's member. Returns what it needs to go on as a worker.
    pub async fn leave(&self, inspected: &DepartureResponse) -> Result<Membership, Status> {
        let mut failure = Status::unavailable("no server is known");
        let known = self
            .servers
            .iter()
            .filter(|it| !inspected.servers.contains(it));
        let servers: Vec<_> = inspected.servers.iter().chain(known).collect();
        for server in servers {
            let call =
                Box::pin(async { self.client(server).await?.leave(self.request.clone()).await });
            match pintle_progress::timeout(LEAVE_TIMEOUT, call).await {
                Ok(Ok(response)) => {
                    let response = response.into_inner();
                    let membership = Membership {
                        node_name: self.node_name.clone(),
                        ca_pem: self.ca_pem.clone(),
                        joined_at: server.clone(),
                        servers: response.servers,
                        ..Membership::default()
                    };
                    return Ok(membership.with_settings(&response.settings.unwrap_or_default()));
                }
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => return Err(status),
                Ok(Err(status)) => failure = status,
                Err(_stalled) => failure = silent(server),
            }
        }
        Err(failure)
    }
}

fn silent(server: &str) -> Status {
    Status::unavailable(format!("the server at {server} did not respond"))
}
