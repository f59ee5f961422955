//! The file system, reached through an open descriptor of the store's directory.
//!
//! A path can come to name another directory while the store runs, as when a disk is mounted over it. The store must
//! then keep to its own files. Callers and their errors still use the configured paths.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use redb::StorageBackend;

use super::{Disk, DiskFile, RealDisk};

/// A [`RealDisk`] on which the paths below `root` stay in one directory.
#[derive(Debug)]
pub(crate) struct HeldDisk {
    root: PathBuf,
    directory: File,
}

impl HeldDisk {
    /// Opens an existing directory.
    pub(crate) fn new(root: &Path) -> io::Result<Self> {
        Ok(Self {
            root: root.to_owned(),
            directory: File::open(root)?,
        })
    }
}

impl Disk for HeldDisk {
    fn resolve(&self, path: &Path) -> PathBuf {
        let Ok(relative) = path.strip_prefix(&self.root) else {
            return path.to_owned();
        };
        // The kernel follows this link to the open directory itself, and not into a later mount on it.
        Path::new(&format!("/proc/self/fd/{}", self.directory.as_raw_fd())).join(relative)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir(&self.resolve(path))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(&self.resolve(path))
    }

    fn exists(&self, path: &Path) -> bool {
        RealDisk.exists(&self.resolve(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(self.resolve(dir))?;
        entries.map(|it| Ok(dir.join(it?.file_name()))).collect()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        RealDisk.read(&self.resolve(path))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.create(&self.resolve(path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open(&self.resolve(path))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.lock(&self.resolve(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(&self.resolve(from), &self.resolve(to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(&self.resolve(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(&self.resolve(dir))
    }

    fn database(&self, path: &Path) -> io::Result<Box<dyn StorageBackend>> {
        RealDisk.database(&self.resolve(path))
    }

    fn read_ahead(&self, path: &Path, is_over: &AtomicBool) -> io::Result<()> {
        RealDisk.read_ahead(&self.resolve(path), is_over)
    }

    fn reserve(&self, path: &Path, bytes: u64) -> io::Result<()> {
        RealDisk.reserve(&self.resolve(path), bytes)
    }

    fn free(&self, dir: &Path) -> io::Result<u64> {
        RealDisk.free(&self.resolve(dir))
    }

    fn free_for_root(&self, dir: &Path) -> io::Result<u64> {
        RealDisk.free_for_root(&self.resolve(dir))
    }
}
