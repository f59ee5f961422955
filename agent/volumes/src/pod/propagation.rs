//! The propagation of a container's mounts.

use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};
use pintle_kube_types::access::prelude::*;
use pintle_shim::spec::Propagation;
use pintle_view::pod::volumes;

use crate::propagation::{mount_of, share, share_kubelet_dir};
use crate::{VolumeError, Volumes};

fn requested(mount: &VolumeMount) -> Option<Propagation> {
    match mount.mount_propagation.as_deref()? {
        "HostToContainer" => Some(Propagation::HostToContainer),
        "Bidirectional" => Some(Propagation::Bidirectional),
        _ => Some(Propagation::Private),
    }
}

/// Whether later mounts may appear below a mount that did not ask for them. They are writable even if it is read-only,
/// which binds only an unprivileged container.
fn may_receive_mounts(container: &Container, mount: &VolumeMount) -> bool {
    let security = container.security_context.as_ref();
    let is_recursive = (mount.recursive_read_only.as_deref()).is_some_and(|it| it != "Disabled");
    mount.read_only != Some(true)
        || (security.and_then(|it| it.privileged) == Some(true) && !is_recursive)
}

impl Volumes {
    /// The propagation of a mount, once its `source` is fit for it.
    pub(super) fn propagation(
        &self,
        pod: &Pod,
        container: &Container,
        mount: &VolumeMount,
        source: &Path,
    ) -> Result<Propagation, VolumeError> {
        let warn = |message: String| {
            if let Some(manager) = &self.manager {
                manager.warn(pod, "MountPropagationUnavailable", message);
            }
        };
        let wanted = match requested(mount) {
            Some(Propagation::Private) => return Ok(Propagation::Private),
            Some(wanted) => wanted,
            None if !self.shows_pods(pod, mount, source) => return Ok(Propagation::Private),
            // The kubelet's emptyDirs are plain directories, which such a mount shows. Ours are mounts there.
            None if may_receive_mounts(container, mount) => Propagation::HostToContainer,
            None => {
                warn(format!(
                    "the volumes of later pods look empty in the read-only mount {}; hint: set mountPropagation: HostToContainer",
                    mount.mount_path
                ));
                return Ok(Propagation::Private);
            }
        };
        let config = &self.config;
        if source.starts_with(&config.memory_dir) || source.starts_with(&config.pods_dir) {
            return share(source, None).map(|()| wanted);
        }
        if source.starts_with(config.kubelet_dir.path()) {
            share_kubelet_dir(&config.kubelet_dir, &config.memory_dir)?;
        }
        let (path, holder) = mount_of(source)?;
        if holder.is_shared || (holder.is_slave && wanted == Propagation::HostToContainer) {
            return Ok(wanted);
        }
        let error = VolumeError::NotShared {
            path,
            mount: holder.point,
        };
        if wanted == Propagation::Bidirectional {
            return Err(error);
        }
        // The container still sees the mounts that exist when it starts.
        warn(error.to_string());
        Ok(wanted)
    }

    /// Whether it is a `hostPath` of the kubelet directory or of its `pods`.
    fn shows_pods(&self, pod: &Pod, mount: &VolumeMount, source: &Path) -> bool {
        let root = self.config.kubelet_dir.path();
        (source == root || source == root.join("pods"))
            && volumes(pod).any(|it| it.name == mount.name && it.host_path.is_some())
    }

    /// Shares the `emptyDir` volumes that have propagation, so that their aliases become their peers.
    pub(super) fn share_empty_dirs(&self, pod: &Pod, uid: &str) -> Result<(), VolumeError> {
        let mounts = pod
            .all_containers()
            .flat_map(|it| it.volume_mounts.iter().flatten());
        for mount in mounts.filter(|it| requested(it).is_some_and(|it| it != Propagation::Private))
        {
            if volumes(pod).any(|it| it.name == mount.name && it.empty_dir.is_some())
                && let Some(path) = self.path(pod, uid, &mount.name)
            {
                share(&path, None)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::SecurityContext;

    use super::*;

    #[test]
    fn a_read_only_mount_of_an_unprivileged_container_gets_no_writable_mounts() {
        for (privileged, read_only, recursive, expected) in [
            (false, false, None, true),
            (false, true, None, false),
            (true, true, None, true),
            (true, true, Some("Disabled"), true),
            (true, true, Some("IfPossible"), false),
        ] {
            let container = Container {
                security_context: Some(SecurityContext {
                    privileged: Some(privileged),
                    ..SecurityContext::default()
                }),
                ..Container::default()
            };
            let mount = VolumeMount {
                read_only: Some(read_only),
                recursive_read_only: recursive.map(str::to_owned),
                ..VolumeMount::default()
            };
            assert_eq!(
                may_receive_mounts(&container, &mount),
                expected,
                "{mount:?}"
            );
        }
    }
}
