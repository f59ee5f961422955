//! `pintle agent`: this machine as a node of a cluster that runs elsewhere.
//!
//! The first start joins: the token pins the cluster's CA, the key is made here, the cluster
//! signs it. What a node needs from then on is written only after the cluster said yes; a
//! refused join leaves nothing behind. Later starts read it and need neither token nor server.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use pintle_agent::node::last_ip;
use pintle_agent::session::identity::IdentityStore;
use pintle_agent::session::join::{JoinConfig, join};
use pintle_agent::session::membership::Membership;
use pintle_agent::session::pin;
use pintle_agent::{Agent, AgentConfig};
use pintle_control_plane::joined::Joined;
use pintle_proto::token::{JoinToken, TokenFormatError};

use crate::config::flags::Agent as Args;
use crate::config::stored::Stored;
use crate::config::{ConfigFile, Settings, check};
use crate::flags::Instance;
use crate::node::{self, RunDir};
use crate::{addresses, clock, identity, notify, ranges};

/// Why this machine cannot be the node it is to be. Each names the way out.
#[derive(Debug, thiserror::Error)]
enum AgentError {
    #[error(
        "--data-dir {}: this machine is already a server of its own cluster; start it with `pintle up`, or make it a worker of that cluster with `pintle node demote`. To join another, first run `pintle reset`, which deletes this machine's state and volumes", .0.display()
    )]
    IsServer(PathBuf),
    #[error(
        "this machine has not joined a cluster: pass --join HOST:PORT and --token TOKEN; `pintle token create` on a server prints both"
    )]
    NotJoined,
    #[error("--join {0}: requires --token; `pintle token create` on a server prints it")]
    NoToken(String),
    #[error("--token: requires --join HOST:PORT; `pintle token create` on a server prints both")]
    NoServer,
    #[error("--token")]
    Token(#[source] TokenFormatError),
    #[error(
        "this machine is already a node of the cluster at {0}, and the token is for a different cluster; run `pintle reset` first to leave, which deletes its volumes"
    )]
    OtherCluster(String),
    #[error(
        "this machine joined its cluster as node {joined:?}; start it with that name, or to rename it to {given:?}, run `pintle reset`, which deletes its volumes, and join again"
    )]
    OtherName { joined: String, given: String },
}

/// Runs until a signal or `pintle down`.
pub(crate) async fn run(instance: Instance, args: Args, ready: notify::Ready) -> Result<()> {
    let started_at = SystemTime::now();
    let mut file = ConfigFile::of_worker(&instance, args.config.as_deref())?;
    let stored = Stored::load(&instance)?;
    stored.fill_agent(&mut file, args.reconfigure);
    let token = args
        .token
        .as_deref()
        .map(str::parse::<JoinToken>)
        .transpose()
        .map_err(AgentError::Token)?;
    let given = check::before_join(&instance, &args, &stored)?;
    let host = given.check_host()?;
    addresses::check_node_ip(&given, &stored)?;
    let data_dir = std::path::absolute(&instance.data_dir)?;
    if Joined::is_server(&data_dir) {
        return Err(AgentError::IsServer(data_dir).into());
    }
    let run_dir = RunDir::take(&std::path::absolute(&instance.run_dir)?).await?;
    run_dir.sign(&data_dir);
    clock::note_start(&data_dir);
    addresses::wait(&given, &stored, ready).await;
    let agent_dir = data_dir.join("agent");
    if token.is_some() {
        // A node whose certificate has expired joins again with its old maps still in force.
        let pins = node::bpffs_dir(&std::path::absolute(&instance.run_dir)?);
        pintle_datapath::service::release_endpoints(&pins, args.join.as_slice()).await;
    }
    let membership = match Box::pin(member(&args, &file, token, &agent_dir)).await {
        Ok(membership) => membership,
        Err(error) => {
            run_dir.undo();
            return Err(error);
        }
    };
    if args.token.is_some() {
        identity::record(&instance);
    }
    let settings = Settings::of_member(&instance, &args, &file, &membership)?;
    let config = agent_config(&settings, &membership, host.cgroup_root)?;
    let address = config.node_address().known();
    if let Err(error) = ranges::check(&settings, address, is_new(&config)) {
        run_dir.undo();
        return Err(error.into());
    }
    pintle_view::formats::check(&agent_dir, &settings.run_dir)?;
    settings.save()?;
    identity::record_start(&instance);
    if args.reconfigure {
        last_ip::forget(&agent_dir).context("failed to drop the stored node IP")?;
    }
    let agent = Agent::build(config, None).await?;
    let warnings = crate::check::warnings;
    node::serve(settings, None, agent, started_at, ready, warnings).await
}

/// Whether this machine has not been at work in its cluster yet. Neither the membership says so, which is there
/// before the first start is refused, nor the settings, which an interrupted `pintle reset` leaves.
fn is_new(config: &AgentConfig) -> bool {
    !config.pods_dir().exists()
}

/// The membership of an earlier join, or of one now.
async fn member(
    args: &Args,
    file: &ConfigFile,
    token: Option<JoinToken>,
    agent_dir: &Path,
) -> Result<Membership> {
    let present = Membership::load(agent_dir)?;
    let given_name = file.given_node_name(args.node_name.as_deref());
    if let Some(membership) = &present {
        if let Some(token) = &token
            && ca_hash(&membership.ca_pem) != Some(token.ca_hash)
        {
            return Err(AgentError::OtherCluster(membership.joined_at.clone()).into());
        }
        if let Some(given) = given_name.filter(|given| *given != membership.node_name) {
            return Err(AgentError::OtherName {
                joined: membership.node_name.clone(),
                given: given.to_owned(),
            }
            .into());
        }
    }
    match (present, args.join.clone(), token) {
        (Some(membership), Some(server), Some(token)) if !has_identity(agent_dir, &membership)? => {
            let name = membership.node_name;
            enrol(server, token, name, agent_dir).await
        }
        (Some(mut membership), Some(server), _) if !membership.addresses().contains(&server) => {
            // The cluster is at another address than before. Whoever is there has to show its CA.
            membership.joined_at = server;
            membership.save(agent_dir)?;
            Ok(membership)
        }
        (Some(membership), ..) => Ok(membership),
        (None, Some(server), Some(token)) => {
            let name = file.node_name(args.node_name.as_deref())?;
            enrol(server, token, name, agent_dir).await
        }
        (None, Some(server), None) => Err(AgentError::NoToken(server).into()),
        (None, None, Some(_)) => Err(AgentError::NoServer.into()),
        (None, None, None) => Err(AgentError::NotJoined.into()),
    }
}

async fn enrol(
    server: String,
    token: JoinToken,
    node_name: String,
    agent_dir: &Path,
) -> Result<Membership> {
    let config = JoinConfig {
        server,
        token,
        node_name,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let membership = join(&config, agent_dir, notify::warn_of_join).await?;
    tracing::info!(
        node = membership.node_name,
        server = membership.joined_at,
        "joined the cluster"
    );
    Ok(membership)
}

/// Whether the node has a certificate that is good now.
fn has_identity(agent_dir: &Path, membership: &Membership) -> Result<bool> {
    let store = IdentityStore::new(
        agent_dir.join("identity"),
        membership.node_name.clone(),
        membership.ca_pem.clone(),
    );
    let now = pintle_view::Clock::system().now();
    Ok(store
        .load()?
        .is_some_and(|(_, validity)| validity.holds(now)))
}

fn ca_hash(ca_pem: &str) -> Option<[u8; 32]> {
    pin::key_hash(&pin::certificate(ca_pem)?)
}

fn agent_config(
    settings: &Settings,
    membership: &Membership,
    cgroup_root: PathBuf,
) -> Result<AgentConfig> {
    let cluster_dns = membership
        .cluster_dns
        .parse()
        .with_context(|| format!("invalid cluster DNS address {:?}", membership.cluster_dns))?;
    Ok(AgentConfig {
        servers: membership.addresses(),
        is_member: true,
        ca_pem: membership.ca_pem.clone(),
        cluster_dns,
        towards: server_of(membership),
        ..node::offline_agent_config(settings, cgroup_root)
    })
}

/// Where a server is: the one that the machine joined at, which it reached, or another one where
/// names are not known yet, as early in a boot.
fn server_of(membership: &Membership) -> Option<SocketAddr> {
    std::iter::once(&membership.joined_at)
        .chain(&membership.servers)
        .find_map(|server| server.to_socket_addrs().ok()?.next())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::resolve;

    #[test]
    fn a_machine_is_new_until_it_has_been_at_work() {
        let data_dir = tempfile::tempdir().unwrap();
        let mut settings = resolve(&[]).unwrap();
        settings.record.data_dir = data_dir.path().to_owned();
        // Of a cluster before, where `pintle reset` was interrupted.
        settings.save().unwrap();
        let config = node::offline_agent_config(&settings, PathBuf::new());
        Membership::default().save(&config.agent_dir()).unwrap();
        assert!(is_new(&config), "it has joined, and was refused then");
        std::fs::create_dir(config.pods_dir()).unwrap();
        assert!(!is_new(&config));
    }
}
