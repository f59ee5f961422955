//! What the cached objects cost, by resource and namespace. It is updated with each change, never by a scan.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use pintle_store::KeyValue;

use super::{Entry, Hub};
use crate::storage::{key, scan};

/// What the store's tables need for a version, beside its value.
pub const ROW_BYTES: u64 = 256;

/// The memory of an object beside twice its JSON, once in the watch cache and once in an informer. Decoded types
/// store their optional fields inline.
fn overhead(resource: &[u8]) -> u64 {
    match resource {
        // Informers keep only a projection of a pod.
        b"pods/" => 5 << 10,
        b"nodes/" => 16 << 10,
        b"deployments.apps/"
        | b"replicasets.apps/"
        | b"statefulsets.apps/"
        | b"daemonsets.apps/"
        | b"jobs.batch/"
        | b"cronjobs.batch/"
        | b"replicationcontrollers/" => 8 << 10,
        b"events/" => 512,
        _ => 1536,
    }
}

/// The cost of some objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// Their number.
    pub objects: u64,
    /// Their encoded size.
    pub bytes: u64,
    /// An estimate of the memory that they take in a server.
    pub memory: u64,
}

impl Size {
    fn of(entry: &Entry) -> Self {
        Self::of_object(
            &entry.key[..entry.prefix],
            entry.stored_len(),
            entry.value.len(),
        )
    }

    /// Of an object below a resource's `prefix`, with its lengths in the store and in memory.
    pub(in crate::storage) fn of_object(prefix: &[u8], stored: usize, resident: usize) -> Self {
        Self {
            objects: 1,
            bytes: stored as u64,
            memory: 2 * resident as u64 + overhead(&prefix[key::REGISTRY.len()..]),
        }
    }

    /// Their size in the store, without history.
    pub fn disk(self) -> u64 {
        self.bytes + self.objects * ROW_BYTES
    }

    fn add(&mut self, other: Self) {
        self.objects += other.objects;
        self.bytes += other.bytes;
        self.memory += other.memory;
    }

    fn subtract(&mut self, other: Self) {
        self.objects = self.objects.saturating_sub(other.objects);
        self.bytes = self.bytes.saturating_sub(other.bytes);
        self.memory = self.memory.saturating_sub(other.memory);
    }
}

/// The cost of everything in the store.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// The current objects.
    pub live: Size,
    /// Bytes of the versions of objects that were replaced or deleted since the start.
    pub superseded: u64,
    /// Bytes written since the start to keys that are not objects, whose previous values the cache does not know.
    pub other_writes: u64,
}

impl Usage {
    pub(super) fn count_other(&mut self, written: &KeyValue) {
        self.other_writes += (written.key.len() + written.value.len()) as u64 + ROW_BYTES;
    }

    /// Takes over the change of one resource's usage.
    pub(super) fn follow(&mut self, before: Self, after: Self) {
        self.live.add(after.live);
        self.live.subtract(before.live);
        self.superseded += after.superseded - before.superseded;
    }
}

/// The usage of one resource.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) usage: Usage,
    namespaces: HashMap<Box<str>, Size>,
}

fn namespace_of(entry: &Entry) -> Option<&str> {
    Some(entry.object_key().split_once('/')?.0)
}

impl Ledger {
    pub(super) fn add(&mut self, entry: &Entry) {
        let size = Size::of(entry);
        self.usage.live.add(size);
        let Some(namespace) = namespace_of(entry) else {
            return;
        };
        match self.namespaces.get_mut(namespace) {
            Some(known) => known.add(size),
            None => drop(self.namespaces.insert(namespace.into(), size)),
        }
    }

    pub(super) fn remove(&mut self, entry: &Entry) {
        let size = Size::of(entry);
        self.usage.live.subtract(size);
        self.usage.superseded += size.disk();
        if let Some(namespace) = namespace_of(entry)
            && let Some(known) = self.namespaces.get_mut(namespace)
        {
            known.subtract(size);
            if known.objects == 0 {
                self.namespaces.remove(namespace);
            }
        }
    }
}

/// The resource that holds most.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Largest {
    /// The kind of its objects.
    pub kind: String,
    /// `PLURAL[.GROUP]`.
    pub resource: String,
    /// All its objects.
    pub size: Size,
    /// The namespace that has most of that.
    pub namespace: Option<(String, Size)>,
}

impl Hub {
    /// The cost of everything in the store.
    pub fn usage(&self) -> Usage {
        *self.usage.lock()
    }

    /// The objects of the resource with this key prefix.
    pub(crate) fn size(&self, prefix: &str) -> Size {
        let cache = self.resources.read().get(prefix).cloned();
        cache.map_or_else(Size::default, |it| it.inner.read().ledger.usage.live)
    }

    /// The objects of the resources whose key prefixes are selected. Those without a namespace are under `""`.
    pub(in crate::storage) fn by_namespace(
        &self,
        select: fn(&str) -> bool,
    ) -> HashMap<Box<str>, Size> {
        let mut sizes = HashMap::<Box<str>, Size>::new();
        for (_, cache) in self.resources.read().iter().filter(|it| select(it.0)) {
            let ledger = &cache.inner.read().ledger;
            if ledger.namespaces.is_empty() {
                sizes
                    .entry(Box::default())
                    .or_default()
                    .add(ledger.usage.live);
            }
            for (namespace, size) in &ledger.namespaces {
                sizes.entry(namespace.clone()).or_default().add(*size);
            }
        }
        sizes
    }

    /// The resource with the highest `cost`; `None` without objects.
    pub(crate) fn largest(&self, cost: fn(Size) -> u64) -> Option<Largest> {
        let resources = self.resources.read();
        let caches = resources.iter();
        let (prefix, cache) = caches.max_by_key(|it| cost(it.1.inner.read().ledger.usage.live))?;
        let cached = cache.inner.read();
        let sample = cached.objects.values().next()?.resident();
        let kind =
            scan::pick(sample.as_json(), &["/kind"]).and_then(|found| scan::string(found[0]?));
        let namespaces = cached.ledger.namespaces.iter();
        let namespace = namespaces.max_by_key(|(_, size)| cost(**size));
        Some(Largest {
            kind: kind.unwrap_or_default().into_owned(),
            resource: prefix[key::REGISTRY.len()..prefix.len() - 1].to_owned(),
            size: cached.ledger.usage.live,
            namespace: namespace.map(|(name, size)| (name.to_string(), *size)),
        })
    }

    /// Sets the total after the objects were loaded.
    pub(super) fn recount(&self) {
        let mut live = Size::default();
        for cache in self.resources.read().values() {
            live.add(cache.inner.read().ledger.usage.live);
        }
        self.usage.lock().live = live;
    }

    /// The key prefixes that have a cache.
    pub(crate) fn prefixes(&self) -> HashSet<String> {
        self.resources.read().keys().cloned().collect()
    }

    /// Frees the cache of a resource that has no objects left; only its history while it is in use.
    pub(crate) fn release(&self, prefix: &str) {
        let mut resources = self.resources.write();
        let Some(cache) = resources.get(prefix) else {
            return;
        };
        if let Some(last) = cache.drop_history_if_empty()
            && Arc::strong_count(cache) == 1
        {
            // A new cache of this resource must not claim to have its earlier events.
            self.floor.fetch_max(last, Ordering::Relaxed);
            resources.remove(prefix);
        }
    }
}
