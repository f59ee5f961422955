//! The projection of a pod that the informer keeps in place of a decoded `Pod`, which takes 16 KiB.
//!
//! Its types have the field names of `k8s_openapi`, but only the fields that the control plane reads: to read another,
//! add it here. A field that the pods of a template have in common is [`Shared`]. Lists are split down to the level at
//! which those pods differ, such as in the name of their token's volume. A view cannot be written to the API.

#![allow(missing_docs, reason = "the fields are those of Kubernetes")]

use bytes::Bytes;
use k8s_openapi::api::core::v1::{self as core, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use pintle_kube_codec::Codec;
use pintle_kube_types::access::{ConditionFields, Conditions, Meta, OrZero as _};
use pintle_kube_types::selector::Labels;
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::kind::{Cacheable, View};
use crate::shared::Shared;
use crate::transport::Body;

#[cfg(test)]
mod tests;

type Quantities = std::collections::BTreeMap<String, Quantity>;

/// One revision of a pod.
#[derive(Debug, Clone)]
pub struct PodView {
    pub metadata: PodMeta,
    pub spec: Option<SpecView>,
    pub status: Option<StatusView>,
    body: Body,
}

/// Its `metadata`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct PodMeta {
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub generation: Option<i64>,
    pub creation_timestamp: Option<Time>,
    pub deletion_timestamp: Option<Time>,
    pub deletion_grace_period_seconds: Option<i64>,
    pub labels: Shared<Labels>,
    pub annotations: Shared<Labels>,
    pub owner_references: Shared<Vec<OwnerReference>>,
    pub finalizers: Shared<Vec<String>>,
}

/// Its `spec`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct SpecView {
    pub node_name: Option<String>,
    pub hostname: Option<String>,
    pub subdomain: Shared<String>,
    pub host_network: Option<bool>,
    pub restart_policy: Shared<String>,
    pub active_deadline_seconds: Option<i64>,
    pub service_account_name: Shared<String>,
    pub image_pull_secrets: Shared<Vec<core::LocalObjectReference>>,
    #[serde(deserialize_with = "or_default")]
    pub containers: Box<[ContainerView]>,
    pub init_containers: Option<Box<[ContainerView]>>,
    pub ephemeral_containers: Option<Box<[ContainerView]>>,
    pub volumes: Option<Box<[VolumeView]>>,
    pub resources: Shared<core::ResourceRequirements>,
    pub overhead: Shared<Quantities>,
    pub resource_claims: Shared<Vec<core::PodResourceClaim>>,
    pub scheduler_name: Shared<String>,
    pub scheduling_gates: Shared<Vec<core::PodSchedulingGate>>,
    pub scheduling_group: Shared<core::PodSchedulingGroup>,
    pub priority: Option<i32>,
    pub preemption_policy: Shared<String>,
    pub node_selector: Shared<Labels>,
    pub affinity: Shared<core::Affinity>,
    pub tolerations: Shared<Vec<core::Toleration>>,
    pub topology_spread_constraints: Shared<Vec<core::TopologySpreadConstraint>>,
}

/// A container of any type.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerView {
    #[serde(deserialize_with = "or_default")]
    pub name: String,
    pub image: Shared<String>,
    pub restart_policy: Shared<String>,
    pub ports: Shared<Vec<core::ContainerPort>>,
    pub resources: Shared<core::ResourceRequirements>,
    pub env: Shared<Vec<EnvView>>,
    pub env_from: Shared<Vec<core::EnvFromSource>>,
}

/// An environment variable.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct EnvView {
    pub value_from: Shared<core::EnvVarSource>,
}

/// A volume.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeView {
    #[serde(deserialize_with = "or_default")]
    pub name: String,
    pub persistent_volume_claim: Option<core::PersistentVolumeClaimVolumeSource>,
    pub ephemeral: Shared<core::EphemeralVolumeSource>,
    pub config_map: Shared<core::ConfigMapVolumeSource>,
    pub secret: Shared<core::SecretVolumeSource>,
    pub projected: Shared<core::ProjectedVolumeSource>,
    pub csi: Shared<core::CSIVolumeSource>,
    pub iscsi: Shared<core::ISCSIVolumeSource>,
    pub image: Shared<core::ImageVolumeSource>,
}

/// A pod's `status`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct StatusView {
    pub phase: Shared<String>,
    pub reason: Shared<String>,
    pub start_time: Option<Time>,
    pub nominated_node_name: Shared<String>,
    #[serde(rename = "podIP")]
    pub pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pub pod_ips: Option<Box<[core::PodIP]>>,
    pub conditions: Option<Box<[ConditionView]>>,
    pub container_statuses: Option<Box<[ContainerStatusView]>>,
    pub init_container_statuses: Option<Box<[ContainerStatusView]>>,
    pub ephemeral_container_statuses: Option<Box<[ContainerStatusView]>>,
    pub resources: Shared<core::ResourceRequirements>,
    pub allocated_resources: Shared<Quantities>,
    pub resource_claim_statuses: Shared<Vec<core::PodResourceClaimStatus>>,
    pub extended_resource_claim_status: Shared<core::PodExtendedResourceClaimStatus>,
}

/// A condition.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct ConditionView {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub type_: String,
    #[serde(deserialize_with = "or_default")]
    pub status: String,
    pub reason: Shared<String>,
    pub message: Shared<String>,
    pub last_transition_time: Option<Time>,
}

/// A container's status.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerStatusView {
    #[serde(deserialize_with = "or_default")]
    pub name: String,
    #[serde(rename = "containerID")]
    pub container_id: Option<Present>,
    #[serde(deserialize_with = "or_default")]
    pub restart_count: i32,
    pub state: Option<StateView>,
    pub resources: Shared<core::ResourceRequirements>,
    pub allocated_resources: Shared<Quantities>,
}

/// A container's state.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct StateView {
    pub waiting: Option<Present>,
    pub terminated: Option<Box<TerminatedView>>,
}

/// How a container ended.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(default, rename_all = "camelCase")]
pub struct TerminatedView {
    #[serde(deserialize_with = "or_default")]
    pub exit_code: i32,
    pub finished_at: Option<Time>,
}

/// A field of which only the presence is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(test, derive(serde::Serialize))]
pub struct Present {}

impl<'de> Deserialize<'de> for Present {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Self {})
    }
}

/// As in `k8s_openapi`, a required field may be null.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

pintle_kube_types::impl_meta!(PodMeta);
pintle_kube_types::impl_pod!(PodView, SpecView, ContainerView, VolumeView);
pintle_kube_types::impl_spec_sources!(SpecView, |_| "");

impl ConditionFields for ConditionView {
    fn type_(&self) -> &str {
        &self.type_
    }
    fn status(&self) -> &str {
        &self.status
    }
    fn reason(&self) -> &str {
        self.reason.or_zero()
    }
    fn message(&self) -> &str {
        self.message.or_zero()
    }
    fn since(&self) -> Option<Timestamp> {
        Some(self.last_transition_time.as_ref()?.0)
    }
}

impl Conditions for PodView {
    type Condition = ConditionView;

    fn conditions(&self) -> &[ConditionView] {
        let status = self.status.as_ref();
        status.map_or_default(|status| status.conditions.or_zero())
    }
}

impl PodView {
    /// The view of a whole pod.
    pub fn of(pod: &Pod) -> serde_json::Result<Self> {
        Self::from_response(pod.to_json()?.into())
    }

    /// The JSON of the whole pod at this revision, without `managedFields`.
    pub fn json(&self) -> Bytes {
        self.body.json()
    }

    /// Decodes the whole pod at this revision.
    pub fn whole(&self) -> serde_json::Result<Pod> {
        Pod::from_json(&self.json())
    }

    /// Whether the scheduler has preempted the pod.
    pub fn is_preempted(&self) -> bool {
        let disruption = self.true_condition("DisruptionTarget");
        disruption.is_some_and(|condition| condition.reason() == "PreemptionByScheduler")
    }
}

impl Cacheable for PodView {
    fn decode(body: Body) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Fields {
            metadata: Option<PodMeta>,
            spec: Option<SpecView>,
            status: Option<StatusView>,
        }
        let json = body.json();
        let text = std::str::from_utf8(&json).map_err(serde_json::Error::custom)?;
        let fields: Fields = serde_json::from_str(text)?;
        Ok(Self {
            metadata: fields.metadata.unwrap_or_default(),
            spec: fields.spec,
            status: fields.status,
            body,
        })
    }

    fn meta(&self) -> &dyn Meta {
        &self.metadata
    }
}

impl<'de> Deserialize<'de> for PodView {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Box::<RawValue>::deserialize(deserializer)?;
        Self::from_response(Bytes::copy_from_slice(text.get().as_bytes())).map_err(D::Error::custom)
    }
}

impl View for PodView {
    fn from_response(json: Bytes) -> serde_json::Result<Self> {
        Self::decode(json.into())
    }
}

impl Resource for PodView {
    const API_VERSION: &'static str = Pod::API_VERSION;
    const GROUP: &'static str = Pod::GROUP;
    const KIND: &'static str = Pod::KIND;
    const VERSION: &'static str = Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = Pod::URL_PATH_SEGMENT;
    type Scope = NamespaceResourceScope;
}

impl Metadata for PodView {
    type Ty = PodMeta;

    fn metadata(&self) -> &PodMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut PodMeta {
        &mut self.metadata
    }
}
