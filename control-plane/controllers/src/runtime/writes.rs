//! Writes to an object that may be gone, or replaced by another of its name.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, DeleteParams, Kind, Patch, PodView};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use serde_json::Value;

/// Deletes the object with this name and UID, unless it is gone.
pub(crate) async fn delete<K: Kind>(client: &Client, meta: &ObjectMeta) -> Result<(), Status> {
    let params = DeleteParams {
        precondition_uid: meta.uid.clone(),
        ..DeleteParams::default()
    };
    let (namespace, name) = (meta.namespace.as_deref(), meta.name());
    match client.delete::<K>(namespace, name, &params).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Sends a strategic merge patch to a pod's status. Returns whether the pod exists.
pub(crate) async fn patch_status(
    client: &Client,
    pod: &PodView,
    patch: Value,
) -> Result<bool, Status> {
    let (meta, patch) = (&pod.metadata, Patch::Strategic(patch));
    let (namespace, name) = (meta.namespace.as_deref(), meta.name());
    let patched = client.patch_raw::<PodView>(namespace, name, &patch, Some("status"));
    match patched.await {
        Err(error) if !error.is_not_found() => Err(error),
        result => Ok(result.is_ok()),
    }
}
