//! The built-in kinds that the import reads, through their types.
//!
//! Secrets are not among them, because the error of a decoder can quote a value.

use std::any::Any;

use k8s_openapi::Resource;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingWebhookConfiguration,
};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, ResourceQuota,
    Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy, ServiceCIDR};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass, VolumeAttachment};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use pintle_kube_codec::Codec;
use pintle_kube_types::Object;
use pintle_kube_types::access::Workload;
use pintle_kube_types::references::References;
use pintle_kube_types::schema::{self, Defined};
use serde_json::{Map, Value};

/// Decodes all or a part of `object`. A manifest may have what only Go's decoder accepts, such as null for a label.
pub(crate) fn decode<T: Codec + Defined>(
    fields: &Map<String, Value>,
    object: &Object,
) -> serde_json::Result<T> {
    if object.uid().is_some() {
        return T::from_json_map(fields);
    }
    let mut value = Value::Object(fields.clone());
    schema::normalise(&schema::of::<T>(), &mut value);
    T::from_json_value(&value)
}

/// Lists the workloads, the other kinds that name objects, and the rest.
macro_rules! kinds {
    (workloads: $($workload:ident),+; referrers: $($referrer:ident),+; others: $($other:ident),+;) => {
        kinds!($($workload,)+ $($referrer,)+ $($other),+);

        impl Typed {
            pub(crate) fn workload(&self) -> Option<&dyn Workload> {
                match self {
                    $(Self::$workload(typed) => Some(&**typed),)+
                    _ => None,
                }
            }

            pub(crate) fn referrer(&self) -> Option<&dyn References> {
                match self {
                    $(Self::$workload(typed) => Some(&**typed),)+
                    $(Self::$referrer(typed) => Some(&**typed),)+
                    _ => None,
                }
            }
        }
    };
    ($($kind:ident),+) => {
        #[derive(Clone, Debug, Default)]
        pub(crate) enum Typed {
            $($kind(Box<$kind>),)+
            /// Another kind or version, or an object that cannot be decoded.
            #[default]
            Other,
        }

        impl Typed {
            pub(crate) fn decode(object: &Object) -> serde_json::Result<Self> {
                Ok(match (object.api_version(), object.kind()) {
                    $((<$kind as Resource>::API_VERSION, <$kind as Resource>::KIND) => {
                        Self::$kind(Box::new(decode(&object.0, object)?))
                    })+
                    _ => Self::Other,
                })
            }

            /// The object, if it is a `T`.
            pub(crate) fn get<T: Any>(&self) -> Option<&T> {
                let any: &dyn Any = match self {
                    $(Self::$kind(typed) => &**typed,)+
                    Self::Other => return None,
                };
                any.downcast_ref()
            }
        }
    };
}

kinds! {
    workloads: CronJob, DaemonSet, Deployment, Job, ReplicaSet, ReplicationController, StatefulSet;
    referrers: Ingress, PersistentVolume, PersistentVolumeClaim, Pod, ResourceClaim, ResourceClaimTemplate,
        ServiceAccount;
    others: APIService, CSINode, ClusterRole, ClusterRoleBinding, EndpointSlice, MutatingWebhookConfiguration,
        NetworkPolicy, Node, ResourceQuota, Role, RoleBinding, RuntimeClass, Service, ServiceCIDR, StorageClass,
        ValidatingWebhookConfiguration, VolumeAttachment;
}
