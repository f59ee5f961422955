//! Disk space that is allocated in advance, as the files `reserve.0` to `reserve.15`.
//!
//! Space that is returned to the file system goes to whichever process writes first, usually the one that filled
//! the disk. So the reserve is spent one file at a time, and the log takes a file over instead of freeing it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::disk::Disk;

pub(super) const FILES: u64 = 16;

#[derive(Debug)]
pub(super) struct Reserve {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    file_bytes: u64,
    /// The files with a lower number exist.
    held: AtomicU64,
    changing: Mutex<()>,
}

impl Reserve {
    /// Adopts the files that exist.
    pub(super) fn new(disk: Arc<dyn Disk>, root: &Path, bytes: u64) -> Self {
        let legacy = root.join("reserve");
        if bytes > 0 && disk.exists(&legacy) {
            // The single file of releases up to 0.2.0. If it stays, it only wastes space.
            drop(disk.remove(&legacy));
        }
        let reserve = Self {
            disk,
            root: root.to_path_buf(),
            file_bytes: bytes / FILES,
            held: AtomicU64::new(0),
            changing: Mutex::default(),
        };
        let missing = (0..FILES).find(|it| bytes == 0 || !reserve.disk.exists(&reserve.path(*it)));
        reserve
            .held
            .store(missing.unwrap_or(FILES), Ordering::Release);
        // A file may be sparse: after a crash or a copy, or if a release up to 0.4.0 created it on ZFS.
        let allocate = |it| reserve.disk.reserve(&reserve.path(it), reserve.file_bytes);
        if let Err(error) = (0..reserve.held()).try_for_each(allocate) {
            tracing::warn!(%error, "failed to allocate the reserved disk space");
        }
        reserve
    }

    /// The number of files that are left.
    pub(super) fn held(&self) -> u64 {
        self.held.load(Ordering::Acquire)
    }

    /// The size of the files that are spent.
    pub(super) fn missing_bytes(&self) -> u64 {
        (FILES - self.held()) * self.file_bytes
    }

    /// Takes back what it can of `free` bytes, and leaves the size of one file to other writers. The last file
    /// stays missing, which tells the next start that the disk is full.
    pub(super) fn top_up(&self, free: u64) -> io::Result<()> {
        let spare = free
            .checked_div(self.file_bytes)
            .unwrap_or(0)
            .saturating_sub(1);
        self.refill(self.held().saturating_add(spare).min(FILES - 1))
    }

    /// Allocates until it holds this many files.
    pub(super) fn refill(&self, files: u64) -> io::Result<()> {
        let _changing = self.changing.lock();
        while self.file_bytes > 0 && self.held() < files {
            let path = self.path(self.held());
            let allocated = self.disk.reserve(&path, self.file_bytes);
            allocated.inspect_err(|_error| drop(self.disk.remove(&path)))?;
            self.held.fetch_add(1, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Offers one file to `take`, and deletes it unless that has renamed it. `None` if only `keep` files are left.
    pub(super) fn spend<T>(&self, keep: u64, take: impl FnOnce(&Path) -> T) -> Option<T> {
        let _changing = self.changing.lock();
        while self.held() > keep {
            let path = self.path(self.held.fetch_sub(1, Ordering::AcqRel) - 1);
            // An operator in search of space may have deleted it.
            if self.disk.exists(&path) {
                let taken = take(&path);
                if let Err(error) = self.disk.remove(&path)
                    && error.kind() != io::ErrorKind::NotFound
                {
                    tracing::error!(%error, path = %path.display(), "failed to release reserved disk space");
                }
                return Some(taken);
            }
        }
        None
    }

    /// Returns one file's space to the file system, unless only `keep` are left.
    pub(super) fn release(&self, keep: u64) -> bool {
        self.spend(keep, |_path| ()).is_some()
    }

    fn path(&self, number: u64) -> PathBuf {
        self.root.join(format!("reserve.{number}"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::disk::RealDisk;

    #[test]
    fn a_sparse_file_gets_its_blocks_when_it_is_adopted() {
        let dir = tempfile::tempdir().unwrap();
        let file = std::fs::File::create(dir.path().join("reserve.0")).unwrap();
        file.set_len(1 << 16).unwrap();
        let reserve = Reserve::new(Arc::new(RealDisk), dir.path(), FILES << 16);
        assert_eq!(reserve.held(), 1);
        assert!(file.metadata().unwrap().blocks() * 512 >= 1 << 16);
    }
}
