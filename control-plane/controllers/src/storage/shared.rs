//! What several storage controllers need: phases, keys, the pods of a claim, and live reads.

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use pintle_client::{Client, Informer, Kind, PodView};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{Status, storage};

use crate::runtime::harness::ReconcileError;
use crate::runtime::objects;

/// Pods by the keys of their claims.
pub(super) const BY_CLAIM: &str = "claim";

/// The pod informer, with the index [`BY_CLAIM`].
pub(super) fn pods_by_claim(client: &Client) -> Informer<PodView> {
    let pods = client.informer();
    pods.add_index(BY_CLAIM, claim_keys);
    pods
}

/// The keys of a pod's claims.
pub(super) fn claim_keys(pod: &PodView) -> Vec<String> {
    storage::pod_claims(pod)
        .map(|(_, name)| objects::sibling(&pod.metadata, &name))
        .collect()
}

/// Whether a pod of the claim's namespace uses it. An ephemeral volume uses only the pod's own claim.
pub(super) fn uses(pod: &PodView, claim: &PersistentVolumeClaim) -> bool {
    storage::pod_claims(pod).any(|(volume, name)| {
        name == claim.name() && (volume.ephemeral.is_none() || storage::is_for_pod(claim, pod))
    })
}

pub(super) fn claim_phase(claim: &PersistentVolumeClaim) -> &str {
    let status = claim.status.as_ref();
    status.and_then(|it| it.phase.as_deref()).unwrap_or("")
}

pub(super) fn volume_phase(volume: &PersistentVolume) -> &str {
    let status = volume.status.as_ref();
    status.and_then(|it| it.phase.as_deref()).unwrap_or("")
}

pub(super) fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// The key of the claim that a volume refers to.
pub(super) fn claim_key(volume: &PersistentVolume) -> Option<String> {
    let reference = claim_ref(volume)?;
    Some(format!(
        "{}/{}",
        reference.namespace.as_deref().unwrap_or_default(),
        reference.name.as_deref().unwrap_or_default()
    ))
}

/// The UID of the claim that a volume is bound to; none if it is free or reserved by name.
pub(super) fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    let uid = claim_ref(volume)?.uid.as_deref();
    uid.filter(|uid| !uid.is_empty())
}

/// Whether claim and volume refer to each other and the claim is Bound.
pub(super) fn is_bound(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    claim_phase(claim) == "Bound"
        && storage::volume_name(claim) == volume.metadata.name.as_deref()
        && claim_uid(volume) == claim.metadata.uid.as_deref()
}

/// The revision of a cached object, if there is one.
pub(super) fn revision_of<K: Kind>(object: Option<&K>) -> Option<u64> {
    object.map(|object| objects::revision(object.metadata()))
}

/// Reads an object from the API, not from a cache.
pub(crate) async fn live<K: Kind>(client: &Client, key: &str) -> Result<Option<K>, Status> {
    let (namespace, name) = match key.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, key),
    };
    if name.is_empty() || namespace == Some("") {
        return Ok(None);
    }
    match client.get(namespace, name).await {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Fails unless the stored object is at the revision that a decision saw, or is absent as it saw.
pub(super) async fn confirm<K: Kind>(
    client: &Client,
    key: &str,
    seen: Option<u64>,
) -> Result<(), ReconcileError> {
    if revision_of(live::<K>(client, key).await?.as_ref()) == seen {
        Ok(())
    } else {
        Err(ReconcileError::Stale)
    }
}

/// A write to a cached object that is gone shows a stale cache, not a failure worth a warning.
pub(super) fn stale_if_gone(error: Status) -> ReconcileError {
    if error.is_not_found() {
        ReconcileError::Stale
    } else {
        error.into()
    }
}
