//! `pintle backup restore --namespace`: the request to the running server, and its progress.

use std::io::{Write, stdout};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use jiff::Timestamp;
use pintle_proto::admin::{InPlace, RestoreRequest, RestoredObject};
use pintle_util::terminal;
use serde_json::json;

use crate::flags::Output;
use crate::{admin, duration, table};

const TIMEOUT: Duration = Duration::from_mins(10);
const INTERRUPTED: &str = "the restore was interrupted; repeat the command to continue";

/// The part of a backup to restore into the running cluster.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("backup").args(["name", "at", "cancel"]))]
pub(crate) struct Part {
    /// Restore only this namespace, into the running cluster; needs NAME or --at
    #[arg(
        long,
        short,
        requires = "backup",
        conflicts_with_all = ["config", "cluster", "series", "replace", "replace_all"]
    )]
    pub(super) namespace: Option<String>,
    /// Restore only this claim of the namespace, with its data
    #[arg(long, value_name = "CLAIM", requires = "namespace", value_parser = non_empty())]
    claim: Option<String>,
    /// The new name of the namespace, or [NAMESPACE/]NAME of the claim
    #[arg(long = "as", value_name = "NEW", requires = "namespace", value_parser = non_empty())]
    new_name: Option<String>,
    /// Put the volumes of node OLD, or all, on node NEW; repeatable
    #[arg(
        long,
        value_name = "[OLD=]NEW",
        value_delimiter = ',',
        requires = "namespace"
    )]
    node: Vec<String>,
    #[command(flatten)]
    replacement: Replacement,
    /// Show what would be restored, and change nothing
    #[arg(long, requires = "namespace")]
    dry_run: bool,
    /// How long to wait for the workloads that ran at the time of the backup, with --namespace [default: 10m]
    #[arg(long, value_name = "DURATION", requires = "namespace", conflicts_with = "claim", value_parser = duration::parse)]
    timeout: Option<Duration>,
    /// Output format, with --namespace [default: text]
    #[arg(long, short, value_enum, requires = "namespace")]
    output: Option<Output>,
}

/// The restore of a claim that exists.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
struct Replacement {
    /// Replace the claim's data if it exists: download and verify, stop its pods, and keep the old data on its node
    #[arg(long, requires = "claim", conflicts_with = "node")]
    in_place: bool,
    /// With --in-place, also delete pods that no controller replaces
    #[arg(long, requires = "in_place")]
    force: bool,
    /// With --in-place, delete the pods whatever their disruption budgets say
    #[arg(long, requires = "in_place")]
    disable_eviction: bool,
    /// Cancel the claim's restore in place; takes no NAME
    #[arg(long, requires = "claim", conflicts_with_all = ["force", "disable_eviction", "dry_run", "node"])]
    cancel: bool,
}

impl Replacement {
    /// The last line after a failed object. "Incomplete" would suggest that a claim has part of each state.
    fn failure(&self, is_dry_run: bool) -> &'static str {
        if self.cancel {
            "failed to cancel the restore"
        } else if is_dry_run {
            "the restore would fail; fix the causes and repeat the command"
        } else if self.in_place {
            "failed to restore the claim; fix the cause and repeat the command"
        } else {
            "the restore is incomplete; fix the causes and repeat the command"
        }
    }
}

/// An unset shell variable must not widen the restore to the whole namespace.
fn non_empty() -> clap::builder::NonEmptyStringValueParser {
    clap::builder::NonEmptyStringValueParser::new()
}

pub(super) async fn restore(
    run_dir: &Path,
    backup: String,
    at: Option<Timestamp>,
    part: Part,
) -> Result<()> {
    let (is_dry_run, is_json) = (part.dry_run, matches!(part.output, Some(Output::Json)));
    let replacement = part.replacement;
    let in_place = InPlace {
        force: replacement.force,
        disable_eviction: replacement.disable_eviction,
        cancel: replacement.cancel,
    };
    let request = RestoreRequest {
        backup,
        namespace: part.namespace.unwrap_or_default(),
        claim: part.claim.unwrap_or_default(),
        new_name: part.new_name.unwrap_or_default(),
        nodes: part.node,
        dry_run: is_dry_run,
        timeout_seconds: part.timeout.unwrap_or(TIMEOUT).as_secs(),
        at: at.map(Timestamp::as_second),
        in_place: (replacement.in_place || replacement.cancel).then_some(in_place),
    };
    let mut client = admin::connect_running(run_dir).await?;
    let mut steps = (client.restore(request).await.map_err(admin::refused)?).into_inner();
    let style = ProgressStyle::with_template("{elapsed:>4} {bar:20} {pos}/{len} {wide_msg}")?;
    let bar = ProgressBar::new(0)
        .with_style(style)
        .with_finish(ProgressFinish::AndClear);
    bar.enable_steady_tick(Duration::from_millis(500));
    let (mut objects, mut shown) = (Vec::new(), String::new());
    let mut stranded = Vec::new();
    loop {
        let progress = match steps.message().await {
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                return Err(admin::refused(status));
            }
            received => received.context(INTERRUPTED)?.context(INTERRUPTED)?,
        };
        if progress.finished {
            break;
        }
        for line in &progress.plan {
            bar.suspend(|| eprintln!("  {}", terminal::line(line)));
        }
        stranded.extend(progress.stranded);
        let step = terminal::line(&progress.step).into_owned();
        if bar.is_hidden() && !step.is_empty() && step != shown {
            match progress.total {
                0 => eprintln!("{step}"),
                total => eprintln!("[{}/{total}] {step}", progress.done),
            }
            shown.clone_from(&step);
        }
        bar.set_length(progress.total);
        bar.set_position(progress.done);
        bar.set_message(step);
        if let Some(object) = progress.object {
            if !is_json {
                bar.suspend(|| writeln!(stdout(), "{}", line(&object, is_dry_run)))?;
            }
            objects.push(object);
        }
    }
    bar.finish_and_clear();
    let count = |result: &str| objects.iter().filter(|it| it.result == result).count();
    let [created, exists, skipped, failed] = ["created", "exists", "skipped", "failed"].map(count);
    if is_json {
        let objects: Vec<_> = (objects.iter())
            .map(|it| json!({"kind": it.kind, "name": it.name, "result": it.result, "detail": it.detail}))
            .collect();
        table::print_json(
            &json!({"dryRun": is_dry_run, "objects": objects, "stranded": stranded}),
        )?;
    } else if created > 0 || !(replacement.in_place || replacement.cancel) {
        let suffix = if is_dry_run { " (dry run)" } else { "" };
        writeln!(
            stdout(),
            "{created} created, {exists} existing, {skipped} skipped, {failed} failed{suffix}"
        )?;
    }
    ensure!(failed == 0, replacement.failure(is_dry_run));
    let state = if is_dry_run {
        "not every workload would run"
    } else {
        "the objects are restored, but not every workload runs"
    };
    let Some((first, others)) = stranded.split_first() else {
        return Ok(());
    };
    for other in others {
        eprintln!("{}", terminal::line(other));
    }
    bail!("{state}: {}", terminal::line(first))
}

fn line(object: &RestoredObject, is_dry_run: bool) -> String {
    let result = match object.result.as_str() {
        "created" if is_dry_run => "create",
        "restored" if is_dry_run => "restore",
        result => result,
    };
    let separator = if object.detail.is_empty() { "" } else { ": " };
    let RestoredObject {
        kind, name, detail, ..
    } = object;
    terminal::line(&format!("{result:<7} {kind} {name}{separator}{detail}")).into_owned()
}
