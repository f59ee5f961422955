//! `/flows`: counts of new connections to Services, and of drops, while a client polls for them.
//!
//! The first poll opens a window and subscribes to [`flows`](super::flows) and [`drops`](super::drops); the window
//! closes, and its memory is freed, when the polls stop. An event costs one increment, by address. Each poll then
//! resolves the new addresses to names ([`totals`]), so that a count stays with its pod when the address is reused.

mod totals;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use pintle_ebpf_abi::{OPENED, REFUSED, Reason};
use pintle_view::{Clock, ClusterState};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use self::totals::{FlowsPage, Resolver, Totals};
use super::drops::{Drops, Seen};
use super::flows::{Flows, News};
use crate::cidr::ClusterCidr;

/// How long a poll keeps the window open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Distinct keys between two polls; further events are counted as lost.
const MAX_PENDING: usize = 16_384;
const QUEUED_POLLS: usize = 16;

type Poll = oneshot::Sender<Arc<Window>>;

/// The polling end. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Traffic {
    polls: mpsc::Sender<Poll>,
}

/// Counts the events; [`run`](Self::run) it.
#[derive(Debug)]
pub struct Collector {
    polls: mpsc::Receiver<Poll>,
    flows: Flows,
    drops: Drops,
    pod_cidr: ClusterCidr,
    clock: Clock,
}

/// The counts since a first poll, shared by all pollers.
#[derive(Debug)]
pub struct Window {
    since: Timestamp,
    pod_cidr: ClusterCidr,
    pending: Mutex<Pending>,
    totals: Mutex<Totals>,
}

/// The events since the last poll.
#[derive(Debug, Default)]
struct Pending {
    counts: HashMap<Key, Count>,
    lost: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    /// The unspecified address is the node itself.
    source: IpAddr,
    destination: IpAddr,
    port: u16,
    protocol: u8,
    verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Verdict {
    Backend(IpAddr),
    Dropped(Reason),
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    events: u64,
    last_us: i64,
}

impl Count {
    fn add(&mut self, other: Self) {
        self.events = self.events.saturating_add(other.events);
        self.last_us = self.last_us.max(other.last_us);
    }
}

impl Traffic {
    /// Both ends. Addresses in `pod_cidr` are pods, even where their names are unknown.
    pub fn new(
        flows: Flows,
        drops: Drops,
        pod_cidr: ClusterCidr,
        clock: Clock,
    ) -> (Self, Collector) {
        let (sender, polls) = mpsc::channel(QUEUED_POLLS);
        let collector = Collector {
            polls,
            flows,
            drops,
            pod_cidr,
            clock,
        };
        (Self { polls: sender }, collector)
    }

    /// Opens the window or keeps it open. `None`: the data path cannot be observed.
    pub async fn poll(&self) -> Option<Arc<Window>> {
        let (poll, window) = oneshot::channel();
        self.polls.send(poll).await.ok()?;
        window.await.ok()
    }
}

impl Collector {
    /// Runs until it is dropped.
    pub async fn run(&mut self) {
        while let Some(first) = self.polls.recv().await {
            self.collect(first).await;
        }
    }

    /// Keeps one window.
    async fn collect(&mut self, first: Poll) {
        let Some(mut connections) = self.flows.subscribe().await else {
            return;
        };
        let (_earlier, mut drops) = self.drops.follow();
        let window = Arc::new(Window::new(self.clock.now(), self.pod_cidr));
        // A poller may have left.
        drop(first.send(window.clone()));
        let mut idle = std::pin::pin!(sleep(IDLE_TIMEOUT));
        loop {
            tokio::select! {
                () = &mut idle => return,
                Some(poll) = self.polls.recv() => {
                    idle.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
                    drop(poll.send(window.clone()));
                }
                news = connections.recv() => match news {
                    Ok(news) => window.pending.lock().connection(&news),
                    Err(RecvError::Lagged(lost)) => window.pending.lock().lost += lost,
                    Err(RecvError::Closed) => return,
                },
                seen = drops.recv() => match seen {
                    Ok(seen) => window.pending.lock().dropped(&seen),
                    Err(RecvError::Lagged(lost)) => window.pending.lock().lost += lost,
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }
}

impl Window {
    fn new(since: Timestamp, pod_cidr: ClusterCidr) -> Self {
        Self {
            since,
            pod_cidr,
            pending: Mutex::default(),
            totals: Mutex::default(),
        }
    }

    /// The page of the node with this name. Blocks: if there are new events, it indexes the cluster's addresses.
    pub fn page(
        &self,
        node: &str,
        namespace: Option<&str>,
        state: &ClusterState,
        clock: &Clock,
    ) -> FlowsPage {
        let mut totals = self.totals.lock();
        let pending = std::mem::take(&mut *self.pending.lock());
        totals.lost += pending.lost;
        if !pending.counts.is_empty() {
            totals.add(pending.counts, &Resolver::new(node, state, self.pod_cidr));
        }
        totals.page(node, namespace, self.since, clock.now())
    }
}

impl Pending {
    fn connection(&mut self, news: &News) {
        let (event, time, [source, destination, backend]) = match *news {
            News::Event { event, time, ends } => (event, time, ends),
            News::Lost(lost) => {
                self.lost += lost;
                return;
            }
        };
        let verdict = match (event.kind, Reason::of(event.reason)) {
            (OPENED, _) if event.endpoint != 0 => Verdict::Backend(backend),
            (REFUSED, Some(reason)) => Verdict::Dropped(reason),
            _ => return,
        };
        let key = Key {
            source,
            destination,
            port: u16::from_be(event.destination_port),
            protocol: u8::try_from(event.protocol).unwrap_or_default(),
            verdict,
        };
        self.count(key, 1, time);
    }

    /// Counts a sampled drop. Refusals are left out, because each of them is among the connections.
    fn dropped(&mut self, seen: &Seen) {
        let dropped = &seen.dropped;
        if let Some(reason) = Reason::of(dropped.reason).filter(|reason| !reason.refuses()) {
            let key = Key {
                source: seen.source,
                destination: seen.destination,
                port: u16::from_be(dropped.destination_port),
                protocol: u8::try_from(dropped.protocol).unwrap_or_default(),
                verdict: Verdict::Dropped(reason),
            };
            self.count(key, dropped.count.into(), seen.at);
        }
    }

    fn count(&mut self, key: Key, events: u64, time: Timestamp) {
        if self.counts.len() >= MAX_PENDING && !self.counts.contains_key(&key) {
            self.lost += events;
            return;
        }
        let last_us = time.as_microsecond();
        let count = self.counts.entry(key).or_default();
        count.add(Count { events, last_us });
    }
}

#[cfg(test)]
mod tests;
