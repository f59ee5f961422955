//! `image` volumes: the layers of an image as one read-only overlay.
//!
//! The pod worker pulls the image along with that of the first container that mounts it, and pins the result in
//! `agent/pods/<uid>/image-volumes/<name>`, so that all containers and all their restarts see the same content. While the
//! overlay is mounted, the image store counts it as a container, which keeps the layers even if the image is removed.

use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{
    Container, ImageVolumeSource, ImageVolumeStatus, Pod, PodStatus, VolumeMountStatus,
    VolumeStatus,
};
use parking_lot::Mutex;
use pintle_image::RootfsSpec;
use pintle_kube_types::access::prelude::*;
use pintle_util::atomic::{self, Durability};
use pintle_view::pod::volumes;
use rustix::mount::MountFlags;

use crate::directory::make_directory;
use crate::{VolumeError, Volumes};

/// In a pod's directory.
const PINS: &str = "image-volumes";
/// `f_type` of an overlay (linux/magic.h).
const OVERLAY_MAGIC: i64 = 0x794c_7630;

/// The containers of a pod start concurrently; only one of them may pin or mount a volume.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

/// One `image` volume of a pod.
#[derive(Debug)]
pub struct ImageVolume {
    /// Its name in the pod.
    pub name: String,
    /// Its reference and pull policy.
    pub source: ImageVolumeSource,
    /// Its name in the image store.
    pub id: String,
    pin: PathBuf,
    mount_point: PathBuf,
}

impl Volumes {
    /// The `image` volumes that a container mounts.
    pub fn image_volumes(&self, pod: &Pod, container: &Container) -> Vec<ImageVolume> {
        let uid = pod.uid();
        let mounts = container.volume_mounts.as_deref().unwrap_or_default();
        volumes(pod)
            .filter_map(|volume| Some((&volume.name, volume.image.as_ref()?)))
            .filter(|(name, _)| mounts.iter().any(|mount| mount.name == **name))
            .map(|(name, source)| ImageVolume {
                name: name.clone(),
                source: source.clone(),
                id: store_id(uid, name),
                pin: self.pod_dir(uid).join(PINS).join(name),
                mount_point: self.memory_path(uid, name),
            })
            .collect()
    }

    /// The layers of a mounted `image` volume if the pod has a user namespace. An overlay cannot be idmapped, so the
    /// shim mounts one of its own.
    pub(super) fn layers_to_idmap(
        &self,
        pod: &Pod,
        name: &str,
    ) -> Result<Option<Vec<PathBuf>>, VolumeError> {
        if pod.spec.as_ref().and_then(|it| it.host_users) != Some(false)
            || !volumes(pod).any(|it| it.name == name && it.image.is_some())
        {
            return Ok(None);
        }
        let uid = pod.uid();
        let list = layer_list(&self.memory_path(uid, name));
        let layers = std::fs::read(&list).and_then(|json| Ok(serde_json::from_slice(&json)?));
        layers.map(Some).map_err(VolumeError::file("read", &list))
    }

    /// Adds `volumeMounts` to the status of each container, with the image that each `image` volume resolved to.
    pub fn report_mounts<'a>(
        &self,
        pod: &Pod,
        container: impl Fn(&str) -> Option<&'a Container>,
        status: &mut PodStatus,
    ) {
        let lists = [
            &mut status.init_container_statuses,
            &mut status.container_statuses,
            &mut status.ephemeral_container_statuses,
        ];
        for status in lists.into_iter().flatten().flatten() {
            let Some(container) = container(&status.name) else {
                continue;
            };
            let mounts = mount_statuses(container, &self.image_volumes(pod, container));
            status.volume_mounts = (!mounts.is_empty()).then_some(mounts);
        }
    }

    /// The names of a pod's volumes in the image store, to be released once they are unmounted.
    pub fn image_ids(&self, uid: &str) -> Vec<String> {
        pinned_ids(&self.pod_dir(uid))
    }
}

impl ImageVolume {
    /// The image that the volume was resolved to, in the form of a container's `imageID`.
    pub fn pinned(&self) -> Option<String> {
        let pinned = std::fs::read_to_string(&self.pin).ok();
        pinned.filter(|image| !image.is_empty())
    }

    /// Pins an image, unless another container has replaced the pin `stale` meanwhile.
    pub fn pin(&self, stale: Option<&str>, image: &str) -> Result<(), VolumeError> {
        let _exclusive = EXCLUSIVE.lock();
        if self.pinned().as_deref() != stale {
            return Ok(());
        }
        make_directory(self.pin.parent().unwrap_or(&self.pin), 0o700)?;
        // Not synced: after a power failure nothing is mounted, and the reference is resolved again.
        atomic::write(&self.pin, image.as_bytes(), 0o666, Durability::Unsynced)
            .map_err(VolumeError::file("write", &self.pin))
    }

    /// Whether the overlay is mounted. The directory below it is on a tmpfs.
    pub fn is_mounted(&self) -> bool {
        rustix::fs::statfs(&self.mount_point).is_ok_and(|info| info.f_type == OVERLAY_MAGIC)
    }

    /// Mounts the layers of the pinned image. Idempotent.
    pub async fn mount(self, layers: RootfsSpec) -> Result<(), VolumeError> {
        tokio::task::spawn_blocking(move || {
            let _exclusive = EXCLUSIVE.lock();
            if self.is_mounted() {
                return Ok(());
            }
            make_directory(&self.mount_point, 0o755)?;
            let list = layer_list(&self.mount_point);
            let paths: Vec<_> = std::iter::once(&layers.upper)
                .chain(&layers.lowers)
                .collect();
            (serde_json::to_vec(&paths).map_err(io::Error::from))
                .and_then(|json| std::fs::write(&list, json))
                .map_err(VolumeError::file("write", &list))?;
            mount_overlay(&layers, &self.mount_point)
                .map_err(VolumeError::file("mount an image on", &self.mount_point))
        })
        .await
        .map_err(|_error: tokio::task::JoinError| VolumeError::Aborted)?
    }
}

/// The names in the image store of the volumes of all pods.
pub fn live_ids(pods_dir: &Path) -> Vec<String> {
    let pods = std::fs::read_dir(pods_dir).into_iter().flatten().flatten();
    pods.flat_map(|pod| pinned_ids(&pod.path())).collect()
}

fn pinned_ids(pod_dir: &Path) -> Vec<String> {
    let uid = pod_dir.file_name().unwrap_or_default().to_string_lossy();
    let pins = std::fs::read_dir(pod_dir.join(PINS));
    (pins.into_iter().flatten().flatten())
        .map(|pin| store_id(&uid, &pin.file_name().to_string_lossy()))
        .collect()
}

/// A file beside the mount point. No volume's name has a dot.
fn layer_list(mount_point: &Path) -> PathBuf {
    mount_point.with_extension("layers")
}

/// The dots keep it apart from the IDs of containers.
fn store_id(uid: &str, name: &str) -> String {
    format!("volume.{uid}.{name}")
}

fn mount_statuses(container: &Container, images: &[ImageVolume]) -> Vec<VolumeMountStatus> {
    let mounts = container.volume_mounts.iter().flatten();
    mounts
        .map(|mount| {
            let volume = images.iter().find(|volume| volume.name == mount.name);
            let read_only = mount.read_only.filter(|read_only| *read_only);
            let recursive = match mount.recursive_read_only.as_deref() {
                Some("Enabled" | "IfPossible") => "Enabled",
                _ => "Disabled",
            };
            VolumeMountStatus {
                name: mount.name.clone(),
                mount_path: mount.mount_path.clone(),
                read_only,
                recursive_read_only: read_only.map(|_| recursive.to_owned()),
                volume_status: volume.and_then(ImageVolume::pinned).map(|image_ref| {
                    let image = Some(ImageVolumeStatus { image_ref });
                    VolumeStatus { image }
                }),
            }
        })
        .collect()
}

/// An overlay without an upper layer needs two lower ones, so the store's empty `upper` directory lies on top.
fn mount_overlay(layers: &RootfsSpec, target: &Path) -> io::Result<()> {
    let paths = || std::iter::once(&layers.upper).chain(&layers.lowers);
    // Mount data is limited to one page. Below the store's root the names are short, and need no escaping.
    let root = (layers.upper.ancestors())
        .find(|root| paths().all(|path| path.starts_with(root)))
        .ok_or(io::ErrorKind::InvalidInput)?;
    let names: Vec<_> = paths()
        .map(|path| path.strip_prefix(root).unwrap_or(path).to_string_lossy())
        .collect();
    let data = CString::new(format!("lowerdir={}", names.join(":")))?;
    let target = std::path::absolute(target)?;
    let mount = || -> io::Result<()> {
        // The working directory becomes this thread's own.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS)?;
        std::env::set_current_dir(root)?;
        let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        rustix::mount::mount("overlay", &target, "overlay", flags, Some(data.as_c_str()))?;
        Ok(())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, mount)?;
        let panicked = |_| Err(io::Error::other("the mounting thread panicked"));
        thread.join().unwrap_or_else(panicked)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_container_decides_which_image_a_volume_has() {
        let pods = tempfile::tempdir().unwrap();
        let volume = ImageVolume {
            name: "data".to_owned(),
            source: ImageVolumeSource::default(),
            id: store_id("uid", "data"),
            pin: pods.path().join("uid").join(PINS).join("data"),
            mount_point: PathBuf::new(),
        };
        assert_eq!(volume.pinned(), None);
        volume.pin(None, "first").unwrap();
        volume.pin(None, "second").unwrap();
        assert_eq!(volume.pinned().as_deref(), Some("first"));
        volume.pin(Some("first"), "third").unwrap();
        assert_eq!(volume.pinned().as_deref(), Some("third"));
        assert_eq!(live_ids(pods.path()), [volume.id]);
    }
}
