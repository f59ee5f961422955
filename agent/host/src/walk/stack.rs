//! The directories from the root of a walk to its position, with a bounded number of descriptors.
//!
//! A pod chooses the depth of its directories, and could otherwise exhaust the agent's descriptors,
//! hide files from eviction and prevent its own deletion. Below [`MAX_OPEN`] levels, a directory is
//! closed while the walk is beneath it, and reopened through `..`.

use std::ffi::{OsStr, OsString};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{Dir, FileType, OFlags};
use rustix::io::Errno;

use super::open_entry;

/// Levels that stay open.
const MAX_OPEN: usize = 64;

/// Its last directory is the current one, and is always open.
pub(crate) struct Stack(Vec<Level>);

struct Level {
    directory: Option<Dir>,
    /// Set when the directory is first closed.
    saved: Option<Saved>,
}

struct Saved {
    identity: (u64, u64),
    /// Directory offsets do not survive a close on every file system.
    unread: Vec<Entry>,
}

/// A name in a directory.
pub(crate) struct Entry {
    pub(crate) name: OsString,
    /// Some file systems list no types.
    pub(crate) may_be_directory: bool,
}

impl Level {
    fn new(directory: Dir) -> Self {
        Self {
            directory: Some(directory),
            saved: None,
        }
    }

    fn fd(&self) -> Result<BorrowedFd<'_>, Errno> {
        self.directory.as_ref().ok_or(Errno::BADF)?.fd()
    }

    fn close(&mut self) -> Result<(), Errno> {
        if let (Some(directory), None) = (&mut self.directory, &self.saved) {
            let identity = identity(directory)?;
            let entries = std::iter::from_fn(|| read_entry(directory).transpose());
            let unread = entries.collect::<Result<_, _>>()?;
            self.saved = Some(Saved { identity, unread });
        }
        self.directory = None;
        Ok(())
    }

    fn reopen(&mut self, child: &Self) -> Result<(), Errno> {
        if let Some(saved) = &self.saved {
            let parent = Dir::new(open_entry(child.fd()?, "..".as_ref(), OFlags::DIRECTORY)?)?;
            if identity(&parent)? != saved.identity {
                return Err(Errno::STALE);
            }
            self.directory = Some(parent);
        }
        Ok(())
    }
}

impl Stack {
    pub(crate) fn new(root: Dir) -> Self {
        Self(vec![Level::new(root)])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The current directory.
    pub(crate) fn fd(&self) -> Result<BorrowedFd<'_>, Errno> {
        self.0.last().ok_or(Errno::BADF)?.fd()
    }

    /// Its next entry other than `.` and `..`.
    pub(crate) fn next_entry(&mut self) -> Result<Option<Entry>, Errno> {
        let level = self.0.last_mut().ok_or(Errno::BADF)?;
        match &mut level.saved {
            Some(saved) => Ok(saved.unread.pop()),
            None => read_entry(level.directory.as_mut().ok_or(Errno::BADF)?),
        }
    }

    /// Enters a subdirectory.
    pub(crate) fn push(&mut self, below: Dir) -> Result<(), Errno> {
        if let Some([.., current]) = self.0.get_mut(MAX_OPEN..) {
            current.close()?;
        }
        self.0.push(Level::new(below));
        Ok(())
    }

    /// Returns to the parent. If a rename has changed what `..` is, fails with `ESTALE` and returns
    /// to the deepest open directory.
    pub(crate) fn pop(&mut self) -> Result<(), Errno> {
        let (Some(child), Some(parent)) = (self.0.pop(), self.0.last_mut()) else {
            return Ok(());
        };
        let reopened = parent.reopen(&child);
        reopened.inspect_err(|_| self.0.truncate(MAX_OPEN))
    }
}

fn identity(directory: &Dir) -> Result<(u64, u64), Errno> {
    directory.stat().map(|stat| (stat.st_dev, stat.st_ino))
}

fn read_entry(directory: &mut Dir) -> Result<Option<Entry>, Errno> {
    for entry in directory {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            return Ok(Some(Entry {
                name: OsStr::from_bytes(name).to_owned(),
                may_be_directory: matches!(
                    entry.file_type(),
                    FileType::Directory | FileType::Unknown
                ),
            }));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::MetadataExt;

    use rustix::process::{Resource, getrlimit, setrlimit};

    use super::*;
    use crate::{remove, walk};

    #[test]
    fn trees_deeper_than_the_descriptor_limit_are_walked_and_removed() {
        const DEPTH: usize = 400;
        if !pintle_needs::own_process() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let mut path = dir.path().to_owned();
        for _ in 0..DEPTH {
            fs::write(path.join("file"), "").unwrap();
            for name in ["d", "sibling"] {
                fs::create_dir(path.join(name)).unwrap();
            }
            path.push("d");
        }
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = Some(300);
        setrlimit(Resource::Nofile, limit).unwrap();
        let mut visited = 0;
        let errors = walk::tree(File::open(&dir).unwrap().into(), |_| {
            visited += 1;
            Ok(())
        });
        assert_eq!((visited, errors), (3 * DEPTH + 1, Vec::new()));
        remove::tree(dir.path()).unwrap();
        assert!(!dir.path().exists());
    }

    #[test]
    fn a_rename_does_not_lead_a_walk_out_of_its_tree() {
        let outside = tempfile::tempdir().unwrap();
        let root = outside.path().join("root");
        let deepest = root.join("d/".repeat(MAX_OPEN + 5));
        fs::create_dir_all(&deepest).unwrap();
        fs::write(deepest.join("file"), "").unwrap();
        let errors = walk::tree(File::open(&root).unwrap().into(), |file| {
            let file = file.metadata().unwrap();
            assert_ne!(file.ino(), outside.path().metadata().unwrap().ino());
            if file.is_file() && deepest.exists() {
                fs::rename(&deepest, root.join("moved")).unwrap();
            }
            Ok(())
        });
        assert_eq!(errors, [Errno::STALE]);
    }
}
