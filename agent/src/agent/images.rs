//! Starts image garbage collection, with the node's pods and Events, and image sharing.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_supervisor::Supervisor;
use pintle_view::View;

use super::{Agent, certificate};
use crate::config::AgentConfig;
use crate::image::{ImageRecord, ImageStore};
use crate::session::SessionHandle;
use crate::sharing::Sharing;

impl Agent {
    /// With `imageSharing`, announces an image that was just imported. Returns what keeps other nodes from using it.
    pub async fn announce_import(&self, record: &ImageRecord) -> Vec<String> {
        self.inner.sharing.imported(record).await
    }
}

pub(super) fn sharing(
    config: &AgentConfig,
    images: &ImageStore,
    view: &View,
    session: &SessionHandle,
) -> Arc<Sharing> {
    let identity = certificate::identity(config);
    Arc::new(Sharing::new(
        images.clone(),
        view.clone(),
        session.clone(),
        identity,
    ))
}

pub(super) fn start_sharing(sharing: Arc<Sharing>, supervisor: &Supervisor) {
    let component = supervisor.component("node/image-sharing");
    component.restart(move || sharing.clone().run());
}

pub(super) fn start_gc(images: ImageStore, view: View, supervisor: &Supervisor) {
    let state = view.state.clone();
    images.protect(move || {
        state
            .pods()
            .iter()
            .flat_map(|pod| references(pod))
            .collect()
    });
    let component = supervisor.component("node/image-gc");
    component.restart_with((images, view), |state| async move {
        let (images, view) = &*state;
        let report = move |message| {
            tracing::warn!("{message}");
            view.warn("FreeDiskSpaceFailed", message);
        };
        images.collect_garbage(report).await;
    });
}

/// The images from which a pod may still start a container or mount a volume. A tag may have moved since the pod
/// resolved it, so the IDs in its status count too.
fn references(pod: &Pod) -> Vec<String> {
    let status = pod.status.clone().unwrap_or_default();
    if pod.has_ended() {
        return Vec::new();
    }
    let resolved = [
        status.init_container_statuses,
        status.container_statuses,
        status.ephemeral_container_statuses,
    ];
    let resolved = resolved.into_iter().flatten().flatten();
    let resolved = resolved.flat_map(|container| {
        let mounts = container.volume_mounts.into_iter().flatten();
        let volumes = mounts.filter_map(|mount| Some(mount.volume_status?.image?.image_ref));
        volumes.chain([container.image_id])
    });
    let volumes = (pod.spec.iter().flat_map(|spec| &spec.volumes).flatten())
        .filter_map(|volume| volume.image.as_ref()?.reference.clone());
    pod.all_containers()
        .filter_map(|container| container.image.clone())
        .chain(volumes)
        .chain(resolved)
        .collect()
}
