//! Performs the upgrade requests that arrive through the node's session, one at a time.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pintle_agent::stream::upgrade::Call;
use pintle_progress::timeout;
use pintle_proto::admin::StatusResponse;
use pintle_util::error::chain;
use tokio::io::AsyncWriteExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::spawn_blocking;

use crate::error::{Error, Result, ensure};
use crate::staged::build::{self, Build};
use crate::staged::protocol::{self, Phase, Record, Report, Request};
use crate::staged::restart::{self, Mode, OWN_BINARY, TRIAL_REQUESTED};
use crate::staged::{Slot, installed};

/// What the staged binary must leave free for the store and the pods.
const SPARE_BYTES: u64 = 256 << 20;
/// A chunk shares a thin link with the node's state and images. A broken session ends the copy at once.
const CHUNK_TIMEOUT: Duration = Duration::from_mins(2);

/// The running instance.
#[tonic::async_trait]
pub trait Node: Send + Sync {
    /// Its checks, with their IDs.
    async fn status(&self) -> StatusResponse;
    /// Makes it stop and leave its pods running.
    fn shut_down(&self);
    /// Responds to a request that is not an upgrade's. Those share the channel, so that the two never overlap.
    async fn other_request(&self, request: &[u8]) -> Option<std::result::Result<Vec<u8>, String>>;
}

/// This machine's side of an upgrade.
pub struct Machine {
    running: Box<dyn Node>,
    slot: Slot,
    commit: &'static str,
    is_watched: bool,
    sha256: OnceCell<String>,
}

async fn hash(path: PathBuf) -> Result<String> {
    spawn_blocking(move || build::sha256(&path)).await?
}

impl Machine {
    /// `commit` is that of the running binary.
    pub fn new(running: Box<dyn Node>, slot: Slot, commit: &'static str) -> Self {
        Self {
            running,
            slot,
            commit,
            is_watched: Mode::current() == Some(Mode::Watched),
            sha256: OnceCell::new(),
        }
    }

    /// Returns when the agent has closed the channel.
    pub async fn serve(&self, calls: &mut mpsc::Receiver<Call>) {
        while let Some(mut call) = calls.recv().await {
            let response = match self.running.other_request(&call.request).await {
                Some(response) => response,
                None => Box::pin(self.handle(&mut call))
                    .await
                    .map_err(|it| chain(&it)),
            };
            let _disconnected = call.reply.send(response);
        }
    }

    async fn handle(&self, call: &mut Call) -> Result<Vec<u8>> {
        match serde_json::from_slice(&call.request).map_err(Error::Request)? {
            Request::Report => {}
            Request::Stage { sha256, bytes } => {
                let is_idle = !self.is_watched && !TRIAL_REQUESTED.load(Ordering::SeqCst);
                ensure(is_idle, Error::Busy)?;
                self.clear().await?;
                if let Err(error) = self.stage(sha256, bytes, call).await {
                    self.clear().await?;
                    return Err(error);
                }
            }
            Request::Activate { sha256, timeout } => self.activate(&sha256, timeout).await?,
            Request::CheckInstall => self.install(true).await?,
            Request::Install => self.install(false).await?,
            Request::Clear => {
                if let Some(record) = self.slot.load()?.filter(|_| self.is_watched) {
                    restart::check_settings(&record.installed).await?;
                }
                self.clear().await?;
            }
        }
        let sha256 = self.sha256.get_or_try_init(|| async {
            match self.slot.load()?.filter(|_| self.is_watched) {
                Some(record) => Ok(record.sha256),
                None => hash(OWN_BINARY.into()).await,
            }
        });
        let sha256 = sha256.await?.clone();
        let status = self.running.status().await;
        Ok(serde_json::to_vec(&Report {
            build: Build::own(self.commit)?,
            sha256,
            is_watched: self.is_watched,
            problem: protocol::problem(&status, &protocol::tolerable(&status)),
            record: self.slot.load()?,
        })?)
    }

    async fn clear(&self) -> Result<()> {
        let slot = self.slot.clone();
        spawn_blocking(move || slot.clear()).await?
    }

    async fn save(&self, record: Record, phase: Phase) -> Result<()> {
        let slot = self.slot.clone();
        spawn_blocking(move || {
            slot.sync_parent()?;
            slot.save(&record, phase)
        })
        .await?
    }

    async fn stage(&self, sha256: String, bytes: u64, call: &mut Call) -> Result<()> {
        let installed = fallback().await?;
        let binary = self.slot.binary();
        let received = self.receive(bytes, call).await;
        received.map_err(|it| Error::Receive(binary.clone(), it.into()))?;
        ensure(hash(binary.clone()).await? == sha256, Error::Incomplete)?;
        let (from, to) = (Build::own(self.commit)?, Build::of(&binary).await?);
        from.check_successor(&to)?;
        tracing::info!(%to, sha256, "staged an upgrade");
        let record = Record {
            phase: Phase::Staged,
            installed,
            from,
            to,
            sha256,
            timeout: Duration::ZERO,
            tolerated: Vec::new(),
        };
        self.save(record, Phase::Staged).await
    }

    async fn receive(&self, bytes: u64, call: &mut Call) -> Result<()> {
        let dir = &self.slot.dir;
        std::fs::DirBuilder::new().mode(0o700).create(dir)?;
        installed::check_space(dir, bytes.saturating_add(SPARE_BYTES))?;
        let mut options = tokio::fs::File::options();
        options.write(true).create_new(true).mode(0o755);
        let mut file = options.open(self.slot.binary()).await?;
        let mut left = bytes;
        while let Some(chunk) = timeout(CHUNK_TIMEOUT, call.body.recv())
            .await
            .map_err(io::Error::other)?
        {
            left = left.checked_sub(chunk.len() as u64).ok_or(Error::Grown)?;
            file.write_all(&chunk).await?;
        }
        file.flush().await?;
        Ok(file.sync_all().await?)
    }

    async fn activate(&self, sha256: &str, timeout: Duration) -> Result<()> {
        let record = self.slot.load()?.filter(|it| it.sha256 == sha256);
        let record = record.ok_or(Error::Unstaged)?;
        if record.phase != Phase::Staged {
            return Ok(());
        }
        tracing::info!(to = %record.to, "restarting for an upgrade");
        let record = Record {
            installed: fallback().await?,
            timeout,
            tolerated: protocol::tolerable(&self.running.status().await),
            ..record
        };
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        self.slot.set_stopping(false);
        self.save(record, Phase::Trial).await?;
        TRIAL_REQUESTED.store(true, Ordering::SeqCst);
        // Outlives the node's tasks: a signal while they drain still stops the process.
        tokio::spawn(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            TRIAL_REQUESTED.store(false, Ordering::SeqCst);
        });
        self.running.shut_down();
        Ok(())
    }

    async fn install(&self, is_dry_run: bool) -> Result<()> {
        let record = match self.slot.load()? {
            Some(record) if record.phase == Phase::Healthy => record,
            Some(record) if record.phase != Phase::Installed => {
                return Err(Error::Refused(record.to_string()));
            }
            _ => return Ok(()),
        };
        let (path, binary) = (record.installed.clone(), self.slot.binary());
        restart::check_settings(&binary).await?;
        let present = Build::of(&path).await;
        let is_packaged =
            present.is_ok_and(|it| it != record.from && it.is_same_release(&record.to));
        let (sha256, to) = (record.sha256.clone(), record.to.clone());
        spawn_blocking(move || {
            if is_packaged || build::sha256(&path)? == sha256 {
                return Ok(());
            }
            installed::check_replaceable(&path, to.bytes)
                .map_err(|it| Error::Irreplaceable(chain(&it), to.to_string()))?;
            ensure(
                build::sha256(&binary)? == sha256,
                Error::Corrupt(binary.clone()),
            )?;
            if is_dry_run {
                return Ok(());
            }
            installed::replace(&path, &binary)
        })
        .await??;
        if is_dry_run {
            return Ok(());
        }
        self.save(record, Phase::Installed).await
    }
}

/// The path of this binary, if the node can start from it again.
async fn fallback() -> Result<PathBuf> {
    let path = std::env::current_exe().map_err(|it| Error::System("locate the executable", it))?;
    ensure(path.exists(), Error::Replaced(path.clone()))?;
    restart::check_settings(&path).await?;
    Ok(path)
}
