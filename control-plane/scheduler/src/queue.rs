//! The default scheduling queue, by priority and age. Pure: time is an argument.
//!
//! Unschedulable pods wait in classes of pods that fail for the same reasons. A change is checked
//! once for each class, and wakes only its first pod, the probe. The next one follows only if the
//! probe does not return to the class. A new pod joins a waiting class without being tried.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use pintle_util::backoff::Backoff;
use tokio::time::Instant;

use crate::core::Failure;
use crate::plugins::Causes;
use crate::pod::{PodInfo, Template};

/// The first and the longest backoff of a pod that fits nowhere.
const UNSCHEDULABLE_BACKOFF: Backoff = Backoff::from_millis(20, 2000);
/// The same after a failed write.
const ERROR_BACKOFF: Backoff = Backoff::from_millis(1000, 10_000);
/// After this time a waiting pod is tried again even if nothing seems to have changed.
const LONGEST_WAIT: Duration = Duration::from_mins(5);
/// For this long a class's failure also stands for pods that have not been tried.
const EXPLANATION_TTL: Duration = Duration::from_mins(1);

/// How much of a pod its failure depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Likeness {
    /// Its template and priority.
    Template,
    /// Also its namespace, labels, terms and constraints.
    Topology,
    /// It has plugin state or a nomination.
    Unique,
}

/// A pod compared by what its failure depends on.
#[derive(Debug, Clone)]
pub(crate) struct Class {
    pod: Arc<PodInfo>,
    likeness: Likeness,
}

impl Class {
    pub(crate) fn new(pod: &Arc<PodInfo>, likeness: Likeness) -> Self {
        let pod = Arc::clone(pod);
        Self { pod, likeness }
    }
}

impl PartialEq for Class {
    fn eq(&self, other: &Self) -> bool {
        let (a, b) = (&self.pod, &other.pod);
        let template = || {
            (a.priority, a.may_preempt()) == (b.priority, b.may_preempt())
                && Template::of(a) == Template::of(b)
        };
        self.likeness == other.likeness
            && match self.likeness {
                Likeness::Template => template(),
                Likeness::Topology => {
                    (a.namespace(), a.labels()) == (b.namespace(), b.labels())
                        && (&a.terms, &a.constraints) == (&b.terms, &b.constraints)
                        && template()
                }
                Likeness::Unique => a.uid() == b.uid(),
            }
    }
}

impl Eq for Class {}

impl Hash for Class {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let pod = &self.pod;
        match self.likeness {
            Likeness::Template => (Template::of(pod), pod.priority).hash(state),
            Likeness::Topology => (Template::of(pod), &pod.label_hashes, &pod.terms).hash(state),
            Likeness::Unique => pod.uid().hash(state),
        }
    }
}

/// Priority, creation time and order of arrival.
type Rank = (Reverse<i32>, i64, u64);

type GroupKey = Arc<(Class, Causes)>;

/// The waiting pods of one class.
#[derive(Debug, Default)]
struct Group {
    pods: BTreeSet<Rank>,
    /// One of its pods is about to be tried.
    probing: bool,
    /// The message of the last attempt, and until when it may be reused.
    explanation: Option<(String, Instant)>,
}

#[derive(Debug, Clone)]
enum State {
    Active,
    Backoff(Instant),
    Waiting(GroupKey, Instant),
    /// Being scheduled or bound, or held by the policy.
    Taken,
}

#[derive(Debug)]
struct Entry {
    pod: Arc<PodInfo>,
    state: State,
    failures: u32,
    errors: u32,
    not_before: Option<Instant>,
    /// The group that it is the probe of.
    probes: Option<GroupKey>,
}

/// Every pending pod of this scheduler, until it is seen bound.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    ranks: HashMap<String, Rank>,
    entries: HashMap<Rank, Entry>,
    active: BTreeSet<Rank>,
    timers: BTreeSet<(Instant, Rank)>,
    /// Without and with a topology cause; only the latter can be helped by a placement.
    groups: [HashMap<GroupKey, Group>; 2],
    arrivals: u64,
}

impl Queue {
    fn groups(&mut self, key: &GroupKey) -> &mut HashMap<GroupKey, Group> {
        &mut self.groups[usize::from(key.1.topology)]
    }

    fn entry(&mut self, uid: &str) -> Option<(Rank, &mut Entry)> {
        let rank = *self.ranks.get(uid)?;
        Some((rank, self.entries.get_mut(&rank)?))
    }

    fn set_state(&mut self, rank: Rank, state: State) {
        let Some(entry) = self.entries.get_mut(&rank) else {
            return;
        };
        match std::mem::replace(&mut entry.state, state.clone()) {
            State::Active => _ = self.active.remove(&rank),
            State::Backoff(until) => _ = self.timers.remove(&(until, rank)),
            State::Waiting(key, until) => {
                self.timers.remove(&(until, rank));
                let groups = self.groups(&key);
                if let Some(group) = groups.get_mut(&key) {
                    group.pods.remove(&rank);
                    if group.pods.is_empty() {
                        groups.remove(&key);
                    }
                }
            }
            State::Taken => {}
        }
        match state {
            State::Active => _ = self.active.insert(rank),
            State::Backoff(until) => _ = self.timers.insert((until, rank)),
            State::Waiting(key, until) => {
                self.timers.insert((until, rank));
                self.groups(&key).entry(key).or_default().pods.insert(rank);
            }
            State::Taken => {}
        }
    }

    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.ranks.contains_key(uid)
    }

    /// Records a new pod or a new version of one, without queueing it. Returns its rank, and
    /// whether the change could make it fit.
    fn record(&mut self, pod: Arc<PodInfo>) -> (Rank, bool) {
        if let Some((rank, entry)) = self.entry(pod.uid()) {
            let changed = entry.pod.spec() != pod.spec()
                || entry.pod.labels() != pod.labels()
                || entry.pod.resource_claims().ne(pod.resource_claims());
            entry.pod = pod;
            return (rank, changed);
        }
        let created = pod.pod.metadata.creation_timestamp.as_ref();
        let created = created.map_or(0, |time| time.0.as_second());
        let rank = (Reverse(pod.priority), created, self.arrivals);
        self.arrivals += 1;
        self.ranks.insert(pod.uid().to_owned(), rank);
        let entry = Entry {
            pod,
            state: State::Taken,
            failures: 0,
            errors: 0,
            not_before: None,
            probes: None,
        };
        self.entries.insert(rank, entry);
        (rank, true)
    }

    /// Queues a pod that is new, released or changed.
    pub(crate) fn upsert(&mut self, pod: Arc<PodInfo>) {
        let (rank, changed) = self.record(pod);
        match self.entries.get(&rank).map(|entry| &entry.state) {
            Some(State::Taken) => self.set_state(rank, State::Active),
            Some(State::Waiting(..)) if changed => self.set_state(rank, State::Active),
            _ => {}
        }
    }

    /// Tries a waiting or held pod again, now.
    pub(crate) fn activate(&mut self, uid: &str) {
        if let Some(rank) = self.ranks.get(uid) {
            self.set_state(*rank, State::Active);
        }
    }

    /// Whether the pod sits out the backoff of a failed write.
    pub(crate) fn is_retrying(&self, uid: &str) -> bool {
        let entry = self.ranks.get(uid).and_then(|rank| self.entries.get(rank));
        entry.is_some_and(|it| it.errors > 0 && matches!(it.state, State::Backoff(_)))
    }

    /// The pod is placed, or held by the policy.
    pub(crate) fn take(&mut self, pod: Arc<PodInfo>) {
        let (rank, _) = self.record(pod);
        self.set_state(rank, State::Taken);
        self.end_probe(rank, None);
    }

    /// Returns whether the pod was known.
    pub(crate) fn remove(&mut self, uid: &str) -> bool {
        let Some(rank) = self.ranks.remove(uid) else {
            return false;
        };
        self.set_state(rank, State::Taken);
        self.end_probe(rank, None);
        self.entries.remove(&rank);
        // Frees the memory of a burst.
        let enough = 4 * self.entries.len() + 1024;
        self.entries.shrink_to(enough);
        self.ranks.shrink_to(enough);
        true
    }

    /// Wakes the next pod of the probe's group, unless the probe has returned there.
    fn end_probe(&mut self, rank: Rank, returned_to: Option<&GroupKey>) {
        let Some(key) = self.entries.get_mut(&rank).and_then(|it| it.probes.take()) else {
            return;
        };
        if let Some(group) = self.groups(&key).get_mut(&key) {
            group.probing = false;
            if returned_to != Some(&key) {
                self.probe(&key);
            }
        }
    }

    fn probe(&mut self, key: &GroupKey) {
        let Some(group) = self.groups(key).get_mut(key) else {
            return;
        };
        group.probing = true;
        let first = group.pods.first().copied();
        if let Some((rank, entry)) = first.and_then(|it| Some((it, self.entries.get_mut(&it)?))) {
            entry.probes = Some(Arc::clone(key));
            let state = entry.not_before.map_or(State::Active, State::Backoff);
            self.set_state(rank, state);
        }
    }

    /// Wakes the classes that `helps` accepts, given their first pod.
    pub(crate) fn wake(&mut self, topology_only: bool, helps: impl Fn(&PodInfo, Causes) -> bool) {
        let groups = self.groups[usize::from(topology_only)..].iter().flatten();
        let helped: Vec<GroupKey> = groups
            .filter(|(key, group)| {
                let first = group.pods.first().and_then(|rank| self.entries.get(rank));
                !group.probing && first.is_some_and(|entry| helps(&entry.pod, key.1))
            })
            .map(|(key, _)| Arc::clone(key))
            .collect();
        for key in helped {
            self.probe(&key);
        }
    }

    /// The priority of the pod that is next.
    pub(crate) fn next_priority(&mut self, now: Instant) -> Option<i32> {
        while let Some((_, rank)) = self.timers.first().filter(|(due, _)| *due <= now) {
            self.set_state(*rank, State::Active);
        }
        self.active.first().map(|(Reverse(priority), ..)| *priority)
    }

    /// The next pod. It must then be [taken](Self::take), [rejected](Self::reject) or
    /// [retried](Self::retry).
    pub(crate) fn peek(&self) -> Option<Arc<PodInfo>> {
        Some(Arc::clone(&self.entries.get(self.active.first()?)?.pod))
    }

    /// The pod fits nowhere, and waits for a change.
    pub(crate) fn reject(&mut self, class: Class, failure: &Failure, now: Instant) {
        let pod = Arc::clone(&class.pod);
        let key = Arc::new((class, failure.causes));
        let shared = self.groups(&key).get_key_value(&key);
        let key = shared.map_or(key, |(key, _)| Arc::clone(key));
        self.park(&pod, &key, now);
        if let Some(group) = self.groups(&key).get_mut(&key) {
            group.explanation = Some((failure.message.clone(), now + EXPLANATION_TTL));
        }
    }

    /// Lets the pod wait without an attempt if pods like it failed lately, and no change has woken
    /// them since. Returns their message.
    pub(crate) fn join_class(&mut self, pod: &Arc<PodInfo>, now: Instant) -> Option<String> {
        let mut lookups = [
            (Likeness::Template, false, true),
            (Likeness::Template, false, false),
            (Likeness::Topology, true, true),
            (Likeness::Topology, true, false),
        ]
        .into_iter();
        let (key, message) = lookups.find_map(|(likeness, topology, capacity)| {
            let causes = Causes {
                capacity,
                topology,
                plugin: false,
            };
            let key = (Class::new(pod, likeness), causes);
            let (key, group) = self.groups[usize::from(topology)].get_key_value(&key)?;
            let (message, until) = group.explanation.as_ref()?;
            (!group.probing && now < *until).then(|| (Arc::clone(key), message.clone()))
        })?;
        self.park(pod, &key, now);
        Some(message)
    }

    fn park(&mut self, pod: &PodInfo, key: &GroupKey, now: Instant) {
        let Some((rank, entry)) = self.entry(pod.uid()) else {
            return;
        };
        entry.failures = entry.failures.saturating_add(1);
        entry.not_before =
            Some(now + UNSCHEDULABLE_BACKOFF.delay(entry.failures.saturating_sub(1)));
        self.set_state(rank, State::Waiting(Arc::clone(key), now + LONGEST_WAIT));
        self.end_probe(rank, Some(key));
    }

    /// A write for the pod failed: it is tried again after a backoff.
    pub(crate) fn retry(&mut self, pod: Arc<PodInfo>, now: Instant) {
        let (rank, _) = self.record(pod);
        if let Some(entry) = self.entries.get_mut(&rank) {
            entry.errors = entry.errors.saturating_add(1);
            let until = now + ERROR_BACKOFF.delay(entry.errors.saturating_sub(1));
            self.set_state(rank, State::Backoff(until));
            self.end_probe(rank, None);
        }
    }

    /// When a pod becomes active without a further change.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| *due)
    }
}
