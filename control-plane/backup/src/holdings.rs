//! The unencrypted copies of a cluster's state in a server's data directory: its local backups, and the snapshots of
//! upgrades. Each contains the CA's key.
//!
//! A server that leaves offers them to the others, and deletes those that another has verified.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use pintle_proto::node::BackupOffer;
use pintle_store::{SnapshotInfo, StoreError, verify_snapshot, verify_snapshot_from};
use pintle_util::error::chain;
use pintle_util::sort::Order as _;
use tempfile::NamedTempFile;

use crate::catalog::{Backup, Kind};
use crate::config::BackupConfig;
use crate::error::BackupError;
use crate::repository::Repository;
use crate::storage::directory::Directory;
use crate::storage::{Counted, Storage as _};

/// The file in the data directory that `pintle upgrade` saves before it restarts a machine.
pub const UPGRADE_SNAPSHOT: &str = "before-upgrade.pintle";
/// The same for a run that upgrades the machines that an earlier one has left out.
pub const LATE_UPGRADE_SNAPSHOT: &str = "before-late-upgrade.pintle";
const SNAPSHOTS: [&str; 2] = [UPGRADE_SNAPSHOT, LATE_UPGRADE_SNAPSHOT];
/// Starts the name of a [probe](Holdings::probe).
const PROBE: &str = ".probe-";

/// A backup or snapshot that this server has.
#[derive(Clone, Debug)]
pub struct Held {
    /// Identifies it, also after a restart.
    pub id: String,
    /// Where it is stored.
    pub path: PathBuf,
    /// `None` if it is damaged, and so of no use to another server.
    pub offer: Option<BackupOffer>,
}

/// The files of one cluster in one data directory. Its methods block.
#[derive(Clone, Debug)]
pub struct Holdings {
    data_dir: PathBuf,
    cluster: String,
    /// That of the local backups.
    pub(crate) config: BackupConfig,
}

/// The next upgrade replaces a snapshot under the same name.
fn id(name: &str, bytes: u64) -> String {
    format!("{name}:{bytes}")
}

/// `None` if the file is damaged.
fn verify_file(path: &Path) -> Result<Option<SnapshotInfo>, BackupError> {
    match verify_snapshot(path) {
        Err(StoreError::Corrupt { .. }) => Ok(None),
        verified => Ok(Some(verified?)),
    }
}

fn is_intact(repository: &Repository, backup: &Backup) -> Result<bool, BackupError> {
    match repository.verify(backup) {
        Err(error) if repository.is_damage(backup, &error) => Ok(false),
        verified => verified.map(|_| true),
    }
}

/// Writes what is read through it.
struct Tee<'a>(&'a mut dyn Read, &'a mut dyn Write);

impl Read for Tee<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(into)?;
        self.1.write_all(&into[..length]).map(|()| length)
    }
}

impl Holdings {
    /// See [`BackupConfig::preallocated`].
    pub fn new(data_dir: &Path, cluster: &str, preallocated: Vec<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            cluster: cluster.to_owned(),
            config: BackupConfig {
                preallocated,
                ..BackupConfig::local(data_dir)
            },
        }
    }

    /// The snapshots of upgrades in `data_dir` and its directories with backups, whatever their cluster. Unfinished files
    /// count too.
    pub fn of_any_cluster(data_dir: &Path) -> Result<Vec<PathBuf>, BackupError> {
        let holdings = Self::new(data_dir, "", Vec::new());
        let files = holdings.snapshots()?;
        let mut found: Vec<_> = files.iter().map(|it| data_dir.join(&it.0)).collect();
        let repository = Repository::open(&holdings.config)?;
        let is_plain =
            |(file, _): &(String, u64)| file.contains(".pintle") && !file.contains(".age");
        for cluster in repository.entries("")?.directories {
            if repository.entries(&cluster)?.files.iter().any(is_plain) {
                found.push(holdings.root().join(cluster));
            }
        }
        found.order();
        Ok(found)
    }

    fn root(&self) -> PathBuf {
        self.data_dir.join("backups")
    }

    fn directory(&self) -> PathBuf {
        self.root().join(&self.cluster)
    }

    fn storage(&self) -> Directory {
        Directory {
            root: self.data_dir.clone(),
            creates_root: false,
            preallocated: self.config.preallocated.clone(),
        }
    }

    /// The names and sizes of the snapshots of upgrades, and of the files that are named after them.
    fn snapshots(&self) -> Result<Vec<(String, u64)>, BackupError> {
        let failed = BackupError::io("list", self.data_dir.display());
        let mut files = self.storage().list("").map_err(failed)?.files;
        files.retain(|(file, _)| SNAPSHOTS.iter().any(|name| file.contains(name)));
        Ok(files)
    }

    /// Verifies all but those whose ID is `known`. The newest backup is first. Another cluster's snapshot is left out.
    pub fn list(&self, known: &[String]) -> Result<Vec<Held>, BackupError> {
        let (repository, mut found) = (Repository::open(&self.config)?, Vec::new());
        let offer = |name: &str, size| BackupOffer {
            cluster_id: self.cluster.clone(),
            name: name.to_owned(),
            size,
            ..BackupOffer::default()
        };
        for backup in self.backups(&repository)?.iter().rev() {
            let id = id(&backup.name, backup.bytes);
            if known.contains(&id) {
                continue;
            }
            let offer = match is_intact(&repository, backup) {
                // The server has pruned it.
                Err(BackupError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                    continue;
                }
                is_intact => is_intact?.then(|| BackupOffer {
                    is_manual: backup.kind == Kind::Manual,
                    ..offer(&backup.name, backup.bytes)
                }),
            };
            let path = repository.location(backup).into();
            found.push(Held { id, path, offer });
        }
        for (name, bytes) in self.snapshots()? {
            let (id, path) = (id(&name, bytes), self.data_dir.join(&name));
            if !SNAPSHOTS.contains(&name.as_str()) || known.contains(&id) {
                continue;
            }
            let info = verify_file(&path)?;
            if info.as_ref().is_none_or(|it| it.cluster_id == self.cluster) {
                let offer = info.map(|info| BackupOffer {
                    created_unix: info.created_unix,
                    ..offer(&name, bytes)
                });
                found.push(Held { id, path, offer });
            }
        }
        Ok(found)
    }

    pub(crate) fn backups(&self, repository: &Repository) -> Result<Vec<Backup>, BackupError> {
        repository.list(Some(&self.cluster))
    }

    /// Creates an empty file beside the backups, if there are any. A server that sees it has no copies of its own, but
    /// the same files.
    pub fn probe(&self) -> Result<Option<NamedTempFile>, BackupError> {
        let directory = self.directory();
        let create = || {
            tempfile::Builder::new()
                .prefix(PROBE)
                .tempfile_in(&directory)
        };
        (directory.is_dir().then(create).transpose())
            .map_err(BackupError::io("write to", directory.display()))
    }

    /// Deletes those with these IDs, and all unfinished files. No server may be running.
    pub fn delete(&self, ids: &[String]) -> Result<(), BackupError> {
        for (file, bytes) in self.snapshots()? {
            // The first is left by a save, and the second by a handover.
            let is_unfinished = |name: &&str| {
                (file.starts_with(name) && file.ends_with(".partial"))
                    || file == format!(".{name}.new")
            };
            if SNAPSHOTS.iter().any(is_unfinished) || ids.contains(&id(&file, bytes)) {
                let path = self.data_dir.join(&file);
                fs::remove_file(&path).map_err(BackupError::io("delete", path.display()))?;
            }
        }
        let repository = Repository::open(&self.config)?;
        for (file, _) in repository.entries(&self.cluster)?.files {
            if file.starts_with(PROBE) {
                repository.delete_file(&format!("{}/{file}", self.cluster))?;
            }
        }
        let mut backups = self.backups(&repository)?;
        backups.retain(|it| ids.contains(&id(&it.name, it.bytes)));
        self.delete_backups(&repository, &backups)?;
        sync(&self.data_dir)
    }

    /// Also deletes the unfinished ones, and the directories that are then empty.
    pub(crate) fn delete_backups(
        &self,
        repository: &Repository,
        backups: &[Backup],
    ) -> Result<(), BackupError> {
        for backup in backups {
            repository.delete(backup)?;
        }
        for (file, _) in repository.entries(&self.cluster)?.files {
            if file.starts_with('.') && file.ends_with(".pintle.zst.new") {
                repository.delete_file(&format!("{}/{file}", self.cluster))?;
            }
        }
        let directory = self.directory();
        if directory.is_dir() {
            sync(&directory)?;
        }
        let records = ["ledgers", "checks"].map(|name| directory.join(name));
        for path in records.into_iter().chain([directory, self.root()]) {
            let _not_empty = fs::remove_dir(path);
        }
        Ok(())
    }

    /// Whether this server has an intact copy of what is offered. Of an upgrade's snapshots, a server keeps only the last.
    pub(crate) fn has(
        &self,
        repository: &Repository,
        offer: &BackupOffer,
    ) -> Result<bool, BackupError> {
        if SNAPSHOTS.contains(&offer.name.as_str()) {
            let path = self.data_dir.join(&offer.name);
            let own = path.exists().then(|| verify_file(&path)).transpose()?;
            return match own.flatten() {
                Some(own) if own.cluster_id != self.cluster => Err(BackupError::invalid(
                    path.display().to_string(),
                    "a snapshot of this cluster; move it away",
                )),
                own => Ok(own.is_some_and(|own| own.created_unix >= offer.created_unix)),
            };
        }
        let is_probe = offer.probe.starts_with(PROBE) && !offer.probe.contains('/');
        if is_probe && self.directory().join(&offer.probe).exists() {
            return Err(BackupError::SharedDirectory);
        }
        let offered = self.parse(offer)?;
        for own in self.backups(repository)? {
            if own.id() == offered.id() && is_intact(repository, &own)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stores and verifies what [`Self::has`] did not find. It prunes nothing: the next backup does.
    pub(crate) fn store(
        &self,
        repository: &Repository,
        offer: &BackupOffer,
        data: &mut dyn Read,
    ) -> Result<(), BackupError> {
        let mut data = Counted(data.take(offer.size), &repository.progress);
        if SNAPSHOTS.contains(&offer.name.as_str()) {
            let path = self.data_dir.join(&offer.name);
            // The earlier one is replaced only by a verified file.
            let written = self.storage().write(&offer.name, &mut |out| {
                let verified = verify_snapshot_from(&path, &mut Tee(&mut data, out));
                verified.map(drop).map_err(|error| match error {
                    StoreError::Io { source, .. } => source,
                    error => io::Error::other(chain(&error)),
                })
            });
            return written.map_err(BackupError::io("write", path.display()));
        }
        let offered = self.parse(offer)?;
        let (damaged, others): (Vec<_>, Vec<_>) =
            (self.backups(repository)?.into_iter()).partition(|own| own.id() == offered.id());
        for backup in &damaged {
            repository.delete(backup)?;
        }
        let name = |_: Option<&Backup>| offered.copy_among(&others);
        let stored =
            repository.store(
                &self.cluster,
                offered.series,
                &name,
                &mut |out| match io::copy(&mut data, out)? {
                    bytes if bytes == offer.size => Ok(bytes),
                    _ => Err(ErrorKind::UnexpectedEof.into()),
                },
            );
        stored.map(drop)
    }

    fn parse(&self, offer: &BackupOffer) -> Result<Backup, BackupError> {
        let backup = Backup::parse(&self.cluster, &offer.name, offer.size);
        let backup = backup.ok_or_else(|| BackupError::invalid("offer", "the name of a backup"))?;
        let kind = if offer.is_manual {
            Kind::Manual
        } else {
            Kind::Scheduled
        };
        Ok(Backup { kind, ..backup })
    }
}

fn sync(directory: &Path) -> Result<(), BackupError> {
    File::open(directory)
        .and_then(|it| it.sync_all())
        .map_err(BackupError::io("sync", directory.display()))
}
