//! Trials for one unit: whether it fits now, after a preemption, or after other pods have finished.
//!
//! Reclaim takes a pod only if its queue's weighted share then is still no lower than the claimant's will
//! be. Shares therefore only move towards each other, and no queue can take the room back.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use pintle_util::sort::{CollectTree as _, Order as _};

use super::attempt::Unit;
use super::claim::{Claim, Purpose};
use super::{Batch, shape};
use crate::cluster::NodeId;
use crate::core::Failure;
use crate::framework::Policy as _;
use crate::framework::WhatIf;
use crate::pod::PodInfo;
use crate::queues::{Queue, Usage, finishes};

mod colocate;

use colocate::tied_sets;

/// The priority of `system-cluster-critical`. Such pods are never reclaimed.
const CRITICAL: i32 = 2_000_000_000;

type Pods = Vec<Arc<PodInfo>>;

/// Which pods a search may count as gone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    /// None.
    Free,
    /// Those of a lower priority; `budgets` keeps within disruption budgets.
    Outranked { budgets: bool },
    /// Those of queues beyond their share; `gangs` also allows evicting a whole gang.
    Reclaim { gangs: bool },
    /// Those that end by themselves.
    Wait,
}

/// Whether other pods of the same shape fail too.
pub(super) fn is_shared(failure: &Failure) -> bool {
    !failure.causes.topology && !failure.causes.plugin
}

pub(super) struct Trial<'a> {
    batch: &'a Batch,
    unit: &'a Unit,
    capacity: &'a Usage,
    what_if: WhatIf<'a>,
    /// The unit's pods that the trial has placed, and the others.
    pub(super) placed: Vec<(Arc<PodInfo>, NodeId)>,
    rest: Pods,
    removed: Pods,
    /// The weighted share of the unit's queue without and with the unit.
    share: (f64, f64),
    /// Whether a search passed over a pod to spare its gang.
    spared_gang: bool,
    /// A measure of the work done.
    pub(super) steps: usize,
}

impl<'a> Trial<'a> {
    pub(super) fn new(
        batch: &'a Batch,
        unit: &'a Unit,
        capacity: &'a Usage,
        what_if: WhatIf<'a>,
    ) -> Self {
        let share = batch.queues.get(&unit.queue).map(|queue| {
            let before = queue.committed();
            let after = before.plus(&unit.usage);
            (
                queue.share_of(&before, capacity),
                queue.share_of(&after, capacity),
            )
        });
        Self {
            batch,
            unit,
            capacity,
            what_if,
            placed: Vec::new(),
            rest: Vec::new(),
            removed: Vec::new(),
            share: share.unwrap_or_default(),
            spared_gang: false,
            steps: 0,
        }
    }

    pub(super) fn commit(self) -> Pods {
        self.what_if.commit();
        self.placed.into_iter().map(|(pod, _)| pod).collect()
    }

    fn restart(&mut self) {
        self.what_if.roll_back(0);
        self.placed.clear();
        self.removed.clear();
        self.rest = self.unit.needed().to_vec();
    }

    /// For a trial that is never committed.
    fn restart_with_foresight(&mut self) {
        self.restart();
        self.what_if.foresee();
    }

    fn is_done(&self) -> bool {
        self.placed.len() >= self.unit.need
    }

    fn is_leaving(&self, pod: &PodInfo) -> bool {
        // The cluster no longer knows a pod that the trial has removed.
        pod.is_terminating() || self.what_if.cluster().is_leaving(pod.uid())
    }

    fn is_member(&self, pod: &PodInfo) -> bool {
        self.unit.group.is_some() && self.batch.group_key(pod) == self.unit.group.as_ref()
    }

    fn remove(&mut self, pods: &[Arc<PodInfo>]) {
        self.steps += pods.len();
        for pod in pods {
            if self.what_if.remove(pod.uid()).is_some() {
                self.removed.push(Arc::clone(pod));
            }
        }
    }

    /// Places the unit in the room that is free. Returns how many pods fit and why no more, if they are too few.
    pub(super) fn fit(&mut self) -> Option<(usize, Failure)> {
        self.rest.clone_from(&self.unit.pods);
        let failure = self.fill()?;
        let (placed, tied) = (self.placed.len(), tied_sets(&self.unit.pods));
        if placed > 0 && !is_shared(&failure) && !tied.is_empty() {
            self.restart();
            self.rest.clone_from(&self.unit.pods);
            self.colocate(&tied, &[Search::Free]);
            self.fill()?;
        }
        Some((placed, failure))
    }

    /// Tries with single pods, and then with those that are tied to each other as sets.
    fn singly_or_tied(
        &mut self,
        attempt: impl Fn(&mut Self, &[Pods]) -> Option<Claim>,
    ) -> Option<Claim> {
        attempt(self, &[]).or_else(|| {
            let tied = tied_sets(self.unit.needed());
            (!tied.is_empty()).then(|| attempt(self, &tied))?
        })
    }

    /// Places the remaining pods where there is room. Returns the reason if too few fit.
    fn fill(&mut self) -> Option<Failure> {
        // A pod may fit only once another, to which it has affinity, is placed.
        loop {
            let (mut failed, mut failure, mut progress) = (HashSet::new(), None, false);
            for pod in std::mem::take(&mut self.rest) {
                if self.is_done() || (!failed.is_empty() && failed.contains(&shape(&pod))) {
                    self.rest.push(pod);
                    continue;
                }
                self.steps += 1;
                match self.what_if.place(&pod) {
                    Ok(node) => {
                        self.placed.push((pod, node));
                        progress |= failure.is_some();
                    }
                    Err(error) => {
                        self.steps += self.what_if.cluster().node_count() / 10;
                        failed.extend(is_shared(&error).then(|| shape(&pod)));
                        failure.get_or_insert(error);
                        self.rest.push(pod);
                    }
                }
            }
            if self.is_done() || !progress {
                return failure.filter(|_| !self.is_done());
            }
        }
    }

    /// Whether the claim's pods will fit on its nodes once the pods that it waits for are gone.
    pub(super) fn is_valid(&mut self, claim: &Claim) -> bool {
        let is_reservation = claim.purpose == Purpose::Reservation;
        let Some(queue) = self.batch.queues.get(&claim.queue) else {
            return false;
        };
        let staying = if is_reservation {
            queue.lasting.clone()
        } else {
            queue.committed()
        };
        let usage = Usage::of(&claim.pods);
        if claim.pods.len() != self.unit.need || queue.over_cap(&staying, &usage).is_some() {
            return false;
        }
        // Other claims on these nodes wait for further pods; but a pod may also need one of those.
        let shared: BTreeSet<_> = claim.nodes.iter().copied().collect_tree();
        [shared, BTreeSet::new()].into_iter().any(|nodes| {
            self.restart_with_foresight();
            let cluster = self.what_if.cluster();
            let around = nodes.into_iter().flat_map(|node| cluster.pods_on(node));
            let gone = around.chain(&claim.victims).filter(|pod| {
                self.is_leaving(pod) || (is_reservation && finishes(pod) && !self.is_member(pod))
            });
            let gone: Pods = gone.cloned().collect();
            self.remove(&gone);
            let mut placements = claim.pods.iter().zip(&claim.nodes);
            placements.all(|(pod, node)| self.what_if.place_on(pod, *node))
        })
    }

    /// The victims without which the whole unit fits: by reclaim where possible, else by priority.
    pub(super) fn preempt(&mut self) -> Option<Claim> {
        self.singly_or_tied(Self::preempt_with)
    }

    fn preempt_with(&mut self, tied: &[Pods]) -> Option<Claim> {
        if !self.unit.needed().iter().all(|pod| pod.may_preempt()) {
            return None;
        }
        let donors = self.donors();
        if donors.is_empty() && !self.outranks_any() {
            return None;
        }
        for gangs in [false, true] {
            self.restart_with_foresight();
            self.make_room_under_cap()?;
            let [within, beyond] = [true, false].map(|budgets| Search::Outranked { budgets });
            self.colocate(
                tied,
                &[Search::Free, Search::Reclaim { gangs }, within, beyond],
            );
            self.fill();
            let pods = donors.iter().flat_map(|queue| queue.pods.values().rev());
            self.search(pods.map(|(_, node)| *node), Search::Reclaim { gangs });
            if self.is_done() || !self.spared_gang {
                break;
            }
        }
        while let Some(pod) = self.rest.first().cloned() {
            self.preempt_by_priority(&pod)?;
        }
        let mut claim = self.claim(Purpose::Preemption);
        if !self.unit.queue.is_empty() {
            claim.priority = self
                .batch
                .top_priority
                .min(CRITICAL - 1)
                .max(claim.priority);
        }
        (!claim.victims.is_empty()).then_some(claim)
    }

    /// The room that the unit gets once pods have finished, preferably of queues with a high share.
    pub(super) fn reserve(&mut self, is_capped: bool) -> Option<Claim> {
        self.singly_or_tied(|trial, tied| trial.reserve_with(tied, is_capped))
    }

    fn reserve_with(&mut self, tied: &[Pods], is_capped: bool) -> Option<Claim> {
        let (batch, unit) = (self.batch, self.unit);
        let own = batch.queues.get(&unit.queue)?;
        let claimed = &self.what_if.cluster().claimed;
        if unit.usage.exceeds(self.capacity, claimed)
            || own.over_cap(&own.lasting, &unit.usage).is_some()
        {
            return None;
        }
        self.restart_with_foresight();
        self.colocate(tied, &[Search::Free, Search::Wait]);
        self.fill();
        let mut queues: Vec<_> = batch.queues.iter().collect();
        queues.order_by(|a, b| {
            let (first, second) = (self.share_of(a.0), self.share_of(b.0));
            second.total_cmp(&first).then(a.0.cmp(b.0))
        });
        let pods = queues.into_iter().flat_map(|(_, it)| it.pods.values());
        self.search(pods.map(|(_, node)| *node), Search::Wait);
        if !self.is_done() {
            let all: Vec<_> = self.what_if.cluster().nodes().map(|(id, _)| id).collect();
            self.search(all.into_iter(), Search::Wait);
        }
        let mut claim = self.is_done().then(|| self.claim(Purpose::Reservation))?;
        if is_capped {
            // Other queues can use the nodes until the cap allows the gang.
            claim.nodes.clear();
        }
        Some(claim)
    }

    fn claim(&self, purpose: Purpose) -> Claim {
        let (pods, nodes) = self.placed.iter().cloned().unzip();
        Claim {
            purpose,
            queue: self.unit.queue.clone(),
            pods,
            nodes,
            victims: self.removed.clone(),
            priority: self.unit.priority,
        }
    }

    /// The weighted share of a queue; that of the unit's queue includes the unit.
    fn share_of(&self, name: &str) -> f64 {
        match self.batch.queues.get(name) {
            _ if *name == *self.unit.queue => self.share.1,
            Some(queue) if !name.is_empty() => queue.share_of(&queue.active, self.capacity),
            _ => 0.0,
        }
    }

    fn queue_of(&self, pod: &PodInfo) -> &'a str {
        self.batch.pods.get(pod.uid()).map_or("", |it| &it.queue)
    }

    /// Whether a queue may lose so much to the unit.
    fn can_give(&self, name: &str, usage: &Usage) -> bool {
        let is_other = !name.is_empty() && !self.unit.queue.is_empty() && *name != *self.unit.queue;
        let queue = self.batch.queues.get(name).filter(|_| is_other);
        queue.is_some_and(|queue| {
            let left = queue.share_of(&queue.active.minus(usage), self.capacity);
            queue.spec.as_ref().is_none_or(|spec| spec.reclaimable)
                && left >= self.share.1
                && left > self.share.0
        })
    }

    /// The queues that can lose a pod, the highest share first.
    fn donors(&self) -> Vec<&'a Queue> {
        let queues = self.batch.queues.iter();
        let queues = queues.filter(|(name, queue)| self.can_give(name, &queue.smallest));
        let mut queues: Vec<_> = queues.map(|it| (self.share_of(it.0), it)).collect();
        queues.order_by(|a, b| b.0.total_cmp(&a.0).then(a.1.0.cmp(b.1.0)));
        queues.into_iter().map(|(_, (_, queue))| queue).collect()
    }

    /// What must be removed with `pod`, itself included; `None` if the search may not have it.
    fn take(&mut self, pod: &Arc<PodInfo>, search: Search) -> Option<Pods> {
        let cluster = self.what_if.cluster();
        cluster.pod(pod.uid())?;
        let mut pods = vec![Arc::clone(pod)];
        if self.is_leaving(pod) {
            return Some(pods);
        }
        let gangs = match search {
            Search::Free => return None,
            Search::Wait => return (finishes(pod) && !self.is_member(pod)).then_some(pods),
            Search::Outranked { budgets } => {
                Self::outranks(self.batch, self.unit, pod).then_some(())?;
                pods.extend(self.batch.collateral(cluster, &pods));
                return (!budgets || self.batch.budgets.allow(&self.removed, &pods))
                    .then_some(pods);
            }
            Search::Reclaim { gangs } => gangs,
        };
        let queue = self.queue_of(pod);
        if !self.can_give(queue, &Usage::of(&pods)) {
            return None;
        }
        let rest = self.batch.collateral(cluster, &pods);
        pods.extend(rest);
        self.steps += pods.len() + self.removed.len();
        let mut evicted = self.removed.clone();
        evicted.retain(|pod| !self.is_leaving(pod));
        let mut losses: BTreeMap<&str, Usage> = BTreeMap::new();
        for pod in evicted.iter().chain(&pods) {
            let loss = losses.entry(self.queue_of(pod)).or_default();
            loss.add(&Usage::of([pod]));
        }
        let is_fair = |pod: &Arc<PodInfo>| {
            let queue = self.queue_of(pod);
            pod.priority < CRITICAL && losses.get(queue).is_some_and(|it| self.can_give(queue, it))
        };
        if !pods.iter().all(is_fair) || !self.batch.budgets.allow(&evicted, &pods) {
            return None;
        }
        self.spared_gang |= pods.len() > 1;
        (gangs || pods.len() == 1).then_some(pods)
    }

    /// Makes room for the remaining pods, node by node.
    fn search(&mut self, nodes: impl Iterator<Item = NodeId>, search: Search) {
        let shapes: HashSet<_> = self.rest.iter().map(shape).collect();
        let mut seen = HashSet::new();
        for node in nodes {
            if self.is_done() {
                return;
            }
            self.steps += 1;
            if !seen.insert(node) {
                continue;
            }
            let (mut next, mut failed) = (0, HashSet::new());
            while next < self.rest.len() && failed.len() < shapes.len() {
                let pod = Arc::clone(&self.rest[next]);
                if !failed.contains(&shape(&pod)) && self.make_room(&pod, node, search) {
                    self.placed.push((self.rest.remove(next), node));
                } else {
                    failed.insert(shape(&pod));
                    next += 1;
                }
            }
        }
    }

    /// Removes pods from a node until `pod` fits and places it, or else changes nothing.
    fn make_room(&mut self, pod: &Arc<PodInfo>, node: NodeId, search: Search) -> bool {
        if self.what_if.place_on(pod, node) {
            return true;
        }
        if search == Search::Free {
            return false;
        }
        let candidates = self.what_if.cluster().pods_on(node);
        let candidates = candidates.filter(|it| !self.is_member(it) || self.is_leaving(it));
        let mut candidates: Vec<_> = candidates
            .map(|it| {
                let order = self.batch.pods.get(it.uid()).map(|it| it.order);
                let share = self.share_of(self.queue_of(it));
                (self.is_leaving(it), share, order, Arc::clone(it))
            })
            .collect();
        candidates.order_by(|a, b| (b.0.cmp(&a.0).then(b.1.total_cmp(&a.1))).then(b.2.cmp(&a.2)));
        self.steps += candidates.len();
        let start = (self.what_if.savepoint(), self.removed.len());
        let candidates: Pods = candidates.into_iter().map(|it| it.3).collect();
        let Some(mut victims) = self.try_victims(pod, node, &candidates, search, start) else {
            return false;
        };
        // The earlier victims may be needless, given the last one.
        for spare in (0..victims.len().saturating_sub(1)).rev() {
            let mut fewer = victims.clone();
            if spare < fewer.len() {
                fewer.remove(spare);
            }
            victims = self
                .try_victims(pod, node, &fewer, search, start)
                .unwrap_or(victims);
        }
        self.try_victims(pod, node, &victims, search, start)
            .is_some()
    }

    /// From the state at `start`, removes candidates in order until `pod` fits. Returns the ones it took.
    fn try_victims(
        &mut self,
        pod: &Arc<PodInfo>,
        node: NodeId,
        candidates: &[Arc<PodInfo>],
        search: Search,
        start: (usize, usize),
    ) -> Option<Pods> {
        let undo = |trial: &mut Self| {
            trial.what_if.roll_back(start.0);
            trial.removed.truncate(start.1);
        };
        undo(self);
        let mut taken = Vec::new();
        for candidate in candidates {
            let Some(pods) = self.take(candidate, search) else {
                continue;
            };
            self.remove(&pods);
            taken.push(Arc::clone(candidate));
            if self.what_if.place_on(pod, node) {
                return Some(taken);
            }
        }
        undo(self);
        None
    }

    /// Whether the unit may preempt a pod by priority, and of a gang every member. A queue's pods preempt
    /// only each other: through pods outside queues, priority and reclaim could chase each other in a circle.
    fn outranks(batch: &Batch, unit: &Unit, pod: &PodInfo) -> bool {
        let Some(tracked) = batch.pods.get(pod.uid()) else {
            return unit.queue.is_empty() && pod.priority < unit.priority;
        };
        (unit.queue.is_empty() || tracked.queue == unit.queue)
            && (unit.group.is_none() || tracked.group != unit.group)
            && batch.victim_priority(pod) < unit.priority
    }

    fn outranks_any(&self) -> bool {
        let lowest = match self.batch.queues.get(&self.unit.queue) {
            Some(queue) if !self.unit.queue.is_empty() => {
                queue.pods.values().next_back().map(|(pod, _)| pod.priority)
            }
            _ => self.what_if.cluster().lowest_priority(),
        };
        lowest.is_some_and(|lowest| lowest < self.unit.priority)
    }

    fn remove_with_gangs(&mut self, victims: &[Arc<PodInfo>]) {
        let rest = self.batch.collateral(self.what_if.cluster(), victims);
        self.remove(victims);
        self.remove(&rest);
    }

    /// Removes pods of a lower priority from the unit's queue until the unit is within its cap.
    fn make_room_under_cap(&mut self) -> Option<()> {
        let (batch, unit) = (self.batch, self.unit);
        let queue = batch.queues.get(&unit.queue)?;
        let mut held = queue.committed();
        if let Some(reserved) = &queue.reservation
            && reserved.priority >= unit.priority
            && !unit.urgent
        {
            held.add(&reserved.usage);
        }
        let lower = queue.pods.values().rev().map(|(pod, _)| pod);
        let mut lower = lower.take_while(|pod| pod.priority < unit.priority);
        while let Some(resource) = queue.over_cap(&held, &unit.usage) {
            let victim = lower.find(|pod| {
                Self::outranks(batch, unit, pod) && Usage::of([*pod]).get(resource) > 0
            })?;
            let before = self.removed.len();
            self.remove_with_gangs(std::slice::from_ref(victim));
            held.subtract(&Usage::of(&self.removed[before..]));
        }
        Some(())
    }

    /// Places the first remaining pod by Kubernetes' preemption.
    fn preempt_by_priority(&mut self, pod: &Arc<PodInfo>) -> Option<()> {
        let (batch, unit) = (self.batch, self.unit);
        self.outranks_any().then_some(())?;
        self.steps += self.what_if.cluster().node_count();
        let may_evict = |victim: &PodInfo| Self::outranks(batch, unit, victim);
        let found = self.what_if.preempt(pod, &may_evict).ok()?;
        self.remove_with_gangs(&found.victims);
        self.what_if.place_on(pod, found.node).then_some(())?;
        self.placed.push((self.rest.remove(0), found.node));
        self.fill();
        Some(())
    }
}
