//! Starts image garbage collection, with the node's pods and Events.

use k8s_openapi::api::core::v1::Pod;

use super::Agent;
use crate::supervisor::{Kind, Supervisor};

impl Agent {
    pub(super) fn start_image_gc(&self, supervisor: &Supervisor) {
        let (images, events) = (self.inner.images.clone(), self.inner.events.clone());
        let state = self.inner.state.clone();
        images.protect(move || {
            state
                .pods()
                .iter()
                .flat_map(|pod| references(pod))
                .collect()
        });
        let (state, shutdown) = (self.inner.state.clone(), supervisor.shutdown());
        supervisor.spawn("image gc", Kind::Essential, async move {
            let collecting = images.collect_garbage(move |message| {
                tracing::warn!("{message}");
                let node = state.node();
                events.node(node.as_deref(), true, "FreeDiskSpaceFailed", message);
            });
            shutdown.run_until_cancelled(collecting).await;
        });
    }
}

/// The images from which a pod may still start a container.
fn references(pod: &Pod) -> Vec<String> {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    pod.spec
        .iter()
        .filter(|_| !matches!(phase, Some("Succeeded" | "Failed")))
        .flat_map(|spec| {
            spec.init_containers
                .iter()
                .flatten()
                .chain(&spec.containers)
        })
        .filter_map(|container| container.image.clone())
        .collect()
}
