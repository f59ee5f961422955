//! The storage objects in the node's copy of the API.
//!
//! The server sends the claims of this node's pods, the PersistentVolumes bound to them, the built-in volumes that live
//! on this node, its VolumeAttachments and CSINode, and all CSIDrivers. The Secrets of those volumes arrive with the other
//! Secrets ([`ClusterState::secret`]). A batch is applied as a whole before any [`StorageChange`] is delivered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeAttachment};
use pintle_kube_codec::Codec;
use pintle_proto::node::{Change, Delta};
use pintle_util::sort::CollectTree as _;
use tokio::sync::mpsc;

use super::{deliver, put};
use crate::{ClusterState, PodChange, StorageChange, StorageSupport};

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";
const ATTACHMENTS: &str = "volumeattachments.storage.k8s.io";
const DRIVERS: &str = "csidrivers.storage.k8s.io";
const CSI_NODES: &str = "csinodes.storage.k8s.io";

/// What the agent names in `Hello.resources`.
pub const RESOURCES: [&str; 5] = [CLAIMS, VOLUMES, ATTACHMENTS, DRIVERS, CSI_NODES];

impl ClusterState {
    /// A claim that a pod of this node uses, also through a generic ephemeral volume.
    pub fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        let key = format!("{namespace}/{name}");
        self.0.lock().storage.claims.get(&key).cloned()
    }

    /// A PersistentVolume that is bound, in both directions, to such a claim, or a built-in volume of this node.
    pub fn persistent_volume(&self, name: &str) -> Option<Arc<PersistentVolume>> {
        self.0.lock().storage.volumes.get(name).cloned()
    }

    /// All such PersistentVolumes.
    pub fn persistent_volumes(&self) -> Vec<Arc<PersistentVolume>> {
        self.0.lock().storage.volumes.values().cloned().collect()
    }

    /// A VolumeAttachment of this node.
    pub fn volume_attachment(&self, name: &str) -> Option<Arc<VolumeAttachment>> {
        self.0.lock().storage.attachments.get(name).cloned()
    }
    /// A CSIDriver.
    pub fn csi_driver(&self, name: &str) -> Option<Arc<CSIDriver>> {
        self.0.lock().storage.drivers.get(name).cloned()
    }

    /// This node's CSINode.
    pub fn csi_node(&self) -> Option<Arc<CSINode>> {
        self.0.lock().storage.csi_nodes.values().next().cloned()
    }

    /// Whether a storage object that is missing from the copy is really absent.
    pub fn storage_support(&self) -> StorageSupport {
        self.0.lock().storage.support
    }

    /// Follows the storage objects, the Secrets and the pods of this node.
    pub fn subscribe_storage(&self) -> mpsc::UnboundedReceiver<StorageChange> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut inner = self.0.lock();
        let storage = &inner.storage;
        let pods = (inner.pods.iter())
            .map(|(key, pod)| StorageChange::Pod(key.clone(), Some(pod.clone())));
        let support = (storage.support != StorageSupport::Unknown)
            .then_some(StorageChange::Support(storage.support));
        let all = (storage.drivers.keys().cloned().map(StorageChange::Driver))
            .chain(storage.csi_nodes.keys().map(|_| StorageChange::CsiNode))
            .chain((storage.attachments.keys().cloned()).map(StorageChange::Attachment))
            .chain(storage.volumes.keys().cloned().map(StorageChange::Volume))
            .chain(storage.claims.keys().cloned().map(StorageChange::Claim));
        for change in all.chain(pods).chain(support) {
            deliver(&sender, change);
        }
        inner.storage.subscribers.push(sender);
        receiver
    }

    /// Records whether the agent stands by for another machine with its name. It takes effect with the next batch.
    pub fn set_standby(&self, is_standby: bool) {
        self.0.lock().storage.is_standby = is_standby;
    }
}

#[derive(Debug, Default)]
pub(super) struct Storage {
    claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    volumes: BTreeMap<String, Arc<PersistentVolume>>,
    attachments: BTreeMap<String, Arc<VolumeAttachment>>,
    drivers: BTreeMap<String, Arc<CSIDriver>>,
    csi_nodes: BTreeMap<String, Arc<CSINode>>,
    is_standby: bool,
    support: StorageSupport,
    subscribers: Vec<mpsc::UnboundedSender<StorageChange>>,
}

impl Storage {
    /// Applies one change; `None` if the copy stays as it is.
    pub(super) fn change(&mut self, change: &Change) -> Option<StorageChange> {
        let key = change.key.clone();
        match change.group_resource.as_str() {
            CLAIMS => put(&mut self.claims, change).map(|_| StorageChange::Claim(key)),
            VOLUMES => put(&mut self.volumes, change).map(|_| StorageChange::Volume(key)),
            ATTACHMENTS => {
                put(&mut self.attachments, change).map(|_| StorageChange::Attachment(key))
            }
            DRIVERS => put(&mut self.drivers, change).map(|_| StorageChange::Driver(key)),
            CSI_NODES => put(&mut self.csi_nodes, change).map(|_| StorageChange::CsiNode),
            resource => {
                tracing::warn!(key, resource, "ignored a change of an unknown resource");
                None
            }
        }
    }

    /// Removes what a snapshot does not name. An agent that stands by keeps the storage objects, without which its volumes
    /// would be reported as orphans.
    pub(super) fn drop_missing(&mut self, delta: &Delta) -> Vec<StorageChange> {
        if self.is_standby {
            return Vec::new();
        }
        let named: BTreeSet<(&str, &str)> = (delta.changes.iter())
            .filter(|change| !change.group_resource.is_empty() && !change.object.is_empty())
            .map(|change| (change.group_resource.as_str(), change.key.as_str()))
            .collect_tree();
        let held: [(&str, Vec<String>); 5] = [
            (CLAIMS, self.claims.keys().cloned().collect()),
            (VOLUMES, self.volumes.keys().cloned().collect()),
            (ATTACHMENTS, self.attachments.keys().cloned().collect()),
            (DRIVERS, self.drivers.keys().cloned().collect()),
            (CSI_NODES, self.csi_nodes.keys().cloned().collect()),
        ];
        let mut removed = Vec::new();
        for (resource, keys) in &held {
            for key in keys {
                if !named.contains(&(*resource, key.as_str())) {
                    removed.extend(self.change(&change(resource, key, Vec::new())));
                }
            }
        }
        removed
    }

    /// Delivers the changes of a batch. `is_current` is false for a batch from the checkpoint.
    pub(super) fn notify(
        &mut self,
        mut changes: Vec<StorageChange>,
        pods: &[PodChange],
        is_current: bool,
    ) {
        changes.extend(pods.iter().filter_map(|change| match change {
            PodChange::Pod(key, pod) => Some(StorageChange::Pod(key.clone(), pod.clone())),
            PodChange::Secret(key) => Some(StorageChange::Secret(key.clone())),
            PodChange::Vanished(_)
            | PodChange::ConfigMap(_)
            | PodChange::Certificates(_)
            | PodChange::Node(_)
            | PodChange::Synced => None,
        }));
        let support = if self.is_standby {
            StorageSupport::Unknown
        } else {
            StorageSupport::Synced
        };
        if is_current && self.support != support {
            self.support = support;
            changes.push(StorageChange::Support(support));
        }
        self.subscribers
            .retain(|to| changes.iter().all(|change| to.send(change.clone()).is_ok()));
    }

    pub(super) fn snapshot(&self, changes: &mut Vec<Change>) {
        encode(changes, DRIVERS, &self.drivers);
        encode(changes, CSI_NODES, &self.csi_nodes);
        encode(changes, ATTACHMENTS, &self.attachments);
        encode(changes, VOLUMES, &self.volumes);
        encode(changes, CLAIMS, &self.claims);
    }
}

pub(super) fn change(resource: &str, key: &str, object: Vec<u8>) -> Change {
    Change {
        group_resource: resource.to_owned(),
        key: key.to_owned(),
        object: object.into(),
        ..Change::default()
    }
}

pub(super) fn encode<T: Codec>(
    changes: &mut Vec<Change>,
    resource: &str,
    objects: &BTreeMap<String, Arc<T>>,
) {
    for (key, object) in objects {
        match object.to_json() {
            Ok(object) => changes.push(change(resource, key, object)),
            Err(error) => tracing::warn!(%key, %error, "failed to encode object"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(changes: Vec<Change>) -> Delta {
        Delta {
            revision: 1,
            snapshot: true,
            changes,
            ..Delta::default()
        }
    }

    fn one_of_each() -> Vec<Change> {
        let keys = ["d/c", "v", "a", "driver", "n"];
        let each = RESOURCES.into_iter().zip(keys);
        each.map(|(resource, key)| change(resource, key, b"{}".to_vec()))
            .collect()
    }

    fn seen(changes: &mut mpsc::UnboundedReceiver<StorageChange>) -> String {
        let all = std::iter::from_fn(|| changes.try_recv().ok());
        let all: Vec<_> = all.map(|change| format!("{change:?}")).collect();
        all.join(" ").replace('"', "")
    }

    #[test]
    fn storage_objects_are_checkpointed_and_removed_by_a_snapshot() {
        let state = ClusterState::new();
        state.apply(&snapshot(one_of_each()));
        let copy = ClusterState::new();
        copy.recall(&state.snapshot());
        let mut changes = copy.subscribe_storage();
        assert_eq!(
            seen(&mut changes),
            "Driver(driver) CsiNode Attachment(a) Volume(v) Claim(d/c)"
        );
        assert_eq!(copy.storage_support(), StorageSupport::Unknown);

        copy.apply(&snapshot(vec![change(VOLUMES, "v", b"{}".to_vec())]));
        assert_eq!(
            seen(&mut changes),
            "Claim(d/c) Attachment(a) Driver(driver) CsiNode Support(Synced)"
        );
        assert!(copy.claim("d", "c").is_none() && copy.persistent_volume("v").is_some());

        let mut volume = PersistentVolume::default();
        volume.metadata.name = Some("w".to_owned());
        copy.put_storage(&volume);
        copy.remove_storage::<PersistentVolume>("v");
        assert_eq!(seen(&mut changes), "Volume(w) Volume(v)");
        assert_eq!(copy.persistent_volumes(), [Arc::new(volume)]);
    }

    #[test]
    fn standing_by_does_not_remove_storage_objects() {
        let state = ClusterState::new();
        state.apply(&snapshot(one_of_each()));
        let mut changes = state.subscribe_storage();
        assert!(seen(&mut changes).ends_with("Support(Synced)"));

        state.set_standby(true);
        state.apply(&snapshot(Vec::new()));
        assert_eq!(seen(&mut changes), "Support(Unknown)");
        assert!(state.claim("d", "c").is_some());

        state.set_standby(false);
        assert_eq!(state.storage_support(), StorageSupport::Unknown);
        state.apply(&snapshot(Vec::new()));
        assert_eq!(state.storage_support(), StorageSupport::Synced);
        assert!(state.claim("d", "c").is_none());
    }
}
