//! Downloads an image whose digest is known, from a registry or from another node.
//!
//! A layer is unpacked as soon as it has arrived, while the others are downloaded.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{BoxFuture, try_join_all};
use pintle_util::sort::{CollectTree as _, Order as _};
use tokio::sync::Semaphore;

use super::archive::Found;
use super::digest::Digest;
use super::error::ImageError;
use super::install::{Installation, Installer};
use super::manifest::{self, Descriptor, Document, Manifest};
use super::reference::Reference;
use super::store::{MAX_DOCUMENT_BYTES, Staging, has_headroom};
use super::types::Progress;

/// Layers that are downloaded at a time.
const PARALLEL_DOWNLOADS: usize = 3;
pub(super) const MAX_MANIFEST_BYTES: usize = 4 << 20;

/// Receives the number of bytes that have just arrived.
pub(super) type Count<'a> = &'a (dyn Fn(u64) + Sync);

/// A source of one image. It checks all that it returns against the digest.
pub(super) trait Remote: Sync {
    /// An index or a manifest.
    fn manifest<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Result<Vec<u8>, ImageError>>;

    /// Brings a blob into the store.
    fn blob<'a>(
        &'a self,
        blob: &'a Descriptor,
        count: Count<'a>,
    ) -> BoxFuture<'a, Result<(), ImageError>>;
}

/// One attempt to get an image from one source.
pub(super) struct Fetch<'a> {
    pub(super) remote: &'a dyn Remote,
    pub(super) installer: &'a Installer,
    pub(super) reference: &'a Reference,
    /// Whether the registry has resolved the reference for this pull, which proves access to the repository.
    pub(super) is_confirmed: bool,
}

impl Fetch<'_> {
    /// Downloads and unpacks what the node lacks of the image whose index or manifest is `top`.
    pub(super) async fn image(&self, top: Vec<u8>) -> Result<Installation, ImageError> {
        let lease = &self.installer.lease;
        let (documents, manifest) = self.select(top).await?;
        manifest.layers.iter().try_for_each(manifest::check_layer)?;
        if manifest.config.size > MAX_DOCUMENT_BYTES {
            return Err(ImageError::TooLarge {
                what: "image config".to_owned(),
                limit: MAX_DOCUMENT_BYTES,
            });
        }
        // The config says which layers are unpacked already.
        let id = &manifest.config.digest;
        if !lease.has_document(id) || !self.is_confirmed || self.is_private_elsewhere(id) {
            self.remote.blob(&manifest.config, &|_| {}).await?;
        }
        let mut name = self.reference.clone();
        // With a digest the tag was not resolved, so it must not move.
        name.tag = name.tag.filter(|_| self.reference.digest.is_none());
        let repository = self.is_confirmed.then(|| name.name());
        let found = Found::new(documents, &manifest, vec![name]);
        let staging = self.installer.staging.as_deref();
        if let Some(staging) = staging.filter(|it| !it.fits(found.size)) {
            staging.abandon();
        }
        let image = self.installer.begin(found, repository.as_deref())?;
        self.fetch_layers(&manifest, &image).await?;
        if let Some(staging) = staging.filter(|it| it.is_active())
            && let Err(error) = self.fill(staging, &manifest, repository.as_deref()).await
        {
            let (reference, error) = (self.reference, error.message());
            tracing::info!(%reference, error, "failed to download a layer for the image cache");
        }
        // Before the commit, whose sync would write them to the disk.
        let blobs = manifest.layers.iter().chain([&manifest.config]);
        let blobs = blobs.map(|blob| blob.digest.clone()).collect();
        self.installer.discard_downloads(blobs).await?;
        Ok(image)
    }

    /// Finds the manifest for this machine, and the digests of the documents that lead to it.
    async fn select(&self, mut bytes: Vec<u8>) -> Result<(Vec<Digest>, Manifest), ImageError> {
        let mut documents = Vec::new();
        for _ in 0..manifest::MAX_DEPTH {
            let document = manifest::document(&bytes)?;
            let digest = Digest::of(&bytes);
            self.installer.lease.write_blob(&digest, &bytes)?;
            documents.push(digest);
            let index = match document {
                Document::Image(manifest) => return Ok((documents, manifest)),
                Document::Index(index) => index,
            };
            let Some(selected) = index.select() else {
                break;
            };
            bytes = self.remote.manifest(&selected.digest).await?;
        }
        Err(ImageError::NoPlatform {
            reference: self.reference.to_string(),
            platform: format!("linux/{}", manifest::architecture()),
        })
    }

    /// Whether the image needs a pull secret and came from other repositories only. This one must
    /// then serve the config, or naming the image's digest would be enough to obtain it.
    fn is_private_elsewhere(&self, id: &Digest) -> bool {
        let (id, own) = (id.to_string(), format!("{}@", self.reference.name()));
        let lease = &self.installer.lease;
        lease.by_id(&id).is_some_and(|image| {
            !lease.allows(&id, None, &[])
                && !image.repo_digests.iter().any(|name| name.starts_with(&own))
        })
    }

    async fn fetch_layers(
        &self,
        manifest: &Manifest,
        image: &Installation,
    ) -> Result<(), ImageError> {
        let installer = self.installer;
        let layers: BTreeMap<&Digest, &Descriptor> = manifest
            .layers
            .iter()
            .map(|it| (&it.digest, it))
            .collect_tree();
        let mut missing: Vec<(&Descriptor, bool)> = Vec::new();
        for digest in image.missing() {
            let is_present = installer.lease.has_blob(digest) && !image.is_private(digest);
            missing.extend(layers.get(digest).map(|blob| (*blob, is_present)));
        }
        // The largest first, since it takes the longest to unpack.
        missing.order_by_key(|(blob, _)| Reverse(blob.size));
        let absent = missing.iter().filter(|(_, is_present)| !is_present);
        let progress = &installer.progress;
        progress(Progress::Resolved {
            layers: manifest.layers.len(),
            bytes: manifest::size(absent.map(|(blob, _)| *blob)),
        });
        let received = AtomicU64::new(0);
        let count = |bytes: u64| {
            let before = received.fetch_add(bytes, Ordering::Relaxed);
            progress(Progress::Downloaded {
                bytes: before + bytes,
            });
        };
        let (count, downloads) = (&count, &Semaphore::new(PARALLEL_DOWNLOADS));
        // A restart loses the unpacked layers, which are not synced yet, so their downloads stay if they fit.
        let is_resumable = has_headroom(
            &installer.lease.root,
            manifest::size(manifest.layers.iter()),
        );
        let mut pipelines: Vec<BoxFuture<'_, Result<(), ImageError>>> = Vec::new();
        for (blob, is_present) in missing {
            pipelines.push(Box::pin(async move {
                if !is_present {
                    let _permit = downloads.acquire().await;
                    self.remote.blob(blob, count).await?;
                }
                let unpacked = image.unpack(&blob.digest).await;
                if unpacked.is_ok() {
                    installer.stage(&blob.digest);
                }
                if !is_resumable {
                    let blobs = vec![blob.digest.clone()];
                    installer.discard_downloads(blobs).await?;
                }
                // If the pull fails, the next one unpacks an unfinished layer again.
                if !image.is_unfinished(&blob.digest) {
                    installer.discard(vec![blob.digest.clone()]).await?;
                }
                unpacked
            }));
        }
        try_join_all(pipelines).await?;
        let blobs = image.missing().into_iter().cloned().collect();
        installer.discard(blobs).await
    }

    /// Stages the blobs of layers that were unpacked before this pull.
    async fn fill(
        &self,
        staging: &Staging,
        manifest: &Manifest,
        confirmed: Option<&str>,
    ) -> Result<(), ImageError> {
        let Installer { lease, logins, .. } = self.installer;
        // A pod whose image is present does not wait for the sake of the cache.
        let downloads =
            self.installer.refills || lease.by_id(&manifest.config.digest.to_string()).is_none();
        for blob in &manifest.layers {
            if staging.has(&blob.digest) {
                continue;
            }
            if let Some(file) = lease.find_cached(&blob.digest, logins.as_deref(), confirmed) {
                staging.link(&file, &blob.digest);
            } else if downloads {
                self.remote.blob(blob, &|_| {}).await?;
                self.installer.stage(&blob.digest);
                self.installer.discard(vec![blob.digest.clone()]).await?;
            }
        }
        Ok(())
    }
}
