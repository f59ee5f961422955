//! A crash-consistent copy of a volume that pods may be writing to: live passes, then one with the pods frozen.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::jiff::Timestamp;
use pintle_host::remove;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::snapshot::FREEZE_TIMEOUT;
use pintle_kube_types::time;
use pintle_util::error::chain;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::copy::{self, CopyError, KeepFree, Method, Mirror};
use super::{Local, StoreError, is_created, request_failed};
use crate::freeze::Freezer;
use crate::locks::Held;
use crate::plugin::{PluginError, blocking};

const DEFAULT_FREEZE: Duration = Duration::from_secs(10);
const MAX_FREEZE: Duration = Duration::from_mins(10);
const LIVE_PASSES: usize = 3;
/// After a live pass as short as this, another would gain little.
const SHORT_PASS: Duration = Duration::from_millis(200);
/// Also the top directory of every restic snapshot.
pub(super) const CAPTURE: &str = "capture";

/// The pods that have a volume or are about to, by the volume's name: each one's UID, and its cgroup if that exists.
pub type Users = Arc<dyn Fn(&str) -> Vec<(String, Option<PathBuf>)> + Send + Sync>;

/// What a copy needs of the node.
#[derive(Clone)]
pub struct CopyHost {
    /// Shared with the probes.
    pub freezer: Freezer,
    /// The pods to freeze.
    pub users: Users,
    /// Keeps a copy from causing evictions.
    pub keep_free: KeepFree,
}

impl Default for CopyHost {
    /// A node without pods.
    fn default() -> Self {
        Self {
            freezer: Freezer::default(),
            users: Arc::new(|_| Vec::new()),
            keep_free: Arc::new(|_| [0, 0]),
        }
    }
}

/// The locks of a volume.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lock {
    /// Its data is being copied, populated or deleted.
    Data,
    /// It has a [`Capture`].
    Capture,
    /// No further pod may get it.
    Publish,
    /// A step of its move runs.
    Move,
}

impl Lock {
    pub(super) fn of(self, volume: &str) -> String {
        format!("{volume}/{self:?}")
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CaptureError {
    #[error(
        "the files that keep changing cannot be copied within a freeze of {0:?}: raise the annotation {FREEZE_TIMEOUT} of the source claim, stop its pods, or use a file system with reflinks"
    )]
    TooBusy(Duration),
    #[error("failed to freeze the volume's pods")]
    Freeze(#[source] io::Error),
    #[error("a pod of the volume started or was thawed during the copy")]
    Disturbed,
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<CaptureError> for PluginError {
    fn from(error: CaptureError) -> Self {
        Self::Failed(chain(&error))
    }
}

/// A complete copy. Stored beside a populated volume.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Receipt {
    pub(super) method: Method,
    pub(super) bytes: u64,
    /// RFC 3339.
    pub(super) time: String,
}

/// A volume to copy.
pub(super) struct Original {
    pub(super) name: String,
    /// If not, a missing directory means an empty volume.
    was_used: bool,
    freeze_timeout: Duration,
}

/// A private copy of a volume, which is deleted when this is dropped.
#[derive(Debug)]
pub struct Capture {
    /// How it was made.
    pub method: Method,
    path: PathBuf,
    held: Option<Held>,
}

impl Capture {
    /// The same for every capture of the volume.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let (path, held) = (self.path.clone(), self.held.take());
        let work = move || {
            discard(&path);
            drop(held);
        };
        if let Err(error) = std::thread::Builder::new().spawn(work) {
            tracing::warn!(%error, "failed to start deleting the copy of a volume");
        }
    }
}

fn discard(path: &Path) {
    if let Err(error) = remove::tree(path).and(remove::tree(&copy::scratch(path))) {
        tracing::warn!(path = %path.display(), %error, "failed to delete the copy of a volume");
    }
}

impl Local {
    /// Copies a volume as it is at one moment. Waits while the volume has another capture.
    pub async fn capture(&self, name: &str) -> Result<Capture, PluginError> {
        let (this, original) = (self.clone(), Box::pin(self.original(name)).await?);
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        blocking(move || Ok(this.capture_now(&original, cancel)?)).await
    }

    fn capture_now(
        &self,
        original: &Original,
        cancel: CancellationToken,
    ) -> Result<Capture, CaptureError> {
        let name = &original.name;
        let mut capture = Capture {
            method: Method::Copy,
            path: self.store.root().join(name).join(CAPTURE),
            held: Some(self.locks.lock(vec![Lock::Capture.of(name)])),
        };
        let _held = self.locks.lock(vec![Lock::Data.of(name)]);
        self.has_data(original)?;
        discard(&capture.path);
        (DirBuilder::new().recursive(true).mode(0o700)).create(&capture.path)?;
        // The mode of a new volume, unless the copy brings another.
        rustix::fs::chmod(&capture.path, 0o777.into()).map_err(io::Error::from)?;
        capture.method = self.copy(original, &capture.path, cancel)?.method;
        Ok(capture)
    }

    /// Deletes the captures of an agent that crashed. Blocks.
    pub(super) fn discard_captures(&self) {
        for entry in fs::read_dir(self.store.root())
            .into_iter()
            .flatten()
            .flatten()
        {
            let lock = Lock::Capture.of(&entry.file_name().to_string_lossy());
            if entry.path().is_dir()
                && let Some(_held) = self.locks.try_lock(vec![lock])
            {
                discard(&entry.path().join(CAPTURE));
            }
        }
    }

    /// Asks the server, because the local copy may predate the volume's first use.
    pub(super) async fn original(&self, name: &str) -> Result<Original, PluginError> {
        let volume = self.control_plane.get::<PersistentVolume>(None, name).await;
        let volume = volume.map_err(request_failed("read the source of"))?;
        let claim = (volume.spec.as_ref())
            .and_then(|spec| spec.claim_ref.as_ref())
            .and_then(|it| self.state.claim(it.namespace.as_ref()?, it.name.as_ref()?));
        let timeout = (claim.as_ref()).and_then(|it| it.annotation(FREEZE_TIMEOUT));
        let freeze_timeout = timeout
            .map_or(Some(DEFAULT_FREEZE), time::parse_duration)
            .filter(|it| (Duration::from_millis(1)..=MAX_FREEZE).contains(it))
            .ok_or_else(|| {
                PluginError::Failed(format!(
                    "invalid annotation {FREEZE_TIMEOUT} of the source claim: expected a duration from 1ms to 10m"
                ))
            })?;
        Ok(Original {
            name: self.directory_name(&volume)?.to_owned(),
            was_used: is_created(&volume),
            freeze_timeout,
        })
    }

    fn has_data(&self, original: &Original) -> Result<bool, StoreError> {
        match self.store.has_data(&original.name)? {
            false if original.was_used => Err(StoreError::Lost(self.store.data(&original.name))),
            found => Ok(found),
        }
    }

    /// Copies a volume into an empty directory. The caller holds its [`Lock::Data`]. Blocks.
    pub(super) fn copy(
        &self,
        original: &Original,
        target: &Path,
        cancel: CancellationToken,
    ) -> Result<Receipt, CaptureError> {
        let (name, timeout) = (&original.name, original.freeze_timeout);
        let receipt = |method, bytes| Receipt {
            method,
            bytes,
            time: time::format_micro_time(Timestamp::now()),
        };
        if !self.has_data(original)? {
            return Ok(receipt(Method::Copy, 0));
        }
        let keep_free = self.host.keep_free.clone();
        let mut mirror = Mirror::new(&self.store.data(name), target, keep_free, cancel)?;
        let mut last_pass = Duration::ZERO;
        for _ in 0..LIVE_PASSES {
            if !mirror.settle()? {
                break;
            }
            let began = Instant::now();
            mirror.live_pass()?;
            last_pass = began.elapsed();
            if last_pass < SHORT_PASS || (self.host.users)(name).is_empty() {
                break;
            }
        }
        self.finish(original, &mut mirror, last_pass)
            .map_err(|error| match error {
                CaptureError::Copy(CopyError::Deadline) => CaptureError::TooBusy(timeout),
                other => other,
            })?;
        let receipt = receipt(mirror.method, mirror.bytes);
        remove::tree(&copy::scratch(target))?;
        Ok(receipt)
    }

    /// The pass during which no pod can write.
    fn finish(
        &self,
        original: &Original,
        mirror: &mut Mirror,
        estimate: Duration,
    ) -> Result<(), CaptureError> {
        let (name, timeout) = (&original.name, original.freeze_timeout);
        let _held = self.locks.lock(vec![Lock::Publish.of(name)]);
        let mut starting = (self.host.users)(name);
        let running: Vec<_> = (starting.iter())
            .filter_map(|(uid, cgroup)| Some((uid.clone(), cgroup.clone()?)))
            .collect();
        starting.retain(|(_, cgroup)| cgroup.is_none());
        if running.is_empty() {
            mirror.final_pass(None)?;
        } else if estimate > timeout {
            // Spares the pods a freeze that would fail.
            return Err(CaptureError::TooBusy(timeout));
        } else {
            let frozen = self.host.freezer.freeze(running, timeout);
            let (frozen, began) = (frozen.map_err(CaptureError::Freeze)?, Instant::now());
            mirror.final_pass(Some(frozen.deadline))?;
            if !frozen.has_held()? {
                return Err(CaptureError::Disturbed);
            }
            tracing::info!(volume = name, frozen = ?began.elapsed(), "copied a volume in use");
        }
        let users = (self.host.users)(name);
        if starting.iter().all(|pod| users.contains(pod)) {
            Ok(())
        } else {
            Err(CaptureError::Disturbed)
        }
    }
}
