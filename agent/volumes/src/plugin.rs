//! The interface between the node's volume manager and the kinds of storage it mounts.
//!
//! The manager calls, for one volume (one [`Plan::unique_name`]) never two at a time:
//!
//! ```text
//! plan ─▶ [volumesInUse] ─▶ ready ─▶ stage ─▶ publish (per pod) ─▶ fsGroup, expand
//!                                   unstage ◀─ unpublish (per pod)
//! ```
//!
//! It records the [`Volume`] and the [`Publication`] on disk before `stage` and `publish`, and
//! passes the recorded values to `unpublish` and `unstage`, when the API objects may be gone.
//! So a plugin keeps no state of its own. Every operation must be idempotent: it is repeated after
//! a crash or a reboot, and undone even if it never began.
//!
//! An operation runs in a task of its own and may take as long as it needs; the manager reports a
//! slow one in an Event. It must not block its thread: see [`blocking`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{self as core, PersistentVolume, PersistentVolumeSpec, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_macros::async_trait;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Why an operation did not succeed. The text goes into the `FailedMount` Event.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PluginError {
    /// Nothing was done because something is missing: a driver, an attachment, a Secret. Retried as
    /// soon as a storage object, a Secret or [`VolumePlugin::changes`] changes, and reported only
    /// if it lasts.
    #[error("{0}")]
    Waiting(String),
    /// The operation failed and left nothing behind. Retried with backoff.
    #[error("{0}")]
    Failed(String),
    /// The operation may have taken effect or still may, as after a timeout. Retried with backoff,
    /// and undone when the volume is no longer needed.
    #[error("{0}")]
    Uncertain(String),
    /// Of `expand`: the volume cannot have this size (`NodeResizeInfeasible`).
    #[error("{0}")]
    Infeasible(String),
}

/// The definition of a volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Source {
    /// The volume bound to a claim of the pod, without status and managed fields.
    Persistent(Box<PersistentVolume>),
    /// An entry of the pod's `spec.volumes`.
    Inline(Box<core::Volume>),
}

impl Source {
    /// The name of the PersistentVolume, or of the inline volume in its pod.
    pub fn name(&self) -> &str {
        match self {
            Self::Persistent(volume) => volume.name(),
            Self::Inline(volume) => &volume.name,
        }
    }

    /// The spec of a PersistentVolume.
    pub fn persistent(&self) -> Option<&PersistentVolumeSpec> {
        match self {
            Self::Persistent(volume) => volume.spec.as_ref(),
            Self::Inline(_) => None,
        }
    }

    /// An inline volume.
    pub fn inline(&self) -> Option<&core::Volume> {
        match self {
            Self::Persistent(_) => None,
            Self::Inline(volume) => Some(volume),
        }
    }

    /// Whether `volumeMode` is `Block`.
    pub fn is_block(&self) -> bool {
        self.persistent()
            .is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
    }

    /// `mountOptions`.
    pub fn mount_options(&self) -> &[String] {
        self.persistent()
            .and_then(|spec| spec.mount_options.as_deref())
            .unwrap_or_default()
    }

    /// The argument of `mount -o`.
    pub(super) fn joined_options(&self, read_only: bool) -> String {
        let mut options = vec!["defaults"];
        options.extend(self.mount_options().iter().map(String::as_str));
        options.extend(read_only.then_some("ro"));
        options[usize::from(options.len() > 1)..].join(",")
    }

    /// A [`Plan::unique_name`] for storage that only this definition identifies. It has the UID,
    /// because a PersistentVolume may be recreated with another path.
    pub(super) fn unique_name(&self, plugin: &str, pod: &Pod) -> String {
        let owner = match self {
            Self::Persistent(volume) => &volume.metadata,
            Self::Inline(_) => &pod.metadata,
        };
        let uid = owner.uid.as_deref().unwrap_or_default();
        format!("{plugin}/{uid}/{}", self.name())
    }

    /// Fails for `volumeMode: Block`.
    pub(super) fn refuse_block(&self, kind: &str) -> Result<(), PluginError> {
        if !self.is_block() {
            return Ok(());
        }
        Err(PluginError::Failed(format!(
            "invalid volumeMode Block of volume {}: {kind} volumes are file systems",
            self.name()
        )))
    }
}

/// How a plugin will provide a volume to a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Identifies the volume on the node, and in `volumesInUse`: for CSI
    /// `kubernetes.io/csi/DRIVER^HANDLE`. That of an inline volume must contain the pod's UID.
    pub unique_name: String,
    /// Whether the volume is listed in the node's `volumesInUse` from before `ready` until after
    /// `unstage`.
    pub attachable: bool,
    /// A directory below the kubelet directory. The manager creates it before `stage`, and after
    /// `unstage` removes it and its parents if they are empty. `stage` is called also without one.
    pub staging_path: Option<PathBuf>,
    /// Where the pod finds the volume after `publish`.
    pub target: Target,
}

/// The directory that is mounted into containers, or the block device that is given to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Target {
    /// A path below the kubelet directory (see [`pod_volume_dir`]) that `publish` creates. The
    /// manager creates its parent first, and after `unpublish` removes it and its parents if they
    /// are empty.
    Managed(PathBuf),
    /// A path that exists anyway. The manager neither creates nor removes it.
    Host(PathBuf),
}

impl Target {
    /// The path on the host.
    pub fn path(&self) -> &Path {
        let (Self::Managed(path) | Self::Host(path)) = self;
        path
    }
}

/// `KUBELET_DIR/pods/UID/volumes/kubernetes.io~csi/NAME` for the plugin `kubernetes.io/csi`, with
/// `volumeDevices` in place of `volumes` for a block volume.
pub fn pod_volume_dir(kubelet_dir: &Path, pod_uid: &str, plugin: &str, source: &Source) -> PathBuf {
    let kind = if source.is_block() {
        "volumeDevices"
    } else {
        "volumes"
    };
    let pod = kubelet_dir.join("pods").join(pod_uid);
    pod.join(kind)
        .join(plugin.replace('/', "~"))
        .join(source.name())
}

/// A volume on this node. Stored in the manager's record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// [`VolumePlugin::name`].
    pub plugin: String,
    /// [`Plan::unique_name`].
    pub unique_name: String,
    /// [`Plan::attachable`].
    pub attachable: bool,
    /// [`Plan::staging_path`].
    pub staging_path: Option<PathBuf>,
    /// Its latest known definition.
    pub source: Source,
}

/// The use of a volume by one pod. Stored in the manager's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Publication {
    /// UID of the pod.
    pub pod_uid: String,
    /// Namespace of the pod and of the claim.
    pub namespace: String,
    /// Name of the pod.
    pub pod_name: String,
    /// Name of the claim; `None` for an inline volume.
    pub claim: Option<String>,
    /// [`Plan::target`].
    pub target: Target,
    /// `readOnly` of the pod's `persistentVolumeClaim`, `csi`, `iscsi` or `nfs` source, or of the
    /// PersistentVolume's.
    pub read_only: bool,
    /// The pod's `fsGroup`, unless the claim ignores it.
    pub fs_group: Option<u32>,
}

/// The result of `publish`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// Whether the manager gives the files to the pod's `fsGroup`. It never does so for a read-only
    /// or block volume.
    pub apply_fs_group: bool,
    /// Call `publish` again after this long, for as long as the pod runs (`requiresRepublish`). A
    /// failure of that call leaves the volume published.
    pub republish_after: Option<std::time::Duration>,
}

/// Usage of a volume; a value that the plugin does not know is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Size in bytes.
    pub capacity_bytes: Option<u64>,
    /// Bytes in use.
    pub used_bytes: Option<u64>,
    /// Bytes that can still be written.
    pub available_bytes: Option<u64>,
    /// Number of inodes.
    pub inodes: Option<u64>,
    /// Inodes in use.
    pub inodes_used: Option<u64>,
    /// Free inodes.
    pub inodes_free: Option<u64>,
    /// Whether the driver reports an abnormal volume condition.
    pub abnormal: Option<bool>,
}

/// One kind of storage.
#[async_trait]
pub trait VolumePlugin: Send + Sync + 'static {
    /// Identifies the plugin in records, so it never changes: `kubernetes.io/csi`.
    fn name(&self) -> &'static str;

    /// Whether this plugin provides the volume. The first plugin that does is used.
    fn supports(&self, source: &Source) -> bool;

    /// Names the volume and its paths, without I/O. Called until it succeeds once for a pod.
    fn plan(&self, source: &Source, pod: &Pod) -> Result<Plan, PluginError>;

    /// Whether `stage` and `publish` can be tried: the driver is registered, the volume attached.
    /// Without I/O. Nothing is recorded while it fails, so the pod can be deleted without the driver.
    fn ready(&self, _volume: &Volume) -> Result<(), PluginError> {
        Ok(())
    }

    /// Changes when an operation that failed or waited is worth retrying at once, as after a driver
    /// has registered. The manager watches the API objects itself.
    fn changes(&self) -> Option<watch::Receiver<()>> {
        None
    }

    /// Whether `fsGroup` is applied only for a pod that is the volume's only user.
    fn applies_fs_group_once(&self) -> bool {
        false
    }

    /// Prepares the volume once for all pods of the node. `first` is the use that causes it.
    async fn stage(&self, _volume: &Volume, _first: &Publication) -> Result<(), PluginError> {
        Ok(())
    }

    /// Undoes `stage`, after the last `unpublish`.
    async fn unstage(&self, _volume: &Volume) -> Result<(), PluginError> {
        Ok(())
    }

    /// Makes the volume appear at the publication's target.
    async fn publish(
        &self,
        volume: &Volume,
        publication: &Publication,
        pod: &Pod,
    ) -> Result<Published, PluginError>;

    /// Undoes `publish`. The pod's containers have ended and its subPath mounts are gone.
    async fn unpublish(
        &self,
        volume: &Volume,
        publication: &Publication,
    ) -> Result<(), PluginError>;

    /// Grows a published volume to `bytes`, the PersistentVolume's capacity, when the claim awaits
    /// that (`NodeResizePending`). `volume` has the current PersistentVolume. The manager updates
    /// the claim. Succeeds if the node has nothing to do.
    async fn expand(
        &self,
        _volume: &Volume,
        _publication: &Publication,
        _bytes: u64,
    ) -> Result<(), PluginError> {
        Ok(())
    }

    /// Usage of a published volume; `None` if the plugin reports none. Unlike the other operations it
    /// may run beside one of them, but not beside itself.
    async fn stats(
        &self,
        _volume: &Volume,
        _publication: &Publication,
    ) -> Result<Option<Stats>, PluginError> {
        Ok(None)
    }
}

/// Usage of the published volumes, by namespace and name of the claim.
pub type ClaimStats = BTreeMap<(String, String), Stats>;

/// Runs system calls that may hang on a dead mount or device. They get a thread of their own:
/// tokio's blocking pool is bounded, and the runtime waits for it at shutdown.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, PluginError> + Send + 'static,
) -> Result<T, PluginError> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("volume".to_owned())
        .spawn(move || sender.send(work()).is_ok())
        .map_err(|error| PluginError::Failed(format!("failed to start a thread: {error}")))?;
    let panicked = || Err(PluginError::Uncertain("the operation panicked".to_owned()));
    result.await.unwrap_or_else(|_closed| panicked())
}
