//! `NodeRestriction` for claims, volumes and CSINodes.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_api::admission::{Operation, Review};
use pintle_api::auth::node::{OWN_CSI_NODE, holds};
use pintle_client::from_object;
use pintle_kube_types::storage::{LOCAL_DRIVER, LOCAL_FINALIZER, LOCAL_NODE};
use pintle_kube_types::{Object, Status};

/// Checks a write as the node sent it. For a delete, `object` is the stored one.
pub(super) fn restrict(review: &Review<'_>, object: &Object) -> Result<(), Status> {
    let node = review.attributes.user.node_name().unwrap_or_default();
    let why = match (review.attributes.target(), review.old) {
        (("storage.k8s.io", "csinodes", _), _) if object.name() != Some(node) => {
            OWN_CSI_NODE.to_owned()
        }
        (("", "persistentvolumeclaims", Some("status")), Some(old))
            if without_expansion(object)? != without_expansion(old)? =>
        {
            format!(
                "node {node:?} is not allowed to update fields other than status.quantity and status.conditions"
            )
        }
        (("", "persistentvolumeclaims", None), _) => {
            format!("node {node:?} may only update PVC status")
        }
        (("", "persistentvolumes", _), Some(old)) if holds(node, old) => {
            if review.operation == Operation::Delete {
                if is_reclaimable(old) {
                    return Ok(());
                }
                format!(
                    "node {node:?} can only delete a volume that is Released and has the reclaim policy Delete"
                )
            } else {
                let has_finalizer =
                    |volume: &Object| volume.finalizers().contains(&LOCAL_FINALIZER);
                if without_node_state(object)? == without_node_state(old)?
                    && (has_finalizer(old) || !has_finalizer(object))
                {
                    return Ok(());
                }
                format!(
                    "node {node:?} can only remove the finalizer {LOCAL_FINALIZER} and change annotations under {LOCAL_DRIVER}/ other than {LOCAL_NODE}"
                )
            }
        }
        (("", "persistentvolumes", _), _) => {
            format!("node {node:?} can only modify the built-in volumes that it holds")
        }
        _ => return Ok(()),
    };
    Err(review.refuse(object, &why))
}

fn is_reclaimable(volume: &Object) -> bool {
    volume.str_at(&["status", "phase"]) == Some("Released")
        && volume.str_at(&["spec", "persistentVolumeReclaimPolicy"]) == Some("Delete")
}

/// A claim without the fields that a node writes when it expands the volume.
fn without_expansion(claim: &Object) -> Result<PersistentVolumeClaim, Status> {
    let mut claim: PersistentVolumeClaim = from_object(claim)?;
    claim.metadata = writable(claim.metadata);
    let status = claim.status.get_or_insert_default();
    status.capacity = None;
    status.conditions = None;
    status.allocated_resources = None;
    status.allocated_resource_statuses = None;
    Ok(claim)
}

/// A built-in volume without the annotations and the finalizer that its node manages.
fn without_node_state(volume: &Object) -> Result<PersistentVolume, Status> {
    let mut volume: PersistentVolume = from_object(volume)?;
    volume.metadata = writable(volume.metadata);
    if let Some(annotations) = &mut volume.metadata.annotations {
        annotations.retain(|key, _| {
            let domain = key.split_once('/').map(|(domain, _)| domain);
            key == LOCAL_NODE || domain != Some(LOCAL_DRIVER)
        });
    }
    if let Some(finalizers) = &mut volume.metadata.finalizers {
        finalizers.retain(|finalizer| finalizer != LOCAL_FINALIZER);
    }
    Ok(volume)
}

/// The metadata that an update can change, with absent and empty collections alike.
fn writable(metadata: ObjectMeta) -> ObjectMeta {
    ObjectMeta {
        generate_name: metadata.generate_name,
        labels: Some(metadata.labels.unwrap_or_default()),
        annotations: Some(metadata.annotations.unwrap_or_default()),
        finalizers: Some(metadata.finalizers.unwrap_or_default()),
        owner_references: Some(metadata.owner_references.unwrap_or_default()),
        ..ObjectMeta::default()
    }
}
