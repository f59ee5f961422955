//! A full disk: noticed, told, survived, and over again without a restart.
//!
//! Watches writes that find no space, which the log and the state database report here; changes
//! one file, `reserve`, whose blocks are given up then; [`Store`](crate::Store) refuses what would
//! need more, the keeper frees what it can and looks whether there is space again,
//! [`StoreHealth`](crate::StoreHealth) and the alarms of the etcd API say how it is.
//!
//! ```text
//!            a write finds no space                    enough for the reserve, twice
//!   normal ─────────────────────────▶ full: read-only ──────────────────────────────▶ normal
//!            the reserve is given up   what is in the log gets through on it
//! ```
//! What is in the log must be applied, votes must be kept, and the purge that frees space needs
//! some: the reserve is for that. Should even that be used up, the log and the state wait; reads
//! of this member's state go on, and other members see one that does not answer.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use redb::StorageBackend;
use tokio::sync::watch;

use crate::disk::{Disk, as_its_file};
use crate::error::StoreError;

/// A full disk is looked at this often.
pub(crate) const PROBE: Duration = Duration::from_millis(500);

/// Space that there must be beside.
const MARGIN: u64 = 64 << 10;

/// Who waits for space, which others do not: they fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// Nobody: the files are being opened, or closed.
    Nobody,
    /// The state database, which would be of no use after a failure. So a member starts on a full
    /// disk, or says that its log has no space.
    State,
    /// The log too.
    Everybody,
}

/// The space of the data directory.
#[derive(Debug)]
pub(crate) struct Space {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    reserve: PathBuf,
    bytes: u64,
    /// The reserve is there.
    held: Mutex<bool>,
    /// The file that could not grow.
    full: watch::Sender<Option<PathBuf>>,
    /// Something waits although the reserve is given up.
    stuck: watch::Sender<bool>,
    patience: Mutex<Patience>,
}

impl Space {
    /// Looks at the disk of `root`, and takes the reserve if it can be had.
    pub(crate) fn open(disk: Arc<dyn Disk>, root: &Path, bytes: u64) -> Result<Self, StoreError> {
        let space = Self {
            disk,
            root: root.to_path_buf(),
            reserve: root.join("reserve"),
            bytes,
            held: Mutex::new(false),
            full: watch::Sender::new(None),
            stuck: watch::Sender::new(false),
            patience: Mutex::new(Patience::Nobody),
        };
        match space.take_reserve() {
            Ok(()) => {}
            Err(error) if is_full(&error) => space.report(&space.reserve),
            Err(source) => return Err(StoreError::io("reserve space in", &space.reserve, source)),
        }
        Ok(space)
    }

    fn take_reserve(&self) -> io::Result<()> {
        let mut held = self.held.lock();
        if self.bytes > 0 && !*held {
            if let Err(error) = self.disk.reserve(&self.reserve, self.bytes) {
                // Part of it would only be missing elsewhere.
                drop(self.disk.remove(&self.reserve));
                return Err(error);
            }
            *held = true;
        }
        Ok(())
    }

    /// Sets who waits from now on. Who waits already looks at it too.
    pub(crate) fn set_patience(&self, patience: Patience) {
        *self.patience.lock() = patience;
    }

    /// A write to `path` found no space. The reserve is given up.
    pub(crate) fn report(&self, path: &Path) {
        let raised = self.full.send_if_modified(|full| {
            let raise = full.is_none();
            if raise {
                *full = Some(path.to_path_buf());
            }
            raise
        });
        if raised {
            tracing::error!(
                path = %path.display(),
                "no space left on the disk: the store rejects writes until space is freed"
            );
        }
        let mut held = self.held.lock();
        if std::mem::take(&mut *held)
            && let Err(error) = self.disk.remove(&self.reserve)
        {
            tracing::error!(%error, path = %self.reserve.display(), "failed to release the reserved disk space");
        }
    }

    /// Whether the disk is full, and which file found it so.
    pub(crate) fn full(&self) -> Option<PathBuf> {
        self.full.borrow().clone()
    }

    /// Whether the disk is full.
    pub(crate) fn is_full(&self) -> bool {
        self.full.borrow().is_some()
    }

    /// Waits until the disk is full.
    pub(crate) async fn filled(&self) {
        let mut full = self.full.subscribe();
        // The sender is here.
        drop(full.wait_for(Option::is_some).await);
    }

    /// Why a write is refused, if it is.
    pub(crate) fn refusal(&self) -> Option<StoreError> {
        self.full().map(|path| StoreError::DiskFull { path })
    }

    /// Looks whether there is space again, for the reserve and for as much to go on with.
    pub(crate) fn probe(&self) {
        if !self.is_full() || *self.stuck.borrow() {
            return;
        }
        let enough = self
            .disk
            .free(&self.root)
            .is_ok_and(|free| free >= self.bytes * 2 + MARGIN);
        if enough && self.take_reserve().is_ok() {
            self.full.send_replace(None);
            tracing::info!(path = %self.root.display(), "disk space is available again");
        }
    }

    /// Something waits for space although the reserve is gone, or does not any more.
    pub(crate) fn set_stuck(&self, stuck: bool) {
        self.stuck
            .send_if_modified(|seen| std::mem::replace(seen, stuck) != stuck);
    }

    /// Waits until something waits for space although the reserve is gone.
    pub(crate) async fn stuck(&self) {
        let mut stuck = self.stuck.subscribe();
        // The sender is here.
        drop(stuck.wait_for(|stuck| *stuck).await);
    }

    /// After a failed attempt to write to the log: whether to try again, when this returns `Ok`.
    pub(crate) async fn wait(&self, error: StoreError) -> Result<(), StoreError> {
        let StoreError::DiskFull { path } = &error else {
            return Err(error);
        };
        let freed = *self.held.lock();
        self.report(path);
        if freed {
            return Ok(());
        }
        if *self.patience.lock() != Patience::Everybody {
            return Err(error);
        }
        self.set_stuck(true);
        tokio::time::sleep(PROBE).await;
        Ok(())
    }

    /// The same for the state, on a thread that cannot do anything else.
    fn wait_here(&self, path: &Path, error: io::Error) -> io::Result<()> {
        if !is_full(&error) {
            return Err(error);
        }
        let freed = *self.held.lock();
        self.report(path);
        if freed {
            return Ok(());
        }
        if *self.patience.lock() == Patience::Nobody {
            return Err(error);
        }
        self.set_stuck(true);
        thread::sleep(PROBE);
        Ok(())
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// The file of a database that waits for space: redb would give up its state at the first
/// failure.
pub(crate) struct Patient {
    file: Box<dyn StorageBackend>,
    path: PathBuf,
    space: Option<Arc<Space>>,
}

impl Patient {
    /// Waits only if it is told for what.
    pub(crate) fn new(
        file: Box<dyn StorageBackend>,
        path: &Path,
        space: Option<Arc<Space>>,
    ) -> Self {
        Self {
            file,
            path: path.to_path_buf(),
            space,
        }
    }

    fn insist<T>(&self, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut waited = false;
        loop {
            match (attempt(), &self.space) {
                (Err(error), Some(space)) => space.wait_here(&self.path, error)?,
                (done, Some(space)) if waited => {
                    space.set_stuck(false);
                    return done;
                }
                (done, _) => return done,
            }
            waited = true;
        }
    }
}

impl fmt::Debug for Patient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl StorageBackend for Patient {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.insist(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.insist(|| self.file.write(offset, data))
    }

    as_its_file!();
}
