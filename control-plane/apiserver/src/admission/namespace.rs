//! `NamespaceLifecycle`: objects go only into namespaces that exist and are not ending, and
//! the namespaces every cluster has stay.

use pintle_api::admission::display_name;
use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::registry::Attributes;
use pintle_api::storage::key;
use pintle_api::storage::lister::Lister;
use pintle_kube_types::Object;
use pintle_kube_types::gvk::GroupResource;
use pintle_kube_types::status::{Cause, Status};
use pintle_macros::async_trait;
use pintle_store::{Compare, CompareOp, CompareTarget};

/// Namespaces that may not be deleted.
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

pub(crate) struct NamespaceLifecycle(pub(crate) Lister);

#[async_trait]
impl Plugin for NamespaceLifecycle {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(review.operation, Operation::Create | Operation::Delete)
            && matches!(review.attributes.action(), Ok(None))
    }

    async fn mutate(&self, review: &mut Review<'_>, object: &mut Object) -> Result<(), Status> {
        review
            .effects
            .compares
            .extend(exists(&self.0, review.attributes, object)?);
        Ok(())
    }

    async fn validate(&self, review: &mut Review<'_>, _: Option<&Object>) -> Result<(), Status> {
        match review.old {
            Some(deleted) => may_delete(review.attributes, display_name(deleted)),
            None => Ok(()),
        }
    }
}

/// Checks the namespace of a new object; the condition is that it is still the same one when
/// the object is written, so that nothing slips into a namespace after its last object went.
fn exists(
    lister: &Lister,
    attributes: &Attributes,
    object: &Object,
) -> Result<Option<Compare>, Status> {
    let Some(namespace) = &attributes.namespace else {
        return Ok(None);
    };
    let key = key::object(&key::resource("", "namespaces"), None, namespace);
    let Some(kv) = lister.record(&key)? else {
        return Err(Status::not_found(
            &GroupResource::new("", "namespaces"),
            namespace,
        ));
    };
    let found = lister.decode(&kv)?;
    let ending = found.deletion_timestamp().is_some()
        || found.str_at(&["status", "phase"]) == Some("Terminating");
    if ending {
        let mut status = Status::forbidden(
            &attributes.resource.group_resource(),
            display_name(object),
            format!(
                "unable to create new content in namespace {namespace} because it is being terminated"
            ),
        );
        if let Some(details) = &mut status.details {
            details.causes.push(Cause {
                reason: "NamespaceTerminating".to_owned(),
                message: format!("namespace {namespace} is being terminated"),
                field: "metadata.namespace".to_owned(),
            });
        }
        return Err(status);
    }
    Ok(Some(Compare {
        key,
        end: bytes::Bytes::new(),
        target: CompareTarget::CreateRevision(kv.create_revision),
        op: CompareOp::Equal,
    }))
}

/// Refuses to delete a namespace every cluster has.
fn may_delete(attributes: &Attributes, name: &str) -> Result<(), Status> {
    if attributes.target() == ("", "namespaces", None) && IMMORTAL.contains(&name) {
        return Err(Status::forbidden(
            &attributes.resource.group_resource(),
            name,
            "this namespace may not be deleted",
        ));
    }
    Ok(())
}
