//! Puts a journey together from objects and records. No I/O, and no clock.

use std::collections::{BTreeMap, BTreeSet};

use pintle_kube_types::access::prelude::*;
use pintle_util::sort::CollectTree as _;
use pintle_util::text::count;

use super::item::{Item, Kind};
use super::origin::{Origin, first_write, origin};
use super::phases::{phases, slowest, spread, uncertain_clocks, unknown_phases};
use super::pod::{
    CONTAINERS, Mark, NODE_AGENT, POD_STEPS, Progress, SCHEDULER, Services, exemption, node,
};
use super::record::{Records, ServiceRecord, Time, millis};
use super::rollout::{Rollout, rollouts};
use super::snapshot::Snapshot;
use super::{Journey, Next, ObjectRef, State, Step, StepName, StepState, later};

/// How many Services or owners a cause names.
const NAMED: usize = 2;

pub(super) fn assemble(snapshot: &Snapshot, records: &Records) -> Journey {
    let root = &snapshot.root;
    let rollouts = rollouts(snapshot);
    let origin = first_origin(&rollouts, records);
    let start = origin.as_ref().ok().map(|origin| origin.time);
    let services = Services::of(snapshot);
    let mut pods = Vec::new();
    for rollout in &rollouts {
        let completes = rollout.runs_to_completion;
        let progress = |pod| Progress::new(pod, completes, &services, records, start);
        let mut own: Vec<_> = rollout.pods.iter().copied().map(progress).collect();
        if let Some(start) = start {
            later::mark_pods(rollout, &mut own, start);
        }
        pods.extend(own);
    }
    let parts = Parts {
        root,
        rollouts: &rollouts,
        pods: &pods,
        services: &services,
        records,
        start: origin.as_ref().map(|it| it.time).map_err(String::clone),
    };

    let mut steps = vec![parts.stored(&origin), parts.replica_set()];
    let completes = rollouts.iter().any(|it| it.runs_to_completion);
    let pod_steps = POD_STEPS.into_iter();
    let pod_steps = pod_steps.filter(|name| *name != StepName::Completed || completes);
    steps.extend(pod_steps.map(|name| parts.pod_step(name)));

    let mut next = parts.next();
    let is_deleted = root.meta.deletion_timestamp.is_some();
    let failure = (rollouts.iter().find_map(|it| it.failure.clone()))
        .or_else(|| is_deleted.then(|| "the object is being deleted".to_owned()));
    let mut notes = parts.notes();
    let state = match (&mut next, failure) {
        (None, _) => State::Complete,
        (Some(_), None) => State::InProgress,
        (Some(next), Some(failure)) => {
            for step in steps.iter_mut().filter(|step| step.name == next.step) {
                step.state = StepState::Failed;
            }
            next.cause = failure;
            State::Failed
        }
    };
    if is_deleted && state == State::Complete {
        notes.push("the object is being deleted".to_owned());
    }
    let elapsed_ms = match state {
        State::Complete => total_time(&steps),
        State::InProgress if !pods.iter().any(|it| it.is_later) => {
            start.zip(records.observed()).map(|(a, b)| millis(a, b))
        }
        State::InProgress | State::Failed => None,
    };
    Journey {
        object: ObjectRef {
            api_version: snapshot.target.resource.api_version(),
            kind: snapshot.target.resource.kind.to_string(),
            namespace: root.meta.namespace.clone(),
            name: root.meta.name.clone(),
            uid: root.meta.uid.clone(),
        },
        state,
        started: start.map(|time| format!("{time:.6}")),
        elapsed_ms,
        steps,
        phases: phases(&pods, start),
        pods: slowest(&pods, start),
        next,
        notes,
    }
}

/// The earliest origin of the rollouts. The server does not record custom resources, so the pods that one
/// controls directly stand in for it.
fn first_origin(rollouts: &[Rollout<'_>], records: &Records) -> Result<Origin, String> {
    let mut origins = Vec::new();
    for rollout in rollouts {
        if rollout.item.kind != Kind::Custom {
            origins.push(origin(rollout.item, records)?);
            continue;
        }
        for pod in &rollout.pods {
            let time = records.of(pod.uid())?.created.at()?;
            let cause = "created".to_owned();
            origins.push(Origin { time, cause });
        }
    }
    let first = origins.into_iter().min_by_key(|origin| origin.time);
    first.ok_or_else(|| "the API server does not record custom resources".to_owned())
}

/// The time of the last step, if that is known for all pods.
fn total_time(steps: &[Step]) -> Option<f64> {
    let last = steps.iter().rfind(|it| it.state != StepState::Skipped)?;
    last.last_ms.filter(|_| last.unknown.is_none())?;
    steps.iter().filter_map(|it| it.last_ms).reduce(f64::max)
}

/// The most frequent of some waits at the earliest step.
fn most_common<'a>(waits: impl Iterator<Item = &'a Next>) -> Option<&'a Next> {
    let mut counts = BTreeMap::new();
    for next in waits {
        *counts.entry(next).or_insert(0_isize) += 1;
    }
    let first = (counts.into_iter()).min_by_key(|(next, count)| (next.step, -count));
    first.map(|(next, _)| next)
}

fn enumerate<T: AsRef<str>>(names: impl IntoIterator<Item = T>, separator: &str) -> String {
    let names: Vec<T> = names.into_iter().collect();
    let mut shown: Vec<&str> = names.iter().take(NAMED).map(T::as_ref).collect();
    let more = format!("{} more", names.len().saturating_sub(NAMED));
    if names.len() > NAMED {
        shown.push(&more);
    }
    shown.join(separator)
}

struct Parts<'a> {
    root: &'a Item,
    rollouts: &'a [Rollout<'a>],
    pods: &'a [Progress<'a>],
    services: &'a Services<'a>,
    records: &'a Records,
    start: Time,
}

impl Parts<'_> {
    /// Sums up the marks of one step. `missing` more pods have to pass it, if that is known.
    fn step<'m>(
        &self,
        name: StepName,
        (owner, cause): (&str, String),
        marks: impl Iterator<Item = &'m Mark>,
        missing: Option<usize>,
    ) -> Step {
        let (mut done, mut undecided, mut open) = (0, 0, 0);
        let (mut times, mut waits, mut reasons) = (Vec::new(), Vec::new(), Vec::new());
        let mut exempt = "there are no pods to run";
        for mark in marks {
            match mark {
                Mark::Passed(time) => {
                    done += 1;
                    match (&self.start, time) {
                        (Ok(start), Ok(time)) => times.push(millis(*start, *time)),
                        (Err(reason), _) | (_, Err(reason)) => reasons.push(reason),
                    }
                }
                Mark::PassedEarlier => done += 1,
                Mark::Waiting(next) => {
                    open += 1;
                    waits.push(next);
                }
                Mark::Pending => open += 1,
                Mark::Skipped(reason) => exempt = reason,
                Mark::Undecided(reason) => {
                    undecided += 1;
                    reasons.push(reason);
                }
            }
        }
        let total = missing.map(|missing| done + undecided + open + missing);
        let (state, owner, cause) = match most_common(waits.into_iter()) {
            Some(next) => (StepState::Waiting, next.owner.as_str(), next.cause.clone()),
            None if total == Some(0) => (StepState::Skipped, owner, exempt.to_owned()),
            None if total == Some(done) => (StepState::Done, owner, cause),
            None if total == Some(done + undecided) => (StepState::Unknown, owner, String::new()),
            None => (StepState::Pending, owner, String::new()),
        };
        let counts_pods = name >= StepName::Pods && state != StepState::Skipped;
        let unknown = reasons.first().map(|reason| match times.len() {
            0 => (*reason).clone(),
            known => format!(
                "for {} of {}: {reason}",
                reasons.len(),
                known + reasons.len()
            ),
        });
        let [first_ms, median_ms, last_ms] = spread(times);
        Step {
            name,
            state,
            owner: owner.to_owned(),
            cause,
            done: counts_pods.then_some(done),
            total: total.filter(|_| counts_pods),
            first_ms,
            median_ms,
            last_ms,
            unknown,
        }
    }

    fn stored(&self, origin: &Result<Origin, String>) -> Step {
        let cause = origin.as_ref().map_or("", |origin| &origin.cause);
        let (time, cause) = match (self.root.kind, self.rollouts) {
            (Kind::Custom, _) => {
                let reason = "the API server does not record custom resources";
                (Err(reason.to_owned()), String::new())
            }
            (Kind::CronJob, [Rollout { item, .. }]) if item.kind == Kind::Job => {
                let cause = format!("Job {}, the CronJob's latest", item.meta.name);
                (self.start.clone(), cause)
            }
            _ => (self.start.clone(), cause.to_owned()),
        };
        let mark = Mark::Passed(time);
        let what = ("API server", cause);
        self.step(StepName::Stored, what, [&mark].into_iter(), Some(0))
    }

    fn replica_set(&self) -> Step {
        let mut marks = vec![Mark::Skipped("only a Deployment has ReplicaSets")];
        let mut causes = Vec::new();
        for rollout in self.deployments() {
            let Some(set) = rollout.replica_set else {
                marks.push(Mark::Waiting(rollout.next_replica_set()));
                continue;
            };
            let (mark, verb) = match (self.start.clone(), self.records.of(&set.meta.uid)) {
                (Ok(start), Ok(record)) => match first_write(record, start) {
                    Some((time, true)) => (Mark::Passed(time), "created "),
                    Some((time, false)) => (Mark::Passed(time), "updated "),
                    None => (Mark::PassedEarlier, "kept "),
                },
                (Err(reason), _) | (_, Err(reason)) => (Mark::Passed(Err(reason)), ""),
            };
            marks.push(mark);
            causes.push(format!("{verb}{}", set.meta.name));
        }
        let what = ("Deployment controller", enumerate(causes, ", "));
        self.step(StepName::ReplicaSet, what, marks.iter(), Some(0))
    }

    fn deployments(&self) -> impl Iterator<Item = &Rollout<'_>> {
        (self.rollouts.iter()).filter(|it| it.item.kind == Kind::Deployment)
    }

    fn pod_step(&self, name: StepName) -> Step {
        if name == StepName::Pods && self.root.kind == Kind::Pod {
            let mark = Mark::Skipped("the object is a pod");
            return self.step(name, ("", String::new()), [&mark].into_iter(), Some(0));
        }
        // The pods that do not exist yet are judged by their template.
        let (mut missing, mut exemptions) = (Some(0), Vec::new());
        for rollout in self.rollouts.iter().filter(|it| it.missing() != Some(0)) {
            let metadata = rollout
                .item
                .template()
                .and_then(|template| template.metadata.clone());
            let labels = metadata.or_zero().labels.or_zero();
            let namespace = &rollout.item.meta.namespace;
            let selecting = (self.services).selecting(namespace, labels);
            match exemption(name, rollout.runs_to_completion, &selecting) {
                Some(reason) if rollout.item.kind != Kind::Custom => {
                    exemptions.push(Mark::Skipped(reason));
                }
                _ => missing = missing.zip(rollout.missing()).map(|(a, b)| a + b),
            }
        }
        let marks = self.pods.iter().filter_map(|pod| pod.marks.get(&name));
        let (owner, cause) = self.describe(name);
        let mut step = self.step(name, (&owner, cause), marks.chain(&exemptions), missing);
        if name == StepName::Pods
            && let Some(rollout) = self.lacking_pods().next()
        {
            let next = rollout.next_pod();
            (step.state, step.owner, step.cause) = (StepState::Waiting, next.owner, next.cause);
        }
        step
    }

    /// The rollouts whose controller could create the pods that they lack.
    fn lacking_pods(&self) -> impl Iterator<Item = &Rollout<'_>> {
        self.rollouts.iter().filter(|it| {
            it.missing() != Some(0)
                && (it.item.kind != Kind::Deployment || it.replica_set.is_some())
        })
    }

    /// The owner of a step, and what it has done once the step is done.
    fn describe(&self, name: StepName) -> (String, String) {
        let (owner, cause) = match name {
            StepName::Stored | StepName::ReplicaSet | StepName::Pods => {
                let owners: BTreeSet<_> =
                    self.rollouts.iter().map(|it| it.controller).collect_tree();
                let created = self.pods.iter().filter(|it| !it.is_earlier).count();
                let cause = match created {
                    0 => "the pods already existed".to_owned(),
                    _ => format!("created {}", count(created, "pod")),
                };
                return (enumerate(owners, ", "), cause);
            }
            StepName::Bound => {
                let nodes: BTreeSet<_> = self
                    .pods
                    .iter()
                    .filter_map(|it| node(it.pod))
                    .collect_tree();
                let cause = match nodes.first() {
                    Some(node) if nodes.len() == 1 => format!("assigned to {node}"),
                    _ => format!("assigned to {}", count(nodes.len(), "node")),
                };
                (SCHEDULER, cause)
            }
            StepName::Running => (NODE_AGENT, "containers started".to_owned()),
            StepName::Ready => (CONTAINERS, "reported ready".to_owned()),
            StepName::Reachable => (NODE_AGENT, self.describe_services()),
            StepName::Completed => (CONTAINERS, "exited with code 0".to_owned()),
        };
        (owner.to_owned(), cause)
    }

    fn describe_services(&self) -> String {
        // Each Service as seen from the pod that the fewest nodes have.
        let mut services: BTreeMap<&str, &ServiceRecord> = BTreeMap::new();
        let records = self.pods.iter().filter_map(|it| it.record.as_ref().ok());
        for service in records.flat_map(|record| &record.services) {
            let fewest = services.entry(&service.name).or_insert(service);
            if service.nodes.programmed < fewest.nodes.programmed {
                *fewest = service;
            }
        }
        let describe = |service: &ServiceRecord| {
            let ServiceRecord { name, nodes, .. } = service;
            if service.headless {
                return format!(
                    "Service {name} (headless, or of another proxy) lists the endpoints"
                );
            }
            let mut parts = vec![format!(
                "Service {name} is in the maps of {}",
                count(nodes.programmed, "node")
            )];
            for (count, what) in [
                (nodes.skipped, "excluded by traffic policy"),
                (nodes.unknown, "unknown"),
                (nodes.total.saturating_sub(nodes.asked), "not asked"),
            ] {
                parts.extend((count > 0).then(|| format!("{count} {what}")));
            }
            parts.join(", ")
        };
        enumerate(services.into_values().map(describe), "; ")
    }

    /// What has to happen next. A controller that creates pods one after another waits for those that
    /// exist, so they come before it, unless it has an obstacle of its own.
    fn next(&self) -> Option<Next> {
        if let Some(rollout) = self.deployments().find(|it| it.replica_set.is_none()) {
            return Some(rollout.next_replica_set());
        }
        let obstacle = self.lacking_pods().find_map(|it| it.obstacle.clone());
        let waiting = || most_common(self.pods.iter().filter_map(Progress::waiting)).cloned();
        obstacle
            .or_else(waiting)
            .or_else(|| self.lacking_pods().next().map(Rollout::next_pod))
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.root.kind == Kind::Custom && self.start.is_ok() {
            let note = "times count from the earliest write of what the object controls";
            notes.push(note.to_owned());
        }
        let earlier = self.pods.iter().filter(|it| it.is_earlier).count();
        if earlier > 0 {
            let pods = count(earlier, "pod");
            notes.push(format!(
                "{pods} existed before the write: counted, not timed"
            ));
        }
        let outdated: usize = self.rollouts.iter().map(|it| it.outdated).sum();
        if outdated > 0 {
            let pods = count(outdated, "pod");
            notes.push(format!("{pods} of an earlier template left"));
        }
        notes.extend(unknown_phases(self.pods));
        notes.extend(uncertain_clocks(self.pods));
        notes
    }
}
