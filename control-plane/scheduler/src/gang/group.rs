//! The members of each PodGroup: how many must still be placed together, and which fall together.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use pintle_client::object_key;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::scheduling::{SCHEDULED, queue_name};
use pintle_util::sort::CollectTree as _;
use tokio::time::Instant;

use super::progress::Progress;
use super::report::Verdict;
use super::{Batch, Key, Name, Order, RELEASE_AFTER, Timer};
use crate::cluster::Cluster;
use crate::framework::Framework;
use crate::pod::PodInfo;
use crate::queues::finishes;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct GroupSpec {
    uid: Option<String>,
    /// 0 with the `basic` policy.
    pub(super) min_count: usize,
    pub(super) queue: Option<Name>,
    /// `disruptionMode: all`.
    indivisible: bool,
    /// The priority that its pods must have.
    priority: Option<i32>,
}

#[derive(Debug, Default)]
pub(super) struct Group {
    /// `None` while only pods name the group.
    pub(super) object: Option<Arc<PodGroup>>,
    pub(super) spec: Option<GroupSpec>,
    pub(super) pending: BTreeMap<Order, Arc<PodInfo>>,
    /// The members on nodes that are not terminating.
    pub(super) active: BTreeMap<Order, Arc<PodInfo>>,
    leaving: BTreeMap<Order, Arc<PodInfo>>,
    /// The active members whose binding is in flight.
    assumed: BTreeSet<Order>,
    /// How many pending members must be placed together.
    pub(super) need: usize,
    pub(super) progress: Progress,
    /// Whether it has a condition but no progress, as older releases leave it. Cleared by the first evaluation.
    inherited: bool,
    /// Whether pending members are scheduled one by one.
    pub(super) open: bool,
    pub(super) preempted: bool,
    incomplete: Option<Countdown>,
    released: Option<Instant>,
    pub(super) verdict: Option<Verdict>,
    pub(super) written: Option<Instant>,
}

/// [`RELEASE_AFTER`] passes in this many ticks, so a pause of the scheduler uses up only one of them.
const TICKS: u32 = 4;

/// The time that an incomplete gang has left.
#[derive(Debug)]
struct Countdown {
    ticks: u32,
    next_tick: Instant,
    /// The most members that it has had meanwhile, up to `minCount`.
    members: usize,
}

impl Countdown {
    /// Starts again if the gang has gained a member. Returns the time of the next tick, if that has changed.
    fn update(&mut self, members: usize, now: Instant) -> Option<Instant> {
        if members > self.members {
            (self.ticks, self.members) = (TICKS, members);
        } else if self.ticks > 0 && self.next_tick <= now {
            self.ticks -= 1;
        } else {
            return None;
        }
        self.next_tick = now + RELEASE_AFTER / TICKS;
        (self.ticks > 0).then_some(self.next_tick)
    }
}

impl Group {
    pub(super) fn add_pending(&mut self, pod: &Arc<PodInfo>, order: Order) {
        self.pending.insert(order, Arc::clone(pod));
        self.progress.join(&pod.pod);
    }

    pub(super) fn add_placed(&mut self, pod: &Arc<PodInfo>, order: Order, leaving: bool) {
        if leaving {
            self.leaving.insert(order, Arc::clone(pod));
            return;
        }
        self.active.insert(order, Arc::clone(pod));
        self.progress.join(&pod.pod);
        if pod.node_name().is_none() {
            self.assumed.insert(order);
        }
    }

    pub(super) fn remove(&mut self, order: Order) {
        let member = self.pending.remove(&order);
        if let Some(pod) = member.or_else(|| self.active.remove(&order)) {
            self.progress.leave(&pod.pod);
        }
        self.leaving.remove(&order);
        self.assumed.remove(&order);
    }

    /// Whether it has been incomplete for too long.
    pub(super) fn is_expired(&self) -> bool {
        self.incomplete.as_ref().is_some_and(|it| it.ticks == 0)
    }

    /// Whether it lacks members only because `minCount` was raised. Those that run then stay.
    fn is_growing(&self) -> bool {
        let members = self.active.len() + self.progress.succeeded();
        let is_intact = self.progress.size.is_some_and(|size| size <= members);
        self.progress.started && is_intact && self.need > 0
    }

    /// Set if a pending member has another priority than the group, which then schedules none.
    fn priority_conflict(&self) -> Option<Verdict> {
        let expected = self.spec.as_ref()?.priority?;
        // They are sorted by priority.
        let mut orders = self.pending.keys();
        let extremes = orders.next().into_iter().chain(orders.next_back());
        let found = extremes
            .map(|order| order.priority.0)
            .find(|priority| *priority != expected)?;
        let message = format!(
            "all pods in a single pod group should have the same priority as the pod group's \
             priority, got {found} and {expected}"
        );
        Some(Verdict::new("SchedulerError", message))
    }

    fn members(&self) -> impl Iterator<Item = &Arc<PodInfo>> {
        let placed = self.active.values().chain(self.leaving.values());
        placed.chain(self.pending.values())
    }
}

impl Batch {
    pub(super) fn set_group(&mut self, fw: &mut Framework, object: &Arc<PodGroup>, exists: bool) {
        let key: Name = object_key(&object.metadata).into();
        let gang = object.spec.scheduling_policy.gang.as_ref();
        let mode = object.spec.disruption_mode.as_ref();
        let spec = exists.then(|| GroupSpec {
            uid: object.metadata.uid.clone(),
            min_count: gang.map_or(0, |gang| gang.min_count.try_into().unwrap_or(0)),
            queue: queue_name(&object.metadata).map(Name::from),
            indivisible: mode.is_some_and(|mode| mode.all.is_some()),
            priority: object.spec.priority,
        });
        let group = self.groups.entry(key.clone()).or_default();
        if group.object.is_none() {
            let condition = object.condition(SCHEDULED);
            group.inherited = group.progress.load(object).is_none() && condition.is_some();
            group.progress.started |= condition.is_some_and(|it| it.status == "True");
        }
        group.object = exists.then(|| Arc::clone(object));
        if group.spec != spec {
            group.spec = spec;
            let members = group.members().cloned().collect();
            self.retrack(fw, members);
            self.dirty.insert(key.clone());
        }
        self.report_group(&key, fw.now);
    }

    fn update_progress(&mut self, key: &Name, now: Instant) {
        let Some(group) = self.groups.get_mut(key) else {
            return;
        };
        group.progress.settle();
        let min_count = group.spec.as_ref().map_or(0, |spec| spec.min_count);
        if group.progress.is_due(min_count) {
            let mut succeeded = self.api.succeeded(key);
            // The informer is ahead of the events: such a pod still counts as active.
            succeeded.retain(|pod| !self.pods.contains_key(pod.uid()));
            group.progress.count(&succeeded, &self.api.jobs(key));
            if std::mem::take(&mut group.inherited) && group.members().any(|pod| finishes(pod)) {
                // If its last leader called it complete, the members that it lacks may have succeeded.
                let missing = min_count.saturating_sub(group.active.len() + group.leaving.len());
                let missing = if group.progress.started { missing } else { 0 };
                group.progress.presume(missing.max(succeeded.len()));
            }
        }
        group.progress.trim();
        self.report_group(key, now);
    }

    /// Decides what a group needs after it or its members have changed.
    pub(super) fn evaluate(&mut self, fw: &mut Framework, key: &Name) {
        self.update_progress(key, fw.now);
        let Some(group) = self.groups.get_mut(key) else {
            return;
        };
        let (active, pending) = (group.active.len(), group.pending.len());
        if group.spec.is_none() && group.members().next().is_none() {
            self.groups.remove(key);
            return;
        }
        let min_count = group.spec.as_ref().map(|spec| spec.min_count);
        let missing = min_count.unwrap_or(0).saturating_sub(active);
        // A running gang that waits for nothing may lose members: it blocks no other gang.
        let at_rest = pending == 0 && (group.progress.started || active == 0);
        group.need = missing.saturating_sub(group.progress.succeeded());
        let is_complete = min_count.is_some() && group.need == 0;
        let conflict = group.priority_conflict();
        let open = is_complete && conflict.is_none();
        let bound = active.saturating_sub(group.assumed.len());
        let is_running =
            is_complete && bound > 0 && (group.assumed.is_empty() || Some(bound) >= min_count);
        if is_running {
            (group.progress.started, group.preempted) = (true, false);
            group.progress.size = min_count;
        } else if active == 0 && pending > 0 && !is_complete {
            group.progress.started = false;
        }
        let is_growing = group.is_growing();
        if is_running || is_growing || at_rest || active == 0 || min_count.is_none() {
            group.incomplete = None;
        } else if !is_complete {
            group.incomplete.get_or_insert(Countdown {
                ticks: TICKS,
                next_tick: fw.now,
                members: 0,
            });
        }
        let members = (active + pending).min(min_count.unwrap_or(0));
        let countdown = group.incomplete.as_mut();
        if let Some(tick) = countdown.and_then(|it| it.update(members, fw.now)) {
            self.timers.insert((tick, Timer::Group(key.clone())));
        }
        let (need, preempted, succeeded) =
            (group.need, group.preempted, group.progress.succeeded());
        let was_waiting = group.verdict.as_ref().is_some_and(|it| !it.is_scheduled());
        let (incomplete, expired) = (group.incomplete.is_some(), group.is_expired());
        if std::mem::replace(&mut group.open, open) != open {
            let members = group.pending.values().cloned().collect();
            self.retrack(fw, members);
        }

        let line = Key::Gang(key.clone());
        if (is_running && open) || (is_growing && active > 0 && pending == 0) {
            self.set_verdict(key, Verdict::scheduled(), fw.now);
        } else if active + pending == 0 && (preempted || was_waiting) {
            let verdict = if preempted {
                Verdict::new("Preempted", "the scheduler has preempted its pods")
            } else if succeeded == 0 {
                Verdict::new("WaitingForPods", "it has no pending pods")
            } else {
                Verdict::scheduled()
            };
            self.set_verdict(key, verdict, fw.now);
        }
        if open || (pending == 0 && !incomplete) {
            return;
        }
        if expired && !self.lines.is_preempting(&line) {
            self.release(fw, key);
        } else if min_count.is_some() && pending >= need && conflict.is_none() {
            self.lines.activate(&line, active > 0 && !is_growing);
        } else {
            let verdict = match (conflict, min_count) {
                (Some(conflict), _) => conflict,
                (None, None) => Verdict::new("PodGroupNotFound", "it does not exist"),
                (None, Some(min_count)) => {
                    let ready = min_count - need + pending;
                    let message =
                        format!("only {ready} of {min_count} pods exist without scheduling gates");
                    Verdict::new("WaitingForPods", message)
                }
            };
            self.drop_claim(fw, &line);
            self.lines.suspend(&line);
            self.set_wait(&line, verdict, fw.now);
        }
    }

    /// Deletes the placed members of an incomplete gang, so that it holds nothing.
    pub(super) fn release(&mut self, fw: &mut Framework, key: &Name) {
        // A deletion that is refused must not be repeated at once.
        let may_release = |at: Instant| at + RELEASE_AFTER <= fw.now;
        let group = self.groups.get_mut(key);
        let Some(group) = group.filter(|it| it.released.is_none_or(may_release)) else {
            return;
        };
        group.released = Some(fw.now);
        let members: Vec<_> = group.active.values().cloned().collect();
        let why = format!("PodGroup {key} has fewer than minCount pods on nodes");
        for pod in &members {
            fw.evict(
                pod,
                &format!("releasing: {why}"),
                format!("Released: {why}"),
            );
        }
        self.retrack(fw, members);
    }

    /// The group of a pod, if it is this policy's.
    pub(super) fn group_key(&self, pod: &PodInfo) -> Option<&Name> {
        self.pods.get(pod.uid())?.group.as_ref()
    }

    /// The members that must go with `victims`, because their group cannot run without them.
    pub(super) fn collateral(
        &self,
        cluster: &Cluster,
        victims: &[Arc<PodInfo>],
    ) -> Vec<Arc<PodInfo>> {
        let evicted = victims.iter().filter(|pod| !cluster.is_leaving(pod.uid()));
        let keys: BTreeSet<_> = evicted.filter_map(|pod| self.group_key(pod)).collect_tree();
        let mut all = Vec::new();
        for group in keys.into_iter().filter_map(|key| self.groups.get(key)) {
            let Some(spec) = &group.spec else { continue };
            let gone: HashSet<_> = victims.iter().map(|pod| pod.uid()).collect();
            let rest = group.active.values().filter(|pod| {
                let uid = pod.uid();
                !gone.contains(uid) && cluster.pod(uid).is_some() && !cluster.is_leaving(uid)
            });
            if spec.indivisible || rest.clone().take(spec.min_count).count() < spec.min_count {
                all.extend(rest.cloned());
            }
        }
        all
    }
}
