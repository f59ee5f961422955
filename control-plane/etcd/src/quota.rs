//! The store's quota, as clients meet it: etcd's NOSPACE.
//!
//! Unlike in etcd, a put that does not enlarge an existing key is accepted, so that clients can still finalize and
//! delete, and the alarm ends with its cause.

use pintle_store::{Op, Store, StoreError, Txn};
use tokio::sync::watch;
use tonic::Status;

use super::error::no_space;
use super::{Etcd, keyspace};

/// The number of clients' keys, and their bytes with the values. Reads them all: not for async context.
pub fn stored_size(store: &Store) -> Result<(u64, u64), StoreError> {
    let (start, end) = keyspace::all();
    store.size(start, end)
}

impl Etcd {
    /// Refuses growth while `is_exceeded` is true.
    #[must_use]
    pub fn with_quota(mut self, is_exceeded: watch::Receiver<bool>) -> Self {
        self.is_over_quota = Some(is_exceeded);
        self
    }

    pub(super) fn is_over_quota(&self) -> bool {
        self.is_over_quota.as_ref().is_some_and(|it| *it.borrow())
    }

    pub(super) fn check_quota(&self, txn: &Txn) -> Result<(), Status> {
        if self.is_over_quota() && self.enlarges(txn) {
            return Err(no_space());
        }
        Ok(())
    }

    fn enlarges(&self, txn: &Txn) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put { key, value, .. }
            | Op::Update {
                key,
                value: Some(value),
                ..
            } => !matches!(self.store().get(key), Ok(Some(old)) if value.len() <= old.value.len()),
            Op::Txn(txn) => self.enlarges(txn),
            Op::Update { .. } | Op::Delete { .. } | Op::Range(_) => false,
        })
    }
}
