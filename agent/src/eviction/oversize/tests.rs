//! Tables of the pure parts.

use std::time::Instant;

use super::Memory;
use super::gauge::{BYTES, Gauge, INODES, usable};
use super::judge::{Case, Ruling};
use crate::eviction::volumes::Tally;

const MIB: u64 = 1 << 20;

/// A disk with the default threshold; all in MiB.
fn disk(capacity: u64, free: u64, reserve: u64) -> Gauge {
    Gauge {
        unit: &BYTES,
        capacity: capacity * MIB,
        threshold: capacity * MIB / 20,
        free: free * MIB,
        free_for_root: free * MIB,
        reserve: reserve * MIB,
    }
}

fn inodes(free: u64) -> Gauge {
    Gauge {
        unit: &INODES,
        capacity: 40_000,
        threshold: 2000,
        free,
        free_for_root: free,
        reserve: 0,
    }
}

#[test]
fn the_reserve_is_bounded_and_yields_in_parts() {
    for (capacity, free, reserve, wanted) in [
        (700, 500, 0, 96),
        (20_000, 9000, 0, 500),
        (4_000_000, 900_000, 0, 1024),
        (80, 70, 0, 16),
        (700, 112, 0, 16),
        (700, 25, 96, 96),
        (700, 0, 96, 64),
        (700, 23, 64, 32),
        (700, 5, 2, 0),
    ] {
        let gauge = disk(capacity, free, reserve);
        assert_eq!(gauge.wanted_reserve(), wanted * MIB, "{gauge:?}");
    }
}

#[test]
fn the_reserve_neither_makes_a_disk_short_nor_ends_a_hold() {
    for capacity in [80, 700, 20_000, 4_000_000] {
        for free in (0..=200).map(|part| capacity * part / 2000) {
            for reserve in [0, 10] {
                let before = disk(capacity, free, reserve);
                let reserve = before.wanted_reserve();
                let after = Gauge {
                    free: before.left() - reserve,
                    reserve,
                    ..before
                };
                assert!(before.is_short() || !after.is_short(), "{before:?}");
                assert!(!(before.is_short() && after.is_ample()), "{before:?}");
            }
        }
    }
}

#[test]
fn only_a_volume_that_grows_beyond_its_size_on_a_short_disk_is_stopped() {
    let (roomy, released, full) = (disk(700, 200, 64), disk(700, 48, 16), disk(700, 0, 64));
    // MiB in all, recently written and at the last look, of a size of 10.
    for (used, recent, baseline, is_held, bytes, ruling) in [
        (400, 400, None, false, roomy, Ruling::Free),
        (10, 10, Some(1), false, full, Ruling::Free),
        (400, 400, None, false, full, Ruling::Stop(0)),
        (400, 0, None, false, full, Ruling::Watch(0)),
        (11, 11, None, false, full, Ruling::Watch(0)),
        (402, 2, Some(400), false, full, Ruling::Stop(0)),
        (400, 400, None, true, released, Ruling::Watch(0)),
        (300, 300, Some(400), true, released, Ruling::Watch(0)),
        (402, 402, Some(400), true, released, Ruling::Stop(0)),
        (9, 9, Some(400), true, released, Ruling::Free),
        (402, 402, Some(400), true, roomy, Ruling::Free),
    ] {
        let case = Case {
            size: 10 * MIB,
            tally: Tally {
                total: [used * MIB, 1],
                recent: [recent * MIB, 1],
            },
            is_held,
            held_at: &[],
            baseline: baseline.map(|it| [it * MIB, 1]),
        };
        assert_eq!(case.rule([bytes, inodes(30_000)]), ruling, "{case:?}");
    }
}

#[test]
fn an_expansion_ends_one_hold_and_never_moves_the_excess_to_the_neighbours() {
    let (roomy, short, full) = (disk(700, 200, 64), disk(700, 30, 32), disk(700, 0, 64));
    let (once, twice) = (&[10 * MIB][..], &[10 * MIB, 500 * MIB][..]);
    // The volume has grown from 390 to 400 MiB.
    for (size, held_at, is_held, bytes, ruling) in [
        (500, once, true, short, Ruling::Expanded),
        (500, once, false, short, Ruling::Expanded),
        (500, once, false, full, Ruling::Stop(0)),
        (500, once, false, disk(700, 30, 0), Ruling::Stop(0)),
        (500, once, false, roomy, Ruling::Free),
        (300, once, true, short, Ruling::Stop(0)),
        (600, twice, true, short, Ruling::Stop(0)),
        (600, twice, true, roomy, Ruling::Free),
    ] {
        let case = Case {
            size: size * MIB,
            tally: Tally {
                total: [400 * MIB, 1],
                recent: [0, 0],
            },
            is_held,
            held_at,
            baseline: Some([390 * MIB, 1]),
        };
        assert_eq!(case.rule([bytes, inodes(30_000)]), ruling, "{case:?}");
        assert_eq!(case.excess(), [390 * MIB, 0]);
    }
}

#[test]
fn the_volumes_of_a_disk_with_room_are_not_listed_in_every_round() {
    for (free, has_changes, is_calm) in [(200, false, true), (200, true, false), (10, false, false)]
    {
        let memory = Memory {
            // It stays recent however slowly the test runs.
            calm: Some(Instant::now() + std::time::Duration::from_hours(1)),
            has_changes,
            ..Memory::default()
        };
        assert_eq!(
            memory.is_calm([disk(700, free, 96), inodes(30_000)]),
            is_calm
        );
    }
}

#[test]
fn a_full_ext4_is_exhausted_unless_root_has_blocks_left() {
    for (free, free_for_root, is_exhausted) in [(0, 14, true), (0, 40, false), (10, 10, false)] {
        let [_, _, free_for_root] = usable([672, free, free_for_root].map(|it| it * MIB));
        let gauge = Gauge {
            free_for_root,
            ..disk(672, free, 0)
        };
        assert_eq!(gauge.is_exhausted(), is_exhausted, "{gauge:?}");
    }
}

#[test]
fn files_count_only_while_inodes_are_short() {
    for (files, free, ruling) in [
        (30_000, 9000, Ruling::Free),
        (4000, 100, Ruling::Free),
        (30_000, 100, Ruling::Stop(1)),
    ] {
        let case = Case {
            size: 10 * MIB,
            tally: Tally {
                total: [MIB, files],
                recent: [MIB, files],
            },
            is_held: false,
            held_at: &[],
            baseline: None,
        };
        assert_eq!(case.rule([disk(700, 20, 0), inodes(free)]), ruling);
    }
}
