//! Reads and writes of a resource whose objects may be stored in another version.
//!
//! Patches, admission and validation see the requested version. Field selectors see the stored one.

use std::sync::Arc;

use bytes::Bytes;
use pintle_kube_types::{Object, Status};

use crate::registry::Resource;
use crate::storage::convert::{Conversion, Converter};
use crate::storage::persist::{Current, Effects, Storage};
use crate::storage::stored::Stored;

impl Resource {
    /// Serves the objects of `storage`, converted.
    #[must_use]
    pub fn stored_as(mut self, storage: &Self, conversion: impl Conversion + 'static) -> Self {
        self.prefix.clone_from(&storage.prefix);
        self.ttl = storage.ttl;
        self.converter = Some(Arc::new(Converter {
            conversion: Box::new(conversion),
            stored: storage.api_version(),
            served: self.api_version(),
        }));
        self
    }

    /// A stored object in this resource's version.
    pub(crate) async fn served(&self, mut current: Current) -> Result<Current, Status> {
        if let Some(converter) = &self.converter {
            current.value = converter.to_served(&current.value).await?;
        }
        Ok(current)
    }

    /// [`Storage::insert`] for an object in this resource's version.
    pub(crate) async fn insert(
        &self,
        storage: &Storage,
        key: &Bytes,
        object: &Object,
        effects: Effects,
        dry_run: bool,
    ) -> Result<Option<Stored>, Status> {
        let converted = self.converted(object).await?;
        let stored = converted.as_ref().unwrap_or(object);
        let written = storage
            .insert(self.ttl, key, stored, effects, dry_run)
            .await?;
        Ok(written.map(|written| self.response(object, written)))
    }

    /// [`Storage::replace`] for an object in this resource's version.
    pub(crate) async fn replace(
        &self,
        storage: &Storage,
        current: &Current,
        object: &Object,
        effects: Effects,
        dry_run: bool,
    ) -> Result<Option<Stored>, Status> {
        let converted = self.converted(object).await?;
        let stored = converted.as_ref().unwrap_or(object);
        let written = storage
            .replace(self.ttl, current, stored, effects, dry_run)
            .await?;
        Ok(written.map(|written| self.response(object, written)))
    }

    async fn converted(&self, object: &Object) -> Result<Option<Object>, Status> {
        match &self.converter {
            Some(converter) => converter.to_stored(object).await.map(Some),
            None => Ok(None),
        }
    }

    fn response(&self, object: &Object, written: Stored) -> Stored {
        match self.converter {
            Some(_) => Stored::of(object, written.revision()),
            None => written,
        }
    }
}
