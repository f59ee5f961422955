//! Whether this member can serve, found without a lock that a stalled disk could hold.

use super::Store;
use crate::health::Timing;

/// The part of [`StoreHealth`](crate::StoreHealth) that decides whether a member can serve.
#[derive(Debug, Clone)]
pub struct Condition {
    /// The leader, if it was heard recently.
    pub leader: Option<u64>,
    /// Why writes that need space are refused.
    pub full: Option<String>,
    /// Why the group rejects this member.
    pub refused: Option<String>,
    /// The storage failure that stopped the store.
    pub failure: Option<String>,
}

impl Store {
    /// The current condition. Never blocks.
    pub fn condition(&self) -> Condition {
        let inner = &self.inner;
        let leader = inner.leadership.borrow().leader;
        let full = inner.machine.space().refusal().map(|it| it.to_string());
        Condition {
            leader,
            full: full.or_else(|| inner.engine.quorum_lacks_space()),
            refused: inner.engine.group().refusal(),
            failure: inner.engine.failure().text(),
        }
    }

    /// Whether this member is a quorum by itself, so that its state is never stale.
    pub fn is_alone(&self) -> bool {
        self.inner.engine.group().is_alone()
    }

    /// Whether the log makes progress. Stays pending while a write blocks the store's thread.
    pub async fn is_responsive(&self) -> bool {
        self.inner.engine.ping().await && !self.inner.engine.log().is_stalled()
    }

    /// What this member has recently measured. Never blocks.
    pub fn timing(&self) -> Timing {
        self.inner.engine.group().timings.report()
    }

    /// Rises when this member's log or state advances, with every heartbeat while it is part of a group that can commit,
    /// and while an election syncs its votes. Never blocks.
    pub fn progress(&self) -> u64 {
        self.inner.engine.progress()
    }

    /// How long a write may take with the recent syncs, round trips and pauses of all members. An outage does not raise it.
    pub fn write_latency(&self) -> std::time::Duration {
        let worst = self.inner.engine.group().timings.worst();
        (worst.sync + worst.round_trip) * 3 + worst.pause
    }

    /// Why this member cannot take the group's state: its disk is full, or a snapshot has failed since its start. Never blocks.
    pub fn storage_fault(&self) -> Option<String> {
        let full = self.inner.machine.space().refusal();
        full.map(|error| error.to_string())
            .or_else(|| self.inner.engine.snapshot_failure.lock().clone())
    }

    /// Waits until the disk is full.
    pub async fn filled(&self) {
        self.inner.machine.space().filled().await;
    }
}
