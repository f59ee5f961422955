//! The tables of `state.redb` and the bytes in them.
//!
//! Watches nothing; [`create`] makes the tables of a new database and [`replace`] fills them
//! from another. [`super::flush`] writes rows, [`super::base`] reads them.

use bytes::{Buf, Bytes};
use redb::{Key, ReadTransaction, ReadableTable, TableDefinition, Value, WriteTransaction};

use super::{FORMAT, StoredMembership};
use crate::key_value::{KeyValue, LeaseId, Revision};
use crate::wal::frame::Position;

/// key → where its newest version is, and the head of it.
pub(crate) const LATEST: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("latest");
/// ([`era`] of the replacement, key, revision) → n of a replaced version, revision that replaced it.
pub(crate) const HISTORY: TableDefinition<'static, (u64, &[u8], u64), (u32, u64)> =
    TableDefinition::new("history");
/// (revision, n) → what happened: kind, head, key and value.
pub(crate) const VERSIONS: TableDefinition<'static, (u64, u32), &[u8]> =
    TableDefinition::new("versions");
/// lease → time to live in milliseconds.
pub(crate) const LEASES: TableDefinition<'static, u64, u64> = TableDefinition::new("leases");
/// (lease, key) → ().
pub(crate) const LEASE_KEYS: TableDefinition<'static, (u64, &[u8]), ()> =
    TableDefinition::new("lease_keys");
/// name → bytes.
pub(crate) const META: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("meta");

/// Row of [`META`]: the last entry of the snapshot that was installed last.
pub(crate) const INSTALLED: &str = "installed";
/// Row of [`META`]: ids of members that were removed.
pub(crate) const REMOVED: &str = "removed";

/// Row of [`META`]: the last row of [`VERSIONS`] that compaction has looked at.
pub(crate) const SCRUBBED: &str = "scrubbed";

/// Revisions of an era; few in tests, so that they see many.
const ERA: Revision = if cfg!(test) { 4 } else { 1 << 14 };

/// First byte of a row of [`VERSIONS`] for a write.
const PUT: u8 = 0;
/// First byte of a row of [`VERSIONS`] for a deletion.
const DELETE: u8 = 1;
/// Bytes of a row of [`LATEST`].
const LATEST_ROW: usize = 36;
/// Bytes before the key in a row of [`VERSIONS`].
const ROW_HEAD: usize = 27;

/// The era of a revision. What was replaced in one lies together in [`HISTORY`]: so what is replaced
/// now changes few pages, whatever the keys, and who reads the past looks through the eras since.
pub(crate) fn era(revision: Revision) -> u64 {
    revision / ERA
}

/// What is known of a version without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct VersionHead {
    pub(crate) create_revision: Revision,
    pub(crate) mod_revision: Revision,
    pub(crate) version: u64,
    pub(crate) lease: LeaseId,
}

impl VersionHead {
    /// Completes the head.
    pub(crate) fn with(self, key: Bytes, value: Bytes) -> KeyValue {
        KeyValue {
            key,
            value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// Encodes a row of [`LATEST`].
pub(crate) fn encode_latest(head: &VersionHead, nth: u32) -> [u8; LATEST_ROW] {
    let mut row = [0; LATEST_ROW];
    let numbers = [
        head.mod_revision,
        head.create_revision,
        head.version,
        head.lease,
    ];
    for (at, number) in row.as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
        at.copy_from_slice(&number.to_le_bytes());
    }
    row[32..].copy_from_slice(&nth.to_le_bytes());
    row
}

/// Reads one: the head, and the place within its revision.
pub(crate) fn decode_latest(mut row: &[u8]) -> Result<(VersionHead, u32), redb::StorageError> {
    if row.len() != LATEST_ROW {
        return Err(corrupted("of latest"));
    }
    let head = VersionHead {
        mod_revision: row.get_u64_le(),
        create_revision: row.get_u64_le(),
        version: row.get_u64_le(),
        lease: row.get_u64_le(),
    };
    Ok((head, row.get_u32_le()))
}

/// Encodes a row of [`VERSIONS`] over `row`; no value is a deletion.
pub(crate) fn encode_version(
    row: &mut Vec<u8>,
    head: &VersionHead,
    key: &[u8],
    value: Option<&[u8]>,
) {
    row.clear();
    row.push(if value.is_some() { PUT } else { DELETE });
    for number in [head.create_revision, head.version, head.lease] {
        row.extend_from_slice(&number.to_le_bytes());
    }
    // Keys are far shorter; `validate` has seen to that.
    let length = u16::try_from(key.len()).unwrap_or(u16::MAX);
    row.extend_from_slice(&length.to_le_bytes());
    row.extend_from_slice(key);
    row.extend_from_slice(value.unwrap_or_default());
}

/// A row of [`VERSIONS`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct VersionRow<'a> {
    pub(crate) deleted: bool,
    pub(crate) head: VersionHead,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl<'a> VersionRow<'a> {
    /// Reads the row of a revision.
    pub(crate) fn decode(
        revision: Revision,
        row: &'a [u8],
    ) -> Result<VersionRow<'a>, redb::StorageError> {
        let malformed = || corrupted("of versions");
        let mut head = row.get(..ROW_HEAD).ok_or_else(malformed)?;
        let kind = head.get_u8();
        let (create_revision, version, lease) =
            (head.get_u64_le(), head.get_u64_le(), head.get_u64_le());
        let value = ROW_HEAD + usize::from(head.get_u16_le());
        let key = row.get(ROW_HEAD..value).ok_or_else(malformed)?;
        if kind > DELETE {
            return Err(malformed());
        }
        Ok(Self {
            deleted: kind == DELETE,
            head: VersionHead {
                create_revision,
                mod_revision: revision,
                version,
                lease,
            },
            key,
            value: &row[value..],
        })
    }
}

/// A version that was found, and where its value is.
#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub(crate) head: VersionHead,
    pub(crate) body: Body,
}

impl Version {
    /// The version with its key, and with its value if that takes no reading: else it is left out
    /// ([`KeyValue::lacks_value`]).
    pub(crate) fn at_hand(self, key: Bytes) -> KeyValue {
        match self.body {
            Body::Recent(value) => self.head.with(key, value),
            Body::Stored(_) => {
                let head = VersionHead {
                    version: 0,
                    ..self.head
                };
                head.with(key, Bytes::new())
            }
        }
    }
}

/// Where a value is.
#[derive(Debug, Clone)]
pub(crate) enum Body {
    /// In [`VERSIONS`], at this place within its revision.
    Stored(u32),
    /// Here.
    Recent(Bytes),
}

/// The row `meta/state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct StateRow {
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    pub(crate) applied: Option<Position>,
}

impl StateRow {
    /// Reads the row; an absent one is the empty store.
    pub(crate) fn load(
        meta: &impl ReadableTable<&'static str, &'static [u8]>,
    ) -> Result<Self, redb::StorageError> {
        let Some(row) = meta.get("state")? else {
            return Ok(Self::default());
        };
        let mut row = row.value();
        if row.len() != 40 {
            return Err(corrupted("meta/state"));
        }
        let revision = row.get_u64_le();
        let compacted = row.get_u64_le();
        let next = row.get_u64_le();
        let term = row.get_u64_le();
        Ok(Self {
            revision,
            compacted,
            applied: next.checked_sub(1).map(|index| Position { term, index }),
        })
    }

    /// Index after the last entry.
    pub(crate) fn applied_next(&self) -> u64 {
        self.applied.map_or(0, |position| position.index + 1)
    }

    /// Encodes the row.
    pub(crate) fn encode(&self) -> [u8; 40] {
        let applied = self.applied;
        let numbers = [
            self.revision,
            self.compacted,
            applied.map_or(0, |position| position.index + 1),
            applied.map_or(0, |position| position.term),
            // Once the leader's id, as in the rows below.
            0,
        ];
        let mut row = [0; 40];
        for (at, number) in row.as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
            at.copy_from_slice(&number.to_le_bytes());
        }
        row
    }
}

/// The row `meta/membership`: the position of its entry, then the body.
pub(crate) fn encode_membership(membership: &StoredMembership) -> Vec<u8> {
    let position = membership.position;
    let mut row = Vec::with_capacity(24 + membership.body.len());
    for number in [
        position.map_or(0, |position| position.index + 1),
        position.map_or(0, |position| position.term),
        0,
    ] {
        row.extend_from_slice(&number.to_le_bytes());
    }
    row.extend_from_slice(&membership.body);
    row
}

/// Reads that row; `None` when it is too short.
pub(crate) fn decode_membership(row: &[u8]) -> Option<StoredMembership> {
    let number = |at: usize| -> Option<u64> {
        let bytes = row.get(at..at + 8)?;
        Some(u64::from_le_bytes(bytes.try_into().ok()?))
    };
    let (next, term) = (number(0)?, number(8)?);
    Some(StoredMembership {
        position: next.checked_sub(1).map(|index| Position { term, index }),
        body: Bytes::copy_from_slice(&row[24..]),
    })
}

/// Writes a position under a name of [`META`].
pub(crate) fn set_position(
    txn: &WriteTransaction,
    name: &str,
    position: Option<Position>,
) -> Result<(), redb::Error> {
    let mut row = [0; 24];
    let numbers = [
        position.map_or(0, |position| position.index + 1),
        position.map_or(0, |position| position.term),
        0,
    ];
    for (at, number) in row.as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
        at.copy_from_slice(&number.to_le_bytes());
    }
    txn.open_table(META)?.insert(name, row.as_slice())?;
    Ok(())
}

/// The ids in a row of [`META`].
pub(crate) fn ids(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &str,
) -> Result<Vec<u64>, redb::StorageError> {
    let row = meta.get(name)?;
    let row = row.as_ref().map_or_default(redb::AccessGuard::value);
    let numbers = row.chunks(8).map(|number| {
        let number = <[u8; 8]>::try_from(number).map_err(|_short| corrupted(name))?;
        Ok(u64::from_le_bytes(number))
    });
    numbers.collect()
}

/// A row that is not as this program writes it.
pub(crate) fn corrupted(row: &str) -> redb::StorageError {
    redb::StorageError::Corrupted(format!("row {row} is malformed"))
}

/// Makes all tables.
pub(crate) fn create(txn: &WriteTransaction) -> Result<(), redb::Error> {
    txn.open_table(LATEST)?;
    txn.open_table(HISTORY)?;
    txn.open_table(VERSIONS)?;
    txn.open_table(LEASES)?;
    txn.open_table(LEASE_KEYS)?;
    txn.open_table(META)?
        .insert("format", FORMAT.to_le_bytes().as_slice())?;
    Ok(())
}

/// Replaces the rows of all tables by those of another database.
pub(crate) fn replace(txn: &WriteTransaction, from: &ReadTransaction) -> Result<(), redb::Error> {
    replace_table(txn, from, LATEST)?;
    replace_table(txn, from, HISTORY)?;
    replace_table(txn, from, VERSIONS)?;
    replace_table(txn, from, LEASES)?;
    replace_table(txn, from, LEASE_KEYS)?;
    replace_table(txn, from, META)
}

fn replace_table<K: Key + 'static, V: Value + 'static>(
    txn: &WriteTransaction,
    from: &ReadTransaction,
    table: TableDefinition<'static, K, V>,
) -> Result<(), redb::Error> {
    txn.delete_table(table)?;
    let mut to = txn.open_table(table)?;
    for row in from.open_table(table)?.iter()? {
        let (key, value) = row?;
        to.insert(key.value(), value.value())?;
    }
    Ok(())
}
