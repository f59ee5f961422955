//! One attempt for a line: place all that must be placed together, or decide what to wait for.

use std::cmp::Reverse;
use std::sync::Arc;

use pintle_reason as reason;
use pintle_util::sort::Order as _;

use super::claim::{Claim, Purpose};
use super::plan::{Trial, is_shared};
use super::report::Verdict;
use super::{Batch, Key, Name, RESERVE_AFTER, State, Timer};
use crate::framework::Framework;
use crate::pod::PodInfo;
use crate::queues::budgets::SETTLE_TIME;
use crate::queues::{Queue, Usage};

/// One pod, or the pending members of a gang.
pub(super) struct Unit {
    pub(super) queue: Name,
    pub(super) group: Option<Name>,
    /// In the order in which they are tried.
    pub(super) pods: Vec<Arc<PodInfo>>,
    pub(super) need: usize,
    /// Of the first `need` pods.
    pub(super) usage: Usage,
    pub(super) priority: i32,
    /// Whether it completes a gang.
    pub(super) urgent: bool,
    overdue: bool,
}

impl Unit {
    pub(super) fn needed(&self) -> &[Arc<PodInfo>] {
        &self.pods[..self.need.min(self.pods.len())]
    }
}

/// Why a unit was not placed.
enum Obstacle {
    /// Nothing that other pods could remove.
    Fixed(Verdict),
    Cap(String),
    /// With whether the pods behind it in line would fail too.
    Room(String, bool),
}

impl Batch {
    pub(super) fn attempt(&mut self, fw: &mut Framework, key: &Key) {
        if self.sees_evictions(fw, key) {
            return;
        }
        self.lines.begin(key);
        let Some(unit) = self.unit(fw, key) else {
            return;
        };
        let capacity = self.capacity(fw);
        let held = self.take_claim(key);
        let lifted = if unit.urgent {
            self.reservations()
        } else {
            Vec::new()
        };
        for claim in &lifted {
            claim.lift(&mut fw.cluster);
        }
        let mut steps = unit.pods.len() + fw.cluster.node_count() / 10;
        let outcome = self.place(fw, &unit, held.is_some());
        let mut claim = None;
        if let Err(obstacle @ (Obstacle::Cap(_) | Obstacle::Room(..))) = &outcome {
            let is_capped = matches!(obstacle, Obstacle::Cap(_));
            if let Some(held) = &held {
                held.lift(&mut fw.cluster);
            }
            let mut trial = Trial::new(self, &unit, &capacity, fw.what_if());
            claim = self.choose_claim(&mut trial, &unit, held.as_ref(), is_capped);
            steps += trial.steps;
            drop(trial);
            if let Some(held) = &held {
                held.restore(&mut fw.cluster);
            }
        }
        for claim in &lifted {
            claim.restore(&mut fw.cluster);
        }
        let is_kept = held.as_ref().zip(claim.as_ref()).is_some_and(|(old, new)| {
            let same = |(old, new): (&Arc<PodInfo>, &Arc<PodInfo>)| old.uid() == new.uid();
            (old.purpose, &old.nodes) == (new.purpose, &new.nodes)
                && old.pods.iter().zip(&new.pods).all(same)
        });
        if let Some(held) = held.filter(|_| !is_kept) {
            self.end_claim(fw, &held);
        }
        match outcome {
            Ok(placed) => {
                self.retrack(fw, placed);
                if !matches!(key, Key::Gang(_)) {
                    self.lines.activate(key, false);
                }
            }
            Err(obstacle) => {
                let key = if claim.is_some() || matches!(obstacle, Obstacle::Room(_, false)) {
                    self.step_aside(fw, key, &unit)
                } else {
                    key.clone()
                };
                let verdict = verdict(&unit, obstacle, claim.as_ref());
                if let Some(claim) = claim {
                    self.act_on(fw, &key, &unit, claim, is_kept);
                }
                self.lines.park(&key, steps, fw.now);
                self.set_wait(&key, verdict, fw.now);
                self.after_failure(fw, &key, &unit);
            }
        }
    }

    /// The default queue's victims are leaving before any event says so. Returns whether the line's gang
    /// has lost members that way, and so must be evaluated again.
    fn sees_evictions(&mut self, fw: &mut Framework, key: &Key) -> bool {
        let Key::Gang(name) = key else { return false };
        let active = self.groups.get(name).map(|group| group.active.values());
        let leaving = active.into_iter().flatten();
        let leaving = leaving.filter(|pod| fw.cluster.is_leaving(pod.uid()));
        let leaving: Vec<_> = leaving.cloned().collect();
        let any = !leaving.is_empty();
        self.retrack(fw, leaving);
        any
    }

    fn unit(&self, fw: &Framework, key: &Key) -> Option<Unit> {
        let line = self.lines.get(key)?;
        let (mut pods, mut need) = (vec![Arc::clone(line.pods.values().next()?)], 1);
        if let Key::Gang(name) = key {
            (pods, need) = (
                line.pods.values().cloned().collect(),
                self.groups.get(name)?.need,
            );
            let size = |pod: &Arc<PodInfo>| {
                let requests = &pod.requests;
                let devices = requests.scalar.values().copied().max();
                (devices, requests.milli_cpu, requests.memory)
            };
            // Large pods are the harder to pack; where there is a choice, small ones are the likelier to fit.
            if pods.len() > need {
                pods.order_by_key(size);
            } else {
                pods.order_by_key(|pod| Reverse(size(pod)));
            }
            pods.order_by_cached_key(|pod| fw.cluster.nomination(pod.uid()).is_none());
        }
        let needed = pods.get(..need)?;
        Some(Unit {
            queue: line.queue.clone(),
            group: self.group_key(needed.first()?).cloned(),
            usage: Usage::of(needed),
            priority: needed.iter().map(|pod| pod.priority).min()?,
            urgent: line.urgent,
            overdue: matches!(key, Key::Gang(_)) && line.since + RESERVE_AFTER <= fw.now,
            pods,
            need,
        })
    }

    /// Binds the unit if its queue admits it and all of it fits.
    fn place(
        &self,
        fw: &mut Framework,
        unit: &Unit,
        has_claim: bool,
    ) -> Result<Vec<Arc<PodInfo>>, Obstacle> {
        let (name, none) = (&unit.queue, Queue::default());
        let queue = self.queues.get(name).unwrap_or(&none);
        let refuse = |reason, message: String| Err(Obstacle::Fixed(Verdict::new(reason, message)));
        let mut members = unit.pods.iter().filter_map(|pod| self.pods.get(pod.uid()));
        if let Some(other) = members.find(|member| member.queue != *name) {
            let message = format!("its pods name the queues {:?} and {name:?}", other.queue);
            return refuse("QueueConflict", message);
        }
        match &queue.spec {
            _ if name.is_empty() || unit.urgent => {}
            None => return refuse("QueueNotFound", reason::NO_QUEUE.with([name])),
            Some(spec) if spec.closed => {
                return refuse("QueueClosed", reason::QUEUE_CLOSED.with([name]));
            }
            Some(_) => {}
        }
        let mut held = queue.allocated.plus(&queue.promised);
        if let Some(reserved) = &queue.reservation
            && reserved.priority >= unit.priority
            && !unit.urgent
            && !has_claim
        {
            held.add(&reserved.usage);
        }
        let check_cap = |usage: &Usage| match queue.over_cap(&held, usage) {
            None => Ok(()),
            Some(resource) => Err(Obstacle::Cap(reason::QUEUE_FULL.with([name, &resource]))),
        };
        check_cap(&unit.usage)?;
        let capacity = Usage::default();
        let mut trial = Trial::new(self, unit, &capacity, fw.what_if());
        if let Some((placed, failure)) = trial.fit() {
            let message = match (placed, unit.need) {
                (_, 1) => failure.message.clone(),
                (placed, need) => reason::GANG_TOO_LARGE.with([&placed, &need, &failure.message]),
            };
            return Err(Obstacle::Room(message, is_shared(&failure)));
        }
        check_cap(&Usage::of(trial.placed.iter().map(|(pod, _)| pod)))?;
        Ok(trial.commit())
    }

    /// A claim that still holds is kept, so that the pods that it waits for only become fewer.
    fn choose_claim(
        &self,
        trial: &mut Trial<'_>,
        unit: &Unit,
        held: Option<&Claim>,
        is_capped: bool,
    ) -> Option<Claim> {
        let held = held.filter(|held| trial.is_valid(held));
        if let Some(held) = held.filter(|held| held.purpose == Purpose::Preemption) {
            return Some(held.clone());
        }
        if let Some(claim) = trial.preempt() {
            return Some(claim);
        }
        if let Some(held) = held.filter(|held| is_capped || !held.nodes.is_empty()) {
            return Some(held.clone());
        }
        let holder = self.queues.get(&unit.queue)?.reservation.as_ref();
        let is_free = holder.is_none_or(|holder| holder.priority < unit.priority);
        (unit.overdue && is_free && !unit.urgent).then(|| trial.reserve(is_capped))?
    }

    /// Moves the first pod of a template to a line of its own, so that the next is tried. Returns its line.
    fn step_aside(&mut self, fw: &Framework, key: &Key, unit: &Unit) -> Key {
        let first = &unit.pods[0];
        let (Key::Template(..), Some(tracked)) = (key, self.pods.get_mut(first.uid())) else {
            return key.clone();
        };
        let own = Key::Pod(first.uid().into());
        self.lines.remove(key, tracked.order);
        self.lines.activate(key, false);
        self.lines
            .insert(&own, &unit.queue, tracked.order, first, fw.now);
        tracked.state = State::Pending(own.clone());
        own
    }

    /// Evicts a claim's victims and records it.
    fn act_on(&mut self, fw: &mut Framework, key: &Key, unit: &Unit, claim: Claim, is_kept: bool) {
        let first = &unit.pods[0];
        // The Event is in the victim's namespace, so it identifies a preemptor of another by UID, as Kubernetes does.
        let preemptor = |victim: &PodInfo| match key {
            _ if victim.namespace() != first.namespace() => format!("pod {}", first.uid()),
            Key::Gang(name) => format!("PodGroup {name}"),
            _ => format!("pod {}/{}", first.namespace(), first.name()),
        };
        let stays = |uid: &str| fw.cluster.pod(uid).is_some() && !fw.cluster.is_leaving(uid);
        let evicts = claim.purpose == Purpose::Preemption;
        let evicted = claim
            .victims
            .iter()
            .filter(|pod| evicts && stays(pod.uid()));
        let evicted: Vec<_> = evicted.cloned().collect();
        for victim in &evicted {
            let queue = self.pods.get(victim.uid()).map_or("", |it| &it.queue);
            let preemptor = preemptor(victim);
            let (condition, event) =
                if queue.is_empty() || unit.queue.is_empty() || *queue == *unit.queue {
                    let condition = "preempting to accommodate a higher priority pod";
                    (condition, format!("Preempted by {preemptor}"))
                } else {
                    let event = format!("Reclaimed by {preemptor} of Queue {}", unit.queue);
                    ("reclaiming capacity that its queue has borrowed", event)
                };
            fw.evict(victim, condition, event);
            if self.budgets.spend(victim, fw.now) {
                self.arm(Timer::Budgets, fw.now + SETTLE_TIME);
            }
        }
        self.retrack(fw, evicted);
        self.set_claim(fw, key, claim);
        if let Some(line) = self.lines.get_mut(key).filter(|_| !is_kept) {
            // The report publishes the nominations.
            line.unreported.extend(line.pods.keys());
        }
    }

    fn after_failure(&mut self, fw: &mut Framework, key: &Key, unit: &Unit) {
        let (Key::Gang(name), Some(line)) = (key, self.lines.get(key)) else {
            return;
        };
        if !unit.overdue {
            let timer = (line.since + RESERVE_AFTER, Timer::Group(name.clone()));
            self.timers.insert(timer);
        }
        // A gang that never ran has no work to lose by giving its room back at once.
        let group = self.groups.get(name);
        let is_due = group.is_some_and(|group| !group.progress.started || group.is_expired());
        if unit.urgent && is_due && !self.lines.is_preempting(key) {
            self.release(fw, name);
        }
    }
}

fn verdict(unit: &Unit, obstacle: Obstacle, claim: Option<&Claim>) -> Verdict {
    let (reason, message) = match obstacle {
        Obstacle::Fixed(verdict) => return verdict,
        Obstacle::Cap(message) => ("QueueFull", message),
        Obstacle::Room(message, _) => ("Unschedulable", message),
    };
    match claim.map(|claim| (claim.purpose, claim.victims.len())) {
        None => Verdict::new(reason, message),
        Some((Purpose::Preemption, victims)) => {
            let message = format!("waiting for {victims} preempted pod(s) to terminate");
            Verdict::new("Preempting", message)
        }
        Some((Purpose::Reservation, _)) => {
            let need = unit.need;
            let message =
                format!("room for {need} pod(s) is reserved as other pods finish: {message}");
            Verdict::new("Reserving", message)
        }
    }
}
