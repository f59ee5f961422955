//! Sizes of directory trees. A walk costs as much as the tree has files, so its result is cached.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pintle_host::walk;

/// The shortest time for which a result is reused.
const MIN_TTL: Duration = Duration::from_secs(10);
/// A result is reused for this multiple of its walk's duration, so a tree costs at most 1 % of a core.
const TTL_FACTOR: u32 = 100;

/// The size of a tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// When it was measured, in nanoseconds since the epoch.
    pub timestamp: i64,
    /// Allocated bytes.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

/// Measures trees. Cheap to clone; clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct DiskMeter(Arc<Mutex<Cache>>);

#[derive(Debug, Default)]
struct Cache {
    /// With the time of expiry.
    sizes: HashMap<PathBuf, (DiskUsage, Instant)>,
    pruned: Option<Instant>,
}

impl DiskMeter {
    /// The size of a tree, from the cache if it is recent. A missing path has size 0. May block for long.
    pub fn usage(&self, path: &Path) -> DiskUsage {
        let cached = self.0.lock().sizes.get(path).copied();
        match cached {
            Some((usage, expires)) if Instant::now() < expires => usage,
            _ => self.measure(path),
        }
    }

    /// Walks a tree now, and refreshes the cache. May block for long.
    pub fn measure(&self, path: &Path) -> DiskUsage {
        let began = Instant::now();
        let usage = tree_size(path);
        let now = Instant::now();
        let expires = now + MIN_TTL.max((now - began) * TTL_FACTOR);
        let mut cache = self.0.lock();
        if cache.pruned.is_none_or(|pruned| now > pruned + MIN_TTL) {
            cache.pruned = Some(now);
            cache.sizes.retain(|_, (_, expires)| now < *expires);
        }
        cache.sizes.insert(path.to_owned(), (usage, expires));
        usage
    }
}

/// Like `du`: follows no symbolic link and counts each inode once. A mount below `root`, which a pod
/// can propagate into an `emptyDir` and which may hang, is not touched.
fn tree_size(root: &Path) -> DiskUsage {
    let mut usage = DiskUsage {
        timestamp: crate::now_nanos(),
        ..DiskUsage::default()
    };
    walk::inodes(root, |_, bytes| {
        usage.bytes += bytes;
        usage.inodes += 1;
    });
    usage
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_tree_counts_each_inode_once_and_nothing_behind_a_link() {
        let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let path = |name: &str| dir.path().join(name);
        fs::write(outside.path().join("large"), vec![1; 90_000]).unwrap();
        fs::create_dir(path("sub")).unwrap();
        fs::write(path("sub/file"), vec![1; 9000]).unwrap();
        fs::hard_link(path("sub/file"), path("again")).unwrap();
        std::os::unix::fs::symlink(&outside, path("link")).unwrap();
        let bytes = |name| fs::symlink_metadata(path(name)).unwrap().blocks() * 512;
        let size = |name| {
            let usage = tree_size(&path(name));
            (usage.bytes, usage.inodes)
        };
        let all: u64 = [".", "sub", "sub/file", "link"].map(bytes).iter().sum();
        assert_eq!(size("."), (all, 4));
        assert_eq!(size("link"), (bytes("link"), 1));
        assert_eq!(size("absent"), (0, 0));
    }

    #[test]
    fn a_size_is_reused_until_it_is_measured_again() {
        let (dir, meter) = (tempfile::tempdir().unwrap(), DiskMeter::default());
        let first = meter.usage(dir.path());
        // However slow the machine, the result has not expired.
        for (_, expires) in meter.0.lock().sizes.values_mut() {
            *expires += Duration::from_hours(1);
        }
        fs::write(dir.path().join("file"), "").unwrap();
        assert_eq!((first.inodes, meter.usage(dir.path())), (1, first));
        assert_eq!(meter.measure(dir.path()).inodes, 2);
        assert_eq!(meter.usage(dir.path()).inodes, 2);
    }
}
