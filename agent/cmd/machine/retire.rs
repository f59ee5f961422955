//! `pintle node retire`. The Node is deleted last, and only once nothing depends on the machine.

use anyhow::{Context, Result, ensure};
use clap::Args;
use pintle_control_plane::joined::Joined;
use pintle_proto::admin::admin_client::AdminClient;
use pintle_proto::admin::machines_client::MachinesClient;
use pintle_proto::admin::plan_request::Change;
use pintle_proto::admin::retire_request::Step;
use pintle_proto::admin::{MachinePlan, RemoveMemberRequest, RetireRequest};
use tonic::Code;

use super::roles::{self, NO_QUORUM};
use super::{Target, channel, failed, plan, say, until_done};
use crate::config::{InstanceRecord, Role};
use crate::consent;
use crate::flags::Instance;
use crate::role::Request;
use crate::volume::{check_moves, move_volume};

#[derive(Debug, Args)]
pub(crate) struct Retire {
    #[command(flatten)]
    target: Target,
    /// Node that receives the volumes [default: one with space where their pods may run]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Skip the confirmation prompt
    #[arg(long, short = 'y')]
    yes: bool,
    /// Accept the pods, workloads and volumes that this destroys or strands, but never a loss of quorum
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(instance: &Instance, own: &InstanceRecord, args: &Retire) -> Result<()> {
    let (target, name) = (&args.target, &args.target.name);
    ensure!(
        args.to.as_ref() != Some(name),
        "invalid --to {name}: expected another node"
    );
    let mut first = plan(instance, Change::Retire(name.clone())).await?;
    if !first.exists && first.member_id == 0 {
        ensure!(first.is_retired, "node {name:?} not found");
        say(&format!("node {name} is already retired"));
        return Ok(());
    }
    if first.is_ready && first.member_id != 0 {
        first.impact.extend(roles::losses(instance, name).await);
    }
    consent::show(&format!("Retiring node {name}"), &first.impact);
    ensure!(!first.loses_quorum, NO_QUORUM);
    ensure!(
        own.node_name != *name,
        "a server cannot retire itself; run the command on another server"
    );
    // First, so that --force is advised only where it helps.
    if first.is_ready {
        let volumes = first.volumes.iter().rev().cloned().collect();
        Box::pin(check_moves(
            instance,
            volumes,
            args.to.as_deref(),
            args.force || first.has_losses,
        ))
        .await?;
    }
    ensure!(
        !first.has_losses || args.force,
        "nothing was changed: {}, or accept that with --force",
        if first.is_ready {
            "resolve what this would destroy or strand"
        } else {
            "the node is not Ready, so its pods and volumes cannot move; start it"
        }
    );
    if target.dry_run {
        return Ok(());
    }
    consent::ask(
        &format!("`pintle node retire` takes node {name} out of the cluster"),
        args.yes,
    )?;
    perform(instance, args, Step::Cordon).await?;
    let cancel = if first.volumes.is_empty() {
        ""
    } else {
        ", and end a move that has begun with `pintle volume move pv/VOLUME --cancel`"
    };
    say(&format!(
        "cordoned node {name}; to give up, run `kubectl uncordon {name}`{cancel}"
    ));
    if first.is_ready {
        if args.force {
            perform(instance, args, Step::EvictUnowned).await?;
        }
        move_volumes(instance, args).await?;
        perform(instance, args, Step::Evict).await?;
        // A volume may have been provisioned meanwhile.
        move_volumes(instance, args).await?;
    }
    let left = replan(instance, target).await?;
    ensure!(
        first.is_ready || !left.is_ready,
        "node {name} has become Ready; run the command again to move its pods and volumes"
    );
    // A server that was removed earlier still has the label, and the cluster's keys.
    let is_removed = left.has_role_label && Joined::stored_member(&instance.data_dir)?.is_some();
    if left.is_ready && (left.member_id != 0 || is_removed) {
        roles::change(instance, target, &Request::Demote, Role::Agent).await?;
        say(&format!("node {name} is no longer a server"));
        roles::ask_for_remains(instance, name).await;
    } else if left.member_id != 0 {
        let request = RemoveMemberRequest {
            id: left.member_id,
            force: false,
        };
        let removed = AdminClient::new(channel(instance).await?)
            .remove_member(request)
            .await;
        removed.map_err(failed)?;
        say(&format!(
            "removed member {}; its disk still has the cluster's private keys, and any backups that only it had",
            left.member_id
        ));
    }
    perform(instance, args, Step::Delete).await?;
    say(&if left.volumes.is_empty() {
        format!("retired node {name}; run `pintle reset` on it")
    } else {
        format!(
            "retired node {name}; keep its disk, which has the data of {}",
            left.volumes.join(", ")
        )
    });
    Ok(())
}

/// The present plan, waiting out an election.
async fn replan(instance: &Instance, target: &Target) -> Result<MachinePlan> {
    let mut found = MachinePlan::default();
    until_done(target.timeout, async || {
        found = plan(instance, Change::Retire(target.name.clone())).await?;
        Ok(Vec::new())
    })
    .await?;
    Ok(found)
}

/// One move takes along the other volumes of the same pods, so the list is read again after each.
async fn move_volumes(instance: &Instance, args: &Retire) -> Result<()> {
    let mut last = String::new();
    while let Some(volume) = replan(instance, &args.target).await?.volumes.pop() {
        ensure!(
            volume != last,
            "volume {volume} is still on the node; run the command again"
        );
        let moved = Box::pin(move_volume(
            instance,
            &volume,
            args.to.as_deref(),
            args.force,
            args.target.timeout,
        ))
        .await;
        moved.with_context(|| format!("failed to move volume {volume}"))?;
        last = volume;
    }
    Ok(())
}

async fn perform(instance: &Instance, args: &Retire, step: Step) -> Result<()> {
    let target = &args.target;
    until_done(target.timeout, async || {
        let request = RetireRequest {
            node: target.name.clone(),
            step: step.into(),
        };
        let response = MachinesClient::new(channel(instance).await?)
            .retire(request)
            .await;
        match response {
            Err(status) if status.code() == Code::Aborted => {
                let pods = status.message();
                ensure!(
                    args.force,
                    "{pods}; change their controllers, or pass --force to delete them with the Node"
                );
                eprintln!("warning: {}", pintle_util::terminal::line(pods));
                Ok(Vec::new())
            }
            response => Ok(response.map_err(failed)?.into_inner().waiting),
        }
    })
    .await
}
