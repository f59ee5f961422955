//! What a pod's own status says is wrong with it. Pure, and cheap enough for every pod of a workload.

use std::sync::LazyLock;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    self as core, ContainerState, ContainerStateTerminated, ContainerStatus, Pod,
};
use pintle_kube_types::access::ConditionFields;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::Order as _;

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
        code: i32,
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

/// One container of a pod. A spec or status that the pod lacks is empty.
#[derive(Clone, Copy)]
pub(super) struct Container<'a> {
    pub(super) name: &'a str,
    pub(super) spec: &'a core::Container,
    pub(super) status: &'a ContainerStatus,
    /// It runs to completion before the others start; a sidecar does not.
    pub(super) is_init: bool,
}

impl<'a> Container<'a> {
    pub(super) fn of(pod: &'a Pod, name: &'a str) -> Self {
        static NO_SPEC: LazyLock<core::Container> = LazyLock::new(Default::default);
        static NO_STATUS: LazyLock<ContainerStatus> = LazyLock::new(Default::default);
        let is_named = |spec: &&core::Container| spec.name == name;
        let init = pod.init_containers().iter().find(is_named);
        let spec = init.or_else(|| pod.app_containers().iter().find(is_named));
        let statuses = match init {
            Some(_) => &pod.status.or_zero().init_container_statuses,
            None => &pod.status.or_zero().container_statuses,
        };
        let status = statuses.or_zero().iter().find(|status| status.name == name);
        Self {
            name,
            spec: spec.unwrap_or(&NO_SPEC),
            status: status.unwrap_or(&NO_STATUS),
            is_init: init.is_some_and(|spec| !spec.is_sidecar()),
        }
    }

    pub(super) fn state(self) -> &'a ContainerState {
        self.status.state.or_zero()
    }

    /// When its current run began, if it runs.
    pub(super) fn running_since(self) -> Option<Timestamp> {
        Some(self.state().running.as_ref()?.started_at.as_ref()?.0)
    }

    pub(super) fn is_running(self) -> bool {
        self.state().running.is_some()
    }

    pub(super) fn has_post_start(self) -> bool {
        let lifecycle = self.spec.lifecycle.as_ref();
        lifecycle.is_some_and(|hooks| hooks.post_start.is_some())
    }

    /// Whether any of its runs has ended.
    fn has_exited(self) -> bool {
        self.state().terminated.is_some() || self.status.last_state.or_zero().terminated.is_some()
    }

    /// How its newest finished run ended; empty if there is none.
    pub(super) fn last_exit(self) -> &'a ContainerStateTerminated {
        let previous = self.status.last_state.or_zero().terminated.or_zero();
        self.state().terminated.as_ref().unwrap_or(previous)
    }

    /// When its newest finished run began.
    pub(super) fn last_started(self) -> Option<Timestamp> {
        Some(self.last_exit().started_at.as_ref()?.0)
    }

    /// When its newest finished run ended.
    pub(super) fn last_finished(self) -> Option<Timestamp> {
        Some(self.last_exit().finished_at.as_ref()?.0)
    }

    /// Seconds that its newest finished run lasted.
    pub(super) fn last_run(self) -> Option<i64> {
        Some(self.last_finished()?.as_second() - self.last_started()?.as_second())
    }

    /// Whether its last run ended as that of a process does which the node stops.
    pub(super) fn looks_stopped(self) -> bool {
        matches!(self.last_exit().exit_code, 0 | 137 | 143)
    }

    /// Whether it has succeeded, and is not restarted.
    pub(super) fn is_done(self, pod: &Pod) -> bool {
        let exit = self.state().terminated.as_ref();
        exit.is_some_and(|exit| exit.exit_code == 0) && !self.must_keep_running(pod)
    }

    /// Whether it is restarted after a successful exit.
    pub(super) fn must_keep_running(self, pod: &Pod) -> bool {
        let own = self.spec.restart_policy.as_deref();
        let policy = own.or(pod.spec.or_zero().restart_policy.as_deref());
        !self.is_init && policy.is_none_or(|policy| policy == "Always")
    }

    /// An OOM kill fails an init container whatever its exit code.
    fn has_failed(self) -> bool {
        let exit = self.state().terminated.or_zero();
        exit.exit_code != 0 || (self.is_init && exit.reason.or_zero() == "OOMKilled")
    }

    /// Whether its last run ended with its sandbox, as in a power loss, and not by an exit.
    pub(super) fn was_lost(self) -> bool {
        self.last_exit().reason.or_zero() == "ContainerStatusUnknown"
    }

    fn exits(self) -> Symptom {
        let exit = self.last_exit();
        Symptom::Exits {
            container: self.name.to_owned(),
            code: exit.exit_code,
            reason: exit.reason.or_zero().to_owned(),
        }
    }

    fn symptom(self, pod: &Pod, now: Timestamp) -> Option<Symptom> {
        let container = self.name.to_owned();
        if self.state().terminated.is_some() {
            if self.was_lost() && pod.spec.or_zero().restart_policy.or_zero() != "Never" {
                return Some(Symptom::Creating);
            }
            return (self.has_failed() || self.must_keep_running(pod)).then(|| self.exits());
        }
        if !self.is_running() {
            return Some(match self.state().waiting.or_zero().reason.or_zero() {
                "CrashLoopBackOff" | "RunContainerError" if self.has_exited() => self.exits(),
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
        let is_ready = self.status.ready;
        let has_restarted =
            self.has_exited() && (self.last_exit().exit_code != 0 || self.must_keep_running(pod));
        // A container in a crash loop also runs part of the time. It has recovered once it has clearly
        // outlived its last run.
        let last_run = self.last_run().unwrap_or(0);
        let is_looping = has_restarted
            && !self.was_lost()
            && (self.status.restart_count > 1 || !is_ready)
            && last_run < STABLE_RUN
            && since(self.running_since()).unwrap_or(0) < (2 * last_run).max(MIN_RECOVERY);
        if is_looping {
            Some(self.exits())
        } else if self.is_init {
            Some(Symptom::Initializing { container })
        } else if !is_ready {
            let started = self.status.started != Some(false);
            Some(Symptom::Unready { container, started })
        } else {
            let is_recent = since(self.last_finished()).is_some_and(|age| age < RESTART_NOTED);
            (has_restarted && is_recent).then_some(Symptom::Restarted { container })
        }
    }
}

/// A pod's init containers, then its other containers.
pub(super) fn each_container(pod: &Pod) -> impl Iterator<Item = Container<'_>> {
    pod.all_containers()
        .map(|spec| Container::of(pod, &spec.name))
}

/// The symptoms of a pod; none if it is ready or has succeeded.
pub(super) fn symptoms(pod: &Pod, now: Timestamp) -> Vec<Symptom> {
    let status = pod.status.or_zero();
    if let Some(deadline) = pod.deleted() {
        let overdue = now.as_second() - deadline.as_second() > DELETION_SLACK;
        return vec![Symptom::Deleted { overdue }];
    }
    if pod.phase() == "Succeeded" {
        return Vec::new();
    }
    if pod.phase() == "Failed" {
        let reason = status.reason.or_zero().to_owned();
        // The containers that were stopped because another one failed ended later.
        let first = each_container(pod)
            .filter(|it| it.has_failed())
            .min_by_key(|container| container.last_finished().unwrap_or(Timestamp::MAX));
        let is_disrupted = pod.has_condition("DisruptionTarget");
        return vec![match first {
            Some(container) if reason.is_empty() && !is_disrupted => container.exits(),
            _ => Symptom::Failed { reason },
        }];
    }
    if pod.node_name().is_empty() {
        let scheduled = pod.condition("PodScheduled");
        let reason = scheduled.map_or_default(|condition| condition.reason().to_owned());
        return vec![Symptom::Unscheduled { reason }];
    }
    // Its work is done, and only its sidecars remain to be stopped.
    let main = status.container_statuses.or_zero();
    let is_done = |status: &ContainerStatus| Container::of(pod, &status.name).is_done(pod);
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
    let is_finishing = main
        .iter()
        .any(|status| status.state.or_zero().terminated.is_some());
    if only_restarts && !is_finishing && !pod.is_ready() {
        found.push(Symptom::NotReady);
    }
    found
}

/// When a pod that has failed did so, as far as its status tells.
pub(super) fn failed_at(pod: &Pod) -> Option<Timestamp> {
    let exits = each_container(pod).filter_map(Container::last_finished);
    let changes = pod.conditions().iter().filter_map(ConditionFields::since);
    let newest = exits.chain(changes).max();
    newest.or_else(|| pod.created())
}
