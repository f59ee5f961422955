//! The backups in a destination: `CLUSTER/NAME.pintle.zst.age`, or without `.age` for local snapshots.
//!
//! The empty file `NAME.manual` beside one says that it is no scheduled backup. 0.6.0 ignores that file, and so still
//! reads such a backup.
//!
//! There is no index and no lock. Files with other names are never read or deleted.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use pintle_progress::Progress;
use pintle_store::{SnapshotInfo, StoreError, verify_snapshot_from};
use pintle_util::sort::{CollectTree as _, Order as _};
use tokio_util::sync::CancellationToken;

use crate::catalog::{self, Backup, Kind, Retention};
use crate::config::{BackupConfig, Destination};
use crate::error::{BackupError, BucketError};
use crate::keys::Keys;
use crate::series::Series;
use crate::storage::directory::Directory;
use crate::storage::s3::{self, Bucket};
use crate::storage::{Checked, Contents, Counted, Listing, Storage};

const ZSTD_LEVEL: i32 = 1;
const MANUAL: &str = ".manual";

impl BackupConfig {
    /// Refuses unusable settings, keys and credentials. It does not access the destination, which may be down.
    pub fn check(&self) -> Result<(), BackupError> {
        if let Destination::S3(config) = &self.destination {
            s3::client(config, Progress::default())?;
        }
        self.keys().map(drop)
    }

    pub(crate) fn keys(&self) -> Result<Option<Keys>, BackupError> {
        self.key_file.as_deref().map(Keys::load).transpose()
    }
}

/// An open destination. Its methods block, and it must not be used or dropped in async context.
pub struct Repository {
    pub(crate) config: BackupConfig,
    pub(crate) storage: Box<dyn Storage>,
    pub(crate) cancel: CancellationToken,
    /// Advances with the data that is written or read.
    pub(crate) progress: Progress,
    pub(crate) keys: Option<Keys>,
}

/// A snapshot in a file without a name, so that no crash leaves the plaintext behind.
#[derive(Debug)]
pub struct Extracted(File);

impl Extracted {
    /// Copies `plaintext` onto the file system on which `directory` is or would be. The caller verifies the result.
    pub fn from_reader(
        plaintext: &mut dyn Read,
        directory: &Path,
        read_error: &dyn Fn(io::Error) -> BackupError,
    ) -> Result<Self, BackupError> {
        let directory = directory
            .ancestors()
            .find(|it| it.is_dir())
            .unwrap_or(Path::new("."));
        let failed = BackupError::io("use a temporary file in", directory.display());
        let mut file = tempfile::tempfile_in(directory).map_err(&failed)?;
        io::copy(plaintext, &mut file).map_err(|error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => failed(error),
            _ => read_error(error),
        })?;
        Ok(Self(file))
    }

    /// Valid in this process, until `self` is dropped.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

impl Repository {
    /// Reads the keys and credentials.
    pub fn open(config: &BackupConfig) -> Result<Self, BackupError> {
        Self::open_until(config, CancellationToken::new(), Progress::default())
    }

    pub(crate) fn open_until(
        config: &BackupConfig,
        cancel: CancellationToken,
        progress: Progress,
    ) -> Result<Self, BackupError> {
        let keys = config.keys()?;
        let storage: Box<dyn Storage> = match &config.destination {
            Destination::Directory(root) => Box::new(Directory {
                root: root.clone(),
                creates_root: keys.is_none(),
                preallocated: config.preallocated.clone(),
            }),
            Destination::S3(config) => {
                Box::new(Bucket::open(config, cancel.clone(), progress.clone())?)
            }
        };
        Ok(Self {
            config: config.clone(),
            storage,
            cancel,
            progress,
            keys,
        })
    }

    /// The settings with which it was opened.
    pub fn config(&self) -> &BackupConfig {
        &self.config
    }

    /// The path or URL of a backup.
    pub fn location(&self, backup: &Backup) -> String {
        format!("{}/{}", self.config.destination, self.path(backup))
    }

    /// The backups of one cluster or of all, sorted.
    pub fn list(&self, cluster: Option<&str>) -> Result<Vec<Backup>, BackupError> {
        let mut clusters = match cluster {
            Some(cluster) => vec![cluster.to_owned()],
            None => self.entries("")?.directories,
        };
        clusters.retain(|id| id.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-'));
        let mut backups = Vec::new();
        for cluster in clusters {
            backups.extend(self.backups_among(&cluster, &self.entries(&cluster)?.files));
        }
        backups.order();
        Ok(backups)
    }

    /// The backups of one series, sorted.
    pub fn list_series(&self, cluster: &str, series: Series) -> Result<Vec<Backup>, BackupError> {
        let mut backups = self.list(Some(cluster))?;
        backups.retain(|it| it.series == series);
        Ok(backups)
    }

    /// The backup with this name, file name, location or unique start of its name, or else the newest. It guesses neither
    /// the cluster nor the series.
    pub fn find(
        &self,
        cluster: Option<&str>,
        series: Option<Series>,
        name: Option<&str>,
    ) -> Result<Backup, BackupError> {
        self.find_until(cluster, series, name, None)
    }

    /// As [`Self::find`], among the backups that were taken up to the time `until`.
    pub fn find_until(
        &self,
        cluster: Option<&str>,
        series: Option<Series>,
        name: Option<&str>,
        until: Option<Timestamp>,
    ) -> Result<Backup, BackupError> {
        let mut found = self.list(cluster)?;
        found.retain(|it| series.is_none_or(|series| it.series == series));
        if let Some(name) = name.filter(|name| *name != "latest") {
            found = self.named(found, name)?;
        }
        if let Some(until) = until
            && let Some(oldest) = found.iter().map(|backup| backup.time).min()
        {
            found.retain(|backup| backup.time <= until);
            if found.is_empty() {
                return Err(BackupError::TooEarly { until, oldest });
            }
        }
        let mut clusters: Vec<_> = found.iter().map(|it| it.cluster.clone()).collect();
        clusters.dedup();
        if clusters.len() > 1 {
            return Err(BackupError::Ambiguous(clusters));
        }
        let describe = |series: &[Backup]| {
            let (
                Backup {
                    series: id, name, ..
                },
                count,
            ) = (series.last()?, series.len());
            Some(format!(
                "{id}: {count} backups, of which the newest is {name}"
            ))
        };
        let series = found.chunk_by(|a, b| a.series == b.series);
        let series: Vec<_> = series.filter_map(describe).collect();
        if series.len() > 1 {
            return Err(BackupError::SeveralSeries(series));
        }
        found
            .pop()
            .ok_or_else(|| BackupError::NotFound(self.config.destination.to_string()))
    }

    fn named(&self, mut backups: Vec<Backup>, name: &str) -> Result<Vec<Backup>, BackupError> {
        let is_exact = |backup: &Backup| {
            backup.name == name.trim_end_matches(self.extension()) || self.location(backup) == name
        };
        if backups.iter().any(is_exact) {
            backups.retain(is_exact);
            return Ok(backups);
        }
        backups.retain(|backup| !name.is_empty() && backup.name.starts_with(name));
        match &backups[..] {
            [first, .., last] => Err(BackupError::SeveralNames {
                prefix: name.to_owned(),
                count: backups.len(),
                examples: [first.name.clone(), last.name.clone()],
            }),
            _ => Ok(backups),
        }
    }

    /// Downloads, decrypts and verifies every byte of a backup.
    pub fn verify(&self, backup: &Backup) -> Result<SnapshotInfo, BackupError> {
        self.verify_plaintext(backup, &mut self.plaintext(backup)?)
    }

    /// Downloads and verifies a backup, onto the file system on which `directory` is or would be.
    pub fn extract(&self, backup: &Backup, directory: &Path) -> Result<Extracted, BackupError> {
        let read_error = |error| self.read_error(backup, error);
        let extracted =
            Extracted::from_reader(&mut self.plaintext(backup)?, directory, &read_error)?;
        let failed = BackupError::io("use a temporary file in", directory.display());
        self.verify_plaintext(backup, &mut File::open(extracted.path()).map_err(failed)?)?;
        Ok(extracted)
    }

    /// Stores `snapshot`, which is dated `time`, and reads it back. Returns it with those that precede it in its series.
    pub(crate) fn save(
        &self,
        cluster: &str,
        series: Series,
        kind: Kind,
        time: Timestamp,
        snapshot: Contents<'_>,
    ) -> Result<(Backup, Vec<Backup>), BackupError> {
        let name = |last: Option<&Backup>| {
            let sequence = last.map_or(1, |it| it.sequence.saturating_add(1));
            Backup {
                kind,
                ..Backup::new(cluster, series, sequence, time, rand::random())
            }
        };
        self.store(cluster, series, &name, &mut |out| {
            self.encode(snapshot, out)
        })
    }

    /// As [`Self::save`], for a `file` that returns its size. `name` gets the newest backup of the series.
    pub(crate) fn store(
        &self,
        cluster: &str,
        series: Series,
        name: &dyn Fn(Option<&Backup>) -> Backup,
        file: &mut dyn FnMut(&mut dyn Write) -> io::Result<u64>,
    ) -> Result<(Backup, Vec<Backup>), BackupError> {
        let files = self.entries(cluster)?.files;
        let mut older = self.backups_among(cluster, &files);
        older.retain(|it| it.series == series);
        for (file, _) in &files {
            if self.is_leftover(cluster, series, file, &older) {
                self.discard(&format!("{cluster}/{file}"));
            }
        }
        let mut backup = name(older.last());
        let path = self.path(&backup);
        let failed = BackupError::io("write a backup to", &self.config.destination);
        // First, so that no crash leaves a manual backup that displaces a scheduled one.
        if backup.kind == Kind::Manual {
            let marked = self.storage.write(&marker(&backup), &mut |_| Ok(()));
            marked.map_err(&failed)?;
        }
        let written = self.storage.write(&path, &mut |out| {
            backup.bytes = file(out)?;
            Ok(())
        });
        written.map_err(&failed)?;
        self.verify(&backup).inspect_err(|_| self.discard(&path))?;
        Ok((backup, older))
    }

    /// Whether a crash or a failure in this series, which has `backups`, has left the file.
    fn is_leftover(&self, cluster: &str, series: Series, file: &str, backups: &[Backup]) -> bool {
        let marked = |file: &str| Backup::parse(cluster, file.strip_suffix(MANUAL)?, 0);
        // See `atomic::replace`.
        if let Some(partial) = file
            .strip_prefix('.')
            .and_then(|it| it.strip_suffix(".new"))
        {
            let owner = self.parse(cluster, partial, 0).or_else(|| marked(partial));
            return owner.is_some_and(|it| it.series == series);
        }
        // Another server may still be writing a backup with the highest number.
        marked(file).is_some_and(|owner| {
            backups.last().is_some_and(|last| owner.precedes(last))
                && !backups.iter().any(|it| it.name == owner.name)
        })
    }

    /// Deletes the expired ones of a series' `backups`, whose last one is verified. Those that it fails to delete stay
    /// listed, and the names of the others are added to `pruned`.
    pub(crate) fn prune(
        &self,
        backups: &mut Vec<Backup>,
        pruned: &mut Vec<String>,
    ) -> Result<(), BackupError> {
        self.remove(self.expired(backups), backups, pruned)
    }

    fn remove(
        &self,
        expired: Vec<Backup>,
        backups: &mut Vec<Backup>,
        pruned: &mut Vec<String>,
    ) -> Result<(), BackupError> {
        let mut result = Ok(());
        for backup in expired {
            match self.storage.delete(&self.path(&backup)) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    result = Err(BackupError::io("prune", self.location(&backup))(error));
                }
                _ => {
                    if backup.kind == Kind::Manual {
                        self.discard(&marker(&backup));
                    }
                    backups.retain(|it| *it != backup);
                    pruned.push(backup.name);
                }
            }
        }
        self.prune_ledgers(backups)?;
        // Only the marker of the newest backup matters to the servers.
        if let Some(newest) = backups.last() {
            let unreadable = self.unreadable(&newest.cluster)?;
            for older in unreadable.iter().filter(|it| it.precedes(newest)) {
                self.forget_checks(&older.cluster, &older.name)?;
            }
        }
        result
    }

    /// Prunes after a backup that failed. Returns the remaining backups, and the names of the deleted ones.
    ///
    /// If the destination `is_full` and nothing has expired, the oldest backup that only the default of `keepDaily` or
    /// `keepWeekly` keeps gives way: a default must not stop new backups.
    pub(crate) fn prune_without_new(
        &self,
        cluster: &str,
        series: Series,
        is_full: bool,
    ) -> Result<(Vec<Backup>, Vec<String>), BackupError> {
        let (mut backups, mut pruned) = (self.list_series(cluster, series)?, Vec::new());
        let mut expired = self.expired(&backups);
        if is_full
            && expired.is_empty()
            && let Some(newest) = backups.last()
        {
            let chosen = Retention {
                days: self.config.keep_daily.unwrap_or(0),
                weeks: self.config.keep_weekly.unwrap_or(0),
                ..self.retention()
            };
            let optional = catalog::expired(&backups, chosen);
            let bytes: u64 = optional.iter().map(|backup| backup.bytes).sum();
            // If other files have filled the file system, retries would delete all of these and still store nothing.
            // The new backup is about as large as the newest one.
            let shortfall = self.storage.shortfall(newest.bytes);
            if shortfall.is_ok_and(|shortfall| shortfall <= bytes) {
                expired.extend(optional.into_iter().min());
            }
        }
        if !expired.is_empty() && backups.last().is_some_and(|last| self.verify(last).is_ok()) {
            self.remove(expired, &mut backups, &mut pruned)?;
        }
        Ok((backups, pruned))
    }

    fn retention(&self) -> Retention {
        Retention {
            recent: self.config.keep,
            days: self.config.days(),
            weeks: self.config.weeks(),
            max_size: self.max_size(),
        }
    }

    fn expired(&self, backups: &[Backup]) -> Vec<Backup> {
        let mut expired = catalog::expired(backups, self.retention());
        expired.order();
        expired
    }

    /// Deletes a backup with its records, but not the data of its volumes. After an interruption it is still listed.
    pub fn delete(&self, backup: &Backup) -> Result<(), BackupError> {
        self.delete_ledger(backup)?;
        self.forget_checks(&backup.cluster, &backup.name)?;
        self.forget_states(backup)?;
        self.delete_file(&marker(backup))?;
        self.delete_file(&self.path(backup))
    }

    fn discard(&self, path: &str) {
        if let Err(error) = self.storage.delete(path) {
            tracing::warn!(path, %error, "failed to delete a leftover of a backup");
        }
    }

    /// Returns the number of bytes written.
    fn encode(&self, snapshot: Contents<'_>, out: &mut dyn Write) -> io::Result<u64> {
        let mut total = 0;
        let mut out = Checked(out, |bytes: u64| {
            total += bytes;
            self.progress.advance();
            if self.cancel.is_cancelled() {
                return Err(io::Error::from(ErrorKind::TimedOut));
            }
            if total > self.max_size() / 2 {
                return Err(io::Error::other("it is larger than half of backup.maxSize"));
            }
            Ok(())
        });
        let mut compress = |out: &mut dyn Write| {
            let mut compressed = zstd::Encoder::new(out, ZSTD_LEVEL)?;
            snapshot(&mut compressed)?;
            compressed.finish().map(drop)
        };
        if let Some(keys) = &self.keys {
            keys.encrypt(&mut out, compress)?;
        } else {
            compress(&mut out)?;
        }
        Ok(total)
    }

    pub(crate) fn plaintext(&self, backup: &Backup) -> Result<Box<dyn Read + '_>, BackupError> {
        let location = self.location(backup);
        let failed = BackupError::io("read", &location);
        let stored = self.storage.read(&self.path(backup)).map_err(&failed)?;
        let mut input: Box<dyn Read + '_> = Box::new(Counted(stored, &self.progress));
        if let Some(keys) = &self.keys {
            input = keys.decrypt(&location, input)?;
        }
        Ok(Box::new(zstd::Decoder::new(input).map_err(&failed)?))
    }

    fn verify_plaintext(
        &self,
        backup: &Backup,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo, BackupError> {
        let location = self.location(backup);
        let info =
            verify_snapshot_from(Path::new(&location), input).map_err(|error| match error {
                StoreError::Io { source, .. } => self.read_error(backup, source),
                StoreError::Corrupt { detail, .. } => BackupError::corrupt(&location, detail),
                error => error.into(),
            })?;
        if info.cluster_id != backup.cluster
            || info.created_unix.cast_signed() != backup.time.as_second()
        {
            return Err(BackupError::corrupt(
                &location,
                "it is of another cluster or time than its path says",
            ));
        }
        Ok(info)
    }

    /// Tells the storage's errors from those of the decoders.
    fn read_error(&self, backup: &Backup, error: io::Error) -> BackupError {
        let location = self.location(backup);
        if error.raw_os_error().is_some()
            || matches!(error.get_ref(), Some(it) if it.is::<BucketError>())
        {
            return BackupError::io("read", location)(error);
        }
        BackupError::corrupt(&location, error.to_string())
    }

    pub(crate) fn entries(&self, directory: &str) -> Result<Listing, BackupError> {
        self.storage
            .list(directory)
            .map_err(BackupError::io("list", &self.config.destination))
    }

    fn parse(&self, cluster: &str, file: &str, bytes: u64) -> Option<Backup> {
        Backup::parse(cluster, file.strip_suffix(self.extension())?, bytes)
    }

    /// Sorted.
    fn backups_among(&self, cluster: &str, files: &[(String, u64)]) -> Vec<Backup> {
        let marked = files
            .iter()
            .filter_map(|(file, _)| file.strip_suffix(MANUAL));
        let manual: BTreeSet<_> = marked.collect_tree();
        let mut backups = Vec::new();
        for (file, bytes) in files {
            if let Some(mut backup) = self.parse(cluster, file, *bytes) {
                if manual.contains(backup.name.as_str()) {
                    backup.kind = Kind::Manual;
                }
                backups.push(backup);
            }
        }
        backups.order();
        backups
    }

    fn path(&self, backup: &Backup) -> String {
        format!("{}/{}{}", backup.cluster, backup.name, self.extension())
    }

    /// With a key, an unencrypted file is not a backup: nothing authenticates it.
    fn extension(&self) -> &'static str {
        if self.keys.is_some() {
            ".pintle.zst.age"
        } else {
            ".pintle.zst"
        }
    }

    fn max_size(&self) -> u64 {
        self.config.max_size.unwrap_or(u64::MAX)
    }
}

fn marker(backup: &Backup) -> String {
    format!("{}/{}{MANUAL}", backup.cluster, backup.name)
}
