//! Removing versions that compaction has made unreadable.
//!
//! Watches the compacted revision; removes rows of `versions` and `history` in small steps, so
//! that nothing waits long, and remembers how far it has come. The keeper calls [`Machine::scrub`] until nothing is left.
//! Readers refuse compacted revisions themselves, except those with a [hold](super::hold). The tombstones of the compacted
//! revision stay until the next compaction, because an etcd watch may start there (etcd-io/etcd#18089).

use std::ops::Bound;
use std::sync::atomic::Ordering;

use redb::{Durability, ReadableTable};

use super::Machine;
use super::base::{Base, failed};
use super::tables::{HISTORY, META, SCRUBBED, StateRow, VERSIONS, VersionRow, corrupted, era};
use crate::error::StoreError;
use crate::key_value::{KeyValue, Revision};

/// Rows looked at per step.
const STEP: usize = 256;

impl Base {
    /// No tombstone after this revision has been removed.
    pub(super) fn scrubbed(&self) -> Result<Revision, StoreError> {
        let read = || -> Result<_, redb::Error> { Ok(scrubbed(&self.txn().open_table(META)?)?) };
        Ok(read().map_err(failed)?.map_or(0, |(revision, _)| revision))
    }
}

impl Machine {
    /// The version of a key at a revision, compacted or not, unless it has been removed.
    pub(crate) fn retained(
        &self,
        key: &[u8],
        at: Revision,
    ) -> Result<Option<KeyValue>, StoreError> {
        let view = self.view()?;
        // Spares the search through the eras that are empty.
        let oldest = view.layers.base.scrubbed()?.saturating_sub(1);
        let found = view.get_at(key, at.max(oldest))?;
        Ok(found.filter(|it| it.mod_revision <= at))
    }

    /// Whether [`Machine::scrub`] has something to do.
    pub(crate) fn needs_scrub(&self) -> bool {
        self.scrub.load(Ordering::Acquire)
    }

    /// Removes some unreadable versions; answers whether more may be left.
    pub(crate) fn scrub(&self) -> Result<bool, StoreError> {
        if !self.scrub.swap(false, Ordering::AcqRel) {
            return Ok(false);
        }
        let _alone = self.flushing.lock();
        let txn = self.begin_write(Durability::None)?;
        let step = || -> Result<usize, redb::Error> {
            let looked_at = {
                let mut meta = txn.open_table(META)?;
                let compacted = StateRow::load(&meta)?.compacted;
                let within = self.scrubbed_last.lock().filter(|it| it.0 == compacted);
                let from = within.or(scrubbed(&meta)?);
                let from = from.map_or(Bound::Unbounded, Bound::Excluded);
                let mut versions = txn.open_table(VERSIONS)?;
                let mut history = txn.open_table(HISTORY)?;
                let mut rows = Vec::new();
                let removable = self.removable(compacted);
                let until = Bound::Excluded((compacted + 1, 0));
                for row in versions.range((from, until))?.take(STEP) {
                    let (at, row) = row?;
                    let (revision, nth) = at.value();
                    if revision > removable {
                        break;
                    }
                    let row = VersionRow::decode(revision, row.value())?;
                    rows.push((revision, nth, row.deleted, row.key.to_vec()));
                }
                for (revision, nth, deleted, key) in &rows {
                    let (era, key) = (era(*revision), key.as_slice());
                    let mut replaced = Vec::new();
                    for row in history.range((era, key, 0)..(era, key, *revision))? {
                        let (at, row) = row?;
                        replaced.push((at.value().2, row.value().0));
                    }
                    for (revision, nth) in replaced {
                        history.remove((era, key, revision))?;
                        versions.remove((revision, nth))?;
                    }
                    if *deleted && *revision < compacted {
                        // It says no more than that the key is not there.
                        versions.remove((*revision, *nth))?;
                    }
                }
                if let Some((revision, nth, ..)) = rows.last().filter(|it| it.0 == compacted) {
                    *self.scrubbed_last.lock() = Some((*revision, *nth));
                }
                if let Some((revision, nth, ..)) = rows.iter().rfind(|it| it.0 < compacted) {
                    let mut row = revision.to_le_bytes().to_vec();
                    row.extend_from_slice(&nth.to_le_bytes());
                    meta.insert(SCRUBBED, row.as_slice())?;
                }
                rows.len()
            };
            if looked_at == 0 {
                txn.abort()?;
            } else {
                txn.commit()?;
            }
            Ok(looked_at)
        };
        let looked_at = step().map_err(|error| StoreError::Database {
            operation: "compact",
            source: Box::new(error),
        })?;
        if looked_at > 0 {
            // Readers must not hold on to the pages that are free now.
            self.rebase(false)?;
        }
        let more = looked_at == STEP;
        if more {
            self.scrub.store(true, Ordering::Release);
        }
        Ok(more)
    }
}

/// The last row of `versions` that needs no further scrub.
fn scrubbed(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
) -> Result<Option<(u64, u32)>, redb::StorageError> {
    let Some(row) = meta.get(SCRUBBED)? else {
        return Ok(None);
    };
    let malformed = || corrupted("meta/scrubbed");
    let (revision, nth) = row.value().split_at_checked(8).ok_or_else(malformed)?;
    let revision = <[u8; 8]>::try_from(revision).map_err(|_short| malformed())?;
    let nth = <[u8; 4]>::try_from(nth).map_err(|_short| malformed())?;
    let last = (u64::from_le_bytes(revision), u32::from_le_bytes(nth));
    Ok(Some(last))
}
