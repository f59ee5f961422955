//! Offers the cache to other nodes: what to announce, and the response to one request for a blob.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pintle_metrics::node::{IMAGE_CACHE_LIMIT, IMAGE_SERVED_BYTES};
use pintle_proto::node::blob_response::Status;
use pintle_proto::node::{AnnounceImagesRequest, AuthorizePeerRequest, BlobRequest, BlobResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::digest::{Digest, Hasher};
use super::error::ImageError;
use super::peers::{self, Connection, Peers};
use super::{ImageStore, blocking, inflate, store};

/// For the request, the server's decision and each write.
const TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

fn response(status: Status) -> BlobResponse {
    BlobResponse {
        status: status.into(),
        ..BlobResponse::default()
    }
}

async fn respond(to: &mut dyn Connection, response: &BlobResponse) -> io::Result<()> {
    peers::in_time(pintle_progress::timeout(TIMEOUT, peers::send(to, response)).await)
}

impl ImageStore {
    /// Shares images whenever `peers` say so. Only the first call counts.
    pub fn share_with(&self, peers: Arc<dyn Peers>) {
        self.inner.peers.get_or_init(|| peers);
    }

    /// The other nodes, while images are shared.
    pub(super) fn peers(&self) -> Option<&dyn Peers> {
        let peers = self.inner.peers.get().filter(|it| it.is_enabled());
        peers.map(|it| &**it)
    }

    pub(super) fn cache_limit(&self) -> Result<u64, ImageError> {
        match self.inner.config.cache_size {
            Some(bytes) => Ok(bytes),
            None => Ok(store::capacity(self.root())? / 10),
        }
    }

    /// Applies the cache's limit, which is 0 unless images are shared.
    pub async fn trim_cache(&self) -> Result<(), ImageError> {
        let limit = self.peers().map_or(Ok(0), |_| self.cache_limit())?;
        let gauge = IMAGE_CACHE_LIMIT.with([]);
        gauge.set(i64::try_from(limit).unwrap_or(i64::MAX));
        let disk = Arc::clone(&self.inner.disk);
        blocking(move || Ok(disk.shrink_cache(limit, |_| true))).await?;
        Ok(())
    }

    /// What the servers should know of this node's images.
    pub fn inventory(&self) -> AnnounceImagesRequest {
        AnnounceImagesRequest {
            images: self.inner.disk.inventory(),
        }
    }

    /// Records that the servers have this inventory. Its imports are then no longer new, here and in `inventory`.
    pub fn mark_announced(&self, inventory: &mut AnnounceImagesRequest) {
        for image in &mut inventory.images {
            if let Some(import) = &mut image.import {
                let tags = std::mem::take(&mut import.new_tags);
                self.inner.disk.mark_announced(&image.reference, &tags);
            }
        }
    }

    /// Returns when the inventory may have changed since the last return. For one caller.
    pub async fn changed(&self) {
        self.inner.disk.changed.notified().await;
    }

    /// Responds to the request of a peer, whose `certificate` TLS has verified.
    pub async fn serve(&self, peer: &mut dyn Connection, certificate: Vec<u8>) -> io::Result<()> {
        let received = pintle_progress::timeout(TIMEOUT, peers::receive(peer)).await;
        let request: BlobRequest = peers::in_time(received)?;
        let blob: Digest = request.blob.parse().map_err(io::Error::other)?;
        let (disk, image) = (&self.inner.disk, request.image.clone());
        while disk.cached_grants(&image).is_none()
            && let Some((bytes, mut ended)) = self.inner.claims.progress(&image)
        {
            let pulling = BlobResponse {
                bytes,
                ..response(Status::Pulling)
            };
            respond(peer, &pulling).await?;
            drop(tokio::time::timeout(KEEPALIVE_INTERVAL, ended.changed()).await);
        }
        let required = disk.cached_grants(&image);
        let authorize = AuthorizePeerRequest {
            certificate: certificate.into(),
            request: Some(request),
            grants: required.iter().flatten().map(Digest::to_string).collect(),
        };
        let peers = self.peers().ok_or(io::ErrorKind::Unsupported)?;
        let grants = pintle_progress::timeout(TIMEOUT, peers.authorize(authorize)).await;
        let grants = match (peers::in_time(grants), required) {
            (Err(error), _) => {
                let failed = BlobResponse {
                    message: format!("failed to authorize the request: {error}"),
                    ..response(Status::Failed)
                };
                return respond(peer, &failed).await;
            }
            (Ok(_), None) => return respond(peer, &response(Status::NotFound)).await,
            (Ok(grants), Some(required)) if grants.is_empty() && !required.is_empty() => {
                return respond(peer, &response(Status::Denied)).await;
            }
            (Ok(grants), Some(_)) => grants,
        };
        let Ok(file) = tokio::fs::File::open(disk.cached_blob(&image, &blob)).await else {
            return respond(peer, &response(Status::NotFound)).await;
        };
        let found = BlobResponse {
            bytes: file.metadata().await?.len(),
            grants,
            ..response(Status::Ok)
        };
        respond(peer, &found).await?;
        if send_file(file, peer).await? != blob {
            // The cache is not synced, so a power failure can damage it.
            tracing::warn!(image, %blob, "dropping a damaged image from the cache");
            let disk = Arc::clone(disk);
            tokio::task::spawn_blocking(move || disk.uncache(&image)).await?;
        }
        peers::in_time(pintle_progress::timeout(TIMEOUT, peer.shutdown()).await)
    }
}

/// Returns the digest of what it sent.
async fn send_file(mut file: tokio::fs::File, to: &mut dyn Connection) -> io::Result<Digest> {
    let (mut hasher, mut chunk) = (Hasher::default(), Vec::with_capacity(inflate::CHUNK));
    while file.read_buf(&mut chunk).await? > 0 {
        hasher.update(&chunk);
        let mut rest = chunk.as_slice();
        while !rest.is_empty() {
            let written = pintle_progress::timeout(TIMEOUT, to.write(rest)).await;
            match peers::in_time(written)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                length => rest = &rest[length..],
            }
        }
        IMAGE_SERVED_BYTES.with([]).inc_by(chunk.len() as u64);
        chunk.clear();
    }
    Ok(hasher.finish())
}
