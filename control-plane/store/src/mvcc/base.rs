//! The part of the state that is in the database: its tables, in one read transaction.
//!
//! Watches and changes nothing. One [`Base`] serves all readers until [`super::flush`] has
//! written more and opened the next one.

use parking_lot::Mutex;
use redb::{AccessGuard, Range, ReadOnlyTable, ReadTransaction, ReadableDatabase};
use redb::{Database, ReadableTable as _};
use std::sync::Arc;
use std::time::Duration;

use super::StoredMembership;
use super::tables::{
    Body, HISTORY, INSTALLED, LATEST, LEASE_KEYS, LEASES, META, REMOVED, StateRow, VERSIONS,
    Version, VersionRow, corrupted, decode_latest, decode_membership, era, ids,
};
use crate::error::StoreError;
use crate::key_value::{LeaseId, Revision};
use bytes::Bytes;

type Bytestring = &'static [u8];

/// Takes the database once a smaller copy has replaced it, and closes it after its last view.
pub(super) type Retired = Arc<Mutex<Option<Database>>>;

/// A consistent view of the database.
pub(crate) struct Base {
    txn: ReadTransaction,
    latest: ReadOnlyTable<Bytestring, Bytestring>,
    history: ReadOnlyTable<(u64, Bytestring, u64), (u32, u64)>,
    versions: ReadOnlyTable<(u64, u32), Bytestring>,
    state: StateRow,
    _retired: Retired,
}

impl Base {
    /// The database as it is now.
    pub(super) fn open(database: &Database, retired: Retired) -> Result<Self, StoreError> {
        let open = || -> Result<Self, redb::Error> {
            let txn = database.begin_read()?;
            Ok(Self {
                latest: txn.open_table(LATEST)?,
                history: txn.open_table(HISTORY)?,
                versions: txn.open_table(VERSIONS)?,
                state: StateRow::load(&txn.open_table(META)?)?,
                txn,
                _retired: retired,
            })
        };
        open().map_err(failed)
    }

    /// The transaction, for readers of other tables.
    pub(crate) fn txn(&self) -> &ReadTransaction {
        &self.txn
    }

    /// How far it goes.
    pub(crate) fn state(&self) -> &StateRow {
        &self.state
    }

    /// What happened from a revision on, in order.
    pub(super) fn versions(
        &self,
        from: Revision,
    ) -> Result<Range<'_, (u64, u32), Bytestring>, redb::Error> {
        Ok(self.versions.range((from, 0)..)?)
    }

    /// What happened at a place.
    pub(super) fn row(
        &self,
        revision: Revision,
        nth: u32,
    ) -> Result<AccessGuard<'_, Bytestring>, redb::Error> {
        let row = self.versions.get((revision, nth))?;
        row.ok_or_else(|| corrupted("of versions is missing or").into())
    }

    /// The membership it was written with.
    pub(crate) fn membership(&self) -> Result<Option<StoredMembership>, StoreError> {
        let load = || -> Result<Option<StoredMembership>, redb::Error> {
            let meta = self.txn.open_table(META)?;
            let Some(row) = meta.get("membership")? else {
                return Ok(None);
            };
            let found = decode_membership(row.value());
            found
                .map(Some)
                .ok_or_else(|| corrupted("meta/membership").into())
        };
        load().map_err(failed)
    }

    /// Index after the last entry of the snapshot installed last.
    pub(crate) fn installed_next(&self) -> Result<u64, StoreError> {
        let load = || -> Result<u64, redb::Error> {
            let ids = ids(&self.txn.open_table(META)?, INSTALLED)?;
            Ok(ids.first().copied().unwrap_or(0))
        };
        load().map_err(failed)
    }

    /// Members that were removed.
    pub(super) fn removed(&self) -> Result<Vec<u64>, StoreError> {
        let load =
            || -> Result<Vec<u64>, redb::Error> { Ok(ids(&self.txn.open_table(META)?, REMOVED)?) };
        load().map_err(failed)
    }

    /// All leases and their time to live.
    pub(crate) fn leases(&self) -> Result<Vec<(LeaseId, Duration)>, StoreError> {
        let load = || -> Result<Vec<(LeaseId, Duration)>, redb::Error> {
            let table = self.txn.open_table(LEASES)?;
            let mut leases = Vec::new();
            for row in table.iter()? {
                let (id, ttl) = row?;
                leases.push((id.value(), Duration::from_millis(ttl.value())));
            }
            Ok(leases)
        };
        load().map_err(failed)
    }

    /// All keys that are bound to leases.
    pub(super) fn lease_keys(&self) -> Result<Vec<(LeaseId, Bytes)>, StoreError> {
        let load = || -> Result<Vec<(LeaseId, Bytes)>, redb::Error> {
            let table = self.txn.open_table(LEASE_KEYS)?;
            let mut keys = Vec::new();
            for row in table.iter()? {
                let (at, _) = row?;
                let (id, key) = at.value();
                keys.push((id, Bytes::copy_from_slice(key)));
            }
            Ok(keys)
        };
        load().map_err(failed)
    }

    /// A key's version at a revision.
    pub(super) fn find(&self, key: &[u8], at: Revision) -> Result<Option<Version>, redb::Error> {
        let mut replaced_by = self.state.revision;
        if let Some(row) = self.latest.get(key)? {
            let newest = newest(row.value())?;
            if newest.head.mod_revision <= at {
                return Ok(Some(newest));
            }
            replaced_by = newest.head.mod_revision;
        }
        if at >= self.state.revision {
            return Ok(None);
        }
        for era in era(at)..=era(replaced_by) {
            let mut rows = self.history.range((era, key, 0)..=(era, key, at))?;
            if let Some(row) = rows.next_back().transpose()?
                && let Some(found) = self.replaced(&row, at)?
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The version that a row of the history points to, if it was not replaced yet at a revision.
    fn replaced(
        &self,
        (place, row): &HistoryRow<'_>,
        at: Revision,
    ) -> Result<Option<Version>, redb::Error> {
        let (_, _, revision) = place.value();
        let (nth, by) = row.value();
        if revision > at || by <= at {
            return Ok(None);
        }
        let row = self.row(revision, nth)?;
        let row = VersionRow::decode(revision, row.value())?;
        Ok(Some(Version {
            head: row.head,
            body: Body::Stored(nth),
        }))
    }

    /// The keys of `start..end` that exist at a revision, with their versions then.
    pub(super) fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        at: Revision,
    ) -> Result<Scan<'_>, redb::Error> {
        let latest = self.latest.range(start..end)?;
        if at >= self.state.revision {
            return Ok(Scan::Newest(Box::new(latest)));
        }
        let eras = era(at)..=era(self.state.revision);
        let eras = eras.map(|era| self.history.range((era, start, 0)..(era, end, 0)));
        let mut past = Box::new(Past {
            base: self,
            at,
            latest,
            eras: eras.collect::<Result<_, _>>()?,
            next: Vec::new(),
        });
        for source in 0..=past.eras.len() {
            let next = past.pull(source)?;
            past.next.push(next);
        }
        Ok(Scan::Past(past))
    }
}

impl std::fmt::Debug for Base {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Base")
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

pub(super) fn failed(error: redb::Error) -> StoreError {
    StoreError::Database {
        operation: "read",
        source: Box::new(error),
    }
}

fn newest(row: &[u8]) -> Result<Version, redb::Error> {
    let (head, nth) = decode_latest(row)?;
    Ok(Version {
        head,
        body: Body::Stored(nth),
    })
}

/// A key on its way out of a scan.
pub(super) enum Key<'a> {
    Stored(AccessGuard<'a, Bytestring>),
    Shared(Bytes),
}

impl Key<'_> {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Stored(row) => row.value(),
            Self::Shared(key) => key,
        }
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Stored(row) => Bytes::copy_from_slice(row.value()),
            Self::Shared(key) => key.clone(),
        }
    }
}

/// The keys of a range, in order.
pub(super) enum Scan<'a> {
    Newest(Box<Range<'a, Bytestring, Bytestring>>),
    Past(Box<Past<'a>>),
}

/// Rows of the history, by era, key and revision.
type HistoryRange<'a> = Range<'a, (u64, Bytestring, u64), (u32, u64)>;
type HistoryRow<'a> = (
    AccessGuard<'a, (u64, Bytestring, u64)>,
    AccessGuard<'a, (u32, u64)>,
);

/// Merges tables in key order. At a revision a key has one version, which is in one place: in
/// `latest`, or in the history of the era in which it was replaced.
pub(super) struct Past<'a> {
    base: &'a Base,
    at: Revision,
    latest: Range<'a, Bytestring, Bytestring>,
    eras: Vec<HistoryRange<'a>>,
    /// What comes next in `latest`, and in each of the eras.
    next: Vec<Option<(Bytes, Version)>>,
}

impl<'a> Scan<'a> {
    pub(super) fn next(&mut self) -> Result<Option<(Key<'a>, Version)>, redb::Error> {
        match self {
            Self::Newest(rows) => {
                let Some(row) = rows.next() else {
                    return Ok(None);
                };
                let (key, row) = row?;
                Ok(Some((Key::Stored(key), newest(row.value())?)))
            }
            Self::Past(past) => past.next(),
        }
    }
}

impl<'a> Past<'a> {
    fn next(&mut self) -> Result<Option<(Key<'a>, Version)>, redb::Error> {
        let next = self.next.iter().enumerate();
        let keys = next.filter_map(|(source, next)| Some((&next.as_ref()?.0, source)));
        let Some((_, source)) = keys.min() else {
            return Ok(None);
        };
        let after = self.pull(source)?;
        let next = std::mem::replace(&mut self.next[source], after);
        Ok(next.map(|(key, version)| (Key::Shared(key), version)))
    }

    /// The next key of `latest`, or of an era, that had its version there at the revision.
    fn pull(&mut self, source: usize) -> Result<Option<(Bytes, Version)>, redb::Error> {
        let Some(era) = source.checked_sub(1) else {
            for row in &mut self.latest {
                let (key, row) = row?;
                let newest = newest(row.value())?;
                if newest.head.mod_revision <= self.at {
                    return Ok(Some((Bytes::copy_from_slice(key.value()), newest)));
                }
            }
            return Ok(None);
        };
        for row in &mut self.eras[era] {
            let row = row?;
            if let Some(version) = self.base.replaced(&row, self.at)? {
                return Ok(Some((Bytes::copy_from_slice(row.0.value().1), version)));
            }
        }
        Ok(None)
    }
}
