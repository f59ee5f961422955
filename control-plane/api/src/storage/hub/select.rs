//! Range queries on a resource's cache: by key or through an index, at the present or a recent revision.
//!
//! A past state is the present one with the newer events of the history undone. An index is built by the first
//! query that names its field, or once queries by label have scanned several times what that costs, and is dropped when
//! it is no longer used. So writes pay only for indexes that a client uses. A watch of one value of an indexed field
//! subscribes to it, and is not woken by changes of other objects.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use pintle_kube_types::LabelSelector;
use pintle_kube_types::selector::Operator;
use tokio::sync::Notify;

use super::{Cached, Entry, Event, ResourceCache, Snapshot};
use crate::storage::fields::{self, SelectableField};
use crate::storage::scan;

/// Fewer candidates are not worth an index.
const MIN_CANDIDATES: usize = 128;
/// A label is indexed once queries have had this many candidates for each object of the resource.
const SCANS_PER_INDEX: usize = 4;
/// Of one resource. Clients choose the labels, and each index costs memory and time in each write.
const MAX_LABEL_INDEXES: usize = 4;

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
    /// The label selector. Candidates need not match it.
    pub(crate) labels: Option<&'a LabelSelector>,
    /// The most entries to return; the others are only counted.
    pub(crate) limit: usize,
}

impl<'a> Query<'a> {
    /// The labels that must have one value, with that value.
    fn required_labels(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let requirements = self
            .labels
            .into_iter()
            .flat_map(LabelSelector::requirements);
        requirements.filter_map(|requirement| match &requirement.operator {
            Operator::In(values) if values.len() == 1 => {
                Some((requirement.key.as_str(), values.first()?.as_str()))
            }
            _ => None,
        })
    }
}

/// What an index reads of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    Field(SelectableField),
    /// Objects without it are not indexed.
    Label {
        name: String,
        pointer: String,
    },
}

/// A resource's objects by the value of one field or label.
#[derive(Debug)]
pub(super) struct Index {
    source: Source,
    /// Whether a query has used it since the last sweep.
    is_used: AtomicBool,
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
    /// An index with subscribers is dropped only together with the history, so they must find that they lost it.
    fn drop(&mut self) {
        for signal in self.subscribers.values().flatten() {
            signal.raise(0);
        }
    }
}

impl Index {
    fn build<'a>(source: &Source, entries: impl Iterator<Item = &'a Arc<Entry>>) -> Self {
        let mut index = Self {
            source: source.clone(),
            is_used: AtomicBool::new(true),
            by_value: HashMap::new(),
            subscribers: HashMap::new(),
        };
        for entry in entries {
            index.insert(entry);
        }
        index
    }

    fn is_of_field(&self, field: &SelectableField) -> bool {
        matches!(&self.source, Source::Field(own) if own == field)
    }

    fn label(&self) -> Option<&str> {
        match &self.source {
            Source::Field(_) => None,
            Source::Label { name, .. } => Some(name),
        }
    }

    fn value(&self, entry: &Entry) -> Option<String> {
        let resident = entry.resident();
        let value = match &self.source {
            Source::Field(field) => field.value(resident.as_json()),
            Source::Label { pointer, .. } => {
                scan::string(scan::pick(resident.as_json(), &[pointer])?[0]?)?
            }
        };
        Some(value.into_owned())
    }

    fn notify(&self, value: &str, revision: u64) {
        for signal in self.subscribers.get(value).into_iter().flatten() {
            signal.raise(revision);
        }
    }

    /// Returns whether the object was already indexed under the same value.
    fn insert(&mut self, entry: &Arc<Entry>) -> bool {
        let Some(value) = self.value(entry) else {
            return false;
        };
        self.notify(&value, entry.revision);
        let objects = self.by_value.entry(value).or_default();
        objects.insert(entry.key.clone(), entry.clone()).is_some()
    }

    pub(super) fn apply(&mut self, event: &Event) {
        if !event.deleted && self.insert(&event.entry) {
            return;
        }
        let Some(prev) = &event.prev else { return };
        let Some(value) = self.value(prev) else {
            return;
        };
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
    fn has_index(&self, source: &Source) -> bool {
        self.indexes.iter().any(|index| index.source == *source)
    }

    fn label_index(&self, name: &str) -> Option<&Index> {
        self.indexes
            .iter()
            .find(|index| index.label() == Some(name))
    }

    fn has_room_for_label(&self) -> bool {
        self.indexes.iter().filter_map(Index::label).count() < MAX_LABEL_INDEXES
    }

    /// The index that leaves the fewest candidates, with the value to look up.
    fn best_index<'a>(&'a self, query: &Query<'a>) -> Option<(&'a Index, &'a str)> {
        let by_field = query.index.and_then(|(field, value)| {
            Some((
                self.indexes.iter().find(|index| index.is_of_field(field))?,
                value,
            ))
        });
        let labels = query.required_labels();
        let by_label = labels.filter_map(|(name, value)| Some((self.label_index(name)?, value)));
        let usable = by_field.into_iter().chain(by_label);
        usable.min_by_key(|(index, value)| index.by_value.get(*value).map(BTreeMap::len))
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
        let index = self.best_index(query);
        let objects = match index {
            Some((index, value)) => {
                index.is_used.store(true, Ordering::Relaxed);
                index.by_value.get(value)
            }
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
                && index.is_none_or(|(index, value)| index.value(entry).as_deref() == Some(value))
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
        self.ensure_field_index(query);
        let selected = {
            let cached = self.inner.read();
            cached.select(query, self.revision(&cached))
        };
        self.count_scan(query, selected.0.entries.len());
        selected
    }

    /// As [`select`](Self::select) at `revision`; `None` if the history does not cover it.
    pub(crate) fn select_at(&self, query: &Query<'_>, revision: u64) -> Option<(Snapshot, usize)> {
        self.ensure_field_index(query);
        let cached = self.inner.read();
        (cached.floor..=self.revision(&cached))
            .contains(&revision)
            .then(|| cached.select(query, revision))
    }

    /// Subscribes to the query's indexed value, if it has one.
    pub(super) fn subscribe(self: &Arc<Self>, query: &Query<'_>) -> Option<Subscription> {
        let (field, value) = query.index?;
        self.ensure_field_index(query);
        // Any earlier event may be of interest.
        let signal = Arc::new(Signal {
            pending: AtomicU64::new(0),
            wake: Notify::new(),
        });
        let mut cached = self.inner.write();
        let index = cached
            .indexes
            .iter_mut()
            .find(|index| index.is_of_field(field))?;
        let signals = index.subscribers.entry(value.to_owned()).or_default();
        signals.push(signal.clone());
        Some(Subscription {
            cache: self.clone(),
            value: value.to_owned(),
            signal,
        })
    }

    /// Drops the indexes that no query has used since the last call.
    pub(super) fn sweep_indexes(&self) {
        self.scanned.store(0, Ordering::Relaxed);
        let is_unused = |index: &mut Index| {
            !std::mem::take(index.is_used.get_mut()) && index.subscribers.is_empty()
        };
        let unused: Vec<Index> = self
            .inner
            .write()
            .indexes
            .extract_if(.., is_unused)
            .collect();
        // Freed without the lock.
        drop(unused);
    }

    /// The query that exceeds the allowance gets an index, so the selectors that scan most are likely to be first.
    fn count_scan(&self, query: &Query<'_>, candidates: usize) {
        if candidates < MIN_CANDIDATES {
            return;
        }
        let cached = self.inner.read();
        let mut labels = query.required_labels().map(|(name, _)| name);
        if let Some(name) = labels.find(|name| cached.label_index(name).is_none())
            && cached.has_room_for_label()
            && self.scanned.fetch_add(candidates, Ordering::Relaxed)
                >= SCANS_PER_INDEX * cached.objects.len()
        {
            drop(cached);
            self.scanned.store(0, Ordering::Relaxed);
            self.ensure_index(&Source::Label {
                name: name.to_owned(),
                pointer: fields::label_pointer(name),
            });
        }
    }

    fn ensure_field_index(&self, query: &Query<'_>) {
        if let Some((field, _)) = query.index {
            self.ensure_index(&Source::Field(field.clone()));
        }
    }

    fn ensure_index(&self, source: &Source) {
        if self.inner.read().has_index(source) {
            return;
        }
        // Built without the lock, which the hub needs to apply changes.
        let snapshot = self.snapshot("");
        let mut index = Index::build(source, snapshot.entries.iter());
        let mut cached = self.inner.write();
        if cached.has_index(source) || (index.label().is_some() && !cached.has_room_for_label()) {
            return;
        }
        if snapshot.revision < cached.floor {
            index = Index::build(source, cached.objects.values());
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

    /// Repeats the name of the node, except for `n2`.
    const LABEL: &str = "example.com/node";

    pub(in crate::storage::hub) fn change(
        key: &str,
        node: Option<&str>,
        revision: u64,
    ) -> WatchEvent {
        let labels = node
            .filter(|node| *node != "n2")
            .map(|node| json!({LABEL: node}));
        let object = json!({"metadata": {"labels": labels}, "spec": {"nodeName": node}});
        let object = Object::from_value(object).unwrap();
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
            labels: None,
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
    fn only_repeated_lists_index_a_label_and_an_unused_index_is_dropped() {
        const PODS: usize = 1000;
        let cache = Arc::new(ResourceCache::new(0, watch::channel(0).1));
        for number in 1..=PODS {
            let (key, node) = (format!("/registry/pods/a/{number}"), format!("m{number}"));
            cache.apply(
                vec![change(&key, Some(&node), number as u64)],
                Arrival::default(),
            );
        }
        let all = || Query {
            scope: "/registry/pods/",
            start: "",
            index: None,
            labels: None,
            limit: usize::MAX,
        };
        let candidates = |selector: &str| {
            let selector = LabelSelector::parse(selector).unwrap();
            let query = Query {
                labels: Some(&selector),
                ..all()
            };
            cache.select(&query).0.entries.len()
        };
        let indexes = || cache.inner.read().indexes.len();
        let one = format!("{LABEL}=m7");
        assert_eq!((candidates(&one), indexes()), (PODS, 0));
        let read: usize = (0..100).map(|_| candidates(&one)).sum();
        assert_eq!(read, SCANS_PER_INDEX * PODS + 100 - SCANS_PER_INDEX);
        assert_eq!(candidates(&format!("{LABEL}!=m7")), PODS);
        for number in 0..100 {
            candidates(&format!("other{number}=a"));
        }
        assert_eq!(indexes(), MAX_LABEL_INDEXES);

        let (mut watch, field) = (cache.cursor(), node_name());
        watch.narrow(&Query {
            index: Some((&field, "m7")),
            ..all()
        });
        for _ in 0..2 {
            assert_eq!(candidates(&one), 1);
            cache.sweep_indexes();
        }
        assert_eq!(indexes(), 2);
        drop(watch);
        cache.sweep_indexes();
        assert_eq!(indexes(), 0);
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
                let label = node.filter(|node| *node != "n2" && rng.random_bool(0.5));
                let labels = label.map(|node| LabelSelector::from_set([(LABEL, node)]));
                if labels.is_some() {
                    cache.ensure_index(&Source::Label {
                        name: LABEL.to_owned(),
                        pointer: fields::label_pointer(LABEL),
                    });
                }
                let query = Query {
                    scope,
                    start,
                    index: node.filter(|_| label.is_none()).map(|node| (&field, node)),
                    labels: labels.as_ref(),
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
