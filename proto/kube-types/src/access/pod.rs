//! Pods.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Affinity, Container, Pod, PodExtendedResourceClaimStatus, PodIP, PodResourceClaim,
    PodResourceClaimStatus, PodSchedulingGroup, PodSpec, Toleration, Volume,
};

use super::Meta;
use super::meta::forward;
use crate::selector::Labels;

/// Whether a pod with this `status.phase` has ended, which is final.
pub fn is_terminal(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// The fields of a pod that both nodes and the control plane read.
pub trait PodFields {
    /// An item of `spec.volumes`.
    type Volume: VolumeFields + 'static;

    /// `metadata`.
    fn meta(&self) -> &dyn Meta;
    /// `spec.nodeName`; empty until the pod is bound.
    fn node_name(&self) -> &str;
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
    fn phase(&self) -> &str;
    /// `status.podIPs`.
    fn pod_ips(&self) -> &[PodIP];
    /// `status.resourceClaimStatuses`.
    fn resource_claim_statuses(&self) -> &[PodResourceClaimStatus];
    /// `status.extendedResourceClaimStatus`.
    fn extended_claim(&self) -> Option<&PodExtendedResourceClaimStatus>;

    /// Whether it has succeeded or failed, which is final.
    fn has_ended(&self) -> bool {
        is_terminal(self.phase())
    }

    /// The addresses that it holds. A pod that has ended has released those in its status.
    fn held_ips(&self) -> impl Iterator<Item = IpAddr> {
        let held = if self.has_ended() {
            &[]
        } else {
            self.pod_ips()
        };
        held.iter().filter_map(|entry| entry.ip.parse().ok())
    }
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

/// Implements the traits for pods for types with the field names of `Pod`, `PodSpec`, `Container` and `Volume`.
#[macro_export]
macro_rules! impl_pod {
    ($pod:ty, $spec:ty, $container:ty, $volume:ty) => {
        const _: () = {
            use k8s_openapi::api::core::v1;
            use $crate::access::{Containers, OrZero as _};
            use $crate::selector::Labels;

            impl $crate::access::ContainerFields for $container {
                fn restart_policy(&self) -> &str {
                    self.restart_policy.or_zero()
                }
                fn ports(&self) -> &[v1::ContainerPort] {
                    self.ports.or_zero()
                }
            }

            impl Containers for $spec {
                type Container = $container;

                fn init_containers(&self) -> &[$container] {
                    self.init_containers.or_zero()
                }
                fn app_containers(&self) -> &[$container] {
                    &self.containers
                }
            }

            impl Containers for $pod {
                type Container = $container;

                fn init_containers(&self) -> &[$container] {
                    let spec = self.spec.as_ref();
                    spec.map_or_default(Containers::init_containers)
                }
                fn app_containers(&self) -> &[$container] {
                    let spec = self.spec.as_ref();
                    spec.map_or_default(Containers::app_containers)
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
                fn node_name(&self) -> &str {
                    let spec = self.spec.as_ref();
                    spec.map_or_default(|spec| spec.node_name.or_zero())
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
                fn phase(&self) -> &str {
                    let status = self.status.as_ref();
                    status.map_or_default(|status| status.phase.or_zero())
                }
                fn pod_ips(&self) -> &[v1::PodIP] {
                    let status = self.status.as_ref();
                    status.map_or_default(|status| status.pod_ips.or_zero())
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

impl_pod!(Pod, PodSpec, Container, Volume);

impl<T: PodFields> PodFields for Arc<T> {
    type Volume = T::Volume;

    forward! {
        meta -> &dyn Meta;
        node_name -> &str;
        volumes -> &[T::Volume];
        node_selector -> Option<&Labels>;
        affinity -> Option<&Affinity>;
        tolerations -> &[Toleration];
        host_network -> bool;
        scheduling_group -> Option<&PodSchedulingGroup>;
        resource_claims -> &[PodResourceClaim];
        phase -> &str;
        pod_ips -> &[PodIP];
        resource_claim_statuses -> &[PodResourceClaimStatus];
        extended_claim -> Option<&PodExtendedResourceClaimStatus>;
    }
}
