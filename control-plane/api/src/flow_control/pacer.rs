//! Shares CPU time between the requests that hold seats, and leaves some for the rest of the server.
//!
//! Tokio runs tasks in the order in which they became ready, so hundreds of admitted requests would stand
//! between Raft, a node's heartbeat or the administrator and a worker thread. Therefore, after each
//! [`QUANTUM`] of CPU time, requests stop being polled directly. They park here, and a task releases about one
//! quantum of them per pass of the scheduler: some of every priority level, and its flows in rotation. The
//! task ends when nobody is parked.
//!
//! A released request holds nothing, so one that is never polled again delays nobody.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Instant;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// In nanoseconds.
const QUANTUM: u64 = 1_000_000;
/// The most polls per quantum, however cheap they have been.
const MAX_POLLS: u64 = 64;

pub(super) struct Pacer {
    /// Whether requests park. Cleared only under the lock of `parked`.
    is_active: AtomicBool,
    /// Nanoseconds of polls since it was last active.
    spent: AtomicU64,
    /// Polls in progress.
    running: AtomicU64,
    /// A round starts when fewer polls than this are in progress, which keeps one worker free of long ones.
    threads: u64,
    poll_ended: Notify,
    parked: Mutex<Vec<Parked>>,
}

/// The pacer's view of a priority level.
pub(super) struct Lane {
    weight: u64,
    /// Moving average of the nanoseconds per poll.
    cost: AtomicU64,
}

impl Lane {
    pub(super) fn new(weight: u32) -> Arc<Self> {
        Arc::new(Self {
            weight: weight.max(1).into(),
            cost: AtomicU64::new(QUANTUM),
        })
    }
}

/// The parked requests of one lane.
struct Parked {
    lane: Arc<Lane>,
    rotation: VecDeque<u64>,
    /// A flow's oldest request goes first: it may hold memory or a lock.
    flows: HashMap<u64, BTreeMap<u64, Arc<Signal>>>,
}

/// The waker of a paced request.
#[derive(Default)]
struct Signal {
    /// Whether the request can make progress. A connection also polls it for other reasons.
    is_ready: AtomicBool,
    is_released: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_ready.store(true, SeqCst);
        self.task.wake();
    }
}

/// One request's way through the pacer.
pub(super) struct Paced {
    pacer: Arc<Pacer>,
    lane: Arc<Lane>,
    flow: u64,
    id: u64,
    signal: Arc<Signal>,
    is_parked: bool,
}

impl Pacer {
    pub(super) fn new(workers: usize) -> Arc<Self> {
        Arc::new(Self {
            is_active: AtomicBool::new(false),
            spent: AtomicU64::new(0),
            running: AtomicU64::new(0),
            threads: workers.saturating_sub(1).max(1) as u64,
            poll_ended: Notify::new(),
            parked: Mutex::default(),
        })
    }

    /// `id` orders the requests of a flow by age.
    pub(super) fn pace(self: &Arc<Self>, lane: &Arc<Lane>, flow: u64, id: u64) -> Paced {
        let signal = Signal {
            is_ready: AtomicBool::new(true),
            ..Signal::default()
        };
        Paced {
            pacer: self.clone(),
            lane: lane.clone(),
            flow,
            id,
            signal: Arc::new(signal),
            is_parked: false,
        }
    }

    /// False if the request may run at once.
    fn park(&self, request: &Paced) -> bool {
        if !self.is_active.load(SeqCst) {
            return false;
        }
        let mut lanes = self.parked.lock();
        if !self.is_active.load(SeqCst) {
            return false;
        }
        let known = (lanes.iter()).position(|it| Arc::ptr_eq(&it.lane, &request.lane));
        let index = known.unwrap_or_else(|| {
            lanes.push(Parked {
                lane: request.lane.clone(),
                rotation: VecDeque::new(),
                flows: HashMap::new(),
            });
            lanes.len() - 1
        });
        let parked = &mut lanes[index];
        let flow = parked.flows.entry(request.flow).or_default();
        if flow.is_empty() {
            parked.rotation.push_back(request.flow);
        }
        flow.insert(request.id, request.signal.clone());
        true
    }

    async fn run(self: Arc<Self>) {
        loop {
            // Resumes after the other ready tasks and the I/O driver.
            tokio::task::yield_now().await;
            while self.running.load(SeqCst) >= self.threads {
                self.poll_ended.notified().await;
            }
            let round = self.next_round();
            if round.is_empty() {
                return;
            }
            for signal in round {
                signal.is_released.store(true, SeqCst);
                signal.task.wake();
            }
        }
    }

    /// The requests to release. If there are none, the pacer is no longer active.
    fn next_round(&self) -> Vec<Arc<Signal>> {
        let threads = self.threads.saturating_sub(self.running.load(SeqCst));
        let mut lanes = self.parked.lock();
        let weights: u64 = lanes.iter().map(|it| it.lane.weight).sum();
        let mut round = Vec::new();
        for parked in &mut *lanes {
            let polls = (QUANTUM / parked.lane.cost.load(Relaxed).max(1)).clamp(1, MAX_POLLS);
            let polls = (threads * polls * parked.lane.weight / weights).max(1);
            round.extend((0..polls).map_while(|_| parked.pop()));
        }
        lanes.retain(|parked| !parked.rotation.is_empty());
        if round.is_empty() {
            self.spent.store(0, Relaxed);
            self.is_active.store(false, SeqCst);
        }
        round
    }
}

impl Parked {
    fn pop(&mut self) -> Option<Arc<Signal>> {
        let flow = self.rotation.pop_front()?;
        let requests = self.flows.get_mut(&flow)?;
        let (_, signal) = requests.pop_first()?;
        if requests.is_empty() {
            self.flows.remove(&flow);
        } else {
            self.rotation.push_back(flow);
        }
        Some(signal)
    }
}

impl Paced {
    /// Whether it waits for its turn.
    pub(super) fn is_parked(&self) -> bool {
        self.is_parked
    }

    /// Calls `poll` when it is this request's turn, and returns its result; `None` until then.
    pub(super) fn poll<T>(
        &mut self,
        context: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Option<Poll<T>> {
        self.signal.task.register(context.waker());
        if !self.is_parked {
            if !self.signal.is_ready.load(SeqCst) {
                return None;
            }
            self.is_parked = self.pacer.park(self);
        }
        if self.is_parked && !self.signal.is_released.swap(false, SeqCst) {
            return None;
        }
        self.is_parked = false;
        self.signal.is_ready.swap(false, SeqCst);
        self.pacer.running.fetch_add(1, SeqCst);
        let _running = Running(self, Instant::now());
        let result = poll(&mut Context::from_waker(&Waker::from(self.signal.clone())));
        if result.is_ready() {
            // A body has further frames.
            self.signal.is_ready.store(true, SeqCst);
        }
        Some(result)
    }
}

/// Accounts for a poll when it returns or panics.
struct Running<'a>(&'a Paced, Instant);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let Paced { pacer, lane, .. } = self.0;
        let took = u64::from(u32::try_from(self.1.elapsed().as_nanos()).unwrap_or(u32::MAX));
        let cost = (lane.cost.load(Relaxed) * 7 + took) / 8;
        lane.cost.store(cost, Relaxed);
        pacer.running.fetch_sub(1, SeqCst);
        if pacer.is_active.load(SeqCst) {
            pacer.poll_ended.notify_one();
        } else if pacer.spent.fetch_add(took, Relaxed) + took >= QUANTUM
            && !pacer.is_active.swap(true, SeqCst)
        {
            tokio::spawn(pacer.clone().run());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    type Order = Arc<Mutex<Vec<&'static str>>>;

    /// A request of one poll, which uses up a quantum.
    async fn request(mut paced: Paced, name: &'static str, order: Order) {
        let work = |_: &mut Context<'_>| {
            std::thread::sleep(Duration::from_nanos(QUANTUM));
            order.lock().push(name);
            Poll::Ready(())
        };
        poll_fn(|context| paced.poll(context, work).unwrap_or(Poll::Pending)).await;
    }

    #[tokio::test]
    async fn other_tasks_flows_and_levels_overtake_a_flood() {
        let (pacer, order) = (Pacer::new(1), Order::default());
        let (lane, other_lane) = (Lane::new(100), Lane::new(1));
        let mut tasks = tokio::task::JoinSet::new();
        for id in 0..40 {
            tasks.spawn(request(pacer.pace(&lane, 0, id), "flood", order.clone()));
        }
        tasks.spawn(request(pacer.pace(&lane, 1, 40), "flow", order.clone()));
        tasks.spawn(request(
            pacer.pace(&other_lane, 2, 41),
            "level",
            order.clone(),
        ));
        let unpaced = order.clone();
        tasks.spawn(async move { unpaced.lock().push("task") });
        tasks.join_all().await;
        assert_eq!(
            order.lock()[..5],
            ["flood", "task", "flood", "level", "flow"]
        );
        assert_eq!(order.lock().len(), 43);
        while pacer.is_active.load(SeqCst) {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_request_that_waits_or_is_abandoned_does_not_keep_the_pacer_active() {
        let (pacer, lane) = (Pacer::new(1), Lane::new(1));
        let context = Context::from_waker(Waker::noop());
        let (mut waiting, mut abandoned) = (pacer.pace(&lane, 0, 0), pacer.pace(&lane, 0, 1));
        let pending = |_: &mut Context<'_>| Poll::<()>::Pending;
        assert_eq!(waiting.poll(&context, pending), Some(Poll::Pending));
        request(pacer.pace(&lane, 0, 2), "", Order::default()).await;
        assert_eq!(abandoned.poll(&context, pending), None);
        while pacer.is_active.load(SeqCst) {
            assert_eq!(waiting.poll(&context, pending), None);
            tokio::task::yield_now().await;
        }
        assert!(abandoned.is_parked && !waiting.is_parked);
    }
}
