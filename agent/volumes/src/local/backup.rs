//! Backs up, prunes and restores a volume with restic, at a server's request.
//!
//! The node stores only an [`Outline`] of the last backup: the request has a worker's credentials, and the server records the result.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::RESTORE_REQUESTED;
use pintle_proto::node::VolumeTarget;
use pintle_proto::node::volume_target::Action;
use pintle_util::error::chain;
use pintle_util::restic::Cause;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::capture::Original;
use super::copy::Tree;
use super::outline::{CAPTURE, Outline};
use super::store::{CACHES, DATA};
use super::{Local, Lock, Store, StoreError, request_failed};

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

impl From<StoreError> for BackupFailure {
    fn from(error: StoreError) -> Self {
        PluginError::Failed(chain(&error)).into()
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
        let volume = volume.await.map_err(request_failed("read"))?;
        self.directory_name(&volume)?;
        let this = self.for_volume(&volume);
        let (runtime, cancel) = (Handle::current(), CancellationToken::new());
        let _cancel_on_drop = cancel.clone().drop_guard();
        let serve = move || match (request.action(), &request.snapshots[..]) {
            (Action::Backup | Action::Repair, []) => this.back_up(&request, &runtime, &cancel),
            (Action::Prune, kept) => {
                let _turn = this.locks.lock(vec![Lock::Capture.of(&request.volume)]);
                let restic = this.restic("backup", &request, cancel)?;
                restic.prune(kept, request.reclaim)?;
                Ok(String::new())
            }
            (Action::Restore, [snapshot]) => this.restore(&request, &volume, snapshot),
            (Action::Download | Action::Switch | Action::Discard, []) => {
                this.restore_in_place(&request, &runtime)
            }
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

    /// The caller's lock lets a volume have one restic for each `purpose` at a time.
    pub(super) fn restic(
        &self,
        purpose: &str,
        request: &VolumeTarget,
        cancel: CancellationToken,
    ) -> Result<Restic, BackupFailure> {
        let name = &request.volume;
        let caches = self.store.data(name).with_file_name(CACHES);
        // The backups of a volume that has lost its directory or its disk are still pruned.
        let scratch = if caches.parent().is_some_and(Path::is_dir) {
            caches.join(purpose)
        } else {
            self.spare_caches().join(format!("{purpose}-{name}"))
        };
        let mut repository = request.repository.clone().unwrap_or_default();
        (self.credentials.complete(&mut repository)).map_err(PluginError::Failed)?;
        let mut restic = Restic::new(repository, scratch, cancel)?;
        restic.keep_free(request.keep_free.unwrap_or_default());
        Ok(restic)
    }

    fn spare_caches(&self) -> PathBuf {
        self.store.data_dir.join("agent/restic")
    }

    /// Deletes the copies and caches of an agent that crashed, and completes its restores in place. Blocks.
    pub(super) fn clean_up(&self) {
        let delete = |path: &Path| {
            if let Err(error) = pintle_host::remove::tree(path) {
                tracing::warn!(path = %path.display(), %error, "failed to delete a leftover of a backup");
            }
        };
        let try_lock = |name: &str| {
            let locks = [Lock::Capture, Lock::Data, Lock::Move].map(|lock| lock.of(name));
            self.locks.try_lock(locks.into())
        };
        let list = |directory: &Path| {
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
            names.collect::<Vec<_>>()
        };
        let spare = self.spare_caches();
        for cache in list(&spare) {
            if let Some(_held) = try_lock(cache.strip_prefix("backup-").unwrap_or_default()) {
                delete(&spare.join(cache));
            }
        }
        for entry in self.store.list().unwrap_or_default() {
            let Some(_held) = try_lock(&entry.name) else {
                continue;
            };
            if let Err(error) = self.recover_restore(&entry.name) {
                tracing::warn!(%error, "failed to complete the restore of a volume");
            }
            let data = entry.path.join(DATA);
            let outline = Outline::beside(&data);
            if !outline.has_index() || !data.exists() {
                outline.discard();
            }
            // Releases up to 0.6.0 have their copy in `capture`.
            for part in list(&entry.path) {
                if part == CACHES || part.starts_with(CAPTURE) {
                    delete(&entry.path.join(part));
                }
            }
        }
    }

    fn back_up(
        &self,
        request: &VolumeTarget,
        runtime: &Handle,
        cancel: &CancellationToken,
    ) -> Result<String, BackupFailure> {
        let name = &request.volume;
        // Each volume has a turn of its own, so that one that hangs holds up no other. The server paces them.
        let _turn = self.locks.lock(vec![Lock::Capture.of(name)]);
        let mut restic = self.restic("backup", request, cancel.clone())?;
        // A destination on this node's own disk must not be filled until pods are evicted.
        restic.spare(self.store.root(), &*self.host.keep_free);
        // First, so that no pod is frozen for a backup that cannot be stored.
        restic.expect_witness(&request.witness)?;
        let is_repair = request.action() == Action::Repair;
        let defers_opening = !is_repair && !request.create && restic.is_as_left(&request.parent);
        if !defers_opening {
            restic.prepare(request.create)?;
        }
        let original = runtime.block_on(cancel.run_until_cancelled(Box::pin(self.original(name))));
        let original = original.ok_or_else(|| PluginError::Failed("cancelled".to_owned()))??;
        let outline = Outline::beside(&self.store.data(name));
        // A repair needs the data of every file.
        let earlier = (!is_repair).then(|| outline.load(&request.parent));
        let snapshot = match earlier.flatten() {
            Some(tree) if self.is_unchanged(name, &tree, cancel) => {
                let checked = restic.check(request.keep_free.is_none());
                // Only that command tells the server of a key that has decayed on the disk.
                if defers_opening
                    && checked
                        .as_ref()
                        .is_err_and(|error| error.kind() == Cause::Other)
                {
                    restic.prepare(false)?;
                }
                checked?;
                return Ok(request.parent.clone());
            }
            earlier => {
                if defers_opening {
                    restic.prepare(false)?;
                }
                let stored = self.upload(&restic, request, &original, &outline, earlier, cancel);
                // Now, because the next volume's copy may need the space.
                let is_kept = match &stored {
                    Ok((snapshot, Some(tree))) => outline.keep(tree, snapshot),
                    _ => Ok(false),
                };
                let warn = |error: &io::Error| {
                    tracing::warn!(volume = name, %error, "failed to keep the outline of a backup");
                };
                if !is_kept.inspect_err(warn).unwrap_or(false) {
                    outline.discard();
                }
                stored?.0
            }
        };
        if is_repair {
            restic.replace_incomplete()?;
        }
        restic.check(request.keep_free.is_none())?;
        Ok(snapshot)
    }

    /// Returns the new snapshot and its files. `earlier` has those of the request's parent.
    fn upload(
        &self,
        restic: &Restic,
        request: &VolumeTarget,
        original: &Original,
        outline: &Outline,
        earlier: Option<Tree>,
        cancel: &CancellationToken,
    ) -> Result<(String, Option<Tree>), BackupFailure> {
        let capture = |earlier| {
            let tree = self.capture(original, outline, earlier, cancel.clone());
            tree.map_err(PluginError::from)
        };
        let (files, host) = (outline.files(), &self.node_name);
        if earlier.is_some() {
            let tree = capture(earlier)?;
            let hollow = tree.as_ref().map_or(0, Tree::hollow_files);
            match restic.back_up_changes(&files, host, &request.parent, hollow) {
                Ok(Some(snapshot)) => return Ok((snapshot, tree)),
                Err(error) if error.kind() != Cause::Other || cancel.is_cancelled() => {
                    return Err(error.into());
                }
                // The parent may lack data, which the whole volume then brings back.
                failed => {
                    let error = failed.err().map(|error| chain(&error));
                    tracing::warn!(
                        volume = request.volume,
                        error,
                        "failed to build on the last backup; reading the whole volume"
                    );
                }
            }
        }
        let tree = capture(None)?;
        // Only now: without a copy of the volume, a damaged repository is still the best there is.
        if request.action() == Action::Repair {
            restic.drop_damaged(&request.damaged_packs)?;
        }
        Ok((restic.back_up(&files, host)?, tree))
    }

    fn restore(
        &self,
        request: &VolumeTarget,
        volume: &PersistentVolume,
        snapshot: &str,
    ) -> Result<String, BackupFailure> {
        let name = &request.volume;
        if self.store.has_data(name)? {
            return Ok(String::new());
        }
        let _held = self.locks.lock(vec![Lock::Data.of(name)]);
        // A node restores one volume at a time.
        let _turn = self.locks.lock(vec!["restore".to_owned()]);
        let write = |empty: &Path| {
            let restic = self.restic("restore", request, CancellationToken::new());
            extract(&restic.map_err(io::Error::other)?, snapshot, empty)
        };
        self.store.fill(name, write)?;
        self.record_restored(volume);
        Ok(snapshot.to_owned())
    }

    /// Without a record, `pintle reset` would not know whose data it is until a pod has used it. The data is usable anyway.
    pub(super) fn record_restored(&self, volume: &PersistentVolume) {
        let name = volume.name();
        let _held = self.locks.lock(vec![Lock::Publish.of(name)]);
        if let Err(error) = self.store.prepare_for(volume, false) {
            let error = chain(&error);
            tracing::warn!(volume = name, error, "failed to record a restored volume");
        }
    }
}

/// Replaces an empty directory by a snapshot's files, which are first written beside it.
pub(super) fn extract(restic: &Restic, snapshot: &str, empty: &Path) -> io::Result<()> {
    let staging = empty.parent().unwrap_or(empty);
    (restic.restore(snapshot, staging)).map_err(io::Error::other)?;
    adopt(&staging.join(CAPTURE), empty)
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
