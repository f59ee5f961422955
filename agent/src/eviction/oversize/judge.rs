//! What a volume uses of a disk that is short → whether its writers are stopped. Pure.

use super::gauge::Gauge;
use crate::eviction::volumes::Tally;

/// A volume may have one file for each of these bytes, which is the default of `mkfs.ext4`.
const BYTES_PER_INODE: u64 = 16 << 10;
const MIN_INODES: u64 = 4096;

/// The bytes and inodes that a volume of this size may use.
pub(super) fn allowance(size: u64) -> [u64; 2] {
    [size, (size / BYTES_PER_INODE).max(MIN_INODES)]
}

/// A measured volume.
#[derive(Clone, Copy, Debug)]
pub(super) struct Case<'a> {
    pub(super) size: u64,
    pub(super) tally: Tally,
    pub(super) is_held: bool,
    /// See [`pintle_volumes::local::Allotment::held_at`].
    pub(super) held_at: &'a [u64],
    /// The least that it has used since it was found to exceed its size.
    pub(super) baseline: Option<[u64; 2]>,
}

/// What becomes of a volume. The number is the index of the resource that it exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ruling {
    /// It is within its size, or the disk has room.
    Free,
    /// An expansion has ended its hold, but the disk still lacks room.
    Expanded,
    /// Its pods run as long as it does not grow.
    Watch(usize),
    /// It is held, and its writers are stopped.
    Stop(usize),
}

impl Case<'_> {
    /// The size against which the excess counts. An expansion frees no space, so it must not pass the blame for a short
    /// disk to the neighbours.
    fn first_size(&self) -> u64 {
        self.held_at.first().copied().unwrap_or(self.size)
    }

    pub(super) fn excess(&self) -> [u64; 2] {
        let allowed = allowance(self.first_size());
        [0, 1].map(|index| self.tally.total[index].saturating_sub(allowed[index]))
    }

    pub(super) fn rule(&self, gauges: [Gauge; 2]) -> Ruling {
        let (excess, mut ruling) = (self.excess(), Ruling::Free);
        for (index, gauge) in gauges.into_iter().enumerate() {
            let is_tight = if self.is_held || !self.held_at.is_empty() {
                !gauge.is_ample()
            } else {
                gauge.is_short()
            };
            if !is_tight || excess[index] == 0 {
                continue;
            }
            if self.may_use_expansion(gauge, index) {
                if ruling == Ruling::Free {
                    ruling = Ruling::Expanded;
                }
                continue;
            }
            let growth = match self.baseline {
                Some(baseline) => self.tally.total[index].saturating_sub(baseline[index]),
                None if self.is_held => 0,
                // Walking the volumes of a disk that has room would cost too much, so there is no earlier figure.
                None => self.tally.recent[index].min(excess[index]),
            };
            if growth > gauge.unit.slack {
                return Ruling::Stop(index);
            }
            if !matches!(ruling, Ruling::Watch(_)) {
                ruling = Ruling::Watch(index);
            }
        }
        ruling
    }

    /// Only one hold of a shortage ends by an expansion, because each further attempt would take more of the reserve.
    fn may_use_expansion(&self, gauge: Gauge, index: usize) -> bool {
        let has_room = if self.tally.total[index] <= allowance(self.size)[index] {
            !gauge.is_nearly_full()
        } else {
            !self.is_held && !gauge.is_short()
        };
        has_room && matches!(self.held_at, [only] if self.size > *only)
    }
}
