//! Volumes of CSI drivers, as the kubelet's pkg/volume/csi provides them.
//!
//! Watches the drivers' registrations, the Node and the CSINode; changes the last two, and calls
//! the drivers' Node service for the volume manager. Attaching is the control plane's job.
//!
//! - `registration`: which drivers are on this node.
//! - `node_info`: what the cluster knows about them.
//! - `spec`: a volume and its CSIDriver → the fields of requests (pure).
//! - `files`: the kubelet's paths and `vol_data.json`.
//! - `tokens`: service-account tokens for `tokenRequests`.
//! - `client`: a driver's capabilities and errors.

mod client;
mod files;
mod node_info;
mod registration;
mod spec;
mod tokens;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, SecretReference};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage;
use pintle_macros::async_trait;
use pintle_proto::csi::node_client::NodeClient;
use pintle_proto::csi::node_service_capability::rpc::Type as Capability;
use pintle_proto::csi::volume_usage::Unit;
use pintle_proto::csi::{
    CapacityRange, NodeExpandVolumeRequest, NodeGetVolumeStatsRequest, NodePublishVolumeRequest,
    NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest,
};
use pintle_view::{Clock, ClusterState, ControlPlane, PodChange, StorageChange};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::bind;
use crate::kubelet_dir::KubeletDir;
use crate::plugin::{
    Plan, PluginError, Publication, Published, Source, Stats, Target, Volume, VolumePlugin,
    blocking,
};
use crate::sockets::client::{CallError, call, call_with_backoff};
use client::{Capabilities, TIMEOUT};
use files::DataFile;
use registration::{Driver, Registry};
use spec::Spec;

const NAME: &str = "kubernetes.io/csi";
/// The interval of `requiresRepublish`: the kubelet's default sync period.
const REPUBLISH: Duration = Duration::from_mins(1);

/// A map in a CSI request.
type Map = HashMap<String, String>;

/// The controller removes a volume from the Node's status before it detaches it.
pub(crate) fn check_attached(
    node: Option<&k8s_openapi::api::core::v1::Node>,
    volume: &Volume,
) -> Result<(), PluginError> {
    let attached = node.and_then(|node| node.status.as_ref()?.volumes_attached.as_ref());
    if attached
        .into_iter()
        .flatten()
        .any(|it| it.name == volume.unique_name)
    {
        return Ok(());
    }
    let message = "Volume not attached according to node status";
    Err(PluginError::Waiting(message.to_owned()))
}

/// The CSI volume plugin.
pub struct Csi {
    node_name: String,
    kubelet_dir: KubeletDir,
    state: ClusterState,
    control_plane: Arc<dyn ControlPlane>,
    clock: Clock,
    registry: watch::Sender<Registry>,
    tokens: tokens::Cache,
    /// Changes when a driver has registered, or a volume has been attached.
    changes: watch::Sender<()>,
    /// Changes with the Node, the CSINode and the CSIDrivers.
    objects: watch::Sender<()>,
    /// Held while the Node and the CSINode are read, changed and written.
    writing: tokio::sync::Mutex<()>,
}

impl Csi {
    /// The plugin. It knows no driver until one registers.
    pub fn new(
        node_name: String,
        kubelet_dir: KubeletDir,
        state: ClusterState,
        control_plane: Arc<dyn ControlPlane>,
        clock: Clock,
    ) -> Self {
        Self {
            node_name,
            kubelet_dir,
            state,
            control_plane,
            clock,
            registry: watch::Sender::default(),
            tokens: tokens::Cache::default(),
            changes: watch::Sender::default(),
            objects: watch::Sender::default(),
            writing: tokio::sync::Mutex::default(),
        }
    }

    /// Keeps the Node and the CSINode up to date until `shutdown`.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = self.follow_objects() => {}
            () = Box::pin(self.prune_node_info()) => {}
        }
    }

    async fn follow_objects(&self) {
        let (mut node, mut storage) = (self.state.subscribe_pods(), self.state.subscribe_storage());
        let mut attached = None;
        loop {
            tokio::select! {
                Some(change) = node.recv() => {
                    let PodChange::Node(node) = change else { continue };
                    let now = node.and_then(|it| it.status.as_ref()?.volumes_attached.clone());
                    if now != attached {
                        attached = now;
                        self.changes.send_replace(());
                    }
                }
                Some(change) = storage.recv() => {
                    use StorageChange::{CsiNode, Driver, Support};
                    if !matches!(change, CsiNode | Driver(_) | Support(_)) {
                        continue;
                    }
                }
                else => return,
            }
            self.objects.send_replace(());
        }
    }

    fn spec<'a>(&self, source: &'a Source, pod_uid: &str) -> Result<Spec<'a>, PluginError> {
        Spec::new(source, pod_uid, |driver| self.state.csi_driver(driver))
            .ok_or_else(|| PluginError::Failed(format!("{NAME}: not a CSI volume")))
    }

    fn driver(&self, spec: &Spec<'_>) -> Result<Arc<Driver>, PluginError> {
        self.registry.borrow().get(spec.driver).ok_or_else(|| {
            PluginError::Waiting(format!(
                "driver name {} not found in the list of registered CSI drivers",
                spec.driver
            ))
        })
    }

    /// A failure is final: no request about the volume has been sent.
    async fn open(
        &self,
        spec: &Spec<'_>,
    ) -> Result<(NodeClient<Channel>, Capabilities), PluginError> {
        let driver = self.driver(spec)?;
        let opened = Box::pin(client::open(&driver.endpoint)).await;
        opened.map_err(|error| {
            PluginError::Failed(format!(
                "failed to get the capabilities of CSI driver {}: {error}",
                spec.driver
            ))
        })
    }

    /// The attacher's `publishContext`, once the volume is attached.
    fn publish_context(&self, spec: &Spec<'_>) -> Result<Map, PluginError> {
        if !spec.is_attachable() {
            return Ok(Map::new());
        }
        let name = storage::attachment_name(spec.driver, &spec.handle, &self.node_name);
        let waiting = |reason: &str| {
            Err(PluginError::Waiting(format!(
                "VolumeAttachment {name} {reason}"
            )))
        };
        let Some(attachment) = self.state.volume_attachment(&name) else {
            return waiting("does not exist yet");
        };
        if attachment.is_deleting() {
            return waiting("is being deleted");
        }
        let status = attachment.status.clone().unwrap_or_default();
        if status.attached {
            return Ok(status.attachment_metadata.into_iter().flatten().collect());
        }
        let Some(error) = status.attach_error else {
            return waiting(&format!("is waiting for the attacher of {}", spec.driver));
        };
        if error.error_code == Some(tonic::Code::ResourceExhausted.into()) {
            self.driver(spec)?.exhausted.notify_one();
        }
        waiting(&format!("failed: {}", error.message.unwrap_or_default()))
    }

    fn secrets(&self, reference: Option<&SecretReference>) -> Result<Map, PluginError> {
        let Some(reference) = reference else {
            return Ok(Map::new());
        };
        let namespace = reference.namespace.as_deref().unwrap_or_default();
        let name = reference.name.as_deref().unwrap_or_default();
        let secret = self.state.secret(namespace, name).ok_or_else(|| {
            PluginError::Waiting(format!(
                "failed to find the secret {name} in the namespace {namespace}"
            ))
        })?;
        let entries = secret.data.iter().flatten();
        entries
            .map(|(key, value)| match std::str::from_utf8(&value.0) {
                Ok(value) => Ok((key.clone(), value.to_owned())),
                Err(_) => Err(PluginError::Waiting(format!(
                    "invalid key {key} of the secret {namespace}/{name}: CSI requires UTF-8"
                ))),
            })
            .collect()
    }

    /// A path as the driver sees it.
    fn for_driver(&self, path: &Path) -> String {
        let path = self.kubelet_dir.to_standard(path);
        path.to_string_lossy().into_owned()
    }

    /// The staging path of requests; empty if the driver does not stage.
    fn staging_path(&self, volume: &Volume, capabilities: &Capabilities) -> String {
        let path = volume.staging_path.as_deref();
        let path = path.filter(|_| capabilities.has(Capability::StageUnstageVolume));
        path.map_or_default(|path| self.for_driver(path))
    }
}

/// Unmounts a volume that its driver no longer knows, as when it was deleted right after a force-deleted pod.
/// The kubelet retries for ever, and leaks the mount and the attachment.
async fn unmount_if_unknown(result: Result<(), CallError>, path: &Path) -> Result<(), PluginError> {
    match result {
        Err(error) if error.is_not_found() => {
            let (error, path) = (error.to_string(), path.to_owned());
            tracing::warn!(
                ?path,
                error,
                "unmounting a volume that its CSI driver does not know"
            );
            blocking(move || bind::unmount(&path)).await
        }
        result => Ok(result?),
    }
}

#[async_trait]
impl VolumePlugin for Csi {
    fn name(&self) -> &'static str {
        NAME
    }

    fn supports(&self, source: &Source) -> bool {
        Spec::new(source, "", |_| None).is_some()
    }

    fn plan(&self, source: &Source, pod: &Pod) -> Result<Plan, PluginError> {
        let uid = pod.uid();
        let spec = self.spec(source, uid)?;
        let root = self.kubelet_dir.path();
        Ok(Plan {
            unique_name: match source {
                Source::Persistent(_) => storage::unique_name(spec.driver, &spec.handle),
                Source::Inline(volume) => format!("{NAME}/{uid}-{}", volume.name),
            },
            attachable: spec.is_attachable(),
            staging_path: files::staging_path(root, &spec),
            target: Target::Managed(files::target_path(root, source, uid)),
        })
    }

    fn ready(&self, volume: &Volume) -> Result<(), PluginError> {
        let spec = self.spec(&volume.source, "")?;
        self.driver(&spec)?;
        spec.check_lifecycle_mode()?;
        self.publish_context(&spec)?;
        if spec.is_attachable() {
            check_attached(self.state.node().as_deref(), volume)?;
        }
        Ok(())
    }

    fn changes(&self) -> Option<watch::Receiver<()>> {
        Some(self.changes.subscribe())
    }

    async fn stage(&self, volume: &Volume, first: &Publication) -> Result<(), PluginError> {
        let spec = self.spec(&volume.source, "")?;
        let (Some(source), Some(path)) = (spec.persistent(), &volume.staging_path) else {
            return Ok(());
        };
        if spec.is_attachable() {
            // The local copy of the Node may be older than the write of `volumesInUse`.
            let node = self.control_plane.get(None, &self.node_name).await;
            let node = node
                .map_err(|error| PluginError::Failed(format!("failed to get the Node: {error}")))?;
            check_attached(Some(&node), volume)?;
        }
        let publish_context = self.publish_context(&spec)?;
        let (mut client, capabilities) = self.open(&spec).await?;
        let is_staged = capabilities.has(Capability::StageUnstageVolume);
        let secrets = self.secrets(source.node_stage_secret_ref.as_ref().filter(|_| is_staged))?;
        let data = DataFile::of_staging(self.kubelet_dir.path(), &volume.source, path);
        data.write(&spec, &self.node_name)?;
        if !is_staged {
            return Ok(());
        }
        let request = NodeStageVolumeRequest {
            volume_id: spec.handle.clone(),
            publish_context,
            staging_target_path: self.for_driver(path),
            volume_capability: Some(spec.capability(&capabilities, first.fs_group)),
            secrets: secrets.clone(),
            volume_context: spec.attributes(),
        };
        let key = format!("stage {}", volume.unique_name);
        let result =
            call_with_backoff(&key, request, TIMEOUT, |it| client.node_stage_volume(it)).await;
        let result = result.map_err(|error| error.redact(secrets.values()).into());
        data.remove_after_failure(result.map(drop))
    }

    async fn unstage(&self, volume: &Volume) -> Result<(), PluginError> {
        let Some(path) = &volume.staging_path else {
            return Ok(());
        };
        let spec = self.spec(&volume.source, "")?;
        let (mut client, capabilities) = self.open(&spec).await?;
        if capabilities.has(Capability::StageUnstageVolume) {
            let request = NodeUnstageVolumeRequest {
                volume_id: spec.handle.clone(),
                staging_target_path: self.for_driver(path),
            };
            let key = format!("unstage {}", volume.unique_name);
            let result =
                call_with_backoff(&key, request, TIMEOUT, |it| client.node_unstage_volume(it))
                    .await;
            unmount_if_unknown(result.map(drop), path).await?;
        }
        DataFile::of_staging(self.kubelet_dir.path(), &volume.source, path).remove()
    }

    async fn publish(
        &self,
        volume: &Volume,
        publication: &Publication,
        pod: &Pod,
    ) -> Result<Published, PluginError> {
        let spec = self.spec(&volume.source, &publication.pod_uid)?;
        let publish_context = self.publish_context(&spec)?;
        let mut secrets = self.secrets(spec.publish_secret(&publication.namespace).as_ref())?;
        let mut volume_context = spec.attributes();
        volume_context.extend(spec.pod_info(pod));
        let tokens = self.tokens(&spec, pod).await?;
        let mut sensitive: Vec<String> = secrets.values().cloned().collect();
        sensitive.extend(tokens.values().filter_map(|status| status.token.clone()));
        if !tokens.is_empty() {
            let in_secrets = spec.option(|it| it.service_account_token_in_secrets);
            let map = if in_secrets {
                &mut secrets
            } else {
                &mut volume_context
            };
            map.insert(
                tokens::KEY.to_owned(),
                serde_json::json!(tokens).to_string(),
            );
        }
        let (mut client, capabilities) = self.open(&spec).await?;
        let request = NodePublishVolumeRequest {
            volume_id: spec.handle.clone(),
            publish_context,
            staging_target_path: self.staging_path(volume, &capabilities),
            target_path: self.for_driver(publication.target.path()),
            volume_capability: Some(spec.capability(&capabilities, publication.fs_group)),
            readonly: publication.read_only,
            secrets,
            volume_context,
        };
        let data = DataFile::of_target(self.kubelet_dir.path(), &volume.source, publication);
        data.write(&spec, &self.node_name)?;
        let key = format!("publish {}", volume.unique_name);
        let result =
            call_with_backoff(&key, request, TIMEOUT, |it| client.node_publish_volume(it)).await;
        let result = result.map_err(|error| error.redact(&sensitive).into());
        data.remove_after_failure(result.map(drop))?;
        Ok(Published {
            apply_fs_group: spec.applies_fs_group(&capabilities),
            republish_after: spec.option(|it| it.requires_republish).then_some(REPUBLISH),
        })
    }

    async fn unpublish(
        &self,
        volume: &Volume,
        publication: &Publication,
    ) -> Result<(), PluginError> {
        let spec = self.spec(&volume.source, &publication.pod_uid)?;
        let (mut client, _) = self.open(&spec).await?;
        let request = NodeUnpublishVolumeRequest {
            volume_id: spec.handle.clone(),
            target_path: self.for_driver(publication.target.path()),
        };
        let key = format!("unpublish {}", volume.unique_name);
        let result = call_with_backoff(&key, request, TIMEOUT, |it| {
            client.node_unpublish_volume(it)
        })
        .await;
        unmount_if_unknown(result.map(drop), publication.target.path()).await?;
        self.tokens.forget(&publication.pod_uid);
        DataFile::of_target(self.kubelet_dir.path(), &volume.source, publication).remove()
    }

    async fn expand(
        &self,
        volume: &Volume,
        publication: &Publication,
        bytes: u64,
    ) -> Result<(), PluginError> {
        let spec = self.spec(&volume.source, &publication.pod_uid)?;
        let (mut client, capabilities) = self.open(&spec).await?;
        if !capabilities.has(Capability::ExpandVolume) {
            return Ok(());
        }
        let reference = spec
            .persistent()
            .and_then(|it| it.node_expand_secret_ref.as_ref());
        let secrets = self.secrets(reference)?;
        let request = NodeExpandVolumeRequest {
            volume_id: spec.handle.clone(),
            volume_path: self.for_driver(publication.target.path()),
            capacity_range: Some(CapacityRange {
                required_bytes: i64::try_from(bytes).unwrap_or(i64::MAX),
                limit_bytes: 0,
            }),
            staging_target_path: self.staging_path(volume, &capabilities),
            volume_capability: Some(spec.capability(&capabilities, None)),
            secrets: secrets.clone(),
        };
        let key = format!("expand {}", volume.unique_name);
        let result =
            call_with_backoff(&key, request, TIMEOUT, |it| client.node_expand_volume(it)).await;
        match result.map_err(|error| error.redact(secrets.values())) {
            Ok(_) => Ok(()),
            Err(error) if error.is_infeasible() => Err(PluginError::Infeasible(error.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    async fn stats(
        &self,
        volume: &Volume,
        publication: &Publication,
    ) -> Result<Option<Stats>, PluginError> {
        let spec = self.spec(&volume.source, &publication.pod_uid)?;
        let (mut client, capabilities) = self.open(&spec).await?;
        if !capabilities.has(Capability::GetVolumeStats) {
            return Ok(None);
        }
        let request = NodeGetVolumeStatsRequest {
            volume_id: spec.handle.clone(),
            volume_path: self.for_driver(publication.target.path()),
            staging_target_path: self.staging_path(volume, &capabilities),
        };
        let response = call(request, TIMEOUT, |it| client.node_get_volume_stats(it)).await?;
        let usage = |unit: Unit| {
            let usage = response.usage.iter().find(|it| it.unit() == unit);
            let values = usage.map(|it| [it.total, it.used, it.available]);
            values.map_or([None; 3], |all| all.map(|it| u64::try_from(it).ok()))
        };
        let [capacity_bytes, used_bytes, available_bytes] = usage(Unit::Bytes);
        let [inodes, inodes_used, inodes_free] = usage(Unit::Inodes);
        let condition = response.volume_condition.as_ref();
        let condition = condition.filter(|_| capabilities.has(Capability::VolumeCondition));
        Ok(Some(Stats {
            capacity_bytes,
            used_bytes,
            available_bytes,
            inodes,
            inodes_used,
            inodes_free,
            abnormal: condition.map(|it| it.abnormal),
        }))
    }
}
