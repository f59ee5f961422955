//! What a pod's own status says is wrong with it. Pure, and cheap enough for every pod of a workload.

use jiff::Timestamp;
use pintle_kube_types::lookup::{items, text};
use pintle_util::sort::Order as _;
use serde_json::Value;

use super::document::{Document, containers, find, number, time};

/// Seconds that a deletion may take beyond its grace period before it counts as held.
pub(super) const DELETION_SLACK: i64 = 10;
/// Seconds of running after which the node resets a container's restart backoff.
const STABLE_RUN: i64 = 600;
/// The least number of seconds that a restarted container must run to count as recovered.
const MIN_RECOVERY: i64 = 30;
/// Seconds for which a restart is worth a note.
const RESTART_NOTED: i64 = 3600;

/// Pods with equal symptoms and the same controller are examined as one. The most telling come first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    /// Its node is not ready, so its status is stale.
    OnBadNode { node: String },
    /// The node cannot start a container.
    Blocked { container: String, reason: String },
    /// A container has exited and should not have.
    Exits {
        container: String,
        code: i64,
        reason: String,
    },
    /// It has no node.
    Unscheduled { reason: String },
    /// A container runs and has not passed its startup or readiness probe.
    Unready { container: String, started: bool },
    /// Its containers are ready, and the pod is not.
    NotReady,
    /// It waits for its volumes, sandbox or images.
    Creating,
    /// An init container runs.
    Initializing { container: String },
    /// The node or a controller has ended it.
    Failed { reason: String },
    /// It is being deleted.
    Deleted { overdue: bool },
    /// A container has recovered from a restart.
    Restarted { container: String },
}

/// One container of a pod.
#[derive(Clone, Copy)]
pub(super) struct Container<'a> {
    pub(super) name: &'a str,
    pub(super) spec: &'a Value,
    pub(super) status: &'a Value,
    /// It runs to completion before the others start; a sidecar does not.
    pub(super) is_init: bool,
}

impl<'a> Container<'a> {
    pub(super) fn of(pod: &'a Document, name: &'a str) -> Self {
        let init = find(&pod["spec"]["initContainers"], "name", name);
        let (spec, statuses) = if init.is_null() {
            let spec = find(&pod["spec"]["containers"], "name", name);
            (spec, "containerStatuses")
        } else {
            (init, "initContainerStatuses")
        };
        Self {
            name,
            spec,
            status: find(&pod["status"][statuses], "name", name),
            is_init: !init.is_null() && init["restartPolicy"] != "Always",
        }
    }

    /// When its current run began, if it runs.
    pub(super) fn running_since(self) -> Option<Timestamp> {
        time(&self.status["state"]["running"]["startedAt"])
    }

    pub(super) fn is_running(self) -> bool {
        !self.status["state"]["running"].is_null()
    }

    /// How its newest finished run ended, or null.
    pub(super) fn last_exit(self) -> &'a Value {
        match &self.status["state"]["terminated"] {
            Value::Null => &self.status["lastState"]["terminated"],
            exit => exit,
        }
    }

    /// Seconds that its newest finished run lasted.
    pub(super) fn last_run(self) -> Option<i64> {
        let exit = self.last_exit();
        Some(time(&exit["finishedAt"])?.as_second() - time(&exit["startedAt"])?.as_second())
    }

    /// Whether it is restarted after a successful exit.
    pub(super) fn must_keep_running(self, pod: &Document) -> bool {
        let policy = self.spec["restartPolicy"]
            .as_str()
            .or(pod["spec"]["restartPolicy"].as_str());
        !self.is_init && policy.is_none_or(|policy| policy == "Always")
    }

    /// An OOM kill fails an init container whatever its exit code.
    fn has_failed(self) -> bool {
        let exit = &self.status["state"]["terminated"];
        number(&exit["exitCode"]) != 0 || (self.is_init && exit["reason"] == "OOMKilled")
    }

    /// Whether its last run ended with its sandbox, as in a power loss, and not by an exit.
    pub(super) fn was_lost(self) -> bool {
        self.last_exit()["reason"] == "ContainerStatusUnknown"
    }

    fn exits(self) -> Symptom {
        let exit = self.last_exit();
        Symptom::Exits {
            container: self.name.to_owned(),
            code: number(&exit["exitCode"]),
            reason: text(&exit["reason"]).to_owned(),
        }
    }

    fn symptom(self, pod: &Document, now: Timestamp) -> Option<Symptom> {
        let (state, container) = (&self.status["state"], self.name.to_owned());
        if !state["terminated"].is_null() {
            if self.was_lost() && pod["spec"]["restartPolicy"] != "Never" {
                return Some(Symptom::Creating);
            }
            return (self.has_failed() || self.must_keep_running(pod)).then(|| self.exits());
        }
        if !self.is_running() {
            return Some(match text(&state["waiting"]["reason"]) {
                "CrashLoopBackOff" | "RunContainerError" if !self.last_exit().is_null() => {
                    self.exits()
                }
                "" | "ContainerCreating" | "PodInitializing" | "RestartingAllContainers" => {
                    Symptom::Creating
                }
                // A failing pull alternates between the two.
                "ImagePullBackOff" => Symptom::Blocked {
                    container,
                    reason: "ErrImagePull".to_owned(),
                },
                reason => Symptom::Blocked {
                    container,
                    reason: reason.to_owned(),
                },
            });
        }
        let since = |then: Option<Timestamp>| then.map(|it| now.as_second() - it.as_second());
        let is_ready = self.status["ready"] == true;
        let exit = self.last_exit();
        let has_restarted =
            !exit.is_null() && (exit["exitCode"] != 0 || self.must_keep_running(pod));
        // A container in a crash loop also runs part of the time. It has recovered once it has clearly
        // outlived its last run.
        let last_run = self.last_run().unwrap_or(0);
        let is_looping = has_restarted
            && !self.was_lost()
            && (number(&self.status["restartCount"]) > 1 || !is_ready)
            && last_run < STABLE_RUN
            && since(self.running_since()).unwrap_or(0) < (2 * last_run).max(MIN_RECOVERY);
        if is_looping {
            Some(self.exits())
        } else if self.is_init {
            Some(Symptom::Initializing { container })
        } else if !is_ready {
            let started = self.status["started"] != false;
            Some(Symptom::Unready { container, started })
        } else {
            let is_recent = since(time(&exit["finishedAt"])).is_some_and(|it| it < RESTART_NOTED);
            (has_restarted && is_recent).then_some(Symptom::Restarted { container })
        }
    }
}

fn each_container(pod: &Document) -> impl Iterator<Item = Container<'_>> {
    containers(pod).map(|spec| Container::of(pod, text(&spec["name"])))
}

/// The symptoms of a pod; none if it is ready or has succeeded.
pub(super) fn symptoms(pod: &Document, now: Timestamp) -> Vec<Symptom> {
    let status = &pod["status"];
    if let Some(deadline) = time(&pod["metadata"]["deletionTimestamp"]) {
        let overdue = now.as_second() - deadline.as_second() > DELETION_SLACK;
        return vec![Symptom::Deleted { overdue }];
    }
    if status["phase"] == "Succeeded" {
        return Vec::new();
    }
    if status["phase"] == "Failed" {
        let reason = text(&status["reason"]).to_owned();
        // The containers that were stopped because another one failed ended later.
        let first = each_container(pod)
            .filter(|it| it.has_failed())
            .min_by_key(|it| time(&it.last_exit()["finishedAt"]).unwrap_or(Timestamp::MAX));
        let is_disrupted = pod.condition("DisruptionTarget")["status"] == "True";
        return vec![match first {
            Some(container) if reason.is_empty() && !is_disrupted => container.exits(),
            _ => Symptom::Failed { reason },
        }];
    }
    if text(&pod["spec"]["nodeName"]).is_empty() {
        let reason = text(&pod.condition("PodScheduled")["reason"]).to_owned();
        return vec![Symptom::Unscheduled { reason }];
    }
    // Its work is done, and only its sidecars remain to be stopped.
    let main = items(&status["containerStatuses"]);
    let is_done = |it: &Value| {
        it["state"]["terminated"]["exitCode"] == 0
            && !Container::of(pod, text(&it["name"])).must_keep_running(pod)
    };
    if !main.is_empty() && main.iter().all(is_done) {
        return Vec::new();
    }
    let mut found: Vec<Symptom> = each_container(pod)
        .filter_map(|container| container.symptom(pod, now))
        .collect();
    found.order();
    found.dedup();
    // Containers that wait for another one add nothing.
    if found
        .iter()
        .any(|it| !matches!(it, Symptom::Creating | Symptom::Restarted { .. }))
    {
        found.retain(|it| *it != Symptom::Creating);
    }
    let only_restarts = found
        .iter()
        .all(|it| matches!(it, Symptom::Restarted { .. }));
    // A pod with a finished container is never ready again, and need not be.
    let is_finishing = main.iter().any(|it| !it["state"]["terminated"].is_null());
    if only_restarts && !is_finishing && pod.condition("Ready")["status"] != "True" {
        found.push(Symptom::NotReady);
    }
    found
}

/// When a pod that has failed did so, as far as its status tells.
pub(super) fn failed_at(pod: &Document) -> Option<Timestamp> {
    let exits = each_container(pod).map(|it| &it.last_exit()["finishedAt"]);
    let conditions = items(&pod["status"]["conditions"]).iter();
    let changes = conditions.map(|it| &it["lastTransitionTime"]);
    let newest = exits.chain(changes).filter_map(time).max();
    newest.or_else(|| pod.created())
}
