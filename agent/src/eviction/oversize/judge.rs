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
pub(super) struct Case {
    pub(super) size: u64,
    pub(super) tally: Tally,
    pub(super) is_held: bool,
    /// The least that it has used since it was found to exceed its size.
    pub(super) baseline: Option<[u64; 2]>,
}

/// What becomes of a volume. The number is the index of the resource that it exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ruling {
    /// It is within its size, or the disk has room.
    Free,
    /// Its pods run as long as it does not grow.
    Watch(usize),
    /// It is held, and its writers are stopped.
    Stop(usize),
}

impl Case {
    pub(super) fn excess(&self) -> [u64; 2] {
        let allowed = allowance(self.size);
        [0, 1].map(|index| self.tally.total[index].saturating_sub(allowed[index]))
    }

    pub(super) fn rule(&self, gauges: [Gauge; 2]) -> Ruling {
        let (excess, mut ruling) = (self.excess(), Ruling::Free);
        for (index, gauge) in gauges.into_iter().enumerate() {
            let is_tight = if self.is_held {
                !gauge.is_ample()
            } else {
                gauge.is_short()
            };
            if !is_tight || excess[index] == 0 {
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
            if ruling == Ruling::Free {
                ruling = Ruling::Watch(index);
            }
        }
        ruling
    }
}
