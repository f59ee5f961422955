//! The two steps of the scheduler: applying one input, and scheduling one pod or group. Replaying
//! the same steps with the same times and seed gives the same actions.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_client::PodView;
use pintle_kube_types::access::prelude::*;
use pintle_reason as reason;
use tokio::time::Instant;

use super::{Action, Change, Framework, Policy};
use crate::core::{self, Failure, Prepared};
use crate::pod::{Labels, PodInfo};
use crate::preemption::{self, Candidate};
use crate::queue::{Class, Likeness};

/// An informer event or the result of a write.
#[derive(Debug, Clone)]
pub(crate) enum Input {
    Scoring(crate::Scoring),
    Node(Arc<Node>),
    NodeDeleted(String),
    Pod(Arc<PodView>),
    PodDeleted(Arc<PodView>),
    /// `labels` is `None` once it is deleted.
    Namespace {
        name: String,
        labels: Option<Labels>,
    },
    /// A ReplicaSet, StatefulSet or ReplicationController; `selector` is `None` once it is deleted.
    Controller {
        uid: String,
        selector: Option<LabelSelector>,
    },
    Service {
        old: Option<Arc<Service>>,
        new: Option<Arc<Service>>,
    },
    Budget {
        budget: Arc<PodDisruptionBudget>,
        exists: bool,
    },
    /// A plugin may now accept pods that it rejected.
    Plugin,
    /// `pod` is its latest version.
    BindFailed {
        pod: Arc<PodView>,
        error: String,
    },
    EvictionFailed {
        uid: String,
    },
}

type MaybePolicy<'a> = Option<&'a mut (dyn Policy + 'static)>;

impl Framework {
    pub(crate) fn apply(&mut self, input: Input, mut policy: MaybePolicy<'_>) {
        let cluster = &mut self.cluster;
        match input {
            Input::Scoring(scoring) => cluster.set_scoring(scoring),
            Input::Node(node) => {
                let name = node.name().to_owned();
                let changed = cluster.set_node(&name, Some(node));
                self.changes.extend(changed.then_some(Change::Node));
            }
            Input::NodeDeleted(name) => {
                let changed = cluster.set_node(&name, None);
                self.changes.extend(changed.then_some(Change::Node));
            }
            Input::Pod(pod) => self.set_pod(pod, policy.as_deref_mut()),
            Input::PodDeleted(pod) => self.forget(pod.uid()),
            Input::Namespace { name, labels } => {
                let changed = cluster.set_namespace(&name, labels);
                self.changes.extend(changed.then_some(Change::Namespace));
            }
            Input::Controller { uid, selector } => cluster.workloads.set_controller(uid, selector),
            Input::Service { old, new } => cluster.workloads.replace_service(old.as_deref(), new),
            Input::Budget { budget, exists } => cluster.budgets.set(&budget, exists),
            Input::Plugin => {
                let changed = cluster.refresh_claimed();
                self.changes.extend(changed.then_some(Change::Node));
                self.changes.push(Change::Plugin);
            }
            Input::BindFailed { pod, error } => self.bind_failed(pod, error, policy.as_deref_mut()),
            Input::EvictionFailed { uid } => self.eviction_failed(&uid),
        }
        self.deliver(policy);
    }

    /// Hands the changes so far to the queue and the policy.
    pub(crate) fn deliver(&mut self, mut policy: MaybePolicy<'_>) {
        while !self.changes.is_empty() {
            for change in std::mem::take(&mut self.changes) {
                self.wake(&change);
                if let Some(policy) = &mut policy {
                    policy.changed(self, &change);
                }
            }
        }
    }

    fn is_pending(&self, pod: &PodView) -> bool {
        pod.spec.as_ref().is_some_and(|spec| {
            let name = spec.scheduler_name.as_deref();
            name.unwrap_or(crate::DEFAULT_NAME) == self.name
                && spec.scheduling_gates.as_ref().is_none_or(Vec::is_empty)
                && !pod.is_deleting()
                && !crate::pod::awaits_claims(pod)
        })
    }

    fn set_pod(&mut self, pod: Arc<PodView>, policy: MaybePolicy<'_>) {
        let uid = pod.uid();
        let status = pod.status.as_ref();
        if pod.has_ended() {
            return self.forget(uid);
        }
        if crate::pod::node_name(&pod).is_some() {
            let pod = self.parser.parse(pod);
            return self.set_bound(pod);
        }
        let placed = self.cluster.pod(uid);
        if placed.is_some_and(|(it, _)| it.node_name().is_some()) {
            return;
        }
        if !self.is_pending(&pod) {
            return self.forget(uid);
        }
        if placed.is_some() {
            // Its binding is in flight.
            return;
        }
        // The status is read once: it holds the nomination made by the previous leader.
        let nominated = if self.queue.contains(uid) {
            self.cluster.nomination(uid)
        } else {
            let name = status.and_then(|it| it.nominated_node_name.as_deref());
            name.and_then(|name| self.cluster.node_id(name))
        };
        let pod = self.parser.parse(pod);
        if let Some(node) = nominated {
            self.cluster.nominate(Arc::clone(&pod), node);
        }
        if !self.queue.is_retrying(pod.uid()) && policy.is_some_and(|it| it.hold(self, &pod)) {
            self.queue.take(pod);
        } else {
            self.queue.upsert(pod);
        }
    }

    fn set_bound(&mut self, new: Arc<PodInfo>) {
        let name = new.node_name().unwrap_or_default();
        let known = (self.cluster.pod(new.uid()))
            .filter(|(_, node)| self.cluster.node(*node).name == name)
            .map(|(old, node)| (Arc::clone(old), node));
        let (change, node) = if let Some((old, node)) = known {
            self.queue.remove(new.uid());
            let new = Arc::clone(&new);
            (Change::PodUpdated { old, new, node }, node)
        } else {
            self.forget(new.uid());
            let (pod, node) = (Arc::clone(&new), self.cluster.intern_node(name));
            (Change::PodPlaced { pod, node }, node)
        };
        self.cluster.add_pod(new, node);
        self.changes.push(change);
    }

    /// Takes a pod off its node.
    fn unplace(&mut self, uid: &str) {
        if let Some((pod, _)) = self.cluster.pod(uid)
            && pod.node_name().is_none()
        {
            let pod = Arc::clone(pod);
            self.cluster.unreserve(&pod);
            let uid = uid.to_owned();
            self.actions.push(Action::Abort { uid });
        }
        if let Some((pod, node)) = self.cluster.remove_pod(uid) {
            self.cluster.end_eviction(uid);
            self.cluster.release_node(node);
            self.changes.push(Change::PodRemoved { pod, node });
        }
    }

    fn forget(&mut self, uid: &str) {
        self.unplace(uid);
        if let Some(node) = self.cluster.clear_nomination(uid) {
            self.changes.push(Change::NominationCleared { node });
        }
        if self.queue.remove(uid) {
            let uid = uid.to_owned();
            self.changes.push(Change::PodWithdrawn { uid });
        }
    }

    fn bind_failed(&mut self, pod: Arc<PodView>, error: String, policy: MaybePolicy<'_>) {
        // The pod may have been bound or deleted all the same.
        let uid = pod.uid();
        let is_assumed = |it: &Self| {
            let placed = it.cluster.pod(uid);
            placed.is_some_and(|(pod, _)| pod.node_name().is_none())
        };
        if is_assumed(self) {
            self.set_pod(Arc::clone(&pod), policy);
        }
        if is_assumed(self) {
            self.unplace(uid);
            let pod = self.parser.parse(pod);
            self.report(&pod, "SchedulerError", error);
            self.queue.retry(pod, self.now);
        }
    }

    fn eviction_failed(&mut self, uid: &str) {
        self.cluster.end_eviction(uid);
        let Some((victim, node)) = self.cluster.pod(uid) else {
            return;
        };
        let (old, new) = (Arc::clone(victim), Arc::clone(victim));
        self.changes.push(Change::PodUpdated { old, new, node });
        let nominated = self.cluster.nominated().get(&node).cloned();
        for pod in nominated.unwrap_or_default() {
            self.queue.retry(pod, self.now);
        }
    }

    /// When [`Self::step`] has work without a further input.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.queue.next_deadline()
    }

    /// Schedules one pod, or lets the policy do one unit of work. Returns whether there was any.
    pub(crate) fn step(&mut self, mut policy: MaybePolicy<'_>) -> bool {
        self.deliver(policy.as_deref_mut());
        let theirs = policy.as_mut().and_then(|it| it.next_priority(self));
        let ours = self.queue.next_priority(self.now);
        self.policy_went_last =
            (theirs, !self.policy_went_last) > (ours, false) && theirs.is_some();
        if let Some(policy) = policy.as_mut().filter(|_| self.policy_went_last) {
            policy.schedule(self);
        } else if let Some(pod) = self.queue.peek() {
            let _suspect = self.quarantine.suspect(pod.uid());
            if !self.quarantine.is_placed(pod.uid()) {
                self.queue.take(Arc::clone(&pod));
                let message =
                    "the scheduler panicked on this pod and skips it; see the leader's log";
                self.report(&pod, "SchedulerError", message.to_owned());
            } else if policy.as_mut().is_some_and(|it| it.hold(self, &pod)) {
                self.queue.take(Arc::clone(&pod));
            } else {
                self.schedule(&pod, policy.as_deref());
            }
        } else {
            return false;
        }
        self.deliver(policy);
        true
    }

    fn schedule(&mut self, pod: &Arc<PodInfo>, policy: Option<&dyn Policy>) {
        let prepared = match core::prepare(&mut self.cluster, pod) {
            Ok(prepared) => prepared,
            Err(mut failure) => {
                let preemption = preemption::not_helpful(&self.cluster);
                self.add_preemption(&mut failure, &preemption);
                self.nominate(pod, None);
                return self.fail(Class::new(pod, Likeness::Unique), pod, failure);
            }
        };
        if prepared.states.is_empty()
            && self.cluster.nomination(pod.uid()).is_none()
            && let Some(message) = self.queue.join_class(pod, self.now)
        {
            return self.reject(pod, message);
        }
        let tie = self.random();
        let mut failure = match core::select(&mut self.cluster, &prepared, tie) {
            Ok(node) => {
                let mut trial = self.what_if();
                let Err(failure) = trial.reserve(pod, node, prepared.states) else {
                    return trial.commit();
                };
                drop(trial);
                return self.fail(Class::new(pod, Likeness::Unique), pod, failure);
            }
            Err(failure) => failure,
        };
        // Without its earlier allocation it may fit on another node, and need no victims.
        if self.cluster.release(pod) {
            failure.causes.plugin = true;
        } else {
            self.preempt(&prepared, &mut failure, policy);
        }
        let likeness = if failure.causes.plugin || self.cluster.nomination(pod.uid()).is_some() {
            Likeness::Unique
        } else if failure.causes.topology {
            Likeness::Topology
        } else {
            Likeness::Template
        };
        self.fail(Class::new(pod, likeness), pod, failure);
    }

    fn fail(&mut self, class: Class, pod: &Arc<PodInfo>, failure: Failure) {
        self.queue.reject(class, &failure, self.now);
        self.reject(pod, failure.message);
    }

    fn add_preemption(&self, failure: &mut Failure, outcome: &str) {
        if self.cluster.node_count() > 0 {
            failure.message = reason::PREEMPTION.with([&failure.message, &outcome]);
        }
    }

    /// PostFilter: evicts pods of lower priority and nominates their node, if that makes room.
    fn preempt(&mut self, prepared: &Prepared, failure: &mut Failure, policy: Option<&dyn Policy>) {
        let pod = &prepared.pod;
        if let Some(reason) = preemption::ineligible(&mut self.cluster, prepared) {
            return self.add_preemption(failure, reason);
        }
        let is_lower = |other: &PodInfo| other.priority < pod.priority;
        let any_lower = (self.cluster.lowest_priority()).is_some_and(|it| it < pod.priority);
        let is_victim = |other: &PodInfo| {
            policy.map_or(other.priority, |it| it.victim_priority(other)) < pod.priority
        };
        let may_evict = any_lower.then_some(&is_victim as &dyn Fn(&PodInfo) -> bool);
        let offset = self.random();
        let found = preemption::find(&mut self.cluster, prepared, may_evict, offset);
        let Candidate {
            node, mut victims, ..
        } = match found {
            Ok(candidate) => candidate,
            Err(none) => {
                failure.causes.topology |= none.causes.topology;
                failure.causes.plugin |= none.causes.plugin;
                self.nominate(pod, None);
                return self.add_preemption(failure, &none.message);
            }
        };
        if let Some(policy) = policy {
            policy.extend_victims(self, &mut victims);
        }
        let name = self.cluster.node(node).name.clone();
        for victim in &victims {
            let event = format!("Preempted by pod {} on node {name}", pod.uid());
            let condition = "preempting to accommodate a higher priority pod";
            self.evict(victim, condition, event);
        }
        // Less important pods that were nominated here may no longer fit, and must look again.
        let nominated = self.cluster.nominated().get(&node).cloned();
        for other in nominated.iter().flatten().filter(|it| is_lower(it)) {
            self.nominate(other, None);
            self.queue.activate(other.uid());
        }
        self.nominate(pod, Some(node));
        // Any victim's departure may be the one that it waits for.
        failure.causes.capacity = true;
        let outcome = format!(
            "found a potential placement for pod on node {name}, preempting {} victims",
            victims.len()
        );
        self.add_preemption(failure, &outcome);
    }
}
