//! Admission: a chain of plugins that may change an object or refuse a request.
//!
//! The mutating phase runs after defaults and before prepare; the validating phase runs after validation.
//! If a webhook or policy changes the object, the mutating phase has a second pass. Both phases run again when a
//! write is retried after a conflict.

use std::sync::OnceLock;

use pintle_kube_types::{GroupVersionKind, Object, Status};
use pintle_macros::async_trait;

use crate::registry::{Attributes, Context};
use crate::request::options::{DeleteOptions, WriteOptions};
use crate::storage::persist::Effects;

pub mod configurations;
pub mod matching;
mod ownership;
mod reinvocation;
pub mod request;

pub(crate) use ownership::Ownership;
pub use reinvocation::Reinvocation;

/// The operation being admitted. A patch is an update, or a create if it creates the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A new object, or the body of a create on a subresource or a virtual kind.
    Create,
    /// A change of an object.
    Update,
    /// A deletion; it has no object but the old one.
    Delete,
    /// A stream or proxy; the object is its options, such as a `PodExecOptions`.
    Connect,
}

impl Operation {
    /// The name in rules and in an `AdmissionRequest`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// An operation with its options.
#[derive(Debug, Clone, Copy)]
pub enum Options<'a> {
    /// Of a create.
    Create(&'a WriteOptions),
    /// Of an update.
    Update(&'a WriteOptions),
    /// Of a delete.
    Delete(&'a DeleteOptions),
    /// A connect has none.
    Connect,
}

/// A request under admission, and what the plugins add to it.
pub struct Review<'a> {
    /// The server's registry, storage and authorizers.
    pub context: &'a dyn Context,
    /// The user and the target.
    pub attributes: &'a Attributes,
    /// The operation.
    pub operation: Operation,
    /// Its options.
    pub options: Options<'a>,
    /// The stored object, for an update or delete; for `scale`, its Scale.
    pub old: Option<&'a Object>,
    /// Whether nothing will be written.
    pub dry_run: bool,
    /// How often this write has already lost a race with another one.
    pub attempt: usize,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Joins the transaction of a stored object; a failed condition repeats admission.
    pub effects: Effects,
    /// Which webhooks and policies run again in the second pass of the mutating phase.
    pub reinvocation: Reinvocation,
    /// The `managedFields` that the pipeline detached from the object.
    pub(crate) ownership: Ownership<'a>,
    namespace_object: OnceLock<Object>,
    /// Held until the transaction ends, to serialize writes whose conditions would conflict.
    pub lock: Option<tokio::sync::OwnedMutexGuard<()>>,
}

impl<'a> Review<'a> {
    pub(crate) fn new(
        context: &'a dyn Context,
        attributes: &'a Attributes,
        options: Options<'a>,
        old: Option<&'a Object>,
    ) -> Self {
        let (operation, dry_run) = match options {
            Options::Create(options) => (Operation::Create, options.dry_run),
            Options::Update(options) => (Operation::Update, options.dry_run),
            Options::Delete(options) => (Operation::Delete, options.dry_run),
            Options::Connect => (Operation::Connect, false),
        };
        Self {
            context,
            attributes,
            operation,
            options,
            old,
            dry_run,
            attempt: 0,
            warnings: Vec::new(),
            effects: Effects::default(),
            reinvocation: Reinvocation::default(),
            ownership: Ownership::default(),
            namespace_object: OnceLock::new(),
            lock: None,
        }
    }

    /// The kind of the object: the resource's, or that of the subresource's body.
    pub fn kind(&self) -> GroupVersionKind {
        matching::kind(
            &self.attributes.resource,
            self.attributes.subresource.as_deref(),
        )
    }

    /// The name in the request, else in the object; empty while it is still to be generated.
    pub fn name<'b>(&'b self, object: Option<&'b Object>) -> &'b str {
        let name = self.attributes.name.as_deref();
        name.or(object.and_then(Object::name)).unwrap_or_default()
    }

    /// The request's namespace. A request for an existing Namespace is inside it.
    pub fn namespace(&self) -> Option<&'a str> {
        self.attributes.access().namespace
    }

    /// Adds an annotation to the request's audit event. The first value of a key stays.
    pub fn annotate(&self, key: &str, value: &str) {
        crate::audit::annotate(key, value);
    }

    /// Hands the warnings so far to the HTTP response, which has them even if the request fails.
    fn report(&mut self, result: Result<(), Status>) -> Result<(), Status> {
        crate::request::warnings::add(std::mem::take(&mut self.warnings));
        result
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

    /// The mutating phase of a delete, which has no object to change.
    async fn mutate_delete(&self, _review: &mut Review<'_>) -> Result<(), Status> {
        Ok(())
    }

    /// The validating phase; a delete has no object.
    async fn validate(
        &self,
        _review: &mut Review<'_>,
        _object: Option<&Object>,
    ) -> Result<(), Status> {
        Ok(())
    }
}

/// The plugins, in order.
pub struct Admission(pub Vec<Box<dyn Plugin>>);

impl Admission {
    pub(crate) async fn mutate(
        &self,
        review: &mut Review<'_>,
        object: &mut Object,
    ) -> Result<(), Status> {
        for plugin in &self.0 {
            if plugin.handles(review) {
                let result = plugin.mutate(review, object).await;
                review.report(result)?;
            }
        }
        if !review.reinvocation.needed {
            return Ok(());
        }
        review.reinvocation.second_pass = true;
        for plugin in &self.0 {
            if plugin.handles(review) {
                let before = review.reinvocation.is_watching().then(|| object.clone());
                let result = plugin.mutate(review, object).await;
                review.report(result)?;
                if before.is_some_and(|before| before != *object) {
                    review.reinvocation.changed();
                }
            }
        }
        Ok(())
    }

    /// Both phases of a delete.
    pub(crate) async fn delete(&self, review: &mut Review<'_>) -> Result<(), Status> {
        for plugin in &self.0 {
            if plugin.handles(review) {
                let result = plugin.mutate_delete(review).await;
                review.report(result)?;
            }
        }
        self.validate(review, None).await
    }

    pub(crate) async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        for plugin in &self.0 {
            if plugin.handles(review) {
                let result = plugin.validate(review, object).await;
                review.report(result)?;
            }
        }
        Ok(())
    }
}

/// The name an object will be refused under: its own, or what it will be generated from.
pub fn display_name(object: &Object) -> &str {
    object
        .name()
        .filter(|name| !name.is_empty())
        .or(object.generate_name())
        .unwrap_or_default()
}
