//! The place of a server's state in a data directory, and one that is being built for it.
//!
//! Owns `control-plane.new/` while it lives, and a lock on the data directory that keeps two
//! commands apart. What a command that was killed left of it is thrown away by the next one.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pintle_pki::{clock, files};
use rustix::fs::{CWD, FlockOperation, RenameFlags, flock, renameat_with};

use super::{SnapshotError, access};

pub(super) const STATE: &str = "control-plane";
pub(super) const NEW: &str = "control-plane.new";
/// Followed by a number.
const BEFORE: &str = "control-plane.before-";
/// Lies in a state that is to be kept when another one takes its place.
const KEPT: &str = "kept";

/// See the module.
pub(super) struct Place {
    data_dir: PathBuf,
    is_new: bool,
    /// Locked.
    directory: File,
}

impl Place {
    /// Takes the data directory, and makes it if it is not there.
    pub(super) fn take(data_dir: &Path) -> Result<Self, SnapshotError> {
        let is_new = !data_dir.exists();
        files::create_private_directory(data_dir)
            .map_err(|source| access("make", data_dir, source))?;
        let directory = File::open(data_dir).map_err(|source| access("open", data_dir, source))?;
        match flock(&directory, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(SnapshotError::Busy(data_dir.to_owned()));
            }
            Err(errno) => return Err(access("lock", data_dir, errno.into())),
        }
        Ok(Self {
            data_dir: data_dir.to_owned(),
            is_new,
            directory,
        })
    }

    pub(super) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Where the state belongs.
    pub(super) fn state(&self) -> PathBuf {
        self.data_dir.join(STATE)
    }

    /// Whether a server has the state open.
    pub(super) fn is_running(&self) -> Result<bool, SnapshotError> {
        let path = self.state().join("lock");
        let lock = match File::open(&path) {
            Ok(lock) => lock,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => return Err(access("open", &path, source)),
        };
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(false),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(true),
            Err(errno) => Err(access("lock", &path, errno.into())),
        }
    }

    /// An empty folder to build in.
    pub(super) fn begin(&self, now: SystemTime) -> Result<PathBuf, SnapshotError> {
        let new = self.data_dir.join(NEW);
        // `replace` was ended between its steps.
        if new.join(KEPT).exists() {
            self.keep(now)?;
        }
        remove(&new)?;
        files::create_private_directory(&new).map_err(|source| access("make", &new, source))?;
        Ok(new)
    }

    /// After an error removes what was built.
    pub(super) fn undo_unless<T>(
        &self,
        built: Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        if built.is_err() {
            self.undo();
        }
        built
    }

    /// Removes what was built, and a data directory that was made for it.
    pub(super) fn undo(&self) {
        self.discard();
        // Only when it is empty: never what somebody put there meanwhile.
        if self.is_new
            && let Err(error) = std::fs::remove_dir(&self.data_dir)
        {
            tracing::debug!(%error, "failed to remove the data directory");
        }
    }

    /// Removes what lies where it is built.
    pub(super) fn discard(&self) {
        if let Err(error) = remove(&self.data_dir.join(NEW)) {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to remove a temporary directory; the next attempt removes it"
            );
        }
    }

    /// Puts what was built where the state belongs and nothing is.
    pub(super) fn finish(&self) -> Result<(), SnapshotError> {
        let (new, state) = (self.data_dir.join(NEW), self.state());
        self.sync(&new)?;
        std::fs::rename(&new, &state).map_err(|source| access("make", &state, source))?;
        self.sync(&self.data_dir)
    }

    /// Puts what was built in the place of what is there, at once; that lies where it was built then.
    pub(super) fn exchange(&self) -> Result<(), SnapshotError> {
        let (new, state) = (self.data_dir.join(NEW), self.state());
        self.sync(&new)?;
        let exchanged = renameat_with(CWD, &new, CWD, &state, RenameFlags::EXCHANGE);
        exchanged.map_err(|errno| SnapshotError::Exchange {
            new,
            state,
            source: errno.into(),
        })?;
        self.sync(&self.data_dir)
    }

    /// Puts what was built in the place of the state that is there, and answers where that is kept.
    pub(super) fn replace(&self, now: SystemTime) -> Result<PathBuf, SnapshotError> {
        let mark = self.state().join(KEPT);
        files::write_secret(&mark, b"").map_err(|source| access("write", &mark, source))?;
        self.exchange()?;
        self.keep(now)
    }

    /// Gives a state that lies where another one was built a name of its own.
    fn keep(&self, now: SystemTime) -> Result<PathBuf, SnapshotError> {
        let mut number = clock::unix_seconds(now);
        let before = loop {
            let path = self.data_dir.join(format!("{BEFORE}{number}"));
            if !path.exists() {
                break path;
            }
            number += 1;
        };
        std::fs::rename(self.data_dir.join(NEW), &before)
            .map_err(|source| access("make", &before, source))?;
        self.sync(&self.data_dir)?;
        Ok(before)
    }

    /// Puts a folder's entries on disk.
    fn sync(&self, path: &Path) -> Result<(), SnapshotError> {
        let synced = if path == self.data_dir {
            self.directory.sync_all()
        } else {
            File::open(path).and_then(|directory| directory.sync_all())
        };
        synced.map_err(|source| access("sync", path, source))
    }
}

/// Whether there is nothing in the place of a state but keys, which an operator saved.
pub(super) fn is_vacant(state: &Path) -> Result<bool, SnapshotError> {
    let failed = |source| access("read", state, source);
    let entries = match std::fs::read_dir(state) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        if entry.map_err(failed)?.file_name() != "pki" {
            return Ok(false);
        }
    }
    Ok(true)
}

fn remove(path: &Path) -> Result<(), SnapshotError> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(access("remove", path, error)),
        _ => Ok(()),
    }
}
