//! The staging and target paths in the kubelet directory. Nothing here removes recursively.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use parking_lot::Mutex;
use pintle_util::error::chain;

use super::ManagerConfig;
use crate::bind::{self, failed, uncertain};
use crate::plugin::PluginError;
use crate::{kubelet_dir, propagation};

/// Keeps an empty parent from being removed while another volume creates a directory in it.
static PARENTS: Mutex<()> = Mutex::new(());

/// Creates a directory, with the kubelet directory on a shared mount above it.
pub(super) fn create(config: &ManagerConfig, directory: &Path) -> Result<(), PluginError> {
    if bind::is_mounted(directory)? {
        return Ok(());
    }
    propagation::share_kubelet_dir(&config.kubelet_dir, &config.memory_dir)
        .map_err(|error| PluginError::Failed(chain(&error)))?;
    create_unshared(directory)
}

/// Like [`create`], for a caller that shares the kubelet directory itself.
pub(super) fn create_unshared(directory: &Path) -> Result<(), PluginError> {
    let _parents = PARENTS.lock();
    kubelet_dir::create(directory).map_err(failed(format_args!("create {}", directory.display())))
}

/// Unmounts a path, then removes it and its parents as far as they are empty.
pub(super) fn remove(config: &ManagerConfig, path: &Path) -> Result<(), PluginError> {
    bind::unmount(path)?;
    let removed = fs::symlink_metadata(path).and_then(|found| {
        if found.is_dir() {
            fs::remove_dir(path)
        } else if found.is_file() && found.len() > 0 {
            Err(ErrorKind::DirectoryNotEmpty.into())
        } else {
            fs::remove_file(path)
        }
    });
    match removed {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            tracing::warn!(path = %path.display(), "kept an unmounted volume path that has data");
        }
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(uncertain(format!("remove {}", path.display()))(error));
        }
        _ => {}
    }
    if let Some(parent) = path.parent() {
        prune(config, parent);
    }
    Ok(())
}

/// Removes a directory and its parents as far as they are empty.
pub(super) fn prune(config: &ManagerConfig, directory: &Path) {
    let _parents = PARENTS.lock();
    for parent in directory.ancestors() {
        let inner = parent.strip_prefix(config.kubelet_dir.path());
        if !inner.is_ok_and(|inner| !is_permanent(inner))
            || fs::remove_dir(parent).is_err_and(|error| error.kind() != ErrorKind::NotFound)
        {
            break;
        }
    }
}

/// Whether a directory outlasts its volumes, as under the kubelet. A driver may have it mounted, as Longhorn's has
/// `plugins/kubernetes.io/csi`, and could create nothing in it after its removal.
fn is_permanent(inner: &Path) -> bool {
    let depth = inner.components().count();
    match inner.strip_prefix("plugins/kubernetes.io/csi") {
        Ok(rest) => {
            depth <= 4
                || ["volumeDevices/publish", "volumeDevices/staging"]
                    .map(Path::new)
                    .contains(&rest)
        }
        Err(_) => depth <= 1 || (inner.starts_with("plugins") && depth <= 3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directories_of_one_volume_or_pod_are_removed() {
        for (path, expected) in [
            ("pods", true),
            ("pods/UID", false),
            ("plugins/kubernetes.io", true),
            ("plugins/kubernetes.io/csi", true),
            ("plugins/kubernetes.io/csi/driver.longhorn.io", true),
            ("plugins/kubernetes.io/csi/driver.longhorn.io/HASH", false),
            ("plugins/kubernetes.io/csi/volumeDevices/publish", true),
            ("plugins/kubernetes.io/csi/volumeDevices/publish/PV", false),
            ("plugins/kubernetes.io/csi/volumeDevices/PV", false),
            ("plugins/kubernetes.io/iscsi/VOLUME", false),
        ] {
            assert_eq!(is_permanent(Path::new(path)), expected, "{path}");
        }
    }
}
