//! The messages that a pod worker receives.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::admission::Rejection;
use crate::runtime::Exit;

/// What a worker is told.
#[derive(Clone, Debug)]
pub enum Message {
    /// The object appeared or changed.
    Spec(Arc<Pod>),
    /// The verdict on a resize; it follows the `Spec` that asks for it.
    Resize {
        /// That object.
        desired: Arc<Pod>,
        /// Why it is not admitted.
        refusal: Option<Rejection>,
    },
    /// The object is gone.
    Gone,
    /// The object is gone, but the node has not seen it deleted.
    Vanished,
    /// A ConfigMap or Secret of the pod's namespace changed.
    Source {
        /// `ConfigMap` or `Secret`.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// One of the pod's trust bundles or certificate requests changed.
    Certificates,
    /// A container ended.
    Exited {
        /// Id of the run.
        id: String,
        /// How.
        exit: Exit,
    },
    /// The sandbox died.
    SandboxGone,
    /// The node stops a pod. Sent to all workers.
    Disrupt {
        /// The pod.
        uid: String,
        /// Caps its grace period.
        grace: Duration,
        /// What becomes of it.
        disruption: super::machine::Disruption,
    },
    /// A device plugin or DRA driver came or went, or its devices changed. Sent to all workers.
    Devices,
    /// Something steps may have waited for is there.
    Retry,
}
