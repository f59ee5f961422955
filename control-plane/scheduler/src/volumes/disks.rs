//! What built-in volumes and `ephemeral-storage` requests reserve of each node's disk. Pure.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::storage::LocalDisk;

use crate::framework::Rejection;

pub(super) const NO_SPACE: &str = pintle_reason::NO_STORAGE.text();

/// Bytes by node. No sum of 64-bit sizes overflows.
#[derive(Default)]
struct Sums(HashMap<String, i128>);

impl Sums {
    fn add(&mut self, node: &str, bytes: i128) {
        let sum = self.0.entry(node.to_owned()).or_default();
        *sum += bytes;
        if *sum == 0 {
            self.0.remove(node);
        }
    }

    fn of(&self, node: &str) -> i128 {
        self.0.get(node).copied().unwrap_or(0)
    }
}

#[derive(Default)]
pub(super) struct Disks {
    /// Node and size, by a volume's name or by the key of a claim whose volume does not exist yet.
    reservations: HashMap<String, (String, i64)>,
    volumes: Sums,
    ephemeral: Sums,
}

impl Disks {
    pub(super) fn has_volumes(&self) -> bool {
        !self.reservations.is_empty()
    }

    pub(super) fn is_reserved(&self, key: &str) -> bool {
        self.reservations.contains_key(key)
    }

    pub(super) fn reserve(&mut self, key: &str, new: Option<(String, i64)>) {
        if let Some((node, bytes)) = self.reservations.remove(key) {
            self.volumes.add(&node, -i128::from(bytes));
        }
        if let Some((node, bytes)) = new {
            self.volumes.add(&node, bytes.into());
            self.reservations.insert(key.to_owned(), (node, bytes));
        }
    }

    /// Counts a pod's request, which is negative when the pod leaves.
    pub(super) fn add_ephemeral(&mut self, node: &str, bytes: i64) {
        if bytes != 0 {
            self.ephemeral.add(node, bytes.into());
        }
    }

    /// Rejects a node that has no room for a pod's new volumes and its `ephemeral-storage`.
    pub(super) fn check(&self, node: &Node, new: i128, ephemeral: i64) -> Option<Rejection> {
        let name = node.metadata.name.as_deref()?;
        let volumes = self.volumes.of(name) + new;
        if volumes == 0 || (new == 0 && ephemeral == 0) {
            return None;
        }
        let disk = LocalDisk::of(node)?;
        let left = i128::from(disk.bytes) - volumes;
        let is_full = if left < 0 {
            // On an overcommitted disk, the volumes' sizes say nothing about the room for other files.
            new > 0
        } else {
            disk.is_shared && left < self.ephemeral.of(name) + i128::from(ephemeral)
        };
        is_full.then(|| Rejection {
            reasons: vec![NO_SPACE.to_owned()],
            // Preemption frees no volume.
            resolvable: left >= i128::from(ephemeral),
        })
    }
}
