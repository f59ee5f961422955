//! Custom resources between the store and a version.
//!
//! An object is pruned and defaulted by the schema of the version that it is in, converted, and pruned by the
//! schema of the other version.

use std::sync::{Arc, Weak};

use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use pintle_store::Compare;

use super::Definitions;
use super::definition::Definition;
use crate::storage::convert::{Conversion, Evolution};
use crate::storage::persist::{Effects, plain_failure};
use crate::storage::value::Encoded;

#[derive(Debug)]
pub(super) struct Versions {
    pub(super) definitions: Weak<Definitions>,
    pub(super) definition: Arc<Definition>,
    /// Overrides the storage version.
    pub(super) pinned: Option<String>,
}

impl Definition {
    async fn convert(&self, objects: &mut [Object], api_version: &str) -> Result<(), Status> {
        let invalid = |direction: &str, version: &str| {
            plain_failure(&format!(
                "request to convert CR {direction} an invalid group/version: {version}"
            ))
        };
        let mut others = Vec::new();
        for object in objects {
            let is_other = object.api_version() != api_version;
            match self.version(object.api_version()) {
                Some(own) => drop(own.conform(object)),
                None if is_other => return Err(invalid("from", object.api_version())),
                None => {}
            }
            others.extend(is_other.then_some(object));
        }
        if others.is_empty() {
            return Ok(());
        }
        let target = self
            .version(api_version)
            .ok_or_else(|| invalid("to", api_version))?;
        if let Some(webhook) = &self.webhook {
            webhook.convert(&mut others, api_version).await?;
        }
        for object in others {
            object.set_gvk(&target.schema.gvk);
            target.prune(object);
        }
        Ok(())
    }
}

#[async_trait]
impl Conversion for Versions {
    async fn convert(&self, objects: &mut [Object], api_version: &str) -> Result<(), Status> {
        self.definition.convert(objects, api_version).await
    }

    fn evolution(&self) -> Option<&dyn Evolution> {
        Some(self)
    }
}

#[async_trait]
impl Evolution for Versions {
    fn is_current(&self, value: &Encoded, revision: u64, api_version: &str) -> bool {
        self.definition.has_conformed(revision)
            && value.is_of(api_version, &self.definition.names.kind)
    }

    fn is_outdated(&self, value: &Encoded, revision: u64) -> bool {
        let definition = &self.definition;
        let storage = self.pinned.as_ref().unwrap_or(&definition.storage_version);
        if !value.is_of(storage, &definition.names.kind) {
            return true;
        }
        let version = definition
            .version(storage)
            .filter(|_| !definition.has_conformed(revision));
        version.is_some_and(|version| value.object().is_ok_and(|mut it| version.conform(&mut it)))
    }

    /// Uses the CRD's latest revision, which may be newer than the request's descriptor.
    async fn store(
        &self,
        object: &mut Object,
        is_new: bool,
        effects: &mut Effects,
    ) -> Result<(), Status> {
        let definitions = self
            .definitions
            .upgrade()
            .ok_or_else(Status::no_such_resource)?;
        let latest = definitions.latest(&self.definition.name)?;
        let definition = &latest.definition;
        if definition.uid != self.definition.uid && self.definition.uid != super::fallback::UID {
            return Err(Status::no_such_resource());
        }
        if is_new && definition.is_terminating() {
            return Err(Status::forbidden(
                &definition.gvr("").group_resource(),
                object.name().unwrap_or_default(),
                "create not allowed while custom resource definition is terminating",
            ));
        }
        let unchanged =
            Compare::mod_revision(latest.entry.store_key().clone(), latest.entry.revision());
        effects.compares.push(unchanged);
        let storage = self.pinned.as_ref().unwrap_or(&definition.storage_version);
        let is_converted = object.api_version() != storage;
        definition
            .convert(std::slice::from_mut(object), storage)
            .await?;
        if let Some(version) = definition.version(storage).filter(|_| is_converted) {
            version.structural().apply_defaults(object);
        }
        Ok(())
    }

    fn moved_schema(&self, api_version: &str) -> Option<&KindSchema> {
        // A pinned write changes only metadata, which no conversion moves.
        self.definition
            .webhook
            .as_ref()
            .filter(|_| self.pinned.is_none())?;
        Some(&self.definition.version(api_version)?.schema)
    }
}
