//! Leases: the content of a pull or import in flight, which garbage collection must keep.
//!
//! Blobs and snapshots enter the store only through a lease. They stay until it is dropped, and
//! after that only if an image or a container refers to them.

use std::fs::{self, File};
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::digest::Digest;
use super::store::{Disk, failed};
use super::types::ImageError;

/// Write access to the store's content.
#[derive(Debug)]
pub(super) struct Lease {
    disk: Arc<Disk>,
    held: Mutex<Vec<Digest>>,
}

impl Lease {
    pub(super) fn new(disk: &Arc<Disk>) -> Arc<Self> {
        Arc::new(Self {
            disk: Arc::clone(disk),
            held: Mutex::default(),
        })
    }

    fn hold(&self, digest: &Digest) {
        self.disk.hold(digest);
        self.held.lock().push(digest.clone());
    }

    /// Whether the blob is present. If so, it stays.
    pub(super) fn has_blob(&self, digest: &Digest) -> bool {
        self.hold(digest);
        self.blob_path(digest).exists()
    }

    /// Whether the layer is unpacked. It stays, also if it is unpacked later.
    pub(super) fn has_snapshot(&self, chain: &Digest) -> bool {
        self.hold(chain);
        self.snapshot_path(chain).is_some()
    }

    /// Keeps a small blob. The caller has verified it.
    pub(super) fn write_blob(&self, digest: &Digest, bytes: &[u8]) -> Result<(), ImageError> {
        if self.has_blob(digest) {
            return Ok(());
        }
        let path = self.temporary();
        fs::write(&path, bytes).map_err(failed("write", &path))?;
        self.keep(&path, digest)
    }

    /// Moves a verified file to its place among the blobs.
    pub(super) fn keep(&self, file: &Path, digest: &Digest) -> Result<(), ImageError> {
        self.hold(digest);
        File::open(file)
            .and_then(|file| file.sync_all())
            .map_err(failed("sync", file))?;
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
    }
}
