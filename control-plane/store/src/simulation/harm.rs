//! What goes wrong in a run, from a seed, while clients work.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::disk::Trouble;
use super::link::Shape;
use super::network::Weather;
use super::slowness::Slowness;
use super::world::World;

pub(super) fn within(random: &mut StdRng, from: u64, to: u64) -> Duration {
    Duration::from_millis(random.random_range(from..to))
}

/// Does harm for some rounds and makes good again.
pub(super) async fn run(world: &Arc<World>, random: &mut StdRng) -> Result<(), String> {
    let mut next = 10;
    for _ in 0..random.random_range(4..10) {
        sleep(within(random, 50, 1500)).await;
        for _ in 0..random.random_range(1..3) {
            one(world, random, &mut next).await?;
        }
        sleep(within(random, 50, 2500)).await;
        if random.random_range(0..4) > 0 {
            calm(world);
        }
        world.repair(random).await?;
    }
    calm(world);
    world.repair(random).await
}

/// Network and disks are as they should be.
pub(super) fn calm(world: &World) {
    world.trace.note(format_args!("calm"));
    world.network.heal();
    world.network.weather(Weather::default());
    world.network.links.set_shape(Shape::default());
    for id in world.ids() {
        world.drive(id).trouble(Trouble::default());
    }
}

async fn one(world: &Arc<World>, random: &mut StdRng, next: &mut u64) -> Result<(), String> {
    let ids = world.ids();
    let Some(victim) = world.pick(random) else {
        return Ok(());
    };
    // Leaders have more to lose.
    let victim = match world.leader() {
        Some(leader) if random.random_range(0..3) == 0 => leader,
        _ => victim,
    };
    let kind = random.random_range(0..18);
    world.trace.note(format_args!("harm {kind} to {victim}"));
    match kind {
        0 => {
            for other in ids.into_iter().filter(|id| *id != victim) {
                world.network.cut(victim, other);
                world.network.cut(other, victim);
            }
        }
        1 => {
            // One way only.
            for other in ids.into_iter().filter(|id| *id != victim) {
                match random.random_range(0..4) {
                    0 | 1 => world.network.cut(victim, other),
                    2 => world.network.cut(other, victim),
                    _ => {}
                }
            }
        }
        2 => world.network.weather(Weather {
            delay: within(random, 5, 150),
            lost: random.random_range(0..150),
            repeated: random.random_range(0..200),
        }),
        3..6 => {
            let power = random.random_range(0..4) > 0;
            world.crash(victim, power)?;
            sleep(within(random, 0, 2500)).await;
            if random.random_range(0..4) > 0 {
                world.drive(victim).trouble(Trouble::default());
            }
            world.reopen(victim).await?;
        }
        6 => {
            // All at once: a power cut.
            for id in &ids {
                world.crash(*id, true)?;
            }
            sleep(within(random, 0, 1000)).await;
            for id in ids {
                world.reopen(id).await?;
            }
        }
        7 | 8 => {
            let time = within(random, 50, 4000);
            world.freeze(victim, time).await;
        }
        9 => world.drive(victim).trouble(Trouble {
            slow: within(random, 50, 2500),
            ..Trouble::default()
        }),
        10 => world.drive(victim).trouble(Trouble {
            failing: random.random_range(20..300),
            ..Trouble::default()
        }),
        11 => world.drive(victim).trouble(Trouble {
            full: true,
            ..Trouble::default()
        }),
        12 => replace(world, victim, random, next).await?,
        13 => world.jump(within(random, 100, 30_000)).await,
        14 => {
            let led = world.call(victim, move |store| async move {
                store.move_leader(victim).await
            });
            let led = matches!(led.await, Some(Ok(())));
            world
                .trace
                .note(format_args!("member {victim} was to lead: {led}"));
        }
        15 | 16 => {
            let slowness = Slowness::random(random);
            slowness.disturb(world, &slowness.apply(world)).await;
        }
        _ => compact(world, victim, random).await,
    }
    Ok(())
}

/// History is forgotten up to somewhere near its end.
async fn compact(world: &World, through: u64, random: &mut StdRng) {
    let known = world.history.lock().known();
    let upto = known.saturating_sub(random.random_range(0..30));
    if upto > 0 {
        world.trace.note(format_args!("compact {upto}"));
        let compacted = world.call(
            through,
            move |store| async move { store.compact(upto).await },
        );
        // It may come to nothing like every other write.
        drop(compacted.await);
    }
}

/// A new member comes, and often another one goes; half-way is a state like any other.
async fn replace(
    world: &Arc<World>,
    victim: u64,
    random: &mut StdRng,
    next: &mut u64,
) -> Result<(), String> {
    *next += 1;
    let id = *next;
    world.open(id).await?;
    let Some(through) = world.pick(random).filter(|through| *through != id) else {
        return world.forget(id);
    };
    let address = format!("member-{id}:1");
    let added = world.call(through, move |store| async move {
        store.add_learner(id, &address).await
    });
    let added = added.await;
    world.trace.note(format_args!(
        "member {id} added: {}",
        matches!(added, Some(Ok(())))
    ));
    if !matches!(added, Some(Ok(()))) {
        return Ok(());
    }
    let voting = world.call(through, move |store| async move { store.promote(id).await });
    let voting = voting.await;
    world.trace.note(format_args!(
        "member {id} votes: {}",
        matches!(voting, Some(Ok(())))
    ));
    if !matches!(voting, Some(Ok(()))) || victim == id || random.random_range(0..4) == 0 {
        return Ok(());
    }
    let removed = world.call(through, move |store| async move {
        store.remove_member(victim).await
    });
    let removed = removed.await;
    world.trace.note(format_args!(
        "member {victim} removed: {}",
        matches!(removed, Some(Ok(())))
    ));
    if matches!(removed, Some(Ok(()))) {
        world.forget(victim)?;
    }
    Ok(())
}
