//! `pintle backup delete`: the only way in which a series is deleted, since no cluster prunes another's.

use std::collections::BTreeSet;
use std::io::{Write, stdout};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_control_plane::backup::{BackupError, Repository, Series};
use pintle_control_plane::volume_backups::ledger_of;
use pintle_proto::admin::StatusRequest;

use super::Source;
use crate::{admin, consent};

const STATUS_TIMEOUT: Duration = Duration::from_secs(20);

/// The series of the server that runs on this machine, if one does.
pub(super) async fn own(run_dir: &Path) -> Result<Option<Series>> {
    let Some(mut client) = admin::connect(run_dir).await? else {
        return Ok(None);
    };
    let status =
        pintle_progress::timeout(STATUS_TIMEOUT, client.status(StatusRequest::default())).await;
    let status = status.context("failed to ask this machine's server for its series")?;
    Ok(status
        .map_err(admin::refused)?
        .into_inner()
        .backup_series
        .parse()
        .ok())
}

pub(super) fn delete(
    repository: &Repository,
    source: &Source,
    own: Option<Series>,
    yes: bool,
) -> Result<()> {
    let series = source.series.context("--series is required")?;
    let destination = &repository.config().destination;
    let backups = repository.list(source.cluster.as_deref())?;
    let mut clusters: Vec<_> = backups.iter().map(|it| it.cluster.clone()).collect();
    clusters.dedup();
    ensure!(clusters.len() < 2, BackupError::Ambiguous(clusters));
    let cluster = clusters
        .pop()
        .ok_or_else(|| BackupError::NotFound(destination.to_string()))?;

    let (doomed, others): (Vec<_>, Vec<_>) = backups.iter().partition(|it| it.series == series);
    let repositories = repository.list_restic(&cluster, Some(series))?;
    ensure!(
        !doomed.is_empty() || !repositories.is_empty(),
        "{destination} has no series {series}; `pintle backup list` shows the series"
    );
    ensure!(
        own != Some(series),
        "the cluster on this machine writes the series {series}"
    );
    // Until then, only the running cluster knows which volumes it has yet to restore.
    ensure!(
        others
            .iter()
            .any(|it| own.is_none_or(|own| it.series == own)),
        "the cluster has no backup in a series of its own; run `pintle backup now` on it first"
    );
    let mut needed = BTreeSet::new();
    for backup in others.iter().filter(|_| !repositories.is_empty()) {
        let ledger = ledger_of(repository, backup).with_context(|| {
            format!("failed to find the volume data that {} needs", backup.name)
        })?;
        needed.extend(
            ledger
                .claims
                .into_iter()
                .filter_map(|it| Some(it.saved?.repository)),
        );
    }
    let (kept, unused): (Vec<_>, Vec<_>) = repositories.iter().partition(|it| needed.contains(*it));

    let what = format!(
        "{} backups and {} volume repositories of the series {series}",
        doomed.len(),
        unused.len()
    );
    let newest = doomed
        .last()
        .map(|it| format!(", whose newest backup is of {}", it.time));
    consent::ask(
        &format!("this deletes {what}{}", newest.unwrap_or_default()),
        yes,
    )?;
    // In this order, an interruption leaves no backup without its data.
    for backup in doomed {
        repository.delete(backup)?;
    }
    for name in unused {
        repository.delete_restic(&cluster, name)?;
    }
    writeln!(stdout(), "deleted {what}")?;
    if !kept.is_empty() {
        writeln!(
            stdout(),
            "kept {} volume repositories that backups of another series need; repeat the command once those are pruned",
            kept.len()
        )?;
    }
    Ok(())
}
