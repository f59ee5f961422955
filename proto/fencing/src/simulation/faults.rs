//! The faults of the simulation.

use super::world::World;

fn isolate(world: &mut World, at: usize) {
    for other in (0..world.machines.len()).filter(|it| *it != at) {
        world.cuts.extend([(at, other), (other, at)]);
    }
}

/// The machine shuts down, after its witness has retired.
fn shut_down(world: &mut World, at: usize) {
    world.machines[at].is_agent_stopped = true;
    if let Some(feeder) = &mut world.machines[at].feeder {
        feeder.witness.retire();
    }
    world.run(2_000);
    world.power_off(at);
}

/// One fault that must reset no machine, and then its end.
pub(super) fn harmless(world: &mut World) {
    let count = world.machines.len();
    let at = world.rng.usize(..count);
    match world.rng.u8(..11) {
        0 => world.has_quorum = false,
        1 => {
            for machine in &mut world.machines {
                machine.is_agent_stopped = true;
            }
            world.restart_agent(at);
        }
        2 => {
            world.power_off(at);
            // It was the only server.
            world.has_quorum = world.rng.bool();
            world.elect();
        }
        3 => {
            world.has_quorum = false;
            for other in (0..count).filter(|it| *it != at) {
                shut_down(world, other);
            }
        }
        4 => {
            (world.loss_percent, world.max_delay) = (5, 2_000);
            world.max_commit_delay = 30_000;
            for _ in 0..10 {
                world.machines[at].paused_until = world.now + 4_000;
                world.run(8_000);
            }
        }
        5 => world.machines[at].feeder = None,
        6 => world.is_on = false,
        7 => {
            world.closed_ports.insert(at);
            world.max_commit_delay = 3_000;
        }
        8 => world.closed_ports.extend(0..count),
        9 => {
            // The switch fails, and no pod could move.
            world.tied.extend(0..count);
            world.run(10_000);
            for at in 0..count {
                isolate(world, at);
            }
        }
        _ => {
            let leader = world.leader;
            world.cuts.extend([(at, leader), (leader, at)]);
        }
    }
    let length = world.rng.i64(1_000..90_000);
    world.run(length);
    world.heal();
    world.run(15_000);
}

/// Any fault. Faults overlap until a random healing.
pub(super) fn any(world: &mut World) {
    let count = world.machines.len();
    let at = world.rng.usize(..count);
    match world.rng.u8(..14) {
        0 => return harmless(world),
        1 => isolate(world, at),
        2 => {
            isolate(world, at);
            let delay = world.rng.i64(0..6_000);
            world.run(delay);
            world.machines[at].stall = Some(world.rng.i64(5_000..15_000));
        }
        3 => {
            for _ in 0..count * 2 {
                let cut = (world.rng.usize(..count), world.rng.usize(..count));
                world.cuts.insert(cut);
            }
        }
        4 => world.power_off(at),
        5 => shut_down(world, at),
        6 => world.machines[at].paused_until = world.now + world.rng.i64(0..60_000),
        7 => {
            world.machines[at].feeder = None;
            world.restart_agent(at);
        }
        8 => (world.loss_percent, world.max_delay) = (world.rng.u32(..90), 20_000),
        9 => world.max_commit_delay = 40_000,
        10 => world.has_quorum = false,
        11 => {
            // The request to disarm, or the plan that grants it, may be late or lost.
            world.closed_ports.insert(at);
            world.max_commit_delay = world.rng.i64(0..40_000);
            let delay = world.rng.i64(6_000..20_000);
            world.run(delay);
            if world.rng.bool() {
                isolate(world, at);
            }
        }
        12 => _ = world.tied.insert(at),
        _ => world.elect(),
    }
    let length = world.rng.i64(0..60_000);
    world.run(length);
    if world.rng.bool() {
        world.heal();
        let length = world.rng.i64(0..20_000);
        world.run(length);
    }
}
