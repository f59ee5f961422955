//! The queue set under scripted and under random sequences of events.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const LEASE: Duration = Duration::from_secs(2);
const QUEUE: Overflow = Overflow::Queue {
    queues: 64,
    hand_size: 2,
    length_limit: 5,
};

fn limits(nominal: u32, lendable: u32, borrowable: u32, overflow: Overflow) -> Limits {
    Limits {
        nominal,
        lendable,
        borrowable,
        overflow,
    }
}

/// A queue set whose waiters are their tickets' ids, and the requests that have not finished.
struct Sim {
    set: QueueSet<u64>,
    now: Instant,
    open: BTreeMap<u64, (&'static str, Ticket)>,
}

impl Sim {
    fn new(levels: &[(&str, Limits)]) -> Self {
        let (set, now, open) = (QueueSet::new(LEASE), Instant::now(), BTreeMap::new());
        let mut sim = Self { set, now, open };
        sim.configure(levels);
        sim
    }

    fn configure(&mut self, levels: &[(&str, Limits)]) {
        let levels = levels.iter().map(|(name, it)| ((*name).into(), *it));
        self.set.configure(levels, self.now);
    }

    fn arrive(&mut self, level: &'static str, flow: u64, seats: u32) -> Result<u64, Rejection> {
        let id = self.set.next_id + 1;
        let ticket = self.set.arrive(level, flow, seats, self.now, || id)?;
        self.open.insert(ticket.id, (level, ticket));
        Ok(ticket.id)
    }

    /// Sends requests until one is refused, and returns how many were not.
    fn flood(&mut self, level: &'static str, flow: u64) -> usize {
        std::iter::from_fn(|| self.arrive(level, flow, 1).ok()).count()
    }

    fn finish(&mut self, id: u64) {
        let (level, ticket) = self.open.remove(&id).unwrap();
        self.set.finish(level, ticket, self.now);
    }

    /// The one request that a level with one seat is executing.
    fn executing(&self, level: &str) -> Ticket {
        let mut all = self.set.levels[level].executing.values();
        assert_eq!(all.len(), 1);
        all.next().unwrap().ticket
    }

    fn check(&self) {
        let (mut known, mut waiting) = (0, 0);
        for level in self.set.levels.values() {
            let seats: u32 = level.executing.values().map(|it| it.seats).sum();
            let queued: usize = level.queues.values().map(|it| it.waiting.len()).sum();
            assert_eq!((level.in_use, level.waiting), (seats, queued));
            for (index, queue) in &level.queues {
                let executing = level.executing.values();
                let executing = executing.filter(|it| it.ticket.queue == Some(*index));
                assert_eq!(queue.executing, executing.count());
                assert!(queue.executing + queue.waiting.len() > 0);
                assert!(queue.waiting.len() <= 5);
            }
            let is_stuck = level.next().is_some_and(|(_, it)| self.set.fits(level, it));
            assert!(!is_stuck && !level.is_gone());
            known += level.executing.len() + queued + level.overdue.values().sum::<u32>() as usize;
            waiting += queued;
        }
        assert_eq!((known, waiting), (self.open.len(), self.set.waiting));
    }
}

#[test]
fn a_hand_has_different_queues_and_every_hand_is_dealt() {
    let hands: BTreeSet<_> = (0..6 * 5 * 4).map(|hash| hand(hash, 6, 3)).collect();
    assert_eq!(hands.len(), 20);
    assert!(
        hands
            .iter()
            .all(|it| it[0] < it[1] && it[1] < it[2] && it[2] < 6)
    );
    assert_eq!(hand(u64::MAX, 3, 3), [0, 1, 2]);
}

#[test]
fn another_flow_overtakes_a_flood() {
    let mut sim = Sim::new(&[("a", limits(1, 0, 0, QUEUE))]);
    assert_eq!(sim.flood("a", 0), 1 + 2 * 5);
    assert_eq!(sim.arrive("a", 0, 1), Err(Rejection::QueueFull));
    let other = sim.arrive("a", 1000, 1).unwrap();
    // Once for the seat, and once for each queue of the flood.
    for _ in 0..3 {
        sim.finish(sim.executing("a").id);
    }
    assert_eq!(sim.executing("a").id, other);
}

#[test]
fn backlogged_flows_get_equal_seat_time() {
    let mut sim = Sim::new(&[("a", limits(1, 0, 0, QUEUE))]);
    let mut millis = [0u64; 2];
    for _ in 0..2000 {
        sim.flood("a", 0);
        sim.flood("a", 1000);
        let ticket = sim.executing("a");
        let (flow, took) = if ticket.flow == 0 { (0, 20) } else { (1, 2) };
        millis[flow] += took;
        sim.now += Duration::from_millis(took);
        sim.finish(ticket.id);
    }
    assert!(millis[0].abs_diff(millis[1]) < millis[0] / 10, "{millis:?}");
}

#[test]
fn a_stream_of_new_flows_does_not_starve_an_old_one() {
    let mut sim = Sim::new(&[("a", limits(1, 0, 0, QUEUE))]);
    sim.flood("a", 0);
    for round in 0..40 {
        sim.arrive("a", 1000 + round % 8, 1).unwrap();
        sim.finish(sim.executing("a").id);
    }
    assert!(sim.open.values().all(|(_, ticket)| ticket.flow != 0));
}

#[test]
fn idle_seats_are_lent_and_their_owner_does_not_wait_for_them() {
    let mut sim = Sim::new(&[
        ("a", limits(4, 4, 100, Overflow::Reject)),
        ("b", limits(10, 6, 0, Overflow::Reject)),
        ("c", limits(2, 0, 1, Overflow::Reject)),
    ]);
    assert_eq!(sim.set.current_limit("a"), 4 + 6);
    assert_eq!(sim.flood("c", 0), 2 + 1);
    assert_eq!(sim.flood("a", 0), 4 + 5);
    assert_eq!(sim.flood("b", 0), 10);
    assert_eq!(sim.set.current_limit("a"), 4);
}

#[test]
fn stalled_requests_lose_their_seats_until_their_flow_is_refused() {
    let mut sim = Sim::new(&[("a", limits(MAX_OVERDUE, 0, 0, QUEUE))]);
    sim.flood("a", 0);
    let callback = sim.arrive("a", 1000, 1).unwrap();
    sim.set.expire(sim.now + LEASE / 2);
    assert!(sim.set.ready.is_empty());
    sim.now += LEASE;
    sim.set.expire(sim.now);
    assert!(sim.set.ready.contains(&callback));
    assert_eq!(sim.arrive("a", 0, 1), Err(Rejection::ConcurrencyLimit));
    sim.finish(1);
    sim.arrive("a", 0, 1).unwrap();
    sim.check();
}

#[test]
fn random_events_neither_leak_nor_exceed_nor_waste_seats() {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut sim = Sim::new(&[]);
        let mut woken = BTreeSet::new();
        for step in 0..300 {
            let before: BTreeMap<_, _> = (sim.set.levels.iter())
                .map(|(name, level)| (name.clone(), level.in_use))
                .collect();
            match if step == 0 {
                0
            } else {
                rng.random_range(0..40)
            } {
                0 => {
                    let levels = NAMES.map(|name| {
                        let nominal = rng.random_range(0..6);
                        let overflow = [Overflow::Exempt, Overflow::Reject, QUEUE, QUEUE, QUEUE];
                        let overflow = overflow[rng.random_range(0..5)];
                        let lendable = rng.random_range(0..=nominal);
                        (
                            name,
                            limits(nominal, lendable, rng.random_range(0..4), overflow),
                        )
                    });
                    sim.configure(&levels[rng.random_range(0..2)..]);
                }
                1..4 => {
                    sim.now += Duration::from_millis(rng.random_range(0..1000));
                    sim.set.expire(sim.now);
                }
                4..16 if !sim.open.is_empty() => {
                    let id = sim.open.keys().nth(rng.random_range(0..sim.open.len()));
                    sim.finish(*id.unwrap());
                }
                _ => {
                    let (name, flow) = (NAMES[rng.random_range(0..3)], rng.random_range(0..3));
                    let count = sim.open.len();
                    let result = sim.arrive(name, flow, rng.random_range(1..4));
                    assert_eq!(sim.open.len(), count + usize::from(result.is_ok()));
                }
            }
            sim.check();
            for id in sim.set.ready.drain(..) {
                assert!(
                    sim.open.contains_key(&id) && woken.insert(id),
                    "seed {seed}"
                );
            }
            for (name, level) in &sim.set.levels {
                let limits = &level.limits;
                let may_exceed = limits.overflow == Overflow::Exempt || level.executing.len() == 1;
                let earlier = before.get(name).copied().unwrap_or(0);
                let most = earlier.max(limits.nominal + limits.borrowable);
                assert!(may_exceed || level.in_use <= most, "seed {seed}");
            }
        }
        while let Some(id) = sim.open.keys().next().copied() {
            sim.finish(id);
        }
        sim.configure(&[]);
        assert!(sim.set.levels.is_empty(), "seed {seed}");
    }
}
