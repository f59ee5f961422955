//! Walks a directory tree that a pod may change meanwhile, without following a symlink or touching a mount.

mod stack;

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::{Errno, fcntl_dupfd_cloexec};

use self::stack::Entry;
pub(crate) use self::stack::Stack;

/// Opens an entry of a directory. Follows no symlink, and fails with `EXDEV` on a mount point.
pub fn open_entry(
    directory: BorrowedFd<'_>,
    name: &OsStr,
    flags: OFlags,
) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat2(directory, name, flags, Mode::empty(), ResolveFlags::NO_XDEV)
}

/// Calls `visit` for a directory and all below it: a directory after its entries, any other file opened
/// with `O_PATH`. An error skips a file; each kind of error is returned once.
pub fn tree(root: OwnedFd, mut visit: impl FnMut(&File) -> Result<(), Errno>) -> Vec<Errno> {
    let (mut stack, mut errors) = match Dir::new(root) {
        Ok(root) => (Stack::new(root), Vec::new()),
        Err(error) => return vec![error],
    };
    let mut visit = |file: OwnedFd| visit(&File::from(file));
    while !stack.is_empty() {
        let result = match stack.next_entry() {
            Ok(Some(file)) if !file.may_be_directory => {
                let open = |directory| open_entry(directory, &file.name, OFlags::PATH);
                stack.fd().and_then(open).and_then(&mut visit)
            }
            Ok(Some(Entry { name, .. })) => {
                let entry = |flags| open_entry(stack.fd()?, &name, flags);
                match entry(OFlags::DIRECTORY).and_then(Dir::new) {
                    Ok(below) => stack.push(below),
                    Err(Errno::NOTDIR | Errno::LOOP) => entry(OFlags::PATH).and_then(&mut visit),
                    Err(error) => Err(error),
                }
            }
            end => {
                let own = end.and_then(|_| fcntl_dupfd_cloexec(stack.fd()?, 0));
                stack.pop().and(own).and_then(&mut visit)
            }
        };
        match result {
            Ok(()) | Err(Errno::NOENT | Errno::XDEV) => {}
            Err(error) if errors.contains(&error) => {}
            Err(error) => errors.push(error),
        }
    }
    errors
}

/// Calls `visit` for each inode that `du -x` would count at a path, with the bytes that it takes. What cannot be read is left out.
pub fn inodes(root: &Path, mut visit: impl FnMut(&Metadata, u64)) {
    let mut linked = HashSet::new();
    let mut count = |file: Metadata| {
        if file.is_dir() || file.nlink() == 1 || linked.insert(file.ino()) {
            visit(&file, file.blocks().saturating_mul(512));
        }
    };
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if let Ok(directory) = rustix::fs::open(root, flags, Mode::empty()) {
        tree(directory, |file| {
            if let Ok(file) = file.metadata() {
                count(file);
            }
            Ok(())
        });
    } else if let Ok(file) = fs::symlink_metadata(root) {
        count(file);
    }
}
