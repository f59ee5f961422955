//! Fills the watch cache from the store, at the start and after it has missed changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use pintle_datastore::Datastore;
use pintle_store::{RangeRequest, StoreError, prefix_end};
use tokio::sync::watch;

use super::cold::{self, Bodies};
use super::{Hub, Trimmed, decode_entry};
use crate::storage::encryption::Keyring;
use crate::storage::key;

/// Pause before the store is asked again.
const RETRY: Duration = Duration::from_secs(1);

impl Hub {
    /// Loads every object of the store.
    pub async fn load(store: &Datastore, keyring: Keyring) -> Result<Self, StoreError> {
        let bodies = store.own().map(|store| Bodies::new(store, &keyring));
        Self::read(store, &keyring, bodies.as_ref()).await
    }

    async fn read(
        store: &Datastore,
        keyring: &Keyring,
        bodies: Option<&Arc<Bodies>>,
    ) -> Result<Self, StoreError> {
        loop {
            match Self::read_once(store, keyring, bodies).await {
                Err(error @ StoreError::Compacted { .. }) if bodies.is_some() => {
                    tracing::warn!(%error, "the store was compacted while the watch cache read it");
                }
                read => return read,
            }
        }
    }

    /// Reads all objects at one revision, and those that may be cold one at a time.
    async fn read_once(
        store: &Datastore,
        keyring: &Keyring,
        bodies: Option<&Arc<Bodies>>,
    ) -> Result<Self, StoreError> {
        let bounds = |prefix: &'static str| [Bytes::from(prefix), prefix_end(prefix.as_bytes())];
        let [first, last] = bounds(key::REGISTRY);
        let apart = cold::PREFIXES.into_iter().filter(|_| bodies.is_some());
        let mut cuts = vec![first];
        cuts.extend(apart.flat_map(bounds).chain([last]));
        let (mut revision, mut records) = (None, Vec::new());
        for (index, range) in cuts.windows(2).enumerate() {
            let request = RangeRequest {
                start: range[0].clone(),
                end: range[1].clone(),
                revision,
                keys_only: index % 2 == 1,
                ..RangeRequest::default()
            };
            let response = store.range(&request).await?;
            revision.get_or_insert(response.revision);
            records.push(response.kvs);
        }
        let revision = revision.unwrap_or_default();
        let hub = Self {
            resources: RwLock::default(),
            revision: watch::Sender::new(revision),
            floor: AtomicU64::new(revision),
            usage: Mutex::default(),
            history_read: Mutex::default(),
            failed: AtomicBool::new(false),
            keyring: keyring.clone(),
            bodies: bodies.cloned(),
        };
        for mut kv in records.into_iter().flatten() {
            hub.fill(&mut kv, revision).await?;
            hub.keyring.decrypt_or_log(&mut kv);
            let key = Bytes::copy_from_slice(&kv.key);
            let Some(entry) = decode_entry(key, kv.value, kv.mod_revision) else {
                if let Some(prefix) = key::resource_of(&kv.key) {
                    let cache = hub.resource(prefix);
                    cache.inner.write().unreadable.insert(kv.key.clone());
                }
                continue;
            };
            let mut entry = hub.without_data(entry, revision);
            let cache = hub.resource(&String::from_utf8_lossy(&entry.key[..entry.prefix]));
            let mut cached = cache.inner.write();
            entry.pack(cached.objects.len());
            cached.ledger.add(&entry);
            cached.objects.insert(entry.key.clone(), Arc::new(entry));
        }
        hub.recount();
        Ok(hub)
    }

    /// What is here may itself be older than what was compacted away.
    pub(super) async fn reload_when_there(&self, store: &Datastore) -> Result<(), StoreError> {
        while let Err(error) = store.linearizable().await {
            tracing::warn!(%error, "the watch cache is waiting for the store");
            tokio::time::sleep(RETRY).await;
        }
        self.reload(store).await
    }

    /// After the store compacted away what the hub had not yet seen: compares the objects.
    async fn reload(&self, store: &Datastore) -> Result<(), StoreError> {
        let fresh = Self::read(store, &self.keyring, self.bodies.as_ref()).await?;
        let revision = fresh.revision();
        let mut prefixes: Vec<String> = self.resources.read().keys().cloned().collect();
        prefixes.extend(fresh.resources.read().keys().cloned());
        prefixes.sort();
        prefixes.dedup();
        for prefix in prefixes {
            let cache = self.resource(&prefix);
            let loaded = fresh.resource(&prefix);
            let now = loaded.snapshot("").entries;
            let mut cached = cache.inner.write();
            cached.ledger = std::mem::take(&mut loaded.inner.write().ledger);
            cached.unreadable = std::mem::take(&mut loaded.inner.write().unreadable);
            cached.objects = now
                .into_iter()
                .map(|entry| (entry.key.clone(), entry))
                .collect();
            cached.reloads += 1;
            cached.indexes.clear();
            // Every cursor is behind the new floor, so each takes a new snapshot.
            cached.history.clear();
            cached.history_bytes = 0;
            cached.floor = revision;
            cached.trimmed = Trimmed::after(revision);
            cached.last = revision;
            drop(cached);
            cache.changed.send_replace(revision);
        }
        self.floor.store(revision, Ordering::Relaxed);
        self.recount();
        self.revision.send_replace(revision);
        Ok(())
    }
}
