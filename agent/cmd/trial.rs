//! The first start after a promotion. Until its control plane is built, the member is a learner, and a failure makes the
//! machine a worker again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use pintle_control_plane::{ControlPlane, ControlPlaneConfig};
use pintle_progress::Stalled;
use pintle_upgrade::staged::restart::RESTART_REQUESTED;

use crate::config::InstanceRecord;
use crate::flags::Instance;
use crate::node::RunDir;
use crate::role;

/// How long the new member may receive nothing from the leader. The node should be back within its grace period.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before another start, if the member could not leave either.
const RETRY: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(200);

/// Gives up a `build` on trial that makes no progress or cannot store the state. Its success ends the trial.
pub(crate) async fn watch(
    config: ControlPlaneConfig,
    build: impl Future<Output = Result<ControlPlane>>,
) -> Result<ControlPlane> {
    if !role::is_on_trial(&config.data_dir)? {
        return build.await;
    }
    let startup = &config.startup;
    let progress = || startup.store().map(|store| store.progress());
    // Heartbeats count as progress even when the member can store nothing.
    let storage_fault = async {
        loop {
            match startup.store().and_then(|store| store.storage_fault()) {
                Some(fault) => return fault,
                None => tokio::time::sleep(POLL).await,
            }
        }
    };
    let built = tokio::select! {
        built = build => Ok(built?),
        fault = storage_fault => Err(fault),
        _ = Stalled::when_constant(STALL_TIMEOUT, progress) => {
            let details = startup.status().into_iter().skip(1).map(|check| check.detail);
            let own: String = details.flat_map(|detail| ["; it saw: ".to_owned(), detail]).collect();
            Err(format!("the leader sent nothing to its Raft port {} for {STALL_TIMEOUT:?}{own}", config.raft_port))
        }
    };
    let built = match built {
        Ok(built) => built,
        Err(cause) => {
            startup.close().await;
            bail!(cause);
        }
    };
    role::end_trial(&config.data_dir, None)?;
    Ok(built)
}

/// After a server has ended with `error`: if it was on trial, removes its member and has the process start again.
pub(crate) async fn undo(instance: &Instance, error: &anyhow::Error) -> Result<()> {
    let data_dir = &instance.data_dir;
    if !role::is_on_trial(data_dir)? {
        return Ok(());
    }
    // The error may be that another process is this node.
    let Some(_run_dir) = RunDir::take_if_free(&instance.run_dir, RETRY).await? else {
        return Ok(());
    };
    let settings = InstanceRecord::load(instance)?.context("failed to find instance.json")?;
    let cause = format!("{error:#}");
    tracing::warn!(
        cause,
        "failed to start as a server; returning to the role of a worker"
    );
    role::end_trial(data_dir, Some(cause))?;
    if let Err(error) = role::demote(data_dir, &settings, true).await {
        let error = format!("{error:#}");
        tracing::warn!(
            error,
            "failed to leave the store's membership; starting as a server again"
        );
        tokio::time::sleep(RETRY).await;
    }
    RESTART_REQUESTED.store(true, Ordering::SeqCst);
    Ok(())
}
