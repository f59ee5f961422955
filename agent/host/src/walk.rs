//! Walks a directory tree that a pod may change meanwhile, without following a symlink or touching a mount.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::{Errno, fcntl_dupfd_cloexec};

/// Opens an entry of a directory. Follows no symlink, and fails with `EXDEV` on a mount point.
pub fn open_entry(
    directory: BorrowedFd<'_>,
    name: &OsStr,
    flags: OFlags,
) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat2(directory, name, flags, Mode::empty(), ResolveFlags::NO_XDEV)
}

/// The name of the next entry other than `.` and `..`.
pub fn next_name(directory: &mut Dir) -> Result<Option<OsString>, Errno> {
    for entry in directory {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            return Ok(Some(OsStr::from_bytes(name).to_owned()));
        }
    }
    Ok(None)
}

/// Calls `visit` for a directory and all below it: a directory after its entries, any other file opened
/// with `O_PATH`. An error skips a file; each kind of error is returned once.
pub fn tree(root: OwnedFd, mut visit: impl FnMut(&File) -> Result<(), Errno>) -> Vec<Errno> {
    let (mut open, mut errors) = match Dir::new(root) {
        Ok(root) => (vec![root], Vec::new()),
        Err(error) => return vec![error],
    };
    while let Some(directory) = open.last_mut() {
        let file = match next_name(directory) {
            Ok(Some(name)) => {
                let entry = |flags| open_entry(directory.fd()?, &name, flags);
                match entry(OFlags::DIRECTORY).and_then(Dir::new) {
                    Ok(below) => {
                        open.push(below);
                        continue;
                    }
                    Err(Errno::NOTDIR | Errno::LOOP) => entry(OFlags::PATH),
                    Err(error) => Err(error),
                }
            }
            end => {
                let own = end.and_then(|_| fcntl_dupfd_cloexec(directory.fd()?, 0));
                open.pop();
                own
            }
        };
        match file.and_then(|file| visit(&File::from(file))) {
            Ok(()) | Err(Errno::NOENT | Errno::XDEV) => {}
            Err(error) if errors.contains(&error) => {}
            Err(error) => errors.push(error),
        }
    }
    errors
}
