//! Static pods: pods that are declared by files on the node and need no control plane.
//!
//! [`directory`] turns the files into pods, which [`ClusterState`](crate::session::ClusterState) presents beside
//! those of the API, so the rest of the agent runs them like any other. Their workers report back to that state, and
//! [`mirror`] keeps a copy of each in the API. [`manifest`] is pure.

pub(crate) mod directory;
mod manifest;
pub(crate) mod mirror;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::Pod;

/// The kubelet's annotations.
const SOURCE: &str = "kubernetes.io/config.source";
const HASH: &str = "kubernetes.io/config.hash";
const SEEN: &str = "kubernetes.io/config.seen";
const MIRROR: &str = "kubernetes.io/config.mirror";
/// The path of the pod's file.
const FILE: &str = "pintle.io/manifest";

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    Some(pod.metadata.annotations.as_ref()?.get(key)?.as_str())
}

/// Whether the pod comes from a file. A pod of the API may have the annotation too, but it has a resourceVersion.
pub fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none() && annotation(pod, SOURCE) == Some("file")
}

/// Whether the pod is the API's copy of a static pod, and so is never run.
pub fn is_mirror(pod: &Pod) -> bool {
    annotation(pod, MIRROR).is_some()
}

/// The static pod as far as a mirror pod shows it.
pub(crate) fn mirrored(mirror: &Pod) -> Option<Pod> {
    let uid = annotation(mirror, MIRROR)?.to_owned();
    let mut pod = mirror.clone();
    pod.metadata.uid = Some(uid);
    Some(pod)
}
