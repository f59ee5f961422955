//! How many pods each workload may create, given the pods that are stuck. Pure.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::tally::Tally;

/// The stuck pods that a workload may have before it is throttled. The pods of other workloads shrink this window.
const WINDOW: usize = 500;
const MIN_WINDOW: usize = 8;
/// The size of a gang that is created at once even if the nodes have no capacity for it yet.
const GANG_WINDOW: usize = 5000;
/// The time per pod beyond a full [`WINDOW`]. It grows with the square of the stuck pods.
const INTERVAL: Duration = Duration::from_millis(200);
const MIN_RETRY: Duration = Duration::from_secs(1);
/// No event announces that the pods of other workloads are gone.
const MAX_RETRY: Duration = Duration::from_secs(5);
/// A shorter wait is the scheduler's normal backlog.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// `pintle why` takes an Event for current for 15 minutes.
const REPORT_INTERVAL: Duration = Duration::from_mins(5);

/// A workload's kind and key.
pub(super) type Key = (&'static str, String);

/// A workload at one sync.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    /// The pods that this sync would create.
    pub(super) wanted: usize,
    /// Its pods that no node has taken, or that nodes have rejected.
    pub(super) stuck: usize,
    /// Its active pods on nodes.
    pub(super) placed: usize,
    /// How many of its pods must exist before any can be scheduled.
    pub(super) gang: usize,
    pub(super) priority: i32,
}

#[derive(Debug, Default)]
pub(super) struct Grant {
    pub(super) count: usize,
    /// Set while the workload is throttled.
    pub(super) retry: Option<Duration>,
    /// The stuck pods of all workloads, if an Event is due.
    pub(super) report: Option<usize>,
}

#[derive(Default)]
struct Entry {
    stuck: usize,
    /// Pods that it is creating, and the rest of an admitted gang.
    reserved: usize,
    /// The size of its gang, if that is admitted.
    gang: usize,
    priority: i32,
    hold: Option<Hold>,
}

impl Entry {
    fn pods(&self) -> usize {
        self.stuck + self.reserved
    }

    fn gang_pods(&self) -> usize {
        if self.gang > 0 { self.pods() } else { 0 }
    }
}

struct Hold {
    granted_at: Instant,
    report_at: Instant,
    /// The bindings after which the window is open again.
    bindings: usize,
}

/// The workloads that have stuck pods.
#[derive(Default)]
pub(super) struct Ledger {
    /// The pods that all nodes can hold.
    pub(super) capacity: usize,
    entries: HashMap<Key, Entry>,
    /// Sums over the entries, so that a sync reads no other workload's.
    pods: Tally,
    gang_pods: Tally,
    holds: Tally,
}

/// `limit`, halved for each `unit` that is `used`.
fn share(limit: usize, used: usize, unit: usize) -> usize {
    limit >> (used / unit).min(usize::BITS as usize - 1)
}

fn namespace(key: &Key) -> &str {
    key.1.split_once('/').map_or("", |it| it.0)
}

/// A [`share`] that only pods of the same namespace and at least this priority use up. It is divided by the number
/// of other namespaces with such pods, so the shares of n namespaces add up to about ln n limits.
fn own_share(pods: &Tally, key: &Key, priority: i32, (limit, unit): (usize, usize)) -> usize {
    let (used, namespaces) = pods.split(namespace(key), priority);
    let parts = namespaces.max(1);
    share(limit / parts, used * parts, unit)
}

impl Ledger {
    /// Each tally, with what an entry adds to it.
    fn tallies(&mut self, entry: &Entry) -> [(&mut Tally, usize); 3] {
        [
            (&mut self.pods, entry.pods()),
            (&mut self.gang_pods, entry.gang_pods()),
            (&mut self.holds, usize::from(entry.hold.is_some())),
        ]
    }

    fn insert(&mut self, key: Key, entry: Entry) {
        for (tally, count) in self.tallies(&entry) {
            tally.add(namespace(&key), entry.priority, count);
        }
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &Key) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        for (tally, count) in self.tallies(&entry) {
            tally.subtract(namespace(key), entry.priority, count);
        }
        Some(entry)
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.entries.contains_key(key)
    }

    pub(super) fn admit(&mut self, key: Key, demand: Demand, now: Instant) -> Grant {
        let Demand {
            wanted,
            stuck,
            placed,
            gang,
            priority,
        } = demand;
        let mut entry = self.remove(&key).unwrap_or_default();
        let hold = entry.hold.take();
        (entry.stuck, entry.reserved) = (stuck, 0);
        if wanted == 0 {
            if stuck > 0 {
                self.insert(key, entry);
            }
            return Grant::default();
        }
        entry.priority = priority;
        let (others, in_gangs) = (self.pods.total(), self.gang_pods.total());
        // A part of a gang cannot run, so gangs are admitted whole, and only admitted gangs keep others out.
        let limit = GANG_WINDOW.max(self.capacity);
        let is_admitted = gang <= entry.gang.max(share(limit, in_gangs, limit / 4))
            || gang <= own_share(&self.gang_pods, &key, priority, (limit, limit / 4));
        entry.gang = if is_admitted { gang } else { 0 };
        let unit = (WINDOW / 2).max(self.capacity / 8);
        let mut base = share(WINDOW, others, unit).max(MIN_WINDOW);
        if stuck + wanted > base {
            base = base.max(own_share(&self.pods, &key, priority, (WINDOW, unit)));
        }
        // As in TCP's slow start, pods that get through widen the window.
        let earned = placed.min(WINDOW).max(placed / 8);
        let window = base.max(earned).max(entry.gang);
        // Each sync reads all pods, so it is not worth one to create only a few.
        let least = if stuck < entry.gang {
            1
        } else {
            wanted.min(window / 4)
        };
        let mut grant = Grant::default();
        if stuck + least <= window {
            grant.count = wanted.min(window - stuck);
        } else {
            let hold = entry.hold.insert(hold.unwrap_or(Hold {
                granted_at: now,
                report_at: now + REPORT_AFTER,
                bindings: 0,
            }));
            hold.bindings = stuck + least - window;
            let (siblings, namespaces) = self.holds.split(namespace(&key), i32::MIN);
            let parts = (siblings + 1) * (namespaces + 1);
            grant = hold.trickle(wanted, others + stuck, parts, now);
        }
        entry.reserved = grant.count.max(entry.gang.saturating_sub(stuck + placed));
        self.insert(key, entry);
        grant
    }

    /// Notes that a pod was bound. Returns whether that ends its workload's wait.
    pub(super) fn bound(&mut self, key: &Key) -> bool {
        let Some(mut entry) = self.remove(key) else {
            return false;
        };
        match entry.stuck.checked_sub(1) {
            Some(stuck) => entry.stuck = stuck,
            None => entry.reserved = entry.reserved.saturating_sub(1),
        }
        let is_open = entry.hold.as_mut().is_some_and(|hold| {
            hold.bindings = hold.bindings.saturating_sub(1);
            hold.bindings == 0
        });
        if entry.hold.is_some() || entry.pods() > 0 {
            self.insert(key.clone(), entry);
        }
        is_open
    }

    /// Releases what was reserved for pods that the API refused.
    pub(super) fn refused(&mut self, key: &Key) {
        if let Some(mut entry) = self.remove(key) {
            (entry.reserved, entry.gang) = (0, 0);
            self.insert(key.clone(), entry);
        }
    }

    pub(super) fn forget(&mut self, key: &Key) {
        self.remove(key);
    }
}

impl Hold {
    /// Grants one of `parts` of a rate that falls as the `stuck` pods grow.
    fn trickle(&mut self, wanted: usize, stuck: usize, parts: usize, now: Instant) -> Grant {
        let factor = stuck.max(WINDOW).saturating_pow(2).saturating_mul(parts);
        let interval = INTERVAL.as_micros() * factor as u128 / WINDOW.pow(2) as u128;
        let waited = now.duration_since(self.granted_at).as_micros();
        // Time in which this process was paused earns no burst.
        let earned = waited.min(MAX_RETRY.as_micros().max(interval)) / interval;
        if earned > 0 {
            self.granted_at = now;
        }
        let is_due = self.report_at <= now;
        if is_due {
            self.report_at = now + REPORT_INTERVAL;
        }
        let retry = u64::try_from(interval).map_or(MAX_RETRY, Duration::from_micros);
        Grant {
            count: wanted.min(usize::try_from(earned).unwrap_or(wanted)),
            retry: Some(retry.clamp(MIN_RETRY, MAX_RETRY)),
            report: is_due.then_some(stuck),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Workloads that each want `replicas` pods, of which none is ever scheduled.
    struct Pile {
        ledger: Ledger,
        now: Instant,
        pods: Vec<usize>,
    }

    fn key(index: usize) -> Key {
        ("Job", index.to_string())
    }

    impl Pile {
        fn new(workloads: usize) -> Self {
            Self {
                ledger: Ledger::default(),
                now: Instant::now(),
                pods: vec![0; workloads],
            }
        }

        /// Syncs each workload once a second, and returns the number of pods.
        fn run(&mut self, seconds: u32, replicas: usize, gang: usize) -> usize {
            for _ in 0..seconds {
                for (index, pods) in self.pods.iter_mut().enumerate() {
                    let demand = Demand {
                        wanted: (replicas - *pods).min(500),
                        stuck: *pods,
                        gang,
                        ..Demand::default()
                    };
                    *pods += self.ledger.admit(key(index), demand, self.now).count;
                }
                self.now += Duration::from_secs(1);
            }
            self.pods.iter().sum()
        }
    }

    #[test]
    fn a_million_replicas_grow_ever_slower_also_as_a_gang_or_in_many_workloads() {
        const MILLION: usize = 1_000_000;
        for gang in [0, MILLION] {
            let mut pile = Pile::new(1);
            let early = pile.run(30, MILLION, gang);
            assert!((550..=650).contains(&early), "{early}");
            let [first, second] = [(); 2].map(|()| pile.run(3600, MILLION, gang));
            assert!(first < 2500 && (1..first / 3).contains(&(second - first)));
        }
        let many = Pile::new(100).run(60, MILLION, 0);
        assert!(many < 2500, "{many}");
    }

    #[test]
    fn gangs_are_created_whole_and_the_next_follows_one_that_is_gone() {
        assert_eq!(Pile::new(1).run(10, 1_000_000, 4800), 4800);
        let mut pile = Pile::new(100);
        assert!(pile.run(10, 1000, 1000) < 5000);
        assert_eq!(pile.pods[..5], [1000, 1000, 1000, 1000, MIN_WINDOW]);
        pile.ledger.forget(&key(0));
        let next = Demand {
            wanted: 500,
            stuck: MIN_WINDOW,
            gang: 1000,
            ..Demand::default()
        };
        assert_eq!(pile.ledger.admit(key(4), next, pile.now).count, 500);
    }

    #[test]
    fn beside_a_pile_a_workload_follows_the_scheduler_without_a_timer() {
        let mut pile = Pile::new(100);
        pile.run(10, 1_000_000, 0);
        let (ledger, mut demand, mut rounds) = (&mut pile.ledger, Demand::default(), 0);
        while demand.placed < 10_000 {
            (demand.wanted, demand.stuck) = (10_000, 0);
            demand.stuck = ledger.admit(key(100), demand, pile.now).count;
            let held = ledger.admit(key(100), demand, pile.now);
            assert_eq!((held.count, held.report), (0, None));
            let wakes = (0..demand.stuck).filter(|_| ledger.bound(&key(100)));
            assert!(wakes.count() > demand.stuck / 2);
            demand.placed += demand.stuck;
            rounds += 1;
        }
        assert!(rounds < 25, "{rounds}");
    }

    /// The pods that a new workload of 320 gets at once.
    fn granted(pile: &mut Pile, name: &str, gang: usize, priority: i32) -> usize {
        let demand = Demand {
            wanted: 320,
            gang,
            priority,
            ..Demand::default()
        };
        pile.ledger
            .admit(("Job", name.to_owned()), demand, pile.now)
            .count
    }

    #[test]
    fn a_backlog_holds_neither_another_namespace_nor_a_higher_priority() {
        for (name, priority, expected) in [
            ("same", 0, MIN_WINDOW),
            ("same", 1, 320),
            ("other/job", 0, 320),
            ("other/job", -1, 320),
        ] {
            for gang in [0, 320] {
                let mut pile = Pile::new(20);
                assert!(pile.run(3, 500, 500) >= GANG_WINDOW);
                let count = granted(&mut pile, name, gang, priority);
                assert_eq!(count, expected, "{name} {priority} {gang}");
            }
        }
    }

    #[test]
    fn the_backlogs_of_many_namespaces_are_bounded_and_let_an_urgent_gang_pass() {
        let mut pile = Pile::new(0);
        let names = (0..1000).map(|it| format!("{}/{it}", it / 20));
        let counts = names.map(|name| granted(&mut pile, &name, 320, 0));
        let in_gangs: usize = counts.filter(|it| *it == 320).sum();
        assert!(in_gangs < 4 * GANG_WINDOW, "{in_gangs}");
        assert_eq!(granted(&mut pile, "0/urgent", 320, 1), 320);
    }
}
