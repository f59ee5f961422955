//! `pintle up`: settings → checks → control plane → agent → ready → signal → drained.
//!
//! Nothing on the host changes before every check has passed. The control plane is built
//! first because the agent joins it as any node would: with a token, over its port. At a restart
//! the agent does not wait for a control plane that lacks its quorum. After a reboot, the BPF verifier runs beside both.

use std::net::SocketAddr;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use pintle_agent::node::last_ip;
use pintle_agent::session::membership::Membership;
use pintle_agent::{Agent, AgentConfig};
use pintle_control_plane::joined::Joined;
use pintle_control_plane::{ControlPlane, ControlPlaneConfig, snapshot};
use pintle_proto::token::JoinToken;

use crate::config::flags::Up;
use crate::config::stored::Stored;
use crate::config::{self, InstanceRecord, Settings};
use crate::flags::Instance;
use crate::node::{self, RunDir};
use crate::server::{self, Launch, address, control_plane_config};
use crate::{addresses, check, clock, identity, join_server, notify, ranges, trial};

/// Runs until a signal or `pintle down`.
pub(crate) async fn run(instance: Instance, up: Up, ready: notify::Ready) -> Result<()> {
    let started_at = SystemTime::now();
    config::check_join(&up, up.datastore.is_some())?;
    let token = join_server::token(up.token.as_deref())?;
    let data_dir = std::path::absolute(&instance.data_dir)?;
    let joined = join_server::present(&data_dir, up.join.as_deref(), token.as_ref())?;
    let stored = Stored::load(&instance)?;
    let mut settings = Settings::resolve(&instance, &up, joined, &stored)?;
    let host = settings.check_host()?;
    addresses::check_node_ip(&settings, &stored)?;
    if let Some(membership) = Membership::load(&settings.data_dir.join("agent"))? {
        bail!(
            "--data-dir {}: this machine is a node of the cluster at {}; start it with `pintle agent`. To make it a server, run `pintle node promote` on one, or leave the cluster with `pintle reset`, which deletes its volumes",
            settings.data_dir.display(),
            membership.joined_at
        );
    }
    // A new cluster has no Node by which admission could judge the address.
    let in_file = settings
        .server
        .cluster
        .as_ref()
        .and_then(|it| it.api_address);
    if let (Some(address), None, None) = (up.api_address.or(in_file), stored.server(), &up.join) {
        config::bind::neighbour_of(address)?;
    }
    let run_dir = RunDir::take(&settings.run_dir).await?;
    run_dir.sign(&settings.data_dir);
    clock::note_start(&data_dir);
    // Before the store or the settings of a newer release are written to.
    pintle_view::formats::check(&settings.data_dir.join("agent"), &settings.run_dir)?;
    addresses::wait(&settings, &stored, ready).await;
    let last = stored.server().filter(|_| !up.reconfigure);
    let last = last.and_then(|it| it.detected_address);
    let detected = addresses::detect(&settings, last, up.join.as_deref(), ready).await;
    settings.record.detected_address = detected;
    // Never as the member of before on a data directory that was emptied since.
    if Joined::load(&data_dir)? != settings.server.joined {
        run_dir.undo();
        bail!(
            "--data-dir {}: modified by another command while waiting for the lock; try again",
            data_dir.display()
        );
    }
    if let (None, Some(server), Some(token)) = (&settings.server.joined, &up.join, &token) {
        let accept = |joined| -> Result<Settings> {
            let mut settings = Settings::resolve(&instance, &up, Some(joined), &stored)?;
            settings.record.detected_address = detected;
            ranges::check(&settings, address(&settings), true)?;
            // The cluster knows this name and address from now on.
            settings.save()?;
            Ok(settings)
        };
        match Box::pin(join(&settings, server, token, accept)).await {
            Ok(joined) => settings = joined,
            Err(error) => {
                run_dir.undo();
                return Err(error);
            }
        }
    }
    if let Err(error) = snapshot::check_restored(&settings.data_dir) {
        run_dir.undo();
        return Err(error.into());
    }
    if stored.server().is_some()
        && settings.server.datastore.is_none()
        && !Joined::is_server(&data_dir)
    {
        run_dir.undo();
        bail!(
            "--data-dir {}: this machine is a server, but control-plane/ is missing or empty; mount its disk, run `pintle snapshot restore`, or rejoin with --join and --token. Only `pintle reset`, which deletes its volumes, allows a new cluster here",
            data_dir.display()
        );
    }
    let is_new = is_new(&instance, &settings);
    if let Err(error) = ranges::check(&settings, address(&settings), is_new) {
        run_dir.undo();
        return Err(error.into());
    }
    let preload = Agent::preload(&node::offline_agent_config(
        &settings,
        host.cgroup_root.clone(),
    ));
    node::directory("data-dir", &settings.data_dir)?;

    // A server that has just joined may wait long for its control plane.
    if settings.server.joined.is_some() {
        identity::record(&instance);
    }

    let mut config = control_plane_config(&settings);
    config.startup.previous_port = stored.server().map(|last| last.port);
    config.startup.previous_endpoint = stored.server().and_then(|last| moved_from(last, &config));
    config.startup.reconfigures = up.reconfigure;
    let is_restart = stored
        .server()
        .is_some_and(|last| is_same_node(last, &settings));
    let pins = node::bpffs_dir(&settings.run_dir);
    let build = trial::watch(
        config.clone(),
        Box::pin(server::build(config.clone(), pins)),
    );
    let launch = Box::pin(Launch::start(config.startup.clone(), build, is_restart)).await?;
    if let Some(from) = config.startup.previous_endpoint {
        ready.warn(&steps_after_move(from, &config));
    }
    settings.save()?;
    identity::record_start(&instance);
    if up.reconfigure {
        last_ip::forget(&data_dir.join("agent")).context("failed to drop the stored node IP")?;
    }
    let agent = Agent::build(agent_config(&settings, &config, host.cgroup_root)?, preload).await?;
    node::serve(
        settings,
        Some(launch),
        agent,
        started_at,
        ready,
        check::warnings,
    )
    .await
}

/// Otherwise the node may not start before the cluster has accepted the settings.
fn is_same_node(last: &InstanceRecord, now: &InstanceRecord) -> bool {
    (last.pod_cidr, last.service_cidr) == (now.pod_cidr, now.service_cidr)
        && (&last.node_name, &last.cluster_domain) == (&now.node_name, &now.cluster_domain)
}

/// The API's previous address, if other machines could reach it and it has changed.
fn moved_from(last: &InstanceRecord, config: &ControlPlaneConfig) -> Option<SocketAddr> {
    let from = server::stored_control_plane_config(last).public_endpoint(last.port);
    let is_local = from.ip().is_loopback() || last.pod_cidr.contains(from.ip());
    (from != config.public_endpoint(config.port) && !is_local).then_some(from)
}

/// What is left to the operator then.
fn steps_after_move(from: SocketAddr, config: &ControlPlaneConfig) -> String {
    let to = config.public_endpoint(config.port);
    let steps = if config.is_loopback_only() {
        "no other machine can reach it".to_owned()
    } else {
        format!(
            "update copied kubeconfigs and, if this is the only server, restart each agent with `pintle agent --join {to}`"
        )
    };
    format!("the API has moved from {from} to {to}: {steps}")
}

/// Whether a cluster begins here, or this machine has just joined one. The ranges of one that was made of a snapshot
/// cannot be others.
fn is_new(instance: &Instance, settings: &Settings) -> bool {
    let joined = settings.server.joined.as_ref();
    let is_restored = joined.is_some_and(|joined| joined.joined_at.is_none());
    // An interrupted `pintle reset` leaves the settings of a cluster that is gone.
    let is_known = InstanceRecord::exists(instance) && Joined::is_server(&instance.data_dir);
    !is_restored && !is_known
}

/// Joins a cluster as another server; a refusal, by that or by `accept`, leaves no data directory that was not there.
async fn join(
    settings: &Settings,
    server: &str,
    token: &JoinToken,
    accept: impl FnOnce(Joined) -> Result<Settings>,
) -> Result<Settings> {
    let is_new = !settings.data_dir.exists();
    node::directory("data-dir", &settings.data_dir)?;
    let config = control_plane_config(settings);
    let joined = join_server::join(
        server,
        token,
        &config,
        address(settings),
        join_server::Origin::New,
        accept,
    )
    .await;
    if is_new && joined.is_err() {
        // Only when it is empty: never what somebody put there meanwhile.
        if let Err(error) = std::fs::remove_dir(&settings.data_dir) {
            tracing::debug!(%error, "failed to remove the data directory");
        }
    }
    joined
}

/// What the agent is told.
fn agent_config(
    settings: &Settings,
    config: &ControlPlaneConfig,
    cgroup_root: std::path::PathBuf,
) -> Result<AgentConfig> {
    Ok(AgentConfig {
        servers: vec![config.local_endpoint(config.port).to_string()],
        server_endpoints: config.endpoints(),
        api_backend: config.startup.api_backend.subscribe(),
        reachability: config.startup.reachability.clone(),
        ca_pem: ControlPlane::stored_ca(config)?.context("failed to find the cluster's CA")?,
        bootstrap_token: Some(config.startup.own_token().to_owned()),
        ..node::offline_agent_config(settings, cgroup_root)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::resolve;

    #[test]
    fn a_cluster_that_was_restored_is_not_new() {
        let data_dir = tempfile::tempdir().unwrap();
        let instance = Instance {
            data_dir: data_dir.path().to_owned(),
            run_dir: data_dir.path().to_owned(),
        };
        let mut settings = resolve(&[]).unwrap();
        assert!(is_new(&instance, &settings), "it begins here");
        for (joined_at, wanted) in [(Some("192.0.2.1:6443".to_owned()), true), (None, false)] {
            settings.server.joined = Some(Joined {
                joined_at,
                cluster_id: "c".to_owned(),
                member_id: 1,
                cluster_domain: settings.cluster_domain.clone(),
                service_cidr: settings.service_cidr,
                pod_cidr: settings.pod_cidr,
            });
            assert_eq!(is_new(&instance, &settings), wanted);
        }
    }

    #[test]
    fn a_cluster_after_an_interrupted_reset_is_new() {
        let data_dir = tempfile::tempdir().unwrap();
        let instance = Instance {
            data_dir: data_dir.path().to_owned(),
            run_dir: data_dir.path().to_owned(),
        };
        let mut settings = resolve(&[]).unwrap();
        settings.record.data_dir = data_dir.path().to_owned();
        settings.save().unwrap();
        assert!(is_new(&instance, &settings), "only its settings are left");
        std::fs::create_dir_all(data_dir.path().join("control-plane/pki")).unwrap();
        assert!(!is_new(&instance, &settings));
    }
}
