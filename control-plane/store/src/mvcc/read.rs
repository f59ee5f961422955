//! Reading the versioned state at its newest or an earlier revision.
//!
//! Watches and changes nothing. A [`View`] is what was applied lately, in memory, over the
//! database as it was last written to; everything read through it belongs together.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use redb::AccessGuard;
use smallvec::SmallVec;

use super::base::{Base, Key, Scan, failed};
use super::recent::{Kept, Recent};
use super::tables::{Body, StateRow, Version, VersionHead, VersionRow};
use crate::error::{Rejection, StoreError};
use crate::key_value::{
    ALL_KEYS_END, Compare, CompareOp, CompareTarget, KeyValue, Op, OpResponse, RangeRequest,
    RangeResponse, Revision, Txn, TxnResponse,
};

/// Keys taken at once from what is in memory.
const CHUNK: usize = 128;

type Read<T> = Result<T, redb::Error>;

/// What there is to read from, without a revision.
#[derive(Debug, Clone)]
pub(super) struct Layers {
    pub(super) base: Arc<Base>,
    /// The newest first.
    pub(super) recent: SmallVec<Arc<Recent>, 2>,
}

/// A consistent view of the state.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub(super) layers: Layers,
    pub(super) state: StateRow,
}

impl Layers {
    /// A key's version at a revision.
    pub(super) fn find(&self, key: &[u8], at: Revision) -> Read<Option<Version>> {
        for recent in &self.recent {
            if let Some(kept) = recent.find(key, at) {
                return Ok(version(kept));
            }
        }
        self.base.find(key, at)
    }

    /// The value of a version.
    fn value(&self, of: &Version) -> Read<Value<'_>> {
        Ok(match &of.body {
            Body::Stored(nth) => Value::Stored(self.base.row(of.head.mod_revision, *nth)?),
            Body::Recent(value) => Value::Recent(value.clone()),
        })
    }

    /// A version with its key and, unless only keys are wanted, its value.
    pub(super) fn key_value(&self, key: Bytes, of: &Version, keys_only: bool) -> Read<KeyValue> {
        let value = if keys_only {
            Bytes::new()
        } else {
            self.value(of)?.to_bytes(of)?
        };
        Ok(of.head.with(key, value))
    }

    /// Shows the keys of `start..end` that exist at a revision, in order.
    pub(super) fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        at: Revision,
        mut show: impl FnMut(&Key, &Version) -> Read<()>,
    ) -> Read<()> {
        if start >= end {
            return Ok(());
        }
        let mut base = self.base.scan(start, end, at)?;
        let mut stored = base.next()?;
        let mut recent: SmallVec<Cursor<'_>, 2> = self
            .recent
            .iter()
            .map(|recent| Cursor::new(recent, start, end, at))
            .collect();
        loop {
            let newest = recent.iter().filter_map(Cursor::key).min();
            let Some(key) = newest else {
                // The rest is only in the database.
                return show_rest(stored, &mut base, &mut show);
            };
            while let Some((before, version)) =
                stored.take_if(|(stored, _)| stored.bytes() < &key[..])
            {
                show(&before, &version)?;
                stored = base.next()?;
            }
            if stored
                .take_if(|(stored, _)| stored.bytes() == &key[..])
                .is_some()
            {
                stored = base.next()?;
            }
            let key = key.clone();
            let mut kept = None;
            for cursor in &mut recent {
                if cursor.key() == Some(&key) {
                    // The newest comes first.
                    let older = cursor.next();
                    kept = kept.or(older);
                }
            }
            if let Some(version) = kept.and_then(version) {
                show(&Key::Shared(key), &version)?;
            }
        }
    }

    /// Whether all conditions hold at a revision.
    pub(super) fn all_hold(&self, compares: &[Compare], at: Revision) -> Read<bool> {
        for compare in compares {
            if !self.holds(compare, at)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn holds(&self, compare: &Compare, at: Revision) -> Read<bool> {
        if compare.end.is_empty() {
            return self.holds_for(self.find(&compare.key, at)?.as_ref(), compare);
        }
        let (mut rows, mut hold) = (0, true);
        self.scan(&compare.key, &compare.end, at, |_key, version| {
            rows += 1;
            hold = hold && self.holds_for(Some(version), compare)?;
            Ok(())
        })?;
        if rows == 0 {
            return self.holds_for(None, compare);
        }
        Ok(hold)
    }

    fn holds_for(&self, version: Option<&Version>, compare: &Compare) -> Read<bool> {
        let head = version.map_or_else(VersionHead::default, |version| version.head);
        let ordering = match &compare.target {
            CompareTarget::ModRevision(given) => head.mod_revision.cmp(given),
            CompareTarget::CreateRevision(given) => head.create_revision.cmp(given),
            CompareTarget::Version(given) => head.version.cmp(given),
            CompareTarget::Lease(given) => head.lease.cmp(given),
            CompareTarget::Value(given) => match version {
                Some(version) => self.value(version)?.bytes(version)?.cmp(&given[..]),
                None => return Ok(false),
            },
        };
        Ok(match compare.op {
            CompareOp::Equal => ordering.is_eq(),
            CompareOp::Greater => ordering.is_gt(),
            CompareOp::Less => ordering.is_lt(),
            CompareOp::NotEqual => ordering.is_ne(),
        })
    }

    /// Reads a range whose revision was checked; `current` is the newest one.
    pub(super) fn range(&self, request: &RangeRequest, current: Revision) -> Read<RangeResponse> {
        let mut collector = Collector {
            request,
            response: RangeResponse {
                revision: current,
                ..RangeResponse::default()
            },
            hash: None,
        };
        self.collect(request, current, &mut collector)?;
        Ok(collector.response)
    }

    fn collect(
        &self,
        request: &RangeRequest,
        current: Revision,
        collector: &mut Collector<'_>,
    ) -> Read<()> {
        let at = request.revision.unwrap_or(current).min(current);
        if request.end.is_empty() {
            if let Some(version) = self.find(&request.start, at)? {
                collector.add(self, &Key::Shared(request.start.clone()), &version)?;
            }
            return Ok(());
        }
        self.scan(&request.start, &request.end, at, |key, version| {
            collector.add(self, key, version)
        })
    }
}

fn show_rest<'a>(
    mut stored: Option<(Key<'a>, Version)>,
    base: &mut Scan<'a>,
    show: &mut impl FnMut(&Key, &Version) -> Read<()>,
) -> Read<()> {
    while let Some((key, version)) = stored {
        show(&key, &version)?;
        stored = base.next()?;
    }
    Ok(())
}

fn version(kept: Kept) -> Option<Version> {
    let head = kept.head;
    kept.value.map(|value| Version {
        head,
        body: Body::Recent(value),
    })
}

/// A value, wherever it is.
enum Value<'a> {
    /// In this row.
    Stored(AccessGuard<'a, &'static [u8]>),
    Recent(Bytes),
}

impl Value<'_> {
    fn bytes(&self, of: &Version) -> Read<&[u8]> {
        Ok(match self {
            Self::Stored(row) => VersionRow::decode(of.head.mod_revision, row.value())?.value,
            Self::Recent(value) => value,
        })
    }

    fn to_bytes(&self, of: &Version) -> Read<Bytes> {
        Ok(match self {
            Self::Stored(_) => Bytes::copy_from_slice(self.bytes(of)?),
            Self::Recent(value) => value.clone(),
        })
    }
}

/// Goes through a range of what is in memory, a chunk at a time: what applies entries must not
/// wait for a long read.
struct Cursor<'a> {
    recent: &'a Recent,
    end: &'a [u8],
    at: Revision,
    chunk: VecDeque<(Bytes, Kept)>,
    /// There may be more than the chunk.
    more: bool,
}

impl<'a> Cursor<'a> {
    fn new(recent: &'a Recent, start: &[u8], end: &'a [u8], at: Revision) -> Self {
        let mut cursor = Self {
            recent,
            end,
            at,
            chunk: VecDeque::new(),
            more: true,
        };
        cursor.fill(Bound::Included(start));
        cursor
    }

    fn fill(&mut self, start: Bound<&[u8]>) {
        self.chunk = self.recent.chunk(start, self.end, self.at, CHUNK).into();
        self.more = self.chunk.len() == CHUNK;
    }

    fn key(&self) -> Option<&Bytes> {
        self.chunk.front().map(|(key, _)| key)
    }

    fn next(&mut self) -> Option<Kept> {
        let (key, kept) = self.chunk.pop_front()?;
        if self.chunk.is_empty() && self.more {
            self.fill(Bound::Excluded(&key));
        }
        Some(kept)
    }
}

impl View {
    /// The positions of this view.
    pub(crate) fn state(&self) -> &StateRow {
        &self.state
    }

    /// The newest version of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, StoreError> {
        self.get_at(key, self.state.revision)
    }

    /// The version of a key at a revision.
    pub(crate) fn get_at(&self, key: &[u8], at: Revision) -> Result<Option<KeyValue>, StoreError> {
        let get = || {
            let found = self.layers.find(key, at)?;
            let key = Bytes::copy_from_slice(key);
            found
                .map(|found| self.layers.key_value(key, &found, false))
                .transpose()
        };
        get().map_err(failed)
    }

    /// Reads a range.
    pub(crate) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        check_revision(request.revision, &self.state).map_err(StoreError::rejected)?;
        let read = self.layers.range(request, self.state.revision);
        read.map_err(failed)
    }

    /// CRC32C of every key and version at a revision, and that revision.
    pub(crate) fn hash(&self, revision: Option<Revision>) -> Result<(u32, Revision), StoreError> {
        check_revision(revision, &self.state).map_err(StoreError::rejected)?;
        let request = RangeRequest {
            end: Bytes::from_static(ALL_KEYS_END),
            revision,
            ..RangeRequest::default()
        };
        let mut collector = Collector {
            request: &request,
            response: RangeResponse::default(),
            hash: Some(0),
        };
        let current = self.state.revision;
        let read = self.layers.collect(&request, current, &mut collector);
        read.map_err(failed)?;
        let hash = collector.hash.unwrap_or_default();
        Ok((hash, revision.unwrap_or(current)))
    }

    /// The number of keys in `start..end`, and the bytes of those keys and their newest values.
    pub(crate) fn size(&self, start: &[u8], end: &[u8]) -> Result<(u64, u64), StoreError> {
        let (mut keys, mut bytes) = (0, 0);
        let count = |key: &Key, version: &Version| -> Read<()> {
            keys += 1;
            bytes += (key.bytes().len() + self.layers.value(version)?.bytes(version)?.len()) as u64;
            Ok(())
        };
        let read = self.layers.scan(start, end, self.state.revision, count);
        read.map_err(failed)?;
        Ok((keys, bytes))
    }

    /// Runs a transaction that writes in neither branch.
    pub(crate) fn read_txn(&self, txn: &Txn) -> Result<TxnResponse, StoreError> {
        let revision = self.state.revision;
        let succeeded = self.layers.all_hold(&txn.compares, revision);
        let succeeded = succeeded.map_err(failed)?;
        let mut responses = Vec::new();
        for op in txn.branch(succeeded) {
            match op {
                Op::Range(request) => responses.push(OpResponse::Range(self.range(request)?)),
                Op::Txn(txn) => responses.push(OpResponse::Txn(self.read_txn(txn)?)),
                // `Txn::writes` has sent these to the log.
                Op::Put { .. } | Op::Update { .. } | Op::Delete { .. } => {}
            }
        }
        Ok(TxnResponse {
            succeeded,
            revision,
            responses,
        })
    }
}

/// Whether `revision` can be read.
pub(crate) fn check_revision(
    revision: Option<Revision>,
    state: &StateRow,
) -> Result<(), Rejection> {
    match revision {
        Some(requested) if requested < state.compacted => Err(Rejection::Compacted {
            requested,
            compacted: state.compacted,
        }),
        Some(requested) if requested > state.revision => Err(Rejection::FutureRevision {
            requested,
            current: state.revision,
        }),
        _ => Ok(()),
    }
}

/// The exclusive end of a range whose `end` may be empty for "just `start`".
pub(crate) fn end_of(start: &[u8], end: &[u8]) -> Vec<u8> {
    if end.is_empty() {
        let mut next = start.to_vec();
        next.push(0);
        next
    } else {
        end.to_vec()
    }
}

struct Collector<'a> {
    request: &'a RangeRequest,
    response: RangeResponse,
    /// Versions are hashed instead of kept.
    hash: Option<u32>,
}

impl Collector<'_> {
    fn add(&mut self, layers: &Layers, key: &Key, version: &Version) -> Read<()> {
        self.response.count += 1;
        if let Some(hash) = &mut self.hash {
            let (key, head) = (key.bytes(), version.head);
            let value = layers.value(version)?;
            let numbers = [
                key.len() as u64,
                head.create_revision,
                head.mod_revision,
                head.version,
                head.lease,
            ];
            for number in numbers {
                *hash = crc32c::crc32c_append(*hash, &number.to_le_bytes());
            }
            for part in [key, value.bytes(version)?] {
                *hash = crc32c::crc32c_append(*hash, part);
            }
            return Ok(());
        }
        if self.request.count_only {
            return Ok(());
        }
        if self.request.limit > 0 && self.response.kvs.len() >= self.request.limit {
            self.response.more = true;
            return Ok(());
        }
        let found = layers.key_value(key.to_bytes(), version, self.request.keys_only)?;
        self.response.kvs.push(found);
        Ok(())
    }
}

/// Whether `key` lies in `start..end`, where an empty `end` means just `start`.
pub(crate) fn contains(start: &[u8], end: &[u8], key: impl Borrow<[u8]>) -> bool {
    let key = key.borrow();
    if end.is_empty() {
        key == start
    } else {
        start <= key && key < end
    }
}
