//! Stored objects that cannot be decrypted or decoded (KEP-3926).
//!
//! A client's list fails rather than omit one, or the client would take the object for deleted. The server's own components
//! go on without it, so that one object does not stop them all; a get, with which they confirm a deletion, fails too.

use pintle_kube_types::status::Status;

use super::Core;
use super::read::filter;
use crate::access::Access;
use crate::registry::Attributes;
use crate::request::options::{
    DeleteOptions, ListOptions, UNSAFE_DELETION, refuse_unsafe_deletion,
};
use crate::storage::persist::store_failed;

/// The words are Kubernetes'.
pub(super) const ONLY_CORRUPT: &str =
    "is exclusively used to delete corrupt object(s), try again by removing this option";
const VERB: &str = "unsafe-delete-ignore-read-errors";
/// The most objects that an error names.
const NAMED: usize = 20;

impl Core {
    /// Fails if an authorized list or watch may cover such an object.
    pub(crate) fn require_readable(
        &self,
        attributes: &Attributes,
        options: &ListOptions,
    ) -> Result<(), Status> {
        if attributes.action()?.is_some() {
            return Ok(());
        }
        let keys = self
            .hub()
            .resource(&attributes.resource.prefix)
            .unreadable();
        if keys.is_empty() {
            return Ok(());
        }
        let filter = filter(attributes, options)?;
        let names = keys.iter().filter_map(|key| {
            let rest = key.strip_prefix(filter.scope.as_bytes())?;
            let name = String::from_utf8_lossy(&key[filter.prefix..]);
            (!filter.exact || rest.is_empty()).then_some(name)
        });
        let names = names.take(NAMED).collect::<Vec<_>>().join(", ");
        if names.is_empty() {
            return Ok(());
        }
        Err(Status::internal_error(format!(
            "failed to read the stored {} {names}; a get shows the cause, and the option {UNSAFE_DELETION} deletes such an object",
            attributes.resource.group_resource()
        )))
    }

    /// Removes such an object, without admission, finalizers or the release of its addresses.
    pub(crate) async fn delete_unreadable(
        &self,
        attributes: &Attributes,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        if self.authorize(attributes).await?.is_some() {
            return Err(Status::method_not_allowed());
        }
        let access = Access {
            verb: VERB,
            ..attributes.access()
        };
        self.authorizers.check(&access).await?;
        if options.grace_period_seconds.is_some()
            || options.propagation_policy.is_some()
            || options.orphan_dependents.is_some()
            || options.precondition_uid.is_some()
            || options.precondition_resource_version.is_some()
        {
            return Err(refuse_unsafe_deletion(
                "cannot be set together with another option than dryRun",
            ));
        }
        self.store().linearizable().await.map_err(store_failed)?;
        let (name, resource) = (attributes.name()?, attributes.resource.group_resource());
        let key = attributes.key(name);
        let Some(stored) = self.store().get(&key).map_err(store_failed)? else {
            return Err(Status::not_found(&resource, name));
        };
        let revision = stored.mod_revision;
        if self.storage.decode(stored).is_ok() {
            return Err(refuse_unsafe_deletion(ONLY_CORRUPT));
        }
        if options.dry_run || self.storage.remove_key(&key, revision).await? {
            return Ok(());
        }
        Err(Status::modified(&resource, name))
    }
}
