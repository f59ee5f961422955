//! How much of the volumes' disk is left → whether it is short, and how much the reserve holds. Pure.

use std::time::Duration;

use crate::eviction::monitor::MAX_INTERVAL;
use crate::eviction::threshold::Resource;

/// The interval when the disk is about to be short.
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// The constants of bytes or of inodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unit {
    pub(super) resource: Resource,
    /// Bounds of a whole reserve. A third of the lower one lets a server's store recover and a few pods start.
    reserve: (u64, u64),
    /// What a fast writer takes in a millisecond.
    rate: u64,
    /// Growth that is ignored, such as the journal of a program that deletes rows.
    pub(super) slack: u64,
}

pub(super) const BYTES: Unit = Unit {
    resource: Resource::Storage,
    reserve: (96 << 20, 1 << 30),
    rate: 2 << 20,
    slack: 1 << 20,
};

pub(super) const INODES: Unit = Unit {
    resource: Resource::Inodes,
    reserve: (1024, 2048),
    rate: 100,
    slack: 64,
};

/// Corrects the capacity, the free bytes and those for root. ext4 counts the blocks that it keeps for its own metadata
/// as free for root, although no file can get them.
pub(super) fn usable([capacity, free, free_for_root]: [u64; 3]) -> [u64; 3] {
    let kept = (capacity / 48).min(16 << 20);
    [capacity, free, free_for_root.saturating_sub(kept).max(free)]
}

/// One resource of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gauge {
    pub(super) unit: &'static Unit,
    /// Zero if the file system has no such limit.
    pub(super) capacity: u64,
    /// The highest eviction threshold.
    pub(super) threshold: u64,
    pub(super) free: u64,
    /// Also what the file system keeps for root, which a container's root can use.
    pub(super) free_for_root: u64,
    /// What the reserve holds.
    pub(super) reserve: u64,
}

impl Gauge {
    /// Half of the threshold, so it takes only space that pods could not use.
    fn whole_reserve(self) -> u64 {
        let (least, most) = self.unit.reserve;
        (self.threshold / 2)
            .clamp(least, most)
            .min(self.capacity / 5)
    }

    /// With less than this free, the reserve is released.
    pub(super) fn low(self) -> u64 {
        self.whole_reserve() / 4
    }

    /// What is available to pods, since the reserve yields to them.
    pub(super) fn left(self) -> u64 {
        self.free.saturating_add(self.reserve)
    }

    /// A little above the threshold, so that a slow writer is stopped before any eviction, and below the point at
    /// which the copy for a backup gives up.
    fn line(self) -> u64 {
        (self.threshold).saturating_add(self.low().min(self.capacity / 200))
    }

    pub(super) fn is_short(self) -> bool {
        self.capacity > 0 && (self.left() < self.line() || self.free < self.low())
    }

    /// Whether a held volume may grow again. Releasing the reserve alone never makes this true.
    pub(super) fn is_ample(self) -> bool {
        self.capacity == 0 || self.left() >= self.line().saturating_add(2 * self.whole_reserve())
    }

    /// Whether a writer is taking the last blocks, or has used half of the reserve.
    pub(super) fn is_nearly_full(self) -> bool {
        self.free < self.low() / 2 || self.left() < self.whole_reserve() / 2
    }

    /// Whether too little is left to start a pod.
    pub(super) fn is_exhausted(self) -> bool {
        self.free_for_root.saturating_add(self.reserve) < self.whole_reserve() / 16
    }

    /// Whether a writer could take the rest within a pod's shortest grace period.
    pub(super) fn is_urgent(self) -> bool {
        self.capacity > 0 && self.free < 2000 * self.unit.rate
    }

    /// What the reserve should hold. It yields in thirds, to outlast further writers, and grows only into space that is not missed.
    pub(super) fn wanted_reserve(self) -> u64 {
        let whole = self.whole_reserve();
        if self.free < self.low() {
            let rest = self.reserve.saturating_sub(whole / 3);
            return if rest < self.unit.slack { 0 } else { rest };
        }
        let affordable = self.left().saturating_sub(whole);
        affordable.max(self.reserve).min(whole)
    }

    /// A change by this much is worth measuring the volumes again.
    pub(super) fn step(self) -> u64 {
        (self.free / 32).max(self.unit.slack)
    }

    /// The kernel has no notification for free space, so the next look is due when a fast writer could need an answer.
    pub(super) fn interval(self, is_watching: bool) -> Duration {
        let headroom = if self.capacity == 0 {
            u64::MAX
        } else if is_watching {
            self.free / 4
        } else {
            (self.left().saturating_sub(self.line())).min(self.free.saturating_sub(self.low()))
        };
        Duration::from_millis(headroom / self.unit.rate).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }
}
