//! Admits new sessions at the rate at which this server completes them, and tells the other agents when to return.
//!
//! A session holds a [`Slot`] until its first delta is composed and its first heartbeat is written. Sending that delta
//! is not included, because its duration depends on the node's link.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_progress::{Latency, Progress};
use pintle_proto::pieces::PUSHBACK;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::Status;

/// Sessions that start at the same time: enough to share the syncs of a slow disk, and few enough that a heartbeat
/// does not wait long behind them for the CPU.
const SLOTS: u32 = 64;
/// While heartbeats take this long, a session takes [`SLOW_WEIGHT`] slots.
const SLOW_HEARTBEAT: Duration = Duration::from_secs(8);
const SLOW_WEIGHT: u32 = 8;
/// How long a slot is kept for a first heartbeat that has not arrived.
pub(super) const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an agent waits for a slot before it is refused.
const WAIT: Duration = Duration::from_secs(2);
const MIN_PUSHBACK: Duration = Duration::from_secs(1);
const MAX_PUSHBACK: Duration = Duration::from_secs(30);
/// Spaces the agents that return during an outage, so that their TLS handshakes leave CPU for the recovery.
const OUTAGE_INTERVAL: Duration = Duration::from_millis(10);
/// Covers an agent's jitter and its handshake.
const RETURN_MARGIN: Duration = Duration::from_secs(15);
/// How often an agent is told that its heartbeat is queued.
const QUEUED_INTERVAL: Duration = Duration::from_secs(2);

/// The slots of one server.
#[derive(Debug)]
pub(super) struct Admission {
    slots: Arc<Semaphore>,
    schedule: Mutex<Schedule>,
    heartbeat_latency: Latency,
    heartbeats: Progress,
}

#[derive(Debug)]
struct Schedule {
    /// The moving average of the time between two admissions while all slots are taken.
    interval: Duration,
    /// The latest return time that was given out.
    booked_until: Instant,
    backlogged_until: Instant,
}

impl Schedule {
    /// The delay until the next free return time. If there is none, any late one.
    fn book(&mut self, interval: Duration) -> Duration {
        let now = Instant::now();
        let delay = self.booked_until.saturating_duration_since(now) + interval;
        if delay > MAX_PUSHBACK {
            return rand::random_range(MAX_PUSHBACK / 2..MAX_PUSHBACK);
        }
        self.booked_until = now + delay;
        delay
    }

    fn push_back(&mut self, mut refusal: Status, delay: Duration) -> Status {
        let until = Instant::now() + delay + RETURN_MARGIN;
        self.backlogged_until = self.backlogged_until.max(until);
        let millis = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        refusal.metadata_mut().insert(PUSHBACK, millis.into());
        refusal
    }
}

impl Default for Admission {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            slots: Arc::new(Semaphore::new(SLOTS as usize)),
            schedule: Mutex::new(Schedule {
                interval: MIN_PUSHBACK / SLOTS,
                booked_until: now,
                backlogged_until: now,
            }),
            heartbeat_latency: Latency::new(Duration::from_secs(10)),
            heartbeats: Progress::default(),
        }
    }
}

impl Admission {
    /// Takes a slot, in the order of arrival, or refuses the agent.
    pub(super) async fn enter(self: &Arc<Self>) -> Result<Slot, Status> {
        let is_slow = self.heartbeat_latency.peak() >= SLOW_HEARTBEAT;
        let weight = if is_slow { SLOW_WEIGHT } else { 1 };
        let mut permit = Arc::clone(&self.slots).try_acquire_many_owned(weight).ok();
        if permit.is_none() {
            let acquire = Arc::clone(&self.slots).acquire_many_owned(weight);
            let acquired = tokio::time::timeout(WAIT, acquire).await;
            permit = acquired.ok().and_then(Result::ok);
        }
        if let Some(permit) = permit {
            return Ok(Slot {
                admission: Arc::clone(self),
                taken: Instant::now(),
                weight,
                _permit: permit,
            });
        }
        let refusal = Status::unavailable("this server is busy admitting other nodes");
        let mut schedule = self.schedule.lock();
        let interval = schedule.interval;
        let delay = schedule.book(interval).max(MIN_PUSHBACK);
        Err(schedule.push_back(refusal, delay))
    }

    /// Adds a return time to the refusal of a server that has an outage, if many agents are arriving.
    pub(super) fn pace(&self, refusal: Status) -> Status {
        let mut schedule = self.schedule.lock();
        match schedule.book(OUTAGE_INTERVAL) {
            delay if delay < MIN_PUSHBACK => refusal,
            delay => schedule.push_back(refusal, delay),
        }
    }

    /// Whether an agent that was refused may still be waiting for its return time.
    pub(super) fn is_backlogged(&self) -> bool {
        Instant::now() < self.schedule.lock().backlogged_until
    }

    /// The average time for which a session holds its slot.
    pub(super) fn start_time(&self) -> Duration {
        self.schedule.lock().interval * SLOTS
    }

    /// Writes a heartbeat. While that takes long and others succeed, it calls `queued`, which keeps the agent here.
    pub(super) async fn heartbeat<T>(
        &self,
        write: impl Future<Output = T>,
        is_written: impl Fn(&T) -> bool,
        queued: impl Fn(),
    ) -> T {
        let (began, mut write) = (Instant::now(), pin!(write));
        loop {
            let before = self.heartbeats.steps();
            if let Ok(result) = tokio::time::timeout(QUEUED_INTERVAL, &mut write).await {
                if is_written(&result) {
                    self.heartbeats.advance();
                    self.heartbeat_latency.record(began.elapsed());
                }
                return result;
            }
            if self.heartbeats.steps() != before {
                queued();
            }
        }
    }
}

/// Held by a session that is starting.
#[derive(Debug)]
pub(super) struct Slot {
    admission: Arc<Admission>,
    taken: Instant,
    weight: u32,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let sample = self.taken.elapsed() * self.weight / SLOTS;
        let mut schedule = self.admission.schedule.lock();
        schedule.interval = (schedule.interval * 15 + sample) / 16;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn pushback(refusal: &Status) -> Option<Duration> {
        let millis = refusal.metadata().get(PUSHBACK)?.to_str().unwrap();
        Some(Duration::from_millis(millis.parse().unwrap()))
    }

    /// A session costs 50 ms of the only CPU, so the best possible time is 100 s.
    #[tokio::test(start_paused = true)]
    async fn a_herd_is_admitted_at_the_rate_of_the_cpu_with_few_attempts() {
        let admission = Arc::new(Admission::default());
        let (cpu, began) = (Arc::new(Semaphore::new(1)), Instant::now());
        let mut agents = JoinSet::new();
        for _ in 0..2000 {
            let (admission, cpu) = (Arc::clone(&admission), Arc::clone(&cpu));
            agents.spawn(async move {
                let mut attempts = 1;
                let slot = loop {
                    match admission.enter().await {
                        Ok(slot) => break slot,
                        Err(refusal) => sleep(pushback(&refusal).unwrap()).await,
                    }
                    assert!(admission.is_backlogged());
                    attempts += 1;
                };
                let _cpu = cpu.acquire().await.unwrap();
                assert!(slot.taken.elapsed() < SECOND * 4, "the queue is bounded");
                sleep(Duration::from_millis(50)).await;
                attempts
            });
        }
        let attempts: u32 = agents.join_all().await.into_iter().sum();
        assert!(attempts < 2000 * 6, "{attempts}");
        assert!(began.elapsed() < SECOND * 150, "{:?}", began.elapsed());
        sleep(MAX_PUSHBACK + RETURN_MARGIN).await;
        assert!(!admission.is_backlogged());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_heartbeats_leave_fewer_slots() {
        let admission = Arc::new(Admission::default());
        let write = sleep(SLOW_HEARTBEAT * 2);
        admission.heartbeat(write, |()| true, || {}).await;
        let began = Instant::now();
        let results = join_all((0..SLOTS).map(|_| admission.enter())).await;
        assert_eq!(results.iter().flatten().count(), 8);
        assert_eq!(began.elapsed(), WAIT);
        assert!(admission.is_backlogged());
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_delays_only_a_crowd() {
        let admission = Admission::default();
        let refuse = || pushback(&admission.pace(Status::unavailable("no leader")));
        assert!((0..50).all(|_| refuse().is_none()) && !admission.is_backlogged());
        let delays: Vec<_> = (0..5000).filter_map(|_| refuse()).collect();
        assert_eq!(delays[0], MIN_PUSHBACK);
        assert_eq!(delays.iter().max(), Some(&MAX_PUSHBACK));
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_counts_as_queued_only_while_others_are_written() {
        let (admission, notices) = (Admission::default(), Cell::new(0));
        let queued = || notices.set(notices.get() + 1);
        let stuck = admission.heartbeat(sleep(SECOND * 21), |()| true, queued);
        let others = async {
            for is_written in [true, true, false, false] {
                let write = sleep(Duration::from_millis(2500));
                admission.heartbeat(write, |()| is_written, || {}).await;
            }
        };
        tokio::join!(stuck, others);
        assert_eq!(notices.get(), 2);
    }
}
