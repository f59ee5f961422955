//! Which pods belong to a workload's current rollout, how many there have to be, and who creates the
//! missing ones. This is where the kinds of workload differ.

use std::collections::HashMap;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use pintle_kube_types::access::ConditionFields;
use pintle_kube_types::access::prelude::*;
use pintle_rest::Meta;
use pintle_util::text::count;

use super::item::{Body, Item, Kind};
use super::pod::{self, has_succeeded};
use super::snapshot::Snapshot;
use super::{Next, StepName};

const REVISION_LABEL: &str = "controller-revision-hash";
const DEPLOYMENT_CONTROLLER: &str = "Deployment controller";
const USER: &str = "user";
const NOT_OBSERVED: &str = "has not observed the write yet";

/// The current rollout of one workload.
pub(super) struct Rollout<'a> {
    pub(super) item: &'a Item,
    /// A Deployment's ReplicaSet with its template.
    pub(super) replica_set: Option<&'a Item>,
    /// The pods of the current template that count towards `desired`.
    pub(super) pods: Vec<&'a Pod>,
    /// How many pods of earlier templates there are.
    pub(super) outdated: usize,
    /// `None`: the controller has yet to say.
    pub(super) desired: Option<usize>,
    /// The component that creates the pods.
    pub(super) controller: &'static str,
    pub(super) runs_to_completion: bool,
    /// What keeps missing pods from being created, other than the pods that are not ready yet.
    pub(super) obstacle: Option<Next>,
    /// Why it is not going to complete.
    pub(super) failure: Option<String>,
}

/// The objects of a snapshot by the UID of their controller.
#[derive(Default)]
struct Family<'a> {
    items: HashMap<&'a str, Vec<&'a Item>>,
    pods: HashMap<&'a str, Vec<&'a Pod>>,
}

/// The rollouts that make up the journey: one, except for a custom resource.
pub(super) fn rollouts(snapshot: &Snapshot) -> Vec<Rollout<'_>> {
    let mut family = Family::default();
    for item in snapshot.items.values() {
        if let Some(owner) = item.meta.controller() {
            family.items.entry(&owner.uid).or_default().push(item);
        }
    }
    for pod in snapshot.pods.values() {
        if let Some(owner) = pod.controller() {
            family.pods.entry(&owner.uid).or_default().push(pod);
        }
    }
    let root = &snapshot.root;
    match root.kind {
        Kind::Pod => vec![Rollout::of_pods(root, snapshot.pods.values().collect())],
        Kind::Custom => {
            let owned = family.items(root).filter_map(|item| family.rollout(item));
            let mut rollouts: Vec<_> = owned.collect();
            let pods = family.pods(root).filter(|pod| !pod.is_deleting());
            let (finished, running): (Vec<_>, Vec<_>) = pods.partition(|pod| pod.has_ended());
            if !finished.is_empty() {
                rollouts.push(Rollout::of_pods(root, finished));
            }
            if rollouts.is_empty() || !running.is_empty() {
                rollouts.push(Rollout::of_pods(root, running));
            }
            rollouts
        }
        _ => family.rollout(root).into_iter().collect(),
    }
}

impl<'a> Rollout<'a> {
    fn new(item: &'a Item, controller: &'static str) -> Self {
        Self {
            item,
            replica_set: None,
            pods: Vec::new(),
            outdated: 0,
            desired: Some(item.replicas().unwrap_or(1)),
            controller,
            runs_to_completion: false,
            obstacle: None,
            failure: None,
        }
    }

    /// A pod itself, or the pods that a custom resource controls directly.
    fn of_pods(item: &'a Item, pods: Vec<&'a Pod>) -> Self {
        let mut rollout = Self::new(item, "operator");
        rollout.desired = (!pods.is_empty()).then_some(pods.len());
        rollout.runs_to_completion = pods.iter().any(|pod| pod::runs_to_completion(pod));
        rollout.failure = pods.iter().find_map(|pod| pod::failure(pod));
        rollout.pods = pods;
        rollout.hold("operator", "the object controls no workload or pod yet");
        rollout
    }

    /// How many pods are still to be created; `None` if that is not known.
    pub(super) fn missing(&self) -> Option<usize> {
        Some(self.desired?.saturating_sub(self.pods.len()))
    }

    /// Who creates the missing pods.
    pub(super) fn next_pod(&self) -> Next {
        self.obstacle.clone().unwrap_or_else(|| {
            let cause = format!("{} to create", count(self.missing().unwrap_or(0), "pod"));
            let owner = match self.replica_set {
                // The ReplicaSet has all that it was asked for.
                Some(set) if set.replicas() <= Some(self.pods.len()) => DEPLOYMENT_CONTROLLER,
                _ => self.controller,
            };
            Next::new(StepName::Pods, owner, cause)
        })
    }

    /// Who creates a Deployment's missing ReplicaSet.
    pub(super) fn next_replica_set(&self) -> Next {
        let step = StepName::ReplicaSet;
        match &self.obstacle {
            Some(obstacle) => Next::new(step, &obstacle.owner, &obstacle.cause),
            None if self.outdated > 0 && is_recreated(self.item) => Next::new(
                step,
                DEPLOYMENT_CONTROLLER,
                "the old pods have to terminate",
            ),
            None => Next::new(
                step,
                DEPLOYMENT_CONTROLLER,
                "no ReplicaSet has the template",
            ),
        }
    }

    /// Names an obstacle, unless one has been named.
    fn hold(&mut self, owner: &str, cause: &str) {
        self.obstacle
            .get_or_insert_with(|| Next::new(StepName::Pods, owner, cause));
    }

    /// Sorts a workload's pods into current and outdated ones.
    fn sort(&mut self, pods: impl Iterator<Item = &'a Pod>, is_current: impl Fn(&Pod) -> bool) {
        for pod in pods.filter(|pod| !pod.has_ended()) {
            if !is_current(pod) {
                self.outdated += 1;
            } else if !pod.is_deleting() {
                self.pods.push(pod);
            }
        }
    }

    /// The obstacles that StatefulSets and DaemonSets share.
    fn hold_update(&mut self, is_observed: bool, strategy: &str) {
        if !is_observed {
            self.hold(self.controller, NOT_OBSERVED);
        }
        if self.outdated > 0 && strategy == "OnDelete" {
            self.hold(USER, "the update strategy is OnDelete: delete the old pods");
        }
    }
}

impl<'a> Family<'a> {
    fn items(&self, owner: &Item) -> impl Iterator<Item = &'a Item> {
        let items = self.items.get(owner.meta.uid.as_str());
        items.into_iter().flatten().copied()
    }

    fn pods(&self, owner: &Item) -> impl Iterator<Item = &'a Pod> {
        let pods = self.pods.get(owner.meta.uid.as_str());
        pods.into_iter().flatten().copied()
    }

    fn rollout(&self, item: &'a Item) -> Option<Rollout<'a>> {
        Some(match &item.body {
            Body::Deployment(deployment) => self.deployment(item, deployment),
            Body::ReplicaSet(_) => self.replica_set(item, "ReplicaSet controller"),
            Body::ReplicationController(_) => self.replica_set(item, "replication controller"),
            Body::StatefulSet(set) => self.stateful_set(item, set),
            Body::DaemonSet(set) => self.daemon_set(item, set),
            Body::Job(job) => self.job(item, job),
            Body::CronJob(job) => self.cron_job(item, job),
            Body::Unread | Body::Service(_) | Body::Revision(_) => return None,
        })
    }

    fn deployment(&self, item: &'a Item, deployment: &Deployment) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "ReplicaSet controller");
        let sets = || self.items(item).filter(|it| it.kind == Kind::ReplicaSet);
        // The oldest with the template, as in FindNewReplicaSet (pkg/controller/deployment/util).
        let wanted = template(item);
        let current = sets()
            .filter(|set| template(set) == wanted)
            .min_by_key(|set| age_order(&set.meta));
        rollout.replica_set = current;
        for set in sets() {
            let is_current = current.is_some_and(|it| it.meta.uid == set.meta.uid);
            rollout.sort(self.pods(set), |_| is_current);
        }
        if let Some(refusal) = current.and_then(refusal) {
            rollout.hold(rollout.controller, &refusal);
        }
        if deployment.spec.paused == Some(true) && (current.is_none() || rollout.outdated > 0) {
            rollout.hold(USER, "the Deployment is paused");
        }
        let is_observed = is_observed(item, deployment.status.or_zero().observed_generation);
        let progress = deployment.condition("Progressing");
        let stalled = progress
            .filter(|condition| condition.is_false() && is_observed)
            .map(describe);
        match stalled {
            Some(text) if text.starts_with("ProgressDeadlineExceeded") => {
                rollout.failure = Some(text);
            }
            Some(text) => rollout.hold(DEPLOYMENT_CONTROLLER, &text),
            None => {}
        }
        rollout
    }

    fn replica_set(&self, item: &'a Item, controller: &'static str) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, controller);
        rollout.sort(self.pods(item), |_| true);
        if let Some(refusal) = refusal(item) {
            rollout.hold(controller, &refusal);
        }
        rollout
    }

    fn stateful_set(&self, item: &'a Item, set: &StatefulSet) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "StatefulSet controller");
        let strategy = set.spec.update_strategy.or_zero();
        let status = set.status.or_zero();
        let is_observed = is_observed(item, status.observed_generation);
        let revision = status.update_revision.as_deref().filter(|_| is_observed);
        // Pods below the partition keep their revision.
        let start = set
            .spec
            .ordinals
            .as_ref()
            .and_then(|ordinals| ordinals.start);
        let partition = strategy
            .rolling_update
            .as_ref()
            .and_then(|update| update.partition);
        let first_updated = unsigned(start).unwrap_or(0) + unsigned(partition).unwrap_or(0);
        rollout.sort(self.pods(item), |pod| {
            let ordinal = pod.name().rsplit('-').next().map(str::parse::<usize>);
            matches!(ordinal, Some(Ok(ordinal)) if ordinal < first_updated)
                || (revision.is_some() && pod.label(REVISION_LABEL) == revision)
        });
        rollout.hold_update(is_observed, strategy.type_.or_zero());
        rollout
    }

    fn daemon_set(&self, item: &'a Item, set: &DaemonSet) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "DaemonSet controller");
        let status = set.status.or_zero();
        let is_observed = is_observed(item, status.observed_generation);
        rollout.desired = unsigned(is_observed.then_some(status.desired_number_scheduled));
        let wanted = template(item);
        let current: Vec<_> = (self.items(item))
            .filter(|other| other.kind == Kind::ControllerRevision && template(other) == wanted)
            .map(|revision| revision.meta.labels.get(REVISION_LABEL).map(String::as_str))
            .collect();
        rollout.sort(self.pods(item), |pod| {
            current.contains(&pod.label(REVISION_LABEL))
        });
        rollout.hold_update(
            is_observed,
            set.spec.update_strategy.or_zero().type_.or_zero(),
        );
        rollout
    }

    fn job(&self, item: &'a Item, job: &Job) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "Job controller");
        let spec = job.spec.or_zero();
        rollout.runs_to_completion = true;
        rollout.failure = job.true_condition("Failed").map(describe);
        if job.has_condition("Complete") {
            rollout.pods = self.pods(item).filter(|pod| has_succeeded(pod)).collect();
            rollout.desired = Some(rollout.pods.len());
            return rollout;
        }
        let desired = unsigned(spec.completions.or(spec.parallelism));
        rollout.desired = Some(desired.unwrap_or(1).max(1));
        // A failed pod is replaced, until the Job itself fails.
        let has_failed = rollout.failure.is_some();
        let counts = |pod: &&Pod| {
            has_failed || has_succeeded(pod) || (!pod.is_deleting() && !pod.has_ended())
        };
        rollout.pods = self.pods(item).filter(counts).collect();
        if spec.suspend == Some(true) {
            rollout.hold(USER, "the Job is suspended");
        }
        let failed = unsigned(job.status.or_zero().failed).unwrap_or(0);
        if failed > 0 && !has_failed && rollout.pods.iter().all(|pod| pod.has_ended()) {
            let cause = format!("backing off after {}", count(failed, "failed pod"));
            rollout.hold(rollout.controller, &cause);
        }
        rollout
    }

    fn cron_job(&self, item: &'a Item, cron_job: &CronJob) -> Rollout<'a> {
        let jobs = self.items(item).filter(|it| it.kind == Kind::Job);
        let latest = jobs.max_by_key(|job| age_order(&job.meta));
        if let Some(rollout) = latest.and_then(|job| self.rollout(job)) {
            return rollout;
        }
        let mut rollout = Rollout::new(item, "CronJob controller");
        rollout.desired = None;
        rollout.runs_to_completion = true;
        if cron_job.spec.suspend == Some(true) {
            rollout.hold(USER, "the CronJob is suspended");
        }
        let schedule = &cron_job.spec.schedule;
        let cause = format!("no Job exists; the schedule is {schedule}");
        rollout.hold(rollout.controller, &cause);
        rollout
    }
}

fn unsigned(number: Option<i32>) -> Option<usize> {
    usize::try_from(number?).ok()
}

fn age_order(meta: &Meta) -> (Option<jiff::Timestamp>, &str) {
    (meta.creation_timestamp, &meta.name)
}

/// Whether the controller has seen an object's spec, given its `status.observedGeneration`.
fn is_observed(item: &Item, observed: Option<i64>) -> bool {
    observed >= Some(item.meta.generation)
}

fn is_recreated(item: &Item) -> bool {
    matches!(&item.body, Body::Deployment(deployment)
        if deployment.spec.strategy.or_zero().type_.or_zero() == "Recreate")
}

/// Why the controller of a ReplicaSet or a ReplicationController fails to create pods.
fn refusal(item: &Item) -> Option<String> {
    match &item.body {
        Body::ReplicaSet(set) => set.true_condition("ReplicaFailure").map(describe),
        Body::ReplicationController(set) => set.true_condition("ReplicaFailure").map(describe),
        _ => None,
    }
}

/// The reason and the message of a condition.
fn describe(condition: &impl ConditionFields) -> String {
    let mut parts = vec![condition.reason(), condition.message()];
    parts.retain(|part| !part.is_empty());
    parts.join(": ")
}

/// The pod template of a workload or a revision, without what controllers add to their copies.
fn template(item: &Item) -> Option<PodTemplateSpec> {
    let mut template = item.template()?.clone();
    let metadata = template.metadata.get_or_insert_default();
    metadata.creation_timestamp = None;
    let labels = metadata.labels.get_or_insert_default();
    labels.remove("pod-template-hash");
    Some(template)
}
