//! `pintle backup delete`: the only way in which a series is deleted, since no cluster prunes another's.

use std::collections::BTreeSet;
use std::io::{Write, stdout};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_control_plane::backup::{BackupError, Repository, Series, may_be_live};
use pintle_control_plane::volume_backups::{former_repositories, ledger_of};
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
    let status = status.map_err(admin::refused)?.into_inner();
    Ok(status.backup_series.parse().ok())
}

fn count(number: usize, one: &str, several: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { several })
}

fn count_repositories(number: usize) -> String {
    count(number, "volume repository", "volume repositories")
}

pub(super) fn delete(
    repository: &Repository,
    source: &Source,
    own: Option<Series>,
    force: bool,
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
        "failed to delete series {series}: the cluster on this machine writes it"
    );
    // Until then, only the running cluster knows which volumes it has yet to restore.
    ensure!(
        others
            .iter()
            .any(|it| own.is_none_or(|own| it.series == own)),
        "failed to delete series {series}: the cluster has no backup in a series of its own; run `pintle backup now` on it first"
    );
    let now = jiff::Timestamp::now();
    if let Some(newest) = doomed.last() {
        // These flags can select another cluster, of whose series this server's says nothing.
        let own = own.filter(|_| source.cluster.is_none() && source.config.is_none());
        ensure!(
            force || !may_be_live(&backups, series, own, repository.config(), now),
            "failed to delete series {series}: its newest backup is of {}, so its cluster may still be running, and would lose all of its backups; on a rehearsal, keep this series; pass --force only if that cluster is gone for good",
            newest.time
        );
    }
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
    let all = others.chunk_by(|a, b| a.series == b.series);
    for newest in all
        .filter_map(<[_]>::last)
        .filter(|_| !repositories.is_empty())
    {
        needed.extend(former_repositories(repository, newest).with_context(|| {
            format!("failed to find the volume data that {} needs", newest.name)
        })?);
    }
    let (kept, unused): (Vec<_>, Vec<_>) = repositories.iter().partition(|it| needed.contains(*it));

    let what = format!(
        "{} and {} of the series {series}",
        count(doomed.len(), "backup", "backups"),
        count_repositories(unused.len())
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
            "kept {} that backups of another series need; repeat the command once those are pruned",
            count_repositories(kept.len())
        )?;
    }
    Ok(())
}
