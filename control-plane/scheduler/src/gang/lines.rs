//! Pending pods in lines, and the order in which the lines are tried.
//!
//! Incomplete gangs go first, then the queue with the lowest share, and in it priority and age. A line that
//! fails is parked and others pass it. When room is freed the parked lines are tried again before any
//! newer one, after a pause in proportion to the work that their failures took.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::claim::{Claim, Purpose};
use super::report::Verdict;
use super::{Key, Name, Order};
use crate::pod::PodInfo;

/// The pause for each pod or node that a failed attempt looked at.
const PAUSE_PER_STEP: Duration = Duration::from_micros(10);
const MAX_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Line {
    pub(super) queue: Name,
    pub(super) pods: BTreeMap<Order, Arc<PodInfo>>,
    pub(super) since: Instant,
    /// Whether it completes a gang.
    pub(super) urgent: bool,
    pub(super) claim: Option<Claim>,
    /// Why it waits, and the pods that have not been told.
    pub(super) verdict: Option<Verdict>,
    pub(super) unreported: BTreeSet<Order>,
    /// Its position while it is ready.
    rank: Option<Order>,
}

type Ready = BTreeSet<(Order, Key)>;

#[derive(Debug, Default)]
pub(super) struct Lines {
    all: HashMap<Key, Line>,
    urgent: Ready,
    ready: BTreeMap<Name, Ready>,
    parked: BTreeSet<Key>,
    parked_urgent: BTreeSet<Key>,
    /// Whether the parked lines are due for another attempt.
    woken: bool,
    paused_until: Option<Instant>,
    /// The attempts left before the next round may begin, so that each reaches the last line.
    round: usize,
}

impl Lines {
    pub(super) fn get(&self, key: &Key) -> Option<&Line> {
        self.all.get(key)
    }

    pub(super) fn get_mut(&mut self, key: &Key) -> Option<&mut Line> {
        self.all.get_mut(key)
    }

    /// Adds a pod. A gang's line waits to be [activated](Self::activate).
    pub(super) fn insert(
        &mut self,
        key: &Key,
        queue: &Name,
        order: Order,
        pod: &Arc<PodInfo>,
        now: Instant,
    ) {
        let is_gang = matches!(key, Key::Gang(_));
        if is_gang {
            self.suspend(key);
        }
        let line = self.all.entry(key.clone()).or_insert_with(|| Line {
            queue: queue.clone(),
            pods: BTreeMap::new(),
            since: now,
            urgent: false,
            claim: None,
            verdict: None,
            unreported: BTreeSet::new(),
            rank: None,
        });
        line.queue = queue.clone();
        line.pods.insert(order, Arc::clone(pod));
        line.unreported.insert(order);
        if !is_gang && line.pods.len() == 1 {
            self.activate(key, false);
        }
    }

    pub(super) fn remove(&mut self, key: &Key, order: Order) {
        let Some(line) = self.all.get_mut(key) else {
            return;
        };
        line.pods.remove(&order);
        line.unreported.remove(&order);
        if line.pods.is_empty() {
            self.suspend(key);
            self.all.remove(key);
        }
    }

    pub(super) fn is_claimed(&self, key: &Key, uid: &str) -> bool {
        let claim = self.get(key).and_then(|line| line.claim.as_ref());
        claim.is_some_and(|claim| claim.pods.iter().any(|pod| pod.uid() == uid))
    }

    pub(super) fn is_preempting(&self, key: &Key) -> bool {
        let claim = self.get(key).and_then(|line| line.claim.as_ref());
        claim.is_some_and(|claim| claim.purpose == Purpose::Preemption)
    }

    /// Makes a line neither ready nor parked.
    pub(super) fn suspend(&mut self, key: &Key) {
        self.parked.remove(key);
        self.parked_urgent.remove(key);
        let Some(line) = self.all.get_mut(key) else {
            return;
        };
        let Some(rank) = line.rank.take() else { return };
        let entry = (rank, key.clone());
        if line.urgent {
            self.urgent.remove(&entry);
        } else if let Some(ready) = self.ready.get_mut(&line.queue) {
            ready.remove(&entry);
            if ready.is_empty() {
                self.ready.remove(&line.queue);
            }
        }
    }

    pub(super) fn activate(&mut self, key: &Key, urgent: bool) {
        self.suspend(key);
        let Some(line) = self.all.get_mut(key) else {
            return;
        };
        line.urgent = urgent;
        line.rank = line.pods.keys().next().copied();
        let ready = if urgent {
            &mut self.urgent
        } else {
            self.ready.entry(line.queue.clone()).or_default()
        };
        ready.extend(line.rank.map(|rank| (rank, key.clone())));
    }

    /// Takes a line out for an attempt.
    pub(super) fn begin(&mut self, key: &Key) {
        self.suspend(key);
        self.round = self.round.saturating_sub(1);
    }

    /// Sets a line aside after an attempt of so many steps.
    pub(super) fn park(&mut self, key: &Key, steps: usize, now: Instant) {
        self.suspend(key);
        match self.all.get(key) {
            Some(line) if line.urgent => self.parked_urgent.insert(key.clone()),
            Some(_) => self.parked.insert(key.clone()),
            None => return,
        };
        let pause = PAUSE_PER_STEP.saturating_mul(steps.try_into().unwrap_or(u32::MAX));
        let from = self.paused_until.map_or(now, |until| until.max(now));
        self.paused_until = Some((from + pause).min(now + MAX_PAUSE));
    }

    pub(super) fn any_parked(&self) -> bool {
        !self.parked.is_empty() || !self.parked_urgent.is_empty()
    }

    /// The cluster has changed in a way that may help the parked lines.
    pub(super) fn wake(&mut self) {
        self.woken |= !self.parked.is_empty();
        while let Some(key) = self.parked_urgent.pop_first() {
            self.activate(&key, true);
        }
    }

    /// When the next round begins, if the lines that are ready have to wait for it.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let is_over = self.round == 0 || self.ready.is_empty();
        self.paused_until.filter(|_| self.woken && is_over)
    }

    /// Makes the parked lines ready if that is due.
    pub(super) fn begin_round(&mut self, now: Instant) {
        if self.deadline().is_some_and(|at| at <= now) {
            self.woken = false;
            while let Some(key) = self.parked.pop_first() {
                self.activate(&key, false);
            }
            self.round = self.ready.values().map(BTreeSet::len).sum();
        }
    }

    pub(super) fn any_ready(&self) -> bool {
        !self.urgent.is_empty() || (!self.ready.is_empty() && self.deadline().is_none())
    }

    /// The line to try next, with the priority at which it competes with the default queue.
    pub(super) fn next(&self, share: impl Fn(&str) -> f64) -> Option<(i32, Key)> {
        if let Some((_, key)) = self.urgent.first() {
            return Some((i32::MAX, key.clone()));
        }
        let heads = self.ready.iter();
        let heads = heads.filter_map(|(queue, ready)| Some((share(queue), ready.first()?)));
        let (_, (rank, key)) = heads.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(b.1)))?;
        Some((rank.priority.0, key.clone()))
    }
}
