//! `pintle backup now`, `list` and `verify`: what they print, and their exit status, follows from the backup's ledger.

use std::io::{Write, stdout};
use std::path::Path;

use anyhow::{Result, bail, ensure};
use pintle_control_plane::backup::{
    Backup, BackupError, KnownDamage, Ledger, Repository, Saved, Scrub, State,
};
use pintle_control_plane::volume_backups::{VOLUMES_OFF, ledger_of};
use pintle_proto::admin::BackupRequest;
use pintle_util::error::chain;
use pintle_util::text::bytes;
use pintle_volumes::restic::{Restic, ResticError};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::flags::Output;
use crate::{admin, snapshot, table};

fn left_out(ledger: &Ledger) -> usize {
    let claims = ledger.claims.iter();
    claims
        .filter(|it| it.reason.as_deref() == Some(VOLUMES_OFF))
        .count()
}

fn status(ledger: &Ledger) -> &'static str {
    if ledger.failure().is_some() {
        "failed"
    } else if left_out(ledger) > 0 {
        "state-only"
    } else {
        "ok"
    }
}

fn warn_if_state_only(ledger: &Ledger) {
    if let count @ 1.. = left_out(ledger) {
        eprintln!("warning: the backup lacks the data of {count} claims: {VOLUMES_OFF}");
    }
}

pub(super) async fn now(run_dir: &Path, output: Output) -> Result<()> {
    let mut client = admin::connect_running(run_dir).await?;
    let saved = client.backup(BackupRequest {}).await;
    let saved = saved.map_err(admin::refused)?.into_inner();
    // A server of 0.3.0 sends none.
    let ledger = serde_json::from_slice::<Ledger>(&saved.ledger).ok();
    let (location, size) = (&saved.location, bytes(saved.bytes));
    let text = match output {
        Output::Json => {
            let status = if saved.errors.is_empty() {
                ledger.as_ref().map_or("unknown", status)
            } else {
                "failed"
            };
            let report = json!({
                "name": saved.name, "location": location, "bytes": saved.bytes,
                "status": status, "errors": saved.errors, "claims": ledger.as_ref().map(|it| &it.claims),
            });
            format!("{report:#}")
        }
        Output::Text => match ledger.as_ref().filter(|it| !it.claims.is_empty()) {
            Some(ledger) if ledger.failure().is_some() => {
                format!("incomplete backup {location}, {size}; claims: {ledger}")
            }
            Some(ledger) => format!("saved and verified {location}, {size}; claims: {ledger}"),
            None => format!("saved and verified {location}, {size}"),
        },
    };
    writeln!(stdout(), "{text}")?;
    ledger.iter().for_each(warn_if_state_only);
    ensure!(saved.errors.is_empty(), "{}", saved.errors.join("\n"));
    Ok(())
}

pub(super) fn list(repository: &Repository, cluster: Option<&str>, output: Output) -> Result<()> {
    let mut damage = KnownDamage::new(repository);
    let mut rows =
        vec![["NAME", "CREATED", "SIZE", "CLUSTER", "STATUS", "CLAIMS"].map(str::to_owned)];
    let mut items = Vec::new();
    for backup in repository.list(cluster)? {
        let ledger = ledger_of(repository, &backup)
            .and_then(|mut it| damage.apply(&backup.cluster, &mut it).map(|()| it))
            .map_err(|error| chain(&error));
        let (status, summary) = match &ledger {
            Ok(ledger) => (status(ledger), ledger.to_string()),
            Err(error) => ("unreadable", error.clone()),
        };
        items.push(json!({
            "name": backup.name, "created": backup.time, "bytes": backup.bytes,
            "clusterId": backup.cluster, "location": repository.location(&backup), "status": status,
            "claims": ledger.as_ref().ok().map(|it| &it.claims), "error": ledger.as_ref().err(),
        }));
        let (created, size) = (backup.time.to_string(), bytes(backup.bytes));
        rows.push([
            backup.name,
            created,
            size,
            backup.cluster,
            status.to_owned(),
            summary,
        ]);
    }
    match output {
        Output::Json => table::print_json(&items),
        Output::Text if items.is_empty() => {
            let destination = &repository.config().destination;
            eprintln!("no backups in {destination}; --config selects another destination");
            Ok(())
        }
        Output::Text => table::print(&rows),
    }
}

/// Reads the state and all volume data, the latter with the credentials that nodes get.
pub(super) fn verify(repository: &Repository, backup: &Backup, output: Output) -> Result<()> {
    let info = repository.verify(backup).inspect_err(|error| {
        // If the key opens the ledger, it is the right one, and the backup's header is damaged.
        let has_key = || matches!(repository.stored_ledger(backup), Ok(Some(_)));
        if matches!(error, BackupError::Corrupt { .. })
            || (matches!(error, BackupError::WrongKey(_)) && has_key())
        {
            warn_if_unrecorded(repository.mark_unreadable(backup));
        }
    })?;
    if matches!(output, Output::Text) {
        snapshot::show(&info, output)?;
    }
    let mut ledger = ledger_of(repository, backup)?;
    for entry in &mut ledger.claims {
        let saved = entry
            .saved
            .clone()
            .filter(|_| entry.state != State::Excluded);
        let volume = entry.volume.clone().unwrap_or_default();
        if let Some(Err(error)) = saved
            .as_ref()
            .map(|it| read(repository, backup, &volume, it))
        {
            entry.fail(format!("{error:#}"));
        }
        match (&entry.reason, saved) {
            (None, Some(saved)) => eprintln!("{entry}: verified, as of {:.0}", saved.time),
            (reason, _) => eprintln!(
                "{entry}: {}: {}",
                entry.state,
                reason.as_deref().unwrap_or_default()
            ),
        }
    }
    if matches!(output, Output::Json) {
        let mut report = snapshot::to_json(&info);
        report["status"] = Value::from(status(&ledger));
        report["claims"] = json!(ledger.claims);
        table::print_json(&report)?;
    }
    warn_if_state_only(&ledger);
    match ledger.with(State::Failed).count() {
        0 => Ok(()),
        count => bail!("failed to verify {count} of the backup's volumes"),
    }
}

fn read(repository: &Repository, backup: &Backup, volume: &str, saved: &Saved) -> Result<()> {
    let (cluster, name) = (&backup.cluster, &saved.repository);
    let (_, access) = repository.config().restic(cluster, volume, Some(name))?;
    let scratch = tempfile::tempdir()?;
    let restic = Restic::new(
        access,
        scratch.path().join("restic"),
        CancellationToken::new(),
    );
    let result = restic.and_then(|it| it.verify(&saved.snapshot));
    if let Err(error) = &result {
        warn_if_unrecorded(remember(repository, backup, saved, error));
    }
    Ok(result?)
}

/// Marks the repository for repair, unless the fault may be this machine's.
fn remember(
    repository: &Repository,
    backup: &Backup,
    saved: &Saved,
    error: &ResticError,
) -> Result<(), BackupError> {
    let (cluster, name) = (&backup.cluster, &saved.repository);
    // An older snapshot may be gone because an earlier repair has replaced it.
    let is_lost = !repository
        .snapshots(cluster, name)?
        .contains(&saved.snapshot)
        && repository.list(Some(cluster))?.last() == Some(backup);
    if is_lost || error.is_damage() {
        repository.mark_damaged(cluster, name)?;
    } else if matches!(error, ResticError::Command { .. }) {
        repository.scrub(cluster, name, Scrub::Sample, jiff::Timestamp::now())?;
    }
    Ok(())
}

fn warn_if_unrecorded(result: Result<(), BackupError>) {
    if let Err(error) = result {
        eprintln!(
            "warning: failed to record the damage in the destination, so the servers do not know of it: {}",
            chain(&error)
        );
    }
}
