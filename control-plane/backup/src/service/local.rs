//! The unencrypted backups in this server's data directory: it takes those of a server that leaves, and deletes its own
//! once a destination has replaced them.

use std::future::pending;
use std::io::{self, BufRead, ErrorKind, Read};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use pintle_proto::node::BackupOffer;
use pintle_util::error::chain;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{Backups, POLL_INTERVAL};
use crate::catalog::Backup;
use crate::error::BackupError;
use crate::holdings::Holdings;
use crate::job::{Cluster, Worker};
use crate::priority;
use crate::repository::Repository;

/// The limit for one part of a file. This server's own backups wait meanwhile.
const RECEIVE_TIMEOUT: Duration = Duration::from_mins(2);

/// The parts of a file, for a thread that blocks.
struct Parts {
    receiver: mpsc::Receiver<io::Result<Bytes>>,
    current: Bytes,
}

impl BufRead for Parts {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.current.is_empty()
            && let Some(part) = self.receiver.blocking_recv()
        {
            self.current = part?;
        }
        Ok(&self.current)
    }

    fn consume(&mut self, length: usize) {
        self.current.advance(length);
    }
}

impl Read for Parts {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(into)?;
        self.consume(length);
        Ok(length)
    }
}

/// The time of the newest of a series' sorted `backups`, if `keep` of them decrypt and verify now.
pub(crate) fn verify_enough(
    repository: &Repository,
    backups: &[Backup],
) -> Result<Option<Timestamp>, BackupError> {
    let (mut missing, mut newest) = (repository.config.keep, None);
    for (older, backup) in backups.iter().enumerate().rev() {
        if missing == 0 || older + 1 < missing {
            break;
        }
        match repository.verify(backup) {
            Ok(_) => (missing, newest) = (missing - 1, newest.max(Some(backup.time))),
            Err(BackupError::Corrupt { .. } | BackupError::WrongKey(_)) => {}
            // It was pruned meanwhile.
            Err(BackupError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(newest.filter(|_| missing == 0))
}

/// Deletes the local backups of a server that has a destination.
struct Sweep<'a> {
    backups: &'a Backups,
    cluster: &'a dyn Cluster,
    holdings: Holdings,
    worker: Worker,
    /// As last listed.
    local: Vec<Backup>,
    /// The local backups and the destination's after the last verification. It is repeated only if they change.
    judged: Option<[Vec<Backup>; 2]>,
}

impl Sweep<'_> {
    async fn run(&mut self) -> Result<(), BackupError> {
        let Backups {
            config,
            store,
            writing,
            listed,
            ..
        } = self.backups;
        let holdings = self.holdings.clone();
        let local = (self.worker).run(&self.holdings.config, move |it| holdings.backups(it));
        self.local = local.await?;
        let (own, mut stored) = (self.backups.series()?, listed.lock().clone());
        stored.retain(|it| it.series == own);
        if self.local.is_empty()
            || stored.len() < config.keep
            || self.cluster.is_rollback_possible()
            || self.judged == Some([self.local.clone(), stored.clone()])
        {
            return Ok(());
        }
        // This server may not have known of an upgrade.
        store.linearizable().await?;
        if self.cluster.is_rollback_possible() {
            return Ok(());
        }
        let candidates = stored.clone();
        let newest = self.worker.run(config, move |repository| {
            priority::lower();
            verify_enough(repository, &candidates)
        });
        if let Some(newest) = newest.await? {
            // A later one is from a time without this destination, unless its date is wrong.
            let now = Timestamp::now();
            let (replaced, later): (Vec<_>, Vec<_>) =
                (self.local.iter().cloned()).partition(|it| it.time <= newest || it.time > now);
            let (holdings, count) = (self.holdings.clone(), replaced.len());
            let _writing = writing.lock().await;
            let deleted = self.worker.run(&self.holdings.config, move |repository| {
                holdings.delete_backups(repository, &replaced)
            });
            deleted.await?;
            tracing::info!(count, "deleted the unencrypted local backups");
            self.local = later;
        }
        self.judged = Some([self.local.clone(), stored]);
        Ok(())
    }

    /// What the status says of the backups that remain.
    fn note(&self, error: Option<BackupError>) -> Option<String> {
        let cause = match error {
            Some(error) => format!(": {}", chain(&error)),
            None if self.cluster.is_rollback_possible() => {
                " until the upgrade is finalized".to_owned()
            }
            None => format!(
                " until the destination has {} verified ones",
                self.backups.config.keep
            ),
        };
        let (count, place) = (self.local.len(), &self.holdings.config.destination);
        (count > 0).then(|| format!("{count} unencrypted backups remain in {place}{cause}"))
    }
}

impl Backups {
    /// Stores a file of a server that leaves, unless this one has it or `data` is empty. Returns whether this server
    /// then has a verified copy.
    pub async fn receive(
        &self,
        holdings: Holdings,
        offer: BackupOffer,
        mut data: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<bool, BackupError> {
        let _writing = self.writing.lock().await;
        let (sender, receiver) = mpsc::channel(1);
        let forward = async move {
            loop {
                let part = pintle_progress::timeout(RECEIVE_TIMEOUT, data.next()).await;
                let Some(part) = part.unwrap_or_else(|_| Some(Err(ErrorKind::TimedOut.into())))
                else {
                    break;
                };
                if sender.send(part).await.is_err() {
                    break;
                }
            }
            drop(sender);
            pending().await
        };
        let (worker, config) = (Worker::default(), holdings.config.clone());
        let store = worker.run(&config, move |repository| {
            priority::lower();
            if holdings.has(repository, &offer)? {
                return Ok(true);
            }
            let mut parts = Parts {
                receiver,
                current: Bytes::new(),
            };
            let first = parts.fill_buf();
            if (first.map_err(BackupError::io("receive", &offer.name))?).is_empty() {
                return Ok(false);
            }
            holdings.store(repository, &offer, &mut parts)?;
            tracing::info!(name = offer.name, "took over a backup of another server");
            Ok(true)
        });
        let is_stored = tokio::select! {
            stored = store => stored?,
            never = forward => never,
        };
        self.changed.notify_one();
        // A server that was removed keeps nothing for the cluster.
        self.store.linearizable().await?;
        Ok(is_stored)
    }

    /// Deletes the local backups once the destination has `keep` verified ones, and no upgrade can be rolled back.
    pub(super) async fn watch_local(&self, cluster: &dyn Cluster) {
        let holdings = cluster.holdings();
        let Some(holdings) = holdings.filter(|_| self.config.key_file.is_some()) else {
            return pending().await;
        };
        let mut sweep = Sweep {
            backups: self,
            cluster,
            holdings,
            worker: Worker::default(),
            local: Vec::new(),
            judged: None,
        };
        loop {
            let error = sweep.run().await.err();
            let pause = if error.is_some() || sweep.local.is_empty() {
                POLL_INTERVAL
            } else {
                self.config.damage_interval()
            };
            *self.unencrypted.lock() = sweep.note(error);
            tokio::select! {
                () = sleep(pause) => {}
                () = self.changed.notified() => {}
            }
        }
    }
}
