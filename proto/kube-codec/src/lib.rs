//! JSON codecs of the Kubernetes types, compiled once.
//!
//! serde's code is generic: every crate that calls `serde_json` on a `Pod` compiles its own copy for each
//! serializer and deserializer type. The functions here are not generic, and this crate depends on no other
//! crate of the workspace, so edits elsewhere never rebuild it.

use k8s_openapi::api;
use k8s_openapi::apimachinery::pkg::apis::meta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;
use serde_json::{Result, Value};

/// A type with a precompiled JSON codec.
pub trait Codec: Sized {
    /// Decodes JSON text.
    fn from_json(json: &[u8]) -> Result<Self>;

    /// Encodes as compact JSON text.
    fn to_json(&self) -> Result<Vec<u8>>;

    /// Decodes a JSON value.
    fn from_json_value(value: &Value) -> Result<Self> {
        Self::from_json(&value.to_json()?)
    }

    /// Encodes as a JSON value.
    fn to_json_value(&self) -> Result<Value> {
        Value::from_json(&self.to_json()?)
    }
}

macro_rules! codecs {
    ($group:ident: $($name:ident),+) => {
        codecs!($(api::$group::v1::$name),+);
    };
    ($($type:ty),+) => {$(
        impl Codec for $type {
            #[inline(never)]
            fn from_json(json: &[u8]) -> Result<Self> {
                serde_json::from_slice(json)
            }

            #[inline(never)]
            fn to_json(&self) -> Result<Vec<u8>> {
                serde_json::to_vec(self)
            }
        }
    )+};
}

codecs!(admissionregistration: MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding,
    MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
    ValidatingWebhookConfiguration);
codecs!(apps: ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet);
codecs!(authentication: SelfSubjectReview, TokenRequest, TokenReview);
codecs!(authorization: LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview,
    SubjectAccessReview);
codecs!(autoscaling: HorizontalPodAutoscaler, Scale);
codecs!(api::autoscaling::v2::HorizontalPodAutoscaler);
codecs!(batch: CronJob, Job);
codecs!(certificates: CertificateSigningRequest);
codecs!(coordination: Lease);
codecs!(core: Binding, ComponentStatus, ConfigMap, Endpoints, Event, LimitRange, Namespace, Node,
    PersistentVolume, PersistentVolumeClaim, Pod, PodTemplate, ReplicationController, ResourceQuota,
    Secret, Service, ServiceAccount);
codecs!(discovery: EndpointSlice);
codecs!(events: Event);
codecs!(flowcontrol: FlowSchema, PriorityLevelConfiguration);
codecs!(networking: IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR);
codecs!(node: RuntimeClass);
codecs!(policy: Eviction, PodDisruptionBudget);
codecs!(rbac: ClusterRole, ClusterRoleBinding, Role, RoleBinding);
codecs!(resource: DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice);
codecs!(scheduling: PriorityClass);
codecs!(storage: CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
    VolumeAttributesClass);
codecs!(
    api::scheduling::v1alpha2::PodGroup,
    api::scheduling::v1alpha2::Workload
);
codecs!(apiregistration::v1::APIService);

// Parts of objects that are encoded on their own.
codecs!(core: Container, EphemeralContainer, NodeStatus, PodSpec, PodStatus, PodTemplateSpec);
codecs!(meta::v1::LabelSelector, meta::v1::ObjectMeta, Value);
