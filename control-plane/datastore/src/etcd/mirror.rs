//! What etcd has of this cluster, in memory: the present keys and the recent changes.
//!
//! Watches nothing itself; [`super::follow`] feeds it from the one watch there is. Reads are answered
//! from it, and watchers own nothing but a position in its changes: one that starts before them, or
//! falls behind them, reads etcd's own history until it has caught up.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::RwLock;
use pintle_store::{
    EventKind, KeyValue, RangeRequest, RangeResponse, Revision, WatchBatch, WatchEvent,
};
use tokio::sync::watch;

/// Most changes kept.
const EVENTS: usize = 4096;
/// Most bytes of values they may hold.
const BYTES: usize = 4 << 20;
/// Events a watcher takes at a time, about: a revision is never split.
const BATCH: usize = 256;
/// How many of the latest changes a [`Sample`] covers.
const SAMPLED: usize = 6;

/// See the module.
#[derive(Debug)]
pub(super) struct Mirror {
    state: RwLock<State>,
    /// The revision of the state.
    revision: watch::Sender<Revision>,
}

#[derive(Debug, Default)]
struct State {
    /// The ID of the etcd cluster that the keys were read from.
    cluster: u64,
    keys: BTreeMap<Bytes, KeyValue>,
    revision: Revision,
    /// Every change after `floor`.
    recent: VecDeque<WatchBatch>,
    events: usize,
    bytes: usize,
    floor: Revision,
}

/// What a watcher at a position finds.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// Changes of its range; none when those up to the revision are of other keys.
    Changes(WatchBatch),
    /// Nothing happened since.
    Nothing,
    /// The changes after its position are kept no more.
    Past,
}

/// A few keys at one revision, which tell the history that the mirror has followed from one that a restore began.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) cluster: u64,
    pub(super) revision: Revision,
    /// The bookmark and the keys that changed last. A deleted one has no version.
    pub(super) keys: BTreeMap<Bytes, Option<KeyValue>>,
}

/// The keys a watcher wants.
#[derive(Clone, Debug)]
pub(super) struct Range {
    pub(super) start: Bytes,
    /// Exclusive; empty means "just `start`".
    pub(super) end: Bytes,
}

impl Range {
    fn contains(&self, key: &[u8]) -> bool {
        if self.end.is_empty() {
            key == self.start
        } else {
            key >= &self.start[..] && key < &self.end[..]
        }
    }

    /// The events of these keys, with what was there before only when it is wanted.
    pub(super) fn of(
        &self,
        events: impl IntoIterator<Item = WatchEvent>,
        prev_kv: bool,
    ) -> Vec<WatchEvent> {
        let events = events.into_iter();
        events
            .filter(|event| self.contains(&event.kv.key))
            .map(|event| WatchEvent {
                prev: event.prev.filter(|_| prev_kv),
                ..event
            })
            .collect()
    }
}

impl Mirror {
    pub(super) fn new() -> Self {
        Self {
            state: RwLock::default(),
            revision: watch::Sender::new(0),
        }
    }

    /// Replaces everything by what etcd had at a revision. Watchers have to ask etcd for what
    /// happened in between.
    pub(super) fn load(&self, keys: Vec<KeyValue>, revision: Revision, cluster: u64) {
        *self.state.write() = State {
            cluster,
            keys: keys.into_iter().map(|kv| (kv.key.clone(), kv)).collect(),
            revision,
            floor: revision,
            ..State::default()
        };
        self.revision.send_replace(revision);
    }

    /// Applies the changes of whole revisions at once, so that nobody sees half a transaction.
    pub(super) fn apply(&self, mut batch: WatchBatch) {
        let revision = batch.revision;
        {
            let mut state = self.state.write();
            for event in &mut batch.events {
                event.prev = match event.kind {
                    EventKind::Put => state.keys.insert(event.kv.key.clone(), event.kv.clone()),
                    EventKind::Delete => state.keys.remove(&event.kv.key),
                };
            }
            state.revision = revision;
            state.remember(batch);
        }
        self.revision.send_replace(revision);
    }

    /// The revision of the keys here.
    pub(super) fn revision(&self) -> Revision {
        self.state.read().revision
    }

    /// The ID of the etcd cluster that the keys were read from, or 0.
    pub(super) fn cluster(&self) -> u64 {
        self.state.read().cluster
    }

    pub(super) fn sample(&self) -> Sample {
        let state = self.state.read();
        let events = state.recent.iter().flat_map(|batch| &batch.events);
        let latest = events.rev().take(SAMPLED).map(|event| event.kv.key.clone());
        let mut keys = BTreeMap::new();
        for key in latest.chain([Bytes::from_static(super::BOOKMARK)]) {
            let version = state.keys.get(&key).cloned();
            keys.insert(key, version);
        }
        Sample {
            cluster: state.cluster,
            revision: state.revision,
            keys,
        }
    }

    /// The revision, and the number of keys at it.
    pub(super) fn census(&self) -> (Revision, usize) {
        let state = self.state.read();
        (state.revision, state.keys.len())
    }

    /// Tells of every later revision.
    pub(super) fn changes(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Waits until everything up to `revision` is here.
    pub(super) async fn reached(&self, revision: Revision) {
        // The sender lives as long as this.
        drop(self.changes().wait_for(|now| *now >= revision).await);
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.state.read().keys.get(key).cloned()
    }

    /// The present keys of a range.
    pub(super) fn range(&self, request: &RangeRequest) -> RangeResponse {
        let state = self.state.read();
        let limit = match request.limit {
            _ if request.count_only => 0,
            0 => usize::MAX,
            limit => limit,
        };
        let mut response = RangeResponse {
            revision: state.revision,
            ..RangeResponse::default()
        };
        let end = if request.end.is_empty() {
            Bound::Included(&request.start[..])
        } else if request.start < request.end {
            Bound::Excluded(&request.end[..])
        } else {
            return response;
        };
        for kv in state
            .keys
            .range::<[u8], _>((Bound::Included(&request.start[..]), end))
            .map(|(_, kv)| kv)
        {
            response.count += 1;
            if response.kvs.len() < limit {
                let mut kv = kv.clone();
                if request.keys_only {
                    kv.value = Bytes::new();
                }
                response.kvs.push(kv);
            }
        }
        response.more = !request.count_only && response.count > response.kvs.len() as u64;
        response
    }

    /// What happened to a range after `position`.
    pub(super) fn after(&self, position: Revision, range: &Range, prev_kv: bool) -> Found {
        let state = self.state.read();
        if position < state.floor {
            return Found::Past;
        }
        let start = state
            .recent
            .partition_point(|batch| batch.revision <= position);
        let mut found = WatchBatch {
            revision: position,
            events: Vec::new(),
        };
        for batch in state.recent.range(start..) {
            // A position may lie between the revisions of a batch.
            let events = batch.events.iter();
            let new = events.filter(|event| event.kv.mod_revision > position);
            found.events.extend(range.of(new.cloned(), prev_kv));
            found.revision = batch.revision;
            if found.events.len() >= BATCH {
                break;
            }
        }
        if found.revision == position {
            Found::Nothing
        } else {
            Found::Changes(found)
        }
    }
}

impl State {
    fn remember(&mut self, batch: WatchBatch) {
        let (events, bytes) = size(&batch);
        self.events += events;
        self.bytes += bytes;
        self.recent.push_back(batch);
        while self.events > EVENTS || self.bytes > BYTES {
            let Some(oldest) = self.recent.pop_front() else {
                break;
            };
            let (events, bytes) = size(&oldest);
            self.events -= events;
            self.bytes -= bytes;
            self.floor = oldest.revision;
        }
    }
}

/// Number of events, and bytes of what they replaced or wrote.
fn size(batch: &WatchBatch) -> (usize, usize) {
    let bytes = batch.events.iter().map(|event| {
        let prev = event.prev.as_ref().map_or(0, |kv| kv.value.len());
        event.kv.key.len() + event.kv.value.len() + prev
    });
    (batch.events.len(), bytes.sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, revision: Revision) -> WatchEvent {
        WatchEvent {
            kind: EventKind::Put,
            kv: KeyValue {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::from(revision.to_string()),
                create_revision: revision,
                mod_revision: revision,
                version: 1,
                lease: 0,
            },
            prev: None,
        }
    }

    fn everything() -> Range {
        Range {
            start: Bytes::from_static(b"/"),
            end: Bytes::from_static(b"0"),
        }
    }

    #[test]
    fn a_watcher_goes_on_within_a_batch_and_is_sent_to_the_past_before_the_first() {
        let mirror = Mirror::new();
        mirror.load(Vec::new(), 10, 1);
        mirror.apply(WatchBatch {
            revision: 13,
            events: vec![put("/a", 11), put("/b", 12), put("/a", 13)],
        });
        let after = |position| mirror.after(position, &everything(), true);
        assert_eq!(after(9), Found::Past);
        assert_eq!(after(13), Found::Nothing);
        let Found::Changes(batch) = after(11) else {
            panic!("there are changes")
        };
        let seen = batch.events.iter().map(|event| event.kv.mod_revision);
        let seen: Vec<_> = seen.collect();
        assert_eq!((seen, batch.revision), (vec![12, 13], 13));
        let prev = batch.events[1].prev.as_ref();
        assert_eq!(prev.map(|kv| kv.mod_revision), Some(11));
    }

    #[test]
    fn old_changes_are_forgotten() {
        let mirror = Mirror::new();
        let last = EVENTS as u64 + 5;
        for revision in 1..=last {
            mirror.apply(WatchBatch {
                revision,
                events: vec![put("/a", revision)],
            });
        }
        assert_eq!(mirror.after(4, &everything(), false), Found::Past);
        let Found::Changes(batch) = mirror.after(5, &everything(), false) else {
            panic!("there are changes")
        };
        assert_eq!(batch.events[0].kv.mod_revision, 6);
        assert!(batch.events.len() < EVENTS);
    }
}
