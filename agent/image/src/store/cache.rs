//! The blobs that this node keeps for other nodes: one directory of hard links for each `repository@digest`.
//!
//! A peer gets a blob only from the directory of an image that it may pull. A blob enters that directory only from the
//! image's own source, or from an image that the same pull may use. So naming a digest in a manifest obtains nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use pintle_metrics::node::IMAGE_CACHE_BYTES;
use pintle_proto::node::announce_images_request::{Image, Import};
use pintle_util::sort::{CollectTree as _, Order as _};
use serde::{Deserialize, Serialize};

use super::{Disk, Temporary, entries, has_headroom, make_dir};
use crate::access::MAX_GRANTS;
use crate::digest::Digest;
use crate::error::{ImageError, failed};
use crate::gc::{Origin, Usage};
use crate::tally::Claim;
use crate::types::RegistryLogin;

/// What other nodes may know of an image under one name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Shared {
    /// A peer needs one of them. Empty for a public image.
    pub(crate) grants: Vec<Digest>,
    /// Tags that were imported on this node.
    pub(crate) imported: BTreeSet<String>,
    /// The tags whose latest import the servers do not know of. They are not stored, so that an old copy of this disk
    /// repeats no import.
    #[serde(skip)]
    pub(crate) unannounced: BTreeSet<String>,
    /// Tags that this node resolved in the registry.
    pub(crate) resolved: BTreeSet<String>,
}

impl Shared {
    pub(super) fn merge(&mut self, before: &Self) {
        if before.grants.is_empty() {
            self.grants.clear();
        } else if !self.grants.is_empty() {
            let kept = before.grants.iter().filter(|it| !self.grants.contains(it));
            let kept: Vec<Digest> = kept.cloned().collect();
            self.grants.extend(kept);
            self.grants.truncate(MAX_GRANTS);
        }
        self.imported.extend(before.imported.iter().cloned());
        self.unannounced.extend(before.unannounced.iter().cloned());
        self.resolved.extend(before.resolved.iter().cloned());
    }
}

/// The layers of a pull or import, on their way into the cache.
#[derive(Debug)]
pub(crate) struct Staging {
    dir: Temporary,
    /// Of the whole cache.
    limit: u64,
    is_abandoned: AtomicBool,
    /// Held until the image is in the cache, or never will be.
    pub(crate) claim: Mutex<Option<Arc<Claim>>>,
}

impl Staging {
    pub(crate) fn has(&self, blob: &Digest) -> bool {
        self.dir.join(blob.hex()).exists()
    }

    /// After a failure the image is incomplete, and is not cached.
    pub(crate) fn link(&self, file: &Path, blob: &Digest) {
        if self.is_active()
            && let Err(error) = fs::hard_link(file, self.dir.join(blob.hex()))
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            tracing::warn!(%blob, %error, "failed to add a layer to the image cache");
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.limit > 0 && !self.is_abandoned.load(Ordering::Relaxed)
    }

    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
        *self.claim.lock() = None;
    }

    /// Whether the cache and the disk have the capacity for an image of this size.
    pub(crate) fn fits(&self, size: u64) -> bool {
        size <= self.limit && has_headroom(&self.dir, size)
    }
}

/// The size of each file of an image, by inode.
type Files = BTreeMap<u64, u64>;

fn files(dir: &Path) -> Files {
    let files = entries(dir).unwrap_or_default().into_iter();
    let files = files.filter_map(|file| file.symlink_metadata().ok());
    files.map(|it| (it.ino(), it.len())).collect_tree()
}

fn total<'a>(images: impl Iterator<Item = &'a Files>) -> u64 {
    let files: BTreeMap<_, _> = images.flatten().collect_tree();
    files.into_values().sum()
}

impl Disk {
    pub(super) fn cache_dir(&self) -> PathBuf {
        self.root.join("snapshots/cache")
    }

    fn cached(&self, image: &str) -> PathBuf {
        self.cache_dir().join(Digest::of(image.as_bytes()).hex())
    }

    pub(crate) fn cached_blob(&self, image: &str, blob: &Digest) -> PathBuf {
        self.cached(image).join(blob.hex())
    }

    pub(crate) fn staging(&self, limit: u64) -> Result<Staging, ImageError> {
        let dir = self.temporary();
        make_dir(&dir, 0o700)?;
        Ok(Staging {
            dir,
            limit,
            is_abandoned: AtomicBool::new(false),
            claim: Mutex::default(),
        })
    }

    /// [`Shared::grants`] of an image that is in the cache.
    pub(crate) fn cached_grants(&self, image: &str) -> Option<Vec<Digest>> {
        let index = self.index.lock();
        let shared = index.images.values().find_map(|it| it.shared.get(image))?;
        self.cached(image).exists().then(|| shared.grants.clone())
    }

    /// A cached copy of a blob that a pull may reuse. `None` for `logins` reaches every image.
    pub(crate) fn find_cached(
        &self,
        blob: &Digest,
        logins: Option<&[RegistryLogin]>,
        confirmed: Option<&str>,
    ) -> Option<PathBuf> {
        let index = self.index.lock();
        let images = index.images.values();
        let visible = images.filter(|it| logins.is_none_or(|own| it.is_visible(own, confirmed)));
        let names = visible.flat_map(|it| it.shared.keys());
        let mut files = names.map(|name| self.cached_blob(name, blob));
        files.find(|file| file.exists())
    }

    /// Adds an image of the index to the cache, if all its layers are staged and it is within the limit.
    pub(crate) fn cache(
        &self,
        image: &str,
        staging: &Staging,
        documents: &[Digest],
        layers: &[Digest],
    ) -> Result<(), ImageError> {
        let place = self.cached(image);
        if place.exists() || !staging.is_active() || !layers.iter().all(|it| staging.has(it)) {
            return Ok(());
        }
        let dir = self.temporary();
        make_dir(&dir, 0o700)?;
        let documents = documents.iter().map(|it| (it, self.blob_path(it)));
        let layers = layers.iter().map(|it| (it, staging.dir.join(it.hex())));
        for (blob, file) in documents.chain(layers).collect_tree::<BTreeMap<_, _>>() {
            fs::hard_link(&file, dir.join(blob.hex())).map_err(failed("link", &file))?;
        }
        if files(&dir).values().sum::<u64>() > staging.limit {
            return Ok(());
        }
        make_dir(&self.cache_dir(), 0o700)?;
        // A concurrent pull may have been faster.
        match fs::rename(&dir, &place) {
            Err(error) if !place.exists() => return Err(failed("place", &place)(error)),
            _ => self.changed.notify_one(),
        }
        self.shrink_cache(staging.limit, |_| true);
        Ok(())
    }

    /// Drops an image from the cache, and leaves it in the store.
    pub(crate) fn uncache(&self, image: &str) {
        self.drop_cached(&self.cached(image));
        self.shrink_cache(u64::MAX, |_| false);
    }

    fn drop_cached(&self, dir: &Path) {
        let garbage = self.temporary();
        // Even a rename can fail on a full disk.
        if fs::rename(dir, &garbage).is_err() {
            drop(Temporary(dir.to_owned()));
        }
        self.changed.notify_one();
    }

    /// Frees `bytes` of the cache, as far as `may_drop` allows. Returns the bytes freed.
    pub(crate) fn reclaim_cache(&self, bytes: u64, may_drop: impl Fn(&Usage) -> bool) -> u64 {
        if bytes == 0 {
            return 0;
        }
        let dirs = entries(&self.cache_dir()).unwrap_or_default();
        let images: Vec<Files> = dirs.iter().map(|dir| files(dir)).collect();
        self.shrink_cache(total(images.iter()).saturating_sub(bytes), may_drop)
    }

    /// Drops the images that have left the store. Then drops those that `may_drop` accepts until the cache is within
    /// `limit`: pulled before imported, and the least recently used first. Returns the bytes freed.
    pub(crate) fn shrink_cache(&self, limit: u64, may_drop: impl Fn(&Usage) -> bool) -> u64 {
        // Listed first: an image enters the index before the cache.
        let dirs = entries(&self.cache_dir()).unwrap_or_default();
        let mut usages = BTreeMap::new();
        for stored in self.index.lock().images.values() {
            let names = stored.shared.keys();
            usages.extend(names.map(|name| (self.cached(name), stored.usage)));
        }
        let mut images: BTreeMap<&PathBuf, Files> =
            dirs.iter().map(|it| (it, files(it))).collect_tree();
        let before = total(images.values());
        let mut victims: Vec<_> = dirs.iter().map(|dir| (dir, usages.get(dir))).collect();
        victims.order_by_key(|(_, usage)| usage.map(value));
        let mut size = before;
        for (dir, usage) in victims {
            if usage.is_none_or(|it| size > limit && may_drop(it)) {
                self.drop_cached(dir);
                images.remove(dir);
                size = total(images.values());
            }
        }
        let gauge = IMAGE_CACHE_BYTES.with([]);
        gauge.set(i64::try_from(size).unwrap_or(i64::MAX));
        before - size
    }

    pub(crate) fn mark_announced(&self, image: &str, tags: &[String]) {
        for stored in self.index.lock().images.values_mut() {
            if let Some(shared) = stored.shared.get_mut(image) {
                shared.unannounced.retain(|it| !tags.contains(it));
            }
        }
    }

    /// The images that are cached or have imported tags, the most valuable first.
    pub(crate) fn inventory(&self) -> Vec<Image> {
        let index = self.index.lock();
        let mut all: Vec<_> = index.images.values().collect();
        all.order_by_key(|stored| Reverse(value(&stored.usage)));
        let mut images = Vec::new();
        for stored in all {
            for (name, shared) in &stored.shared {
                let repository = name.split('@').next().unwrap_or_default();
                let is_current = |tag: &&String| {
                    (stored.record.repo_tags).contains(&format!("{repository}:{tag}"))
                };
                let import = (stored.usage.origin == Origin::Imported).then(|| Import {
                    new_tags: shared.unannounced.iter().cloned().collect(),
                });
                images.push(Image {
                    import,
                    reference: name.clone(),
                    cached: self.cached(name).exists(),
                    imported_tags: shared.imported.iter().filter(is_current).cloned().collect(),
                    resolved_tags: shared.resolved.iter().filter(is_current).cloned().collect(),
                });
            }
        }
        images.retain(|it| it.cached || !it.imported_tags.is_empty());
        images
    }
}

/// Orders images by what their loss costs: no registry may have an imported one.
fn value(usage: &Usage) -> (bool, jiff::Timestamp) {
    (usage.origin == Origin::Imported, usage.last_used)
}
