//! Reads and writes of a resource whose objects may be stored in another version.
//!
//! Patches, admission and validation see the requested version. Field selectors of built-in kinds see the stored one.

use std::sync::Arc;

use bytes::Bytes;
use pintle_kube_types::patch::apply::ManagedFields;
use pintle_kube_types::{Object, Status};

use crate::registry::{Registry, Resource};
use crate::storage::convert::{Conversion, Converter, Evolution};
use crate::storage::persist::{Current, Effects, Put, Storage};
use crate::storage::stored::Stored;
use crate::storage::value::Draft;

impl Resource {
    /// Serves the objects of `storage`, converted.
    #[must_use]
    pub fn stored_as(mut self, storage: &Self, conversion: impl Conversion + 'static) -> Self {
        self.prefix.clone_from(&storage.prefix);
        self.ttl = storage.ttl;
        self.stored_in(storage.api_version(), conversion)
    }

    /// Converts the objects from and to the `apiVersion` in which they are stored, which need not be served.
    #[must_use]
    pub fn stored_in(mut self, stored: String, conversion: impl Conversion + 'static) -> Self {
        self.converter = Some(Arc::new(Converter {
            conversion: Box::new(conversion),
            stored,
            served: self.api_version(),
        }));
        self
    }

    /// Whether the objects are those of another served version of the same group.
    pub(crate) fn is_other_version(&self, registry: &Registry) -> bool {
        let converter = self.converter.as_ref();
        let stored = converter.and_then(|converter| converter.stored.split_once('/'));
        stored.is_some_and(|(group, version)| {
            group == self.group
                && version != self.version
                && registry.lookup(group, version, &self.plural).is_some()
        })
    }

    /// A stored object in this resource's version.
    pub(crate) async fn served(&self, mut current: Current) -> Result<Current, Status> {
        if let Some(converter) = &self.converter {
            current.value = converter
                .to_served(&current.value, current.revision)
                .await?;
        }
        Ok(current)
    }

    /// The conversion between the versions of a custom resource.
    pub fn evolution(&self) -> Option<&dyn Evolution> {
        self.converter.as_ref()?.conversion.evolution()
    }

    /// Whether a write calls a conversion webhook.
    pub(crate) fn converts_by_webhook(&self) -> bool {
        let converter = self.converter.as_ref().filter(|it| it.served != it.stored);
        converter
            .and_then(|it| self.evolution()?.moved_schema(&it.stored))
            .is_some()
    }

    /// Whether an update without changes still rewrites a stored object, which migrates it to the storage version.
    pub(crate) fn is_outdated(&self, stored: &Current) -> bool {
        self.evolution()
            .is_some_and(|it| it.is_outdated(&stored.value, stored.revision))
    }

    /// [`Storage::put`] for an object in this resource's version: a new one, or the successor of `current`.
    pub(crate) async fn put(
        &self,
        storage: &Storage,
        (key, current): (&Bytes, Option<&Current>),
        (mut object, fields): (Object, ManagedFields),
        mut effects: Effects,
        dry_run: bool,
    ) -> Result<Option<Stored>, Status> {
        let put = {
            let managed = self.detached(&mut object, fields);
            let converted = self
                .converted(&object, current.is_none(), &mut effects)
                .await?;
            let draft = Draft {
                managed_fields: managed.as_deref(),
                ..converted.as_ref().unwrap_or(&object).into()
            };
            Put::new(key, draft, current)?
        };
        // Only the response of a conversion needs the object.
        if self.converter.is_none() {
            object.0.clear();
        }
        let written = storage.put(self.ttl, put, effects, dry_run).await?;
        self.response(&object, written).await
    }

    /// The text of the entries. A conversion to another version gets them in the object instead.
    fn detached(&self, object: &mut Object, fields: ManagedFields) -> Option<String> {
        if self
            .converter
            .as_ref()
            .is_none_or(|it| it.served == it.stored)
        {
            return fields.to_json();
        }
        fields.put(object);
        None
    }

    async fn converted(
        &self,
        object: &Object,
        is_new: bool,
        effects: &mut Effects,
    ) -> Result<Option<Object>, Status> {
        match &self.converter {
            Some(converter) => converter.to_stored(object, is_new, effects).await.map(Some),
            None => Ok(None),
        }
    }

    async fn response(
        &self,
        object: &Object,
        written: Option<Stored>,
    ) -> Result<Option<Stored>, Status> {
        let (Some(converter), Some(stored)) = (&self.converter, &written) else {
            return Ok(written);
        };
        let revision = stored.revision();
        Ok(Some(match self.evolution() {
            // The storage version may have pruned or defaulted fields.
            Some(_) => Stored::new(
                converter.to_served(stored.value(), revision).await?,
                revision,
            ),
            None => Stored::of(object, revision),
        }))
    }
}
