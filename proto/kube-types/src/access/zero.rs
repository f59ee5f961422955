//! Optional fields, read as Go reads them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::{
    apps::v1 as apps, autoscaling::v2 as autoscaling, batch::v1 as batch,
    certificates::v1 as certificates, coordination::v1 as coordination, core::v1 as core,
    discovery::v1 as discovery, networking::v1 as networking, policy::v1 as policy,
    resource::v1 as resource, scheduling::v1beta1 as scheduling, storage::v1 as storage,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

/// An optional field whose absence means the same as its zero value.
///
/// Where the two differ, as for a selector or for `replicas`, read the `Option`.
pub trait OrZero {
    /// What the field holds.
    type Value: ?Sized;

    /// The value, or an empty one.
    fn or_zero(&self) -> &Self::Value;
}

impl OrZero for Option<String> {
    type Value = str;

    fn or_zero(&self) -> &str {
        self.as_deref().unwrap_or_default()
    }
}

impl<T> OrZero for Option<Vec<T>> {
    type Value = [T];

    fn or_zero(&self) -> &[T] {
        self.as_deref().unwrap_or_default()
    }
}

impl<T> OrZero for Option<Box<[T]>> {
    type Value = [T];

    fn or_zero(&self) -> &[T] {
        self.as_deref().unwrap_or_default()
    }
}

impl<T> OrZero for Option<BTreeMap<String, T>> {
    type Value = BTreeMap<String, T>;

    fn or_zero(&self) -> &BTreeMap<String, T> {
        self.as_ref().unwrap_or(const { &BTreeMap::new() })
    }
}

macro_rules! structs {
    ($module:ident: $($name:ident),+) => {$(
        impl OrZero for Option<$module::$name> {
            type Value = $module::$name;

            fn or_zero(&self) -> &$module::$name {
                static ZERO: LazyLock<$module::$name> = LazyLock::new(Default::default);
                self.as_ref().unwrap_or_else(|| &ZERO)
            }
        }
    )+};
}

structs!(apps: DaemonSetStatus, DaemonSetUpdateStrategy, DeploymentStatus, DeploymentStrategy,
    ReplicaSetStatus, StatefulSetStatus, StatefulSetUpdateStrategy);
structs!(autoscaling: HorizontalPodAutoscalerStatus);
structs!(batch: CronJobStatus, JobSpec, JobStatus);
structs!(certificates: CertificateSigningRequestStatus, PodCertificateRequestStatus);
structs!(coordination: LeaseSpec);
structs!(core: Affinity, Capabilities, ContainerState, ContainerStateTerminated,
    ContainerStateWaiting, LimitRangeSpec, LoadBalancerStatus, NamespaceSpec, NamespaceStatus,
    NodeSpec, NodeStatus, NodeSystemInfo, ObjectReference, PersistentVolumeClaimSpec,
    PersistentVolumeClaimStatus, PersistentVolumeSpec, PersistentVolumeStatus, PodDNSConfig,
    PodSecurityContext, PodSpec, PodStatus, PodTemplateSpec, ReplicationControllerSpec,
    ReplicationControllerStatus, ResourceQuotaSpec, ResourceQuotaStatus, ResourceRequirements,
    SecurityContext, ServiceSpec, ServiceStatus, VolumeResourceRequirements);
structs!(discovery: EndpointConditions);
structs!(meta: ObjectMeta);
structs!(networking: IngressClassSpec, IngressLoadBalancerStatus, IngressSpec, IngressStatus,
    NetworkPolicySpec, ServiceCIDRSpec);
structs!(policy: PodDisruptionBudgetSpec, PodDisruptionBudgetStatus);
structs!(resource: DeviceClaim, DeviceClassSpec, ResourceClaimSpec, ResourceClaimStatus,
    ResourceClaimTemplateSpec);
structs!(scheduling: PodGroupStatus);
structs!(storage: VolumeAttachmentStatus);
