//! What a pod's worker and its containers get from the volume [`manager`](crate::manager).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_shim::spec::{ContainerSpec, Device};
use pintle_view::pod::volumes;

use crate::labelling::Labelling;
use crate::manager::{Mounted, VolumeManager, is_managed};
use crate::{VolumeError, Volumes};

impl Volumes {
    /// Of a pod's volume, by name.
    pub fn labelling(&self, pod: &Pod, name: &str) -> Labelling {
        let is_foreign = volumes(pod)
            .any(|it| it.name == name && (it.host_path.is_some() || it.image.is_some()));
        match self.managed(pod, name) {
            Ok(None) if !is_foreign => Labelling::Always,
            Ok(Some(mounted)) if !mounted.read_only => mounted.labelling,
            _ => Labelling::Never,
        }
    }

    /// Adds claims and inline CSI and NFS volumes, which are refused without a manager.
    #[must_use]
    pub fn with_manager(mut self, manager: VolumeManager) -> Self {
        self.manager = Some(manager);
        self
    }

    /// See [`VolumeManager::acquire`].
    pub fn acquire<'a>(&'a self, pod: &'a Arc<Pod>) -> impl Future<Output = ()> + Send + 'a {
        let published = self.manager.as_ref().map(|manager| manager.acquire(pod));
        async move {
            if let Some(published) = published {
                published.await;
            }
        }
    }

    /// See [`VolumeManager::pods`].
    pub fn managed_pods(&self) -> Vec<String> {
        self.manager.iter().flat_map(VolumeManager::pods).collect()
    }

    /// See [`VolumeManager::has_pod`].
    pub fn manages(&self, uid: &str) -> bool {
        self.manager.as_ref().is_some_and(|it| it.has_pod(uid))
    }

    /// A pod's volume by name; `None` if the manager does not provide it.
    pub(super) fn managed(&self, pod: &Pod, name: &str) -> Result<Option<Mounted>, VolumeError> {
        let Some(volume) = volumes(pod).find(|it| it.name == name && is_managed(it)) else {
            return Ok(None);
        };
        let uid = pod.uid();
        let mounted = self.manager.as_ref().and_then(|it| it.mounted(uid, volume));
        let missing = || VolumeError::NotMounted(name.to_owned());
        mounted.ok_or_else(missing).map(Some)
    }

    /// The host's path of a managed volume that one of the pod's containers can write to.
    pub fn writable_path(&self, pod: &Pod, name: &str) -> Option<PathBuf> {
        let containers = pod.all_containers();
        let mut mounts = containers.flat_map(|it| it.volume_mounts.iter().flatten());
        mounts.find(|it| it.name == name && it.read_only != Some(true))?;
        let mounted = self.managed(pod, name).ok()??;
        (!mounted.read_only).then_some(mounted.path)
    }

    /// Gives a container its block devices, and the supplemental groups of the pod's volumes.
    pub fn complete(
        &self,
        pod: &Pod,
        container: &Container,
        spec: &mut ContainerSpec,
    ) -> Result<(), VolumeError> {
        for device in container.volume_devices.iter().flatten() {
            let missing = || VolumeError::NotMounted(device.name.clone());
            let volume = self.managed(pod, &device.name)?.ok_or_else(missing)?;
            spec.devices.push(Device {
                source: volume.path,
                target: pintle_image::process::clean(Path::new(&device.device_path)),
                readonly: volume.read_only,
                ..Device::default()
            });
        }
        let groups = &mut spec.user.supplementary_groups;
        for group in volumes(pod).filter_map(|it| self.managed(pod, &it.name).ok()??.group) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        Ok(())
    }
}
