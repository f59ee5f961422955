//! Which pods belong to a workload's current rollout, how many there have to be, and who creates the
//! missing ones. This is where the kinds of workload differ.

use std::collections::HashMap;

use pintle_kube_types::access::Meta as _;
use pintle_rest::Meta;
use serde_json::Value;

use super::pod::Pod;
use super::snapshot::{Item, Kind, Snapshot};
use super::{Next, StepName, counted};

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
        if let Some(owner) = pod.meta.controller() {
            family.pods.entry(&owner.uid).or_default().push(pod);
        }
    }
    let root = &snapshot.root;
    match root.kind {
        Kind::Pod => vec![Rollout::of_pods(root, snapshot.pods.values().collect())],
        Kind::Custom => {
            let owned = family.items(root).filter_map(|item| family.rollout(item));
            let mut rollouts: Vec<_> = owned.collect();
            let pods = family.pods(root).filter(|pod| pod.is_active());
            let (finished, running): (Vec<_>, Vec<_>) = pods.partition(|pod| pod.is_finished());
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
            desired: Some(number(&item.json["spec"]["replicas"]).unwrap_or(1)),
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
        rollout.runs_to_completion = pods.iter().any(|pod| pod.runs_to_completion());
        rollout.failure = pods.iter().find_map(|pod| pod.failure());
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
            let cause = format!("{} to create", counted(self.missing().unwrap_or(0), "pod"));
            let owner = match self.replica_set {
                // The ReplicaSet has all that it was asked for.
                Some(set) if number(&set.json["spec"]["replicas"]) <= Some(self.pods.len()) => {
                    DEPLOYMENT_CONTROLLER
                }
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
            None if self.outdated > 0
                && self.item.json["spec"]["strategy"]["type"] == "Recreate" =>
            {
                Next::new(
                    step,
                    DEPLOYMENT_CONTROLLER,
                    "the old pods have to terminate",
                )
            }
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
        for pod in pods.filter(|pod| !pod.is_finished()) {
            if !is_current(pod) {
                self.outdated += 1;
            } else if pod.is_active() {
                self.pods.push(pod);
            }
        }
    }

    /// The obstacles that StatefulSets and DaemonSets share.
    fn hold_update(&mut self) {
        if !is_observed(self.item) {
            self.hold(self.controller, NOT_OBSERVED);
        }
        if self.outdated > 0 && self.item.json["spec"]["updateStrategy"]["type"] == "OnDelete" {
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
        Some(match item.kind {
            Kind::Deployment => self.deployment(item),
            Kind::ReplicaSet => self.replica_set(item, "ReplicaSet controller"),
            Kind::ReplicationController => self.replica_set(item, "replication controller"),
            Kind::StatefulSet => self.stateful_set(item),
            Kind::DaemonSet => self.daemon_set(item),
            Kind::Job => self.job(item),
            Kind::CronJob => self.cron_job(item),
            Kind::Pod | Kind::Service | Kind::ControllerRevision | Kind::Custom => return None,
        })
    }

    fn deployment(&self, item: &'a Item) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "ReplicaSet controller");
        let sets = || self.items(item).filter(|it| it.kind == Kind::ReplicaSet);
        // The oldest with the template, as in FindNewReplicaSet (pkg/controller/deployment/util).
        let wanted = template(&item.json);
        let current = sets()
            .filter(|set| template(&set.json) == wanted)
            .min_by_key(|set| age_order(&set.meta));
        rollout.replica_set = current;
        for set in sets() {
            let is_current = current.is_some_and(|it| it.meta.uid == set.meta.uid);
            rollout.sort(self.pods(set), |_| is_current);
        }
        if let Some(refusal) = current.and_then(|set| condition(set, "ReplicaFailure", "True")) {
            rollout.hold(rollout.controller, &refusal);
        }
        if item.json["spec"]["paused"] == true && (current.is_none() || rollout.outdated > 0) {
            rollout.hold(USER, "the Deployment is paused");
        }
        let stalled = condition(item, "Progressing", "False").filter(|_| is_observed(item));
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
        if let Some(refusal) = condition(item, "ReplicaFailure", "True") {
            rollout.hold(controller, &refusal);
        }
        rollout
    }

    fn stateful_set(&self, item: &'a Item) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "StatefulSet controller");
        let spec = &item.json["spec"];
        let revision = item.json["status"]["updateRevision"].as_str();
        // Pods below the partition keep their revision.
        let first_updated = number(&spec["ordinals"]["start"]).unwrap_or(0)
            + number(&spec["updateStrategy"]["rollingUpdate"]["partition"]).unwrap_or(0);
        rollout.sort(self.pods(item), |pod| {
            let ordinal = pod.meta.name.rsplit('-').next().map(str::parse::<usize>);
            matches!(ordinal, Some(Ok(ordinal)) if ordinal < first_updated)
                || (is_observed(item) && revision.is_some() && revision_of(&pod.meta) == revision)
        });
        rollout.hold_update();
        rollout
    }

    fn daemon_set(&self, item: &'a Item) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "DaemonSet controller");
        let desired = number(&item.json["status"]["desiredNumberScheduled"]).unwrap_or(0);
        rollout.desired = is_observed(item).then_some(desired);
        let wanted = template(&item.json);
        let current: Vec<_> = (self.items(item))
            .filter(|it| it.kind == Kind::ControllerRevision)
            .filter(|it| template(&it.json["data"]) == wanted)
            .map(|it| revision_of(&it.meta))
            .collect();
        rollout.sort(self.pods(item), |pod| {
            current.contains(&revision_of(&pod.meta))
        });
        rollout.hold_update();
        rollout
    }

    fn job(&self, item: &'a Item) -> Rollout<'a> {
        let mut rollout = Rollout::new(item, "Job controller");
        let spec = &item.json["spec"];
        rollout.runs_to_completion = true;
        rollout.failure = condition(item, "Failed", "True");
        if condition(item, "Complete", "True").is_some() {
            rollout.pods = self.pods(item).filter(|pod| pod.has_succeeded()).collect();
            rollout.desired = Some(rollout.pods.len());
            return rollout;
        }
        let desired = number(&spec["completions"]).or(number(&spec["parallelism"]));
        rollout.desired = Some(desired.unwrap_or(1).max(1));
        // A failed pod is replaced, until the Job itself fails.
        let has_failed = rollout.failure.is_some();
        let counts = |pod: &&Pod| {
            has_failed || pod.has_succeeded() || (pod.is_active() && !pod.is_finished())
        };
        rollout.pods = self.pods(item).filter(counts).collect();
        if spec["suspend"] == true {
            rollout.hold(USER, "the Job is suspended");
        }
        let failed = number(&item.json["status"]["failed"]).unwrap_or(0);
        if failed > 0 && !has_failed && rollout.pods.iter().all(|pod| pod.is_finished()) {
            let cause = format!("backing off after {}", counted(failed, "failed pod"));
            rollout.hold(rollout.controller, &cause);
        }
        rollout
    }

    fn cron_job(&self, item: &'a Item) -> Rollout<'a> {
        let jobs = self.items(item).filter(|it| it.kind == Kind::Job);
        if let Some(job) = jobs.max_by_key(|job| age_order(&job.meta)) {
            return self.job(job);
        }
        let mut rollout = Rollout::new(item, "CronJob controller");
        rollout.desired = None;
        rollout.runs_to_completion = true;
        if item.json["spec"]["suspend"] == true {
            rollout.hold(USER, "the CronJob is suspended");
        }
        let schedule = item.json["spec"]["schedule"].as_str().unwrap_or_default();
        let cause = format!("no Job exists; the schedule is {schedule}");
        rollout.hold(rollout.controller, &cause);
        rollout
    }
}

fn number(value: &Value) -> Option<usize> {
    usize::try_from(value.as_u64()?).ok()
}

fn age_order(meta: &Meta) -> (Option<jiff::Timestamp>, &str) {
    (meta.creation_timestamp, &meta.name)
}

fn revision_of(meta: &Meta) -> Option<&str> {
    meta.labels.get(REVISION_LABEL).map(String::as_str)
}

fn is_observed(item: &Item) -> bool {
    item.json["status"]["observedGeneration"].as_i64() >= Some(item.meta.generation)
}

/// The reason and message of a condition, if it has this status.
fn condition(item: &Item, kind: &str, status: &str) -> Option<String> {
    let mut conditions = item.json["status"]["conditions"].as_array()?.iter();
    let found = conditions.find(|it| it["type"] == kind && it["status"] == status)?;
    let parts = [found["reason"].as_str(), found["message"].as_str()];
    Some(parts.into_iter().flatten().collect::<Vec<_>>().join(": "))
}

/// The pod template of a workload or a revision, without what controllers add to their copies.
fn template(object: &Value) -> Value {
    let mut template = object["spec"]["template"].clone();
    for (parent, key) in [
        ("", "$patch"),
        ("/metadata", "creationTimestamp"),
        ("/metadata/labels", "pod-template-hash"),
    ] {
        if let Some(Value::Object(fields)) = template.pointer_mut(parent) {
            fields.remove(key);
        }
    }
    template
}
