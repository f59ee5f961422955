//! The directory that the node shares with CSI drivers and device plugins.
//!
//! Drivers' manifests name `/var/lib/kubelet`. An instance may keep the directory elsewhere, so every
//! path in it has two forms: the *standard* one, which manifests and CSI requests carry, and the *host*
//! one, at which the agent finds the file. Nothing here is created before a pod or a volume needs it.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

/// Where drivers expect the directory.
pub const STANDARD: &str = "/var/lib/kubelet";
/// The subdirectory in which drivers put their registration sockets.
pub const REGISTRY: &str = "plugins_registry";
/// The subdirectory of device plugins' sockets.
pub const DEVICE_PLUGINS: &str = "device-plugins";
/// The subdirectory of the pod resources API's socket.
pub const POD_RESOURCES: &str = "pod-resources";
/// The subdirectories that the kubelet creates when it starts, and that manifests therefore require.
const LAYOUT: [&str; 5] = [DEVICE_PLUGINS, "plugins", REGISTRY, POD_RESOURCES, "pods"];

/// The kubelet directory of this instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubeletDir(PathBuf);

impl Default for KubeletDir {
    fn default() -> Self {
        Self(STANDARD.into())
    }
}

impl KubeletDir {
    /// The directory at this absolute path on the host.
    pub fn new(path: &Path) -> Self {
        Self(path.components().collect())
    }

    /// Its path on the host.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Translates a path from a manifest or a driver. Paths outside the directory are unchanged.
    pub fn to_host(&self, path: &Path) -> PathBuf {
        match below(path, Path::new(STANDARD)) {
            // The directory may itself be inside the standard one.
            Some(rest) if !path.starts_with(&self.0) => join(&self.0, rest),
            _ => path.to_owned(),
        }
    }

    /// Translates a host path for a driver. Paths outside the directory are unchanged.
    pub fn to_standard(&self, path: &Path) -> PathBuf {
        below(path, &self.0).map_or_else(|| path.to_owned(), |rest| join(Path::new(STANDARD), rest))
    }

    /// Creates the directory and its standard subdirectories if the host path `path` is in it.
    /// Call it before checking the `type` of a `hostPath` volume.
    pub fn prepare_for(&self, path: &Path) -> io::Result<()> {
        if !path.starts_with(&self.0) {
            return Ok(());
        }
        LAYOUT
            .iter()
            .try_for_each(|name| create(&self.0.join(name)))
    }
}

/// Creates a directory and its parents with the kubelet's mode.
pub(crate) fn create(path: &Path) -> io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o750).create(path)
}

fn below<'a>(path: &'a Path, root: &Path) -> Option<&'a Path> {
    let rest = path.strip_prefix(root).ok()?;
    let escapes = rest.components().any(|part| part == Component::ParentDir);
    (!escapes).then_some(rest)
}

/// Joins without the trailing slash that an empty `rest` would leave.
fn join(root: &Path, rest: &Path) -> PathBuf {
    root.components().chain(rest.components()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_in_the_directory_are_translated() {
        let dir = KubeletDir::new(Path::new("/data/kubelet/"));
        for (standard, host) in [
            ("/var/lib/kubelet", "/data/kubelet"),
            ("/var/lib/kubelet/pods/a", "/data/kubelet/pods/a"),
            ("/var/lib/kubelet2", "/var/lib/kubelet2"),
            ("/var/lib", "/var/lib"),
        ] {
            assert_eq!(dir.to_host(Path::new(standard)).as_os_str(), host);
            assert_eq!(dir.to_standard(Path::new(host)).as_os_str(), standard);
        }
        let sloppy = Path::new("/var//lib/kubelet/plugins/");
        assert_eq!(dir.to_host(sloppy).as_os_str(), "/data/kubelet/plugins");
        let outside = Path::new("/var/lib/kubelet/../docker");
        assert_eq!(dir.to_host(outside), outside);
    }

    #[test]
    fn the_directory_is_created_only_for_a_path_in_it() {
        let root = tempfile::tempdir().unwrap();
        let dir = KubeletDir::new(&root.path().join("kubelet"));
        dir.prepare_for(root.path()).unwrap();
        assert!(!dir.path().exists());
        dir.prepare_for(&dir.path().join("plugins/x")).unwrap();
        assert!(LAYOUT.iter().all(|name| dir.path().join(name).is_dir()));
    }
}
