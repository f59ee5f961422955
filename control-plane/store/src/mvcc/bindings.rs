//! Which keys are bound to which lease.
//!
//! Watches nothing; [`super::apply`] changes it with each entry and asks it when a lease ends.
//! Small beside the keys themselves, so it lies in memory as a whole; the database has it for
//! the next start.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::key_value::LeaseId;

/// The leases there are, and their keys.
#[derive(Debug, Default)]
pub(super) struct Bindings {
    leases: BTreeMap<LeaseId, BTreeSet<Bytes>>,
}

impl Bindings {
    /// Whether there is such a lease.
    pub(super) fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// A lease begins.
    pub(super) fn grant(&mut self, id: LeaseId) {
        self.leases.entry(id).or_default();
    }

    /// A lease ends; answers its keys, in order.
    pub(super) fn end(&mut self, id: LeaseId) -> Option<BTreeSet<Bytes>> {
        self.leases.remove(&id)
    }

    /// A key's life depends on a lease.
    pub(super) fn bind(&mut self, id: LeaseId, key: Bytes) {
        self.leases.entry(id).or_default().insert(key);
    }

    /// It does not any more.
    pub(super) fn unbind(&mut self, id: LeaseId, key: &[u8]) {
        if let Some(keys) = self.leases.get_mut(&id) {
            keys.remove(key);
        }
    }

    /// The keys of a lease, in order.
    pub(super) fn keys(&self, id: LeaseId) -> Vec<Bytes> {
        self.leases
            .get(&id)
            .map_or_default(|keys| keys.iter().cloned().collect())
    }
}
