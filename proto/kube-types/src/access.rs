//! Read access to the fields that shared rules need, so that a rule applies to a whole object and to a projection of it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Affinity, Pod, PodExtendedResourceClaimStatus, PodResourceClaim, PodResourceClaimStatus,
    PodSchedulingGroup, Toleration, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::selector::Labels;

/// An object's metadata.
pub trait Meta: Sync {
    /// `name`.
    fn name(&self) -> Option<&str>;
    /// `namespace`.
    fn namespace(&self) -> Option<&str>;
    /// `uid`.
    fn uid(&self) -> Option<&str>;
    /// `resourceVersion`.
    fn resource_version(&self) -> Option<&str>;
    /// `labels`.
    fn labels(&self) -> Option<&Labels>;
    /// `annotations`.
    fn annotations(&self) -> Option<&Labels>;
    /// `ownerReferences`.
    fn owners(&self) -> &[OwnerReference];
    /// Whether `deletionTimestamp` is set.
    fn is_deleting(&self) -> bool;
}

/// The fields of a pod that both nodes and the control plane read.
pub trait PodFields {
    /// An item of `spec.volumes`.
    type Volume: VolumeFields + 'static;

    /// `metadata`.
    fn meta(&self) -> &dyn Meta;
    /// `spec.volumes`.
    fn volumes(&self) -> &[Self::Volume];
    /// `spec.nodeSelector`.
    fn node_selector(&self) -> Option<&Labels>;
    /// `spec.affinity`.
    fn affinity(&self) -> Option<&Affinity>;
    /// `spec.tolerations`.
    fn tolerations(&self) -> &[Toleration];
    /// `spec.hostNetwork`.
    fn host_network(&self) -> bool;
    /// `spec.schedulingGroup`.
    fn scheduling_group(&self) -> Option<&PodSchedulingGroup>;
    /// `spec.resourceClaims`.
    fn resource_claims(&self) -> &[PodResourceClaim];
    /// `status.phase`.
    fn phase(&self) -> Option<&str>;
    /// `status.resourceClaimStatuses`.
    fn resource_claim_statuses(&self) -> &[PodResourceClaimStatus];
    /// `status.extendedResourceClaimStatus`.
    fn extended_claim(&self) -> Option<&PodExtendedResourceClaimStatus>;
}

/// The same for one of its volumes.
pub trait VolumeFields {
    /// `name`.
    fn name(&self) -> &str;
    /// `persistentVolumeClaim.claimName`.
    fn claim(&self) -> Option<&str>;
    /// Whether `ephemeral` is set.
    fn is_ephemeral(&self) -> bool;
    /// Whether `iscsi` is set.
    fn is_iscsi(&self) -> bool;
}

/// Implements the traits of this module for three types with the field names of `Pod`, `ObjectMeta` and `Volume`.
#[macro_export]
macro_rules! impl_access {
    ($pod:ty, $meta:ty, $volume:ty) => {
        const _: () = {
            use k8s_openapi::api::core::v1;
            use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
            use $crate::selector::Labels;

            impl $crate::access::Meta for $meta {
                fn name(&self) -> Option<&str> {
                    self.name.as_deref()
                }
                fn namespace(&self) -> Option<&str> {
                    self.namespace.as_deref()
                }
                fn uid(&self) -> Option<&str> {
                    self.uid.as_deref()
                }
                fn resource_version(&self) -> Option<&str> {
                    self.resource_version.as_deref()
                }
                fn labels(&self) -> Option<&Labels> {
                    self.labels.as_ref()
                }
                fn annotations(&self) -> Option<&Labels> {
                    self.annotations.as_ref()
                }
                fn owners(&self) -> &[OwnerReference] {
                    self.owner_references.as_deref().unwrap_or_default()
                }
                fn is_deleting(&self) -> bool {
                    self.deletion_timestamp.is_some()
                }
            }

            impl $crate::access::VolumeFields for $volume {
                fn name(&self) -> &str {
                    &self.name
                }
                fn claim(&self) -> Option<&str> {
                    Some(&self.persistent_volume_claim.as_ref()?.claim_name)
                }
                fn is_ephemeral(&self) -> bool {
                    self.ephemeral.is_some()
                }
                fn is_iscsi(&self) -> bool {
                    self.iscsi.is_some()
                }
            }

            impl $crate::access::PodFields for $pod {
                type Volume = $volume;

                fn meta(&self) -> &dyn $crate::access::Meta {
                    &self.metadata
                }
                fn volumes(&self) -> &[$volume] {
                    let all = self.spec.as_ref().and_then(|it| it.volumes.as_deref());
                    all.unwrap_or_default()
                }
                fn node_selector(&self) -> Option<&Labels> {
                    self.spec.as_ref()?.node_selector.as_ref()
                }
                fn affinity(&self) -> Option<&v1::Affinity> {
                    self.spec.as_ref()?.affinity.as_ref()
                }
                fn tolerations(&self) -> &[v1::Toleration] {
                    let all = self.spec.as_ref().and_then(|it| it.tolerations.as_deref());
                    all.unwrap_or_default()
                }
                fn host_network(&self) -> bool {
                    self.spec.as_ref().and_then(|it| it.host_network) == Some(true)
                }
                fn scheduling_group(&self) -> Option<&v1::PodSchedulingGroup> {
                    self.spec.as_ref()?.scheduling_group.as_ref()
                }
                fn resource_claims(&self) -> &[v1::PodResourceClaim] {
                    let spec = self.spec.as_ref();
                    let all = spec.and_then(|it| it.resource_claims.as_deref());
                    all.unwrap_or_default()
                }
                fn phase(&self) -> Option<&str> {
                    self.status.as_ref()?.phase.as_deref()
                }
                fn resource_claim_statuses(&self) -> &[v1::PodResourceClaimStatus] {
                    let status = self.status.as_ref();
                    let all = status.and_then(|it| it.resource_claim_statuses.as_deref());
                    all.unwrap_or_default()
                }
                fn extended_claim(&self) -> Option<&v1::PodExtendedResourceClaimStatus> {
                    let status = self.status.as_ref()?;
                    status.extended_resource_claim_status.as_ref()
                }
            }
        };
    };
}

impl_access!(Pod, ObjectMeta, Volume);

macro_rules! forward {
    ($($method:ident -> $output:ty;)+) => {$(
        fn $method(&self) -> $output {
            T::$method(self)
        }
    )+};
}

impl<T: Meta + ?Sized> Meta for &T {
    forward! {
        name -> Option<&str>;
        namespace -> Option<&str>;
        uid -> Option<&str>;
        resource_version -> Option<&str>;
        labels -> Option<&Labels>;
        annotations -> Option<&Labels>;
        owners -> &[OwnerReference];
        is_deleting -> bool;
    }
}

impl<T: PodFields> PodFields for Arc<T> {
    type Volume = T::Volume;

    forward! {
        meta -> &dyn Meta;
        volumes -> &[T::Volume];
        node_selector -> Option<&Labels>;
        affinity -> Option<&Affinity>;
        tolerations -> &[Toleration];
        host_network -> bool;
        scheduling_group -> Option<&PodSchedulingGroup>;
        resource_claims -> &[PodResourceClaim];
        phase -> Option<&str>;
        resource_claim_statuses -> &[PodResourceClaimStatus];
        extended_claim -> Option<&PodExtendedResourceClaimStatus>;
    }
}
