//! Keeps one volume from filling a directory that the state and the other volumes share.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{Restic, ResticError};

/// In the order of deletion: each refers only to those after it.
const KINDS: [&str; 4] = ["snapshots", "index", "data", "locks"];
/// In the name of a file that restic is writing.
const TEMPORARY: &str = "-tmp-";

/// The files in `directory` and one level below. Follows no symlink, since other nodes write here too.
fn files(directory: &Path, depth: u8, found: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    if !fs::symlink_metadata(directory).is_ok_and(|it| it.is_dir()) {
        return Ok(());
    }
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            found.insert(entry.path());
        } else if depth > 0 {
            files(&entry.path(), depth - 1, found)?;
        }
    }
    Ok(())
}

impl Restic {
    /// From now on, a command fails rather than leave less than `bytes` of a directory's file system free.
    pub(crate) fn keep_free(&mut self, bytes: u64) {
        self.keep_free = bytes;
    }

    /// If the repository is on the file system of `root`, also leaves free what `needed` gives for its bytes and inodes.
    pub(crate) fn spare(&mut self, root: &Path, needed: &dyn Fn([u64; 2]) -> [u64; 2]) {
        let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
        if self.directory().and_then(device) == device(root)
            && let Ok(disk) = rustix::fs::statvfs(root)
        {
            let [bytes, _] = needed([disk.f_blocks.saturating_mul(disk.f_frsize), disk.f_files]);
            self.keep_free = self.keep_free.max(bytes);
        }
    }

    /// `None` for S3.
    pub(super) fn directory(&self) -> Option<&Path> {
        Some(Path::new(&self.repository.location)).filter(|it| it.is_absolute())
    }

    pub(super) fn check_space(&self) -> Result<(), ResticError> {
        let directory = self.directory().filter(|_| self.keep_free > 0);
        let stats = directory.and_then(|it| rustix::fs::statvfs(it).ok());
        if stats.is_some_and(|it| it.f_bavail.saturating_mul(it.f_frsize) < self.keep_free) {
            return Err(ResticError::Full(format!(
                "the volume would leave less than {} MiB of its file system free",
                self.keep_free >> 20
            )));
        }
        Ok(())
    }

    /// Deletes the half-written files of a restic that was killed. Nothing else ever would.
    pub(super) fn delete_temporary(&self) -> io::Result<()> {
        self.delete(|file| {
            let name = file.file_name().unwrap_or_default();
            name.to_string_lossy().contains(TEMPORARY)
        })
    }

    /// Runs a command that only adds files. If it fills the disk, deletes those: `restic prune` would need space.
    pub(super) fn or_roll_back(
        &self,
        upload: impl FnOnce() -> Result<String, ResticError>,
    ) -> Result<String, ResticError> {
        let mut before = BTreeSet::new();
        for kind in KINDS {
            before.append(&mut self.files(kind)?);
        }
        let result = upload().and_then(|printed| self.check_space().map(|()| printed));
        if matches!(result, Err(ResticError::Full(_))) {
            self.delete(|file| !before.contains(file))?;
        }
        result
    }

    pub(super) fn files(&self, kind: &str) -> io::Result<BTreeSet<PathBuf>> {
        let mut found = BTreeSet::new();
        if let Some(directory) = self.directory().filter(|it| !it.is_symlink()) {
            files(&directory.join(kind), 1, &mut found)?;
        }
        Ok(found)
    }

    fn delete(&self, is_unwanted: impl Fn(&Path) -> bool) -> io::Result<()> {
        for kind in KINDS {
            for file in self.files(kind)?.iter().filter(|it| is_unwanted(it)) {
                match fs::remove_file(file) {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }
}
