//! The built-in volumes in backups.
//!
//! Before a backup reads the state, each node stores its volumes with restic, and this server writes the snapshots' IDs
//! to the PersistentVolumes. So a backup names the volume data that belongs to it, and retention keeps what the remaining
//! backups name. Nodes cannot write that annotation, and an ID is a hash of the data.

mod record;
mod relocate;
mod restore;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_api::stream::NodeProxy;
use pintle_backup::{Backup, BackupConfig, BackupError, Repository, Worker};
use pintle_client::{Client, EventRecorder, ListParams, Patch};
use pintle_kube_types::Status;
use pintle_proto::node::VolumeTarget;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::volume_target::Action;
use pintle_util::error::chain;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use record::LAST_BACKUP;
pub use record::{Saved, Volume, volumes_in};
pub use relocate::Replacements;

/// Nodes that upload at the same time. Each takes its volumes one by one.
const PARALLEL_NODES: usize = 8;
/// A backup can be due as a server starts, before its nodes have reconnected.
const CONNECT_GRACE: Duration = Duration::from_secs(30);
const ID_DIGITS: usize = 64;
const MAX_MESSAGE_CHARS: usize = 700;

#[derive(Debug, thiserror::Error)]
enum VolumeError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Api(#[from] Status),
    #[error(transparent)]
    Newer(#[from] pintle_util::formats::Newer),
    #[error(transparent)]
    NotConnected(Status),
    #[error("{0}")]
    Node(String),
    #[error("the node, or the server that it is connected to, predates volume backups: upgrade it")]
    OldNode,
    #[error("the node disconnected")]
    Disconnected,
    #[error("invalid response of the node: expected a snapshot ID")]
    Response,
    #[error("backup.volumes.timeout has passed")]
    Timeout,
    #[error("the volume has no backup")]
    NoBackup,
}

/// One server's part in backing up and restoring volumes.
pub(crate) struct VolumeBackups {
    config: BackupConfig,
    cluster: String,
    client: Client,
    nodes: Arc<dyn NodeProxy>,
    events: EventRecorder,
    worker: Mutex<Worker>,
    /// What each kept backup names, so that it is downloaded once.
    references: Mutex<BTreeMap<String, Vec<Saved>>>,
    /// The volumes that the last backup saved. Pruning another would discard its unfinished upload.
    fresh: Mutex<BTreeSet<String>>,
}

impl VolumeBackups {
    pub(crate) fn new(
        config: BackupConfig,
        cluster: &str,
        client: Client,
        nodes: Arc<dyn NodeProxy>,
    ) -> Self {
        Self {
            config,
            cluster: cluster.to_owned(),
            events: EventRecorder::new(&client, "backup"),
            client,
            nodes,
            worker: Mutex::default(),
            references: Mutex::default(),
            fresh: Mutex::default(),
        }
    }

    /// Backs up every volume. One that fails keeps its previous snapshot.
    pub(crate) async fn back_up(&self) -> Result<(), String> {
        let Some(settings) = &self.config.volumes else {
            return Ok(());
        };
        self.fresh.lock().await.clear();
        let due = self.due().await;
        let due =
            due.map_err(|error| format!("failed to back up the volumes: {}", chain(&error)))?;
        let patience = Instant::now() + CONNECT_GRACE;
        let save = |volume| self.save(volume, patience);
        self.for_each("back up", due, settings.timeout, save).await
    }

    async fn due(&self) -> Result<Vec<Volume>, VolumeError> {
        // A destination that is down fails once, not for each volume.
        self.at_destination(Repository::list_restic).await?;
        let mut volumes = self.list().await?;
        for volume in &volumes {
            if volume.saved.is_some() && !volume.is_restoring && self.is_excluded(volume) {
                self.annotate(volume, LAST_BACKUP, None).await?;
            }
        }
        volumes.retain(|it| self.is_included(it) && !it.is_restoring);
        // A huge volume must not use up the time of the others.
        volumes.sort_by_key(|it| it.capacity);
        Ok(volumes)
    }

    async fn save(&self, volume: Volume, patience: Instant) -> Result<(), VolumeError> {
        let (repository, mut request) = self.request(Action::Backup, &volume, None)?;
        let name = repository.clone();
        request.create = self
            .at_destination(move |it, cluster| it.prepare_restic(cluster, &name))
            .await?;
        let time = Timestamp::now();
        let snapshot = self
            .call(&volume, request, patience)
            .await?
            .ok_or(VolumeError::Response)?;
        let saved = json!(Saved {
            repository,
            snapshot,
            time
        });
        self.annotate(&volume, LAST_BACKUP, Some(saved.to_string()))
            .await?;
        self.fresh.lock().await.insert(volume.name);
        Ok(())
    }

    /// Deletes the volume data that neither the cluster nor any of the `kept` backups names.
    pub(crate) async fn prune(&self, kept: &[Backup]) -> Result<(), String> {
        let Some(settings) = &self.config.volumes else {
            return Ok(());
        };
        self.export();
        let (mut volumes, needed) = (self.delete_repositories(kept).await)
            .map_err(|error| format!("failed to prune the volumes' backups: {}", chain(&error)))?;
        let fresh = std::mem::take(&mut *self.fresh.lock().await);
        volumes.retain(|it| fresh.contains(&it.name));
        let needed = &needed;
        let prune = |volume: Volume| async move {
            let (repository, mut request) = self.request(Action::Prune, &volume, None)?;
            request.snapshots = needed.get(&repository).cloned().unwrap_or_default();
            self.call(&volume, request, Instant::now()).await.map(drop)
        };
        self.for_each("prune", volumes, settings.timeout, prune)
            .await
    }

    /// Returns the cluster's volumes, and the snapshots to keep in each remaining repository.
    async fn delete_repositories(
        &self,
        kept: &[Backup],
    ) -> Result<(Vec<Volume>, BTreeMap<String, Vec<String>>), VolumeError> {
        let mut references = self.references.lock().await;
        references.retain(|name, _| kept.iter().any(|it| it.name == *name));
        for backup in kept {
            if !references.contains_key(&backup.name) {
                let own = backup.clone();
                let volumes = self
                    .at_destination(move |it, _| volumes_in(it, &own))
                    .await?;
                references.insert(
                    backup.name.clone(),
                    volumes.into_iter().filter_map(|it| it.saved).collect(),
                );
            }
        }
        // In this order, a repository that another server has just created has its volume in the list.
        let mut unused = self.at_destination(Repository::list_restic).await?;
        let volumes = self.list().await?;
        let mut needed: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for saved in references
            .values()
            .flatten()
            .chain(volumes.iter().flat_map(|it| &it.saved))
        {
            needed
                .entry(saved.repository.clone())
                .or_default()
                .push(saved.snapshot.clone());
        }
        for volume in volumes.iter().filter(|it| self.is_included(it)) {
            needed
                .entry(self.request(Action::Backup, volume, None)?.0)
                .or_default();
        }
        unused.retain(|name| !needed.contains_key(name));
        self.at_destination(move |it, cluster| {
            unused
                .iter()
                .try_for_each(|name| it.delete_restic(cluster, name))
        })
        .await?;
        Ok((volumes, needed))
    }

    /// Reports each failure on its claim, and returns the first.
    async fn for_each<F: Future<Output = Result<(), VolumeError>>>(
        &self,
        verb: &str,
        volumes: Vec<Volume>,
        timeout: Duration,
        work: impl Fn(Volume) -> F,
    ) -> Result<(), String> {
        let mut by_node: BTreeMap<String, Vec<Volume>> = BTreeMap::new();
        for volume in volumes {
            by_node.entry(volume.node.clone()).or_default().push(volume);
        }
        let (deadline, turns, work) = (
            Instant::now() + timeout,
            &Semaphore::new(PARALLEL_NODES),
            &work,
        );
        let on_node = |volumes: Vec<Volume>| async move {
            let _turn = turns.acquire().await;
            let mut errors = Vec::new();
            for volume in volumes {
                let mut result = Err(VolumeError::Timeout);
                if Instant::now() < deadline {
                    result = timeout_at(deadline, Box::pin(work(volume.clone())))
                        .await
                        .unwrap_or(result);
                }
                if let Err(error) = result
                    && self.current(&volume.name).is_some()
                {
                    errors.push(self.report("VolumeBackupFailed", verb, &volume, &error));
                }
            }
            errors
        };
        let nodes: Vec<_> = by_node.into_values().map(on_node).collect();
        match &join_all(nodes).await.concat()[..] {
            [] => Ok(()),
            [only] => Err(only.clone()),
            [first, rest @ ..] => Err(format!(
                "{first} (and {} more: see the VolumeBackupFailed Events)",
                rest.len()
            )),
        }
    }

    fn report(&self, reason: &str, verb: &str, volume: &Volume, error: &VolumeError) -> String {
        let message = format!("failed to {verb} {volume}: {}", chain(error));
        self.events
            .record(volume.regarding.clone(), "Warning", reason, &message);
        message
    }

    /// The repository's name, and a request for it.
    fn request(
        &self,
        action: Action,
        volume: &Volume,
        repository: Option<&str>,
    ) -> Result<(String, VolumeTarget), BackupError> {
        let (name, repository) = self
            .config
            .restic(&self.cluster, &volume.name, repository)?;
        let request = VolumeTarget {
            action: action.into(),
            volume: volume.name.clone(),
            repository: Some(repository),
            ..VolumeTarget::default()
        };
        Ok((name, request))
    }

    /// Returns the snapshot ID in the response of the volume's node, which has until `patience` to connect.
    async fn call(
        &self,
        volume: &Volume,
        request: VolumeTarget,
        patience: Instant,
    ) -> Result<Option<String>, VolumeError> {
        let mut stream = loop {
            match self
                .nodes
                .open(&volume.node, Target::Volume(request.clone()))
                .await
            {
                Err(_) if Instant::now() < patience => sleep(Duration::from_secs(1)).await,
                opened => break opened.map_err(VolumeError::NotConnected)?,
            }
        };
        let mut snapshot = None;
        while let Some(frame) = stream.frames_in.recv().await {
            match frame.frame {
                Some(Frame::Data(it)) if it.data.len() == ID_DIGITS => {
                    snapshot = hex::decode(it.data).ok().map(hex::encode);
                }
                Some(Frame::Status(status)) => {
                    let status: Value = serde_json::from_slice(&status).unwrap_or_default();
                    let message = status["message"].as_str().unwrap_or_default().chars();
                    let message = message
                        .filter(|it| !it.is_control())
                        .take(MAX_MESSAGE_CHARS);
                    return match (status["status"].as_str(), status["code"].as_u64()) {
                        (Some("Success"), _) => Ok(snapshot),
                        (_, Some(400)) => Err(VolumeError::OldNode),
                        _ => Err(VolumeError::Node(message.collect())),
                    };
                }
                _ => {}
            }
        }
        Err(VolumeError::Disconnected)
    }

    async fn at_destination<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Repository, &str) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let (cluster, worker) = (self.cluster.clone(), self.worker.lock().await);
        worker.run(&self.config, move |it| work(it, &cluster)).await
    }

    async fn list(&self) -> Result<Vec<Volume>, VolumeError> {
        self.synced().await;
        let (all, _) = self.client.list(None, &ListParams::default()).await?;
        let volumes = all.iter().filter_map(Volume::of);
        volumes.map(|it| Ok(it.format.map(|()| it)?)).collect()
    }

    async fn annotate(
        &self,
        volume: &Volume,
        key: &str,
        value: Option<String>,
    ) -> Result<(), Status> {
        let patch =
            Patch::Merge(json!({"metadata": {"uid": volume.uid, "annotations": {key: value}}}));
        let patched = self
            .client
            .patch::<PersistentVolume>(None, &volume.name, &patch, None);
        patched.await.map(drop)
    }
}
