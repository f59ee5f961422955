//! Seeded simulation of the state machines, with a model of the store, the network, the agents and the watchdogs.
//!
//! Every node has a protected pod. No seed may taint a node whose pod runs. Even seeds inject any fault; odd seeds only
//! those that must reset no machine. `PINTLE_SIM_SEEDS=A..B` selects the seeds.

mod faults;
mod world;

use std::ops::Range;

use crate::{LEASE, Millis, TIMEOUT_SECONDS, reset_bound};
use world::World;

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("PINTLE_SIM_SEEDS") else {
        return 0..24;
    };
    let (from, to) = text.split_once("..").unwrap();
    from.parse().unwrap()..to.parse().unwrap()
}

/// The world after the faults of a seed, or at the first violation.
fn run(seed: u64, mut world: World) -> World {
    for _ in 0..12 {
        if world.violation.is_some() {
            break;
        } else if seed.is_multiple_of(2) {
            faults::any(&mut world);
        } else {
            faults::harmless(&mut world);
        }
    }
    world
}

#[test]
fn no_pod_runs_twice_and_no_machine_is_reset_needlessly() {
    let (mut fences, mut resets) = (0, 0);
    for seed in seeds() {
        let mut world = run(seed, World::armed(seed, reset_bound(TIMEOUT_SECONDS)));
        assert!(
            seed.is_multiple_of(2) || world.resets == 0,
            "seed {seed} reset a machine"
        );
        // A watchdog can still fire after the faults have ended.
        let is_armed = (0..4).any(|_| {
            world.heal();
            world.run_until(60_000, World::is_armed)
        });
        assert!(is_armed, "seed {seed} is not armed again");
        assert_eq!(world.violation, None, "seed {seed}");
        (fences, resets) = (fences + world.fences, resets + world.resets);
    }
    assert!(seeds().count() < 24 || (fences > 0 && resets > 0));
}

#[test]
fn a_node_that_loses_power_is_fenced_within_42_seconds() {
    for seed in 0..8 {
        let mut world = World::armed(seed, reset_bound(TIMEOUT_SECONDS));
        world.power_off(0);
        assert!(world.run_until(42_000, |it| it.fences == 1), "seed {seed}");
    }
}

#[test]
fn a_bound_that_counts_the_timeout_once_is_caught() {
    let bound = (LEASE + 1_000 * Millis::from(TIMEOUT_SECONDS)) * 105 / 100;
    assert!((0..200).any(|seed| {
        run(seed * 2, World::armed(seed * 2, bound))
            .violation
            .is_some()
    }));
}

#[test]
fn a_node_that_does_not_wait_for_the_later_plan_is_caught() {
    assert!((0..200).any(|seed| {
        let mut world = World::armed(seed * 2, reset_bound(TIMEOUT_SECONDS));
        world.disarms_early = true;
        run(seed * 2, world).violation.is_some()
    }));
}

#[test]
fn a_closed_port_disarms_a_node_only_if_the_leader_can_commit() {
    for has_quorum in [true, false] {
        let mut world = World::armed(0, reset_bound(TIMEOUT_SECONDS));
        world.closed_ports.insert(0);
        world.has_quorum = has_quorum;
        world.run(90_000);
        assert!(!world.is_armed());
        assert_eq!((world.resets, world.fences), (usize::from(!has_quorum), 0));
        world.heal();
        assert!(world.run_until(60_000, World::is_armed));
    }
}
