//! Keeps the data of large ConfigMaps and Secrets out of memory.
//!
//! A cold entry holds an outline: the object with `0` for each value of `data` and `binaryData`, which is enough for
//! selectors, tables and metadata. [`Entry::load`] reads that same version from the store. It fails with 410 once the
//! version has been replaced, compacted and removed, which a response delays with a [`Hold`].
//! With an external etcd nothing is cold, because its mirror is in memory.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use pintle_client::transport::OUTLINE_END;
use pintle_kube_types::Status;
use pintle_store::{Hold, KeyValue, Store, StoreError};
use tokio::sync::{Semaphore, oneshot};

use super::{Entry, Hub, Resident};
use crate::storage::encryption::{Keyring, SECRETS};
use crate::storage::persist::store_failed;
use crate::storage::scan::Scanner;
use crate::storage::value::Encoded;
use crate::storage::watch::too_old;

/// The resources whose objects may be cold, in the order of keys.
pub(super) const PREFIXES: [&str; 2] = ["/registry/configmaps/", SECRETS];
/// An object is cold if that saves this much.
const MIN_BYTES: usize = 16 << 10;
/// The newest whole objects are kept up to this size, so that the watchers of one change share them.
const RECENT_BYTES: usize = 8 << 20;
/// Most threads that read at a time, and so the most that a stalled disk can hold.
const READERS: usize = 4;

/// Where the data of cold entries comes from.
#[derive(Debug)]
pub(super) struct Bodies {
    store: Store,
    keyring: Keyring,
    readers: Arc<Semaphore>,
    reads: AtomicU64,
    recent: Mutex<Recent>,
}

#[derive(Debug, Default)]
struct Recent {
    entries: VecDeque<Arc<Entry>>,
    bytes: usize,
}

/// The part of an entry that stands for its data.
#[derive(Debug)]
pub(super) struct Cold {
    bodies: Arc<Bodies>,
    /// A revision at which this version was the key's newest.
    current_at: u64,
    /// The length of the whole value.
    pub(super) len: usize,
    whole: Mutex<Weak<Entry>>,
    message_len: OnceLock<usize>,
}

impl Cold {
    fn new(bodies: Arc<Bodies>, current_at: u64, len: usize) -> Self {
        Self {
            bodies,
            current_at,
            len,
            whole: Mutex::default(),
            message_len: OnceLock::new(),
        }
    }

    /// The same version, for an entry with another resourceVersion.
    pub(super) fn duplicate(&self) -> Self {
        Self::new(self.bodies.clone(), self.current_at, self.len)
    }

    fn recall(&self) -> Option<Arc<Entry>> {
        self.whole.lock().upgrade()
    }

    /// Shares the whole form of `entry` with the next readers.
    fn keep(&self, entry: &Entry, value: Encoded) -> Arc<Entry> {
        let whole = Entry::new(entry.key.clone(), entry.prefix, value, entry.revision);
        let whole = Arc::new(whole);
        *self.whole.lock() = Arc::downgrade(&whole);
        let mut recent = self.bodies.recent.lock();
        recent.bytes += whole.value.len();
        recent.entries.push_back(whole.clone());
        while recent.bytes > RECENT_BYTES
            && let Some(oldest) = recent.entries.pop_front()
        {
            recent.bytes -= oldest.value.len();
        }
        whole
    }

    /// Blocks on the disk.
    fn read(&self, key: &[u8]) -> Result<Encoded, Status> {
        let bodies = &self.bodies;
        bodies.reads.fetch_add(1, Ordering::Relaxed);
        let found = bodies.store.get_retained(key, self.current_at);
        let gone = || too_old(self.current_at, bodies.store.compacted_revision());
        let mut record = found.map_err(store_failed)?.ok_or_else(gone)?;
        let decrypted = bodies.keyring.decrypt(&mut record);
        decrypted.map_err(Status::internal_error)?;
        if record.value.len() != self.len {
            let message = "the store has another version of the object than the watch cache";
            return Err(Status::internal_error(message));
        }
        Encoded::from_stored(record.value).map_err(Status::internal_error)
    }
}

impl Bodies {
    pub(super) fn new(store: &Store, keyring: &Keyring) -> Arc<Self> {
        Arc::new(Self {
            store: store.clone(),
            keyring: keyring.clone(),
            readers: Arc::new(Semaphore::new(READERS)),
            reads: AtomicU64::new(0),
            recent: Mutex::default(),
        })
    }

    /// Makes a large entry cold, and returns the value that it had.
    fn evict(self: &Arc<Self>, entry: &mut Entry, current_at: u64) -> Option<Encoded> {
        if entry.value.len() < MIN_BYTES || !has_data(&entry.key) {
            return None;
        }
        let value = entry.resident().into_owned();
        entry.value = Resident::Plain(outline(&value)?);
        entry.cold = Some(Box::new(Cold::new(self.clone(), current_at, value.len())));
        Some(value)
    }

    /// Makes the entry of a new revision cold, if it is large.
    pub(super) fn admit(self: &Arc<Self>, entry: &mut Entry) {
        if let Some(value) = self.evict(entry, entry.revision)
            && let Some(cold) = &entry.cold
        {
            cold.keep(entry, value);
        }
    }
}

fn has_data(key: &[u8]) -> bool {
    PREFIXES.iter().any(|it| key.starts_with(it.as_bytes()))
}

/// `None` if it would not save enough.
fn outline(value: &Encoded) -> Option<Encoded> {
    let stored = value.stored();
    let (mut out, mut copied) = (Vec::new(), 0);
    Scanner::new(value.as_json()).members(|json, name| {
        if !matches!(name, b"data" | b"binaryData") || json.peek()? != b'{' {
            return json.skip().map(drop);
        }
        json.members(|json, _| {
            let text = json.skip()?;
            let start = text.as_ptr().addr().checked_sub(stored.as_ptr().addr())?;
            out.extend_from_slice(stored.get(copied..start)?);
            out.push(b'0');
            copied = start + text.len();
            Some(())
        })
    })?;
    out.extend_from_slice(stored.get(copied..)?.strip_suffix(b"}")?);
    out.extend_from_slice(OUTLINE_END);
    if out.len() + MIN_BYTES > stored.len() {
        return None;
    }
    Encoded::from_stored(out.into_boxed_slice().into()).ok()
}

impl Entry {
    /// Whether its data is only in the store.
    pub fn is_cold(&self) -> bool {
        self.cold.is_some()
    }

    /// If it is cold, keeps the data of all objects at `revision` and later readable.
    pub(crate) fn hold(&self, revision: u64) -> Option<Hold> {
        Some(self.cold.as_ref()?.bodies.store.hold(revision))
    }

    /// The same revision with its data.
    pub async fn load(self: &Arc<Self>) -> Result<Arc<Self>, Status> {
        let Some(cold) = &self.cold else {
            return Ok(self.clone());
        };
        if let Some(whole) = cold.recall() {
            return Ok(whole);
        }
        let (mut sender, receiver) = oneshot::channel();
        let (entry, readers) = (self.clone(), cold.bodies.readers.clone());
        // A response is not polled while its client does not read, so it must not be the one that queues for a permit.
        tokio::spawn(async move {
            let permit = tokio::select! {
                permit = readers.acquire_owned() => permit,
                () = sender.closed() => return,
            };
            tokio::task::spawn_blocking(move || {
                let read = entry.load_blocking();
                drop(permit);
                drop(sender.send(read));
            });
        });
        let aborted = |_| Status::internal_error("failed to read the object from the store");
        receiver.await.map_err(aborted)?
    }

    fn load_blocking(self: Arc<Self>) -> Result<Arc<Self>, Status> {
        match &self.cold {
            None => Ok(self),
            Some(cold) => match cold.recall() {
                Some(whole) => Ok(whole),
                None => Ok(cold.keep(&self, cold.read(&self.key)?)),
            },
        }
    }

    /// The length of the object's protobuf message, which `measure` finds from the whole entry.
    pub(crate) async fn message_len(
        self: &Arc<Self>,
        measure: impl FnOnce(&Self) -> Result<usize, Status>,
    ) -> Result<usize, Status> {
        let Some(cold) = &self.cold else {
            return measure(self);
        };
        if let Some(known) = cold.message_len.get() {
            return Ok(*known);
        }
        let length = measure(&*self.load().await?)?;
        Ok(*cold.message_len.get_or_init(|| length))
    }
}

impl Hub {
    /// Whether objects below this key may be cold. A range of them is read without values, and then [filled](Self::fill).
    pub(crate) fn may_be_cold(&self, key: &[u8]) -> bool {
        self.bodies.is_some() && has_data(key)
    }

    /// Reads the value of a record that [may be cold](Self::may_be_cold).
    pub(crate) async fn fill(&self, record: &mut KeyValue, at: u64) -> Result<(), StoreError> {
        if let Some(bodies) = self.bodies.as_ref().filter(|_| has_data(&record.key))
            && let Some(whole) = bodies.store.get_at(&record.key, at)?
        {
            record.value = whole.value;
            if record.value.len() >= MIN_BYTES {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Makes a large entry cold. Its value must be the one that the store had at the revision `current_at`.
    pub(crate) fn without_data(&self, mut entry: Entry, current_at: u64) -> Entry {
        if let Some(bodies) = &self.bodies {
            bodies.evict(&mut entry, current_at);
        }
        entry
    }

    /// How often data was read from the store, and how many such reads are in flight; `None` with an external etcd.
    pub(crate) fn cold_reads(&self) -> Option<(u64, u64)> {
        let bodies = self.bodies.as_ref()?;
        let in_flight = READERS - bodies.readers.available_permits();
        Some((bodies.reads.load(Ordering::Relaxed), in_flight as u64))
    }
}

#[cfg(test)]
mod tests;
