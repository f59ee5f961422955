//! Connects `pintle-backup` to the control plane's snapshots, CA, Events and other servers.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::ObjectReference;
use pintle_api::auth::UserInfo;
use pintle_api::auth::authenticate::PeerCertificate;
use pintle_backup::{
    Backup, BackupConfig, BackupError, Backups, Cluster, Holdings, Ledger, Series,
};
use pintle_client::EventRecorder;
use pintle_datastore::Datastore;
use pintle_proto::node::backup_copies_client::BackupCopiesClient;
use pintle_proto::node::backup_copies_server::{BackupCopies, BackupCopiesServer};
use pintle_proto::node::{
    PushBackupRequest, PushBackupResponse, ReadBackupRequest, ReadBackupResponse,
};
use pintle_store::{Store, StoreError, verify_member};
use pintle_transfer::volume_backups::{Context, VolumeBackups};
use pintle_util::error::chain;
use rustls::pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::ControlPlane;
use crate::config::ControlPlaneConfig;
use crate::handover::RoleLock;
use crate::snapshot::SnapshotError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for one part of a backup.
const READ_TIMEOUT: Duration = Duration::from_mins(2);

struct Source {
    server: ControlPlane,
    events: EventRecorder,
}

struct Stored(Datastore);

impl Context for Stored {
    fn series(&self) -> Result<Series, BackupError> {
        self.0.own().map_or(Ok(Series::default()), Series::of)
    }

    fn is_rollback_possible(&self) -> bool {
        crate::upgrade::may_return_before(&self.0, (0, 7))
    }
}

impl ControlPlane {
    /// This server's backups; `None` on an external etcd.
    pub fn backups(&self) -> Option<&Backups> {
        self.inner.backups.as_ref()
    }

    fn holdings(&self) -> Holdings {
        let (config, cluster) = (&self.inner.config, &self.inner.settings.cluster_id);
        Holdings::new(&config.data_dir, cluster, config.preallocated.clone())
    }

    pub(super) fn volume_backups(&self) -> &VolumeBackups {
        let inner = &self.inner;
        inner.volume_backups.get_or_init(|| {
            let (client, nodes) = (self.client(UserInfo::apiserver()), inner.sessions.clone());
            VolumeBackups::new(
                settings(&inner.config),
                &inner.settings.cluster_id,
                Box::new(Stored(inner.store.clone())),
                client,
                Arc::new(nodes),
            )
        })
    }
}

pub(super) fn settings(config: &ControlPlaneConfig) -> BackupConfig {
    BackupConfig {
        preallocated: config.preallocated.clone(),
        ..(config.backup.clone()).unwrap_or_else(|| BackupConfig::local(&config.data_dir))
    }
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
    fn holdings(&self) -> Option<Holdings> {
        Some(self.server.holdings())
    }

    fn other_servers(&self) -> Vec<String> {
        self.server
            .inner
            .servers
            .borrow()
            .iter()
            .skip(1)
            .cloned()
            .collect()
    }

    async fn read_backup(
        &self,
        server: &str,
        id: &str,
        offset: u64,
    ) -> io::Result<ReadBackupResponse> {
        let inner = &self.server.inner;
        let request = ReadBackupRequest {
            cluster_id: inner.settings.cluster_id.clone(),
            member_id: inner.store.own().map_or(0, Store::member_id),
            id: id.to_owned(),
            offset,
        };
        let channel =
            pintle_progress::timeout(CONNECT_TIMEOUT, inner.sessions.connect_server(server));
        let mut client = BackupCopiesClient::new(channel.await.map_err(io::Error::other)??);
        let response = pintle_progress::timeout(READ_TIMEOUT, client.read(request)).await;
        match response.map_err(io::Error::other)? {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(io::Error::other(status.message())),
        }
    }

    fn is_rollback_possible(&self) -> bool {
        Stored(self.server.inner.store.clone()).is_rollback_possible()
    }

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

/// Serves the backups in this server's data directory to the other servers, and takes those of one that leaves.
pub(super) struct Copies(ControlPlane);

pub(super) fn copies(server: ControlPlane) -> BackupCopiesServer<Copies> {
    BackupCopiesServer::new(Copies(server))
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl BackupCopies for Copies {
    async fn read(
        &self,
        request: Request<ReadBackupRequest>,
    ) -> Result<Response<ReadBackupResponse>, Status> {
        check_certificate(request.extensions().get())?;
        let (request, server) = (request.into_inner(), &self.0);
        let members = server.members().unwrap_or_default();
        let is_member = request.cluster_id == server.inner.settings.cluster_id
            && members.iter().any(|it| it.id == request.member_id);
        let backups = server.backups().filter(|_| is_member);
        let backups = backups.ok_or_else(|| {
            Status::permission_denied("the caller is not a server of this cluster")
        })?;
        match backups.read(request.id, request.offset).await {
            Ok(Some(chunk)) => Ok(Response::new(chunk)),
            Ok(None) => Err(Status::not_found("no such backup")),
            Err(error) => Err(Status::unavailable(chain(&error))),
        }
    }

    /// The caller may have been removed already. Its certificate proves that it has the CA's key.
    async fn push(
        &self,
        request: Request<Streaming<PushBackupRequest>>,
    ) -> Result<Response<PushBackupResponse>, Status> {
        check_certificate(request.extensions().get())?;
        let (mut parts, server) = (request.into_inner(), &self.0);
        let offer = parts.message().await?.and_then(|first| first.offer);
        let offer = offer.filter(|it| it.cluster_id == server.inner.settings.cluster_id);
        let (offer, backups) = offer.zip(server.backups()).ok_or_else(|| {
            Status::invalid_argument("invalid offer: expected a backup of this cluster")
        })?;
        let staying = RoleLock::stay(&server.inner.config.data_dir);
        let _staying = staying
            .map_err(|error| Status::unavailable(chain(&error)))?
            .ok_or_else(|| Status::aborted("it is being demoted"))?;
        let data = parts.map_ok(|part| part.data).map_err(io::Error::other);
        match Box::pin(backups.receive(server.holdings(), offer, data.boxed())).await {
            Ok(is_stored) => Ok(Response::new(PushBackupResponse { is_stored })),
            Err(error) => Err(Status::unavailable(chain(&error))),
        }
    }
}

/// Refuses all but the certificate that only servers have.
fn check_certificate(peer: Option<&PeerCertificate>) -> Result<(), Status> {
    let certificate = peer.map(|peer| CertificateDer::from(&*peer.der));
    verify_member(certificate.as_ref())
        .map_err(|error| Status::permission_denied(error.to_string()))
}
