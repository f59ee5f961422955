//! The check of `pintle status` for pods that still run under the shim of an earlier release.

use pintle_proto::admin::{Check, Health};
use pintle_util::sort::Order as _;

use crate::runtime::{ISOLATING_REVISION, SandboxState};

/// `None` if there is no such pod.
pub(super) fn check(sandboxes: &[SandboxState]) -> Option<Check> {
    let mut pods: Vec<String> = (sandboxes.iter())
        .filter(|it| (it.sandbox.as_ref()).is_some_and(|shim| shim.revision < ISOLATING_REVISION))
        .map(|it| format!("{}/{}", it.spec.namespace, it.spec.name))
        .collect();
    pods.order();
    (!pods.is_empty()).then(|| Check {
        component: "node".to_owned(),
        name: "outdated shims".to_owned(),
        health: Health::Degraded.into(),
        detail: format!(
            "pods without the isolation fixes of 0.3.0: {}",
            pods.join(", ")
        ),
        hint: "recreate these pods; restarting a container or Pintle keeps a pod's shim".to_owned(),
    })
}
