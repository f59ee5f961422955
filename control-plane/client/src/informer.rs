//! Informers: the objects of a kind, decoded once per revision and shared.
//!
//! An informer follows the feed of its resource and keeps one `Arc` per object, an
//! index by controlling owner, and a queue per subscriber. A queue holds at most one pending
//! change per key, so a slow subscriber costs memory in proportion to the objects, never to
//! the number of changes; it misses intermediate states but never a final one. Of an object that came and
//! went meanwhile it hears both: who made that object has to learn that it is gone.
//!
//! Only the handles are generic. The collections behind them hold [`Shared`], so they are compiled once for all kinds.

use std::any::{Any, TypeId};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::marker::PhantomData;
use std::ops::Bound;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, RwLock};
use pintle_kube_types::GroupVersionResource;
use tokio::sync::{Notify, watch};

use crate::kind::{Cacheable, DynamicObject, View};
use crate::transport::{Batch, Body, Source};

/// An object of any kind.
type Shared = Arc<dyn Cacheable>;

fn typed<K: Cacheable>(object: Shared) -> Arc<K> {
    let object: Arc<dyn Any + Send + Sync> = object;
    object.downcast().expect("an informer holds one type")
}

fn all_typed<K: Cacheable>(objects: &mut dyn Iterator<Item = &Shared>) -> Vec<Arc<K>> {
    let mut all = Vec::with_capacity(objects.size_hint().0);
    for object in objects {
        all.push(typed(object.clone()));
    }
    pintle_metrics::server::count_listed(all.len());
    all
}

/// What happened to an object, as one subscriber sees it.
#[derive(Debug, Clone)]
pub enum InformerEvent<K: ?Sized> {
    /// The object is new to this subscriber.
    Added(Arc<K>),
    /// The object changed (perhaps several times) since this subscriber last heard of it.
    Updated {
        /// What this subscriber saw last.
        old: Arc<K>,
        /// What it is now.
        new: Arc<K>,
    },
    /// The object is gone; this is its last known state.
    Deleted(Arc<K>),
    /// Every object that existed at subscription (or at the initial list) was delivered.
    Synced,
}

/// The shared informer of a kind. Cheap to clone.
pub struct Informer<K> {
    inner: Arc<Inner>,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            kind: PhantomData,
        }
    }
}

impl<K> std::fmt::Debug for Informer<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Informer").finish_non_exhaustive()
    }
}

struct Inner {
    kind: &'static str,
    decode: Decode,
    state: RwLock<State>,
    synced: watch::Sender<bool>,
}

type Decode = fn(Body) -> serde_json::Result<Shared>;

#[derive(Default)]
struct State {
    objects: BTreeMap<Arc<str>, Shared>,
    indexes: HashMap<&'static str, Index>,
    subscribers: Vec<Weak<Queue>>,
    revision: u64,
    synced: bool,
}

impl<K: Cacheable> Informer<K> {
    /// Waits until the initial list is in.
    pub async fn synced(&self) {
        self.inner.synced().await;
    }

    /// Whether the initial list is in.
    pub fn has_synced(&self) -> bool {
        *self.inner.synced.borrow()
    }

    /// The object of a key (`"namespace/name"`, or `"name"`).
    pub fn get(&self, key: &str) -> Option<Arc<K>> {
        self.inner.state.read().objects.get(key).cloned().map(typed)
    }

    /// Every object, in the order of keys.
    pub fn list(&self) -> Vec<Arc<K>> {
        let state = self.inner.state.read();
        all_typed(&mut state.objects.values())
    }

    /// The number of objects.
    pub fn count(&self) -> usize {
        self.inner.state.read().objects.len()
    }

    /// Every object of a namespace, in the order of names.
    pub fn list_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        all_typed(&mut self.inner.state.read().in_namespace(namespace))
    }

    /// Every object whose controlling owner has this uid.
    pub fn by_owner(&self, uid: &str) -> Vec<Arc<K>> {
        self.by_index(OWNER_INDEX, uid)
    }

    /// Indexes objects by the values that `values` returns. Names are shared by all users of the informer:
    /// adding an existing index does nothing.
    pub fn add_index(&self, name: &'static str, values: fn(&K) -> Vec<String>) {
        let values = move |object: &Shared| values(&typed::<K>(object.clone()));
        self.inner.state.write().add_index(name, Box::new(values));
    }

    /// The number of objects with `value` in an index.
    pub fn count_by_index(&self, name: &str, value: &str) -> usize {
        let state = self.inner.state.read();
        state.keys(name, value).map_or(0, BTreeSet::len)
    }

    /// Every object with `value` in an index, in the order of keys.
    pub fn by_index(&self, name: &str, value: &str) -> Vec<Arc<K>> {
        all_typed(&mut self.inner.state.read().by_index(name, value))
    }

    /// Whether an object with `value` in an index passes `test`, which must not use the informer. It stops at the first.
    pub fn any_by_index(&self, name: &str, value: &str, test: impl Fn(&K) -> bool) -> bool {
        let state = self.inner.state.read();
        state.by_index(name, value).any(|object| {
            pintle_metrics::server::count_listed(1);
            test(&typed::<K>(object.clone()))
        })
    }

    /// As [`any_by_index`](Self::any_by_index), among the objects whose controlling owner has this uid.
    pub fn any_by_owner(&self, uid: &str, test: impl Fn(&K) -> bool) -> bool {
        self.any_by_index(OWNER_INDEX, uid, test)
    }

    /// A queue of changes, which begins with every present object as `Added`.
    pub fn subscribe(&self) -> InformerEvents<K> {
        InformerEvents {
            queue: self.inner.state.write().subscribe(),
            _informer: self.clone(),
        }
    }

    /// The revision up to which changes are in.
    pub fn resource_version(&self) -> u64 {
        self.inner.state.read().revision
    }
}

/// One subscriber's queue.
pub struct InformerEvents<K> {
    queue: Arc<Queue>,
    _informer: Informer<K>,
}

impl<K> std::fmt::Debug for InformerEvents<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InformerEvents").finish_non_exhaustive()
    }
}

impl<K: Cacheable> InformerEvents<K> {
    /// The next change; waits while there is none.
    ///
    /// The `Option` lets callers write `while let Some(event)`: the queue ends only with the
    /// process. Cancelling the future loses nothing.
    pub async fn next(&mut self) -> Option<InformerEvent<K>> {
        loop {
            if let Some(event) = self.try_next() {
                return Some(event);
            }
            // A notification since then has left a permit.
            self.queue.wake.notified().await;
        }
    }

    /// The next change when one is waiting.
    pub fn try_next(&mut self) -> Option<InformerEvent<K>> {
        Some(match self.queue.pop()? {
            InformerEvent::Added(new) => InformerEvent::Added(typed(new)),
            InformerEvent::Updated { old, new } => InformerEvent::Updated {
                old: typed(old),
                new: typed(new),
            },
            InformerEvent::Deleted(old) => InformerEvent::Deleted(typed(old)),
            InformerEvent::Synced => InformerEvent::Synced,
        })
    }
}

/// The capacity that an empty queue keeps. It began with every object.
const IDLE_CAPACITY: usize = 256;

#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    wake: Notify,
}

#[derive(Default)]
struct QueueState {
    order: VecDeque<Item>,
    pending: HashMap<Arc<str>, Pending>,
}

enum Item {
    Key(Arc<str>),
    Synced,
}

struct Pending {
    /// What the subscriber saw last.
    seen: Option<Shared>,
    now: Option<Shared>,
    /// What came and went since.
    missed: Option<Shared>,
}

impl Queue {
    fn push(&self, key: &Arc<str>, old: Option<&Shared>, new: Option<&Shared>) {
        let mut state = self.state.lock();
        let was_empty = state.order.is_empty();
        match state.pending.entry(key.clone()) {
            Entry::Occupied(entry) => {
                let pending = entry.into_mut();
                let before = std::mem::replace(&mut pending.now, new.cloned());
                pending.missed = before.filter(|_| pending.seen.is_none() && new.is_none());
            }
            Entry::Vacant(entry) => {
                entry.insert(Pending {
                    seen: old.cloned(),
                    now: new.cloned(),
                    missed: None,
                });
                state.order.push_back(Item::Key(key.clone()));
            }
        }
        drop(state);
        // The subscriber waits only after it has found the queue empty.
        if was_empty {
            self.wake.notify_one();
        }
    }

    fn push_synced(&self) {
        self.state.lock().order.push_back(Item::Synced);
        self.wake.notify_one();
    }

    fn pop(&self) -> Option<InformerEvent<dyn Cacheable>> {
        let mut state = self.state.lock();
        loop {
            let Some(item) = state.order.pop_front() else {
                state.order.shrink_to(IDLE_CAPACITY);
                state.pending.shrink_to(IDLE_CAPACITY);
                return None;
            };
            let key = match item {
                Item::Synced => return Some(InformerEvent::Synced),
                Item::Key(key) => key,
            };
            let Some(pending) = state.pending.remove(&key) else {
                continue;
            };
            match (pending.seen, pending.now) {
                (None, None) => {
                    let Some(missed) = pending.missed else {
                        continue;
                    };
                    let gone = Pending {
                        seen: Some(missed.clone()),
                        now: None,
                        missed: None,
                    };
                    state.pending.insert(key.clone(), gone);
                    state.order.push_front(Item::Key(key));
                    return Some(InformerEvent::Added(missed));
                }
                (None, Some(new)) => return Some(InformerEvent::Added(new)),
                (Some(old), None) => return Some(InformerEvent::Deleted(old)),
                (Some(old), Some(new)) if old.meta().uid() == new.meta().uid() => {
                    return Some(InformerEvent::Updated { old, new });
                }
                // Deleted and made anew under the same name: two changes, in this order.
                (Some(old), Some(new)) => {
                    state.pending.insert(
                        key.clone(),
                        Pending {
                            seen: None,
                            now: Some(new),
                            missed: None,
                        },
                    );
                    state.order.push_front(Item::Key(key));
                    return Some(InformerEvent::Deleted(old));
                }
            }
        }
    }
}

impl State {
    fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &Shared> {
        let prefix = format!("{namespace}/");
        self.objects
            .range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded))
            .take_while(move |(key, _)| key.starts_with(&prefix))
            .map(|(_, object)| object)
    }

    fn add_index(&mut self, name: &'static str, values: Values) {
        self.indexes.entry(name).or_insert_with(|| {
            let mut index = Index {
                values,
                keys: HashMap::new(),
            };
            for (key, object) in &self.objects {
                index.update(key, None, Some(object));
            }
            index
        });
    }

    fn keys(&self, index: &str, value: &str) -> Option<&BTreeSet<Arc<str>>> {
        self.indexes.get(index)?.keys.get(value)
    }

    fn by_index(&self, name: &str, value: &str) -> impl Iterator<Item = &Shared> {
        debug_assert!(self.indexes.contains_key(name), "unknown index {name}");
        let keys = self.keys(name, value).into_iter().flatten();
        keys.filter_map(|key| self.objects.get(key))
    }

    fn subscribe(&mut self) -> Arc<Queue> {
        let queue = Arc::new(Queue::default());
        for (key, object) in &self.objects {
            queue.push(key, None, Some(object));
        }
        if self.synced {
            queue.push_synced();
        }
        self.subscribers.push(Arc::downgrade(&queue));
        queue
    }

    fn set(&mut self, key: &Arc<str>, new: Option<&Shared>) {
        let old = match new {
            Some(object) => self.objects.insert(key.clone(), object.clone()),
            None => self.objects.remove(key),
        };
        for index in self.indexes.values_mut() {
            index.update(key, old.as_ref(), new);
        }
        if old.is_none() && new.is_none() {
            return;
        }
        self.subscribers.retain(|subscriber| {
            let Some(queue) = subscriber.upgrade() else {
                return false;
            };
            queue.push(key, old.as_ref(), new);
            true
        });
    }
}

const OWNER_INDEX: &str = "controller-uid";

type Values = Box<dyn Fn(&Shared) -> Vec<String> + Send + Sync>;

struct Index {
    values: Values,
    keys: HashMap<String, BTreeSet<Arc<str>>>,
}

impl Index {
    fn update(&mut self, key: &Arc<str>, old: Option<&Shared>, new: Option<&Shared>) {
        let [old, new] = [old, new].map(|object| object.map_or_default(&self.values));
        if old == new {
            return;
        }
        for value in old {
            if let Some(keys) = self.keys.get_mut(&value) {
                keys.remove(key);
                if keys.is_empty() {
                    self.keys.remove(&value);
                }
            }
        }
        for value in new {
            self.keys.entry(value).or_default().insert(key.clone());
        }
    }
}

fn controller_uid(object: &Shared) -> Vec<String> {
    Vec::from_iter(object.meta().controller().map(|owner| owner.uid.clone()))
}

type Running = HashMap<(TypeId, GroupVersionResource), Arc<Inner>>;

/// The shared informers of a process; each starts at first use. Cheap to clone.
#[derive(Clone)]
pub struct Informers {
    pub(crate) source: Arc<dyn Source>,
    running: Arc<Mutex<Running>>,
}

impl Informers {
    /// Informers that read from `source`.
    pub fn new(source: Arc<dyn Source>) -> Self {
        Self {
            source,
            running: Arc::default(),
        }
    }

    /// The informer of a kind. For pods, only that of [`PodView`](crate::PodView) compiles.
    pub fn typed<K: View>(&self) -> Informer<K> {
        const {
            assert!(
                !matches!(K::KIND.as_bytes(), b"Pod") || size_of::<K>() < size_of::<Pod>(),
                "a decoded Pod takes 16 KiB: use PodView, or `whole_informer` in a test"
            );
            assert!(
                !matches!(K::KIND.as_bytes(), b"ConfigMap" | b"Secret") || K::SKIPS_DATA,
                "the data of a large ConfigMap or Secret is not in memory: use Cached"
            );
        }
        self.whole()
    }

    pub(crate) fn whole<K: View>(&self) -> Informer<K> {
        let gvr = GroupVersionResource::of(K::GROUP, K::VERSION, K::URL_PATH_SEGMENT);
        self.get(&gvr)
    }

    /// The informer of any resource.
    pub fn dynamic(&self, gvr: &GroupVersionResource) -> Informer<DynamicObject> {
        self.get(gvr)
    }

    fn get<K: Cacheable>(&self, gvr: &GroupVersionResource) -> Informer<K> {
        let decode: Decode = |body| Ok(Arc::new(K::decode(body)?));
        Informer {
            inner: self.start(gvr, TypeId::of::<K>(), std::any::type_name::<K>(), decode),
            kind: PhantomData,
        }
    }

    fn start(
        &self,
        gvr: &GroupVersionResource,
        type_id: TypeId,
        kind: &'static str,
        decode: Decode,
    ) -> Arc<Inner> {
        let id = (type_id, gvr.clone());
        let mut running = self.running.lock();
        if let Some(informer) = running.get(&id) {
            return informer.clone();
        }
        let mut state = State::default();
        state.add_index(OWNER_INDEX, Box::new(controller_uid));
        let inner = Arc::new(Inner {
            kind,
            decode,
            state: RwLock::new(state),
            synced: watch::Sender::new(false),
        });
        let informer = inner.clone();
        running.insert(id, inner.clone());
        let mut feed = self.source.feed(gvr);
        self.source.spawn(Box::pin(async move {
            while let Some(batch) = feed.next().await {
                inner.apply(batch);
            }
        }));
        informer
    }
}

impl Inner {
    async fn synced(&self) {
        let mut synced = self.synced.subscribe();
        // `self` keeps the sender alive: this cannot fail.
        let _closed = synced.wait_for(|synced| *synced).await.is_err();
    }

    fn apply(&self, batch: Batch) {
        // Decoded before the lock is taken, so that readers do not wait for it.
        let decode = |(key, body): (_, Option<Body>)| (key, body.map(self.decode));
        let changes: Vec<_> = batch.changes.map(decode).collect();
        let mut gone = HashSet::new();
        if batch.relist {
            gone.extend(self.state.read().objects.keys().cloned());
            for (key, _) in changes.iter().filter(|it| !matches!(it.1, Some(Err(_)))) {
                gone.remove(key);
            }
        }
        let mut state = self.state.write();
        for (key, object) in changes {
            match object {
                None if batch.relist => {}
                None => state.set(&key, None),
                Some(Ok(object)) => {
                    let unchanged = batch.relist
                        && state.objects.get(&key).is_some_and(|known| {
                            known.meta().resource_version() == object.meta().resource_version()
                        });
                    if !unchanged {
                        // It runs the index functions of every controller.
                        let set = || state.set(&key, Some(&object));
                        drop(pintle_supervisor::contain_sync(&key, set));
                    }
                }
                Some(Err(error)) => {
                    let kind = self.kind;
                    tracing::error!(%key, kind, %error, "failed to decode a stored object");
                }
            }
        }
        for key in gone {
            state.set(&key, None);
        }
        state.revision = batch.revision;
        if !state.synced {
            state.synced = true;
            for queue in state.subscribers.iter().filter_map(Weak::upgrade) {
                queue.push_synced();
            }
            self.synced.send_replace(true);
        }
    }
}
