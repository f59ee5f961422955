//! `pintle volume move`: asks the running server for a move, and follows it. The leader does the work.

use std::io::{Write, stdout};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use pintle_proto::admin::move_volume_request::Action;
use pintle_proto::admin::{MoveVolumeRequest, MoveVolumeResponse};
use pintle_util::terminal;

use crate::admin;
use crate::flags::Instance;

const POLL: Duration = Duration::from_millis(200);
/// How long the command follows a move through a restart of its server or a lost quorum.
const SERVER_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Move a built-in volume and its pods to another node
    ///
    /// Copies the files while the pods run, evicts the pods, copies the rest, verifies it and
    /// switches. Other built-in volumes of the same pods move too. The old node keeps its copy until
    /// the volume's data is deleted, but never uses it again. Run it on a server. The move continues if
    /// the command is interrupted; repeat the command to follow it.
    #[command(after_help = "Examples:\n  \
        pintle volume move data-db-0 -n shop --to node2\n  \
        pintle volume move pv/pvc-0b1c --dry-run\n  \
        pintle volume move data-db-0 -n shop --cancel")]
    Move(MoveArgs),
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct MoveArgs {
    /// A claim as NAME or pvc/NAME, or a PersistentVolume as pv/NAME
    volume: String,
    /// Namespace of the claim
    #[arg(long, short, default_value = "default", value_parser = NonEmptyStringValueParser::new())]
    namespace: String,
    /// The new node [default: the fitting one with the most unreserved space]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Check and show the move, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Also delete pods that no controller replaces, and accept idle workloads that cannot start there
    #[arg(long)]
    force: bool,
    /// Delete the pods even if a PodDisruptionBudget forbids their eviction
    #[arg(long)]
    disable_eviction: bool,
    /// End a move that has not switched yet; the volume stays on its node
    #[arg(long, conflicts_with_all = ["to", "dry_run", "force", "disable_eviction"])]
    cancel: bool,
    /// Copy nothing, and use the data that the new node has, as after a restore of the cluster
    #[arg(long, requires = "to", conflicts_with = "cancel")]
    adopt: bool,
}

pub(crate) async fn run(instance: &Instance, command: VolumeCommand) -> Result<()> {
    let VolumeCommand::Move(args) = command;
    let (namespace, name) = match args.volume.split_once('/').unwrap_or(("pvc", &args.volume)) {
        ("pvc" | "persistentvolumeclaim", name) if !name.is_empty() => (args.namespace, name),
        ("pv" | "persistentvolume", name) if !name.is_empty() => (String::new(), name),
        _ => bail!(
            "invalid volume {:?}: expected CLAIM, pvc/CLAIM or pv/NAME; a claim's namespace follows -n",
            args.volume
        ),
    };
    let action = match (args.cancel, args.adopt) {
        (true, _) => Action::Cancel,
        (_, true) => Action::Adopt,
        _ => Action::Start,
    };
    let request = MoveVolumeRequest {
        action: action.into(),
        namespace,
        name: name.to_owned(),
        to: args.to.unwrap_or_default(),
        dry_run: args.dry_run,
        force: args.force,
        disable_eviction: args.disable_eviction,
        retired_volumes: Vec::new(),
    };
    execute(instance, request, Duration::MAX).await
}

/// Moves a PersistentVolume with the others of its pods, or follows the move that it is in. Fails once the move has
/// waited for one thing for `timeout`.
pub(crate) async fn move_volume(
    instance: &Instance,
    name: &str,
    to: Option<&str>,
    force: bool,
    timeout: Duration,
) -> Result<()> {
    execute(instance, start(name, to, force), timeout).await
}

/// Checks and shows the moves of a retired node's volumes, in this order.
pub(crate) async fn check_moves(
    instance: &Instance,
    volumes: Vec<String>,
    to: Option<&str>,
    force: bool,
) -> Result<()> {
    let Some(first) = volumes.first().map(|name| start(name, to, force)) else {
        return Ok(());
    };
    let request = MoveVolumeRequest {
        dry_run: true,
        retired_volumes: volumes,
        ..first
    };
    let mut client = admin::connect_running(&instance.run_dir).await?;
    let plan = client.move_volume(request).await;
    show(&plan.map_err(admin::refused)?.into_inner().impact);
    Ok(())
}

fn start(name: &str, to: Option<&str>, force: bool) -> MoveVolumeRequest {
    MoveVolumeRequest {
        action: Action::Start.into(),
        name: name.to_owned(),
        to: to.unwrap_or_default().to_owned(),
        force,
        ..MoveVolumeRequest::default()
    }
}

fn show(impact: &[String]) {
    for line in impact {
        eprintln!("  {}", terminal::line(line));
    }
}

async fn execute(instance: &Instance, request: MoveVolumeRequest, timeout: Duration) -> Result<()> {
    let (action, is_dry_run) = (request.action(), request.dry_run);
    let mut client = admin::connect_running(&instance.run_dir).await?;
    let response = client.move_volume(request).await;
    let plan = response.map_err(admin::refused)?.into_inner();
    let MoveVolumeResponse {
        volume,
        node,
        from,
        to,
        ..
    } = &plan;
    let Some(first) = plan.volumes.first() else {
        return Ok(writeln!(
            stdout(),
            "volume {volume} is on node {node}, and is not being moved"
        )?);
    };
    if action != Action::Cancel {
        for volume in &plan.volumes {
            eprintln!("  moves volume {volume} from node {from} to node {to}");
        }
        for pod in &plan.pods {
            eprintln!("  stops pod {pod}");
        }
        show(&plan.impact);
    }
    if is_dry_run {
        return Ok(());
    }
    let mut request = MoveVolumeRequest::default();
    request.name.clone_from(first);
    let (mut shown, mut responded) = (String::new(), Instant::now());
    let mut changed = Instant::now();
    let end = loop {
        tokio::time::sleep(POLL).await;
        let status = match client
            .move_volume(request.clone())
            .await
            .map(tonic::Response::into_inner)
        {
            Ok(state) if state.to != *to => break state,
            Ok(state) => {
                responded = Instant::now();
                state.status
            }
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                return Err(admin::refused(status));
            }
            Err(status) if responded.elapsed() > SERVER_TIMEOUT => {
                return Err(admin::refused(status))
                    .context("failed to follow the move, which continues; repeat the command");
            }
            Err(_) => "waiting for this server".to_owned(),
        };
        if status != shown {
            eprintln!("{}", terminal::line(&status));
            (shown, changed) = (status, Instant::now());
        }
        ensure!(
            changed.elapsed() < timeout,
            "timed out, but the move continues; run the command again, or `pintle volume move pv/{first} --cancel`"
        );
    };
    if action == Action::Cancel {
        return Ok(writeln!(
            stdout(),
            "volume {volume} stays on node {}",
            end.node
        )?);
    }
    ensure!(
        end.node == *to,
        "failed to move volume {volume}, which stays on node {}: {}",
        end.node,
        terminal::line(&end.status)
    );
    for volume in &plan.volumes {
        writeln!(stdout(), "volume {volume} is on node {to}")?;
        if action == Action::Start {
            eprintln!(
                "node {from} keeps the old copy in DATA_DIR/volumes/{volume}/moved until the volume's data is deleted"
            );
        }
    }
    Ok(())
}
