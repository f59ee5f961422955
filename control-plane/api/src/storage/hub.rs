//! The hub: one watch of the whole store, shared by every watcher and informer.
//!
//! It watches every key, and keeps per resource the present objects (as stored bytes) and a
//! bounded history of events. Watchers own nothing but a position in that history, so a slow
//! one costs no memory: when the history has moved past its position it is told so, and
//! reads the store's history or lists again. Informers, HTTP watches and node sessions react next.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use pintle_datastore::Datastore;
use pintle_kube_types::object::Object;
use pintle_kube_types::status::Status;
use pintle_store::{ALL_KEYS_END, EventKind, StoreError, WatchError, WatchEvent, WatchRequest};
use pintle_supervisor::Supervisor;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::SharedClock;
use crate::storage::convert::Views;
use crate::storage::encryption::Keyring;
use crate::storage::fields::{Selectable, SelectableField};
use crate::storage::key;
use crate::storage::stored::Stored;
use crate::storage::timeline::{Arrival, CommitClock, Timeline};
use crate::storage::value::Encoded;

mod cold;
mod expiry;
mod load;
mod packed;
mod protobuf;
mod select;
mod trimmed;
mod usage;

use cold::{Bodies, Cold};
use packed::Resident;
pub(crate) use select::Query;
use trimmed::Trimmed;
use usage::Ledger;
pub use usage::{Largest, ROW_BYTES, Size, Usage};

/// Most events kept per resource.
const HISTORY_EVENTS: usize = 4096;
/// Most bytes of old revisions kept per resource.
const HISTORY_BYTES: usize = 3 << 20;
/// Both limits grow in proportion beyond this many objects. A watcher that lost the history reads every object, and
/// would otherwise lose it again meanwhile.
const HISTORY_OBJECTS: usize = 10_000;
/// Most events a cursor takes at a time.
const BATCH: usize = 512;
/// A reader of the store's history keeps up if it continues within this time.
const READER_TIMEOUT: Duration = Duration::from_mins(1);
/// An index is dropped between one and two of these after its last use.
const INDEX_SWEEP_INTERVAL: Duration = Duration::from_mins(5);

/// A revision's table row without its ages, which depend on the time of the request.
#[derive(Debug)]
pub(crate) struct Row {
    /// The row's JSON, up to its `object`.
    pub(crate) json: Box<[u8]>,
    /// Where in `json` the time since each moment belongs.
    pub(crate) ages: Box<[(usize, jiff::Timestamp)]>,
    /// See [`Encoded::metadata_len`].
    pub(crate) metadata_len: usize,
}

/// The forms of a revision that are computed at first use.
#[derive(Debug, Default)]
struct Derived {
    selectable: OnceLock<Selectable>,
    protobuf: protobuf::Slot,
    views: Views,
    row: OnceLock<Row>,
}

/// One revision of an object.
#[derive(Debug)]
pub struct Entry {
    key: Bytes,
    /// Length of the resource's prefix in `key`.
    prefix: usize,
    /// Only an outline if the entry is cold.
    value: Resident,
    cold: Option<Box<Cold>>,
    revision: u64,
    derived: OnceLock<Box<Derived>>,
    /// Set for the revisions that the hub saw committed.
    pub(super) timeline: Option<Arc<Timeline>>,
}

impl Entry {
    pub(crate) fn new(key: Bytes, prefix: usize, value: Encoded, revision: u64) -> Self {
        Self::of(key, prefix, Resident::Plain(value), revision)
    }

    fn of(key: Bytes, prefix: usize, value: Resident, revision: u64) -> Self {
        Self {
            key,
            prefix,
            value,
            cold: None,
            revision,
            derived: OnceLock::new(),
            timeline: None,
        }
    }

    /// The same object at a later revision: how a deletion shows the last state.
    pub(super) fn at(&self, revision: u64) -> Self {
        Self {
            cold: self.cold.as_ref().map(|it| Box::new(it.duplicate())),
            ..Self::of(self.key.clone(), self.prefix, self.value.clone(), revision)
        }
    }

    /// `"namespace/name"` or `"name"`.
    pub fn object_key(&self) -> &str {
        std::str::from_utf8(&self.key[self.prefix..]).unwrap_or_default()
    }

    /// The store's key.
    pub fn store_key(&self) -> &Bytes {
        &self.key
    }

    /// The revision, which is the resourceVersion.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The encoded object. It fails for a cold entry, which must be [loaded](Self::load) first.
    pub fn value(&self) -> Result<Cow<'_, Encoded>, Status> {
        match self.cold {
            None => Ok(self.resident()),
            Some(_) => Err(Status::internal_error("the object's data was not loaded")),
        }
    }

    /// What is in memory: the encoded object, but of a large ConfigMap or Secret only an outline without its data.
    /// Each call may decompress an Event.
    pub fn resident(&self) -> Cow<'_, Encoded> {
        self.value.get()
    }

    /// The length of what is [resident](Self::resident).
    pub(crate) fn resident_len(&self) -> usize {
        self.value.len()
    }

    /// The length of the encoded object, whether or not it is in memory.
    pub(crate) fn stored_len(&self) -> usize {
        self.cold.as_ref().map_or(self.value.len(), |it| it.len)
    }

    /// The object's JSON with its resourceVersion.
    pub fn json(&self) -> Result<Bytes, Status> {
        Ok(self.value()?.json(self.revision))
    }

    /// The JSON of what is [resident](Self::resident), with its resourceVersion and without `managedFields`.
    pub fn resident_json(&self) -> Bytes {
        self.resident().json_unmanaged(self.revision)
    }

    /// What is [resident](Self::resident), as the result of a read.
    pub(crate) fn resident_stored(&self) -> Stored {
        Stored::new(self.resident().into_owned(), self.revision)
    }

    /// Decodes the object, with its resourceVersion.
    pub fn object_with_version(&self) -> Result<Object, Status> {
        let mut object = self
            .value()?
            .object()
            .map_err(|error| Status::internal_error(error.to_string()))?;
        object.set_resource_version(Some(&self.revision.to_string()));
        Ok(object)
    }

    /// Labels and selectable fields, decoded at first use.
    pub fn selectable(&self, fields: &Arc<[SelectableField]>) -> Cow<'_, Selectable> {
        let read = || {
            Selectable::read(self.resident().as_json(), fields).unwrap_or_else(|| {
                tracing::error!(key = %self.object_key(), "failed to decode a stored object");
                Selectable::default()
            })
        };
        let cached = self.derived().selectable.get_or_init(read);
        if cached.is_for(fields) {
            Cow::Borrowed(cached)
        } else {
            Cow::Owned(read())
        }
    }

    /// The object's table row, which `print` makes at first use.
    pub(crate) fn row(&self, print: impl FnOnce() -> Result<Row, Status>) -> Result<&Row, Status> {
        let slot = &self.derived().row;
        if let Some(cached) = slot.get() {
            return Ok(cached);
        }
        let row = print()?;
        Ok(slot.get_or_init(|| row))
    }

    pub(super) fn views(&self) -> &Views {
        &self.derived().views
    }

    fn derived(&self) -> &Derived {
        self.derived.get_or_init(Box::default)
    }
}

/// One change of one object.
#[derive(Debug)]
pub struct Event {
    /// Whether the object was deleted; `entry` is then its last state at the revision of the
    /// deletion.
    pub deleted: bool,
    entry: Arc<Entry>,
    prev: Option<Arc<Entry>>,
}

impl Event {
    pub(crate) fn new(deleted: bool, entry: Arc<Entry>, prev: Option<Arc<Entry>>) -> Self {
        Self {
            deleted,
            entry,
            prev,
        }
    }

    /// The object after the change.
    pub fn entry(&self) -> &Arc<Entry> {
        &self.entry
    }

    /// The object before the change.
    pub fn prev(&self) -> Option<&Arc<Entry>> {
        self.prev.as_ref()
    }

    /// The object before the change, at the revision of the change.
    pub fn prev_at_change(&self) -> Option<Arc<Entry>> {
        if self.deleted {
            // Shared, with its encodings, by all watchers.
            return Some(self.entry.clone());
        }
        self.prev
            .as_ref()
            .map(|prev| Arc::new(prev.at(self.entry.revision)))
    }
}

/// The objects of a resource at one revision.
#[derive(Debug)]
pub struct Snapshot {
    /// In the order of keys.
    pub entries: Vec<Arc<Entry>>,
    /// The revision.
    pub revision: u64,
}

/// What a cursor found.
#[derive(Debug)]
pub enum Change {
    /// Events after the position, in order.
    Events {
        /// The events; whole revisions only.
        events: Vec<Arc<Event>>,
        /// The revision up to which this resource's changes are now delivered.
        revision: u64,
    },
    /// The history no longer reaches back to the position.
    Lost,
    /// The hub ended.
    Closed,
}

/// Objects and recent events of one resource.
#[derive(Debug)]
pub struct ResourceCache {
    inner: RwLock<Cached>,
    changed: watch::Sender<u64>,
    hub: watch::Receiver<u64>,
    /// The candidates of queries by label since an index was last built or swept.
    scanned: AtomicUsize,
}

#[derive(Debug)]
struct Cached {
    objects: BTreeMap<Bytes, Arc<Entry>>,
    /// The keys whose value in the store cannot be decrypted or decoded. `objects` lacks them, or has an earlier version.
    unreadable: BTreeSet<Bytes>,
    ledger: Ledger,
    indexes: Vec<select::Index>,
    history: VecDeque<Arc<Event>>,
    history_bytes: usize,
    /// Every event with a revision above this one is in `history`.
    floor: u64,
    trimmed: Trimmed,
    /// Revision of the last event.
    last: u64,
    /// How often the objects were replaced without events.
    reloads: u64,
    bodies: Option<Arc<Bodies>>,
}

impl ResourceCache {
    fn new(floor: u64, hub: watch::Receiver<u64>) -> Self {
        Self {
            inner: RwLock::new(Cached {
                objects: BTreeMap::new(),
                unreadable: BTreeSet::new(),
                ledger: Ledger::default(),
                indexes: Vec::new(),
                history: VecDeque::new(),
                history_bytes: 0,
                floor,
                trimmed: Trimmed::after(floor),
                last: floor,
                reloads: 0,
                bodies: None,
            }),
            changed: watch::Sender::new(floor),
            hub,
            scanned: AtomicUsize::new(0),
        }
    }

    /// The revision of the objects here, given the lock on them.
    fn revision(&self, cached: &Cached) -> u64 {
        (*self.hub.borrow()).max(cached.last)
    }

    /// The objects whose keys start with `scope`.
    pub fn snapshot(&self, scope: &str) -> Snapshot {
        let cached = self.inner.read();
        let revision = self.revision(&cached);
        let entries = cached
            .objects
            .range::<[u8], _>((Bound::Included(scope.as_bytes()), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(scope.as_bytes()))
            .map(|(_, entry)| entry.clone())
            .collect();
        Snapshot { entries, revision }
    }

    /// The keys of the stored objects that cannot be read, in order.
    pub(crate) fn unreadable(&self) -> Vec<Bytes> {
        self.inner.read().unreadable.iter().cloned().collect()
    }

    /// The revision of the last change of these objects.
    pub fn last_change(&self) -> u64 {
        self.inner.read().last
    }

    /// A constant-time estimate of the bytes in a list of at most `limit` objects.
    pub(crate) fn estimate_bytes(&self, limit: usize) -> usize {
        let objects = &self.inner.read().objects;
        let sample = objects.values().take(8).map(|entry| entry.stored_len());
        let sampled = sample.len().max(1);
        sample.sum::<usize>() / sampled * objects.len().min(limit)
    }

    /// One object.
    pub fn get(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.inner.read().objects.get(key).cloned()
    }

    /// A position at the present revision.
    pub fn cursor(self: &Arc<Self>) -> Cursor {
        let position = self.revision(&self.inner.read());
        Cursor {
            cache: self.clone(),
            changed: self.changed.subscribe(),
            subscription: None,
            position,
        }
    }

    /// Frees the history of a resource that has no objects left, and returns the revision of its last event.
    fn drop_history_if_empty(&self) -> Option<u64> {
        let mut cached = self.inner.write();
        cached.objects.is_empty().then(|| {
            cached.history = VecDeque::new();
            cached.history_bytes = 0;
            cached.floor = cached.last;
            cached.trimmed = Trimmed::after(cached.last);
            cached.last
        })
    }

    /// Applies the changes of whole revisions, objects and history under one lock, so that a
    /// snapshot never shows half a transaction.
    fn apply(&self, changes: Vec<WatchEvent>, arrival: Arrival) {
        let last = {
            let mut cached = self.inner.write();
            for change in changes {
                if let Some(event) = cached.change(change, arrival) {
                    if !event.deleted {
                        cached.ledger.add(&event.entry);
                    }
                    if let Some(prev) = &event.prev {
                        cached.ledger.remove(prev);
                    }
                    for index in &mut cached.indexes {
                        index.apply(&event);
                    }
                    cached.history_bytes += event.entry.value.len();
                    cached.last = event.entry.revision;
                    cached.history.push_back(Arc::new(event));
                }
            }
            let scale = (cached.objects.len() / HISTORY_OBJECTS).max(1);
            cached.trim_while(|cached, _| {
                cached.history.len() > HISTORY_EVENTS * scale
                    || cached.history_bytes > HISTORY_BYTES * scale
            });
            cached.last
        };
        self.changed.send_replace(last);
    }
}

impl Cached {
    /// Removes the oldest event for as long as `is_excess` holds for its revision. A revision is trimmed whole.
    fn trim_while(&mut self, is_excess: impl Fn(&Self, u64) -> bool) {
        while let Some(revision) = self.history.front().map(|oldest| oldest.entry.revision)
            && (revision == self.floor || is_excess(self, revision))
            && let Some(oldest) = self.history.pop_front()
        {
            self.history_bytes -= oldest.entry.value.len();
            self.floor = revision;
            self.trimmed.push(&oldest.entry);
        }
    }

    /// Updates the objects by one change of the store, and says what it was.
    fn change(&mut self, change: WatchEvent, arrival: Arrival) -> Option<Event> {
        self.unreadable.remove(&change.kv.key);
        match change.kind {
            EventKind::Put => {
                let revision = change.kv.mod_revision;
                let count = self.objects.len();
                let slot = self.objects.get_mut(&change.kv.key);
                let before = slot.as_deref().map(Arc::as_ref);
                // All revisions share one copy: the store's key may be part of a larger buffer.
                let key = before.map_or_else(
                    || Bytes::copy_from_slice(&change.kv.key),
                    |it| it.key.clone(),
                );
                let Some(mut entry) = decode_entry(key, change.kv.value, revision) else {
                    self.unreadable.insert(change.kv.key);
                    return None;
                };
                entry.timeline = Timeline::after(before, &entry, arrival.of(revision));
                if let Some(bodies) = &self.bodies {
                    bodies.admit(&mut entry);
                }
                entry.pack(count);
                let entry = Arc::new(entry);
                let prev = match slot {
                    Some(slot) => Some(std::mem::replace(slot, entry.clone())),
                    None => self.objects.insert(entry.key.clone(), entry.clone()),
                };
                Some(Event::new(false, entry, prev))
            }
            EventKind::Delete => {
                let prev = self.objects.remove(&change.kv.key)?;
                let entry = Arc::new(prev.at(change.kv.mod_revision));
                Some(Event::new(true, entry, Some(prev)))
            }
        }
    }
}

/// A watcher's position in a resource's history.
#[derive(Debug)]
pub struct Cursor {
    cache: Arc<ResourceCache>,
    changed: watch::Receiver<u64>,
    subscription: Option<select::Subscription>,
    position: u64,
}

impl Cursor {
    /// The present objects; the cursor then continues after them.
    pub fn snapshot(&mut self) -> Snapshot {
        let snapshot = self.cache.snapshot("");
        self.position = snapshot.revision;
        snapshot
    }

    /// While this stays the same, an object changes only by getting a higher revision. A reload may find a restored
    /// store, with older ones.
    pub(super) fn reloads(&self) -> u64 {
        self.cache.inner.read().reloads
    }

    /// The present objects of a query; the cursor then continues after them.
    pub(crate) fn select(&mut self, query: &Query<'_>) -> Snapshot {
        let (snapshot, _) = self.cache.select(query);
        self.position = snapshot.revision;
        snapshot
    }

    /// Lets the cursor skip the changes that the query's index excludes.
    pub(crate) fn narrow(&mut self, query: &Query<'_>) {
        self.subscription = self.cache.subscribe(query);
    }

    /// Continues after `revision`, whether or not the history reaches back to it.
    pub(crate) fn seek(&mut self, revision: u64) {
        self.position = revision;
    }

    /// Skips the trimmed events outside `scope`. Returns the position if it is still before the history.
    pub(super) fn lost_at(&mut self, scope: &str) -> Option<u64> {
        let cached = self.cache.inner.read();
        self.position = cached.trimmed.skip(self.position, scope.as_bytes());
        (self.position < cached.floor).then_some(self.position)
    }

    /// The revision that a bookmark may name once the cursor has delivered what it holds. The position is ahead of
    /// the hub if the watch started from another server's revision.
    pub fn bookmark_revision(&self) -> u64 {
        self.position.max(*self.cache.hub.borrow())
    }

    /// Events already there.
    pub fn take(&mut self) -> Option<Change> {
        self.changed.borrow_and_update();
        let cached = self.cache.inner.read();
        let signal = self.subscription.as_ref().map(|known| &known.signal);
        if let Some(signal) = signal {
            self.position = self.position.max(signal.take(cached.last));
        }
        if self.position < cached.floor {
            if let Some(signal) = signal {
                // It stays lost.
                signal.raise(0);
            }
            return Some(Change::Lost);
        }
        let start = cached
            .history
            .partition_point(|event| event.entry.revision <= self.position);
        if start == cached.history.len() {
            return None;
        }
        let mut end = (start + BATCH).min(cached.history.len());
        let last = cached.history[end - 1].entry.revision;
        while end < cached.history.len() && cached.history[end].entry.revision == last {
            end += 1;
        }
        if let Some(signal) = signal.filter(|_| end < cached.history.len()) {
            signal.raise(last + 1);
        }
        self.position = last;
        Some(Change::Events {
            events: cached.history.range(start..end).cloned().collect(),
            revision: last,
        })
    }

    /// The next events; waits while there are none. Cancelling the future loses nothing.
    pub async fn next_batch(&mut self) -> Change {
        loop {
            if let Some(change) = self.take() {
                return change;
            }
            if let Some(subscription) = &self.subscription {
                subscription.signal.wake.notified().await;
            } else if self.changed.changed().await.is_err() {
                return Change::Closed;
            }
        }
    }
}

/// The hub.
#[derive(Debug)]
pub struct Hub {
    resources: RwLock<HashMap<String, Arc<ResourceCache>>>,
    revision: watch::Sender<u64>,
    /// A resource without a cache has had no event after this revision.
    floor: AtomicU64,
    usage: Mutex<Usage>,
    /// When a paginated list or a watch last depended on the store's history.
    history_read: Mutex<Option<Instant>>,
    /// Whether it stopped following the store although nobody asked it to.
    failed: AtomicBool,
    keyring: Keyring,
    /// `None` with an external etcd.
    bodies: Option<Arc<Bodies>>,
}

impl Hub {
    /// Root keys for the Secrets in the store; those in the caches are decrypted.
    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// The cache of the resource with this key prefix.
    pub fn resource(&self, prefix: &str) -> Arc<ResourceCache> {
        if let Some(cache) = self.resources.read().get(prefix) {
            return cache.clone();
        }
        self.resources
            .write()
            .entry(prefix.to_owned())
            .or_insert_with(|| {
                let floor = self.floor.load(Ordering::Relaxed);
                let mut cache = ResourceCache::new(floor, self.revision.subscribe());
                cache.inner.get_mut().bodies.clone_from(&self.bodies);
                Arc::new(cache)
            })
            .clone()
    }

    /// The revision up to which the caches are complete.
    pub fn revision(&self) -> u64 {
        *self.revision.borrow()
    }

    /// Waits until the caches hold `revision`; false when that takes longer than `timeout`.
    pub async fn reached(&self, revision: u64, timeout: Duration) -> bool {
        if self.revision() >= revision {
            return true;
        }
        let mut reached = self.revision.subscribe();
        matches!(
            tokio::time::timeout(timeout, reached.wait_for(|now| *now >= revision)).await,
            Ok(Ok(_))
        )
    }

    pub(crate) fn note_history_reader(&self) {
        *self.history_read.lock() = Some(Instant::now());
    }

    /// Whether a client is between the pages of a list, or its watch is catching up from the store.
    pub fn has_history_readers(&self) -> bool {
        self.history_read
            .lock()
            .is_some_and(|it| it.elapsed() < READER_TIMEOUT)
    }

    /// Whether watchers no longer hear of changes: a reason not to be ready.
    pub fn failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Follows the store until it closes or `shutdown` is cancelled.
    pub async fn run(&self, store: Datastore, clock: SharedClock, shutdown: CancellationToken) {
        let clock = CommitClock::new(clock);
        tokio::select! {
            // First, so that an outage is noticed before its backlog is applied.
            biased;
            () = clock.track(&store, self.revision.subscribe()) => {}
            () = self.follow(&store, &clock, &shutdown) => {}
            () = self.expire_protobuf() => {}
            () = self.expire_history() => {}
            () = self.expire_indexes() => {}
        }
        if !shutdown.is_cancelled() {
            self.failed.store(true, Ordering::Relaxed);
        }
    }

    /// Never returns.
    async fn expire_indexes(&self) {
        loop {
            tokio::time::sleep(INDEX_SWEEP_INTERVAL).await;
            let caches: Vec<_> = self.resources.read().values().cloned().collect();
            for cache in caches {
                cache.sweep_indexes();
            }
        }
    }

    /// Runs the cache as a component. A panic may leave a revision half applied, so a restart begins with a reload.
    pub fn supervise(
        self: Arc<Self>,
        store: Datastore,
        clock: SharedClock,
        supervisor: &Supervisor,
    ) {
        let (shutdown, mut has_run) = (supervisor.shutdown(), false);
        supervisor.component("server/watch-cache").restart(move || {
            let (hub, store) = (self.clone(), store.clone());
            let (clock, shutdown) = (clock.clone(), shutdown.clone());
            let has_panicked = std::mem::replace(&mut has_run, true) && !hub.failed();
            async move {
                if has_panicked {
                    hub.reload_when_there(&store).await?;
                }
                hub.run(store, clock, shutdown).await;
                Ok::<(), StoreError>(())
            }
        });
    }

    async fn follow(&self, store: &Datastore, clock: &CommitClock, shutdown: &CancellationToken) {
        loop {
            let mut watcher = match store.watch(WatchRequest {
                // Every key, so that every revision is seen and none is waited for in vain.
                start: Bytes::from_static(key::FIRST),
                end: Bytes::from_static(ALL_KEYS_END),
                from_revision: Some(self.revision() + 1),
                progress: false,
                prev_kv: false,
            }) {
                Ok(watcher) => watcher,
                Err(StoreError::Compacted { .. }) => {
                    let reload = shutdown.run_until_cancelled(self.reload_when_there(store));
                    match reload.await {
                        Some(Ok(())) => {
                            clock.missed(store.revision());
                            continue;
                        }
                        Some(Err(error)) => {
                            tracing::error!(%error, "the watch cache failed to read the store");
                            return;
                        }
                        None => return,
                    }
                }
                Err(error) => {
                    tracing::error!(%error, "the watch cache failed to watch the store");
                    return;
                }
            };
            loop {
                let next = tokio::select! {
                    next = watcher.next() => next,
                    () = shutdown.cancelled() => return,
                };
                match next {
                    Some(Ok(batch)) => {
                        self.apply(batch.revision, batch.events, clock.now());
                        self.failed.store(false, Ordering::Relaxed);
                    }
                    Some(Err(WatchError::Closed)) | None => return,
                    // Opened again at the next revision; the store's history has what was missed.
                    Some(Err(error)) => {
                        tracing::warn!(%error, "the watch cache fell behind the store");
                        clock.missed(store.revision());
                        break;
                    }
                }
            }
        }
    }

    fn apply(&self, revision: u64, events: Vec<WatchEvent>, arrival: Arrival) {
        let mut by_resource: Vec<(Arc<ResourceCache>, Vec<WatchEvent>)> = Vec::new();
        for mut event in events {
            self.keyring.decrypt_or_log(&mut event.kv);
            let Some(prefix) = key::resource_of(&event.kv.key) else {
                self.usage.lock().count_other(&event.kv);
                continue;
            };
            let cache = self.resource(prefix);
            match by_resource
                .iter_mut()
                .find(|(known, _)| Arc::ptr_eq(known, &cache))
            {
                Some((_, changes)) => changes.push(event),
                None => by_resource.push((cache, vec![event])),
            }
        }
        for (cache, changes) in by_resource {
            let before = cache.inner.read().ledger.usage;
            cache.apply(changes, arrival);
            let after = cache.inner.read().ledger.usage;
            self.usage.lock().follow(before, after);
        }
        self.revision.send_if_modified(|known| {
            let newer = revision > *known;
            *known = revision.max(*known);
            newer
        });
    }
}

/// An entry from a stored key and value; one that cannot be read is reported and left out.
pub(crate) fn decode_entry(store_key: Bytes, value: Bytes, revision: u64) -> Option<Entry> {
    let prefix = key::resource_of(&store_key)?.len();
    match Encoded::from_stored(value) {
        Ok(value) => Some(Entry::new(store_key, prefix, value, revision)),
        Err(error) => {
            tracing::error!(key = %String::from_utf8_lossy(&store_key), %error, "failed to decode a stored value");
            None
        }
    }
}

#[cfg(test)]
mod tests;
