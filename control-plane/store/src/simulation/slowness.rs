//! Spells in which nothing is broken, but disks, links or CPUs are slow.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::disk::Trouble;
use super::harm::{calm, within};
use super::invariants::progress;
use super::link::Shape;
use super::world::World;
use crate::key_value::{Op, Txn};

/// Hiccups and pauses are this far apart.
const INTERVAL: Duration = Duration::from_secs(2);

/// The members that are slow, as of the start of a spell.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Victims {
    #[default]
    All,
    Leader,
    Followers,
}

/// What is slow. The default is a healthy group.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Slowness {
    /// Of the disks and CPUs. All links have the same shape.
    pub(super) victims: Victims,
    pub(super) sync: Duration,
    /// Repeatedly, no sync completes for this long.
    pub(super) hiccup: Duration,
    /// Repeatedly, the process does not run for this long.
    pub(super) pause: Duration,
    pub(super) links: Shape,
}

impl Slowness {
    /// One or more kinds, up to the figures that the store is meant for.
    pub(super) fn random(random: &mut StdRng) -> Self {
        let mut slowness = Self {
            victims: [Victims::All, Victims::Leader, Victims::Followers][random.random_range(0..3)],
            ..Self::default()
        };
        for _ in 0..random.random_range(1..3) {
            match random.random_range(0..5) {
                0 => slowness.sync = within(random, 50, 2001),
                1 => slowness.hiccup = within(random, 200, 2001),
                2 => slowness.pause = within(random, 200, 1501),
                3 => slowness.links.round_trip = within(random, 50, 1001),
                _ => slowness.links.bits_per_second = Some(1_000_000),
            }
        }
        slowness
    }

    /// Slows the disks and links down until [`calm`]. Returns the victims.
    pub(super) fn apply(&self, world: &World) -> Vec<u64> {
        world.trace.note(format_args!("{self:?}"));
        let (mut victims, leader) = (world.ids(), world.leader());
        victims.retain(|id| match self.victims {
            Victims::All => true,
            Victims::Leader => Some(*id) == leader,
            Victims::Followers => Some(*id) != leader,
        });
        for id in &victims {
            world.drive(*id).trouble(Trouble {
                sync: self.sync,
                ..Trouble::default()
            });
        }
        world.network.links.set_shape(self.links);
        victims
    }

    /// One hiccup and one pause.
    pub(super) async fn disturb(&self, world: &World, victims: &[u64]) {
        for id in victims {
            world.drive(*id).stall(self.hiccup);
        }
        if !self.pause.is_zero() {
            join_all(victims.iter().map(|id| world.freeze(*id, self.pause))).await;
        }
    }

    /// How long a write may take, with an election and with the writes that are queued before it.
    fn limit(&self) -> Duration {
        let step = self.sync + self.links.round_trip + self.pause.max(self.hiccup);
        Duration::from_secs(4) + step * 15
    }

    /// Writes through each member in turn, for `lasting` and until it has succeeded as often as there are members.
    /// Checks [`progress`], and leaves the disks and links slow.
    pub(super) async fn endure(&self, world: &World, lasting: Duration) -> Result<(), String> {
        let victims = self.apply(world);
        let (from, limit) = (world.elapsed(), self.limit());
        let end = Instant::now() + lasting;
        let mut acknowledged = Vec::new();
        let writes = async {
            let ids = world.ids();
            for id in ids.iter().cycle() {
                if put(world, *id, "progress", 8, limit).await.is_ok() {
                    acknowledged.push(world.elapsed());
                }
                progress::check(from, &acknowledged, world.elapsed(), limit)?;
                if Instant::now() >= end && acknowledged.len() >= ids.len() {
                    break;
                }
                sleep(Duration::from_millis(200)).await;
            }
            Ok::<(), String>(())
        };
        let disturbances = async {
            while Instant::now() + INTERVAL < end {
                sleep(INTERVAL).await;
                self.disturb(world, &victims).await;
            }
        };
        let (written, ()) = tokio::join!(biased; writes, disturbances);
        written.map_err(|fault| format!("{fault}, with {self:?}"))
    }
}

/// One attempt to write a value of `bytes`.
pub(super) async fn put(
    world: &World,
    through: u64,
    key: &str,
    bytes: usize,
    limit: Duration,
) -> Result<(), String> {
    let mut value = world.history.lock().value().to_vec();
    value.resize(bytes.max(value.len()), b'.');
    let txn = Txn {
        success: vec![Op::put(key.to_owned(), value)],
        ..Txn::default()
    };
    let call = world.call_within(limit, through, |store| async move { store.txn(txn).await });
    let written = match call.await {
        Some(Ok(_)) => Ok(()),
        Some(Err(error)) => Err(format!("a write through member {through} failed: {error}")),
        None => Err(format!("a write through member {through} timed out")),
    };
    world.trace.note(format_args!("put {key}: {written:?}"));
    written
}

/// Cuts the power of the leader, which goes silent. Returns its ID.
pub(super) async fn lose_leader(world: &World) -> Result<u64, String> {
    let leader = await_leader(world, Duration::from_mins(1)).await?;
    for other in world.ids() {
        world.network.cut(other, leader);
    }
    world.crash(leader, true)?;
    Ok(leader)
}

pub(super) async fn await_leader(world: &World, limit: Duration) -> Result<u64, String> {
    let deadline = Instant::now() + limit;
    while Instant::now() <= deadline {
        if let Some(leader) = world.leader() {
            return Ok(leader);
        }
        sleep(Duration::from_millis(10)).await;
    }
    Err(format!("no leader was elected within {limit:?}"))
}

/// A spell, the loss of the leader in it, and the return to health.
pub(super) async fn with_leader_loss(
    world: &Arc<World>,
    slowness: Slowness,
    lasting: Duration,
) -> Result<(), String> {
    slowness.endure(world, lasting).await?;
    let lost = lose_leader(world).await?;
    let survivors = Slowness {
        victims: Victims::All,
        ..slowness
    };
    survivors.endure(world, lasting).await?;
    calm(world);
    world.reopen(lost).await
}
