//! How a pod refers to its ResourceClaims, and how a claim tolerates the taints of devices.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{PodExtendedResourceClaimStatus, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim,
};

use crate::access::PodFields;
use crate::access::prelude::*;
use crate::hash;

/// Keeps an allocated claim until its last consumer has ended.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// On a generated claim: the name of its entry in the pod's `spec.resourceClaims`.
pub const ENTRY_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// `true` on the claim that the scheduler creates for a pod's extended resources.
pub const EXTENDED_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// With the name of any DeviceClass, an extended resource for its devices.
pub const CLASS_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// The bytes of a claim's name that the pod's and the entry's names share. Drivers use the name as a label value.
const MAX_STEM: usize = 53;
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
pub fn entries(pod: &impl PodFields) -> &[PodResourceClaim] {
    pod.resource_claims()
}

/// Each of a pod's [`entries`] with its claim.
pub fn of_pod(pod: &impl PodFields) -> Vec<(&PodResourceClaim, ClaimName<'_>)> {
    let generated: HashMap<_, _> = (pod.resource_claim_statuses().iter())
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
pub fn is_for_pod(claim: &ResourceClaim, pod: &impl PodFields) -> bool {
    let controller = claim.controller();
    controller.is_some_and(|owner| owner.uid == pod.meta().uid())
}

/// The name of the claim that is generated for an entry of a pod's `spec.resourceClaims`.
pub fn generated_name(pod: &str, uid: &str, entry: &str) -> String {
    hashed_name([pod, entry], &format!("{entry}/{uid}"))
}

/// The name of the claim that the built-in scheduler creates for a pod's extended resources.
pub fn extended_name(pod: &str, uid: &str) -> String {
    hashed_name([pod, "extended-resources"], uid)
}

fn hashed_name(parts: [&str; 2], identity: &str) -> String {
    let hash = hash::fnv64a(identity.as_bytes());
    let total = (parts[0].len() + parts[1].len()).max(MAX_STEM);
    let [pod, entry] = parts.map(|part| {
        let length = (part.len() * MAX_STEM / total).max(1);
        // A dot must not precede the hyphen.
        part.get(..length).unwrap_or(part).trim_end_matches('.')
    });
    format!("{pod}-{entry}-{}", hash::suffix(&hash.to_be_bytes()))
}

/// The claim that serves a pod's extended resources. It counts only if it [is for the pod](is_for_pod).
pub fn extended(pod: &impl PodFields) -> Option<&PodExtendedResourceClaimStatus> {
    pod.extended_claim()
}

/// Whether that claim, and not the node's allocatable amount, provides a resource to the pod.
pub fn serves(pod: &impl PodFields, resource: &str) -> bool {
    let mut mappings = extended(pod)
        .into_iter()
        .flat_map(|it| &it.request_mappings);
    mappings.any(|it| it.resource_name == resource)
}

/// An empty key or effect matches all.
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let [key, effect, value] = [&toleration.key, &toleration.effect, &toleration.value]
        .map(|it| it.as_deref().unwrap_or_default());
    (key.is_empty() || key == taint.key)
        && (effect.is_empty() || effect == taint.effect)
        && (toleration.operator.as_deref() == Some("Exists")
            || value == taint.value.as_deref().unwrap_or_default())
}

/// Whether a rule may select devices of a pool. A rule without a selector selects none.
pub fn selects_pool(rule: &DeviceTaintRule, driver: &str, pool: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        selector.driver.as_ref().is_none_or(|name| name == driver)
            && selector.pool.as_ref().is_none_or(|name| name == pool)
    })
}

/// Whether a rule's taint applies to a device.
pub fn selects_device(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    let selector = rule.spec.device_selector.as_ref();
    let named = selector.and_then(|selector| selector.device.as_ref());
    selects_pool(rule, driver, pool) && named.is_none_or(|name| name == device)
}
