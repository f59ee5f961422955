//! Copies a backup between the data directories of servers.
//!
//! Each server without a destination fetches the last backup from another. So any server can restore it, and a new
//! server gets it too. Workers have no part in this: the file holds the CA's key.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pintle_proto::node::ReadBackupResponse;
use pintle_util::error::chain;
use tokio::sync::mpsc;

use crate::catalog::{Backup, Kind};
use crate::config::BackupConfig;
use crate::error::BackupError;
use crate::job::{Cluster, Worker};
use crate::priority;
use crate::repository::Repository;

const CHUNK_BYTES: u64 = 1 << 20;

impl Repository {
    /// The backup whose ID starts with `id`. Fails if it is known to be damaged.
    fn with_id(&self, cluster: &str, id: &str) -> Result<Option<Backup>, BackupError> {
        let mut all = self.list(Some(cluster))?.into_iter();
        match all.rfind(|it| it.id().starts_with(id)) {
            Some(it) if self.damaged(cluster)?.contains(&it.name) => Err(BackupError::corrupt(
                &self.location(&it),
                "it failed a verification",
            )),
            found => Ok(found),
        }
    }

    /// A part of a backup in the data directory.
    pub(crate) fn chunk(
        &self,
        cluster: &str,
        id: &str,
        offset: u64,
    ) -> Result<Option<ReadBackupResponse>, BackupError> {
        let Some(backup) = self.with_id(cluster, id)? else {
            return Ok(None);
        };
        let (path, mut data) = (self.location(&backup), Vec::new());
        let read = File::open(&path).and_then(|mut file| {
            file.seek(SeekFrom::Start(offset))?;
            file.take(CHUNK_BYTES).read_to_end(&mut data)
        });
        read.map_err(BackupError::io("read", &path))?;
        Ok(Some(ReadBackupResponse {
            name: backup.name,
            size: backup.bytes,
            data: data.into(),
        }))
    }
}

/// One server's attempt to hold a backup.
pub(crate) struct Fetch<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) config: &'a BackupConfig,
    pub(crate) cluster: &'a dyn Cluster,
    pub(crate) cluster_id: &'a str,
    /// The backup's ID, or the start of it.
    pub(crate) id: &'a str,
    pub(crate) kind: Kind,
}

impl Fetch<'_> {
    /// Succeeds if this server has the backup afterwards.
    pub(crate) async fn run(&self) -> Result<(), BackupError> {
        let (cluster, id) = (self.cluster_id.to_owned(), self.id.to_owned());
        let own = self
            .worker
            .run(self.config, move |it| it.with_id(&cluster, &id));
        if own.await?.is_some() {
            return Ok(());
        }
        let mut offers = FuturesUnordered::new();
        for server in self.cluster.other_servers() {
            offers
                .push(async move { (self.cluster.read_backup(&server, self.id, 0).await, server) });
        }
        let mut result = Err(BackupError::NoCopy(None));
        while let Some((offer, server)) = offers.next().await {
            match offer {
                Ok(first) => result = self.download(&server, first).await,
                Err(error) => {
                    if let Err(BackupError::NoCopy(cause)) = &mut result {
                        *cause = Some(format!("{server}: {}", chain(&error)));
                    }
                }
            }
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Stores the copy, verifies it and then prunes, as for a backup of this server.
    async fn download(&self, server: &str, first: ReadBackupResponse) -> Result<(), BackupError> {
        let backup = Backup::parse(self.cluster_id, &first.name, first.size)
            .filter(|it| it.id().starts_with(self.id))
            .map(|it| Backup {
                kind: self.kind,
                ..it
            });
        let backup = backup.ok_or_else(|| BackupError::corrupt(server, "it sent another file"))?;
        let (sender, mut receiver) = mpsc::channel::<io::Result<bytes::Bytes>>(1);
        let receive = async {
            let (mut chunk, mut offset) = (Ok(first.data), 0);
            loop {
                let length = chunk.as_ref().map_or(0, bytes::Bytes::len);
                offset += length as u64;
                if sender.send(chunk).await.is_err() || length == 0 || offset >= first.size {
                    break;
                }
                chunk = self
                    .cluster
                    .read_backup(server, self.id, offset)
                    .await
                    .map(|it| it.data);
            }
            drop(sender);
            std::future::pending().await
        };
        let store = self.worker.run(self.config, move |repository| {
            priority::lower();
            let name = |last: Option<&Backup>| backup.copy_beside(last);
            let (copy, mut kept) =
                repository.store(&backup.cluster, backup.series, &name, &mut |out| {
                    let mut written = 0;
                    while written < backup.bytes {
                        let chunk = receiver
                            .blocking_recv()
                            .ok_or(io::ErrorKind::UnexpectedEof)??;
                        out.write_all(&chunk)?;
                        written += chunk.len() as u64;
                        repository.progress.advance();
                    }
                    Ok(written)
                })?;
            kept.retain(|it| it.sequence < copy.sequence);
            kept.push(copy.clone());
            repository.prune(&mut kept, &mut Vec::new()).map(|()| copy)
        });
        let copy = tokio::select! {
            stored = store => stored?,
            never = receive => never,
        };
        tracing::info!(name = copy.name, server, "copied and verified a backup");
        // Without a stored ledger, its readers derive one from the backup.
        drop(self.cluster.record(&copy).await);
        Ok(())
    }
}
