//! Downloads that outlive their pull, so that the next pull resumes them, also after a restart.
//!
//! A download is named after its URL and size, so only a pull from the same repository finds it. The writer holds a
//! lock on the file. Downloads are stored in `ingest`, which older releases empty after a rollback.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Disk, entries};
use crate::digest::Digest;
use crate::manifest::Descriptor;

const PREFIX: &str = "download-";

/// The hex digits of the blob's digest, if the file is a download.
pub(super) fn blob_of(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?.strip_prefix(PREFIX)?;
    Some(name.split_once('-')?.0)
}

/// Opens and locks a download for appending. `None` if another pull writes it, or if it cannot be created.
pub(crate) fn lock(path: &Path) -> Option<File> {
    let mut options = File::options();
    let file = options.read(true).append(true).create(true).open(path);
    file.ok().filter(is_locked)
}

/// Whether the lock was taken, and the file has not been deleted before that.
fn is_locked(file: &File) -> bool {
    file.try_lock().is_ok() && file.metadata().is_ok_and(|it| it.nlink() > 0)
}

/// Deletes a download unless a pull writes it, and returns the bytes freed.
pub(crate) fn discard(path: &Path) -> u64 {
    let Some(file) = File::open(path).ok().filter(is_locked) else {
        return 0;
    };
    match fs::remove_file(path).and_then(|()| file.metadata()) {
        Ok(metadata) if metadata.nlink() == 0 => metadata.blocks() * 512,
        _ => 0,
    }
}

impl Disk {
    pub(crate) fn download_path(&self, url: &str, blob: &Descriptor) -> PathBuf {
        let source = Digest::of(format!("{url} {}", blob.size).as_bytes());
        let name = format!("{PREFIX}{}-{}", blob.digest.hex(), source.hex());
        self.root.join("ingest").join(name)
    }

    /// Deletes the downloads of these blobs from any source.
    pub(crate) fn discard_downloads(&self, blobs: &[Digest]) {
        self.discard_downloads_if(|_, blob| blobs.iter().any(|it| it.hex() == blob));
    }

    /// Deletes the downloads that have not grown for `age`, and returns the bytes freed.
    pub(crate) fn expire_downloads(&self, age: Duration) -> u64 {
        self.discard_downloads_if(|path, _| {
            let modified = path.metadata().and_then(|it| it.modified());
            // After a step of the clock, the time may be in the future.
            modified.is_ok_and(|time| time.elapsed().unwrap_or_else(|it| it.duration()) >= age)
        })
    }

    fn discard_downloads_if(&self, is_garbage: impl Fn(&Path, &str) -> bool) -> u64 {
        let mut paths = entries(&self.root.join("ingest")).unwrap_or_default();
        paths.retain(|path| blob_of(path).is_some_and(|blob| is_garbage(path, blob)));
        paths.iter().map(|path| discard(path)).sum()
    }
}
