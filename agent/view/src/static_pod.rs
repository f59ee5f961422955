//! The annotations that mark static pods and their mirrors.

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;

/// Where the pod comes from.
pub const SOURCE: &str = "kubernetes.io/config.source";
/// The hash of the manifest.
pub const HASH: &str = "kubernetes.io/config.hash";
/// When the agent first read the manifest.
pub const SEEN: &str = "kubernetes.io/config.seen";
/// On a mirror pod, the static pod's UID.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
/// The path of the pod's file.
pub const FILE: &str = "pintle.io/manifest";

/// Whether the pod comes from a file. A pod of the API may have the annotation too, but it has a resourceVersion.
pub fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none() && pod.annotation(SOURCE) == Some("file")
}

/// Whether the pod is the API's copy of a static pod, and so is never run.
pub fn is_mirror(pod: &Pod) -> bool {
    pod.annotation(MIRROR).is_some()
}

/// The static pod as far as a mirror pod shows it.
pub(crate) fn mirrored(mirror: &Pod) -> Option<Pod> {
    let uid = mirror.annotation(MIRROR)?.to_owned();
    let mut pod = mirror.clone();
    pod.metadata.uid = Some(uid);
    Some(pod)
}
