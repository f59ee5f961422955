//! In-place resize (KEP-1287).
//!
//! ```text
//!  desired ──(the manager admits)──▶ allocated ──(cgroup writes, restarts)──▶ actual
//!          PodResizePending                     PodResizeInProgress
//! ```
//!
//! The machine's Pod has the allocated resources in its spec, so nothing else on the node sees the desired ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use pintle_kube_codec::Codec;
use pintle_kube_types::{resize, resource_list};
use pintle_util::sort::CollectTree as _;
use pintle_view::resources::allocation::{Allocation, RESIZABLE, differs};
use pintle_view::resources::effective_limit;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Action, ContainerFacts, Life, Machine, Step, retry_at};
use crate::pod::admission::Rejection;
use crate::pod::backoff;

/// The recorded part of a resize.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resize {
    allocation: Option<Allocation>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pending: Option<Pending>,
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<Progress>,
}

/// A resize that is not admitted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Pending {
    generation: Option<i64>,
    reason: String,
    message: String,
}

/// A resize that is admitted and not yet in effect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Progress {
    generation: Option<i64>,
    /// The pod-level resources in effect.
    actual: Option<ResourceRequirements>,
    failure: Option<Failure>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Failure {
    message: String,
    count: u32,
    retry_at: Timestamp,
}

/// The part of a resize that is not recorded.
#[derive(Clone, Debug, Default)]
pub(super) struct Resizing {
    /// The spec asks for other resources, and the manager's verdict is still to come.
    is_undecided: bool,
    update: Option<Update>,
    /// The total of the allocated requests.
    requests: Option<BTreeMap<String, Quantity>>,
}

/// An [`Action::Resize`] in flight.
#[derive(Clone, Debug)]
struct Update {
    allocation: Allocation,
    /// The ids of the runs that it covers.
    runs: Vec<String>,
    /// Another resize has been admitted since.
    is_stale: bool,
}

impl Machine {
    /// The resources that the pod is granted.
    pub fn allocation(&self) -> Allocation {
        self.facts.resize.allocation.clone().unwrap_or_default()
    }

    /// Whether the cgroups have yet to receive the allocated resources.
    pub fn is_resizing(&self) -> bool {
        self.facts.resize.progress.is_some()
    }

    /// `status.allocatedResources`.
    pub fn allocated_requests(&self) -> Option<BTreeMap<String, Quantity>> {
        self.resizing.requests.clone().filter(|it| !it.is_empty())
    }

    /// `status.resources`: the pod-level resources in effect.
    pub fn actual_resources(&self) -> Option<ResourceRequirements> {
        match &self.facts.resize.progress {
            Some(progress) => progress.actual.clone(),
            None => self.spec()?.resources.clone(),
        }
    }

    /// The generation that the status reflects. Clients take a resize as done when it is observed and has no
    /// condition, so one without a verdict is not observed yet.
    pub fn observed_generation(&self) -> Option<i64> {
        let lag = i64::from(self.resizing.is_undecided && !self.must_end());
        Some(self.pod.metadata.generation? - lag)
    }

    /// `PodResizePending` and `PodResizeInProgress`, if they hold.
    pub fn resize_conditions(&self) -> Vec<PodCondition> {
        let condition =
            |type_: &str, observed_generation, why: Option<(&str, &str)>| PodCondition {
                type_: type_.to_owned(),
                status: "True".to_owned(),
                observed_generation,
                reason: why.map(|(reason, _)| reason.to_owned()),
                message: why.map(|(_, message)| message.to_owned()),
                ..PodCondition::default()
            };
        let pending = self.facts.resize.pending.iter().map(|it| {
            let why = (it.reason.as_str(), it.message.as_str());
            condition(resize::PENDING, it.generation, Some(why))
        });
        let progress = self.facts.resize.progress.iter().map(|it| {
            let why = it.failure.as_ref().map(|it| ("Error", it.message.as_str()));
            condition(resize::IN_PROGRESS, it.generation, why)
        });
        let all = pending.chain(progress);
        all.filter(|_| !self.must_end()).collect()
    }

    /// Replaces the desired resources of a new Pod object with the allocated ones.
    pub(super) fn with_allocation(&mut self, pod: Arc<Pod>) -> Arc<Pod> {
        let Resize {
            allocation,
            pending,
            ..
        } = &mut self.facts.resize;
        let allocation = allocation.get_or_insert_with(|| Allocation::reported(&pod));
        let is_granted = allocation.matches(&pod);
        if is_granted {
            *pending = None;
        }
        let generation = pod.metadata.generation;
        self.resizing.is_undecided = !is_granted
            && pending
                .as_ref()
                .is_none_or(|it| it.generation != generation);
        let pod = allocation.applied_to(pod);
        if self.resizing.requests.is_none() {
            self.resizing.requests = Some(total_requests(&pod));
        }
        pod
    }

    pub(super) fn resize_decided(
        &mut self,
        now: Timestamp,
        desired: &Arc<Pod>,
        refusal: Option<Rejection>,
        out: &mut Vec<Action>,
    ) {
        if self.must_end() {
            return;
        }
        self.resizing.is_undecided = false;
        let generation = desired.metadata.generation;
        let Some(Rejection { reason, message }) = refusal else {
            self.allocate(now, desired);
            let text = summary("started", desired, generation, None);
            return self.announce(out, None, false, "ResizeStarted", text);
        };
        let known = self.facts.resize.pending.as_ref();
        if known.is_none_or(|it| it.generation != generation || it.reason != reason) {
            let text = summary(&reason, desired, generation, Some(&message));
            let event = match reason.as_str() {
                resize::INFEASIBLE => "ResizeInfeasible",
                _ => "ResizeDeferred",
            };
            self.announce(out, None, true, event, text);
        }
        self.facts.resize.pending = Some(Pending {
            generation,
            reason,
            message,
        });
    }

    fn allocate(&mut self, now: Timestamp, desired: &Arc<Pod>) {
        let allocation = Allocation::desired(desired);
        let pod_level = self.actual_resources();
        for (spec, container) in self.specs.iter().zip(&mut self.facts.containers) {
            let actual = container.actual.take().or_else(|| spec.resources.clone());
            container.actual = unless_same(
                [pod_level.as_ref(), actual.as_ref()],
                [
                    allocation.pod.as_ref(),
                    allocation.containers.get(&spec.name),
                ],
            );
        }
        self.facts.resize.progress = Some(Progress {
            generation: desired.metadata.generation,
            actual: pod_level,
            failure: None,
        });
        self.facts.resize.allocation = Some(allocation);
        self.resizing.requests = None;
        if let Some(update) = &mut self.resizing.update {
            update.is_stale = true;
        }
        self.set_pod(desired.clone(), now);
    }

    /// Stops the containers whose `resizePolicy` says so, then updates the cgroups. The pod's limits thus shrink
    /// after the old runs have ended, and grow before the new ones start.
    pub(super) fn step_resize(&mut self, now: Timestamp, out: &mut Vec<Action>) {
        let Some(progress) = &self.facts.resize.progress else {
            return;
        };
        let is_due = (progress.failure.as_ref()).is_none_or(|it| backoff::is_due(it.retry_at, now));
        for index in 0..self.specs.len() {
            let container = &self.facts.containers[index];
            let is_stopping = container.running().is_some_and(|it| it.stopping.is_some());
            if self.needs_restart(index) && !is_stopping {
                let message = format!("Container {} resize requires restart", container.name);
                self.facts.containers[index].must_restart = true;
                self.kill(index, self.container_grace(), message, out);
            }
        }
        if is_due && self.may_update_cgroups() {
            let running = self
                .facts
                .containers
                .iter()
                .filter_map(ContainerFacts::running);
            self.resizing.update = Some(Update {
                allocation: self.allocation(),
                runs: running.map(|it| it.id.clone()).collect(),
                is_stale: false,
            });
            out.push(Action::Resize);
        }
    }

    fn needs_restart(&self, index: usize) -> bool {
        let (spec, container) = (&self.specs[index], &self.facts.containers[index]);
        let progress = self.facts.resize.progress.as_ref();
        let actual = [
            progress.and_then(|it| it.actual.as_ref()),
            container.actual.as_ref(),
        ];
        let allocated = [
            self.spec().and_then(|it| it.resources.as_ref()),
            spec.resources.as_ref(),
        ];
        container.running().is_some()
            && container.actual.is_some()
            && spec.resize_policy.iter().flatten().any(|policy| {
                policy.restart_policy == "RestartContainer"
                    && changes(&policy.resource_name, actual, allocated)
            })
    }

    fn may_update_cgroups(&self) -> bool {
        let mut containers = self.facts.containers.iter().enumerate();
        self.resizing.update.is_none()
            && self.facts.sandbox.step == Step::Ready
            && !containers.any(|(index, container)| {
                let starts_outdated =
                    container.life == Life::Creating && container.actual.is_some();
                starts_outdated || self.needs_restart(index)
            })
    }

    /// Whether the next run of a container must wait for the pod's new limits.
    pub(super) fn awaits_resize(&self, index: usize) -> bool {
        let progress = self.facts.resize.progress.as_ref();
        self.facts.containers[index].actual.is_some()
            && progress.is_some_and(|it| it.failure.is_none())
    }

    pub(super) fn resize_timer(&self) -> Option<Timestamp> {
        let failure = self.facts.resize.progress.as_ref()?.failure.as_ref()?;
        self.may_update_cgroups().then_some(failure.retry_at)
    }

    pub(super) fn resized(
        &mut self,
        now: Timestamp,
        failure: Option<String>,
        out: &mut Vec<Action>,
    ) {
        let (Some(update), Some(progress)) =
            (self.resizing.update.take(), &mut self.facts.resize.progress)
        else {
            return;
        };
        let generation = progress.generation;
        if let Some(message) = failure {
            if update.is_stale {
                return;
            }
            let count = progress
                .failure
                .as_ref()
                .map_or(1, |it| it.count.saturating_add(1));
            let text = summary("error", &self.pod, generation, Some(&message));
            progress.failure = Some(Failure {
                message,
                count,
                retry_at: retry_at(now, count),
            });
            if count == 1 && !self.must_end() {
                self.announce(out, None, true, "ResizeError", text);
            }
            return;
        }
        progress.actual = update.allocation.pod;
        let pod_level = self.pod.spec.as_ref().and_then(|it| it.resources.as_ref());
        for (spec, container) in self.specs.iter().zip(&mut self.facts.containers) {
            if container
                .running()
                .is_some_and(|it| update.runs.contains(&it.id))
            {
                let actual = [
                    progress.actual.as_ref(),
                    update.allocation.containers.get(&spec.name),
                ];
                container.actual = unless_same(actual, [pod_level, spec.resources.as_ref()]);
            }
        }
        if !update.is_stale {
            self.facts.resize.progress = None;
            let text = summary("completed", &self.pod, generation, None);
            self.announce(out, None, false, "ResizeCompleted", text);
        }
    }
}

/// The pod-level resources, and a container's own.
type Levels<'a> = [Option<&'a ResourceRequirements>; 2];

/// Whether a resource changes for a container. A limit that it inherits counts, as in the kubelet's
/// `containerResourcesFromRequirements`.
fn changes(name: &str, [old_pod, old]: Levels<'_>, [new_pod, new]: Levels<'_>) -> bool {
    differs(name, old, new)
        || effective_limit(old_pod, old, name) != effective_limit(new_pod, new, name)
}

/// The value of [`ContainerFacts::actual`].
fn unless_same(actual: Levels<'_>, allocated: Levels<'_>) -> Option<ResourceRequirements> {
    let is_outdated = RESIZABLE
        .iter()
        .any(|name| changes(name, actual, allocated));
    is_outdated.then(|| actual[1].cloned().unwrap_or_default())
}

fn total_requests(pod: &Pod) -> BTreeMap<String, Quantity> {
    let spec = pod.spec.as_ref().and_then(|spec| spec.to_json_value().ok());
    let total = resource_list::pod_total(&spec.unwrap_or_default(), "requests").into_iter();
    total
        .map(|(name, amount)| (name, Quantity(amount.to_string())))
        .collect_tree()
}

/// The message of an Event, in the kubelet's format.
fn summary(what: &str, pod: &Pod, generation: Option<i64>, error: Option<&str>) -> String {
    let entry = |it: &Container| json!({"name": it.name, "resources": it.resources});
    let mut summary = json!({});
    if let Some(spec) = &pod.spec {
        if let Some(resources) = &spec.resources {
            summary["resources"] = json!(resources);
        }
        if let Some(list) = &spec.init_containers {
            summary["initContainers"] = list.iter().map(entry).collect::<Value>();
        }
        summary["containers"] = spec.containers.iter().map(entry).collect::<Value>();
    }
    summary["generation"] = generation.unwrap_or_default().into();
    if let Some(error) = error {
        summary["error"] = error.into();
    }
    format!("Pod resize {what}: {summary}")
}
