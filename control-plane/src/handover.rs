//! A server that is demoted gives its local backups to the other servers, so that it can delete its own.
//!
//! It offers each file to every server, and sends it to those that lack it. One verified copy is enough. This needs only the
//! data directory, so a server that is stopped or was removed can do it too.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use pintle_backup::{BackupError, Held, Holdings};
use pintle_pki::{Pki, PkiError, clock};
use pintle_progress::Progress;
use pintle_proto::node::backup_copies_client::BackupCopiesClient;
use pintle_proto::node::{BackupOffer, PushBackupRequest};
use pintle_store::MEMBER_NAME;
use pintle_util::error::chain;
use tokio::io::AsyncReadExt as _;
use tonic::transport::Channel;
use tonic::{Code, Status};

const STATE: &str = "control-plane";
const CHUNK_BYTES: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Since the last chunk. The server may have to finish a backup of its own, and then verifies the copy.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);
const LOCK_POLL: Duration = Duration::from_millis(100);

/// Why a server cannot give up its backups.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// The [`RoleLock`] cannot be taken.
    #[error("failed to lock {}", path.display())]
    Lock {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// No other server has a file, or could store it.
    #[error("failed to hand over {}, which no other server has: {causes}", path.display())]
    Unplaced {
        /// The first such file.
        path: PathBuf,
        /// What each server responded.
        causes: String,
    },
    /// This server's own files cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// It has no certificate to call the others with.
    #[error(transparent)]
    Pki(#[from] PkiError),
}

/// Keeps two servers that are demoted at the same time from each relying on the other's copy.
#[derive(Debug)]
pub struct RoleLock {
    _directory: File,
}

impl RoleLock {
    /// While it is held, this server confirms no copy to another.
    pub async fn leave(data_dir: &Path) -> Result<Self, HandoverError> {
        loop {
            if let Some(lock) = Self::take(data_dir, File::try_lock)? {
                return Ok(lock);
            }
            tokio::time::sleep(LOCK_POLL).await;
        }
    }

    /// `None` if this server is leaving.
    pub(crate) fn stay(data_dir: &Path) -> Result<Option<Self>, HandoverError> {
        Self::take(data_dir, File::try_lock_shared)
    }

    fn take(
        data_dir: &Path,
        lock: fn(&File) -> Result<(), TryLockError>,
    ) -> Result<Option<Self>, HandoverError> {
        let path = data_dir.join(STATE);
        let opened = File::open(&path).map_err(TryLockError::Error);
        match opened.and_then(|directory| lock(&directory).map(|()| directory)) {
            Ok(directory) => Ok(Some(Self {
                _directory: directory,
            })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(source)) => Err(HandoverError::Lock { path, source }),
        }
    }
}

/// Hands over the files whose ID is not in `done`, and adds those that [`Holdings::delete`] may now delete. Fails if any
/// is left.
pub async fn hand_over(
    data_dir: &Path,
    cluster: &str,
    servers: &[String],
    done: &mut Vec<String>,
) -> Result<(), HandoverError> {
    let (holdings, known) = (Holdings::new(data_dir, cluster, Vec::new()), done.clone());
    let listed = tokio::task::spawn_blocking(move || {
        Ok::<_, BackupError>((holdings.list(&known)?, holdings.probe()?))
    });
    let (held, probe) = listed.await.unwrap_or(Err(BackupError::Interrupted))?;
    let probe_name = probe.as_ref().and_then(|it| it.path().file_name());
    let probe_name = probe_name.unwrap_or_default().to_string_lossy();
    let mut files = Vec::new();
    for Held { id, path, offer } in held {
        if let Some(mut offer) = offer {
            offer.probe = probe_name.to_string();
            files.push(Offered { id, path, offer });
        } else {
            tracing::warn!(path = %path.display(), "a damaged backup is not handed over");
            done.push(id);
        }
    }
    if files.is_empty() {
        return Ok(());
    }
    let keys = data_dir.join(STATE).join("pki");
    let tls = Pki::stored_member_tls(&keys, MEMBER_NAME, clock::now())?.client;
    let mut calls = Vec::new();
    for server in servers {
        calls.push(Box::pin(give(tls.clone(), server, &files)));
    }
    let results = join_all(calls).await;
    let mut outcome = Ok(());
    for (index, file) in files.into_iter().enumerate() {
        let mut causes = Vec::new();
        for (server, results) in servers.iter().zip(&results) {
            match &results[index] {
                Ok(()) => done.push(file.id.clone()),
                // That is this server, or another that leaves.
                Err(status) if status.code() == Code::Aborted => {}
                Err(status) if status.code() == Code::Unimplemented => {
                    causes.push(format!("{server} runs an older release"));
                }
                Err(status) => causes.push(format!("{server}: {}", status.message())),
            }
        }
        if !done.contains(&file.id) {
            if causes.is_empty() {
                causes.push("every other server is down or being demoted".to_owned());
            }
            let (path, causes) = (file.path, causes.join("; "));
            outcome = outcome.and(Err(HandoverError::Unplaced { path, causes }));
        }
    }
    done.dedup();
    outcome
}

struct Offered {
    id: String,
    path: PathBuf,
    offer: BackupOffer,
}

/// For each file, whether the server has it afterwards.
async fn give(
    tls: rustls::ClientConfig,
    server: &str,
    files: &[Offered],
) -> Vec<Result<(), Status>> {
    let connecting = pintle_session::connect_as_member(tls, server);
    let mut client = match pintle_progress::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(channel)) => Ok(BackupCopiesClient::new(channel)),
        Ok(Err(error)) => Err(Status::unavailable(chain(&error))),
        Err(_stalled) => Err(Status::unavailable("timed out connecting")),
    };
    let mut results = Vec::new();
    for file in files {
        let result = match &mut client {
            Ok(client) => give_one(client, file).await,
            Err(status) => Err(status.clone()),
        };
        // A server that hangs would do so for each file.
        if let Err(status) = &result
            && status.code() == Code::DeadlineExceeded
        {
            client = Err(status.clone());
        }
        results.push(result);
    }
    results
}

async fn give_one(client: &mut BackupCopiesClient<Channel>, file: &Offered) -> Result<(), Status> {
    if push(client, &file.offer, None).await? {
        return Ok(());
    }
    let data = tokio::fs::File::open(&file.path).await?;
    if push(client, &file.offer, Some(data)).await? {
        return Ok(());
    }
    Err(Status::unavailable("it received no data"))
}

/// Returns whether the server has the file. It rejects one that an error of `data` has cut short.
async fn push(
    client: &mut BackupCopiesClient<Channel>,
    offer: &BackupOffer,
    data: Option<tokio::fs::File>,
) -> Result<bool, Status> {
    let progress = Progress::default();
    let first = PushBackupRequest {
        offer: Some(offer.clone()),
        ..PushBackupRequest::default()
    };
    let parts = stream::unfold((data, progress.clone()), |(file, progress)| async move {
        let (mut file, mut data) = (file?, BytesMut::with_capacity(CHUNK_BYTES));
        let length = file.read_buf(&mut data).await.ok()?;
        progress.advance();
        let part = PushBackupRequest {
            offer: None,
            data: data.freeze(),
        };
        (length > 0).then_some((part, (Some(file), progress)))
    });
    let request = stream::iter([first]).chain(parts);
    let response = progress.timeout(STALL_TIMEOUT, Box::pin(client.push(request)));
    match response.await {
        Ok(response) => Ok(response?.into_inner().is_stored),
        Err(stalled) => Err(Status::deadline_exceeded(stalled.to_string())),
    }
}
