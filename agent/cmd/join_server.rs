//! `pintle up --join`: this machine as another server of a cluster that runs elsewhere.
//!
//! The token pins the cluster's CA; over that connection the server gets its place in the group
//! and the keys every server has. They are kept in one step ([`Joined`]), and only after the
//! cluster said yes and this machine can be in it: a refused join leaves nothing behind, and one
//! that was interrupted is repeated with the same command.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use pintle_agent::session::identity::IdentityStore;
use pintle_agent::session::join::{RESPONSE_TIMEOUT, connect, through_elections};
use pintle_agent::session::pin;
use pintle_control_plane::ControlPlaneConfig;
use pintle_control_plane::guards;
use pintle_control_plane::joined::{Joined, JoinedError};
use pintle_proto::node::server_join_client::ServerJoinClient;
use pintle_proto::node::{JoinServerRequest, JoinServerResponse};
use pintle_proto::token::{JoinToken, TokenFormatError};

/// Why this machine cannot be the server it is to be. Each names the way out.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error(
        "--data-dir {}: this machine is already a server of its own cluster, which --join would destroy; start it without --join or, if that cluster was restored elsewhere or has removed this server, run `pintle member rejoin`. To join another cluster, first run `pintle reset`, which deletes this machine's state and volumes", .0.display()
    )]
    OwnCluster(PathBuf),
    #[error(
        "this machine is already a server of the cluster at {0}, and the token is for a different cluster; first run `pintle node retire` in the current cluster and `pintle reset` here, which deletes its volumes"
    )]
    OtherCluster(String),
    #[error("--join {0}: this machine was not a server of that cluster; nothing was changed")]
    NotFormer(String),
    #[error(
        "--join {0}: requires --token; `pintle token create --role server` on that server prints it"
    )]
    NoToken(String),
    #[error(
        "--token: requires --join HOST:PORT; `pintle token create --role server` on a server prints both"
    )]
    NoServer,
    #[error("--token")]
    Token(#[source] TokenFormatError),
    #[error("--raft-port {port}: failed to listen on {address}")]
    RaftPort {
        port: u16,
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error("the cluster refused this server: {0}")]
    Refused(String),
    #[error(
        "the server at {0} did not respond within {RESPONSE_TIMEOUT:?}; see its log, then retry"
    )]
    Slow(String),
    #[error("failed to save the join response")]
    Keep(#[from] JoinedError),
}

/// What the data directory says of an earlier join, refused where it is not what is asked for.
pub(crate) fn present(
    data_dir: &Path,
    server: Option<&str>,
    token: Option<&JoinToken>,
) -> Result<Option<Joined>, JoinError> {
    let joined = Joined::load(data_dir)?;
    // One that was made of a snapshot joined nobody.
    let joined_at = joined.as_ref().and_then(|joined| joined.joined_at.as_ref());
    match (joined_at, server, token) {
        (None, Some(_), _) if Joined::is_server(data_dir) => {
            Err(JoinError::OwnCluster(data_dir.to_owned()))
        }
        (Some(joined_at), _, Some(token)) if ca_hash(data_dir) != Some(token.ca_hash) => {
            Err(JoinError::OtherCluster(joined_at.clone()))
        }
        (None, Some(server), None) => Err(JoinError::NoToken(server.to_owned())),
        (None, None, Some(_)) => Err(JoinError::NoServer),
        _ => Ok(joined),
    }
}

/// Reads `--token`.
pub(crate) fn token(text: Option<&str>) -> Result<Option<JoinToken>, JoinError> {
    text.map(str::parse).transpose().map_err(JoinError::Token)
}

/// What a machine was before it asks for a membership.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The cluster compares its settings with those of the servers.
    New,
    /// Its promotion has compared them, or was forced.
    Worker,
    /// It must have been in that cluster. Its config file is not read, so only `pintle status` can compare its settings.
    FormerServer,
}

/// Asks the cluster for a new membership.
pub(crate) async fn request(
    server: &str,
    token: &JoinToken,
    config: &ControlPlaneConfig,
    node_ip: IpAddr,
    origin: Origin,
) -> Result<JoinServerResponse> {
    let own = SocketAddr::new(config.bind, config.raft_port);
    // Found out before anybody waits for a server that cannot be reached.
    TcpListener::bind(own)
        .map(drop)
        .map_err(|source| JoinError::RaftPort {
            port: config.raft_port,
            address: own,
            source,
        })?;
    config.check_secrets_key_file()?;
    let (channel, ca_pem) = connect(server, token).await?;
    let key = node_key_hash(config, ca_pem);
    if origin == Origin::FormerServer
        && key.is_none()
        && ca_hash(&config.data_dir) != Some(token.ca_hash)
    {
        return Err(JoinError::NotFormer(server.to_owned()).into());
    }
    let request = JoinServerRequest {
        token: token.credential(),
        node_name: config.node_name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        raft_address: SocketAddr::new(config.raft_address(), config.raft_port).to_string(),
        api_port: config.port.into(),
        node_key_hash: key.into_iter().flatten().collect(),
        node_ip: node_ip.to_string(),
        settings: guards::offered(config),
        force: origin != Origin::New,
    };
    let call = || async {
        ServerJoinClient::new(channel.clone())
            .join_server(request.clone())
            .await
    };
    let answer = pintle_progress::timeout(RESPONSE_TIMEOUT, through_elections(call))
        .await
        .map_err(|_stalled| JoinError::Slow(server.to_owned()))?
        .map_err(|status| JoinError::Refused(status.message().to_owned()))?
        .into_inner();
    for effect in &answer.warnings {
        crate::notify::warn_of_join(effect);
    }
    Ok(answer)
}

/// Joins, and keeps what the server needs from then on if `accept` takes the cluster as it is.
pub(crate) async fn join<T>(
    server: &str,
    token: &JoinToken,
    config: &ControlPlaneConfig,
    node_ip: IpAddr,
    origin: Origin,
    accept: impl FnOnce(Joined) -> Result<T>,
) -> Result<T> {
    let answer = request(server, token, config, node_ip, origin).await?;
    let joined = Joined::of(server, &answer).map_err(JoinError::Keep)?;
    let member = joined.member_id;
    let accepted = accept(joined.clone()).with_context(|| {
        format!(
            "this machine has not joined; run `pintle member remove {member}` on a server to \
             remove its membership"
        )
    })?;
    joined
        .keep(&answer, &config.data_dir)
        .map_err(JoinError::Keep)?;
    tracing::info!(server, member, "joined the cluster as a server");
    Ok(accepted)
}

fn ca_hash(data_dir: &Path) -> Option<[u8; 32]> {
    let pem = pintle_util::text::read(&data_dir.join("control-plane/pki/ca.pem")).ok()?;
    pin::key_hash(&pin::certificate(&pem)?)
}

/// The key of this node's certificate, if the cluster of `ca_pem` issued one.
fn node_key_hash(config: &ControlPlaneConfig, ca_pem: String) -> Option<[u8; 32]> {
    let directory = config.data_dir.join("agent/identity");
    let store = IdentityStore::new(directory, config.node_name.clone(), ca_pem);
    let (identity, _validity) = store.load().ok()??;
    pin::key_hash(&pin::certificate(&identity.certificate_pem)?)
}
