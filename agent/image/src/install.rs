//! Turns an image's layer blobs into snapshots, several at a time, and then makes the image visible.
//!
//! A layer is unpacked without those below it. Only the directories that its archive implies need
//! them, so such a layer becomes a snapshot last, when the image is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;

use oci_spec::image::ImageConfiguration;
use parking_lot::Mutex;
use pintle_host::budget::Budget;
use pintle_util::sort::Order as _;
use tokio::sync::Semaphore;

use super::access::{Access, Granted};
use super::archive::Found;
use super::digest::{self, Digest};
use super::error::{ImageError, failed};
use super::gc::{Origin, Usage};
use super::layer::{self, Implied};
use super::lease::Lease;
use super::reference::Reference;
use super::store::{Shared, Staging, Stored, Temporary, make_dir};
use super::tally::Tally;
use super::types::{ImageRecord, Progress, ProgressFn, RegistryLogin};
use super::{blocking, manifest};

/// The most that overlayfs stacks.
const MAX_LAYERS: usize = 500;
/// Memory for the paths of an image's directories while it is unpacked.
const MAX_PATH_BYTES: u64 = 128 << 20;

/// What the images of one pull or import share.
#[derive(Clone)]
pub(super) struct Installer {
    pub(super) lease: Arc<Lease>,
    /// The store's permits to unpack a layer.
    pub(super) slots: Arc<Semaphore>,
    pub(super) progress: ProgressFn,
    pub(super) tally: Arc<Tally>,
    /// They decide which private images' layers are reused. `None`: all are.
    pub(super) logins: Option<Arc<[RegistryLogin]>>,
    /// Present while images are shared.
    pub(super) staging: Option<Arc<Staging>>,
    /// Whether the layers of an image that the node has are downloaded again for the cache.
    pub(super) refills: bool,
}

/// An image whose config is in the store.
pub(super) struct Installation {
    installer: Installer,
    found: Found,
    /// Whether the registry resolved its name.
    is_confirmed: bool,
    config: ImageConfiguration,
    chains: Vec<Digest>,
    /// The layers without a snapshot, by blob.
    missing: BTreeMap<Digest, Vec<Layer>>,
    /// By position.
    unfinished: Mutex<BTreeMap<usize, Unfinished>>,
    paths: Arc<Mutex<Budget>>,
}

#[derive(Clone)]
struct Layer {
    position: usize,
    blob: Digest,
    diff: Digest,
    chain: Digest,
    /// A private image has its snapshot, so the source must prove that it has the content.
    is_private: bool,
}

/// An unpacked layer that waits for those below it.
struct Unfinished {
    layer: Layer,
    dir: Temporary,
    implied: Implied,
}

impl Installer {
    /// Reads an image's config and leases the snapshots that exist. The registry has given the pull access to the
    /// repository `confirmed`.
    pub(super) fn begin(
        &self,
        found: Found,
        confirmed: Option<&str>,
    ) -> Result<Installation, ImageError> {
        if found.layers.len() > MAX_LAYERS {
            return Err(ImageError::TooMany {
                what: "the image".to_owned(),
                parts: "layers",
                limit: MAX_LAYERS,
            });
        }
        let config: ImageConfiguration =
            manifest::parse("image config", &self.lease.read_document(&found.config)?)?;
        let diffs = config.rootfs().diff_ids();
        if diffs.len() != found.layers.len() {
            return Err(ImageError::DigestMismatch {
                what: "number of layers".to_owned(),
                expected: diffs.len().to_string(),
                actual: found.layers.len().to_string(),
            });
        }
        let logins = self.logins.as_deref();
        let private = logins.map(|logins| self.lease.private_layers(logins, confirmed));
        let private = private.unwrap_or_default();
        let mut chains: Vec<Digest> = Vec::with_capacity(diffs.len());
        let mut missing: BTreeMap<Digest, Vec<Layer>> = BTreeMap::new();
        for (position, (blob, diff)) in found.layers.iter().zip(diffs).enumerate() {
            let diff: Digest = diff.parse()?;
            let chain = digest::chain(chains.last(), &diff);
            let is_private = private.contains(&chain.to_string());
            if !self.lease.has_snapshot(&chain) || is_private {
                missing.entry(blob.clone()).or_default().push(Layer {
                    position,
                    blob: blob.clone(),
                    diff,
                    chain: chain.clone(),
                    is_private,
                });
            }
            chains.push(chain);
        }
        let paths = Budget::new("the list of the image's directories", MAX_PATH_BYTES);
        Ok(Installation {
            installer: self.clone(),
            found,
            is_confirmed: confirmed.is_some(),
            config,
            chains,
            missing,
            unfinished: Mutex::default(),
            paths: Arc::new(Mutex::new(paths)),
        })
    }

    /// Keeps a layer blob of the store for the cache.
    pub(super) fn stage(&self, blob: &Digest) {
        if let Some(staging) = &self.staging {
            staging.link(&self.lease.blob_path(blob), blob);
        }
    }

    /// Deletes layer blobs that no other pull or import needs. One that failed to unpack goes too,
    /// since a power failure may have damaged it.
    pub(super) async fn discard(&self, blobs: Vec<Digest>) -> Result<(), ImageError> {
        let lease = Arc::clone(&self.lease);
        blocking(move || {
            for blob in &blobs {
                lease.discard_blob(blob);
            }
            Ok(())
        })
        .await
    }

    /// Deletes the downloads of blobs that the node has unpacked, including those of earlier pulls.
    pub(super) async fn discard_downloads(&self, blobs: Vec<Digest>) -> Result<(), ImageError> {
        let lease = Arc::clone(&self.lease);
        blocking(move || {
            lease.discard_downloads(&blobs);
            Ok(())
        })
        .await
    }
}

impl Installation {
    /// The blobs to pass to [`Self::unpack`].
    pub(super) fn missing(&self) -> Vec<&Digest> {
        self.missing.keys().collect()
    }

    /// Whether a missing blob must come from the image's source, even if the store has it.
    pub(super) fn is_private(&self, blob: &Digest) -> bool {
        let mut layers = self.missing.get(blob).into_iter().flatten();
        layers.any(|layer| layer.is_private)
    }

    /// What other nodes may know of the image, by `repository@digest`.
    fn shared(&self, origin: Origin, granted: &Granted) -> BTreeMap<String, Shared> {
        let mut all = BTreeMap::new();
        let (Some(_), Some(digest)) = (&self.installer.staging, self.found.documents.first())
        else {
            return all;
        };
        for name in &self.found.names {
            let shared = all.entry(format!("{}@{digest}", name.name()));
            let shared = shared.or_insert_with(|| Shared {
                grants: granted.all(),
                imported: BTreeSet::new(),
                unannounced: BTreeSet::new(),
                resolved: BTreeSet::new(),
            });
            if origin == Origin::Imported {
                shared.imported.extend(name.tag.clone());
                shared.unannounced.extend(name.tag.clone());
            } else if self.is_confirmed {
                shared.resolved.extend(name.tag.clone());
            }
        }
        all
    }

    /// Unpacks the layers that a blob in the store holds.
    pub(super) async fn unpack(&self, blob: &Digest) -> Result<(), ImageError> {
        let Installer {
            lease,
            slots,
            progress,
            ..
        } = &self.installer;
        for layer in self.missing.get(blob).map_or(&[][..], Vec::as_slice) {
            let position = layer.position;
            let slot = Arc::clone(slots).acquire_owned().await;
            let (lease, paths, layer) = (Arc::clone(lease), Arc::clone(&self.paths), layer.clone());
            // Also completes if the pull is cancelled, so the next attempt finds the snapshot.
            let unfinished = blocking(move || {
                let _slot = slot;
                layer.unpack(&lease, &paths)
            });
            if let Some(unfinished) = unfinished.await? {
                self.unfinished.lock().insert(position, unfinished);
            }
            progress(Progress::Unpacked { layer: position });
        }
        Ok(())
    }

    /// Whether a layer of this blob is lost unless the image is committed.
    pub(super) fn is_unfinished(&self, blob: &Digest) -> bool {
        let unfinished = self.unfinished.lock();
        let mut layers = self.missing.get(blob).into_iter().flatten();
        layers.any(|layer| unfinished.contains_key(&layer.position))
    }

    /// Makes the image visible, after every missing blob has been unpacked.
    pub(super) async fn commit(
        self,
        origin: Origin,
        granted: &Granted,
    ) -> Result<ImageRecord, ImageError> {
        let shared = self.shared(origin, granted);
        let (found, chains) = (self.found, self.chains);
        let access = found
            .names
            .first()
            .map(|it| Access::new(it.name(), granted));
        let mut repo_digests = Vec::new();
        for name in &found.names {
            let digests = found.documents.iter();
            repo_digests.extend(digests.map(|digest| format!("{}@{digest}", name.name())));
        }
        repo_digests.order();
        repo_digests.dedup();
        let record = ImageRecord {
            id: found.config.to_string(),
            manifest_digest: found.documents.first().unwrap_or(&found.config).to_string(),
            repo_tags: found.names.iter().filter_map(Reference::tagged).collect(),
            repo_digests,
            size: found.size,
            layers: chains.iter().map(Digest::to_string).collect(),
            config: self.config,
        };
        let documents: Vec<Digest> = found.documents.into_iter().chain([found.config]).collect();
        let names: Vec<String> = shared.keys().cloned().collect();
        let stored = Stored {
            record,
            blobs: documents.clone(),
            usage: Usage::new(origin),
            access: access.unwrap_or_default(),
            shared,
        };
        let (staging, layers) = (self.installer.staging, found.layers);
        let (lease, unfinished) = (self.installer.lease, self.unfinished.into_inner());
        blocking(move || {
            for Unfinished {
                layer,
                dir,
                implied,
            } in unfinished.into_values()
            {
                let below = chains.iter().take(layer.position).rev();
                let lowers: Vec<_> = below.filter_map(|it| lease.snapshot_path(it)).collect();
                implied.inherit(&layer.blob, &dir, &lowers)?;
                lease.place(&dir, &layer.chain)?;
            }
            let record = lease.add(stored, &chains)?;
            for name in names {
                if let Some(staging) = &staging
                    && let Err(error) = lease.cache(&name, staging, &documents, &layers)
                {
                    tracing::warn!(name, error = error.message(), "failed to cache an image");
                }
            }
            Ok(record)
        })
        .await
    }
}

impl Layer {
    fn unpack(
        self,
        lease: &Lease,
        paths: &Mutex<Budget>,
    ) -> Result<Option<Unfinished>, ImageError> {
        // Another pull may have been faster.
        if lease.has_snapshot(&self.chain) && !self.is_private {
            return Ok(None);
        }
        let dir = lease.temporary();
        make_dir(&dir, 0o755)?;
        let path = lease.blob_path(&self.blob);
        let file = File::open(&path).map_err(failed("open", &path))?;
        let implied = layer::unpack(file, &self.blob, &self.diff, &dir, paths)?;
        if self.position == 0 || implied.is_empty() {
            return lease.place(&dir, &self.chain).map(|()| None);
        }
        Ok(Some(Unfinished {
            layer: self,
            dir,
            implied,
        }))
    }
}
