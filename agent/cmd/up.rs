//! `pintle up`: settings → checks → control plane → agent → ready → signal → drained.
//!
//! Nothing on the host changes before every check has passed. The control plane is built
//! first because the agent joins it as any node would: with a token, over its port.

use std::net::IpAddr;
use std::pin::pin;
use std::time::SystemTime;

use anyhow::{Result, bail};
use nix::ifaddrs::getifaddrs;
use pintle_agent::node::NodeAddress;
use pintle_agent::session::membership::Membership;
use pintle_agent::{Agent, AgentConfig};
use pintle_control_plane::joined::Joined;
use pintle_control_plane::{ControlPlane, ControlPlaneConfig, snapshot};
use pintle_datapath::service::release_endpoints;
use pintle_proto::token::JoinToken;

use crate::config::flags::Up;
use crate::config::{self, Settings};
use crate::flags::Instance;
use crate::node::{self, RunDir};
use crate::{join_server, notify, ranges};

/// Runs until a signal or `pintle down`.
pub(crate) async fn run(instance: Instance, up: Up, ready: notify::Ready) -> Result<()> {
    let started_at = SystemTime::now();
    config::check_join(&up, up.datastore.is_some())?;
    let token = join_server::token(up.token.as_deref())?;
    let data_dir = std::path::absolute(&instance.data_dir)?;
    let joined = join_server::present(&data_dir, up.join.as_deref(), token.as_ref())?;
    let mut settings = Settings::resolve(&instance, &up, joined)?;
    let host = pintle_agent::preflight::check(settings.cgroup_parent.as_deref())?;
    node::check_node_ip(settings.node_ip)?;
    if let Some(membership) = Membership::load(&settings.data_dir.join("agent"))? {
        bail!(
            "--data-dir {}: this machine is a node of the cluster at {}; start it with `pintle agent`, or leave the cluster with `pintle reset`",
            settings.data_dir.display(),
            membership.joined_at
        );
    }
    let run_dir = RunDir::take(&settings.run_dir).await?;
    run_dir.sign(&settings.data_dir);
    // Never as the member of before on a data directory that was emptied since.
    if Joined::load(&data_dir)? != settings.joined {
        run_dir.undo();
        bail!(
            "--data-dir {}: modified by another command while waiting for the lock; try again",
            data_dir.display()
        );
    }
    if let (None, Some(server), Some(token)) = (&settings.joined, &up.join, &token) {
        let accept = |joined| -> Result<Settings> {
            let settings = Settings::resolve(&instance, &up, Some(joined))?;
            ranges::check(&settings, address(&settings), true)?;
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
    let is_new = is_new(&instance, &settings);
    if let Err(error) = ranges::check(&settings, address(&settings), is_new) {
        run_dir.undo();
        return Err(error.into());
    }
    node::directory("data-dir", &settings.data_dir)?;
    // Before the store or the settings of a newer release are written to.
    pintle_view::formats::check(&settings.data_dir.join("agent"), &settings.run_dir)?;

    let control_plane = Box::pin(build_control_plane(&settings)).await?;
    settings.save()?;
    let agent = Agent::build(agent_config(&settings, &control_plane, host.cgroup_root)).await?;
    node::serve(settings, Some(control_plane), agent, started_at, ready).await
}

/// The pinned maps of the last run may capture the addresses of the external etcd or of Raft members, and the agent
/// that would correct them starts only after the store has a quorum.
async fn build_control_plane(settings: &Settings) -> Result<ControlPlane> {
    let (config, pins) = (
        control_plane_config(settings),
        node::bpffs_dir(&settings.run_dir),
    );
    let mut members = config.raft_members.subscribe();
    release_endpoints(&pins, &config.endpoints()).await;
    let mut build = pin!(ControlPlane::build(config.clone()));
    tokio::select! {
        built = &mut build => return Ok(built?),
        _ = members.changed() => {}
    }
    release_endpoints(&pins, &config.endpoints()).await;
    Ok(build.await?)
}

/// The address that this machine has to its cluster.
fn address(settings: &Settings) -> IpAddr {
    NodeAddress::of(settings.node_ip, None).known()
}

/// Whether a cluster begins here, or this machine has just joined one. The ranges of one that was made of a snapshot
/// cannot be others.
fn is_new(instance: &Instance, settings: &Settings) -> bool {
    let joined = settings.joined.as_ref();
    let is_restored = joined.is_some_and(|joined| joined.joined_at.is_none());
    // An interrupted `pintle reset` leaves the settings of a cluster that is gone.
    let is_known = Settings::are_known(instance) && Joined::is_server(&instance.data_dir);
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
    let joined = join_server::join(server, token, &config, accept).await;
    if is_new && joined.is_err() {
        // Only when it is empty: never what somebody put there meanwhile.
        if let Err(error) = std::fs::remove_dir(&settings.data_dir) {
            tracing::debug!(%error, "failed to remove the data directory");
        }
    }
    joined
}

/// With `--bind 0.0.0.0` the certificate is valid for every address of this machine, and the
/// others are told the node's.
fn control_plane_config(settings: &Settings) -> ControlPlaneConfig {
    let mut config = settings.control_plane();
    if !settings.bind.is_unspecified() {
        return config;
    }
    let is_of_cluster = |address: IpAddr| {
        let mut balanced = config.load_balancer_ranges.iter();
        config.pod_cidr.contains(address)
            || config.service_cidr.contains(address)
            || balanced.any(|range| range.contains(&address))
    };
    let own = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())))
    });
    let own: Vec<String> = own
        // What the data path adds while pods run is no reason for another certificate.
        .filter(|address| !is_of_cluster(*address))
        .map(|address| address.to_string())
        .collect();
    config.more_names.extend(own);
    config.advertise = config.advertise.or(settings.node_ip).or_else(|| {
        let address = NodeAddress::of_default_route().known();
        Some(address).filter(|address| !address.is_loopback())
    });
    config
}

/// What the agent is told.
fn agent_config(
    settings: &Settings,
    control_plane: &ControlPlane,
    cgroup_root: std::path::PathBuf,
) -> AgentConfig {
    AgentConfig {
        servers: vec![control_plane.address().to_string()],
        server_endpoints: control_plane.endpoints(),
        ca_pem: control_plane.ca_pem().to_owned(),
        bootstrap_token: Some(control_plane.own_join_token()),
        ..node::offline_agent_config(settings, cgroup_root)
    }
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
            settings.joined = Some(Joined {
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
        settings.data_dir = data_dir.path().to_owned();
        settings.save().unwrap();
        assert!(is_new(&instance, &settings), "only its settings are left");
        std::fs::create_dir_all(data_dir.path().join("control-plane/pki")).unwrap();
        assert!(!is_new(&instance, &settings));
    }
}
