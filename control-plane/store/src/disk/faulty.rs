//! The file system with faults, for tests: what was not synced is lost with the power, syncs
//! fail and stall, and the disk is full.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};
use redb::StorageBackend;

use super::{Disk, DiskFile, RealDisk};

/// Clones are the same disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct FaultyDisk {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Syncs of files fail from now on; a failed one gives up what it should have written.
    fail_syncs: AtomicBool,
    /// Bytes of space for the log; counted only once set.
    limited: AtomicBool,
    space: AtomicU64,
    /// Syncs wait while this is set.
    stalled: Mutex<bool>,
    go_on: Condvar,
    durable: Mutex<Durable>,
}

/// What is left when power is lost.
#[derive(Debug, Default)]
struct Durable {
    contents: BTreeMap<PathBuf, Vec<u8>>,
    names: BTreeSet<PathBuf>,
    /// Written and not synced: offset and length.
    dirty: BTreeMap<PathBuf, Vec<(u64, usize)>>,
}

impl FaultyDisk {
    pub(crate) fn fail_syncs(&self, fail: bool) {
        self.shared.fail_syncs.store(fail, Ordering::SeqCst);
    }

    /// From now on this many bytes can be written to files of the log.
    pub(crate) fn limit(&self, space: u64) {
        self.shared.space.store(space, Ordering::SeqCst);
        self.shared.limited.store(true, Ordering::SeqCst);
    }

    /// There is space again.
    pub(crate) fn unlimit(&self) {
        self.shared.limited.store(false, Ordering::SeqCst);
    }

    /// Syncs wait until they may go on.
    pub(crate) fn stall(&self, stalled: bool) {
        *self.shared.stalled.lock() = stalled;
        self.shared.go_on.notify_all();
    }

    /// Power is lost: files made here are as last synced.
    pub(crate) fn lose_power(&self) {
        let mut durable = self.shared.durable.lock();
        durable.dirty.clear();
        for (path, bytes) in &durable.contents {
            if durable.names.contains(path) {
                std::fs::write(path, bytes).unwrap();
            } else if path.exists() {
                std::fs::remove_file(path).unwrap();
            }
        }
    }

    fn file(&self, path: &Path, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(FaultyFile {
            disk: self.clone(),
            path: path.to_path_buf(),
            file,
            inode: std::fs::File::open(path).unwrap(),
        })
    }
}

impl Disk for FaultyDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(path)
    }

    fn exists(&self, path: &Path) -> bool {
        RealDisk.exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        RealDisk.list(dir)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        RealDisk.read(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = RealDisk.create(path)?;
        let mut durable = self.shared.durable.lock();
        durable.contents.insert(path.to_path_buf(), Vec::new());
        Ok(self.file(path, file))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.file(path, RealDisk.open(path)?))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.lock(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if path.file_stem().is_some_and(|name| name == "reserve") {
            let reserved = std::fs::metadata(path)?.len();
            self.shared.space.fetch_add(reserved, Ordering::SeqCst);
        }
        RealDisk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut durable = self.shared.durable.lock();
        durable.names.retain(|path| path.parent() != Some(dir));
        durable.names.extend(RealDisk.list(dir)?);
        Ok(())
    }

    fn database(&self, path: &Path) -> io::Result<Box<dyn StorageBackend>> {
        RealDisk.database(path)
    }

    fn reserve(&self, path: &Path, bytes: u64) -> io::Result<()> {
        if self.exists(path) {
            return Ok(());
        }
        if self.free(path)? < bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.shared.space.fetch_sub(bytes, Ordering::SeqCst);
        RealDisk.reserve(path, bytes)
    }

    fn free(&self, _dir: &Path) -> io::Result<u64> {
        let limited = self.shared.limited.load(Ordering::SeqCst);
        let space = self.shared.space.load(Ordering::SeqCst);
        Ok(if limited { space } else { u64::MAX >> 1 })
    }
}

#[derive(Debug)]
struct FaultyFile {
    disk: FaultyDisk,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    /// Stays valid after a rename.
    inode: std::fs::File,
}

impl FaultyFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.inode.metadata()?.len())
    }
}

impl DiskFile for FaultyFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let shared = &self.disk.shared;
        let mut room = bytes.len();
        if shared.limited.load(Ordering::SeqCst) {
            let end = offset + bytes.len() as u64;
            let grows = end.saturating_sub(self.length()?);
            let taken = grows.min(shared.space.load(Ordering::SeqCst));
            room -= usize::try_from(grows - taken).unwrap().min(room);
            shared.space.fetch_sub(taken, Ordering::SeqCst);
        }
        self.file.write_at(&bytes[..room], offset)?;
        let mut durable = shared.durable.lock();
        let dirty = durable.dirty.entry(self.path.clone()).or_default();
        dirty.push((offset, room));
        if room < bytes.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(into, offset)
    }

    fn cut(&self, length: u64) -> io::Result<()> {
        let freed = self.length()?.saturating_sub(length);
        self.file.cut(length)?;
        self.disk.shared.space.fetch_add(freed, Ordering::SeqCst);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let shared = &self.disk.shared;
        let mut stalled = shared.stalled.lock();
        while *stalled {
            shared.go_on.wait(&mut stalled);
        }
        drop(stalled);
        let mut durable = shared.durable.lock();
        let dirty = durable.dirty.remove(&self.path).unwrap_or_default();
        if shared.fail_syncs.load(Ordering::SeqCst) {
            return Err(io::Error::other("the disk is broken"));
        }
        let mut now = vec![0; usize::try_from(self.length()?).unwrap()];
        self.file.read_at(&mut now, 0)?;
        let contents = durable.contents.entry(self.path.clone()).or_default();
        contents.resize(now.len(), 0);
        for (offset, length) in dirty {
            let from = usize::try_from(offset).unwrap().min(now.len());
            let to = (from + length).min(now.len());
            contents[from..to].copy_from_slice(&now[from..to]);
        }
        Ok(())
    }
}
