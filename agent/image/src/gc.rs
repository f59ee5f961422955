//! Image garbage collection, after the kubelet's `image_gc_manager.go`.
//!
//! Watches the usage of the image file system and removes pulled images, least recently used
//! first. It keeps imported images, those of containers and of this node's pods, and the content
//! of pulls in flight. Node-pressure eviction calls [`ImageStore::reclaim`] before it evicts a pod.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};

use super::error::{ImageError, failed};
use super::{ImageStore, blocking};

/// Interval of the threshold check, which also follows each pull.
const PERIOD: Duration = Duration::from_mins(5);
/// How long the downloads of an interrupted pull are kept.
const DOWNLOAD_TTL: Duration = Duration::from_hours(24);
/// The same above the threshold: twice the longest backoff between a pod's pulls.
const SHORT_DOWNLOAD_TTL: Duration = Duration::from_mins(10);

/// When images are removed. The defaults are the kubelet's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcPolicy {
    /// Disk usage in percent at which collection starts; 100 disables it.
    pub high_threshold: u8,
    /// Disk usage in percent at which it stops.
    pub low_threshold: u8,
    /// Images pulled more recently are kept.
    pub minimum_age: Duration,
    /// Images unused for longer are removed at any disk usage.
    pub maximum_age: Option<Duration>,
}

impl Default for GcPolicy {
    fn default() -> Self {
        Self {
            high_threshold: 85,
            low_threshold: 80,
            minimum_age: Duration::from_mins(2),
            maximum_age: None,
        }
    }
}

impl GcPolicy {
    /// Bytes to free on a file system of this size.
    fn excess(&self, space: Space) -> u64 {
        if self.high_threshold >= 100 || space.used_percent() < self.high_threshold {
            return 0;
        }
        let free_percent = u64::from(100_u8.saturating_sub(self.low_threshold));
        (space.capacity.saturating_mul(free_percent) / 100).saturating_sub(space.available)
    }
}

/// How an image came to the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Origin {
    /// Stored by 0.1.0, so possibly imported. Pinned until it is pulled again.
    #[default]
    Unknown,
    /// Pinned: there may be no registry that has it.
    Imported,
    Pulled,
}

/// What garbage collection records about an image.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Usage {
    pub(super) origin: Origin,
    pub(super) added: Timestamp,
    /// Updated in memory, and written with the next change of the index.
    pub(super) last_used: Timestamp,
}

impl Usage {
    pub(super) fn new(origin: Origin) -> Self {
        let now = Timestamp::now();
        Self {
            origin,
            added: now,
            last_used: now,
        }
    }
}

/// Lists the image references of the node's pods.
pub(super) struct Wanted(Box<dyn Fn() -> Vec<String> + Send + Sync>);

impl fmt::Debug for Wanted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Wanted")
    }
}

/// Size of a file system in bytes.
#[derive(Debug, Clone, Copy)]
struct Space {
    capacity: u64,
    available: u64,
}

impl Space {
    fn used_percent(self) -> u8 {
        let free = self
            .available
            .saturating_mul(100)
            .checked_div(self.capacity);
        let free = free.and_then(|percent| u8::try_from(percent).ok());
        100_u8.saturating_sub(free.unwrap_or(100))
    }
}

impl ImageStore {
    /// Keeps the images that `references` names at the time of each collection, also before their
    /// containers exist.
    pub fn protect(&self, references: impl Fn() -> Vec<String> + Send + Sync + 'static) {
        *self.inner.wanted.lock() = Some(Wanted(Box::new(references)));
    }

    /// Whether garbage collection spares an image even when it is unused.
    pub fn is_pinned(&self, id: &str) -> bool {
        let origin = self.inner.disk.origin(id);
        origin.is_some_and(|origin| origin != Origin::Pulled)
    }

    /// Removes an image with all its names, if it is present. Its content is deleted in the
    /// background, except for the layers that containers use.
    pub async fn remove_id(&self, id: &str) -> Result<(), ImageError> {
        let (disk, id) = (Arc::clone(&self.inner.disk), id.to_owned());
        blocking(move || {
            if disk.forget_id(&id)? {
                tokio::task::spawn_blocking(move || disk.sweep().inspect_err(log));
            }
            Ok(())
        })
        .await
    }

    /// Shrinks the cache and removes unused images until `bytes` of disk space are freed or no image is left to remove.
    /// Returns the bytes freed. Does not wait for pulls; failures are logged.
    pub async fn reclaim(&self, bytes: u64) -> u64 {
        self.remove_unused(bytes, None, true).await
    }

    /// Applies the policy every five minutes and after each pull, forever. `warn` receives the
    /// message of a `FreeDiskSpaceFailed` Event, once until usage has been below the threshold.
    pub async fn collect_garbage(&self, warn: impl Fn(String) + Send) {
        let policy = self.inner.config.gc;
        let started = tokio::time::Instant::now();
        let mut has_warned = false;
        loop {
            tokio::select! {
                () = tokio::time::sleep(PERIOD) => {}
                () = self.inner.pulled.notified() => {}
            }
            let _busy = pintle_supervisor::busy();
            // The last uses before a restart may not have been written.
            let maximum_age = policy.maximum_age.filter(|age| started.elapsed() > *age);
            // Also records which images are in use.
            self.remove_unused(0, maximum_age, false).await;
            let space = match self.space() {
                Ok(space) => space,
                Err(error) => {
                    log(&error);
                    continue;
                }
            };
            let excess = policy.excess(space);
            let freed = self.remove_unused(excess, None, false).await;
            let is_short = freed < excess;
            if is_short && !has_warned {
                warn(format!(
                    "Insufficient free disk space on the node's image filesystem ({}% of {} MiB used). \
                     Failed to free sufficient space by deleting unused images (freed {freed} bytes). \
                     Investigate disk usage, as it could be used by active images, logs, volumes, or other data.",
                    space.used_percent(),
                    space.capacity >> 20,
                ));
            }
            has_warned = is_short;
        }
    }

    fn space(&self) -> Result<Space, ImageError> {
        let root = &self.inner.config.root;
        let stat = rustix::fs::statvfs(root).map_err(|errno| failed("stat", root)(errno.into()))?;
        Ok(Space {
            capacity: stat.f_blocks.saturating_mul(stat.f_frsize),
            available: stat.f_bavail.saturating_mul(stat.f_frsize),
        })
    }

    /// Removes images while fewer than `bytes` are freed, and those unused for `maximum_age`.
    /// The cache goes first, except for imported images, which go last and only `under_pressure`.
    async fn remove_unused(
        &self,
        bytes: u64,
        maximum_age: Option<Duration>,
        under_pressure: bool,
    ) -> u64 {
        let store = self.clone();
        let freed = blocking(move || {
            let disk = &store.inner.disk;
            let minimum_age = store.inner.config.gc.minimum_age;
            // What failed pulls and removed containers left goes first.
            let mut freed = disk.expire_downloads(match bytes {
                0 => DOWNLOAD_TTL,
                _ if under_pressure => Duration::ZERO,
                _ => SHORT_DOWNLOAD_TTL,
            });
            freed += if bytes > 0 { disk.sweep()? } else { 0 };
            freed += disk.reclaim_cache(bytes.saturating_sub(freed), |usage| {
                usage.origin != Origin::Imported
                    && (under_pressure || age(usage.added) >= minimum_age)
            });
            loop {
                let is_short = freed < bytes;
                let victim = disk.forget_least_recently_used(&store.wanted(), |usage| {
                    let is_expired = maximum_age.is_some_and(|most| age(usage.last_used) > most);
                    usage.origin == Origin::Pulled
                        && age(usage.added) >= minimum_age
                        && (is_short || is_expired)
                })?;
                let Some(victim) = victim else {
                    let short = bytes.saturating_sub(freed);
                    return Ok(freed + disk.reclaim_cache(short, |_| under_pressure));
                };
                let size = disk.sweep()?;
                let names = victim.repo_tags.join(",");
                tracing::info!(id = victim.id, names, bytes = size, "removed unused image");
                freed += size;
            }
        });
        freed.await.inspect_err(log).unwrap_or_default()
    }

    /// IDs of the images of the node's pods.
    fn wanted(&self) -> BTreeSet<String> {
        let references = self.inner.wanted.lock().as_ref().map(|list| (list.0)());
        let references: BTreeSet<String> = references.into_iter().flatten().collect_tree();
        references
            .iter()
            .filter_map(|reference| Some(self.lookup(reference)?.id))
            .collect_tree()
    }
}

/// Zero for a time in the future.
fn age(time: Timestamp) -> Duration {
    Timestamp::now()
        .duration_since(time)
        .try_into()
        .unwrap_or_default()
}

fn log(error: &ImageError) {
    let error = pintle_util::error::chain(error);
    tracing::warn!(error, "failed to garbage collect images");
    pintle_supervisor::retrying("garbage collect images", &error, PERIOD);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_the_kubelets() {
        let excess = |high_threshold, capacity, available| {
            let policy = GcPolicy {
                high_threshold,
                ..GcPolicy::default()
            };
            policy.excess(Space {
                capacity,
                available,
            })
        };
        assert_eq!(excess(85, 1000, 160), 0);
        assert_eq!(excess(85, 1000, 159), 41);
        assert_eq!(excess(85, 1000, 0), 200);
        assert_eq!(excess(100, 1000, 0), 0);
        assert_eq!(excess(85, 0, 0), 0);
        assert_eq!(excess(85, 10, 1000), 0);
    }
}
