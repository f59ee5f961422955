//! Admission: a chain of plugins that may change an object or refuse a request.
//!
//! The mutating phase runs after defaults and before prepare; the validating phase runs after validation.
//! Both run again when a write is retried after a conflict.

use async_trait::async_trait;
use pintle_kube_types::{Object, Status};

use crate::registry::Attributes;
use crate::storage::persist::Effects;

pub(crate) mod certificate;
pub(crate) mod escalation;
pub(crate) mod ingress_class;
pub(crate) mod limit_ranger;
pub(crate) mod namespace;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod pod_security;
pub(crate) mod priority;
pub(crate) mod resource_quota;
pub(crate) mod runtime_class;
pub(crate) mod service_account;
pub(crate) mod service_addresses;

/// The operation being admitted. A patch is an update, or a create if it creates the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A new object, or the body of a create on a subresource or a virtual kind.
    Create,
    /// A change of an object.
    Update,
    /// A deletion; it has only the validating phase.
    Delete,
    /// A stream or proxy; it has only the validating phase.
    Connect,
}

/// A request under admission, and what the plugins add to it.
#[derive(Debug)]
pub struct Review<'a> {
    /// The user and the target.
    pub attributes: &'a Attributes,
    /// The operation.
    pub operation: Operation,
    /// The stored object, for an update or delete.
    pub old: Option<&'a Object>,
    /// Whether nothing will be written.
    pub dry_run: bool,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Joins the transaction of a stored object; a failed condition repeats admission.
    pub effects: Effects,
    /// Held until the transaction ends, to serialize writes whose conditions would conflict.
    lock: Option<tokio::sync::OwnedMutexGuard<()>>,
}

impl<'a> Review<'a> {
    pub(crate) fn new(
        attributes: &'a Attributes,
        operation: Operation,
        old: Option<&'a Object>,
        dry_run: bool,
    ) -> Self {
        Self {
            attributes,
            operation,
            old,
            dry_run,
            warnings: Vec::new(),
            effects: Effects::default(),
            lock: None,
        }
    }

    /// The 403 that refuses `object`.
    pub fn refuse(&self, object: &Object, why: &str) -> Status {
        let resource = self.attributes.resource.group_resource();
        Status::forbidden(&resource, display_name(object), why)
    }

    /// Whether the request creates an object of this resource.
    pub fn creates(&self, group: &str, plural: &str) -> bool {
        self.operation == Operation::Create && self.attributes.target() == (group, plural, None)
    }
}

/// One admission plugin.
#[async_trait]
pub trait Plugin: Send + Sync {
    /// Whether the plugin is called for this request.
    fn handles(&self, review: &Review<'_>) -> bool;

    /// The mutating phase.
    async fn mutate(&self, _review: &mut Review<'_>, _object: &mut Object) -> Result<(), Status> {
        Ok(())
    }

    /// The validating phase; a delete or connect has no object.
    async fn validate(
        &self,
        _review: &mut Review<'_>,
        _object: Option<&Object>,
    ) -> Result<(), Status> {
        Ok(())
    }
}

/// The plugins, in order.
pub(crate) struct Admission(pub(crate) Vec<Box<dyn Plugin>>);

impl Admission {
    pub(crate) async fn mutate(
        &self,
        review: &mut Review<'_>,
        object: &mut Object,
    ) -> Result<(), Status> {
        for plugin in &self.0 {
            if plugin.handles(review) {
                plugin.mutate(review, object).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        for plugin in &self.0 {
            if plugin.handles(review) {
                plugin.validate(review, object).await?;
            }
        }
        Ok(())
    }
}

/// The name an object will be refused under: its own, or what it will be generated from.
fn display_name(object: &Object) -> &str {
    object
        .name()
        .filter(|name| !name.is_empty())
        .or(object.generate_name())
        .unwrap_or_default()
}
