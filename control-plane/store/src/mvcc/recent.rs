//! What was applied lately and is not in the database yet, in memory.
//!
//! Watches nothing; [`super::apply`] adds to the newest [`Recent`], readers look here before they
//! look into the database, and [`super::flush`] writes a whole one to the database once it is
//! big enough. Versions never change, and a reader names the revision it reads at, so it needs
//! no copy of its own: what is added meanwhile is later than that.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use smallvec::SmallVec;

use super::StoredMembership;
use super::tables::{StateRow, VersionHead};
use crate::key_value::{LeaseId, Revision};

/// Memory of a version apart from key and value, about.
pub(super) const ROW: usize = 192;

/// A version; no value: the key was deleted.
#[derive(Debug, Clone)]
pub(super) struct Kept {
    pub(super) head: VersionHead,
    /// Its place within the revision.
    pub(super) nth: u32,
    pub(super) value: Option<Bytes>,
}

/// A key that a revision touched.
#[derive(Debug, Clone)]
pub(super) struct Touched {
    pub(super) revision: Revision,
    /// Its place among those of the revision.
    pub(super) nth: u32,
    pub(super) deleted: bool,
    pub(super) key: Bytes,
}

/// A change to the leases.
#[derive(Debug, Clone)]
pub(super) enum LeaseRow {
    Granted { id: LeaseId, ttl_millis: u64 },
    Ended { id: LeaseId },
    Bound { id: LeaseId, key: Bytes },
    Unbound { id: LeaseId, key: Bytes },
}

/// Everything that a stretch of the log changed.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// By key, a key's versions in order.
    pub(super) versions: BTreeMap<Bytes, SmallVec<Kept, 1>>,
    /// In order.
    pub(super) touched: Vec<Touched>,
    /// In order.
    pub(super) leases: Vec<LeaseRow>,
    pub(super) membership: Option<StoredMembership>,
    /// All members removed so far, should there be more than before.
    pub(super) removed: Option<Vec<u64>>,
    /// The positions after the last entry.
    pub(super) state: StateRow,
}

impl Contents {
    /// The version of a key that was written at a revision.
    pub(super) fn version(&self, key: &[u8], revision: Revision) -> Option<&Kept> {
        let kept = self.versions.get(key)?;
        let at = kept.binary_search_by_key(&revision, |kept| kept.head.mod_revision);
        at.ok().and_then(|at| kept.get(at))
    }
}

/// A stretch of the log, applied.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    contents: RwLock<Contents>,
    bytes: AtomicUsize,
}

impl Recent {
    /// Follows on a state.
    pub(super) fn after(state: StateRow) -> Self {
        Self {
            contents: RwLock::new(Contents {
                state,
                ..Contents::default()
            }),
            bytes: AtomicUsize::new(0),
        }
    }

    /// Memory it takes, about.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// All of it.
    pub(super) fn contents(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read()
    }

    /// Changes what has nothing to do with keys; `bytes` is the memory that takes.
    pub(super) fn note(&self, bytes: usize, change: impl FnOnce(&mut Contents)) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        change(&mut self.contents.write());
    }

    /// Adds a version, the newest of its key, and no value for a deletion.
    pub(super) fn add(&self, key: Bytes, kept: Kept) {
        let value = kept.value.as_ref().map_or(0, Bytes::len);
        let bytes = ROW + key.len() + value;
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut contents = self.contents.write();
        contents.touched.push(Touched {
            revision: kept.head.mod_revision,
            nth: kept.nth,
            deleted: kept.value.is_none(),
            key: key.clone(),
        });
        contents.versions.entry(key).or_default().push(kept);
    }

    /// The version of a key at a revision; `None`: it is not known here.
    pub(super) fn find(&self, key: &[u8], at: Revision) -> Option<Kept> {
        let contents = self.contents.read();
        contents
            .versions
            .get(key)
            .and_then(|kept| at_revision(kept, at))
    }

    /// The next `most` keys of a range that are known here at a revision.
    pub(super) fn chunk(
        &self,
        start: Bound<&[u8]>,
        end: &[u8],
        at: Revision,
        most: usize,
    ) -> Vec<(Bytes, Kept)> {
        let contents = self.contents.read();
        let keys = contents
            .versions
            .range::<[u8], _>((start, Bound::Excluded(end)));
        let known = keys.filter_map(|(key, kept)| Some((key.clone(), at_revision(kept, at)?)));
        known.take(most).collect()
    }

    /// The next `most` keys touched from the place `from` on at the revisions up to `at`, and the
    /// place after them.
    pub(super) fn touched(&self, from: usize, at: Revision, most: usize) -> Vec<Touched> {
        let contents = self.contents.read();
        let touched = contents.touched.iter().skip(from).take(most);
        touched
            .take_while(|one| one.revision <= at)
            .cloned()
            .collect()
    }

    /// The place of the first key touched at `revision` or later.
    pub(super) fn place(&self, revision: Revision) -> usize {
        let contents = self.contents.read();
        contents
            .touched
            .partition_point(|one| one.revision < revision)
    }
}

fn at_revision(kept: &[Kept], at: Revision) -> Option<Kept> {
    let after = kept.partition_point(|kept| kept.head.mod_revision <= at);
    after
        .checked_sub(1)
        .and_then(|last| kept.get(last))
        .cloned()
}
