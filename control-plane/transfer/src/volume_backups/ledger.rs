//! Derives the ledger from claims and volumes: those in a backup, or those of the running cluster.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pintle_api::storage::key;
use pintle_api::storage::value::Encoded;
use pintle_backup::{
    Backup, BackupError, Coverage, Entry, History, Ledger, Reason, Repository, State,
};
use pintle_client::from_object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::snapshot::is_snapshot;
use pintle_kube_types::storage::{self, BACKUP_EXCLUDED};
use pintle_store::StoreError;
use pintle_util::sort::Order as _;

use super::Volume;

const ANNOTATED: &str = "the claim has the annotation backup.pintle.io/exclude";
const LOST: &str = "the claim has lost its PersistentVolume";
const OTHER_DRIVER: &str = "only volumes of the built-in class can be saved; back it up otherwise, \
    and annotate the claim with backup.pintle.io/exclude=true";

/// Which snapshots count as saved.
#[derive(Clone, Copy)]
pub(super) enum Basis<'a> {
    /// None: backups hold only the state.
    Off,
    /// Those with these IDs.
    Taken(&'a BTreeSet<String>),
    /// Those that began at this time or later, or all.
    Since(Option<Timestamp>),
}

impl Basis<'_> {
    pub(super) fn within(self, coverage: Coverage) -> Self {
        match coverage {
            Coverage::StateOnly => Self::Off,
            Coverage::Reachable | Coverage::Required => self,
        }
    }
}

/// The ledger of a backup. Without a stored copy, as in 0.3.0, it downloads the backup, and a snapshot counts as saved
/// if it is newer than the backup before. Blocks.
pub fn ledger_of(repository: &Repository, backup: &Backup) -> Result<Ledger, BackupError> {
    if let Some(ledger) = repository.stored_ledger(backup)? {
        return Ok(ledger);
    }
    let history = History::of(repository, backup)?;
    of_backup(
        repository,
        backup,
        history.coverage,
        Basis::Since(history.previous),
    )
}

/// The repositories with the snapshots of former disks that a backup's volumes name. Downloads the backup. Blocks.
pub fn former_repositories(
    repository: &Repository,
    backup: &Backup,
) -> Result<Vec<String>, BackupError> {
    let mut names = Vec::new();
    for value in repository.scan(backup, &key::resource("", "persistentvolumes"))? {
        let object = Encoded::from_stored(value).and_then(|it| it.object()).ok();
        let volume: Option<PersistentVolume> = object.and_then(|it| from_object(&it).ok());
        let volume = volume.ok_or_else(|| BackupError::Corrupt {
            location: repository.location(backup),
            reason: "failed to decode a volume".to_owned(),
        })?;
        if let Some(volume) = Volume::of(&volume) {
            let former = volume.former_snapshots().into_values();
            names.extend(former.map(|(name, _)| name.to_owned()));
        }
    }
    Ok(names)
}

/// Downloads the backup. Blocks.
pub(super) fn of_backup(
    repository: &Repository,
    backup: &Backup,
    coverage: Coverage,
    basis: Basis<'_>,
) -> Result<Ledger, BackupError> {
    let prefixes = ["persistentvolumes", "persistentvolumeclaims"].map(|it| key::resource("", it));
    let is_wanted = |key: &[u8]| prefixes.iter().any(|it| key.starts_with(it.as_bytes()));
    let invalid = || BackupError::Corrupt {
        location: repository.location(backup),
        reason: "failed to decode a claim or volume".to_owned(),
    };
    let (mut volumes, mut claims) = (Vec::new(), Vec::new());
    for (key, value) in repository.select(backup, &is_wanted)? {
        let object = Encoded::from_stored(value).and_then(|it| it.object()).ok();
        let object = object.ok_or_else(invalid)?;
        if key.starts_with(prefixes[0].as_bytes()) {
            volumes.push(from_object(&object).ok().ok_or_else(invalid)?);
        } else {
            claims.push(from_object(&object).ok().ok_or_else(invalid)?);
        }
    }
    // Pruning goes by the ledger, which would not name such a volume's snapshot.
    let mut built_in = volumes.iter().filter_map(Volume::of);
    (built_in.try_for_each(|it| it.format)).map_err(StoreError::from)?;
    let mut ledger = derive(
        &mut volumes.iter(),
        &mut claims.iter(),
        basis.within(coverage),
    );
    if coverage == Coverage::Reachable {
        ledger.leave_out(|_| true);
    }
    Ok(ledger)
}

pub(super) fn derive(
    volumes: &mut dyn Iterator<Item = &PersistentVolume>,
    claims: &mut dyn Iterator<Item = &PersistentVolumeClaim>,
    basis: Basis<'_>,
) -> Ledger {
    let (mut is_excluded, mut lost) = (BTreeMap::new(), BTreeSet::new());
    for claim in claims {
        let metadata = &claim.metadata;
        let annotated = metadata.annotation(BACKUP_EXCLUDED) == Some("true");
        let key = claim_key(metadata.namespace.as_deref(), metadata.name.as_deref());
        // Its directory may still exist, and its pods may still write to it.
        let phase = claim.status.as_ref().and_then(|it| it.phase.as_deref());
        if phase == Some("Lost") && !annotated {
            lost.extend(key.clone());
        }
        is_excluded.extend(key.map(|it| (it, annotated)));
    }
    let other = |text: &str| Some(Reason::Other(text.to_owned()));
    let mut entries = Vec::new();
    for object in volumes.filter(|it| !is_snapshot(it)) {
        let (claim, volume) = (bound_claim(object), Volume::of(object));
        if claim.is_none() && volume.is_none() {
            continue;
        }
        let node = storage::local_node(object);
        let (state, reason) = match &volume {
            _ if claim.as_ref().and_then(|it| is_excluded.remove(it)) == Some(true) => {
                (State::Excluded, other(ANNOTATED))
            }
            None if node.is_some() => (State::Excluded, other("it has no data yet")),
            _ if matches!(basis, Basis::Off) => (State::Excluded, Some(Reason::VolumesOff)),
            None => (State::Failed, other(OTHER_DRIVER)),
            Some(volume) => match failure(volume, basis) {
                None => (State::Saved, None),
                reason => (State::Failed, reason),
            },
        };
        entries.push(Entry {
            claim,
            volume: object.metadata.name.clone(),
            node: node.map(str::to_owned),
            state,
            reason,
            saved: volume.and_then(|it| it.saved),
        });
    }
    for claim in is_excluded.into_keys() {
        let (state, reason) = match basis {
            _ if !lost.contains(&claim) => (State::Excluded, other("it has no volume")),
            Basis::Off => (State::Excluded, Some(Reason::VolumesOff)),
            _ => (State::Failed, other(LOST)),
        };
        entries.push(Entry {
            claim: Some(claim),
            volume: None,
            node: None,
            state,
            reason,
            saved: None,
        });
    }
    entries.order_by(|a, b| (&a.claim, &a.volume).cmp(&(&b.claim, &b.volume)));
    Ledger { claims: entries }
}

fn claim_key(namespace: Option<&str>, name: Option<&str>) -> Option<String> {
    Some(format!("{}/{}", namespace?, name?))
}

fn bound_claim(volume: &PersistentVolume) -> Option<String> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
    claim_key(claim.namespace.as_deref(), claim.name.as_deref()).filter(|_| is_bound)
}

/// Why a built-in volume with data does not count as saved.
fn failure(volume: &Volume, basis: Basis<'_>) -> Option<Reason> {
    if let Err(newer) = volume.format {
        return Some(Reason::Other(newer.to_string()));
    }
    // A server of 0.3.0 saves a volume and leaves the annotation.
    let noted = volume.failure.clone();
    if let Some(reason) = noted.filter(|it| !matches!(it, Reason::NoBackupYet | Reason::VolumesOff))
    {
        return Some(reason);
    }
    let Some(saved) = &volume.saved else {
        return Some(Reason::NoBackupYet);
    };
    let is_current = match basis {
        Basis::Off => false,
        Basis::Taken(ids) => ids.contains(&saved.snapshot),
        Basis::Since(time) => time.is_none_or(|it| saved.time >= it),
    };
    (!is_current).then(|| Reason::Other(format!("only its snapshot of {:.0} is saved", saved.time)))
}
