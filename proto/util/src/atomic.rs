//! Atomic file replacement: a reader sees the old content or the new, even if the writer is killed.
//!
//! `NAME` is prepared as `.NAME.new`. A crash therefore leaves at most one temporary file per path, which the next write
//! removes. Of two concurrent writers of a path one may fail and expose partial content, so callers serialise them.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};

/// What a power loss after the write leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The new content: the file and its directory are synced.
    Full,
    /// The old content or the new: only the file is synced.
    FileOnly,
    /// Possibly a truncated file: nothing is synced.
    Unsynced,
    /// The same, and also avoids the writeback that ext4 starts when a rename overwrites a file, which can take
    /// milliseconds.
    NoWriteback,
}

/// Replaces `path` with a new file. The umask applies to `mode`.
pub fn write(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    replace(path, durability, |temporary| {
        let mut options = File::options();
        options.write(true).create_new(true).mode(mode);
        options.open(temporary)?.write_all(content)
    })
}

/// Replaces `path` with the file or link that `create` makes at the vacant path that it is given.
pub fn replace(
    path: &Path,
    durability: Durability,
    create: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut name = OsString::from(".");
    name.push(path.file_name().ok_or(io::ErrorKind::IsADirectory)?);
    name.push(".new");
    let temporary = path.with_file_name(name);
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    create(&temporary)
        .and_then(|()| commit(&temporary, path, durability))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
}

fn commit(temporary: &Path, path: &Path, durability: Durability) -> io::Result<()> {
    match durability {
        Durability::Full | Durability::FileOnly => File::open(temporary)?.sync_all()?,
        Durability::Unsynced => {}
        Durability::NoWriteback => {
            // Not every file system can exchange.
            let exchange = || renameat_with(CWD, temporary, CWD, path, RenameFlags::EXCHANGE);
            if path.is_file() && exchange().is_ok() {
                return fs::remove_file(temporary);
            }
        }
    }
    fs::rename(temporary, path)?;
    if durability == Durability::Full {
        File::open(path.with_file_name("."))?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::Durability::{FileOnly, Full, NoWriteback, Unsynced};
    use super::*;

    #[test]
    fn content_and_mode_are_replaced_but_not_for_an_open_reader() {
        for durability in [Full, FileOnly, Unsynced, NoWriteback] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("a");
            write(&path, b"first", 0o666, durability).unwrap();
            let reader = File::open(&path).unwrap();
            write(&path, b"new", 0o600, durability).unwrap();
            assert_eq!(io::read_to_string(reader).unwrap(), "first");
            assert_eq!(fs::read(&path).unwrap(), b"new");
            assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
            assert_eq!(dir.path().read_dir().unwrap().count(), 1);
        }
    }

    #[test]
    fn a_stale_temporary_file_is_removed_and_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        symlink("marker", dir.path().join(".a.new")).unwrap();
        write(&dir.path().join("a"), b"new", 0o600, Full).unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn a_failure_changes_nothing() {
        for durability in [Full, FileOnly, Unsynced, NoWriteback] {
            let dir = tempfile::tempdir().unwrap();
            let (file, directory) = (dir.path().join("a"), dir.path().join("b"));
            fs::write(&file, "old").unwrap();
            fs::create_dir(&directory).unwrap();
            let partly = |new: &Path| fs::write(new, "n").and(Err(io::Error::other("disk full")));
            assert!(replace(&file, durability, partly).is_err());
            assert!(write(&directory, b"new", 0o600, durability).is_err());
            assert_eq!(fs::read(&file).unwrap(), b"old");
            assert_eq!(dir.path().read_dir().unwrap().count(), 2);
        }
    }
}
