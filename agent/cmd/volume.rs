//! `pintle volume move`: asks the running server for a move, and follows it. The leader does the work.

use std::io::{Write, stdout};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use pintle_kube_types::host_data;
use pintle_kube_types::storage::{DEFAULT_DISK, disk_annotation};
use pintle_proto::admin::move_volume_request::Action;
use pintle_proto::admin::{MoveVolumeRequest, MoveVolumeResponse};
use pintle_rehearsal::Expected;
use pintle_rehearsal::watch::Target;
use pintle_util::terminal;
use pintle_volumes::local::VOLUMES_DIR;

use crate::flags::Instance;
use crate::watch::Watcher;
use crate::{admin, consent, duration};

const WATCH_TIMEOUT: Duration = Duration::from_mins(10);
const POLL: Duration = Duration::from_millis(200);
/// How long the command follows a move through a restart of its server or a lost quorum.
const SERVER_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Move a built-in volume and its pods to another node, or to another disk of its node
    ///
    /// Copies the files while the pods run, evicts the pods, copies the rest, verifies it and
    /// switches. To another node, other built-in volumes of the same pods move too. The old copy is
    /// kept until the volume's data is deleted, but never used again. It then waits for the
    /// workloads, and goes back if one cannot start. Run it on a server. The move continues if the
    /// command is interrupted; to follow it, repeat the command with its node in --to.
    #[command(after_help = "Examples:\n  \
        pintle volume move data-db-0 -n shop --to node2\n  \
        pintle volume move data-db-0 -n shop --disk hdd\n  \
        pintle volume move pv/pvc-0b1c --dry-run\n  \
        pintle volume move data-db-0 -n shop --cancel")]
    Move(MoveArgs),
}

/// What a move or a drain may do against its rehearsal.
#[derive(Debug, Args)]
pub(crate) struct Overrides {
    /// Accept what the plan destroys or strands, but never a loss of quorum or of hostPath data
    #[arg(long)]
    pub(crate) force: bool,
    /// Leave the data at this path of the host behind; a final * matches any rest; repeatable
    #[arg(long, value_name = "hostPath:PATH", value_parser = waiver)]
    pub(crate) waive: Vec<String>,
    /// Delete the pods even if a PodDisruptionBudget forbids their eviction
    #[arg(long)]
    pub(crate) disable_eviction: bool,
}

fn waiver(text: &str) -> Result<String, &'static str> {
    // The plan names a directory without a final slash.
    let waiver = host_data::is_waiver(text).then(|| text.trim_end_matches('/').to_owned());
    waiver.ok_or("expected hostPath:PATH, as the plan names it")
}

impl Overrides {
    fn request(&self, action: Action, name: &str, to: Option<&str>) -> MoveVolumeRequest {
        MoveVolumeRequest {
            action: action.into(),
            name: name.to_owned(),
            to: to.unwrap_or_default().to_owned(),
            force: self.force,
            waived: self.waive.clone(),
            disable_eviction: self.disable_eviction,
            ..MoveVolumeRequest::default()
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// A claim as NAME or pvc/NAME, or a PersistentVolume as pv/NAME
    volume: String,
    /// Namespace of the claim
    #[arg(long, short, default_value = "default", value_parser = NonEmptyStringValueParser::new())]
    namespace: String,
    /// The new node [default: the fitting one with the most unreserved space]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// The new disk: one of the node's volumeDisks, or `default`. Without --to, the volume stays on its node
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), conflicts_with_all = ["cancel", "adopt"])]
    disk: Option<String>,
    /// Check and show the move, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    overrides: Overrides,
    /// How long to wait for one thing [default: 10m for the workloads, and no limit for the move]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    timeout: Option<Duration>,
    /// End a move that has not switched yet; the volume stays on its node
    #[arg(long, conflicts_with_all = ["to", "dry_run", "force", "waive", "disable_eviction"])]
    cancel: bool,
    /// Copy nothing, and use the data that the new node has, as after a restore of the cluster
    #[arg(long, requires = "to", conflicts_with_all = ["cancel", "waive"])]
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
        namespace,
        dry_run: args.dry_run,
        disk: args.disk.unwrap_or_default(),
        ..args.overrides.request(action, name, args.to.as_deref())
    };
    let moved = execute(
        instance,
        request,
        args.timeout.unwrap_or(Duration::MAX),
        true,
    )
    .await?;
    if action != Action::Start || args.dry_run {
        return Ok(());
    }
    let watcher = Watcher {
        instance,
        timeout: args.timeout.unwrap_or(WATCH_TIMEOUT),
        say: |line| eprintln!("{}", terminal::line(line)),
    };
    Box::pin(confirm(watcher, &moved, &args.overrides)).await
}

/// Waits for the workloads of a move that has ended, and undoes it if they cannot start.
async fn confirm(
    watcher: Watcher<'_>,
    moved: &MoveVolumeResponse,
    overrides: &Overrides,
) -> Result<()> {
    let targets = Target::during(&Expected::decode(&moved.expected));
    let Some(failure) = watcher.wait(&targets).await? else {
        for target in &targets {
            (watcher.say)(&format!("{} runs again", target.workload));
        }
        return Ok(());
    };
    let MoveVolumeResponse {
        from, to, claims, ..
    } = moved;
    ensure!(
        !failure.has_used(claims, to),
        "{failure}; {}. A container has started on the new copy, so nothing more was changed. To go back, {}",
        failure.advice(),
        way_back(&[moved])
    );
    eprintln!("going back, because {failure}");
    let [old, new] = disks(moved, &moved.volume);
    let from = end_of_move(from, old, new);
    let returned = Box::pin(take_back(watcher, moved, overrides)).await;
    returned.with_context(|| format!("{failure}, and the volume has not returned to {from}"))?;
    match watcher.wait(&targets).await? {
        None => bail!(
            "{failure}. The command went back: the volume is on {from}, and the workloads run again"
        ),
        Some(again) => bail!("{failure}. The command went back to {from}, but {again}"),
    }
}

/// The old and the new disk of a volume in a move. A server of 0.6.0 names none.
fn disks<'a>(moved: &'a MoveVolumeResponse, volume: &str) -> [&'a str; 2] {
    let index = moved.volumes.iter().position(|name| name == volume);
    [&moved.old_disks, &moved.new_disks].map(|disks| {
        let disk = index.and_then(|index| disks.get(index));
        disk.map_or(DEFAULT_DISK, String::as_str)
    })
}

/// The flags that name the node and, if it changes, the disk of a volume after a move, or before it.
fn flags(node: &str, disk: &str, other_disk: &str) -> String {
    if disk == other_disk {
        format!("--to {node}")
    } else {
        format!("--to {node} --disk {disk}")
    }
}

fn place(node: &str, disk: &str) -> String {
    match disk_annotation(disk).filter(|disk| !disk.is_empty()) {
        Some(disk) => format!("disk {disk} of node {node}"),
        None => format!("node {node}"),
    }
}

/// One end of a move. Beside another disk, the node's name alone would not say that this is the default one.
fn end_of_move(node: &str, disk: &str, other_disk: &str) -> String {
    if disk == other_disk {
        place(node, disk)
    } else {
        format!("disk {disk} of node {node}")
    }
}

/// Where a move leaves the old copy.
fn old_copy(moved: &MoveVolumeResponse, volume: &str) -> String {
    match disk_annotation(disks(moved, volume)[0]) {
        Some(disk) => format!("{VOLUMES_DIR}/{volume}/moved on disk {disk}"),
        None => format!("volumes/{volume}/moved of its data directory"),
    }
}

/// How to undo these moves by hand, and what that loses.
pub(crate) fn way_back(moves: &[&MoveVolumeResponse]) -> String {
    let command = |moved: &&MoveVolumeResponse| {
        let [old, new] = disks(moved, &moved.volume);
        format!(
            "`pintle volume move pv/{} {}`",
            moved.volume,
            flags(&moved.from, old, new)
        )
    };
    let copy = |moved: &&MoveVolumeResponse| {
        format!("{} on node {}", old_copy(moved, &moved.volume), moved.from)
    };
    match &moves.iter().map(command).collect::<Vec<_>>()[..] {
        [] => "delete those pods. That leaves behind what they have written to the host".to_owned(),
        commands => format!(
            "run {}. That keeps what the containers have written since. It replaces the old copy, which alone has the data as it was before: {}",
            commands.join(" and "),
            Vec::from_iter(moves.iter().map(copy)).join(", ")
        ),
    }
}

/// Takes the volumes of a move that has ended back to their old node.
pub(crate) async fn take_back(
    watcher: Watcher<'_>,
    moved: &MoveVolumeResponse,
    overrides: &Overrides,
) -> Result<()> {
    let request = MoveVolumeRequest {
        volumes: moved.volumes.clone(),
        old_disks: moved.old_disks.clone(),
        ..overrides.request(Action::Return, &moved.volume, Some(&moved.from))
    };
    execute(watcher.instance, request, watcher.timeout, false)
        .await
        .map(drop)
}

/// Moves a PersistentVolume with the others of its pods, or follows the move that it is in. Fails once the move has
/// waited for one thing for too long.
pub(crate) async fn move_volume(
    watcher: Watcher<'_>,
    name: &str,
    to: Option<&str>,
    overrides: &Overrides,
) -> Result<MoveVolumeResponse> {
    let request = overrides.request(Action::Start, name, to);
    execute(watcher.instance, request, watcher.timeout, false).await
}

async fn execute(
    instance: &Instance,
    request: MoveVolumeRequest,
    timeout: Duration,
    shows_plan: bool,
) -> Result<MoveVolumeResponse> {
    let (action, is_dry_run) = (request.action(), request.dry_run);
    let mut client = admin::connect_running(&instance.run_dir).await?;
    if !request.disk.is_empty() {
        // An earlier release would ignore the disk, and choose another node.
        let status = MoveVolumeRequest {
            action: Action::Status.into(),
            ..request.clone()
        };
        let state = client.move_volume(status).await.map_err(admin::refused)?;
        ensure!(
            !state.get_ref().disk.is_empty(),
            "the running server has no --disk: upgrade it"
        );
    }
    let response = client.move_volume(request).await;
    let plan = response.map_err(admin::refused)?.into_inner();
    let MoveVolumeResponse {
        volume,
        node,
        from,
        to,
        ..
    } = &plan;
    if plan.plan.is_empty() && action != Action::Cancel && shows_plan {
        for volume in &plan.volumes {
            let [old, new] = disks(&plan, volume);
            eprintln!(
                "  moves volume {volume} from {} to {}",
                end_of_move(from, old, new),
                end_of_move(to, new, old)
            );
        }
    }
    for line in plan
        .plan
        .iter()
        .filter(|_| shows_plan || !plan.refusal.is_empty())
    {
        eprintln!("  {}", terminal::line(line));
    }
    ensure!(
        plan.refusal.is_empty(),
        "volume {volume} stays on node {node}: {}",
        terminal::line(&plan.refusal)
    );
    let Some(first) = plan.volumes.first() else {
        writeln!(
            stdout(),
            "volume {volume} is on {}, and is not being moved",
            place(node, &plan.disk)
        )?;
        return Ok(plan);
    };
    if is_dry_run {
        consent::pass_dry_run();
        return Ok(plan);
    }
    if shows_plan && action == Action::Start {
        let [old, new] = disks(&plan, volume);
        let flags = flags(to, new, old);
        eprintln!(
            "if you interrupt this, follow the move with `pintle volume move pv/{volume} {flags}`"
        );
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
    conclude(action, &plan, &end)?;
    Ok(plan)
}

/// Says how a move has ended. `end` is the state of its first volume.
fn conclude(action: Action, plan: &MoveVolumeResponse, end: &MoveVolumeResponse) -> Result<()> {
    let MoveVolumeResponse {
        volume, from, to, ..
    } = plan;
    let now = place(&end.node, &end.disk);
    if action == Action::Cancel {
        return Ok(writeln!(stdout(), "volume {volume} stays on {now}")?);
    }
    ensure!(
        now == place(to, disks(plan, &end.volume)[1]),
        "failed to move volume {volume}, which stays on {now}: {}",
        terminal::line(&end.status)
    );
    for volume in &plan.volumes {
        let [old, new] = disks(plan, volume);
        writeln!(
            stdout(),
            "volume {volume} is on {}",
            end_of_move(to, new, old)
        )?;
        if action == Action::Start {
            eprintln!(
                "node {from} keeps the old copy in {} until the volume's data is deleted",
                old_copy(plan, volume)
            );
        }
    }
    Ok(())
}
