//! Puts a volume's files into a project of their own, or counts them where there are no projects.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, openat2};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use walkdir::WalkDir;

use crate::sys::quota::{self, Usage};

/// IDs are from 2^30 to 2^31 - 1, far above those of /etc/projid, Docker and the kubelet.
const FIRST_ID: u32 = 1 << 30;

/// A project ID with neither files nor limits on this file system. No other volume gets it while the
/// guard is held. The search starts at a hash of the name, which keeps other instances apart.
pub(super) fn allocate(directory: &File, name: &str) -> io::Result<(u32, MutexGuard<'static, ()>)> {
    static ALLOCATING: Mutex<()> = Mutex::new(());
    let guard = ALLOCATING.lock();
    let hash = Sha256::digest(name);
    let mut candidate = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    loop {
        let id = FIRST_ID + candidate % FIRST_ID;
        if quota::usage(directory.as_fd(), id)? == Usage::default() {
            return Ok((id, guard));
        }
        candidate = candidate.wrapping_add(1);
    }
}

/// The project that a volume's directory got before it had a record.
pub(super) fn own(directory: &File, root: &Path) -> io::Result<Option<u32>> {
    let id = quota::project(directory.as_fd())?;
    let inherited = quota::project(File::open(root)?.as_fd())?;
    Ok((id >= FIRST_ID && id != inherited).then_some(id))
}

/// Moves a directory into a project, with the files it had before quotas were enabled. The directory
/// itself is last, so an interrupted walk is repeated.
pub(super) fn assign(directory: &File, path: &Path, id: u32) -> io::Result<()> {
    if quota::project(directory.as_fd())? == id {
        return Ok(());
    }
    let walk = WalkDir::new(path).min_depth(1).same_file_system(true);
    for entry in walk.into_iter().flatten() {
        let Ok(relative) = entry.path().strip_prefix(path) else {
            continue;
        };
        if !entry.file_type().is_dir() && !entry.file_type().is_file() {
            continue;
        }
        // A running pod may replace any part of the path with a symbolic link.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let file = match openat2(directory, relative, flags, Mode::empty(), resolve) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => continue,
            opened => opened?,
        };
        let kind = FileType::from_raw_mode(fstat(&file)?.st_mode);
        if matches!(kind, FileType::Directory | FileType::RegularFile) {
            quota::set_project(file.as_fd(), id, kind == FileType::Directory)?;
        }
    }
    quota::set_project(directory.as_fd(), id, true)?;
    directory.sync_all()
}

/// Bytes and inodes below a directory, like `du -x`.
pub(super) fn count(path: &Path) -> (u64, u64) {
    let mut total = (0, 0);
    // The directory itself may be a symlink, which this follows.
    pintle_host::walk::inodes(&path.join("."), |_, bytes| {
        total = (total.0 + bytes, total.1 + 1);
    });
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_linked_directory_is_counted_like_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let [data, link] = ["data", "link"].map(|name| root.path().join(name));
        std::fs::create_dir(&data).unwrap();
        std::fs::write(data.join("file"), "text").unwrap();
        std::os::unix::fs::symlink(&data, &link).unwrap();
        assert_eq!(count(&link), (count(&data).0, 2));
    }
}
