//! Conversion between the version in which objects are stored and a version in which they are served.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

use crate::storage::hub::Entry;
use crate::storage::key;
use crate::storage::persist::Effects;
use crate::storage::stored::Stored;
use crate::storage::value::Encoded;

/// Converts objects between the versions of a kind.
#[async_trait]
pub trait Conversion: std::fmt::Debug + Send + Sync {
    /// Converts each object from its own `apiVersion` to `api_version`.
    async fn convert(&self, objects: &mut [Object], api_version: &str) -> Result<(), Status>;

    /// Set for a kind whose schemas and storage version change at run time.
    fn evolution(&self) -> Option<&dyn Evolution> {
        None
    }
}

/// The storage of a kind whose objects stay in the version, and under the schema, that they were written with.
#[async_trait]
pub trait Evolution: Send + Sync {
    /// Whether a stored object is in this version and conforms to its schema. Decodes nothing, so `false` means
    /// that it is not known.
    fn is_current(&self, value: &Encoded, revision: u64, api_version: &str) -> bool;

    /// Whether writing a stored object back would change it.
    fn is_outdated(&self, value: &Encoded, revision: u64) -> bool;

    /// Brings an object into the form to store, and adds the conditions under which that form is right.
    async fn store(
        &self,
        object: &mut Object,
        is_new: bool,
        effects: &mut Effects,
    ) -> Result<(), Status>;

    /// The schema of a version, if conversion to it may move fields.
    fn moved_schema(&self, api_version: &str) -> Option<&KindSchema>;
}

/// What an entry of the watch cache was converted to, for other clients; `None` if it did not change.
#[derive(Debug, Default)]
pub(super) struct Views(Mutex<Vec<View>>);

type View = (Weak<Converter>, Option<Arc<Entry>>);

/// The conversion of one served version.
#[derive(Debug)]
pub struct Converter {
    pub(crate) conversion: Box<dyn Conversion>,
    pub(crate) stored: String,
    pub(crate) served: String,
}

impl Converter {
    /// An object in the storage version.
    pub(crate) async fn to_stored(
        &self,
        object: &Object,
        is_new: bool,
        effects: &mut Effects,
    ) -> Result<Object, Status> {
        let mut object = object.clone();
        match self.conversion.evolution() {
            Some(evolution) => evolution.store(&mut object, is_new, effects).await?,
            None => {
                self.conversion
                    .convert(std::slice::from_mut(&mut object), &self.stored)
                    .await?;
            }
        }
        Ok(object)
    }

    fn is_current(&self, value: &Encoded, revision: u64) -> bool {
        let evolution = self.conversion.evolution();
        evolution.is_some_and(|it| it.is_current(value, revision, &self.served))
    }

    /// A stored value in the served version.
    pub(crate) async fn to_served(
        &self,
        value: &Encoded,
        revision: u64,
    ) -> Result<Encoded, Status> {
        if self.is_current(value, revision) {
            return Ok(value.clone());
        }
        let mut objects = [Stored::new(value.clone(), revision).object()?];
        self.conversion.convert(&mut objects, &self.served).await?;
        Ok(Encoded::encode(&objects[0]))
    }

    /// Replaces entries with their served version.
    pub async fn serve(self: &Arc<Self>, entries: &mut [Arc<Entry>]) -> Result<(), Status> {
        /// Bound the memory of decoded objects, and the size of a request to a webhook.
        const BATCH: usize = 500;
        const BATCH_BYTES: usize = 2 << 20;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for entry in entries {
            if self.is_current(&*entry.value()?, entry.revision()) || self.recall(entry) {
                continue;
            }
            bytes += entry.stored_len();
            batch.push(entry);
            if batch.len() == BATCH || bytes >= BATCH_BYTES {
                self.convert_batch(std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
        self.convert_batch(batch).await
    }

    /// Replaces an entry with the result of an earlier conversion, if there was one.
    fn recall(self: &Arc<Self>, entry: &mut Arc<Entry>) -> bool {
        let views = entry.views().0.lock();
        let found = views
            .iter()
            .find(|(by, _)| by.as_ptr() == Arc::as_ptr(self));
        let Some(view) = found.map(|(_, view)| view.clone()) else {
            return false;
        };
        drop(views);
        if let Some(view) = view {
            *entry = view;
        }
        true
    }

    async fn convert_batch(self: &Arc<Self>, batch: Vec<&mut Arc<Entry>>) -> Result<(), Status> {
        let mut objects = Vec::with_capacity(batch.len());
        for entry in &batch {
            objects.push(entry.object_with_version()?);
        }
        self.conversion.convert(&mut objects, &self.served).await?;
        for (entry, object) in batch.into_iter().zip(&objects) {
            let value = Encoded::encode(object);
            let view = (value != *entry.value()?).then(|| {
                let key = entry.store_key().clone();
                let prefix = key::resource_of(&key).map_or(0, str::len);
                Arc::new(Entry::new(key, prefix, value, entry.revision()))
            });
            if self.conversion.evolution().is_some() {
                let mut views = entry.views().0.lock();
                views.retain(|(by, _)| by.strong_count() > 0 && by.as_ptr() != Arc::as_ptr(self));
                views.reserve_exact(1);
                views.push((Arc::downgrade(self), view.clone()));
            }
            if let Some(view) = view {
                *entry = view;
            }
        }
        Ok(())
    }
}
