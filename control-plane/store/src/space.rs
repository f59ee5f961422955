//! A full disk: noticed, told, survived, and over again without a restart.
//!
//! Watches writes that find no space, which the log and the state database report here; changes
//! the [`reserve`], which is spent then; [`Store`](crate::Store) refuses writes by their [`Priority`],
//! the keeper frees what it can and looks whether there is space again,
//! [`StoreHealth`](crate::StoreHealth) and the alarms of the etcd API say how it is.
//!
//! ```text
//!            a write finds no space        the reserve is whole, and as much is free
//!   normal ─────────────────────────▶ full ─────────────────────────────────────────▶ normal
//! ```
//! A deletion needs only the log, so the last part of the reserve is kept for that, and the state
//! database waits. Should even that be used up, the log waits too; reads of this member's state go
//! on, and other members see one that does not answer.

mod reserve;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use redb::{BackendError, StorageBackend};
use tokio::sync::watch;

use crate::disk::{Disk, as_its_file};
use crate::error::StoreError;
use reserve::{FILES, Reserve};

/// A full disk is looked at this often.
pub(crate) const PROBE: Duration = Duration::from_millis(500);

/// Pages of the state database are at least half full.
pub(crate) const PAGE_OVERHEAD: u64 = 2;

/// Space that there must be beside.
const MARGIN: u64 = 64 << 10;

/// Files of the reserve that are kept for [`Priority::Cleanup`].
const CLEANUP_FILES: u64 = 6;

/// Decides whether a write is accepted on a full disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Refused.
    Normal = 0,
    /// Replaces a value with one of about the same size. Accepted while the reserve has space to spare.
    Update = 1,
    /// A deletion, or a step that one depends on. Always accepted.
    Cleanup = 2,
}

impl Priority {
    pub(crate) fn from_wire(number: u32) -> Self {
        match number {
            1 => Self::Update,
            2 => Self::Cleanup,
            _ => Self::Normal,
        }
    }
}

/// Who waits for space, which others do not: they fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// Nobody, but the state database may use the whole reserve: without it nothing can be deleted.
    Opening,
    /// Nobody: the files are being closed.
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
    reserve: Reserve,
    bytes: u64,
    /// The file that could not grow.
    full: watch::Sender<Option<PathBuf>>,
    /// The log waits although the reserve is given up.
    stuck: watch::Sender<bool>,
    patience: Mutex<Patience>,
    /// Locked while the reserve must not take its space back.
    loan: Mutex<()>,
    /// The bytes that the log has taken since it was opened, and how many of them a checkpoint has stored.
    logged: AtomicU64,
    stored: AtomicU64,
}

impl Space {
    /// Looks at the disk of `root`, and takes the reserve if it can be had.
    pub(crate) fn open(disk: Arc<dyn Disk>, root: &Path, bytes: u64) -> Result<Self, StoreError> {
        let space = Self {
            reserve: Reserve::new(Arc::clone(&disk), root, bytes),
            disk,
            root: root.to_path_buf(),
            bytes,
            full: watch::Sender::new(None),
            stuck: watch::Sender::new(false),
            patience: Mutex::new(Patience::Opening),
            loan: Mutex::default(),
            logged: AtomicU64::new(0),
            stored: AtomicU64::new(0),
        };
        let was_full = (1..FILES).contains(&space.reserve.held());
        let refilled = if was_full {
            space.recover()
        } else {
            space.reserve.refill(FILES)
        };
        match refilled {
            Ok(()) => {}
            Err(error) if is_full(&error) => space.report(root),
            Err(source) => return Err(StoreError::io("reserve space in", root, source)),
        }
        Ok(space)
    }

    /// Refills the reserve; fails unless as much again stays free.
    fn recover(&self) -> io::Result<()> {
        // A container's root can use up what ext4 keeps for root, and the space that the node then releases returns there.
        let free = self.disk.free_for_root(&self.root)?;
        if free >= self.reserve.missing_bytes() + self.bytes.max(self.owed()) + MARGIN {
            return self.reserve.refill(FILES);
        }
        self.reserve.top_up(free)?;
        Err(io::ErrorKind::StorageFull.into())
    }

    /// The bytes that the log has taken since it was opened.
    pub(crate) fn logged(&self) -> u64 {
        self.logged.load(Ordering::Relaxed)
    }

    /// Counts an append to the log. The disk is full once the next checkpoint may not fit: only that frees the log,
    /// so no deletion would help later.
    pub(crate) fn add_logged(&self, bytes: u64) {
        let before = self.logged.fetch_add(bytes, Ordering::Relaxed);
        // The reserve covers what is written between two measurements.
        let step = |it: u64| it.checked_div(self.bytes / FILES);
        if step(before) != step(before + bytes)
            && let Ok(free) = self.disk.free_for_root(&self.root)
            && free < self.owed()
        {
            self.report(&self.root);
        }
    }

    /// A checkpoint that began at this value of [`Space::logged`] is complete.
    pub(crate) fn set_stored(&self, logged: u64) {
        self.stored.fetch_max(logged, Ordering::Relaxed);
    }

    /// The space that the state database may need for what is only in the log.
    fn owed(&self) -> u64 {
        let stored = self.stored.load(Ordering::Relaxed);
        PAGE_OVERHEAD * self.logged().saturating_sub(stored)
    }

    /// The free bytes of the file system.
    pub(crate) fn free(&self) -> io::Result<u64> {
        self.disk.free(&self.root)
    }

    /// The most that [`Space::lend`] can provide.
    pub(crate) fn spare(&self) -> u64 {
        let files = self.reserve.held().saturating_sub(CLEANUP_FILES);
        self.free().unwrap_or(0) + files * (self.bytes / FILES)
    }

    /// Runs `work` with `bytes` free, from the reserve if necessary.
    pub(crate) fn lend<T>(&self, bytes: u64, work: impl FnOnce() -> T) -> T {
        let _loan = self.loan.lock();
        while self.is_full()
            && self.free().is_ok_and(|free| free < bytes)
            && self.reserve.release(CLEANUP_FILES)
        {}
        work()
    }

    /// Sets who waits from now on. Who waits already looks at it too.
    pub(crate) fn set_patience(&self, patience: Patience) {
        *self.patience.lock() = patience;
    }

    /// A write to `path` found no space.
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
                "no space left on the disk: the store rejects new data until space is freed"
            );
            // Also leaves some space for the node's own records.
            self.reserve.release(FILES - 1);
        }
    }

    /// Offers a file of the reserve to the log; `None` if none is left.
    pub(crate) fn spend<T>(&self, take: impl FnOnce(&Path) -> T) -> Option<T> {
        self.reserve.spend(0, take)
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

    /// Why a write of this priority is refused, if it is.
    pub(crate) fn refusal_of(&self, priority: Priority) -> Option<StoreError> {
        match priority {
            Priority::Cleanup => None,
            Priority::Update if self.reserve.held() > CLEANUP_FILES => None,
            Priority::Update | Priority::Normal => self.refusal(),
        }
    }

    /// Looks whether there is space again, for the reserve and for as much to go on with.
    pub(crate) fn probe(&self) {
        if !self.is_full() || *self.stuck.borrow() {
            return;
        }
        if let Some(_no_loan) = self.loan.try_lock()
            && self.recover().is_ok()
        {
            self.full.send_replace(None);
            tracing::info!(path = %self.root.display(), "disk space is available again");
        }
    }

    /// Something waits for space although the reserve is gone, or does not any more.
    pub(crate) fn set_stuck(&self, stuck: bool) {
        self.stuck
            .send_if_modified(|seen| std::mem::replace(seen, stuck) != stuck);
    }

    /// Whether the log waits for space.
    pub(crate) fn is_stuck(&self) -> bool {
        *self.stuck.borrow()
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
        self.report(path);
        if self.reserve.release(0) {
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
        self.report(path);
        let patience = *self.patience.lock();
        let is_opening = patience == Patience::Opening;
        if self
            .reserve
            .release(if is_opening { 0 } else { CLEANUP_FILES })
        {
            return Ok(());
        }
        if is_opening || patience == Patience::Nobody {
            return Err(error);
        }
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
/// failure. Only syncs and resizes wait. redb writes under locks that readers take, and from readers'
/// threads, so a write that finds no space is deferred until the next sync.
pub(crate) struct Patient {
    file: Box<dyn StorageBackend>,
    path: PathBuf,
    space: Option<Arc<Space>>,
    /// Offset and data, oldest first.
    deferred: RwLock<VecDeque<(u64, Bytes)>>,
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
            deferred: RwLock::default(),
        }
    }

    fn insist<T>(&self, mut attempt: impl FnMut() -> Result<T, BackendError>) -> io::Result<T> {
        loop {
            match (attempt().map_err(io::Error::from), &self.space) {
                (Err(error), Some(space)) => space.wait_here(&self.path, error)?,
                (done, _) => return done,
            }
        }
    }

    /// Completes the deferred writes. Only redb's single write transaction gets here.
    fn drain(&self) -> io::Result<()> {
        loop {
            let Some((offset, data)) = self.deferred.read().front().cloned() else {
                return Ok(());
            };
            self.insist(|| self.file.write(offset, &data))?;
            self.deferred.write().pop_front();
        }
    }
}

impl fmt::Debug for Patient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl StorageBackend for Patient {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let deferred = self.deferred.read();
        self.file.read(offset, out)?;
        let skip =
            |to: u64, from: u64| usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);
        for (at, data) in &*deferred {
            if let Some(source) = data.get(skip(offset, *at)..)
                && let Some(target) = out.get_mut(skip(*at, offset)..)
            {
                let length = source.len().min(target.len());
                target[..length].copy_from_slice(&source[..length]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.drain()?;
        Ok(self.insist(|| self.file.set_len(len))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.drain()?;
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if self.deferred.read().is_empty() {
            match (self.file.write(offset, data), &self.space) {
                (Err(BackendError::Io(error)), Some(space)) if is_full(&error) => {
                    space.report(&self.path);
                }
                (done, _) => return done,
            }
        }
        let data = Bytes::copy_from_slice(data);
        self.deferred.write().push_back((offset, data));
        Ok(())
    }

    as_its_file!();
}
