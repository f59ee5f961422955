//! Writing what is in memory to the database.
//!
//! Watches how much was applied lately; puts a whole [`Recent`] into the tables, in key order and
//! in one redb transaction together with the position of its last entry, and then gives readers
//! the next [`Base`]. Entries are applied meanwhile. The sync is left to checkpoints: until then
//! the log has everything.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use redb::{Durability, Table, WriteTransaction};

use super::Machine;
use super::base::Base;
use super::recent::{Contents, Kept, LeaseRow, Recent};
use super::tables::{
    HISTORY, LATEST, LEASE_KEYS, LEASES, META, REMOVED, VERSIONS, corrupted, decode_latest,
    encode_latest, encode_membership, encode_version, era,
};
use crate::error::StoreError;

type Written<T> = Result<T, redb::Error>;

impl Machine {
    /// Whether enough was applied to be written to the database: `bytes`.
    pub(crate) fn wants_flush(&self, bytes: usize) -> bool {
        let current = self.current.read();
        let newest = current.as_ref().map(|current| &current.newest);
        newest.is_some_and(|newest| newest.bytes() >= bytes)
    }

    /// Whether so much was applied that the next entries have to wait for [`Machine::flush`].
    pub(crate) fn is_full(&self, bytes: usize) -> bool {
        let current = self.current.read();
        let newest = current.as_ref().map(|current| &current.newest);
        newest.is_some_and(|newest| newest.bytes() >= 2 * bytes)
    }

    /// Writes everything applied so far to the database.
    pub(crate) fn flush(&self) -> Result<(), StoreError> {
        let _alone = self.flushing.lock();
        self.write_back()
    }

    /// Puts everything applied so far on disk.
    pub(crate) fn checkpoint(&self) -> Result<(), StoreError> {
        self.flush()?;
        self.settle().map(drop)
    }

    /// Puts on disk what was written to the database, and answers that.
    pub(crate) fn settle(&self) -> Result<Arc<Base>, StoreError> {
        let _alone = self.flushing.lock();
        // The disk takes its time, for which the next entries need room.
        self.freeze()?;
        self.sync()?;
        let settled = self.base()?;
        // Else what came meanwhile takes memory until the next flush.
        self.write_back()?;
        Ok(settled)
    }

    /// Writes everything applied so far to the database and answers it, for somebody who reads all of it.
    pub(crate) fn flushed(&self) -> Result<Arc<Base>, StoreError> {
        let _alone = self.flushing.lock();
        self.write_back()?;
        if !self.space.is_full() {
            // As long as redb has written any page only into its memory, it looks for such pages with each that it
            // reads. A sync ends that, except that the first one after a while frees pages, and notes them there.
            self.sync()?;
            self.sync()?;
        }
        self.base()
    }

    /// Has the whole database read from the disk in the file's order, for somebody who reads all of it in the order of
    /// the rows: these lie all over the file, and the disk would be waited for at each.
    pub(crate) fn read_ahead(&self, is_over: &AtomicBool) {
        if let Err(error) = self.disk.read_ahead(&self.path, is_over) {
            tracing::debug!(%error, "failed to read ahead the state database");
        }
    }

    /// Puts what was written to the database on disk.
    fn sync(&self) -> Result<(), StoreError> {
        let written = self.base()?.state().applied_next();
        let txn = self.begin_write(Durability::Immediate)?;
        txn.commit()
            .map_err(|error| self.commit_error("sync state", error))?;
        self.durable.fetch_max(written, Ordering::AcqRel);
        Ok(())
    }

    /// Has the disk write most of what the next checkpoint is to sync, which may take a while. Until the sync
    /// the log waits for little of it, and for less with a `rest` between the pieces ([`WriteOut`](crate::WriteOut)).
    pub(crate) fn write_out(&self, rest: u32) {
        self.settings
            .write_out(&self.disk.resolve(&self.path), rest);
    }

    fn write_back(&self) -> Result<(), StoreError> {
        let wanted = self.applied_next();
        while let Some(layer) = self.freeze()? {
            let before = *self.base()?.state();
            let txn = self.begin_write(Durability::None)?;
            let flushed = {
                let contents = layer.contents();
                write(&txn, &contents).map_err(|error| StoreError::Database {
                    operation: "write state",
                    source: Box::new(error),
                })?;
                contents.state
            };
            txn.commit()
                .map_err(|error| self.commit_error("write state", error))?;
            self.rebase(true)?;
            let was_held = self.holds.lock().flushed(flushed.revision, layer.bytes());
            // The database learns only now what was compacted, so only now it can be removed.
            if flushed.compacted > before.compacted || was_held {
                self.scrub.store(true, Ordering::Release);
            }
            if flushed.applied_next() >= wanted {
                break;
            }
        }
        Ok(())
    }

    /// Takes what is in memory out of the way of the next entries; `None` when there is nothing.
    /// What an earlier attempt could not write comes first.
    fn freeze(&self) -> Result<Option<Arc<Recent>>, StoreError> {
        let _between = self.batch.lock();
        let mut current = self.current.write();
        let current = current.as_mut().ok_or(StoreError::Closed)?;
        if let Some(frozen) = &current.frozen {
            return Ok(Some(Arc::clone(frozen)));
        }
        if current.state == *current.base.state() {
            return Ok(None);
        }
        let next = Arc::new(Recent::after(current.state));
        let frozen = std::mem::replace(&mut current.newest, next);
        current.frozen = Some(Arc::clone(&frozen));
        self.room.notify_waiters();
        Ok(Some(frozen))
    }
}

/// Writes the changes of a stretch of the log over the state before it.
fn write(txn: &WriteTransaction, contents: &Contents) -> Written<()> {
    let mut versions = txn.open_table(VERSIONS)?;
    let mut row = Vec::new();
    for one in &contents.touched {
        let kept = contents.version(&one.key, one.revision);
        let kept = kept.ok_or_else(|| corrupted("in memory"))?;
        encode_version(&mut row, &kept.head, &one.key, kept.value.as_deref());
        versions.insert((one.revision, one.nth), row.as_slice())?;
    }
    let mut latest = txn.open_table(LATEST)?;
    let mut history = txn.open_table(HISTORY)?;
    for (key, versions) in &contents.versions {
        supersede(&mut latest, &mut history, key, versions)?;
    }
    if !contents.leases.is_empty() {
        write_leases(txn, &contents.leases)?;
    }
    let mut meta = txn.open_table(META)?;
    if let Some(membership) = &contents.membership {
        meta.insert("membership", encode_membership(membership).as_slice())?;
    }
    if let Some(removed) = &contents.removed {
        let row: Vec<u8> = removed.iter().flat_map(|id| id.to_le_bytes()).collect();
        meta.insert(REMOVED, row.as_slice())?;
    }
    meta.insert("state", contents.state.encode().as_slice())?;
    Ok(())
}

/// Points to the newest version of a key, and in the history to those that were replaced.
fn supersede(
    latest: &mut Table<'_, &'static [u8], &'static [u8]>,
    history: &mut Table<'_, (u64, &'static [u8], u64), (u32, u64)>,
    key: &Bytes,
    versions: &[Kept],
) -> Written<()> {
    let Some(newest) = versions.last() else {
        return Ok(());
    };
    let key = &key[..];
    let before = if newest.value.is_some() {
        latest.insert(key, encode_latest(&newest.head, newest.nth).as_slice())?
    } else {
        latest.remove(key)?
    };
    let mut replaced = match before {
        Some(row) => {
            let (head, nth) = decode_latest(row.value())?;
            Some((head.mod_revision, nth))
        }
        None => None,
    };
    for kept in versions {
        let by = kept.head.mod_revision;
        if let Some((revision, nth)) = replaced {
            history.insert((era(by), key, revision), (nth, by))?;
        }
        // What follows a deletion replaces nothing.
        replaced = kept.value.is_some().then_some((by, kept.nth));
    }
    Ok(())
}

fn write_leases(txn: &WriteTransaction, rows: &[LeaseRow]) -> Written<()> {
    let mut leases = txn.open_table(LEASES)?;
    let mut keys = txn.open_table(LEASE_KEYS)?;
    for row in rows {
        match row {
            LeaseRow::Granted { id, ttl_millis } => drop(leases.insert(*id, *ttl_millis)?),
            LeaseRow::Ended { id } => drop(leases.remove(*id)?),
            LeaseRow::Bound { id, key } => drop(keys.insert((*id, &key[..]), ())?),
            LeaseRow::Unbound { id, key } => drop(keys.remove((*id, &key[..]))?),
        }
    }
    Ok(())
}
