//! The allocation of a pod's devices, which precedes its sandbox.

use k8s_openapi::api::core::v1::Pod;
use pintle_util::error::chain;
use tokio_util::sync::CancellationToken;

use crate::device::{AllocateError, Devices};
use crate::pod::machine::Event;

/// Returns the answer to `StartSandbox` if the pod cannot have one now.
pub(super) async fn allocate(
    devices: &Devices,
    pod: &Pod,
    ending: &CancellationToken,
) -> Option<Event> {
    let result = tokio::select! {
        biased;
        result = Box::pin(devices.allocate(pod)) => result,
        () = ending.cancelled() => {
            let message = "the pod was stopped while its devices were being allocated".to_owned();
            return Some(Event::SandboxFailed { message });
        }
    };
    Some(match result.err()? {
        error @ AllocateError::Rejected(_) => Event::Rejected {
            reason: "UnexpectedAdmissionError",
            message: error.to_string(),
        },
        error => Event::SandboxFailed {
            message: chain(&error),
        },
    })
}
