//! Tells the cluster which disks this node has and which of them has a volume, and lists what takes their space.
//!
//! Who reacts next: the scheduler and the provisioner, which read the annotations.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::disk_usage::Kind;
use pintle_kube_types::storage::{self, LOCAL_DISK_NAME, LOCAL_DISKS};
use pintle_kube_types::volume_move;
use serde_json::json;

use super::store::{DATA, LEAVING};
use super::{Entry, Local, Store, StoreError};

/// How soon the scheduler learns that a disk was mounted, unmounted or enlarged.
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// A directory of a volume.
#[derive(Clone, Debug)]
pub struct Part {
    /// Whether it is the data or a copy.
    pub kind: Kind,
    /// The claim as `NAMESPACE/NAME`, or else the volume.
    pub name: String,
    /// The size of a claim whose data it is.
    pub size: Option<u64>,
    /// Where it is.
    pub path: PathBuf,
}

/// The value of [`LOCAL_DISKS`]. Blocks.
fn usable_disks(store: &Store) -> Option<String> {
    let entry = |disk: Store| {
        disk.check_disk().ok()?;
        let space = rustix::fs::statvfs(disk.root()).ok()?;
        let bytes = space.f_blocks.saturating_mul(space.f_frsize);
        Some(format!("{}={bytes}", disk.disk_name()))
    };
    let entries: Vec<_> = store.disks().skip(1).filter_map(entry).collect();
    (!entries.is_empty()).then(|| entries.join(","))
}

impl Local {
    /// The node's volumes on disk.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The plugin once for each disk, with only the volumes on that disk.
    pub fn per_disk(&self) -> Vec<Self> {
        let with = |store| Self {
            store,
            ..self.clone()
        };
        self.store.disks().map(with).collect()
    }

    /// The plugin for work on a volume whose object came from a server. The node's view may not have that yet.
    pub(super) fn for_volume(&self, volume: &PersistentVolume) -> Self {
        let (state, own) = (self.state.clone(), volume.name().to_owned());
        let disk = storage::local_disk(volume).to_owned();
        let placement = move |name: &str| {
            super::disk_in(&state, name).or_else(|| (name == own).then(|| disk.clone()))
        };
        Self {
            store: self.store.clone().placed_by(placement),
            ..self.clone()
        }
    }

    /// Keeps the Node's list of disks true, until it is dropped.
    pub async fn report_disks(self) {
        let mut nodes = self.state.watch_node();
        let has_disks = self.store.disks().nth(1).is_some();
        loop {
            let mut polls = has_disks;
            let usable = if has_disks {
                self.on_disk("", |store, _| Ok(usable_disks(store))).await
            } else {
                Ok(None)
            };
            if let (Some(node), Ok(disks)) = (self.state.node(), usable)
                && node.annotation(LOCAL_DISKS) != disks.as_deref()
            {
                let patch = json!({"metadata": {"annotations": {LOCAL_DISKS: disks}}});
                self.control_plane.connected().await;
                let patched = (self.control_plane).patch::<Node>(None, node.name(), &patch, None);
                if let Err(error) = patched.await {
                    tracing::warn!(%error, "failed to report the disks for volumes");
                    polls = true;
                }
            }
            tokio::select! {
                Ok(()) = nodes.changed() => {}
                () = tokio::time::sleep(DISK_INTERVAL), if polls => {}
                else => return,
            }
        }
    }

    /// Corrects the disk of a volume whose move a restored cluster does not know of. Returns false if that must be retried.
    pub(super) async fn restore_disk(&self, name: &str) -> bool {
        let volume = self.state.persistent_volume(name);
        let Some(volume) = volume.filter(|volume| {
            self.store.disks().nth(1).is_some()
                && self.directory_name(volume).is_ok()
                && !volume_move::is_moving(volume)
        }) else {
            return true;
        };
        let found = self.on_disk(name, |store, name| Ok(store.of(name))).await;
        let Ok(disk) = found.as_ref().map(Store::disk_name) else {
            return false;
        };
        if disk == storage::local_disk(&volume) {
            return true;
        }
        let patch = json!({"metadata": {
            "resourceVersion": volume.metadata.resource_version,
            "annotations": {LOCAL_DISK_NAME: storage::disk_annotation(disk)},
        }});
        let patched = (self.control_plane).patch::<PersistentVolume>(None, name, &patch, None);
        patched.await.is_ok()
    }

    /// The directories of all volumes, whether or not a pod has them. Blocks, but walks none.
    pub fn parts(&self) -> Result<Vec<Part>, StoreError> {
        let mut parts = Vec::new();
        for entry in self.store.list()? {
            let claim = self.claim_of(&entry);
            let files = fs::read_dir(&entry.path).into_iter().flatten().flatten();
            for path in files.map(|file| file.path()).filter(|path| path.is_dir()) {
                let (kind, size) = match &claim {
                    _ if !path.ends_with(DATA) && !path.ends_with(LEAVING) => (Kind::Copies, None),
                    Some((_, size)) => (Kind::Claim, Some(*size)),
                    None => (Kind::Volume, None),
                };
                let name = claim.as_ref().map_or(&entry.name, |(claim, _)| claim);
                parts.push(Part {
                    kind,
                    name: name.clone(),
                    size,
                    path,
                });
            }
        }
        Ok(parts)
    }

    /// The names of the volumes that have their data here. Blocks.
    pub fn volumes_with_data(&self) -> Result<Vec<String>, StoreError> {
        let entries = self.store.list()?.into_iter();
        let present = entries.filter(|entry| entry.path.join(DATA).is_dir());
        Ok(present.map(|entry| entry.name).collect())
    }

    /// The claim that a volume is bound to, and its size.
    fn claim_of(&self, entry: &Entry) -> Option<(String, u64)> {
        let volume = self.state.persistent_volume(&entry.name)?;
        let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
        let key = format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?);
        let is_bound = volume.status.or_zero().phase.or_zero() == "Bound";
        is_bound.then(|| (key, storage::capacity(&volume).unsigned_abs()))
    }
}
