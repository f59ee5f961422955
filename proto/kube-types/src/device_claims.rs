//! How a pod refers to its ResourceClaims.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::ResourceClaim;

/// Keeps an allocated claim until its last consumer has ended.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// On a generated claim: the name of its entry in the pod's `spec.resourceClaims`.
pub const ENTRY_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// The limit of `status.reservedFor`.
pub const MAX_CONSUMERS: usize = 256;

/// The claim of an entry of `spec.resourceClaims`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimName<'a> {
    /// The spec names it.
    Shared(&'a str),
    /// The status names it. It counts only if it [is for the pod](is_for_pod).
    Generated(&'a str),
    /// It has not been created from its template yet.
    Pending,
    /// The status says that the entry needs none.
    NotNeeded,
}

impl<'a> ClaimName<'a> {
    /// The name, if there is one.
    pub fn get(self) -> Option<&'a str> {
        match self {
            Self::Shared(name) | Self::Generated(name) => Some(name),
            Self::Pending | Self::NotNeeded => None,
        }
    }
}

/// A pod's `spec.resourceClaims`.
pub fn entries(pod: &Pod) -> &[PodResourceClaim] {
    let spec = pod.spec.as_ref();
    spec.and_then(|it| it.resource_claims.as_deref())
        .unwrap_or_default()
}

/// Each of a pod's [`entries`] with its claim.
pub fn of_pod(pod: &Pod) -> Vec<(&PodResourceClaim, ClaimName<'_>)> {
    let generated: HashMap<_, _> = (pod.status.iter())
        .flat_map(|status| status.resource_claim_statuses.iter().flatten())
        .map(|it| (&it.name, it.resource_claim_name.as_deref()))
        .collect();
    let named = entries(pod).iter().map(|entry| {
        let name = match (
            &entry.resource_claim_name,
            generated.get(&entry.name).copied(),
        ) {
            (Some(name), _) => ClaimName::Shared(name),
            (None, Some(Some(name))) => ClaimName::Generated(name),
            (None, Some(None)) => ClaimName::NotNeeded,
            (None, None) => ClaimName::Pending,
        };
        (entry, name)
    });
    named.collect()
}

/// Whether the pod is the claim's controller.
pub fn is_for_pod(claim: &ResourceClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|it| it.controller == Some(true) && Some(&it.uid) == pod.metadata.uid.as_ref())
}
