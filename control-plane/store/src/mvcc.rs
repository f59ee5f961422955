//! The versioned state: every key's versions, in memory at first, then in one redb database.
//!
//! Watches the committed log entries ([`Machine::apply`]); changes what is in memory, writes that
//! to `state.redb` without a sync when it is big enough ([`Machine::flush`]) and, at a
//! [`Machine::checkpoint`], with one; the watch hub and the lease keeper react to what was applied.
//!
//! ```text
//!   entries ──▶ newest ──(some MiB)──▶ frozen ──(one transaction)──▶ base
//!                 └────────────────────┴───────────────────────────┴──▶ readers
//!
//!   versions     (rev, n)       -> what happened: kind, head, key, value     only ever appended
//!   latest       key            -> place and head of its newest version
//!   history      (era, key, rev) -> place of a replaced version, and what replaced it
//!   leases       id             -> time to live
//!   lease_keys   (id, key)      -> ()
//!   meta         "state"        -> revision, compacted, last applied entry
//! ```
//! A value is written once, in the order of revisions, whatever the order of the keys; the tables
//! in key order are small. All tables change in one redb transaction per stretch of the log,
//! together with the position of its last entry, so after a crash the log is replayed from exactly
//! there.

pub(crate) mod apply;
pub(crate) mod base;
mod bindings;
pub(crate) mod compact;
mod file;
pub(crate) mod flush;
pub(crate) mod history;
pub(crate) mod hold;
pub(crate) mod read;
mod recent;
mod shrink;
pub(crate) mod tables;
#[cfg(test)]
mod tests;
pub(crate) mod versions;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableError, WriteTransaction};
use smallvec::SmallVec;

use crate::config::WriteOut;
use crate::disk::Disk;
use crate::error::{REPLACE, StoreError};
use crate::key_value::{KeyValue, LeaseId, RangeRequest, RangeResponse, Revision};
use crate::lease::LeaseBook;
use crate::raft::snapshot::discard;
use crate::signal::{Listener, Signal};
use crate::space::{Patient, Space};
use crate::wal::frame::Position;
use crate::wal::sync_directory;
use crate::watch::hub::Hub;
use base::{Base, Retired};
use bindings::Bindings;
use file::StateFile;
use read::{Layers, View};
use recent::Recent;
use tables::{META, StateRow};

/// Newest format of `state.redb` this program writes and reads.
pub(crate) const FORMAT: u64 = pintle_util::formats::STATE.version as u64;

/// What may be applied in memory before it is written to the database.
pub(crate) const RECENT_BYTES: usize = 2 << 20;
/// The same of a member among others. All of them write to their disks at the same time, each write of the
/// database holds up the log's syncs of all, and a larger one changes fewer pages in all.
pub(crate) const RECENT_BYTES_IN_GROUP: usize = 16 << 20;

/// How the database is used.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    /// Memory for its pages.
    pub(crate) cache_bytes: usize,
    /// What has its file written to the disk before it is synced.
    pub(crate) write_out: Option<WriteOut>,
}

impl Settings {
    /// Leaves all writing to the syncs.
    pub(crate) fn cached(cache_bytes: usize) -> Self {
        Self {
            cache_bytes,
            write_out: None,
        }
    }

    /// Has the disk write what a sync of the file at `path` would have to, with a `rest` between the pieces
    /// ([`WriteOut`]).
    fn write_out(self, path: &Path, rest: u32) {
        if let Some(write_out) = self.write_out
            && let Err(error) = File::open(path).and_then(|file| write_out(&file, rest))
        {
            // The sync finds the same, for it has a descriptor of its own.
            tracing::debug!(%error, "failed to write back the state before syncing");
        }
    }
}

/// The members of the Raft group as last applied; opaque here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredMembership {
    /// The entry that set it.
    pub(crate) position: Option<Position>,
    /// Encoded by the Raft side.
    pub(crate) body: Bytes,
}

/// The state machine of one member.
#[derive(Debug)]
pub(crate) struct Machine {
    /// `None` once closed, so that a forgotten watcher does not keep the file locked.
    database: RwLock<Option<Database>>,
    /// What a snapshot took the place of, until the next flush: somebody may still read it.
    replaced: Mutex<Option<Database>>,
    retired: Mutex<Retired>,
    disk: Arc<dyn Disk>,
    space: Arc<Space>,
    /// What readers see; `None` once closed.
    current: RwLock<Option<Current>>,
    path: PathBuf,
    settings: Settings,
    hub: Arc<Hub>,
    leases: Mutex<LeaseBook>,
    revision: AtomicU64,
    compacted: AtomicU64,
    /// Index of the last applied entry, plus one.
    applied: AtomicU64,
    /// The same, as far as it is on disk.
    durable: AtomicU64,
    /// Superseded versions remain that compaction has promised to remove.
    scrub: AtomicBool,
    /// How far the scrub has come within the compacted revision. The stored position stays before that revision.
    scrubbed_last: Mutex<Option<(Revision, u32)>>,
    holds: Mutex<hold::Holds>,
    /// Announces [`Machine::applied_next`].
    progress: Signal<u64>,
    /// Index after the last entry of a snapshot that is about to be installed, or 0.
    installing: AtomicU64,
    /// Members that were removed.
    removed: Mutex<BTreeSet<u64>>,
    bindings: Mutex<Bindings>,
    /// Held while entries are applied, of which readers see all or none.
    batch: Mutex<()>,
    /// Held while what is in memory is written to the database.
    flushing: Mutex<()>,
    /// A flush is on its way.
    pub(crate) flush_started: AtomicBool,
    /// Announces that there is memory for more entries.
    pub(crate) room: tokio::sync::Notify,
    /// Held by whoever writes to the database, so that a task waits instead of the thread.
    writer: tokio::sync::Mutex<()>,
}

/// The state, by age.
#[derive(Debug)]
struct Current {
    base: Arc<Base>,
    /// Is being written to the database.
    frozen: Option<Arc<Recent>>,
    /// Is added to.
    newest: Arc<Recent>,
    /// Positions up to which everything in them may be read.
    state: StateRow,
    membership: Option<StoredMembership>,
}

impl Machine {
    /// Opens or creates the database at `path` of the file system.
    pub(crate) fn open(path: &Path, cache_bytes: usize, hub: Arc<Hub>) -> Result<Self, StoreError> {
        let disk: Arc<dyn Disk> = Arc::new(crate::disk::RealDisk);
        let root = path.parent().unwrap_or(path);
        let space = Arc::new(Space::open(Arc::clone(&disk), root, 0)?);
        Self::open_on(disk, space, path, Settings::cached(cache_bytes), hub)
    }

    /// Opens the database at `path`, or creates it, whole or not at all.
    pub(crate) fn open_on(
        disk: Arc<dyn Disk>,
        space: Arc<Space>,
        path: &Path,
        settings: Settings,
        hub: Arc<Hub>,
    ) -> Result<Self, StoreError> {
        discard(&*disk, &incoming(path))?;
        discard(&*disk, &shrink::copy_path(path))?;
        if !disk.exists(path) {
            create_database(&*disk, &space, path, settings)?;
        }
        let database = open_database(&*disk, &space, path, settings)?;
        // What is found counts as on disk from here on, and who wrote it may have died before.
        disk.open(path)
            .and_then(|file| file.sync_data())
            .map_err(|source| StoreError::io("sync state database", path, source))?;
        if let Some(directory) = path.parent() {
            sync_directory(&*disk, directory)?;
        }
        let machine = Self {
            database: RwLock::new(Some(database)),
            replaced: Mutex::default(),
            retired: Mutex::default(),
            disk,
            space,
            current: RwLock::default(),
            path: path.to_path_buf(),
            settings,
            hub,
            leases: Mutex::new(LeaseBook::default()),
            revision: AtomicU64::new(0),
            compacted: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            durable: AtomicU64::new(0),
            scrub: AtomicBool::new(false),
            scrubbed_last: Mutex::default(),
            holds: Mutex::default(),
            progress: Signal::new(0),
            installing: AtomicU64::new(0),
            removed: Mutex::default(),
            bindings: Mutex::default(),
            batch: Mutex::default(),
            flushing: Mutex::default(),
            flush_started: AtomicBool::new(false),
            room: tokio::sync::Notify::new(),
            writer: tokio::sync::Mutex::default(),
        };
        machine.check_format()?;
        machine.reload()?;
        Ok(machine)
    }

    /// The newest revision.
    pub(crate) fn revision(&self) -> Revision {
        self.revision.load(Ordering::Acquire)
    }

    /// Whether the members of the group changed since the last checkpoint. The state has to tell whose
    /// directory this is when the log cannot be read.
    pub(crate) fn has_new_members(&self) -> bool {
        let stored = self.applied_state().ok().and_then(|(_, members)| members);
        let position = stored.and_then(|stored| stored.position);
        position.is_some_and(|position| position.index >= self.durable_next())
    }

    /// The oldest readable revision.
    pub(crate) fn compacted(&self) -> Revision {
        self.compacted.load(Ordering::Acquire)
    }

    /// Index after the last applied entry.
    pub(crate) fn applied_next(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Index after the last entry whose effect is on disk.
    pub(crate) fn durable_next(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Announces [`Machine::applied_next`].
    pub(crate) fn progress(&self) -> Listener<u64> {
        self.progress.listen()
    }

    /// Index after the last entry of the snapshot installed last.
    pub(crate) fn installed_next(&self) -> u64 {
        self.base()
            .and_then(|base| base.installed_next())
            .unwrap_or(0)
    }

    /// A snapshot up to before `next` is about to be installed; 0: none any more.
    pub(crate) fn expect_install(&self, next: u64) {
        self.installing.store(next, Ordering::Release);
        self.announce();
    }

    /// Index after the last entry of the snapshot that is about to be installed.
    pub(crate) fn installing(&self) -> u64 {
        self.installing.load(Ordering::Acquire)
    }

    /// Whether a member was removed from the group.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.removed.lock().contains(&id)
    }

    /// The number of members that were ever removed.
    pub(crate) fn removed_count(&self) -> usize {
        self.removed.lock().len()
    }

    /// Where a snapshot is received.
    pub(crate) fn incoming(&self) -> PathBuf {
        incoming(&self.path)
    }

    /// Held by whoever writes.
    pub(crate) fn writer(&self) -> &tokio::sync::Mutex<()> {
        &self.writer
    }

    fn announce(&self) {
        self.progress.set(self.applied_next());
    }

    /// The leases.
    pub(crate) fn leases(&self) -> &Mutex<LeaseBook> {
        &self.leases
    }

    /// Where watchers subscribe.
    pub(crate) fn hub(&self) -> &Arc<Hub> {
        &self.hub
    }

    /// What the database lies on.
    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// The space on it.
    pub(crate) fn space(&self) -> &Arc<Space> {
        &self.space
    }

    /// The database file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The last applied entry and the membership, as one consistent pair.
    pub(crate) fn applied_state(
        &self,
    ) -> Result<(Option<Position>, Option<StoredMembership>), StoreError> {
        let current = self.current.read();
        let current = current.as_ref().ok_or(StoreError::Closed)?;
        Ok((current.state.applied, current.membership.clone()))
    }

    /// A consistent view of the newest applied state.
    pub(crate) fn view(&self) -> Result<View, StoreError> {
        let current = self.current.read();
        let current = current.as_ref().ok_or(StoreError::Closed)?;
        let mut recent = SmallVec::from([Arc::clone(&current.newest)]);
        recent.extend(current.frozen.clone());
        Ok(View {
            layers: Layers {
                base: Arc::clone(&current.base),
                recent,
            },
            state: current.state,
        })
    }

    /// What of the state is in the database.
    pub(crate) fn base(&self) -> Result<Arc<Base>, StoreError> {
        let current = self.current.read();
        let current = current.as_ref().ok_or(StoreError::Closed)?;
        Ok(Arc::clone(&current.base))
    }

    /// The newest version of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, StoreError> {
        self.view()?.get(key)
    }

    /// The version of a key that was written at a revision, unless it is gone.
    pub(crate) fn version(
        &self,
        key: &Bytes,
        written: Revision,
    ) -> Result<Option<KeyValue>, StoreError> {
        let found = self.view()?.get_at(key, written)?;
        Ok(found.filter(|found| found.mod_revision == written))
    }

    /// Reads a range.
    pub(crate) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.view()?.range(request)
    }

    /// The keys bound to a lease, in order.
    pub(crate) fn lease_keys(&self, id: LeaseId) -> Vec<Bytes> {
        self.bindings.lock().keys(id)
    }

    /// Takes over positions and leases from the database after it was opened or replaced.
    pub(crate) fn reload(&self) -> Result<(), StoreError> {
        let base = Arc::new(self.open_base()?);
        let state = *base.state();
        let mut leases = LeaseBook::default();
        let mut bindings = Bindings::default();
        for (id, ttl) in base.leases()? {
            leases.grant(id, ttl);
            bindings.grant(id);
        }
        for (id, key) in base.lease_keys()? {
            bindings.bind(id, key);
        }
        let removed = base.removed()?.into_iter().collect();
        let current = Current {
            membership: base.membership()?,
            base,
            frozen: None,
            newest: Arc::new(Recent::after(state)),
            state,
        };
        *self.current.write() = Some(current);
        *self.leases.lock() = leases;
        *self.bindings.lock() = bindings;
        *self.scrubbed_last.lock() = None;
        *self.removed.lock() = removed;
        let applied = state.applied_next();
        self.revision.store(state.revision, Ordering::Release);
        self.compacted.store(state.compacted, Ordering::Release);
        self.applied.store(applied, Ordering::Release);
        self.durable.store(applied, Ordering::Release);
        self.scrub.store(state.compacted > 0, Ordering::Release);
        self.hub.reset(state.revision);
        self.announce();
        Ok(())
    }

    /// Gives readers the database as it is now, and takes away what was written to it.
    fn rebase(&self, flushed: bool) -> Result<(), StoreError> {
        let base = Arc::new(self.open_base()?);
        {
            let mut current = self.current.write();
            let current = current.as_mut().ok_or(StoreError::Closed)?;
            current.base = base;
            if !flushed {
                return Ok(());
            }
            current.frozen = None;
        }
        // Nobody has to wait while it is closed.
        drop(self.replaced.lock().take());
        Ok(())
    }

    /// Closes the database; everything fails with [`StoreError::Closed`] afterwards.
    pub(crate) fn close(&self) {
        let _alone = self.flushing.lock();
        drop(self.current.write().take());
        drop(self.database.write().take());
        drop(self.replaced.lock().take());
    }

    /// Replaces everything by what the database of another member holds; durably.
    pub(crate) fn install(&self, base: &Base) -> Result<(), StoreError> {
        let _alone = self.flushing.lock();
        let txn = self.begin_write(Durability::Immediate)?;
        tables::replace(&txn, base.txn()).map_err(|error| StoreError::Database {
            operation: "install snapshot",
            source: Box::new(error),
        })?;
        txn.commit()
            .map_err(|error| self.commit_error("install snapshot", error))?;
        self.reload()
    }

    /// Replaces everything by the complete state that was received at `from`. A crash leaves
    /// the old state or the new one. Readers have one of them at any time.
    pub(crate) fn install_received(&self, from: &Path) -> Result<(), StoreError> {
        let _alone = self.flushing.lock();
        if self.database.read().is_none() {
            return Err(StoreError::Closed);
        }
        self.disk
            .rename(from, &self.path)
            .map_err(|source| StoreError::io("install snapshot", &self.path, source))?;
        if let Some(directory) = self.path.parent() {
            sync_directory(&*self.disk, directory)?;
        }
        let database = open_database(&*self.disk, &self.space, &self.path, self.settings)?;
        let replaced = self.database.write().replace(database);
        *self.replaced.lock() = replaced;
        self.reload()
    }

    fn open_base(&self) -> Result<Base, StoreError> {
        let database = self.database.read();
        let retired = Arc::clone(&self.retired.lock());
        Base::open(database.as_ref().ok_or(StoreError::Closed)?, retired)
    }

    fn begin_write(&self, durability: Durability) -> Result<WriteTransaction, StoreError> {
        let database = self.database.read();
        let database = database.as_ref().ok_or(StoreError::Closed)?;
        let failed = |error: redb::Error| StoreError::Database {
            operation: "begin write",
            source: Box::new(error),
        };
        let mut txn = database
            .begin_write()
            .map_err(|error| failed(error.into()))?;
        // Opening after a crash then needs no walk through the whole file.
        txn.set_quick_repair(matches!(durability, Durability::Immediate));
        txn.set_durability(durability)
            .map_err(|error| failed(error.into()))?;
        Ok(txn)
    }

    fn check_format(&self) -> Result<(), StoreError> {
        let failed = |error: redb::Error| StoreError::Database {
            operation: "read format",
            source: Box::new(error),
        };
        let database = self.database.read();
        let open = database.as_ref().ok_or(StoreError::Closed)?;
        let txn = open.begin_read().map_err(|error| failed(error.into()))?;
        drop(database);
        let found = match txn.open_table(META) {
            Ok(meta) => meta
                .get("format")
                .map_err(|error| failed(error.into()))?
                .and_then(|row| <[u8; 8]>::try_from(row.value()).ok())
                .map(u64::from_le_bytes),
            Err(TableError::TableDoesNotExist(_)) => None,
            Err(error) => return Err(failed(error.into())),
        };
        let is_not_ours = |detail, way_out| StoreError::Corrupt {
            path: self.path.clone(),
            offset: None,
            detail,
            way_out,
        };
        match found {
            Some(FORMAT) => Ok(()),
            Some(found) if found > FORMAT => Err(StoreError::FormatTooNew {
                path: self.path.clone(),
                found,
                supported: FORMAT,
            }),
            Some(found) => Err(is_not_ours(
                format!("format {found} is an unsupported pre-release format"),
                "start with an empty data directory",
            )),
            None => Err(is_not_ours(
                "the format version is missing".to_owned(),
                REPLACE,
            )),
        }
    }

    fn commit_error(&self, operation: &'static str, error: redb::CommitError) -> StoreError {
        match error {
            redb::CommitError::Storage(redb::StorageError::Io(source)) => {
                StoreError::io(operation, &self.path, source)
            }
            error => StoreError::database(operation, error),
        }
    }

    /// Lets readers see what was added up to these positions.
    fn publish_state(
        &self,
        state: &StateRow,
        membership: Option<StoredMembership>,
    ) -> Result<(), StoreError> {
        {
            let mut current = self.current.write();
            let current = current.as_mut().ok_or(StoreError::Closed)?;
            current.state = *state;
            current.membership = membership.or(current.membership.take());
        }
        self.compacted.store(state.compacted, Ordering::Release);
        self.revision.store(state.revision, Ordering::Release);
        self.applied.store(state.applied_next(), Ordering::Release);
        Ok(())
    }
}

/// Where a state is made before it takes the place of the one at `path`.
fn incoming(path: &Path) -> PathBuf {
    path.with_file_name("incoming.redb")
}

/// Makes an empty database. It has its name only once it can be opened: one whose making was interrupted cannot.
fn create_database(
    disk: &dyn Disk,
    space: &Arc<Space>,
    path: &Path,
    settings: Settings,
) -> Result<(), StoreError> {
    let unfinished = incoming(path);
    let database = open_database(disk, space, &unfinished, settings)?;
    let create = || -> Result<(), redb::Error> {
        let mut txn = database.begin_write()?;
        txn.set_quick_repair(true);
        tables::create(&txn)?;
        Ok(txn.commit()?)
    };
    create().map_err(|error| StoreError::database("create tables", error))?;
    drop(database);
    disk.rename(&unfinished, path)
        .map_err(|source| StoreError::io("create state database", path, source))
}

fn open_database(
    disk: &dyn Disk,
    space: &Arc<Space>,
    path: &Path,
    settings: Settings,
) -> Result<Database, StoreError> {
    let file = disk
        .database(path)
        .map_err(|source| StoreError::io("open state database", path, source))?;
    let file = Box::new(StateFile::new(file, &disk.resolve(path), settings));
    Database::builder()
        .set_cache_size(settings.cache_bytes)
        .create_with_backend(Patient::new(file, path, Some(Arc::clone(space))))
        .map_err(|error| open_error(path, error))
}

fn open_error(path: &Path, error: redb::DatabaseError) -> StoreError {
    let corrupt = |detail: String| StoreError::Corrupt {
        path: path.to_path_buf(),
        offset: None,
        detail,
        way_out: REPLACE,
    };
    match error {
        redb::DatabaseError::DatabaseAlreadyOpen => StoreError::InUse {
            path: path.to_path_buf(),
        },
        redb::DatabaseError::Storage(redb::StorageError::Corrupted(detail)) => corrupt(detail),
        redb::DatabaseError::Storage(redb::StorageError::Io(source))
            if matches!(
                source.kind(),
                std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof
            ) =>
        {
            corrupt(source.to_string())
        }
        redb::DatabaseError::Storage(redb::StorageError::Io(source)) => {
            StoreError::io("open state database", path, source)
        }
        error => StoreError::database("open", error),
    }
}
