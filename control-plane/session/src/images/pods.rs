//! What a pod says about its images.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use pintle_client::{Cached, Informer, PodView};
use pintle_kube_types::access::prelude::*;

/// The references of its containers and `image` volumes.
pub(super) fn images(pod: &PodView) -> impl Iterator<Item = &str> {
    pod.spec.iter().flat_map(|spec| {
        let containers = spec.all_containers();
        let ephemeral = spec.ephemeral_containers.iter().flatten();
        let volumes = spec.volumes.iter().flatten();
        (containers.filter_map(|it| it.image.as_deref()))
            .chain(ephemeral.filter_map(|it| it.image.as_deref()))
            .chain(volumes.filter_map(|it| it.image.as_ref()?.reference.as_deref()))
    })
}

/// A node creates its own mirror pods, so they prove nothing.
pub(super) fn is_mirror(pod: &PodView) -> bool {
    let mut annotations = pod.metadata.annotations.iter();
    annotations.any(|it| it.contains_key("kubernetes.io/config.mirror"))
}

/// Whether `node` may still start a container of the pod.
pub(super) fn is_active_on(pod: &PodView, node: &str) -> bool {
    pod.node_name() == node && !pod.has_ended() && !is_mirror(pod)
}

/// Those of its `imagePullSecrets` that exist.
pub(super) fn pull_secrets(
    pod: &PodView,
    secrets: &Informer<Cached<Secret>>,
) -> Vec<Arc<Cached<Secret>>> {
    let namespace = pod.namespace();
    let specs = pod.spec.iter();
    let names = specs.flat_map(|it| it.image_pull_secrets.iter().flatten());
    let keys = names.map(|it| format!("{namespace}/{}", it.name));
    keys.filter_map(|key| secrets.get(&key)).collect()
}
