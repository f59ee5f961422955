//! The disk as the store sees it: the one seam under the log, the data directory and the state.
//!
//! Watches nothing; changes files for [`crate::wal`], [`crate::data_dir`] and the state database,
//! which decide what to write and when to sync. [`RealDisk`] is the file system; tests put
//! another one in its place, that loses what was not synced, stalls, or is full.
//!
//! What a caller may rely on after power is lost: a file's bytes up to the last
//! [`DiskFile::sync_data`] that answered `Ok`, and the names in a directory as of the last
//! [`Disk::sync_dir`] that did. Anything later may be there whole, in part, or not at all.

mod allocate;
#[cfg(test)]
pub(crate) mod faulty;
pub(crate) mod held;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod memory;

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use redb::StorageBackend;
use redb::backends::FileBackend;
use rustix::fs::{Advice, FlockOperation, fadvise, flock, statvfs};
use rustix::system::sysinfo;

/// Files and directories by their path.
pub(crate) trait Disk: fmt::Debug + Send + Sync {
    /// The path by which code outside this trait reaches the same file.
    fn resolve(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }
    /// Makes a directory; its parent exists. `AlreadyExists` if it is there.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Makes a directory and those above it that are missing.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Whether there is something of that name.
    fn exists(&self, path: &Path) -> bool;
    /// Paths of what is in a directory, in no order.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    /// A whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Makes a file, empty; `AlreadyExists` if it is there.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens a file that is there, to read and to write.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens or makes a file that nobody else can lock while it is held; `WouldBlock` if
    /// somebody has.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Gives a file another name, in place of what had it.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Opens or makes the file of a database.
    fn database(&self, path: &Path) -> io::Result<Box<dyn StorageBackend>>;
    /// Has a file read into the kernel's cache, from its beginning to its end, until `is_over`. There may be no
    /// such cache, or not enough room in it.
    fn read_ahead(&self, path: &Path, is_over: &AtomicBool) -> io::Result<()> {
        let _ = (path, is_over);
        Ok(())
    }
    /// Makes or grows a file whose blocks nobody else can use, `bytes` in all.
    fn reserve(&self, path: &Path, bytes: u64) -> io::Result<()>;
    /// Bytes of space left on the disk of a directory.
    fn free(&self, dir: &Path) -> io::Result<u64>;
    /// The free bytes, with those that the file system keeps for root.
    fn free_for_root(&self, dir: &Path) -> io::Result<u64> {
        self.free(dir)
    }
}

/// An open file.
pub(crate) trait DiskFile: fmt::Debug + Send + Sync {
    /// Writes at `offset`, which is not beyond the end. After an error any part may be there.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Fills `into` with what is at `offset`.
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<()>;
    /// Cuts off what is beyond `length`.
    fn cut(&self, length: u64) -> io::Result<()>;
    /// Waits until what was written, and the length, are durable. After an error it is unknown
    /// what is, and another call that answers `Ok` does not change that.
    fn sync_data(&self) -> io::Result<()>;
}

/// What a `StorageBackend` does not do itself, but has the one do that it holds as `file`.
macro_rules! as_its_file {
    () => {
        fn close(&self) -> Result<(), ::redb::BackendError> {
            self.file.close()
        }

        fn try_lock_range(
            &self,
            start: ::std::ops::Bound<u64>,
            end: ::std::ops::Bound<u64>,
        ) -> Result<bool, ::redb::BackendError> {
            self.file.try_lock_range(start, end)
        }

        fn try_lock_shared_range(
            &self,
            start: ::std::ops::Bound<u64>,
            end: ::std::ops::Bound<u64>,
        ) -> Result<bool, ::redb::BackendError> {
            self.file.try_lock_shared_range(start, end)
        }

        fn lock_range(
            &self,
            start: ::std::ops::Bound<u64>,
            end: ::std::ops::Bound<u64>,
        ) -> Result<(), ::redb::BackendError> {
            self.file.lock_range(start, end)
        }

        fn lock_shared_range(
            &self,
            start: ::std::ops::Bound<u64>,
            end: ::std::ops::Bound<u64>,
        ) -> Result<(), ::redb::BackendError> {
            self.file.lock_shared_range(start, end)
        }

        fn unlock_range(
            &self,
            start: ::std::ops::Bound<u64>,
            end: ::std::ops::Bound<u64>,
        ) -> Result<(), ::redb::BackendError> {
            self.file.unlock_range(start, end)
        }

        fn query_lock_range(
            &self,
            start: ::std::ops::Bound<u64>,
            end: ::std::ops::Bound<u64>,
        ) -> Result<bool, ::redb::BackendError> {
            self.file.query_lock_range(start, end)
        }
    };
}
pub(crate) use as_its_file;

/// A file that would take more than this part of the memory is not read ahead: others need theirs.
const READ_AHEAD_SHARE: u64 = 4;
/// How much the kernel is asked to read at once.
const READ_AHEAD_BYTES: u64 = 4 << 20;

/// The file system.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RealDisk;

impl Disk for RealDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(dir)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).open(path)?;
        Ok(Box::new(file))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Box::new(file))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn database(&self, path: &Path) -> io::Result<Box<dyn StorageBackend>> {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(path)?;
        Ok(Box::new(FileBackend::new(file)))
    }

    fn read_ahead(&self, path: &Path, is_over: &AtomicBool) -> io::Result<()> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let memory = sysinfo();
        let memory = memory.totalram as u64 * u64::from(memory.mem_unit);
        if length > memory / READ_AHEAD_SHARE {
            return Ok(());
        }
        let mut at = 0;
        while at < length && !is_over.load(Ordering::Relaxed) {
            fadvise(
                &file,
                at,
                NonZeroU64::new(READ_AHEAD_BYTES),
                Advice::WillNeed,
            )?;
            at += READ_AHEAD_BYTES;
        }
        Ok(())
    }

    fn reserve(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(path)?;
        allocate::hold(&file, bytes)
    }

    fn free(&self, dir: &Path) -> io::Result<u64> {
        let space = statvfs(dir)?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }

    fn free_for_root(&self, dir: &Path) -> io::Result<u64> {
        /// ext4 counts up to this many blocks as free that only its metadata may use.
        const METADATA_BLOCKS: u64 = 4096;
        let space = statvfs(dir)?;
        if space.f_blocks == 0 {
            // A file system without a size, such as ramfs, reports no free blocks either.
            return Ok(u64::MAX);
        }
        let blocks = space.f_bfree.saturating_sub(METADATA_BLOCKS);
        Ok(blocks.max(space.f_bavail).saturating_mul(space.f_frsize))
    }
}

impl DiskFile for File {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(into, offset)
    }

    fn cut(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }
}
