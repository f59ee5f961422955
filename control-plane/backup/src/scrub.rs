//! Reads the files of the restic repositories back, and remembers damage.
//!
//! restic names each file by its SHA-256, so this needs neither restic nor a password, and trusts no node.
//! `CLUSTER/checks/REPOSITORY` records when each file was last read. The empty file `REPOSITORY.damaged` beside it
//! exists from the discovery of damage until its repair. Being in the destination, both outlive any server.

mod states;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use jiff::Timestamp;
use pintle_store::StoreError;
use pintle_util::error::chain;
use pintle_util::formats::BACKUP_CHECKS;
use pintle_util::sort::{CollectTree as _, Order as _};
use serde::{Deserialize, Serialize};

use crate::catalog::Backup;
use crate::config::Destination;
use crate::error::BackupError;
use crate::ledger::{Ledger, Saved, State};
use crate::priority;
use crate::reason::Reason;
use crate::repository::Repository;

/// Every file is read again within this time, if backups are at least as frequent.
const PERIOD: Duration = Duration::from_hours(7 * 24);
/// Every file is read again within this many backups.
const ROUNDS: u64 = 20;
/// A smaller repository is read whole each time.
const MIN_SAMPLE_BYTES: u64 = 64 << 20;
/// A scrub that is interrupted loses at most this much work.
const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(1);
const MARKER: &str = ".damaged";
const ID_DIGITS: usize = 64;
/// Digits of a file's name that identify it in the record.
const KEY_DIGITS: usize = 16;
const PACKS: &str = "data/";
const METADATA: [&str; 3] = ["keys", "index", "snapshots"];

/// What a scrub reads. Each reads the files that were never read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scrub {
    /// No others.
    New,
    /// Also all metadata, and the packs whose turn it is.
    Sample,
    /// As `Sample`, for a repository that no node prunes or checks any more: a missing file is damage.
    Abandoned,
    /// No others, and if all are intact the repository is no longer marked as damaged.
    Repaired,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// When each file was last found intact, in milliseconds since 1970.
    read: BTreeMap<String, i64>,
    /// Whether all those reads followed the discovery of the present damage.
    since_damage: bool,
    /// In the record of the states, the backups whose damage has been reported.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    damaged: BTreeSet<String>,
}

/// A file that is named by its hash.
struct File {
    /// In the repository.
    path: String,
    id: String,
    bytes: u64,
}

impl File {
    fn key(&self) -> &str {
        &self.id[..KEY_DIGITS]
    }
}

fn record_path(cluster: &str, name: &str) -> String {
    format!("{cluster}/checks/{name}")
}

fn root(cluster: &str, name: &str) -> String {
    format!("{cluster}/volumes/{name}")
}

/// The files to read: those never read, then with `sample` the metadata and the packs that were read longest ago.
fn due<'a>(files: &'a [File], record: &Record, sample: Option<(i64, Duration)>) -> Vec<&'a File> {
    let last_read = |file: &File| record.read.get(file.key()).copied();
    let (mut due, mut known): (Vec<&File>, Vec<&File>) =
        files.iter().partition(|it| last_read(it).is_none());
    let Some((now, interval)) = sample else {
        return due;
    };
    // The next backup would be too late for these.
    let max_age = PERIOD.saturating_sub(interval).as_secs().cast_signed() * 1000;
    let recent = now.saturating_sub(max_age)..=now;
    let total: u64 = files.iter().map(|it| it.bytes).sum();
    let mut budget = total.div_ceil(ROUNDS).max(MIN_SAMPLE_BYTES);
    known.order_by_key(|it| last_read(it));
    for file in known {
        if METADATA.iter().any(|it| file.path.starts_with(it)) {
            due.push(file);
        } else if budget > 0 || !last_read(file).is_some_and(|it| recent.contains(&it)) {
            budget = budget.saturating_sub(file.bytes);
            due.push(file);
        }
    }
    due
}

impl Repository {
    /// The names of a cluster's restic repositories that are marked as damaged.
    pub fn damaged(&self, cluster: &str) -> Result<BTreeSet<String>, BackupError> {
        let files = self.entries(&format!("{cluster}/checks"))?.files;
        let names = files.iter().filter_map(|(it, _)| it.strip_suffix(MARKER));
        Ok(names.map(str::to_owned).collect_tree())
    }

    /// Has the next backup read the whole repository and repair it. The marker is empty, so it fits a full disk.
    pub fn mark_damaged(&self, cluster: &str, name: &str) -> Result<(), BackupError> {
        let path = record_path(cluster, name) + MARKER;
        let written = self.storage.write(&path, &mut |_| Ok(()));
        written.map_err(self.failed("write", &path))
    }

    /// Records that the state in a backup is damaged, for `pintle backup list` and the servers.
    pub fn mark_unreadable(&self, backup: &Backup) -> Result<(), BackupError> {
        self.delete_ledger(backup)?;
        self.mark_damaged(&backup.cluster, &backup.name)
    }

    /// The backups that [`Self::mark_unreadable`] has marked.
    pub(crate) fn unreadable(&self, cluster: &str) -> Result<Vec<Backup>, BackupError> {
        let names = self.damaged(cluster)?;
        Ok(names
            .iter()
            .filter_map(|it| Backup::parse(cluster, it, 0))
            .collect())
    }

    /// Deletes the record and the marker of a repository.
    pub(crate) fn forget_checks(&self, cluster: &str, name: &str) -> Result<(), BackupError> {
        let path = record_path(cluster, name);
        self.delete_file(&path)?;
        self.delete_file(&(path + MARKER))
    }

    /// Returns the paths of the damaged files among those it reads, and marks the repository if there are any.
    /// The calling thread stays niced.
    pub fn scrub(
        &self,
        cluster: &str,
        name: &str,
        scrub: Scrub,
        now: Timestamp,
    ) -> Result<Vec<String>, BackupError> {
        priority::lower();
        let (root, path) = (root(cluster, name), record_path(cluster, name));
        let mut record = self.load_checks(&path)?;
        let is_marked = self.damaged(cluster)?.contains(name);
        if is_marked && !record.since_damage {
            record.read.clear();
        }
        record.since_damage = is_marked;
        let files = self.hashed_files(&root)?;
        let present: BTreeSet<_> = files.iter().map(File::key).collect_tree();
        let mut known = record.read.keys();
        if scrub == Scrub::Abandoned
            && !files.is_empty()
            && let Some(key) = known.find(|it| !present.contains(it.as_str()))
        {
            self.mark_damaged(cluster, name)?;
            return Ok(vec![format!("{key}*")]);
        }
        record.read.retain(|key, _| present.contains(key.as_str()));

        let now = now.as_millisecond();
        let is_sampled = matches!(scrub, Scrub::Sample | Scrub::Abandoned);
        let sample = is_sampled.then_some((now, self.config.interval));
        let (mut damaged, mut checkpoint) = (Vec::new(), Instant::now());
        for file in due(&files, &record, sample) {
            let location = format!("{root}/{}", file.path);
            match self.sha256(&location) {
                Ok(hash) if hash == file.id => {
                    record.read.insert(file.key().to_owned(), now);
                }
                Ok(_) => {
                    if damaged.is_empty() && !is_marked {
                        self.mark_damaged(cluster, name)?;
                    }
                    record.read.remove(file.key());
                    damaged.push(file.path.clone());
                }
                // It was pruned meanwhile. restic's own check finds a file that is needed and missing.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(self.failed("read", &location)(error)),
            }
            if checkpoint.elapsed() > CHECKPOINT_INTERVAL {
                self.checkpoint(&path, &record);
                checkpoint = Instant::now();
            }
        }
        if scrub == Scrub::Repaired && damaged.is_empty() {
            // Should the write below fail, the old record must not pass for one that follows the next damage.
            self.forget_checks(cluster, name)?;
            record.since_damage = false;
        }
        if !files.is_empty() {
            self.checkpoint(&path, &record);
        }
        Ok(damaged)
    }

    /// Finds all damaged files of a marked repository, and deletes the snapshots among them, which restic can neither
    /// read nor forget. Returns the IDs of the damaged packs.
    pub fn prepare_repair(&self, cluster: &str, name: &str) -> Result<Vec<String>, BackupError> {
        let (root, mut packs) = (root(cluster, name), Vec::new());
        for file in self.scrub(cluster, name, Scrub::Sample, Timestamp::now())? {
            let path = format!("{root}/{file}");
            if file.starts_with(PACKS) {
                packs.extend(file.rsplit('/').next().map(str::to_owned));
            } else if file.starts_with("snapshots/") && !self.has_symlink(&path) {
                self.delete_file(&path)?;
            } else if !file.starts_with("index/") {
                let location = format!("{}/{root}", self.config.destination);
                return Err(BackupError::Unrepairable(location));
            }
        }
        Ok(packs)
    }

    /// The IDs of a repository's snapshots.
    pub fn snapshots(&self, cluster: &str, name: &str) -> Result<BTreeSet<String>, BackupError> {
        let listing = self.entries(&format!("{}/snapshots", root(cluster, name)))?;
        let names = listing.files.into_iter().map(|(file, _)| file);
        Ok(names.filter(|it| it.len() == ID_DIGITS).collect_tree())
    }

    fn load_checks(&self, path: &str) -> Result<Record, BackupError> {
        let json = self.read_record(path)?.unwrap_or_default();
        BACKUP_CHECKS.check_json(&json).map_err(StoreError::from)?;
        // If it is damaged itself, everything is read again.
        Ok(serde_json::from_slice(&json).unwrap_or_default())
    }

    /// Losing it costs only repeated reads.
    fn checkpoint(&self, path: &str, record: &Record) {
        let json = serde_json::json!(record).to_string();
        let written = self
            .storage
            .write(path, &mut |out| out.write_all(json.as_bytes()));
        if let Err(error) = written {
            tracing::warn!(path, error = chain(&error), "failed to record a check");
        }
    }

    fn hashed_files(&self, root: &str) -> Result<Vec<File>, BackupError> {
        let packs = self.entries(&format!("{root}/data"))?.directories;
        let packs = packs.iter().map(|it| format!("{PACKS}{it}"));
        let metadata = METADATA.map(str::to_owned);
        let mut files = Vec::new();
        for directory in metadata.into_iter().chain(packs) {
            for (id, bytes) in self.entries(&format!("{root}/{directory}"))?.files {
                if id.len() == ID_DIGITS && id.bytes().all(|it| it.is_ascii_hexdigit()) {
                    let path = format!("{directory}/{id}");
                    files.push(File { path, id, bytes });
                }
            }
            self.progress.advance();
        }
        Ok(files)
    }

    fn sha256(&self, path: &str) -> io::Result<String> {
        let (mut input, mut hash) = (self.storage.read(path)?, Context::new(&SHA256));
        let mut buffer = vec![0; 256 << 10];
        while !self.cancel.is_cancelled() {
            match input.read(&mut buffer)? {
                0 => return Ok(hex::encode(hash.finish())),
                length => hash.update(&buffer[..length]),
            }
            self.progress.advance();
        }
        Err(ErrorKind::TimedOut.into())
    }

    /// Nodes write to a repository, so a path in it may lead anywhere.
    fn has_symlink(&self, path: &str) -> bool {
        let Destination::Directory(destination) = &self.config.destination else {
            return false;
        };
        // The file, its directory and the repository.
        let file = destination.join(path);
        file.ancestors().take(3).any(std::path::Path::is_symlink)
    }
}

/// Updates ledgers with what has become known since their backups. It lists each directory once.
pub struct KnownDamage<'a> {
    repository: &'a Repository,
    /// By cluster.
    marked: BTreeMap<String, BTreeSet<String>>,
    /// By the repository's path.
    snapshots: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> KnownDamage<'a> {
    /// Reads nothing yet.
    pub fn new(repository: &'a Repository) -> Self {
        Self {
            repository,
            marked: BTreeMap::new(),
            snapshots: BTreeMap::new(),
        }
    }

    /// Fails the saved entries whose snapshot is gone, or is in a repository that is marked as damaged.
    pub fn apply(&mut self, cluster: &str, ledger: &mut Ledger) -> Result<(), BackupError> {
        for entry in &mut ledger.claims {
            if let (State::Saved, Some(saved)) = (entry.state, &entry.saved)
                && let Some(reason) = self.of(cluster, saved)?
            {
                entry.fail(reason);
            }
        }
        Ok(())
    }

    /// Why a snapshot may not restore.
    pub fn of(&mut self, cluster: &str, saved: &Saved) -> Result<Option<Reason>, BackupError> {
        let root = root(cluster, &saved.repository);
        if !self.marked.contains_key(cluster) {
            let marked = self.repository.damaged(cluster)?;
            self.marked.insert(cluster.to_owned(), marked);
        }
        if !self.snapshots.contains_key(&root) {
            let snapshots = self.repository.snapshots(cluster, &saved.repository)?;
            self.snapshots.insert(root.clone(), snapshots);
        }
        if !self.snapshots[&root].contains(&saved.snapshot) {
            return Ok(Some(Reason::SnapshotLost));
        }
        let is_marked = self.marked[cluster].contains(&saved.repository);
        Ok(is_marked.then_some(Reason::Damaged))
    }
}
