//! The conditions of any kind, and with them the answer to "is it Ready?".

use jiff::Timestamp;
use k8s_openapi::api::{
    apps::v1 as apps, autoscaling::v2 as autoscaling, batch::v1 as batch,
    certificates::v1 as certificates, core::v1 as core, policy::v1 as policy,
    resource::v1 as resource, scheduling::v1beta1 as scheduling, storagemigration::v1 as migration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1 as registration;
use serde_json::Value;

use super::OrZero as _;
use crate::{Object, lookup};

/// An item of `status.conditions`.
pub trait ConditionFields {
    /// `type`.
    fn type_(&self) -> &str;
    /// `status`: `True`, `False` or `Unknown`.
    fn status(&self) -> &str;
    /// `reason`.
    fn reason(&self) -> &str;
    /// `message`.
    fn message(&self) -> &str;
    /// `lastTransitionTime`.
    fn since(&self) -> Option<Timestamp>;

    /// Whether its status is `True`.
    fn is_true(&self) -> bool {
        self.status() == "True"
    }

    /// Whether its status is `False`, and not merely unknown.
    fn is_false(&self) -> bool {
        self.status() == "False"
    }
}

/// An object with conditions, its status, or the list itself.
pub trait Conditions {
    /// Each kind has its own type of condition.
    type Condition: ConditionFields;

    /// `status.conditions`.
    fn conditions(&self) -> &[Self::Condition];

    /// The first condition of this type. As in Kubernetes, a second one is not looked at.
    fn condition(&self, type_: &str) -> Option<&Self::Condition> {
        let mut all = self.conditions().iter();
        all.find(|condition| condition.type_() == type_)
    }

    /// The status of the condition of this type; empty if there is none.
    fn condition_status(&self, type_: &str) -> &str {
        self.condition(type_)
            .map_or_default(ConditionFields::status)
    }

    /// A condition of this type that is true. As with Kubernetes' Jobs, an earlier one that is not does not hide it.
    fn true_condition(&self, type_: &str) -> Option<&Self::Condition> {
        let mut all = self.conditions().iter();
        all.find(|condition| condition.type_() == type_ && condition.is_true())
    }

    /// Whether a condition of this type is true.
    fn has_condition(&self, type_: &str) -> bool {
        self.true_condition(type_).is_some()
    }

    /// Whether the first condition `Ready` is true, as in Kubernetes' `IsPodReady`. A pod that is being deleted can be ready.
    fn is_ready(&self) -> bool {
        self.condition("Ready")
            .is_some_and(ConditionFields::is_true)
    }
}

/// The same field is required in some types of condition, and optional in others.
fn text<'a>(field: impl Into<Option<&'a String>>) -> &'a str {
    field.into().map_or_default(String::as_str)
}

macro_rules! fields {
    ($($condition:ty),+) => {$(
        impl ConditionFields for $condition {
            fn type_(&self) -> &str {
                text(&self.type_)
            }
            fn status(&self) -> &str {
                text(&self.status)
            }
            fn reason(&self) -> &str {
                text(&self.reason)
            }
            fn message(&self) -> &str {
                text(&self.message)
            }
            fn since(&self) -> Option<Timestamp> {
                Option::<&meta::Time>::from(&self.last_transition_time).map(|time| time.0)
            }
        }
    )+};
}

/// Rows of an object's type, that of its status, and that of its conditions unless that is the common one.
macro_rules! kinds {
    ($($object:ty, $status:ty $(, $condition:ty)?;)+) => {$(
        $(fields!($condition);)?

        impl Conditions for $status {
            type Condition = kinds!(@condition $($condition)?);

            fn conditions(&self) -> &[Self::Condition] {
                self.conditions.or_zero()
            }
        }

        impl Conditions for $object {
            type Condition = kinds!(@condition $($condition)?);

            fn conditions(&self) -> &[Self::Condition] {
                self.status.as_ref().map_or_default(Conditions::conditions)
            }
        }
    )+};
    (@condition) => { meta::Condition };
    (@condition $condition:ty) => { $condition };
}

fields!(meta::Condition);
kinds! {
    apps::DaemonSet, apps::DaemonSetStatus, apps::DaemonSetCondition;
    apps::Deployment, apps::DeploymentStatus, apps::DeploymentCondition;
    apps::ReplicaSet, apps::ReplicaSetStatus, apps::ReplicaSetCondition;
    apps::StatefulSet, apps::StatefulSetStatus, apps::StatefulSetCondition;
    autoscaling::HorizontalPodAutoscaler, autoscaling::HorizontalPodAutoscalerStatus,
        autoscaling::HorizontalPodAutoscalerCondition;
    batch::Job, batch::JobStatus, batch::JobCondition;
    certificates::CertificateSigningRequest, certificates::CertificateSigningRequestStatus,
        certificates::CertificateSigningRequestCondition;
    certificates::PodCertificateRequest, certificates::PodCertificateRequestStatus;
    core::Namespace, core::NamespaceStatus, core::NamespaceCondition;
    core::Node, core::NodeStatus, core::NodeCondition;
    core::PersistentVolumeClaim, core::PersistentVolumeClaimStatus,
        core::PersistentVolumeClaimCondition;
    core::Pod, core::PodStatus, core::PodCondition;
    core::ReplicationController, core::ReplicationControllerStatus,
        core::ReplicationControllerCondition;
    core::Service, core::ServiceStatus;
    migration::StorageVersionMigration, migration::StorageVersionMigrationStatus;
    policy::PodDisruptionBudget, policy::PodDisruptionBudgetStatus;
    registration::APIService, registration::APIServiceStatus, registration::APIServiceCondition;
    resource::DeviceTaintRule, resource::DeviceTaintRuleStatus;
    scheduling::PodGroup, scheduling::PodGroupStatus;
}

impl<T: ConditionFields> Conditions for [T] {
    type Condition = T;

    fn conditions(&self) -> &[T] {
        self
    }
}

impl ConditionFields for Value {
    fn type_(&self) -> &str {
        lookup::text(&self["type"])
    }
    fn status(&self) -> &str {
        lookup::text(&self["status"])
    }
    fn reason(&self) -> &str {
        lookup::text(&self["reason"])
    }
    fn message(&self) -> &str {
        lookup::text(&self["message"])
    }
    fn since(&self) -> Option<Timestamp> {
        lookup::text(&self["lastTransitionTime"]).parse().ok()
    }
}

impl Conditions for Object {
    type Condition = Value;

    fn conditions(&self) -> &[Value] {
        lookup::items(lookup::at(self, "/status/conditions"))
    }
}
