//! The built-in volumes' share of a full disk.
//!
//! An eviction frees none of a volume's data, but it stops the writer. So a pod is charged for the files that changed
//! recently, and a pod with a large idle volume is not evicted in place of the one that fills the disk.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pintle_host::walk;
use pintle_kube_types::storage::SHARED_DISK;
use pintle_volumes::local::Store;

use super::disk::is_shared;
use super::threshold::Resource;

const RECENT_SECONDS: u64 = 60;

/// The Node's annotation that tells the scheduler which disk holds the volumes.
pub fn disk(data_dir: &Path) -> String {
    let store = Store::new(data_dir);
    let own = rustix::fs::statvfs(store.root()).ok();
    match own.filter(|_| !is_shared(data_dir, store.root())) {
        Some(info) => info.f_blocks.saturating_mul(info.f_frsize).to_string(),
        None => SHARED_DISK.to_owned(),
    }
}

/// The bytes and the inodes of one volume.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) total: [u64; 2],
    /// Of recently changed files.
    pub(super) recent: [u64; 2],
}

impl Tally {
    /// Walks the directory that pods see. `now` is in Unix seconds. May block for long.
    pub(crate) fn of(path: &Path, now: i64) -> Self {
        let mut tally = Self::default();
        // Creating the root is not a pod's write.
        let root_inode = path.symlink_metadata().ok().map(|root| root.ino());
        walk::inodes(path, |file, bytes| {
            if Some(file.ino()) == root_inode {
                return;
            }
            for (index, size) in [bytes, 1].into_iter().enumerate() {
                tally.total[index] += size;
                // Unlike mtime, a pod cannot set it.
                if file.ctime().abs_diff(now) <= RECENT_SECONDS {
                    tally.recent[index] += size;
                }
            }
        });
        tally
    }
}

/// The bytes or inodes of the built-in volumes.
#[derive(Debug, Default)]
pub(super) struct VolumeUsage {
    /// Of all volumes, also those without a pod.
    pub(super) total: u64,
    /// Of recently changed files, by the directory that pods see.
    pub(super) recent: BTreeMap<PathBuf, u64>,
}

impl VolumeUsage {
    /// Walks the volumes if they are on the file system of `full`. `now` is in Unix seconds. May block for long.
    pub(super) fn measure(data_dir: &Path, full: &Path, resource: Resource, now: i64) -> Self {
        let (store, mut usage) = (Store::new(data_dir), Self::default());
        if !is_shared(full, store.root()) {
            return usage;
        }
        let volumes = store
            .list()
            .inspect_err(|error| tracing::warn!(%error, "failed to list volumes"));
        for volume in volumes.unwrap_or_default() {
            let path = store.data(&volume.name);
            let (tally, index) = (
                Tally::of(&path, now),
                usize::from(resource == Resource::Inodes),
            );
            usage.total += tally.total[index];
            let recent = tally.recent[index];
            if recent > 0 {
                usage.recent.insert(path, recent);
            }
        }
        usage
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn recent_files_count_once_and_only_on_the_full_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(disk(dir), SHARED_DISK);
        let [busy, empty] = ["busy", "empty"].map(|name| Store::new(dir).data(name));
        fs::create_dir_all(&busy).unwrap();
        fs::create_dir_all(empty).unwrap();
        fs::write(busy.join("a"), "a").unwrap();
        fs::hard_link(busy.join("a"), busy.join("b")).unwrap();
        std::os::unix::fs::symlink(dir, busy.join("c")).unwrap();
        let now = busy.metadata().unwrap().ctime();
        let measure = |full: &Path, now| {
            let usage = VolumeUsage::measure(dir, full, Resource::Inodes, now);
            (usage.total, Vec::from_iter(usage.recent))
        };
        assert_eq!(measure(dir, now), (2, vec![(busy, 2)]));
        assert_eq!(measure(dir, now + 120), (2, vec![]));
        assert_eq!(measure(Path::new("/proc"), now), (0, vec![]));
    }
}
