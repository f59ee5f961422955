//! Backs up, prunes and restores a volume with restic, at a server's request.
//!
//! The node stores nothing of it: the request has a worker's credentials, and the server records the result.

use std::fs;
use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::RESTORE_REQUESTED;
use pintle_proto::node::VolumeTarget;
use pintle_proto::node::volume_target::Action;
use pintle_util::error::chain;
use pintle_util::restic::Cause;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::capture::CAPTURE;
use super::{Local, Lock, Store, StoreError, request_failed};
use crate::locks::Held;
use crate::plugin::{PluginError, blocking};
use crate::restic::{OwnCredentials, Restic, ResticError};

/// Why a server's request failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct BackupFailure {
    /// The server decides by this.
    pub cause: Cause,
    /// The server only shows this.
    pub message: String,
}

impl From<ResticError> for BackupFailure {
    fn from(error: ResticError) -> Self {
        let (cause, message) = (error.kind(), chain(&error));
        Self { cause, message }
    }
}

impl From<PluginError> for BackupFailure {
    fn from(error: PluginError) -> Self {
        let (cause, message) = (Cause::Other, error.to_string());
        Self { cause, message }
    }
}

impl Local {
    /// The same plugin on a server, which has S3 credentials of its own.
    #[must_use]
    pub fn with_credentials(self, credentials: OwnCredentials) -> Self {
        Self {
            credentials,
            ..self
        }
    }

    /// Serves a request, and returns the ID of the snapshot that it created or restored, if any. Dropping the future
    /// cancels all but a restore, which a change of leader must not restart.
    pub async fn serve(&self, request: VolumeTarget) -> Result<String, BackupFailure> {
        let volume = self
            .control_plane
            .get::<PersistentVolume>(None, &request.volume);
        self.directory_name(&volume.await.map_err(request_failed("read"))?)?;
        let (this, runtime, cancel) = (self.clone(), Handle::current(), CancellationToken::new());
        let _cancel_on_drop = cancel.clone().drop_guard();
        let serve = move || match (request.action(), &request.snapshots[..]) {
            (Action::Backup | Action::Repair, []) => this.back_up(&request, &runtime, &cancel),
            (Action::Prune, kept) => {
                let (_turn, restic) = this.restic_for_backup(&request, cancel)?;
                restic.prune(kept, request.reclaim)?;
                Ok(String::new())
            }
            (Action::Restore, [snapshot]) => this.restore(&request, snapshot),
            _ => Err(PluginError::Failed(
                "unsupported volume request: upgrade this node".to_owned(),
            )
            .into()),
        };
        blocking(move || Ok(serve())).await?
    }

    /// Explains to a pod why a volume has no data yet. The missing directory alone keeps it from starting.
    pub(super) async fn await_restore(&self, name: &str) -> Result<(), PluginError> {
        let volume = self.state.persistent_volume(name);
        if volume.is_some_and(|it| it.annotation(RESTORE_REQUESTED) == Some("true"))
            && !self.on_disk(name, Store::has_data).await?
        {
            return Err(PluginError::Waiting(format!(
                "volume {name} is being restored from its backup; see the Events of its claim"
            )));
        }
        Ok(())
    }

    /// A node runs one restic for each `purpose` at a time.
    fn restic(
        &self,
        purpose: &str,
        request: &VolumeTarget,
        cancel: CancellationToken,
    ) -> Result<(Held, Restic), BackupFailure> {
        let scratch = format!("agent/restic/{purpose}");
        let path = self.store.root().with_file_name(&scratch);
        let turn = self.locks.lock(vec![scratch]);
        let mut repository = request.repository.clone().unwrap_or_default();
        (self.credentials.complete(&mut repository)).map_err(PluginError::Failed)?;
        Ok((turn, Restic::new(repository, path, cancel)?))
    }

    /// Each volume has a turn of its own, so that one that hangs holds up no other. The server paces them.
    fn restic_for_backup(
        &self,
        request: &VolumeTarget,
        cancel: CancellationToken,
    ) -> Result<(Held, Restic), BackupFailure> {
        // The caches of an agent that crashed.
        let caches = fs::read_dir(self.store.root().with_file_name("agent/restic"));
        for entry in caches.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("backup")
                && let Some(_held) = self.locks.try_lock(vec![format!("agent/restic/{name}")])
                && let Err(error) = pintle_host::remove::tree(&entry.path())
            {
                tracing::warn!(%error, "failed to delete restic's cache");
            }
        }
        let purpose = format!("backup-{}", request.volume);
        let (turn, mut restic) = self.restic(&purpose, request, cancel)?;
        restic.keep_free(request.keep_free.unwrap_or_default());
        Ok((turn, restic))
    }

    fn back_up(
        &self,
        request: &VolumeTarget,
        runtime: &Handle,
        cancel: &CancellationToken,
    ) -> Result<String, BackupFailure> {
        let name = &request.volume;
        let (_turn, mut restic) = self.restic_for_backup(request, cancel.clone())?;
        // A destination on this node's own disk must not be filled until pods are evicted.
        restic.spare(self.store.root(), &*self.host.keep_free);
        let is_repair = request.action() == Action::Repair;
        // First, so that no pod is frozen for a backup that cannot be stored.
        restic.expect_witness(&request.witness)?;
        restic.prepare(request.create)?;
        let capture = runtime.block_on(cancel.run_until_cancelled(self.capture(name)));
        let capture = capture.ok_or_else(|| PluginError::Failed("cancelled".to_owned()))??;
        // Only now: without a copy of the volume, a damaged repository is still the best there is.
        if is_repair {
            restic.drop_damaged(&request.damaged_packs)?;
        }
        let snapshot = restic.back_up(capture.path(), &self.node_name);
        drop(capture);
        // Waits until it is deleted: the next volume's copy may need the space.
        drop(self.locks.lock(vec![Lock::Capture.of(name)]));
        let snapshot = snapshot?;
        if is_repair {
            restic.replace_incomplete()?;
        }
        restic.check(request.keep_free.is_none())?;
        Ok(snapshot)
    }

    fn restore(&self, request: &VolumeTarget, snapshot: &str) -> Result<String, BackupFailure> {
        let name = &request.volume;
        let failed = |error: StoreError| PluginError::Failed(chain(&error));
        if self.store.has_data(name).map_err(failed)? {
            return Ok(String::new());
        }
        let _held = self.locks.lock(vec![Lock::Data.of(name)]);
        let (_turn, restic) = self.restic("restore", request, CancellationToken::new())?;
        let write = |empty: &Path| {
            let staging = empty.parent().unwrap_or(empty);
            restic
                .restore(snapshot, staging)
                .map_err(io::Error::other)?;
            adopt(&staging.join(CAPTURE), empty)
        };
        self.store.fill(name, write).map_err(failed)?;
        Ok(snapshot.to_owned())
    }
}

/// Replaces the empty directory, so that the volume's root has its owner, mode and xattrs too.
fn adopt(restored: &Path, empty: &Path) -> io::Result<()> {
    // Another node wrote the snapshot. A symlink here would give the pod a directory of the host.
    if !fs::symlink_metadata(restored).is_ok_and(|it| it.is_dir()) {
        return Err(io::Error::other(format!(
            "invalid snapshot: expected the directory /{CAPTURE}"
        )));
    }
    fs::rename(restored, empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_without_the_directory_leaves_no_data() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path());
        for is_symlink in [false, true] {
            let filled = store.fill("pv", |empty| {
                let restored = empty.with_file_name(CAPTURE);
                if is_symlink {
                    std::os::unix::fs::symlink(dir.path(), &restored)?;
                }
                adopt(&restored, empty)
            });
            assert!(chain(&filled.unwrap_err()).contains("invalid snapshot"));
            assert!(store.list().unwrap().is_empty());
        }
    }
}
