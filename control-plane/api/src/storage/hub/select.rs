//! Range queries on a resource's cache: by key or through an index, at the present or a recent revision.
//!
//! A past state is the present one with the newer events of the history undone. An index is built by the first
//! query that names it, so writes pay only for indexes that a client uses. A watch of one indexed value subscribes
//! to it, and is not woken by changes of other objects.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::{Cached, Entry, Event, ResourceCache, Snapshot};
use crate::storage::fields::SelectableField;

type Objects = BTreeMap<Bytes, Arc<Entry>>;

/// The candidates of a list or watch.
#[derive(Debug)]
pub(crate) struct Query<'a> {
    /// The prefix of their keys.
    pub(crate) scope: &'a str,
    /// The first key, below `scope`.
    pub(crate) start: &'a str,
    /// An indexed field and the value that it must have.
    pub(crate) index: Option<(&'a SelectableField, &'a str)>,
    /// The most entries to return; the others are only counted.
    pub(crate) limit: usize,
}

/// A resource's objects by the value of one field.
#[derive(Debug)]
pub(super) struct Index {
    field: SelectableField,
    by_value: HashMap<String, Objects>,
    subscribers: HashMap<String, Vec<Arc<Signal>>>,
}

/// Tells one watcher of changes. Raised and taken under the cache's lock.
#[derive(Debug)]
pub(super) struct Signal {
    /// No undelivered event of the watcher's value is older; `u64::MAX` if there is none.
    pending: AtomicU64,
    pub(super) wake: Notify,
}

impl Signal {
    pub(super) fn raise(&self, revision: u64) {
        self.pending.fetch_min(revision, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// The revision up to which the watcher can skip a history that ends at `last`.
    pub(super) fn take(&self, last: u64) -> u64 {
        let pending = self.pending.swap(u64::MAX, Ordering::Relaxed);
        pending.saturating_sub(1).min(last)
    }
}

/// A watcher's interest in one value of an index, until it is dropped.
#[derive(Debug)]
pub(super) struct Subscription {
    cache: Arc<ResourceCache>,
    value: String,
    pub(super) signal: Arc<Signal>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        for index in &mut self.cache.inner.write().indexes {
            if let Some(signals) = index.subscribers.get_mut(&self.value) {
                signals.retain(|signal| !Arc::ptr_eq(signal, &self.signal));
                if signals.is_empty() {
                    index.subscribers.remove(&self.value);
                }
            }
        }
    }
}

impl Drop for Index {
    /// An index is dropped together with the history, so its subscribers must find that they lost it.
    fn drop(&mut self) {
        for signal in self.subscribers.values().flatten() {
            signal.raise(0);
        }
    }
}

impl Index {
    fn build<'a>(field: &SelectableField, entries: impl Iterator<Item = &'a Arc<Entry>>) -> Self {
        let mut index = Self {
            field: field.clone(),
            by_value: HashMap::new(),
            subscribers: HashMap::new(),
        };
        for entry in entries {
            index.insert(entry);
        }
        index
    }

    fn value(&self, entry: &Entry) -> String {
        self.field.value(entry.resident().as_json()).into_owned()
    }

    fn notify(&self, value: &str, revision: u64) {
        for signal in self.subscribers.get(value).into_iter().flatten() {
            signal.raise(revision);
        }
    }

    /// Returns whether the object was already indexed under the same value.
    fn insert(&mut self, entry: &Arc<Entry>) -> bool {
        let value = self.value(entry);
        self.notify(&value, entry.revision);
        let objects = self.by_value.entry(value).or_default();
        objects.insert(entry.key.clone(), entry.clone()).is_some()
    }

    pub(super) fn apply(&mut self, event: &Event) {
        if !event.deleted && self.insert(&event.entry) {
            return;
        }
        let Some(prev) = &event.prev else { return };
        let value = self.value(prev);
        self.notify(&value, event.entry.revision);
        if let Some(objects) = self.by_value.get_mut(&value) {
            objects.remove(&prev.key);
            if objects.is_empty() {
                self.by_value.remove(&value);
            }
        }
    }
}

impl Cached {
    fn index(&self, field: &SelectableField) -> Option<&Index> {
        self.indexes.iter().find(|index| index.field == *field)
    }

    fn events_after(&self, revision: u64) -> impl Iterator<Item = &Arc<Event>> {
        let history = &self.history;
        history.range(history.partition_point(|event| event.entry.revision <= revision)..)
    }

    /// The history must reach back to `revision`.
    fn select(&self, query: &Query<'_>, revision: u64) -> (Snapshot, usize) {
        let start = format!("{}{}", query.scope, query.start);
        let end = pintle_store::prefix_end(query.scope.as_bytes());
        let keys = (Bound::Included(start.as_bytes()), Bound::Excluded(&end[..]));
        let index = query
            .index
            .and_then(|(field, value)| Some((self.index(field)?, value)));
        let objects = match index {
            Some((index, value)) => index.by_value.get(value),
            None => Some(&self.objects),
        };
        let range = || {
            let objects = objects.into_iter();
            objects.flat_map(move |objects| objects.range::<[u8], _>(keys).map(|(_, entry)| entry))
        };
        let unchanged = range().filter(|entry| entry.revision <= revision);
        let mut entries: Vec<_> = unchanged.take(query.limit).cloned().collect();
        let mut total = range().count();
        let is_candidate = |entry: &Entry| {
            RangeBounds::<[u8]>::contains(&keys, &entry.key[..])
                && index.is_none_or(|(index, value)| index.value(entry) == value)
        };
        let mut undone = 0;
        for event in self.events_after(revision) {
            undone += usize::from(!event.deleted && is_candidate(&event.entry));
            if let Some(prev) = event.prev.as_ref().filter(|prev| is_candidate(prev)) {
                total += 1;
                if prev.revision <= revision {
                    entries.push(prev.clone());
                }
            }
        }
        if revision < self.last {
            entries.sort_by(|a, b| a.key.cmp(&b.key));
            entries.truncate(query.limit);
        }
        let remaining = total.saturating_sub(undone + entries.len());
        (Snapshot { entries, revision }, remaining)
    }
}

impl ResourceCache {
    /// The present candidates, and how many more exceed the limit.
    pub(crate) fn select(&self, query: &Query<'_>) -> (Snapshot, usize) {
        self.ensure_index(query);
        let cached = self.inner.read();
        cached.select(query, self.revision(&cached))
    }

    /// As [`select`](Self::select) at `revision`; `None` if the history does not cover it.
    pub(crate) fn select_at(&self, query: &Query<'_>, revision: u64) -> Option<(Snapshot, usize)> {
        self.ensure_index(query);
        let cached = self.inner.read();
        (cached.floor..=self.revision(&cached))
            .contains(&revision)
            .then(|| cached.select(query, revision))
    }

    /// Subscribes to the query's indexed value, if it has one.
    pub(super) fn subscribe(self: &Arc<Self>, query: &Query<'_>) -> Option<Subscription> {
        let (field, value) = query.index?;
        self.ensure_index(query);
        // Any earlier event may be of interest.
        let signal = Arc::new(Signal {
            pending: AtomicU64::new(0),
            wake: Notify::new(),
        });
        let mut cached = self.inner.write();
        let index = cached
            .indexes
            .iter_mut()
            .find(|index| index.field == *field)?;
        let signals = index.subscribers.entry(value.to_owned()).or_default();
        signals.push(signal.clone());
        Some(Subscription {
            cache: self.clone(),
            value: value.to_owned(),
            signal,
        })
    }

    fn ensure_index(&self, query: &Query<'_>) {
        let Some((field, _)) = query.index else {
            return;
        };
        if self.inner.read().index(field).is_some() {
            return;
        }
        // Built without the lock, which the hub needs to apply changes.
        let snapshot = self.snapshot("");
        let mut index = Index::build(field, snapshot.entries.iter());
        let mut cached = self.inner.write();
        if cached.index(field).is_some() {
            return;
        }
        if snapshot.revision < cached.floor {
            index = Index::build(field, cached.objects.values());
        } else {
            for event in cached.events_after(snapshot.revision) {
                index.apply(event);
            }
        }
        cached.indexes.push(index);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures_util::FutureExt;
    use pintle_kube_types::Object;
    use pintle_store::{EventKind, KeyValue, WatchEvent};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use serde_json::json;
    use tokio::sync::watch;

    use super::*;
    use crate::storage::hub::{BATCH, Change, HISTORY_EVENTS};
    use crate::storage::timeline::Arrival;
    use crate::storage::value::Encoded;

    pub(in crate::storage::hub) fn change(
        key: &str,
        node: Option<&str>,
        revision: u64,
    ) -> WatchEvent {
        let object = Object::from_value(json!({"spec": {"nodeName": node}})).unwrap();
        WatchEvent {
            kind: node.map_or(EventKind::Delete, |_| EventKind::Put),
            kv: KeyValue {
                key: key.to_owned().into(),
                value: Encoded::encode(&object).stored(),
                mod_revision: revision,
                create_revision: 1,
                version: 1,
                lease: 0,
            },
            prev: None,
        }
    }

    fn node_name() -> SelectableField {
        SelectableField {
            name: "spec.nodeName".to_owned(),
            pointer: "/spec/nodeName".to_owned(),
            missing: "",
            indexed: true,
        }
    }

    #[test]
    fn a_subscriber_sleeps_through_other_changes_and_misses_none_of_its_own() {
        let cache = Arc::new(ResourceCache::new(0, watch::channel(0).1));
        let mut revision = 0;
        let mut write = |name: &str, node, times| {
            for _ in 0..times {
                revision += 1;
                cache.apply(
                    vec![change(&format!("/registry/pods/a/{name}"), node, revision)],
                    Arrival::default(),
                );
            }
            revision
        };
        let first = write("ours", Some("n1"), 1);
        let mut cursor = cache.cursor();
        cursor.seek(0);
        cursor.narrow(&Query {
            scope: "/registry/pods/",
            start: "",
            index: Some((&node_name(), "n1")),
            limit: usize::MAX,
        });
        let mut next = || match cursor.next_batch().now_or_never()? {
            Change::Events { events, .. } => Some(Ok(events[0].entry.revision)),
            _ => Some(Err("lost")),
        };
        assert_eq!((next(), next()), (Some(Ok(first)), None));
        write("other", Some("n2"), HISTORY_EVENTS + 1);
        let last = write("ours", Some("n1"), BATCH + 1);
        assert_eq!(next(), Some(Ok(last - BATCH as u64)));
        assert_eq!((next(), next()), (Some(Ok(last)), None));
        for leaves in [Some("n2"), None] {
            let entered = write("new", Some("n1"), 1);
            assert_eq!(next(), Some(Ok(entered)));
            write("other", Some("n2"), 1);
            assert_eq!(next(), None);
            let left = write("new", leaves, 1);
            assert_eq!(next(), Some(Ok(left)));
        }
        write("ours", Some("n1"), 1);
        write("other", Some("n2"), HISTORY_EVENTS);
        assert_eq!((next(), next()), (Some(Err("lost")), Some(Err("lost"))));
        drop(cursor);
        assert!(cache.inner.read().indexes[0].subscribers.is_empty());
    }

    #[test]
    fn queries_agree_with_a_scan_of_every_past_state() {
        let field = node_name();
        let nodes = ["", "n1", "n2"];
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let cache = ResourceCache::new(0, watch::channel(0).1);
            let mut states = vec![BTreeMap::new()];
            for revision in 1..80 {
                let mut state = states.last().unwrap().clone();
                let (namespace, name) = (rng.random_range(0..2), rng.random_range(0..6));
                let key = format!("/registry/pods/{namespace}/{name}");
                let delete = rng.random_bool(0.3) && state.remove(&key).is_some();
                let node = (!delete).then(|| nodes[rng.random_range(0..3)]);
                cache.apply(vec![change(&key, node, revision)], Arrival::default());
                state.extend(node.map(|node| (key, (node, revision))));
                states.push(state);

                let (scope, start) = [
                    ("/registry/pods/", ""),
                    ("/registry/pods/", "0/3\0"),
                    ("/registry/pods/1/", "2"),
                ][rng.random_range(0..3)];
                let node = nodes.get(rng.random_range(0..6)).copied();
                let query = Query {
                    scope,
                    start,
                    index: node.map(|node| (&field, node)),
                    limit: rng.random_range(1..10),
                };
                let at = rng.random_range(0..=revision);
                let expected: Vec<_> = states[usize::try_from(at).unwrap()]
                    .range(format!("{scope}{start}")..)
                    .filter(|(key, (on, _))| {
                        key.starts_with(scope) && node.is_none_or(|n| n == *on)
                    })
                    .map(|(_, (_, revision))| *revision)
                    .collect();
                let (snapshot, remaining) = cache.select_at(&query, at).unwrap();
                let found: Vec<_> = snapshot.entries.iter().map(|e| e.revision).collect();
                let page = &expected[..expected.len().min(query.limit)];
                assert_eq!(found, page, "seed {seed}, {query:?} at {at}");
                assert_eq!(remaining, expected.len() - page.len(), "seed {seed}");
                assert!(cache.select_at(&query, revision + 1).is_none());
            }
        }
    }
}
