//! The kubelet's paths for CSI volumes, and the files that it keeps beside them.
//!
//! Pintle never reads these files; the volume manager has its own record. Drivers and backup tools do.
//! Nothing here looks into a mount, so a dead one cannot block.

use std::io;
use std::path::{Path, PathBuf};

use pintle_kube_types::storage::attachment_name;
use pintle_util::error::chain;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::NAME;
use super::spec::Spec;
use crate::plugin::{PluginError, Publication, Source, pod_volume_dir};
use crate::{kubelet_dir, mounted};

const DATA: &str = "vol_data.json";

fn plugin_dir(root: &Path) -> PathBuf {
    root.join("plugins").join(NAME)
}

fn devices_dir(root: &Path) -> PathBuf {
    plugin_dir(root).join("volumeDevices")
}

/// An inline volume is not staged.
pub(super) fn staging_path(root: &Path, spec: &Spec<'_>) -> Option<PathBuf> {
    spec.persistent()?;
    Some(if spec.source.is_block() {
        devices_dir(root).join("staging").join(spec.source.name())
    } else {
        let digest = hex::encode(Sha256::digest(&spec.handle));
        let volume = plugin_dir(root).join(spec.driver).join(digest);
        volume.join("globalmount")
    })
}

pub(super) fn target_path(root: &Path, source: &Source, pod_uid: &str) -> PathBuf {
    if source.is_block() {
        let volume = devices_dir(root).join("publish").join(source.name());
        volume.join(pod_uid)
    } else {
        pod_volume_dir(root, pod_uid, NAME, source).join("mount")
    }
}

/// The file that describes a staging or target path.
pub(super) struct DataFile<'a> {
    described: &'a Path,
    path: PathBuf,
    /// How many parent directories belong to this file alone, and not to the volume manager.
    own_parents: usize,
    /// The pod's directory has a symbolic link to a block device, and no `vol_data.json`.
    is_link: bool,
}

impl<'a> DataFile<'a> {
    fn beside(described: &'a Path) -> Self {
        Self {
            described,
            path: described.with_file_name(DATA),
            own_parents: 0,
            is_link: false,
        }
    }

    pub(super) fn of_staging(root: &Path, source: &Source, staging_path: &'a Path) -> Self {
        let mut file = Self::beside(staging_path);
        if source.is_block() {
            file.path = devices_dir(root)
                .join(source.name())
                .join("data")
                .join(DATA);
            file.own_parents = 2;
        }
        file
    }

    pub(super) fn of_target(root: &Path, source: &Source, publication: &'a Publication) -> Self {
        let mut file = Self::beside(publication.target.path());
        if source.is_block() {
            file.path = pod_volume_dir(root, &publication.pod_uid, NAME, source);
            file.own_parents = 3;
            file.is_link = true;
        }
        file
    }

    pub(super) fn write(&self, spec: &Spec<'_>, node_name: &str) -> Result<(), PluginError> {
        let write = || {
            if let Some(parent) = self.path.parent() {
                kubelet_dir::create(parent)?;
            }
            if self.is_link {
                return match std::os::unix::fs::symlink(self.described, &self.path) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                    result => result,
                };
            }
            let data = json!({
                "specVolID": spec.source.name(),
                "volumeHandle": spec.handle,
                "driverName": spec.driver,
                "nodeName": node_name,
                "attachmentID": attachment_name(spec.driver, &spec.handle, node_name),
                "volumeLifecycleMode": spec.lifecycle_mode(),
            });
            let data = format!("{data}\n");
            // A republished volume's file is not truncated under a reader.
            if std::fs::read(&self.path).is_ok_and(|old| old == data.as_bytes()) {
                return Ok(());
            }
            std::fs::write(&self.path, data)
        };
        write().map_err(|error| self.failed("write", &error))
    }

    /// Fails while the described path is mounted: the volume must not be detached then, whatever its driver said.
    pub(super) fn remove(&self) -> Result<(), PluginError> {
        let is_mounted = mounted::is_mount_point(self.described);
        if is_mounted.map_err(|error| PluginError::Uncertain(chain(&error)))? {
            return Err(PluginError::Uncertain(format!(
                "the driver reported success, but {} is still mounted",
                self.described.display()
            )));
        }
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(self.failed("remove", &error));
            }
            _ => {}
        }
        for parent in self.path.ancestors().skip(1).take(self.own_parents) {
            let _in_use = std::fs::remove_dir(parent);
        }
        Ok(())
    }

    /// Passes on the result of a call. A final error leaves no file; one that leaves a mount is uncertain.
    pub(super) fn remove_after_failure(
        &self,
        result: Result<(), PluginError>,
    ) -> Result<(), PluginError> {
        match result {
            Err(PluginError::Failed(message)) if self.remove().is_err() => {
                Err(PluginError::Uncertain(message))
            }
            result => result,
        }
    }

    fn failed(&self, verb: &str, error: &io::Error) -> PluginError {
        PluginError::Failed(format!("failed to {verb} {}: {error}", self.path.display()))
    }
}
