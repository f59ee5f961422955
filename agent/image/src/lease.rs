//! Leases: the content of a pull or import in flight, which garbage collection must keep.
//!
//! Blobs and snapshots enter the store only through a lease. They stay until it is dropped, and
//! after that only if an image or a container refers to them.
//!
//! Blobs are not synced, so after a power failure one may be damaged. Every use verifies it: a
//! document by its digest, a layer by its diff ID.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::digest::Digest;
use super::error::{ImageError, failed};
use super::manifest::Descriptor;
use super::store::{Content, Disk, downloads};

/// Write access to the store's content.
#[derive(Debug)]
pub(super) struct Lease {
    disk: Arc<Disk>,
    held: Mutex<BTreeSet<Content>>,
    /// The downloads that the pull has opened.
    downloads: Mutex<Vec<PathBuf>>,
}

impl Lease {
    pub(super) fn new(disk: &Arc<Disk>) -> Arc<Self> {
        Arc::new(Self {
            disk: Arc::clone(disk),
            held: Mutex::default(),
            downloads: Mutex::default(),
        })
    }

    fn hold(&self, content: Content) {
        let mut held = self.held.lock();
        if held.insert(content.clone()) {
            self.disk.hold(content);
        }
    }

    /// Whether the blob is present. If so, it stays.
    pub(super) fn has_blob(&self, digest: &Digest) -> bool {
        self.hold(Content::Blob(digest.clone()));
        self.blob_path(digest).exists()
    }

    /// Whether a manifest or config is present and intact. If so, it stays.
    pub(super) fn has_document(&self, digest: &Digest) -> bool {
        let is_intact = |bytes: Vec<u8>| Digest::of(&bytes) == *digest;
        self.has_blob(digest) && self.read_document(digest).is_ok_and(is_intact)
    }

    /// Deletes a blob, unless another lease holds it.
    pub(super) fn discard_blob(&self, digest: &Digest) {
        if self.held.lock().remove(&Content::Blob(digest.clone())) {
            self.disk.unhold_and_discard(digest);
        }
    }

    /// The file for a blob's download from `url`. It outlives the lease, unless it is empty or discarded.
    pub(super) fn download(&self, url: &str, blob: &Descriptor) -> PathBuf {
        let path = self.download_path(url, blob);
        self.downloads.lock().push(path.clone());
        path
    }

    /// Deletes the downloads that this pull has opened, so that the next one starts them over.
    pub(super) fn abandon_downloads(&self) {
        let opened = std::mem::take(&mut *self.downloads.lock());
        for path in &opened {
            downloads::discard(path);
        }
    }

    /// Whether the layer is unpacked. It stays, also if it is unpacked later.
    pub(super) fn has_snapshot(&self, chain: &Digest) -> bool {
        self.hold(Content::Snapshot(chain.clone()));
        self.snapshot_path(chain).is_some()
    }

    /// Keeps a small blob. The caller has verified it.
    pub(super) fn write_blob(&self, digest: &Digest, bytes: &[u8]) -> Result<(), ImageError> {
        if self.has_document(digest) {
            return Ok(());
        }
        let path = self.temporary();
        fs::write(&path, bytes).map_err(failed("write", &path))?;
        self.keep(&path, digest)
    }

    /// Moves a verified file to its place among the blobs.
    pub(super) fn keep(&self, file: &Path, digest: &Digest) -> Result<(), ImageError> {
        self.hold(Content::Blob(digest.clone()));
        fs::rename(file, self.blob_path(digest)).map_err(failed("keep", file))
    }
}

impl Deref for Lease {
    type Target = Disk;

    fn deref(&self) -> &Disk {
        &self.disk
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.disk.unhold(self.held.get_mut());
        for path in self.downloads.get_mut() {
            if path.metadata().is_ok_and(|it| it.len() == 0) {
                downloads::discard(path);
            }
        }
    }
}
