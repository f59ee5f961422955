//! `pintle upgrade`: verifies the files ([`release`]) and drives the machines ([`roll`]) through the local server
//! ([`link`]).

mod link;
mod release;
mod roll;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use clap::{ArgGroup, Args};
use pintle_control_plane::datastore;
use pintle_control_plane::joined::Joined;
use tokio::signal::unix::{SignalKind, signal};

use self::link::{Cluster as _, Link, Transient};
use self::roll::Roll;
use crate::flags::Instance;
use crate::staged::Slot;
use crate::staged::protocol::Phase;
use crate::{admin, duration, table};

/// Upgrade all machines, one at a time, or roll an upgrade back
///
/// Run it on a server. It verifies FILE, copies it to every machine, saves a snapshot, and restarts
/// the servers and then the workers from it. Pods keep running. A machine that is not healthy in
/// time goes back by itself, which stops the upgrade. The installed binaries and the stored formats
/// do not change until --finalize. Repeat an interrupted command to finish it.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("action").required(true).args(["files", "rollback", "finalize", "status"]),
    group = ArgGroup::new("no_files").args(["rollback", "finalize", "status"]),
)]
#[expect(clippy::struct_excessive_bools, reason = "flags")]
pub(crate) struct Upgrade {
    /// The new binary, one for each architecture in the cluster
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The checksum of each FILE, in order [default: from SHA256SUMS beside it]
    #[arg(long, value_name = "HEX", conflicts_with = "no_files")]
    sha256: Vec<String>,
    /// A minisign public key, or its file, that must have signed SHA256SUMS
    #[arg(long, conflicts_with_all = ["no_files", "sha256"])]
    key: Option<String>,
    /// Save no snapshot; required with an external etcd
    #[arg(long, conflicts_with = "no_files")]
    no_snapshot: bool,
    /// Return all machines to their installed binaries
    #[arg(long)]
    rollback: bool,
    /// With --rollback: only this machine, which needs no working cluster or node
    #[arg(long, conflicts_with_all = ["files", "finalize", "status", "skip", "timeout"])]
    local: bool,
    /// Install the new binary on all machines, which rules out a rollback
    #[arg(long)]
    finalize: bool,
    /// Show each machine's version and progress
    #[arg(long, conflicts_with_all = ["skip", "timeout"])]
    status: bool,
    /// Leave out this worker, such as one that is offline (repeatable)
    #[arg(long, value_name = "NODE")]
    skip: Vec<String>,
    /// How long each machine may take to become healthy
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration::parse)]
    timeout: Duration,
}

pub(crate) async fn run(instance: &Instance, args: Upgrade) -> Result<()> {
    if args.local {
        return roll_back_locally(&Slot::of(&instance.data_dir));
    }
    ensure!(
        (Duration::from_secs(10)..=Duration::from_hours(1)).contains(&args.timeout),
        "invalid --timeout: expected 10s to 1h"
    );
    let binaries = release::verify(&args.files, &args.sha256, args.key.as_deref())?;
    drop(admin::connect_running(&instance.run_dir).await?);
    ensure!(
        Joined::is_server(&instance.data_dir),
        "this machine is an agent; run the command on a server of the cluster"
    );
    ensure!(
        binaries.is_empty()
            || args.no_snapshot
            || datastore::address_of(&instance.data_dir)?.is_none(),
        "the cluster state is in an external etcd; run `etcdctl snapshot save`, then pass --no-snapshot"
    );
    let link = Link::new(instance, !args.no_snapshot);
    let roll = Roll {
        cluster: &link,
        skip: &args.skip,
        timeout: args.timeout,
    };
    if args.status {
        return table::print(&Box::pin(roll.status()).await?);
    }
    // The cluster's lock belongs to a server, and this one to a command on it.
    let lock = File::create(instance.run_dir.join("upgrade.lock"))?;
    ensure!(
        lock.try_lock().is_ok(),
        "`pintle upgrade` is already running on this server"
    );
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let interrupted = || Err(anyhow!("interrupted; repeat the command to finish it"));
    let work = Box::pin(async {
        roll.lock(None).await?;
        if args.rollback {
            Box::pin(roll.rollback()).await
        } else if args.finalize {
            Box::pin(roll.finalize()).await
        } else {
            Box::pin(roll.upgrade(&binaries)).await
        }
    });
    let outcome = tokio::select! {
        outcome = work => outcome,
        lost = link.keep_lock() => Err(lost),
        _ = terminate.recv() => interrupted(),
        _ = interrupt.recv() => interrupted(),
    };
    link.unlock().await;
    match outcome {
        Err(error) if args.rollback && error.is::<Transient>() => {
            bail!(
                "{error:#}
`pintle upgrade --rollback --local` rolls back a machine that does not respond"
            )
        }
        outcome => outcome.map(|summary| link.say(&summary)),
    }
}

fn roll_back_locally(slot: &Slot) -> Result<()> {
    ensure!(
        slot.dir.exists(),
        "this machine has no upgrade to roll back"
    );
    if let Ok(Some(record)) = slot.load() {
        ensure!(
            record.phase != Phase::Installed,
            "{record}; see `pintle upgrade --status` on a server"
        );
    }
    slot.clear()?;
    Ok(writeln!(
        std::io::stdout(),
        "this machine goes back to the installed binary; start Pintle if it is stopped, and check `pintle status`"
    )?)
}
