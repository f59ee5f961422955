//! Fixed scenarios with three slow members. The usual clients run throughout, and all invariants are checked.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::harm::calm;
use super::link::Shape;
use super::slowness::{Slowness, Victims, await_leader, lose_leader, put, with_leader_loss};
use super::world::{Sizes, World};

const SPELL: Duration = Duration::from_secs(8);
const MEGABYTE: usize = 1_000_000;
const NARROW: Shape = Shape {
    round_trip: Duration::from_millis(40),
    bits_per_second: Some(1_000_000),
};
/// For transfers, whose size the scenarios check instead of their time.
const LONG: Duration = Duration::from_mins(10);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// `PINTLE_SIM_SEED` picks other clients and delays.
fn scenario<F>(faults: impl FnOnce(Arc<World>) -> F + 'static)
where
    F: Future<Output = Result<(), String>> + 'static,
{
    let faults = Box::new(|world, _random| faults(world).boxed_local());
    if let Err(fault) = super::run(super::seeds().start, Sizes::Large, 3, faults) {
        panic!("{fault}");
    }
}

fn survives(slowness: Slowness) {
    scenario(move |world| async move { with_leader_loss(&world, slowness, SPELL).await });
}

fn links(links: Shape) -> Slowness {
    Slowness {
        links,
        ..Slowness::default()
    }
}

fn distance(round_trip: Duration) -> Slowness {
    links(Shape {
        round_trip,
        bits_per_second: None,
    })
}

fn syncs(sync: Duration, victims: Victims) -> Slowness {
    Slowness {
        victims,
        sync,
        ..Slowness::default()
    }
}

fn term(world: &World) -> u64 {
    let stores = world.ids().into_iter().filter_map(|id| world.store(id));
    stores.map(|store| store.health().term).max().unwrap_or(0)
}

/// Fails if `work` sees more than `most` elections.
async fn with_elections(
    world: &World,
    most: u64,
    work: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    let before = term(world);
    Box::pin(work).await?;
    match term(world) - before {
        elections if elections > most => Err(format!("{elections} elections, expected {most}")),
        _ => Ok(()),
    }
}

/// Fails if `work` sends more than `most` bytes in large messages, as it would by starting over.
async fn with_traffic(
    world: &World,
    most: usize,
    work: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    let before = world.network.links.bulk_bytes();
    Box::pin(work).await?;
    match world.network.links.bulk_bytes() - before {
        sent if sent > most => Err(format!("sent {sent} bytes, expected at most {most}")),
        _ => Ok(()),
    }
}

async fn replaces_its_leader_in_a_second(world: &Arc<World>) -> Result<(), String> {
    let lost = lose_leader(world).await?;
    await_leader(world, Duration::from_secs(1)).await?;
    calm(world);
    world.reopen(lost).await
}

/// Waits until `id` has what the leader has now.
async fn catch_up(world: &World, id: u64) -> Result<(), String> {
    let revision = |id| world.store(id).map(|store| store.revision());
    let wanted = revision(await_leader(world, LONG).await?);
    while revision(id) < wanted {
        sleep(millis(100)).await;
    }
    Ok(())
}

async fn fill(world: &World, through: u64, megabytes: usize) -> Result<(), String> {
    for at in 0..megabytes * 4 {
        put(world, through, &format!("fill-{at}"), MEGABYTE / 4, LONG).await?;
    }
    Ok(())
}

#[test]
fn a_healthy_group_replaces_its_leader_in_a_second() {
    scenario(|world| async move {
        for _ in 0..3 {
            sleep(millis(3000)).await;
            replaces_its_leader_in_a_second(&world).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "full: minutes of virtual time"]
fn failover_is_fast_again_after_a_slow_spell() {
    scenario(|world| async move {
        let slowness = Slowness {
            sync: millis(500),
            pause: millis(1000),
            ..distance(millis(300))
        };
        slowness.endure(&world, SPELL).await?;
        calm(&world);
        sleep(Duration::from_mins(5)).await;
        replaces_its_leader_in_a_second(&world).await
    });
}

#[test]
fn syncs_of_160_ms_with_hiccups() {
    scenario(|world| async move {
        let slowness = Slowness {
            hiccup: millis(600),
            ..syncs(millis(160), Victims::All)
        };
        with_elections(&world, 0, slowness.endure(&world, SPELL)).await?;
        with_elections(&world, 3, with_leader_loss(&world, slowness, SPELL / 2)).await
    });
}

#[test]
fn a_round_trip_of_140_ms() {
    survives(distance(millis(140)));
}

#[test]
fn pauses_of_half_a_second_cause_no_election() {
    scenario(|world| async move {
        for victims in [Victims::Leader, Victims::Followers, Victims::All] {
            let slowness = Slowness {
                victims,
                pause: millis(500),
                ..Slowness::default()
            };
            with_elections(&world, 0, slowness.endure(&world, SPELL)).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "full: a neighbour of the pauses of half a second"]
fn pauses_of_three_seconds() {
    for victims in [Victims::Leader, Victims::All] {
        survives(Slowness {
            victims,
            pause: millis(3000),
            ..Slowness::default()
        });
    }
}

#[test]
fn syncs_of_two_seconds() {
    survives(syncs(millis(2000), Victims::All));
}

#[test]
#[ignore = "full: a neighbour of the syncs of two seconds"]
fn syncs_of_two_seconds_on_some_members() {
    for victims in [Victims::Leader, Victims::Followers] {
        survives(syncs(millis(2000), victims));
    }
}

#[test]
fn a_round_trip_of_one_second() {
    survives(distance(millis(1000)));
}

#[test]
#[ignore = "full: minutes of virtual time"]
fn all_targets_at_once() {
    survives(Slowness {
        links: Shape {
            round_trip: millis(1000),
            ..NARROW
        },
        ..syncs(millis(2000), Victims::All)
    });
}

#[test]
fn a_megabyte_crosses_a_narrow_link_once() {
    scenario(|world| async move {
        links(NARROW).apply(&world);
        let leader = await_leader(&world, LONG).await?;
        let follower = leader % 3 + 1;
        let write = put(&world, follower, "large", MEGABYTE, LONG);
        // To the leader, and from there to both followers.
        with_elections(&world, 0, with_traffic(&world, MEGABYTE * 7 / 2, write)).await?;
        with_leader_loss(&world, links(NARROW), SPELL / 2).await
    });
}

#[test]
#[ignore = "full: minutes of virtual time"]
fn a_backlog_crosses_a_narrow_link_once() {
    scenario(|world| async move {
        let leader = await_leader(&world, LONG).await?;
        let lagging = leader % 3 + 1;
        world.crash(lagging, false)?;
        fill(&world, leader, 3).await?;
        links(NARROW).apply(&world);
        world.reopen(lagging).await?;
        with_traffic(&world, 4 * MEGABYTE, catch_up(&world, lagging)).await?;

        let keys = ["a", "b", "c", "d"];
        let writes = try_join_all(keys.map(|key| put(&world, leader, key, MEGABYTE, LONG)));
        let writes = with_traffic(&world, 9 * MEGABYTE, writes.map(|done| done.map(drop)));
        with_elections(&world, 0, writes).await?;
        calm(&world);
        Ok(())
    });
}

#[test]
#[ignore = "full: minutes of virtual time"]
fn a_server_joins_by_snapshot_over_a_narrow_link() {
    scenario(|world| async move {
        let leader = await_leader(&world, LONG).await?;
        fill(&world, leader, 10).await?;
        sleep(millis(1000)).await;
        links(NARROW).apply(&world);
        world.open(4).await?;
        let join = async {
            let joined = world.call_within(LONG * 2, leader, |store| async move {
                store.add_learner(4, "member-4:1").await?;
                store.promote(4).await
            });
            let joined = joined.await.ok_or("the join timed out")?;
            joined.map_err(|error| error.to_string())
        };
        // More than the log that is usually kept. It goes to three members; a second snapshot would exceed the limit.
        let writes = fill(&world, leader, 7);
        let both = async { tokio::try_join!(biased; join, writes).map(drop) };
        with_elections(&world, 0, with_traffic(&world, 35 * MEGABYTE, both)).await?;
        calm(&world);
        Ok(())
    });
}
