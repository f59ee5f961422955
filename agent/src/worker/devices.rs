//! A pod's devices: their allocation and preparation precede its sandbox.

use k8s_openapi::api::core::v1::{Container, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_shim::spec::ContainerSpec;
use pintle_util::error::chain;
use tokio_util::sync::CancellationToken;

use super::Handles;
use crate::device::AllocateError;
use crate::pod::machine::Event;

/// Returns the answer to `StartSandbox` if the pod cannot have one now.
pub(super) async fn allocate(
    handles: &Handles,
    pod: &Pod,
    ending: &CancellationToken,
) -> Option<Event> {
    tokio::select! {
        biased;
        refusal = Box::pin(acquire(handles, pod)) => refusal,
        () = ending.cancelled() => {
            let message = "the pod was stopped while its devices were being allocated".to_owned();
            Some(Event::SandboxFailed { message })
        }
    }
}

async fn acquire(handles: &Handles, pod: &Pod) -> Option<Event> {
    let (devices, api) = (&handles.backends.devices, &*handles.cluster.control_plane);
    Some(match devices.allocate(pod).await {
        Ok(()) => Event::ClaimsFailed {
            message: chain(&devices.prepare_claims(pod, api).await.err()?),
        },
        Err(error @ AllocateError::Rejected(_)) => Event::Rejected {
            reason: "UnexpectedAdmissionError",
            message: error.to_string(),
        },
        Err(error) => Event::SandboxFailed {
            message: chain(&error),
        },
    })
}

/// Adds a container's devices to its finished spec.
pub(super) async fn complete(
    handles: &Handles,
    pod: &Pod,
    container: &Container,
    spec: &mut ContainerSpec,
) -> Result<(), String> {
    let (devices, api) = (&handles.backends.devices, &*handles.cluster.control_plane);
    let uid = pod.uid();
    let claimed = devices.claimed(pod, container, api).await;
    let claimed = claimed.map_err(|it| chain(&it))?;
    let result = devices.complete(uid, claimed, spec).await;
    result.map_err(|it| it.to_string())
}
