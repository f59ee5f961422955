//! Connects `pintle-backup` to the control plane's snapshots, CA and Events.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::SystemTime;

use k8s_openapi::api::core::v1::ObjectReference;
use pintle_api::auth::UserInfo;
use pintle_backup::{Backup, BackupConfig, Backups, Cluster, Ledger};
use pintle_client::EventRecorder;
use pintle_datastore::Datastore;
use pintle_store::StoreError;
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use super::ControlPlane;
use crate::config::ControlPlaneConfig;
use crate::snapshot::SnapshotError;
use crate::volume_backups::VolumeBackups;

struct Source {
    server: ControlPlane,
    events: EventRecorder,
}

impl ControlPlane {
    /// This server's backups; `None` on an external etcd.
    pub fn backups(&self) -> Option<&Backups> {
        self.inner.backups.as_ref()
    }

    pub(super) fn volume_backups(&self) -> &VolumeBackups {
        let inner = &self.inner;
        inner.volume_backups.get_or_init(|| {
            let (client, nodes) = (self.client(UserInfo::apiserver()), inner.sessions.clone());
            VolumeBackups::new(
                settings(&inner.config),
                &inner.settings.cluster_id,
                client,
                Arc::new(nodes),
            )
        })
    }
}

pub(super) fn settings(config: &ControlPlaneConfig) -> BackupConfig {
    (config.backup.clone()).unwrap_or_else(|| BackupConfig::local(&config.data_dir))
}

pub(super) fn open(
    config: &ControlPlaneConfig,
    store: &Datastore,
) -> Result<Option<Backups>, StoreError> {
    let settings = settings(config);
    store
        .own()
        .map(|store| Backups::new(settings, store.clone(), &config.node_name))
        .transpose()
}

/// Runs this server's backup task, unless the state is in an external etcd.
pub(super) async fn run(server: ControlPlane, shutdown: CancellationToken) {
    let Some(backups) = server.backups() else {
        return;
    };
    let client = server.client(UserInfo::apiserver());
    let source = Source {
        events: EventRecorder::on_node(&client, "backup", &server.inner.config.node_name),
        server: server.clone(),
    };
    let (volumes, source) = (server.volume_backups(), Arc::new(source));
    tokio::join!(
        backups.run(source, shutdown.cancelled()),
        shutdown.run_until_cancelled(volumes.measure()),
    );
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl Cluster for Source {
    async fn before(&self, _: &BackupConfig) -> Result<(), String> {
        self.server.volume_backups().back_up().await
    }

    async fn reclaim(&self, kept: &[Backup]) {
        self.server.volume_backups().reclaim(kept).await;
    }

    async fn record(&self, backup: &Backup) -> Result<Ledger, String> {
        self.server.volume_backups().record(backup).await
    }

    async fn after(&self, _: &BackupConfig, kept: &[Backup]) -> Result<(), String> {
        self.server.volume_backups().prune(kept).await
    }

    fn write_snapshot(&self, time: SystemTime, out: &mut dyn Write) -> io::Result<()> {
        match self.server.write_snapshot(time, out) {
            Ok(_) => Ok(()),
            // The destination's own error needs no more context.
            Err(SnapshotError::Store(StoreError::Io { path, source, .. }))
                if path.is_relative() =>
            {
                Err(source)
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn ca_digest(&self) -> String {
        hex::encode(Sha256::digest(self.server.ca_pem()))
    }

    fn warn(&self, reason: &str, message: &str) {
        let name = Some(self.server.inner.config.node_name.clone());
        // As in the kubelet's Events, the UID is the name.
        let node = ObjectReference {
            kind: Some("Node".to_owned()),
            uid: name.clone(),
            name,
            ..ObjectReference::default()
        };
        self.events.record(node, "Warning", reason, message);
    }
}
