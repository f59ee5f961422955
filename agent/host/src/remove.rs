//! The one recursive delete of the agent and its commands. It never enters a mount.
//!
//! A volume may be mounted anywhere below a directory that is cleaned up, and its data cannot be
//! recreated. Device numbers do not reveal a bind mount of the same file system, and the mount table
//! can change after it was read. So every directory is opened relative to its parent with
//! `RESOLVE_NO_XDEV` (Linux 5.6), which also never waits for a mount that hangs.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, unlinkat};
use rustix::io::Errno;

use crate::walk::{Stack, open_entry};

/// Removes a file or a directory tree; succeeds if there is none. Symlinks are not followed.
///
/// Mount points, `path` included, are left as they are and everything else is removed. The error then
/// has the kind `ResourceBusy` and names the first of them.
pub fn tree(path: &Path) -> io::Result<()> {
    let (parent, name) = match open_parent(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    tree_at(parent.as_fd(), name, path)
}

/// Like [`tree`] for an entry of an open directory. Errors call it `path`.
pub fn tree_at(parent: BorrowedFd<'_>, name: &OsStr, path: &Path) -> io::Result<()> {
    match unlink_or_open(parent, name) {
        Ok(None) => Ok(()),
        Ok(Some(directory)) => {
            empty(directory, path)?;
            remove_directory(parent, name).map_err(|error| describe(error, path))
        }
        Err(error) => Err(describe(error, path)),
    }
}

/// Like [`tree`] for all that is in a directory. The directory stays, and may itself be a mount point.
pub fn contents(path: &Path) -> io::Result<()> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        Err(Errno::NOENT) => Ok(()),
        opened => empty(Dir::new(opened?)?, path),
    }
}

/// Whether something is mounted on `path`. Does not touch that mount.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    let (parent, name) = match open_parent(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };
    match open_entry(parent.as_fd(), name, OFlags::PATH) {
        Ok(_) | Err(Errno::NOENT) => Ok(false),
        Err(Errno::XDEV) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

fn open_parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let parent = Path::new(".").join(parent);
    Ok((rustix::fs::open(parent, flags, Mode::empty())?, name))
}

/// Unlinks an entry, or opens it if it is a directory.
fn unlink_or_open(parent: BorrowedFd<'_>, name: &OsStr) -> Result<Option<Dir>, Errno> {
    let Err(refusal) = unlinkat(parent, name, AtFlags::empty()) else {
        return Ok(None);
    };
    match open_entry(parent, name, OFlags::DIRECTORY) {
        Ok(directory) => Dir::new(directory).map(Some),
        Err(Errno::NOENT) => Ok(None),
        Err(Errno::NOTDIR | Errno::LOOP) => Err(refusal),
        Err(error) => Err(error),
    }
}

fn remove_directory(parent: BorrowedFd<'_>, name: &OsStr) -> Result<(), Errno> {
    match unlinkat(parent, name, AtFlags::REMOVEDIR) {
        Err(Errno::NOENT) => Ok(()),
        result => result,
    }
}

/// Iterative, because a pod chooses the depth of its directories.
fn empty(root: Dir, root_path: &Path) -> io::Result<()> {
    let mut stack = Stack::new(root);
    let mut path = PathBuf::from(root_path);
    let mut first_error = None;
    loop {
        let result = if let Some(entry) = stack.next_entry()? {
            path.push(&entry.name);
            match unlink_or_open(stack.fd()?, &entry.name) {
                Ok(Some(below)) => {
                    stack.push(below)?;
                    continue;
                }
                result => result.map(drop),
            }
        } else {
            stack.pop()?;
            if stack.is_empty() {
                break;
            }
            remove_directory(stack.fd()?, path.file_name().unwrap_or_default())
        };
        if let Err(error) = result {
            first_error.get_or_insert_with(|| describe(error, &path));
        }
        path.pop();
    }
    first_error.map_or(Ok(()), Err)
}

fn describe(error: Errno, path: &Path) -> io::Error {
    if !matches!(error, Errno::XDEV | Errno::BUSY) {
        return error.into();
    }
    // A pod may have chosen the name.
    let path = path.to_string_lossy();
    let message = format!("{path:?} is a mount point; its contents were not deleted");
    io::Error::new(io::ErrorKind::ResourceBusy, message)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_tree_goes_and_what_its_symlinks_name_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("tree").join("d/".repeat(300))).unwrap();
        fs::create_dir(path("data")).unwrap();
        fs::write(path("data/file"), "kept").unwrap();
        fs::write(path("tree/d/file"), "").unwrap();
        for link in ["tree/d/link", "link"] {
            std::os::unix::fs::symlink(path("data"), path(link)).unwrap();
        }
        assert!(contents(&path("link")).is_err());
        for name in ["tree", "link", "absent", "absent/below"] {
            tree(&path(name)).unwrap();
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::read(path("data/file")).unwrap(), b"kept");
    }
}
