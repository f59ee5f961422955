//! Keeps the records and the decoded form of the small objects that most requests consult, such as Namespaces.
//!
//! A lookup starts from a record that was just read from the store and compares its bytes, so it is never stale.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use pintle_datastore::Datastore;
use pintle_kube_types::{Object, Status};
use pintle_store::{KeyValue, StoreError};

use super::value::Encoded;

const SLOTS: usize = 64;
const MAX_BYTES: usize = 4096;
const RECORDS: usize = 16;

/// The records that were read since the store reached its current revision. The admission plugins of one request, and
/// the requests of one commit, mostly read the same few.
#[derive(Debug, Default)]
pub(super) struct Records(Mutex<AtRevision>);

#[derive(Debug, Default)]
struct AtRevision {
    revision: u64,
    records: Vec<(Box<[u8]>, Option<KeyValue>)>,
}

impl Records {
    /// As [`Datastore::get`].
    pub(super) fn get(
        &self,
        store: &Datastore,
        key: &[u8],
    ) -> Result<Option<KeyValue>, StoreError> {
        let revision = store.revision();
        {
            let mut known = self.0.lock();
            if std::mem::replace(&mut known.revision, revision) != revision {
                known.records.clear();
            }
            if let Some((_, record)) = known.records.iter().find(|(it, _)| **it == *key) {
                return Ok(record.clone());
            }
        }
        let record = store.get(key)?;
        let mut known = self.0.lock();
        if known.revision == revision
            && known.records.len() < RECORDS
            && record.as_ref().is_none_or(|it| it.value.len() <= MAX_BYTES)
        {
            known.records.push((key.into(), record.clone()));
        }
        Ok(record)
    }
}

#[derive(Debug)]
struct Slot {
    revision: u64,
    value: Box<[u8]>,
    object: Arc<Object>,
}

/// The most recently decoded records.
#[derive(Debug, Default)]
pub(super) struct Decoded(Mutex<VecDeque<Slot>>);

impl Decoded {
    /// The object of an unencrypted record, without a resourceVersion.
    pub(super) fn get(&self, record: &KeyValue) -> Result<Arc<Object>, Status> {
        let is_same =
            |slot: &&Slot| slot.revision == record.mod_revision && *slot.value == *record.value;
        if let Some(slot) = self.0.lock().iter().find(is_same) {
            return Ok(slot.object.clone());
        }
        let object = Encoded::from_stored(record.value.clone()).and_then(|it| it.object());
        let object = Arc::new(object.map_err(Status::internal_error)?);
        if record.value.len() <= MAX_BYTES {
            let mut slots = self.0.lock();
            slots.truncate(SLOTS - 1);
            slots.push_front(Slot {
                revision: record.mod_revision,
                value: record.value[..].into(),
                object: object.clone(),
            });
        }
        Ok(object)
    }
}
