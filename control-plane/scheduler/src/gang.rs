//! The [`Policy`] for pods that name a PodGroup or a Queue. Pure but for [`api`].
//!
//! Watches: PodGroups, Queues, Jobs and PodDisruptionBudgets. Changes: binds and preempts pods; the status of
//! PodGroups and Queues.
//!
//! ```text
//!  pod ─▶ line (a gang, or equal pods) ─▶ queue with the lowest share ─▶ attempt ─▶ bind all
//!          ▲                                                               └▶ preempt, reserve or neither
//!          └────────────── parked until the cluster changes ◀─────────────────────────┘
//! ```
//!
//! A gang is placed in one trial, so it holds no node while it waits. The bindings are separate writes, though,
//! and members can be lost later. A gang with some but not enough members on nodes is *incomplete*. That follows
//! from its pods and its stored [`progress`], so a new leader sees it too: it is tried before any other pod, and its
//! members are released if it cannot be completed.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use pintle_kube_types::scheduling::{group_name, queue_name};
use tokio::time::Instant;

use self::api::{Api, Update};
use self::group::Group;
use self::lines::Lines;
use self::report::Unreported;
use crate::cluster::NodeId;
use crate::framework::{BoxFuture, Change, Framework, Policy};
use crate::pod::{PodInfo, Template};
use crate::queues::budgets::{Budgets, SETTLE_TIME};
use crate::queues::{Queue, Spec, Usage};

pub(crate) mod api;
mod attempt;
mod claim;
mod group;
mod lines;
mod plan;
mod progress;
mod report;
#[cfg(test)]
mod tests;

/// How long other pods may pass a gang before room is reserved for it.
const RESERVE_AFTER: Duration = Duration::from_mins(1);
/// How long a gang may stay incomplete without gaining a member.
const RELEASE_AFTER: Duration = Duration::from_mins(1);
/// Changes that free no room rarely help, so their retries are batched.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The name of a queue (empty for none), the key of a PodGroup, or the UID of a pod.
type Name = Arc<str>;

/// The order of pods in a queue: by priority, then by age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Order {
    priority: Reverse<i32>,
    created: i64,
    sequence: u64,
}

/// Identifies a line of pending pods.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// The members of a PodGroup that must be placed together.
    Gang(Name),
    /// Pods of one queue and template: if the first does not fit, none does.
    Template(Name, u64),
    /// A pod with a claim, or with a failure that others of its template need not share.
    Pod(Name),
}

#[derive(Debug, Clone)]
enum State {
    Pending(Key),
    Placed,
}

/// A pod that names a PodGroup or a Queue.
#[derive(Debug)]
struct Tracked {
    pod: Arc<PodInfo>,
    queue: Name,
    group: Option<Name>,
    order: Order,
    state: State,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Retry,
    Report,
    Budgets,
    Group(Name),
}

/// The policy; see the module documentation.
pub(crate) struct Batch {
    api: Box<dyn Api>,
    pods: HashMap<Name, Tracked>,
    groups: HashMap<Name, Group>,
    queues: HashMap<Name, Queue>,
    budgets: Budgets,
    lines: Lines,
    /// The groups to evaluate before the next attempt.
    dirty: BTreeSet<Name>,
    unreported: Unreported,
    /// `None` after a node has changed.
    capacity: Option<Usage>,
    timers: BTreeSet<(Instant, Timer)>,
    /// The timers that are not set again before they fire.
    armed: BTreeSet<Timer>,
    /// No pod in a queue has had a higher priority.
    top_priority: i32,
    sequence: u64,
}

impl Batch {
    pub(crate) fn new(api: Box<dyn Api>) -> Self {
        Self {
            api,
            pods: HashMap::new(),
            groups: HashMap::new(),
            queues: HashMap::new(),
            budgets: Budgets::default(),
            lines: Lines::default(),
            dirty: BTreeSet::new(),
            unreported: Unreported::default(),
            capacity: None,
            timers: BTreeSet::new(),
            armed: BTreeSet::new(),
            top_priority: i32::MIN,
            sequence: 0,
        }
    }

    fn arm(&mut self, timer: Timer, at: Instant) {
        if self.armed.insert(timer.clone()) {
            self.timers.insert((at, timer));
        }
    }

    fn retry_later(&mut self, now: Instant) {
        if self.lines.any_parked() {
            self.arm(Timer::Retry, now + RETRY_DELAY);
        }
    }

    fn capacity(&mut self, framework: &Framework) -> Usage {
        let total = || Usage::capacity(&framework.cluster);
        self.capacity.get_or_insert_with(total).clone()
    }

    /// Records a pod as pending or on a node. Returns whether it is one of this policy's.
    fn track(&mut self, fw: &mut Framework, pod: &Arc<PodInfo>, node: Option<NodeId>) -> bool {
        let before = self.untrack(fw, pod.uid());
        let (group, label) = (group_of(fw, pod), queue_name(&pod.pod.metadata));
        if group.is_none() && label.is_none() {
            return false;
        }
        let order = before.unwrap_or_else(|| {
            self.sequence += 1;
            let created = pod.pod.metadata.creation_timestamp.as_ref();
            Order {
                priority: Reverse(pod.priority),
                created: created.map_or(0, |time| time.0.as_second()),
                sequence: self.sequence,
            }
        });
        let entry = group.clone().map(|key| self.groups.entry(key).or_default());
        let inherited = entry
            .as_ref()
            .and_then(|it| it.spec.as_ref()?.queue.clone());
        let queue = inherited.unwrap_or_else(|| label.unwrap_or_default().into());
        if !queue.is_empty() {
            self.top_priority = self.top_priority.max(pod.priority);
            fw.cluster.queued.insert(pod.uid().to_owned());
        }
        let accounts = self.queues.entry(queue.clone()).or_default();
        let state = if let Some(node) = node {
            let leaving = fw.cluster.is_leaving(pod.uid());
            accounts.add(pod, order, node, leaving);
            if let Some(entry) = entry {
                entry.add_placed(pod, order, leaving);
                entry.preempted |= leaving && pod.pod.is_preempted();
            }
            State::Placed
        } else {
            accounts.pending += 1;
            let together = entry.is_some_and(|entry| {
                entry.add_pending(pod, order);
                !entry.open
            });
            let key = match &group {
                Some(group) if together => Key::Gang(group.clone()),
                _ => Key::Template(queue.clone(), shape(pod)),
            };
            self.lines.insert(&key, &queue, order, pod, fw.now);
            self.report_line(&key, fw.now);
            State::Pending(key)
        };
        self.report_queue(&queue, fw.now);
        self.dirty.extend(group.clone());
        let tracked = Tracked {
            pod: Arc::clone(pod),
            queue,
            group,
            order,
            state,
        };
        self.pods.insert(pod.uid().into(), tracked);
        true
    }

    fn untrack(&mut self, fw: &mut Framework, uid: &str) -> Option<Order> {
        let tracked = self.pods.remove(uid)?;
        fw.cluster.queued.remove(uid);
        if let Some(queue) = self.queues.get_mut(&tracked.queue) {
            match tracked.state {
                State::Pending(_) => queue.pending -= 1,
                State::Placed => queue.remove(&tracked.pod, tracked.order),
            }
        }
        if let State::Pending(key) = &tracked.state {
            if self.lines.is_claimed(key, uid) {
                self.drop_claim(fw, key);
            }
            self.lines.remove(key, tracked.order);
        }
        if let Some(key) = tracked.group {
            if let Some(group) = self.groups.get_mut(&key) {
                group.remove(tracked.order);
            }
            self.dirty.insert(key);
        }
        self.report_queue(&tracked.queue, fw.now);
        Some(tracked.order)
    }

    /// Accounts for pods again, after a change of their group or of whether they are leaving.
    fn retrack(&mut self, fw: &mut Framework, pods: Vec<Arc<PodInfo>>) {
        for pod in pods {
            let node = fw.cluster.pod(pod.uid()).map(|(_, node)| node);
            self.track(fw, &pod, node);
        }
    }

    fn update(&mut self, fw: &mut Framework, update: Update) {
        match update {
            Update::Group(group, exists) => self.set_group(fw, &group, exists),
            Update::Queue(queue, exists) => {
                let name: Name = queue.object.name().unwrap_or_default().into();
                let accounts = self.queues.entry(name.clone()).or_default();
                accounts.observed = queue.object.0.get("status").cloned().unwrap_or_default();
                let spec = exists.then(|| Spec::of(&queue.object));
                if accounts.spec != spec {
                    accounts.spec = spec;
                    self.lines.wake();
                }
                self.report_queue(&name, fw.now);
            }
            Update::Job(group) => drop(self.dirty.insert(group)),
            Update::Budget(budget, exists) => {
                self.budgets.set(&budget, exists, fw.now);
                self.retry_later(fw.now);
            }
        }
    }

    fn fire(&mut self, fw: &mut Framework, timer: Timer) {
        self.armed.remove(&timer);
        match timer {
            Timer::Retry => self.lines.wake(),
            Timer::Report => self.report(fw),
            Timer::Budgets => {
                if self.budgets.settle(fw.now) {
                    self.arm(Timer::Budgets, fw.now + SETTLE_TIME);
                }
                self.lines.wake();
            }
            Timer::Group(key) => drop(self.dirty.insert(key)),
        }
    }

    /// When [`Policy::refresh`] or [`Policy::schedule`] has work without a further event.
    fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.first().map(|(at, _)| *at);
        timer.into_iter().chain(self.lines.deadline()).min()
    }

    fn next(&mut self, fw: &Framework) -> Option<(i32, Key)> {
        self.lines.begin_round(fw.now);
        if !self.lines.any_ready() {
            return None;
        }
        let capacity = self.capacity(fw);
        self.lines.next(|name| {
            let queue = self.queues.get(name).filter(|_| !name.is_empty());
            queue.map_or(0.0, |queue| queue.share_of(&queue.committed(), &capacity))
        })
    }
}

/// The key of the pod's PodGroup. The gangs of other schedulers are left to them.
fn group_of(fw: &Framework, pod: &PodInfo) -> Option<Name> {
    let name = group_name(&pod.pod)?;
    let scheduler = pod.spec()?.scheduler_name.as_deref();
    (scheduler.unwrap_or(crate::DEFAULT_NAME) == fw.name)
        .then(|| format!("{}/{name}", pod.namespace()).into())
}

/// Equal for pods that fit on the same nodes, as far as that depends neither on topology nor on a plugin.
fn shape(pod: &Arc<PodInfo>) -> u64 {
    let likeness = (Template::of(pod), pod.priority, pod.may_preempt());
    foldhash::quality::FixedState::default().hash_one(likeness)
}

impl Policy for Batch {
    fn synced(&mut self) -> BoxFuture<'_, ()> {
        self.api.synced()
    }

    fn wait(&mut self) -> BoxFuture<'_, ()> {
        let deadline = self.deadline();
        let update = self.api.wait();
        match deadline {
            None => update,
            Some(at) => Box::pin(async move {
                tokio::time::timeout_at(at, update)
                    .await
                    .unwrap_or_default();
            }),
        }
    }

    fn refresh(&mut self, fw: &mut Framework) {
        while let Some(update) = self.api.next() {
            self.update(fw, update);
        }
        while self.timers.first().is_some_and(|(at, _)| *at <= fw.now) {
            if let Some((_, timer)) = self.timers.pop_first() {
                self.fire(fw, timer);
            }
        }
        self.lines.begin_round(fw.now);
    }

    fn hold(&mut self, fw: &mut Framework, pod: &Arc<PodInfo>) -> bool {
        if fw.cluster.pod(pod.uid()).is_some() {
            return true;
        }
        // A report changes the pod's status, which must not cause another attempt.
        if let Some(known) = self.pods.get_mut(pod.uid())
            && let State::Pending(key) = &known.state
            && known.pod.labels() == pod.labels()
            && known.pod.pod.spec == pod.pod.spec
            && known.pod.resource_claims().eq(pod.resource_claims())
            && known.pod.pod.metadata.owner_references == pod.pod.metadata.owner_references
        {
            // Otherwise it is a claim's copy, with a raised priority.
            if known.pod.priority == pod.priority {
                known.pod = Arc::clone(pod);
            }
            let pod = &known.pod;
            if let Some(line) = self.lines.get_mut(key) {
                line.pods.insert(known.order, Arc::clone(pod));
                if let (Some(claim), Some(node)) = (&line.claim, fw.cluster.nomination(pod.uid())) {
                    claim.nominate(&mut fw.cluster, pod, node);
                }
            }
            if let Some(group) = known.group.as_ref().and_then(|it| self.groups.get_mut(it)) {
                group.pending.insert(known.order, Arc::clone(pod));
            }
            return true;
        }
        let is_ours = self.track(fw, pod, None);
        if is_ours {
            // The nomination of an earlier leader belongs to no claim.
            fw.nominate(pod, None);
        }
        is_ours
    }

    fn changed(&mut self, fw: &mut Framework, change: &Change) {
        match change {
            Change::PodPlaced { pod, node } => {
                let known = self.pods.get(pod.uid());
                if !known.is_some_and(|it| matches!(it.state, State::Placed)) {
                    self.track(fw, pod, Some(*node));
                }
                self.retry_later(fw.now);
            }
            Change::PodUpdated { old, new, node } => {
                self.track(fw, new, Some(*node));
                if old.requests != new.requests {
                    self.lines.wake();
                } else if old.labels() != new.labels() || Arc::ptr_eq(old, new) {
                    // The same pod again means that its eviction failed.
                    self.retry_later(fw.now);
                }
            }
            Change::PodRemoved { pod, .. } => {
                self.untrack(fw, pod.uid());
                self.lines.wake();
            }
            Change::PodWithdrawn { uid } => {
                let known = self.pods.get(uid.as_str());
                if known.is_some_and(|it| matches!(it.state, State::Pending(_))) {
                    self.untrack(fw, uid);
                }
            }
            Change::Node => {
                self.capacity = None;
                for name in self.queues.keys().cloned().collect::<Vec<_>>() {
                    self.report_queue(&name, fw.now);
                }
                self.lines.wake();
            }
            Change::NominationCleared { .. } | Change::Namespace | Change::Plugin => {
                self.lines.wake();
            }
        }
    }

    fn next_priority(&mut self, fw: &Framework) -> Option<i32> {
        if self.dirty.is_empty() {
            self.next(fw).map(|(priority, _)| priority)
        } else {
            // One of the groups may be incomplete.
            Some(i32::MAX)
        }
    }

    fn schedule(&mut self, fw: &mut Framework) {
        if !self.dirty.is_empty() {
            while let Some(key) = self.dirty.pop_first() {
                self.evaluate(fw, &key);
            }
        } else if let Some((_, key)) = self.next(fw) {
            self.attempt(fw, &key);
        }
    }

    fn victim_priority(&self, pod: &PodInfo) -> i32 {
        let group = self.group_key(pod).and_then(|key| self.groups.get(key));
        let first = group.and_then(|group| group.active.values().next());
        first.map_or(pod.priority, |it| it.priority.max(pod.priority))
    }

    fn extend_victims(&self, fw: &Framework, victims: &mut Vec<Arc<PodInfo>>) {
        let rest = self.collateral(&fw.cluster, victims);
        victims.extend(rest);
    }
}
