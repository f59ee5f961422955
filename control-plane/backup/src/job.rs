//! One backup, on a thread of its own, so that a hung destination blocks neither the schedule nor a shutdown.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use pintle_progress::Progress;
use pintle_proto::node::ReadBackupResponse;
use pintle_store::Store;
use pintle_util::error::chain;
use tokio::sync::{Mutex, oneshot};
use tokio_util::sync::CancellationToken;

use crate::catalog::{Backup, Kind};
use crate::config::{BackupConfig, Coverage};
use crate::error::BackupError;
use crate::holdings::Holdings;
use crate::keys::Keys;
use crate::ledger::Ledger;
use crate::priority;
use crate::repository::Repository;
use crate::series::Series;

/// Longer than the retries of an S3 request.
const STALL_TIMEOUT: Duration = Duration::from_mins(15);

/// What backups need from the control plane.
#[async_trait::async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Writes a snapshot that is dated `time`. Blocks.
    fn write_snapshot(&self, time: SystemTime, out: &mut dyn Write) -> io::Result<()>;

    /// A digest of the CA. When it changes, a backup is due.
    fn ca_digest(&self) -> String;

    /// Records a Warning Event.
    fn warn(&self, reason: &str, message: &str);

    /// The unencrypted copies of the state on this server.
    fn holdings(&self) -> Option<Holdings> {
        None
    }

    /// The addresses of the other servers.
    fn other_servers(&self) -> Vec<String> {
        Vec::new()
    }

    /// Calls [`Backups::read`](crate::Backups::read) on one of them.
    async fn read_backup(
        &self,
        _server: &str,
        _id: &str,
        _offset: u64,
    ) -> io::Result<ReadBackupResponse> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether an upgrade could still be rolled back to 0.6.0.
    fn is_rollback_possible(&self) -> bool {
        false
    }

    /// Runs before the state is read. An error is reported, and the backup continues.
    async fn before(&self, _config: &BackupConfig) -> Result<(), String> {
        Ok(())
    }

    /// Runs if the state could not be stored, with the remaining backups. It frees what space it can.
    async fn reclaim(&self, _kept: &[Backup]) {}

    /// Draws up and stores the ledger of a new backup. An error is reported.
    async fn record(&self, _backup: &Backup) -> Result<Ledger, String> {
        Ok(Ledger::default())
    }

    /// Runs after pruning, with the remaining backups of the series from oldest to newest. An error is reported.
    async fn after(&self, _config: &BackupConfig, _kept: &[Backup]) -> Result<(), String> {
        Ok(())
    }
}

/// A backup that was stored and read back.
#[derive(Debug)]
pub struct Outcome {
    /// The backup.
    pub backup: Backup,
    /// Its path or URL.
    pub location: String,
    /// The ID of the key that encrypts it.
    pub key: Option<String>,
    /// `None` if it could not be drawn up.
    pub ledger: Option<Ledger>,
    /// The names of the backups that it has displaced.
    pub pruned: Vec<String>,
    /// The other steps that failed, such as saving a claim or pruning.
    pub errors: Vec<String>,
}

/// Runs at most one thread at a time.
#[derive(Default)]
pub struct Worker(Arc<Mutex<()>>);

impl Worker {
    pub(crate) async fn back_up(
        &self,
        config: &BackupConfig,
        store: &Store,
        cluster: &Arc<dyn Cluster>,
        kind: Kind,
    ) -> Result<Outcome, BackupError> {
        let before = cluster.before(config).await;
        let (mut saved, mut made_room) =
            (self.save(config, store, cluster, kind).await, Vec::new());
        if matches!(
            saved,
            Err(BackupError::Io { .. } | BackupError::Corrupt { .. })
        ) {
            // The destination may be full of what the next success would have deleted.
            let (id, series) = (store.cluster_id().to_owned(), Series::of(store)?);
            let is_full = matches!(&saved, Err(BackupError::Io { source, .. })
                if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded));
            let pruned = self.run(config, move |repository| {
                repository.prune_without_new(&id, series, is_full)
            });
            if let Ok((kept, pruned)) = pruned.await
                && (!pruned.is_empty()
                    || config.coverage(cluster.is_rollback_possible()) != Coverage::StateOnly)
            {
                if is_full && !pruned.is_empty() {
                    let message = format!(
                        "the destination is full, so {} was deleted",
                        pruned.join(", ")
                    );
                    tracing::warn!("{message}");
                    cluster.warn("BackupDeleted", &message);
                }
                cluster.reclaim(&kept).await;
                (saved, made_room) = (self.save(config, store, cluster, kind).await, pruned);
            }
        }
        let (mut outcome, kept) = saved?;
        outcome.pruned.append(&mut made_room);
        let mut errors = Vec::from_iter(before.err());
        match cluster.record(&outcome.backup).await {
            Ok(ledger) => {
                errors.extend(ledger.failure());
                outcome.ledger = Some(ledger);
            }
            Err(error) => errors.push(error),
        }
        errors.append(&mut outcome.errors);
        errors.extend(cluster.after(config, &kept).await.err());
        let checked = self.run(config, move |repository| {
            let mut damaged = Vec::new();
            let result = repository.scrub_states(&kept, Timestamp::now(), &mut |it| {
                damaged.push(it.name.clone());
            });
            Ok((damaged, result))
        });
        let (damaged, result) = (checked.await).unwrap_or_else(|error| (Vec::new(), Err(error)));
        // No failure of this backup, which supersedes them.
        for name in damaged {
            let message = format!("the backup {name} is damaged");
            tracing::warn!("{message}");
            cluster.warn("BackupDamaged", &message);
        }
        let failed = |error| format!("failed to check the kept backups: {}", chain(&error));
        errors.extend(result.err().map(failed));
        Ok(Outcome { errors, ..outcome })
    }

    /// Stores the state and prunes. Also returns the remaining backups.
    async fn save(
        &self,
        config: &BackupConfig,
        store: &Store,
        cluster: &Arc<dyn Cluster>,
        kind: Kind,
    ) -> Result<(Outcome, Vec<Backup>), BackupError> {
        // A partitioned server must not store stale state as the newest backup.
        store.linearizable().await?;
        let (id, source) = (store.cluster_id().to_owned(), Arc::clone(cluster));
        let series = Series::of(store)?;
        let job = self.run(config, move |repository| {
            let time = Timestamp::now();
            let (backup, mut kept) = priority::yielding(
                |out| source.write_snapshot(time.into(), out),
                |snapshot| repository.save(&id, series, kind, time, snapshot),
            )?;
            kept.push(backup.clone());
            let mut pruned = Vec::new();
            let error = repository.prune(&mut kept, &mut pruned).err();
            let outcome = Outcome {
                location: repository.location(&backup),
                backup,
                key: repository.keys.as_ref().map(Keys::id),
                ledger: None,
                pruned,
                errors: error.iter().map(|error| chain(error)).collect(),
            };
            Ok((outcome, kept))
        });
        job.await
    }

    /// Whether a thread runs, perhaps one that hangs in the kernel after its caller has given up.
    pub fn is_busy(&self) -> bool {
        self.0.try_lock().is_err()
    }

    /// Dropping the future cancels the repository's requests and writes.
    pub async fn run<T: Send + 'static>(
        &self,
        config: &BackupConfig,
        work: impl FnOnce(&Repository) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let (config, destination) = (config.clone(), config.destination.to_string());
        let Ok(running) = Arc::clone(&self.0).try_lock_owned() else {
            return Err(BackupError::Blocked(destination));
        };
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let (send, result) = oneshot::channel();
        let progress = Progress::default();
        let steps = progress.clone();
        let thread = std::thread::Builder::new().name("pintle-backup".to_owned());
        let started = thread.spawn(move || {
            let result = Repository::open_until(&config, cancel, steps).and_then(|it| work(&it));
            drop(running);
            drop(send.send(result));
        });
        started.map_err(BackupError::io("start", "the backup thread"))?;
        match progress.timeout(STALL_TIMEOUT, result).await {
            Ok(result) => result.unwrap_or(Err(BackupError::Interrupted)),
            Err(_) => Err(BackupError::Timeout(destination)),
        }
    }
}
