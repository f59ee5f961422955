//! Conversion between the version in which objects are stored and a version in which they are served.

use std::sync::Arc;

use async_trait::async_trait;
use pintle_kube_types::{Object, Status};

use crate::storage::hub::Entry;
use crate::storage::key;
use crate::storage::value::Encoded;

/// Converts objects between the versions of a kind.
#[async_trait]
pub trait Conversion: std::fmt::Debug + Send + Sync {
    /// Converts each object from its own `apiVersion` to `api_version`.
    async fn convert(&self, objects: &mut [Object], api_version: &str) -> Result<(), Status>;
}

/// The conversion of one served version.
#[derive(Debug)]
pub(crate) struct Converter {
    pub(crate) conversion: Box<dyn Conversion>,
    pub(crate) stored: String,
    pub(crate) served: String,
}

impl Converter {
    /// An object in the storage version.
    pub(crate) async fn to_stored(&self, object: &Object) -> Result<Object, Status> {
        let mut objects = [object.clone()];
        self.conversion.convert(&mut objects, &self.stored).await?;
        let [object] = objects;
        Ok(object)
    }

    /// A stored value in the served version.
    pub(crate) async fn to_served(&self, value: &Encoded) -> Result<Encoded, Status> {
        let mut objects = [value.object().map_err(Status::internal_error)?];
        self.conversion.convert(&mut objects, &self.served).await?;
        Ok(Encoded::encode(&objects[0]))
    }

    /// Replaces entries with their served version.
    pub(crate) async fn serve(&self, entries: &mut [Arc<Entry>]) -> Result<(), Status> {
        /// Bounds the memory of decoded objects.
        const BATCH: usize = 500;
        for batch in entries.chunks_mut(BATCH) {
            let mut objects = Vec::new();
            for entry in &*batch {
                objects.push(entry.object_with_version()?);
            }
            self.conversion.convert(&mut objects, &self.served).await?;
            for (entry, object) in batch.iter_mut().zip(&objects) {
                let key = entry.store_key().clone();
                let prefix = key::resource_of(&key).map_or(0, str::len);
                *entry = Arc::new(Entry::new(
                    key,
                    prefix,
                    Encoded::encode(object),
                    entry.revision(),
                ));
            }
        }
        Ok(())
    }
}
