//! Lets a write that keeps losing the race for a quota go next.
//!
//! A server that sees commits earlier than another one would win every race for as long as it has writes. The loser
//! therefore rewrites the quota's [spec key](key::quota_spec), which fails the charges in flight. While that key is
//! newer than the quota, other charges wait. Any write of the quota ends the turn. Exactness does not depend on turns.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pintle_api::admission::Review;
use pintle_api::storage::hub::Change;
use pintle_api::storage::key;
use pintle_api::storage::lister::Lister;
use pintle_api::storage::persist::store_failed;
use pintle_kube_types::Status;
use pintle_store::{Compare, CompareOp, Op, Revision, Txn};

use super::QUOTAS;

/// Failed attempts after which a write asks for its turn.
const LOSSES: usize = 2;
/// The wait for a turn that is never used, because its write was refused or its server has stopped.
const TURN_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a write has lost often enough to ask for its turn.
pub(super) fn is_starving(review: &Review<'_>) -> bool {
    review.attempt >= LOSSES && !review.dry_run
}

/// The turns of one quota.
pub(super) struct Turns<'a> {
    lister: &'a Lister,
    quota: Bytes,
    spec: Bytes,
}

impl<'a> Turns<'a> {
    /// `quota` is `NAMESPACE/NAME`.
    pub(super) fn of(lister: &'a Lister, quota: &str) -> Self {
        Self {
            lister,
            quota: key::object(&key::resource("", QUOTAS), None, quota),
            spec: key::quota_spec(quota),
        }
    }

    fn revision(&self, key: &[u8]) -> Result<Option<Revision>, Status> {
        Ok(self.lister.record(key)?.map(|it| it.mod_revision))
    }

    /// The revision at which the current turn began.
    fn current(&self) -> Result<Option<Revision>, Status> {
        let (spec, quota) = (self.revision(&self.spec)?, self.revision(&self.quota)?);
        Ok(spec.filter(|spec| quota.is_some_and(|quota| *spec > quota)))
    }

    /// Waits for another write's turn, and takes one if this write is starving. Turns up to `passed` are this server's
    /// own, or have timed out. Afterwards the watch cache has the spec key's revision.
    pub(super) async fn wait(&self, review: &Review<'_>, passed: &AtomicU64) -> Result<(), Status> {
        let is_foreign = |turn: &Revision| *turn > passed.load(Ordering::Relaxed);
        if let Some(turn) = self.current()?.filter(is_foreign) {
            let limit = review.context.storage().store().timeout(TURN_TIMEOUT);
            if let Ok(ended) = tokio::time::timeout(limit, self.ended(turn)).await {
                ended?;
            }
            passed.fetch_max(turn, Ordering::Relaxed);
            self.lister.catch_up_locally().await?;
        }
        if is_starving(review)
            && let Some(turn) = self.take(review).await?
        {
            passed.fetch_max(turn, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn ended(&self, turn: Revision) -> Result<(), Status> {
        let mut changes = self.lister.cache("", QUOTAS).cursor();
        while self.current()? == Some(turn) {
            match changes.next_batch().await {
                Change::Events { .. } => {}
                Change::Lost | Change::Closed => break,
            }
        }
        Ok(())
    }

    /// Begins a turn, unless another write has been faster. Charges do not conflict with this.
    pub(super) async fn take(&self, review: &Review<'_>) -> Result<Option<Revision>, Status> {
        let exists = Compare {
            op: CompareOp::Greater,
            ..Compare::mod_revision(self.quota.clone(), 0)
        };
        let last = self.revision(&self.spec)?.unwrap_or_default();
        let txn = Txn {
            compares: vec![exists, Compare::mod_revision(self.spec.clone(), last)],
            success: vec![Op::put(self.spec.clone(), Bytes::new())],
            failure: Vec::new(),
        };
        let taken = review.context.storage().store().txn(txn).await;
        let taken = taken.map_err(store_failed)?;
        self.lister.catch_up_locally().await?;
        Ok(taken.succeeded.then_some(taken.revision))
    }
}
