//! Confirms the outcomes of writes that commit nothing.
//!
//! A write decides on this server's copy, and its transaction fails if that copy was stale. A refusal, a no-op and a
//! dry run have no transaction, so they take a linearizable read instead.

use std::ops::RangeInclusive;

use pintle_kube_types::status::Status;

use super::persist::{Storage, store_failed};

/// The codes of refusals that stored objects can cause.
const REFUSALS: RangeInclusive<u16> = 400..=422;

impl Storage {
    /// Runs `write`, and once more if it was refused on a copy that lacked acknowledged writes.
    pub(crate) async fn confirm_refusal<T, F>(&self, write: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut is_current = self.store().is_alone();
        let seen = if is_current { 0 } else { self.hub().revision() };
        loop {
            let refusal = match write().await {
                Err(status) if !is_current && REFUSALS.contains(&status.code) => status,
                outcome => return outcome,
            };
            self.catch_up().await?;
            if self.hub().revision() == seen {
                return Err(refusal);
            }
            is_current = true;
        }
    }

    /// Whether the cluster's last write of `key` is at `revision`; 0 means that the key does not exist.
    pub async fn is_latest(&self, key: &[u8], revision: u64) -> Result<bool, Status> {
        if self.store().is_alone() {
            return Ok(true);
        }
        self.store().linearizable().await.map_err(store_failed)?;
        let latest = self.store().get(key).map_err(store_failed)?;
        Ok(latest.map_or(0, |kv| kv.mod_revision) == revision)
    }
}
