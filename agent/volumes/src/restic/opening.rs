//! Spares the backup of an unchanged volume its first command. Each command of restic derives a key for half a second,
//! which is a third of that backup's cost.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use super::Restic;

impl Restic {
    /// Whether [`Self::prepare`] has nothing to find: the repository is a directory without a lock, and its `config` and
    /// keys have not changed since restic stored the snapshot `parent` with them. A restic that was killed leaves its lock.
    pub(crate) fn is_as_left(&self, parent: &str) -> bool {
        let changed = |path: &PathBuf| {
            let file = fs::symlink_metadata(path).ok()?;
            Some((file.ctime(), file.ctime_nsec()))
        };
        let check = || {
            let directory = self.directory().filter(|_| !parent.is_empty())?;
            let stored = changed(&directory.join("snapshots").join(parent))?;
            let mut keys = self.files("keys").ok()?;
            keys.extend(["config", "keys"].map(|name| directory.join(name)));
            let is_older = |path| changed(path).is_some_and(|time| time < stored);
            Some(keys.iter().all(is_older) && self.files("locks").ok()?.is_empty())
        };
        check().unwrap_or(false)
    }
}
