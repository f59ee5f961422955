//! A directory as a destination. `object_store`'s own backend would neither restrict file modes nor leave space free.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use pintle_util::atomic::{self, Durability};
use rustix::fs::{Advice, fadvise, fstatvfs};

use super::{Checked, Contents, Listing, Storage};

/// A backup leaves this share of the file system free, up to [`MAX_RESERVE`].
const RESERVE_PERCENT: u64 = 15;
const MAX_RESERVE: u64 = 2 << 30;
/// One large sync would delay those of a write-ahead log on the same disk.
const SYNC_BYTES: u64 = 4 << 20;

pub(crate) struct Directory {
    pub(crate) root: PathBuf,
    /// Whether a missing root is created. A configured one is not: its disk may be unmounted.
    pub(crate) creates_root: bool,
    /// See [`crate::BackupConfig::preallocated`].
    pub(crate) preallocated: Vec<PathBuf>,
}

impl Storage for Directory {
    fn list(&self, directory: &str) -> io::Result<Listing> {
        let mut listing = Listing::default();
        if !self.creates_root {
            fs::metadata(&self.root)?;
        }
        let entries = match fs::read_dir(self.root.join(directory)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(listing),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match fs::metadata(entry.path()) {
                Ok(metadata) if metadata.is_dir() => listing.directories.push(name),
                Ok(metadata) if metadata.is_file() => listing.files.push((name, metadata.len())),
                Err(_) if entry.path().is_symlink() => {}
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(listing)
    }

    fn write(&self, path: &str, contents: Contents<'_>) -> io::Result<()> {
        let path = self.root.join(path);
        if self.creates_root {
            create(&self.root)?;
        }
        path.parent().map_or(Ok(()), create)?;
        atomic::replace(&path, Durability::Full, |temporary| {
            let file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(temporary)?;
            let mut unsynced = 0;
            contents(&mut Checked(&file, |bytes: u64| {
                unsynced += bytes;
                if unsynced > SYNC_BYTES {
                    unsynced = 0;
                    let began = Instant::now();
                    file.sync_data()?;
                    std::thread::sleep(pintle_progress::rest_after(began.elapsed()));
                }
                check_space(&file, bytes, &self.preallocated)
            }))?;
            file.sync_all()
        })
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        let file = File::open(self.root.join(path))?;
        // Verify the disk, not the page cache.
        fadvise(&file, 0, None, Advice::DontNeed)?;
        Ok(Box::new(file))
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(path))
    }

    fn shortfall(&self, bytes: u64) -> io::Result<u64> {
        let root = File::open(&self.root)?;
        let stats = fstatvfs(&root)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        let needed = reserve(&root, &self.preallocated)?.saturating_add(bytes);
        Ok(needed.saturating_sub(free))
    }
}

fn create(directory: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(directory) {
        Ok(()) => File::open(directory.join(".."))?.sync_all(),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// The bytes that a backup leaves free on the file system of `file`. Some FUSE file systems report no size, and get no reserve.
pub(crate) fn reserve(file: &File, preallocated: &[PathBuf]) -> io::Result<u64> {
    let (stats, device) = (fstatvfs(file)?, file.metadata()?.dev());
    let size = stats.f_blocks.saturating_mul(stats.f_frsize);
    let whole = (size / 100 * RESERVE_PERCENT).min(MAX_RESERVE);
    let held: u64 = (preallocated.iter())
        .filter_map(|path| fs::metadata(path).ok())
        .filter(|held| held.dev() == device)
        .map(|held| held.blocks().saturating_mul(512))
        .sum();
    // The node needs a moment to release its space.
    Ok(whole.saturating_sub(held).max(whole / 4))
}

fn check_space(file: &File, bytes: u64, preallocated: &[PathBuf]) -> io::Result<()> {
    let stats = fstatvfs(file)?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    let reserve = reserve(file, preallocated)?;
    if free.saturating_sub(bytes) < reserve {
        let message = format!(
            "it would leave less than {} MiB of the file system free",
            reserve >> 20
        );
        return Err(io::Error::new(ErrorKind::StorageFull, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_preallocated_space_counts_as_free_on_its_own_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["space", "absent"].map(|name| directory.path().join(name));
        fs::write(&files[0], vec![1; 1 << 20]).unwrap();
        File::open(&files[0]).unwrap().sync_all().unwrap();
        let held = fs::metadata(&files[0]).unwrap().blocks() * 512;
        let saved_on = |path: &Path| {
            let root = File::open(path).unwrap();
            reserve(&root, &[]).unwrap() - reserve(&root, &files).unwrap()
        };
        assert!(held > 0);
        assert_eq!(saved_on(directory.path()), held);
        assert_eq!(saved_on(Path::new("/dev")), 0);
    }
}
