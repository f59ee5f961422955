//! The image store on disk: blobs, snapshots, containers' directories, index.
//!
//! ```text
//! blobs/sha256/HEX      manifests and configs; layers until they are unpacked
//! ingest/               what is on its way; emptied at start, except for downloads
//! snapshots/N/          unpacked layers, short names for overlayfs
//! snapshots/cache/      blobs for other nodes; here, so that 0.3.0 deletes them after a rollback
//! containers/ID/        upper, work, merged, and the layers it stands on
//! index.json            images, names and chain ids; replaced as a whole
//! ```
//!
//! No snapshot is in the index before all of it is synced, so a crash at any
//! moment leaves files that [`Disk::open`] and garbage collection remove.

mod cache;
pub(super) mod downloads;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use jiff::Timestamp;
use parking_lot::Mutex;
use pintle_host::regular;
use pintle_shim::spec::RootfsSpec;
use pintle_util::atomic::{self, Durability};
use pintle_util::sort::{CollectTree as _, Order as _};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::access::Access;
use super::digest::Digest;
use super::error::{ImageError, failed};
use super::gc::{Origin, Usage};
use super::reference::Reference;
use super::types::{DiskUsage, ImageRecord, RegistryLogin};

pub(super) use cache::{Shared, Staging};

/// Size of a blob that is read into memory.
pub(super) const MAX_DOCUMENT_BYTES: u64 = 16 << 20;
/// A pull keeps its blobs only if this many times their size is free, since they are also unpacked.
const HEADROOM: u64 = 4;

/// An image with everything it keeps alive.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) record: ImageRecord,
    /// Manifests and config. Version 0.1.0 also kept the layers.
    pub(super) blobs: Vec<Digest>,
    #[serde(default)]
    pub(super) usage: Usage,
    #[serde(default)]
    pub(super) access: Access,
    /// By `repository@digest`, if it came while images were shared.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) shared: BTreeMap<String, Shared>,
}

impl Stored {
    /// Whether a pull with `logins` may reuse its layers. The registry has given that pull access to `confirmed`.
    fn is_visible(&self, logins: &[RegistryLogin], confirmed: Option<&str>) -> bool {
        let names = self.record.repo_digests.iter();
        let mut repositories = names.filter_map(|name| Some(name.split_once('@')?.0));
        self.access.allows(&self.record, None, logins)
            || repositories.any(|it| Some(it) == confirmed)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Index {
    next_snapshot: u64,
    /// Chain id to directory number.
    snapshots: BTreeMap<Digest, u64>,
    /// By image id.
    images: BTreeMap<String, Stored>,
    /// The same as `snapshots`, for those that may not be on disk yet.
    #[serde(skip)]
    unsynced: BTreeMap<Digest, u64>,
    /// Number of leases on each blob and snapshot.
    #[serde(skip)]
    leased: BTreeMap<Content, usize>,
    /// Whether `index.json` still lists an image or snapshot that was removed here.
    #[serde(skip)]
    is_dirty: bool,
}

impl Index {
    fn snapshot(&self, chain: &Digest) -> Option<u64> {
        let number = self.snapshots.get(chain).or(self.unsynced.get(chain));
        number.copied()
    }

    fn unhold(&mut self, content: &Content) {
        match self.leased.get_mut(content) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.leased.remove(content)),
        }
    }
}

/// A path under `ingest`. Whatever is still there when this is dropped is removed.
#[derive(Debug)]
pub(super) struct Temporary(PathBuf);

impl Deref for Temporary {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl AsRef<Path> for Temporary {
    fn as_ref(&self) -> &Path {
        &self.0
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.0) {
            let error = pintle_util::error::chain(&error);
            tracing::warn!(error, "failed to remove a temporary file");
        }
    }
}

/// The store's directories and index.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) root: PathBuf,
    index: Mutex<Index>,
    next_temporary: AtomicU64,
    /// Containers prepared by this process and not yet released: never
    /// garbage, whatever a slightly older list of live ones says.
    prepared: Mutex<BTreeSet<String>>,
    /// By directory number. A snapshot never changes, so it is measured once.
    measured: Mutex<BTreeMap<u64, DiskUsage>>,
    /// Notified when the index or the cache has changed.
    pub(super) changed: Notify,
}

/// Opens a regular file. Build tools make the blobs of a layout directory symlinks.
pub(super) fn open_file(path: &Path) -> io::Result<File> {
    regular::open(&path.canonicalize()?)
}

/// Reads a file that must be small.
pub(super) fn read_document(path: &Path) -> Result<Vec<u8>, ImageError> {
    match open_file(path).and_then(|file| regular::read(file, MAX_DOCUMENT_BYTES)) {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Err(ImageError::TooLarge {
            what: format!(
                "document {}",
                path.file_name().unwrap_or_default().display()
            ),
            limit: MAX_DOCUMENT_BYTES,
        }),
        result => result.map_err(failed("read", path)),
    }
}

/// The size of the file system at `path`, which nothing unpacked there may exceed.
pub(super) fn capacity(path: &Path) -> Result<u64, ImageError> {
    let info = rustix::fs::statvfs(path).map_err(|errno| failed("measure", path)(errno.into()))?;
    Ok(match info.f_blocks {
        // A tmpfs without a limit.
        0 => u64::MAX,
        blocks => blocks.saturating_mul(info.f_frsize),
    })
}

/// Whether the file system at `path` can keep the blobs of an image of this size beside its unpacked layers.
pub(super) fn has_headroom(path: &Path, size: u64) -> bool {
    let info = rustix::fs::statvfs(path);
    let free = info.map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
    size.saturating_mul(HEADROOM) <= free
}

impl Disk {
    pub(super) fn open(root: &Path) -> Result<Self, ImageError> {
        for dir in ["blobs/sha256", "ingest", "snapshots", "containers"] {
            let path = root.join(dir);
            fs::create_dir_all(&path).map_err(failed("create", &path))?;
        }
        // Layers hold set-uid programs that are nobody's business here.
        fs::set_permissions(root, fs::Permissions::from_mode(0o700))
            .map_err(failed("protect", root))?;
        let file = root.join("index.json");
        let index: Index = match fs::read(&file) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map_err(|source| ImageError::Malformed {
                    what: file.display().to_string(),
                    source,
                })?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Index::default(),
            Err(error) => return Err(failed("read", &file)(error)),
        };
        let disk = Self {
            root: root.to_owned(),
            index: Mutex::new(index),
            next_temporary: AtomicU64::new(0),
            prepared: Mutex::new(BTreeSet::new()),
            measured: Mutex::default(),
            changed: Notify::new(),
        };
        disk.discard_unfinished()?;
        Ok(disk)
    }

    fn discard_unfinished(&self) -> Result<(), ImageError> {
        for entry in entries(&self.root.join("ingest"))? {
            if downloads::blob_of(&entry).is_none() {
                remove(&entry)?;
            }
        }
        let known: BTreeSet<String> = self
            .index
            .lock()
            .snapshots
            .values()
            .map(u64::to_string)
            .collect_tree();
        for entry in entries(&self.root.join("snapshots"))? {
            let name = entry
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            if !known.contains(name) && entry != self.cache_dir() {
                remove(&entry)?;
            }
        }
        Ok(())
    }

    /// A path under `ingest` that nobody else uses.
    pub(super) fn temporary(&self) -> Temporary {
        let n = self.next_temporary.fetch_add(1, Ordering::Relaxed);
        Temporary(self.root.join("ingest").join(n.to_string()))
    }

    pub(super) fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("blobs/sha256").join(digest.hex())
    }

    /// Reads a manifest or config.
    pub(super) fn read_document(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        read_document(&self.blob_path(digest))
    }

    pub(super) fn snapshot_path(&self, chain: &Digest) -> Option<PathBuf> {
        let number = self.index.lock().snapshot(chain)?;
        Some(self.root.join("snapshots").join(number.to_string()))
    }

    /// Counts a lease.
    pub(super) fn hold(&self, content: Content) {
        *self.index.lock().leased.entry(content).or_default() += 1;
    }

    pub(super) fn unhold(&self, contents: &BTreeSet<Content>) {
        let mut index = self.index.lock();
        for content in contents {
            index.unhold(content);
        }
    }

    /// Ends a lease on a blob, and deletes the blob if that was the last.
    pub(super) fn unhold_and_discard(&self, digest: &Digest) {
        let (content, garbage) = (Content::Blob(digest.clone()), self.temporary());
        let mut index = self.index.lock();
        index.unhold(&content);
        if !index.leased.contains_key(&content) {
            // After a failure the next sweep removes it.
            drop(fs::rename(self.blob_path(digest), &garbage));
        }
        // Deleted without the index held.
        drop(index);
    }

    /// Makes an unpacked layer the snapshot of `chain`, unless there is one.
    pub(super) fn place(&self, dir: &Path, chain: &Digest) -> Result<(), ImageError> {
        let mut index = self.index.lock();
        if index.snapshot(chain).is_some() {
            return Ok(());
        }
        index.next_snapshot += 1;
        let number = index.next_snapshot;
        let place = self.root.join("snapshots").join(number.to_string());
        fs::rename(dir, &place).map_err(failed("place", &place))?;
        index.unsynced.insert(chain.clone(), number);
        Ok(())
    }

    /// Makes a complete image visible, durably. Its names leave other images.
    pub(super) fn add(
        &self,
        mut stored: Stored,
        chains: &[Digest],
    ) -> Result<ImageRecord, ImageError> {
        let is_unsynced = |chain: &Digest| self.index.lock().unsynced.contains_key(chain);
        if chains.iter().any(is_unsynced) {
            // Layers are many small files; one sync of the file system for all.
            File::open(&self.root)
                .and_then(|dir| rustix::fs::syncfs(&dir).map_err(io::Error::from))
                .map_err(failed("sync", &self.root))?;
        }
        let mut index = self.index.lock();
        for chain in chains {
            let synced = index.unsynced.remove_entry(chain);
            index.snapshots.extend(synced);
        }
        let id = stored.record.id.clone();
        for (other, image) in &mut index.images {
            if *other == id {
                stored
                    .access
                    .merge(&stored.record, &image.access, &image.record);
                for (name, before) in &image.shared {
                    let shared = stored.shared.entry(name.clone());
                    shared
                        .and_modify(|it| it.merge(before))
                        .or_insert_with(|| before.clone());
                }
                stored.usage.added = image.usage.added;
                if image.usage.origin == Origin::Imported {
                    stored.usage.origin = Origin::Imported;
                }
                merge(&mut stored.record.repo_tags, &image.record.repo_tags);
                merge(&mut stored.record.repo_digests, &image.record.repo_digests);
                image.blobs.iter().for_each(|blob| {
                    if !stored.blobs.contains(blob) {
                        stored.blobs.push(blob.clone());
                    }
                });
            } else {
                image
                    .record
                    .repo_tags
                    .retain(|tag| !stored.record.repo_tags.contains(tag));
            }
        }
        let record = stored.record.clone();
        index.images.insert(id, stored);
        self.save(&index)?;
        Ok(record)
    }

    fn save(&self, index: &Index) -> Result<(), ImageError> {
        let file = self.root.join("index.json");
        let write = || atomic::write(&file, &serde_json::to_vec(index)?, 0o666, Durability::Full);
        self.changed.notify_one();
        write().map_err(failed("write", &file))
    }

    pub(super) fn list(&self) -> Vec<ImageRecord> {
        self.index
            .lock()
            .images
            .values()
            .map(|stored| stored.record.clone())
            .collect()
    }

    pub(super) fn by_id(&self, id: &str) -> Option<ImageRecord> {
        self.index
            .lock()
            .images
            .get(id)
            .map(|stored| stored.record.clone())
    }

    /// The image whose ID starts with `prefix`, if there is only one.
    pub(super) fn by_id_prefix(&self, prefix: &str) -> Option<ImageRecord> {
        let index = self.index.lock();
        let mut found = index.images.iter().filter(|(id, _)| id.starts_with(prefix));
        let (_, first) = found.next()?;
        found.next().is_none().then(|| first.record.clone())
    }

    pub(super) fn origin(&self, id: &str) -> Option<Origin> {
        Some(self.index.lock().images.get(id)?.usage.origin)
    }

    /// The space that blobs and snapshots take.
    pub(super) fn usage(&self) -> DiskUsage {
        let numbers: Vec<u64> = self.index.lock().snapshots.values().copied().collect();
        let mut measured = self.measured.lock();
        let current = numbers.into_iter().map(|number| {
            let path = self.root.join("snapshots").join(number.to_string());
            let known = measured.get(&number).copied();
            (number, known.unwrap_or_else(|| measure(&path)))
        });
        *measured = current.collect_tree();
        let blobs = measure(&self.root.join("blobs"));
        let cache = measure(&self.cache_dir());
        measured.values().copied().chain([blobs, cache]).sum()
    }

    /// The chain IDs that only images out of a pull's reach have; see [`Stored::is_visible`].
    pub(super) fn private_layers(
        &self,
        logins: &[RegistryLogin],
        confirmed: Option<&str>,
    ) -> BTreeSet<String> {
        let index = self.index.lock();
        let images = index.images.values();
        let (visible, private): (Vec<_>, Vec<_>) =
            images.partition(|it| it.is_visible(logins, confirmed));
        let layers = private.iter().flat_map(|it| &it.record.layers);
        let mut layers: BTreeSet<String> = layers.cloned().collect_tree();
        for layer in visible.iter().flat_map(|it| &it.record.layers) {
            layers.remove(layer);
        }
        layers
    }

    /// Whether `logins` give access to an image, under a repository name or any.
    pub(super) fn allows(&self, id: &str, name: Option<&str>, logins: &[RegistryLogin]) -> bool {
        let index = self.index.lock();
        let stored = index.images.get(id);
        stored.is_some_and(|stored| stored.access.allows(&stored.record, name, logins))
    }

    pub(super) fn by_reference(&self, reference: &Reference) -> Option<ImageRecord> {
        let index = self.index.lock();
        let mut images = index.images.values().map(|stored| &stored.record);
        let found = match (&reference.digest, reference.tagged()) {
            (Some(digest), _) => {
                let name = format!("{}@{digest}", reference.name());
                images.find(|record| record.repo_digests.contains(&name))
            }
            (None, Some(tagged)) => images.find(|record| record.repo_tags.contains(&tagged)),
            (None, None) => None,
        };
        found.cloned()
    }

    /// Removes a name, or the image with its last one. False: there is none.
    pub(super) fn forget(&self, reference: &Reference) -> Result<bool, ImageError> {
        let Some(record) = self.by_reference(reference) else {
            return Ok(false);
        };
        let mut index = self.index.lock();
        let Some(stored) = index.images.get_mut(&record.id) else {
            return Ok(false);
        };
        if reference.digest.is_none()
            && let Some(tagged) = reference.tagged()
        {
            stored.record.repo_tags.retain(|tag| *tag != tagged);
            if !stored.record.repo_tags.is_empty() {
                return self.save(&index).map(|()| true);
            }
        }
        index.images.remove(&record.id);
        self.save(&index).map(|()| true)
    }

    /// Removes an image by id with all its names.
    pub(super) fn forget_id(&self, id: &str) -> Result<bool, ImageError> {
        let mut index = self.index.lock();
        if index.images.remove(id).is_none() {
            return Ok(false);
        }
        self.save(&index).map(|()| true)
    }

    /// Makes (or finds) a container's directories.
    pub(super) fn prepare(
        &self,
        container: &str,
        image_id: &str,
    ) -> Result<RootfsSpec, ImageError> {
        let missing = || ImageError::NotFound {
            reference: image_id.to_owned(),
        };
        // Held until `layers` is written, which keeps the image and its snapshots.
        let mut index = self.index.lock();
        let stored = index.images.get_mut(image_id).ok_or_else(missing)?;
        stored.usage.last_used = Timestamp::now();
        let chains = stored.record.layers.clone();
        let dir = self.container_dir(container)?;
        self.prepared.lock().insert(container.to_owned());
        let spec = |lowers| RootfsSpec {
            lowers,
            upper: dir.join("upper"),
            work: dir.join("work"),
            merged: dir.join("merged"),
        };
        let mut lowers = {
            let path = |chain: &String| {
                let number = index.snapshots.get(&chain.parse().ok()?)?;
                Some(self.root.join("snapshots").join(number.to_string()))
            };
            chains
                .iter()
                .rev()
                .map(path)
                .collect::<Option<Vec<_>>>()
                .ok_or_else(missing)?
        };
        if lowers.is_empty() {
            // An image without layers; overlayfs wants one.
            let empty = self.root.join("containers/.empty");
            make_dir(&empty, 0o755)?;
            lowers.push(empty);
        }
        make_dir(&dir, 0o700)?;
        let layers = dir.join("layers");
        fs::write(&layers, chains.join("\n")).map_err(failed("write", &layers))?;
        drop(index);
        let spec = spec(lowers);
        for path in [&spec.upper, &spec.work, &spec.merged] {
            make_dir(path, 0o755)?;
        }
        // The merged root takes its mode from the upper directory.
        if let Some(metadata) = spec.lowers.first().and_then(|top| top.metadata().ok()) {
            fs::set_permissions(&spec.upper, metadata.permissions())
                .map_err(failed("protect", &spec.upper))?;
        }
        Ok(spec)
    }

    pub(super) fn release(&self, container: &str) -> Result<(), ImageError> {
        let dir = self.container_dir(container)?;
        self.prepared.lock().remove(container);
        if let Some(layers) = container_layers(&dir) {
            let mut index = self.index.lock();
            let images = index.images.values_mut();
            for stored in images.filter(|stored| stored.record.layers == layers) {
                stored.usage.last_used = Timestamp::now();
            }
        }
        remove(&dir)
    }

    fn container_dir(&self, container: &str) -> Result<PathBuf, ImageError> {
        let fine = !container.is_empty()
            && !container.starts_with('.')
            && container
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        let path = self.root.join("containers").join(container);
        if fine {
            Ok(path)
        } else {
            Err(failed("name", &path)(io::ErrorKind::InvalidFilename.into()))
        }
    }

    /// Removes containers not in `live` and what nothing refers to.
    pub(super) fn collect(&self, live: &[String]) -> Result<u64, ImageError> {
        for dir in entries(&self.root.join("containers"))? {
            let name = dir
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            let in_use = live.iter().any(|id| id == name) || self.prepared.lock().contains(name);
            if name != ".empty" && !in_use {
                remove(&dir)?;
            }
        }
        self.sweep()
    }

    /// The chain IDs of each container. The caller holds the index, so no container is added.
    fn containers(&self) -> Result<Vec<Vec<String>>, ImageError> {
        let dirs = entries(&self.root.join("containers"))?;
        Ok(dirs
            .iter()
            .filter_map(|dir| container_layers(dir))
            .collect())
    }

    /// Marks the `wanted` images and those of containers as used now. Of the others that
    /// `may_remove` accepts, drops the least recently used; [`Self::sweep`] makes that durable.
    pub(super) fn forget_least_recently_used(
        &self,
        wanted: &BTreeSet<String>,
        may_remove: impl Fn(&Usage) -> bool,
    ) -> Result<Option<ImageRecord>, ImageError> {
        let mut index = self.index.lock();
        let containers = self.containers()?;
        let Index { images, leased, .. } = &mut *index;
        let mut candidates = Vec::new();
        for (id, stored) in images {
            let is_pulling = id
                .parse()
                .is_ok_and(|id| leased.contains_key(&Content::Blob(id)));
            if is_pulling || wanted.contains(id) || containers.contains(&stored.record.layers) {
                stored.usage.last_used = Timestamp::now();
            } else if may_remove(&stored.usage) {
                candidates.push((stored.usage.last_used, id.clone()));
            }
        }
        let oldest = candidates.into_iter().min();
        let removed = oldest.and_then(|(_, id)| index.images.remove(&id));
        index.is_dirty |= removed.is_some();
        Ok(removed.map(|stored| stored.record))
    }

    /// Removes blobs and snapshots that no image, container or lease uses. Returns the disk space
    /// freed.
    pub(super) fn sweep(&self) -> Result<u64, ImageError> {
        // Blobs first: an unpacked image works without them, and on a full disk they make space
        // for the new index.
        let blobs = self.unused_blobs()?;
        let freed = self.shrink_cache(u64::MAX, |_| false) + discard(blobs);
        Ok(freed + discard(self.unused_snapshots()?))
    }

    fn unused_blobs(&self) -> Result<Vec<Temporary>, ImageError> {
        let index = self.index.lock();
        let used = index.images.values().flat_map(|stored| &stored.blobs);
        let used = used.chain(index.leased.keys().filter_map(|content| match content {
            Content::Blob(digest) => Some(digest),
            Content::Snapshot(_) => None,
        }));
        let used = used.map(|blob| self.blob_path(blob)).collect_tree();
        self.move_to_ingest("blobs/sha256", &used)
    }

    fn unused_snapshots(&self) -> Result<Vec<Temporary>, ImageError> {
        let mut index = self.index.lock();
        let containers = self.containers()?;
        let images = index.images.values().map(|stored| &stored.record.layers);
        let used: BTreeSet<Content> = images
            .chain(&containers)
            .flatten()
            .filter_map(|chain| chain.parse().ok().map(Content::Snapshot))
            .chain(index.leased.keys().cloned())
            .collect_tree();
        let is_used = |chain: &Digest| used.contains(&Content::Snapshot(chain.clone()));
        let before = index.snapshots.len();
        index.snapshots.retain(|chain, _| is_used(chain));
        index.unsynced.retain(|chain, _| is_used(chain));
        index.is_dirty |= index.snapshots.len() < before;
        // Out of the index first: a directory without an entry is removed
        // at the next start, an entry without a directory would be wrong.
        if index.is_dirty {
            self.save(&index)?;
            index.is_dirty = false;
        }
        let snapshots = self.root.join("snapshots");
        let numbers = index.snapshots.values().chain(index.unsynced.values());
        let used = numbers.map(|n| snapshots.join(n.to_string()));
        let used = used.chain([self.cache_dir()]).collect_tree();
        self.move_to_ingest("snapshots", &used)
    }

    /// Moves all but `used` out of a directory, so that they are deleted without the index held.
    fn move_to_ingest(
        &self,
        dir: &str,
        used: &BTreeSet<PathBuf>,
    ) -> Result<Vec<Temporary>, ImageError> {
        let mut moved = Vec::new();
        for path in entries(&self.root.join(dir))? {
            if !used.contains(&path) {
                let temporary = self.temporary();
                // Even a rename can fail on a full disk.
                if fs::rename(&path, &temporary).is_err() {
                    remove(&path)?;
                }
                moved.push(temporary);
            }
        }
        Ok(moved)
    }
}

fn container_layers(dir: &Path) -> Option<Vec<String>> {
    let text = fs::read_to_string(dir.join("layers")).ok()?;
    Some(text.lines().map(str::to_owned).collect())
}

/// Deletes files and trees, and returns the disk space that they took.
fn discard(garbage: Vec<Temporary>) -> u64 {
    garbage.into_iter().map(|tree| measure(&tree).bytes).sum()
}

/// Counts a file with several hard links once.
fn measure(tree: &Path) -> DiskUsage {
    let mut usage = DiskUsage::default();
    pintle_host::walk::inodes(tree, |_, bytes| {
        usage.bytes += bytes;
        usage.inodes += 1;
    });
    usage
}

fn merge(into: &mut Vec<String>, from: &[String]) {
    for name in from {
        if !into.contains(name) {
            into.push(name.clone());
        }
    }
    into.order();
}

pub(super) fn make_dir(path: &Path, mode: u32) -> Result<(), ImageError> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        other => other.map_err(failed("create", path))?,
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed("protect", path))
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>, ImageError> {
    let list = fs::read_dir(dir).map_err(failed("read", dir))?;
    Ok(list.flatten().map(|entry| entry.path()).collect())
}

/// Removes a file or tree; what is not there is removed already.
fn remove(path: &Path) -> Result<(), ImageError> {
    pintle_host::remove::tree(path).map_err(failed("remove", path))
}

/// What a lease keeps. The blob of an uncompressed base layer has the digest of its snapshot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Content {
    Blob(Digest),
    /// By chain ID.
    Snapshot(Digest),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_index() {
        let samples = pintle_samples::of(pintle_util::formats::IMAGE_INDEX, "json");
        // The parts of an image's configuration, which OCI defines.
        let samples = samples.omitting(&["ImageConfiguration", "Config", "History"]);
        for (json, index) in samples.read().iter().zip(samples.decode::<Index>()) {
            assert_eq!((index.images.len(), index.snapshots.len()), (1, 1));
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("index.json"), json).unwrap();
            let images = Disk::open(dir.path()).unwrap().list();
            assert_eq!(images[0].repo_tags, ["docker.io/library/busybox:1.36"]);
        }
    }
}
