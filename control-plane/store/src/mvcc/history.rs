//! Reading past events back from the state, for watchers that start before the hub's ring.
//!
//! Watches and changes nothing; [`crate::watch::Watcher`] asks until it has caught up.

use std::sync::Arc;

use bytes::Bytes;

use super::Machine;
use super::read::{View, contains};
use super::tables::{VersionHead, VersionRow, corrupted};
use crate::error::StoreError;
use crate::key_value::{KeyValue, Revision};
use crate::watch::hub::Change;
use crate::watch::{EventKind, WatchEvent};

/// Keys looked at at once of what is in memory.
const CHUNK: usize = 256;
/// A stretch ends once its values take this much.
const STRETCH_BYTES: usize = 4 << 20;

/// A stretch of the past.
#[derive(Debug)]
pub(crate) struct Stretch {
    /// Changes with events in the range asked for, in order.
    pub(crate) changes: Vec<Arc<Change>>,
    /// Where to go on.
    pub(crate) next: Revision,
}

/// Why the past cannot be read.
#[derive(Debug)]
pub(crate) enum PastError {
    /// It is gone.
    Compacted(Revision),
    /// The database failed.
    Store(StoreError),
}

impl Machine {
    /// Reads events at or after `from` for keys in `start..end`, whole revisions, about
    /// `limit` events. `next` is past what is readable now when there is no more.
    pub(crate) fn past(
        &self,
        from: Revision,
        start: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Stretch, PastError> {
        let view = self.view().map_err(PastError::Store)?;
        let compacted = view.state().compacted;
        // Releases up to 0.4.0 removed the tombstones of the compacted revision too.
        let scrubbed = || view.layers.base.scrubbed().map_err(PastError::Store);
        if from < compacted || (from == compacted && from > 0 && scrubbed()? >= from) {
            return Err(PastError::Compacted(compacted));
        }
        let mut gatherer = Gatherer {
            view: &view,
            range: (start, end),
            limit,
            changes: Vec::new(),
            events: 0,
            bytes: 0,
            scanned: 0,
            at: 0,
        };
        let next = gatherer.gather(from).map_err(|error| {
            PastError::Store(StoreError::Database {
                operation: "read history",
                source: Box::new(error),
            })
        })?;
        Ok(Stretch {
            changes: gatherer.changes.into_iter().map(Arc::new).collect(),
            next: next.unwrap_or(view.state().revision + 1),
        })
    }
}

type Gathered<T> = Result<T, redb::Error>;

struct Gatherer<'a> {
    view: &'a View,
    range: (&'a [u8], &'a [u8]),
    limit: usize,
    changes: Vec<Change>,
    events: usize,
    bytes: usize,
    scanned: usize,
    /// The revision that is being looked at.
    at: Revision,
}

impl Gatherer<'_> {
    /// Goes through what each revision touched; answers where it stopped, should it have been
    /// enough.
    fn gather(&mut self, from: Revision) -> Gathered<Option<Revision>> {
        let view = self.view;
        for row in view.layers.base.versions(from)? {
            let (at, row) = row?;
            let revision = at.value().0;
            let row = VersionRow::decode(revision, row.value())?;
            if !self.take(revision, row.key, row.deleted)? {
                return Ok(Some(revision));
            }
        }
        for recent in view.layers.recent.iter().rev() {
            let mut place = recent.place(from);
            loop {
                let touched = recent.touched(place, view.state.revision, CHUNK);
                if touched.is_empty() {
                    break;
                }
                place += touched.len();
                for one in touched {
                    if !self.take(one.revision, &one.key, one.deleted)? {
                        return Ok(Some(one.revision));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Adds what happened to a key; answers false when it was enough before, which it is only
    /// between two revisions: who goes on from one must get past it, however much it touched.
    fn take(&mut self, revision: Revision, key: &[u8], deleted: bool) -> Gathered<bool> {
        let begins = std::mem::replace(&mut self.at, revision) != revision;
        self.scanned += 1;
        let is_full = self.events >= self.limit || self.bytes >= STRETCH_BYTES;
        if begins && (is_full || self.scanned > self.limit * 64) {
            return Ok(false);
        }
        if !contains(self.range.0, self.range.1, key) {
            return Ok(true);
        }
        let last = self.changes.last();
        if last.is_none_or(|change| change.revision != revision) {
            self.changes.push(Change::new(revision));
        }
        let event = self.event(key, revision, deleted)?;
        self.bytes += event.kv.value.len() + event.prev.as_ref().map_or(0, |it| it.value.len());
        if let Some(change) = self.changes.last_mut() {
            change.events.push(event);
        }
        self.events += 1;
        Ok(true)
    }

    fn event(&self, key: &[u8], revision: Revision, deleted: bool) -> Gathered<WatchEvent> {
        let layers = &self.view.layers;
        let shared = Bytes::copy_from_slice(key);
        let prev = || -> Gathered<Option<KeyValue>> {
            let prev = layers.find(key, revision - 1)?;
            let prev = prev.map(|prev| layers.key_value(shared.clone(), &prev, false));
            prev.transpose()
        };
        if deleted {
            let head = VersionHead {
                mod_revision: revision,
                ..VersionHead::default()
            };
            return Ok(WatchEvent {
                kind: EventKind::Delete,
                kv: head.with(shared.clone(), Bytes::new()),
                prev: prev()?,
            });
        }
        let found = layers.find(key, revision)?;
        let found = found.filter(|found| found.head.mod_revision == revision);
        let found = found.ok_or_else(|| corrupted("of versions"))?;
        // Before its first version there is nothing, which would take long to find out.
        let is_first = found.head.version == 1;
        Ok(WatchEvent {
            kind: EventKind::Put,
            kv: layers.key_value(shared.clone(), &found, false)?,
            prev: if is_first { None } else { prev()? },
        })
    }
}
