//! A pod's whole life as a pure state machine: state × event → actions.
//!
//! Watches the events the worker hands in; changes nothing but its own [`Facts`]. It looks
//! for the difference between what the Pod asks for and what is there, and asks the worker
//! for the actions that close it. Reacts next: the worker, which performs the actions and
//! answers each with an event.
//!
//! ```text
//!             ┌── volumes ──┐
//!  new ──────▶├── images ───┼─▶ init containers ─▶ containers ─▶ (restart with back-off)
//!             └── sandbox ──┤                                      │
//!                   network ┘                     deletion, deadline, completion, eviction
//!                                                                  ▼
//!     gone ◀─ remove data ◀─ finalize ◀─ tear down ◀─ stop containers (hook, TERM, grace, KILL)
//! ```
//!
//! The machine is level-triggered: an event only updates facts, and `step` asks for
//! whatever is missing and not on its way. So it does not matter in which order events come,
//! and a machine built from the facts an earlier agent wrote carries on where that one was.

mod disrupt;
mod ephemeral;
mod event;
mod facts;
mod resize;
mod restart_all;
mod resume;
mod run;
mod stop;
mod take;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Probe};
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_util::backoff::Backoff;
use pintle_view::{Announcement, clock};
use sha2::{Digest, Sha256};

pub use disrupt::Disruption;
pub use event::{Action, Event, ImageFailure, ProbeKind, StartFailure, Termination};
pub use facts::{
    ContainerFacts, Facts, Failure, Finalize, Image, Life, Role, Running, Sandbox, Step, Stop,
    Teardown,
};
pub use resize::Resize;
pub(crate) use restart_all::RESTARTING_ALL;
pub use resume::{Observed, ObservedContainer};

use self::resize::Resizing;
use super::backoff;

/// Waits between tries of a failed step: 1 s doubling to 16 s.
const STEP_RETRY: Backoff = Backoff::from_millis(1_000, 16_000);
/// Wait before a container that could not be configured or created is tried again.
const FAILURE_RETRY: Duration = Duration::from_secs(10);
/// How long `ErrImagePull` is shown before it becomes `ImagePullBackOff`.
const PULL_ERROR_SHOWN: Duration = Duration::from_secs(2);
/// Wait before the control plane is asked again to remove an object.
const FINALIZE_RETRY: Duration = Duration::from_secs(1);

/// Prefix of the ids of containers' runs in a pod's status, as `containerd://` elsewhere.
pub(crate) const ID_SCHEME: &str = "pintle://";

/// The life of one pod.
#[derive(Clone, Debug)]
pub struct Machine {
    pod: Arc<Pod>,
    specs: Vec<Container>,
    facts: Facts,
    /// The machine is shutting down, and nothing starts any more. Not recorded.
    suspension: Option<Stop>,
    resizing: Resizing,
    /// The last init container or sidecar that was started in this sandbox. Not recorded.
    last_init: Option<usize>,
    /// Why the volumes are not ready. Not recorded.
    volume_failure: Option<String>,
}

impl Machine {
    /// A pod nobody has begun with.
    pub fn new(pod: Arc<Pod>, now: Timestamp) -> Self {
        // The start time outlives a lost record (`updateStatusInternal`), and so does the deadline.
        let started = pod.status.as_ref().and_then(|it| it.start_time.as_ref());
        let mut machine = Self {
            pod: pod.clone(),
            specs: Vec::new(),
            facts: Facts::new(started.map_or(now, |at| at.0)),
            suspension: None,
            resizing: Resizing::default(),
            last_init: None,
            volume_failure: None,
        };
        machine.set_pod(pod, now);
        machine
    }

    /// Takes an event in and says what is to be done.
    pub fn apply(&mut self, now: Timestamp, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        self.take(now, event, &mut actions);
        self.step(now, &mut actions);
        actions
    }

    /// The Pod as last seen, with its allocated resources in place of the desired ones.
    pub fn pod(&self) -> &Arc<Pod> {
        &self.pod
    }

    /// Why the last attempt to set up the volumes failed, if it did.
    pub fn volume_failure(&self) -> Option<&str> {
        self.volume_failure.as_deref()
    }

    /// What is known.
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Keeps the conditions just published, for the transition times of the next ones.
    pub fn set_conditions(&mut self, conditions: Vec<k8s_openapi::api::core::v1::PodCondition>) {
        self.facts.conditions = conditions;
    }

    /// The spec of a container, and what is known of it.
    pub fn containers(&self) -> impl Iterator<Item = (&Container, &ContainerFacts)> {
        self.specs.iter().zip(&self.facts.containers)
    }

    /// The spec of the container with this name.
    pub fn container(&self, name: &str) -> Option<&Container> {
        self.specs.iter().find(|spec| spec.name == name)
    }

    /// Nothing is left of the pod.
    pub fn is_finished(&self) -> bool {
        self.facts.finalize == Finalize::Removed
    }

    /// When a [`Event::Tick`] is due.
    pub fn next_timer(&self) -> Option<Timestamp> {
        if self.must_end() || self.suspension.is_some() {
            return self.stop_timer();
        }
        self.run_timer()
    }

    /// Whether the containers must go, for whatever reason.
    pub fn must_end(&self) -> bool {
        self.facts.stop.is_some() || self.facts.terminal
    }

    fn step(&mut self, now: Timestamp, out: &mut Vec<Action>) {
        self.check_deadline(now, out);
        if self.suspension.is_some() {
            self.stop_containers(now, out);
        } else if !self.must_end() {
            self.step_run(now, out);
        }
        // Running may have found that the pod is complete.
        if self.must_end() {
            self.step_stop(now, out);
        }
    }

    /// `activeDeadlineSeconds`, as the kubelet's active deadline handler.
    fn check_deadline(&mut self, now: Timestamp, out: &mut Vec<Action>) {
        if self.deadline().is_some_and(|deadline| deadline <= now) && !self.must_end() {
            let reason = "DeadlineExceeded";
            let message = "Pod was active on the node longer than the specified deadline";
            self.announce(out, None, false, reason, message.to_owned());
            self.facts.stop = Some(Stop {
                since: now,
                grace: self.spec_grace(),
                reason: Some(reason.to_owned()),
                message: Some(message.to_owned()),
            });
        }
    }

    fn deadline(&self) -> Option<Timestamp> {
        let seconds = self.spec()?.active_deadline_seconds?;
        let seconds = u64::try_from(seconds).unwrap_or_default();
        Some(clock::add(
            self.facts.start_time,
            Duration::from_secs(seconds),
        ))
    }

    /// Adopts a Pod object: its containers become facts, in order.
    fn set_pod(&mut self, pod: Arc<Pod>, now: Timestamp) {
        let pod = self.with_allocation(pod);
        self.specs.clear();
        let Some(spec) = pod.spec.as_ref() else {
            self.pod = pod;
            return;
        };
        let mut roles = Vec::new();
        for container in spec.init_containers.iter().flatten() {
            let sidecar = container.is_sidecar();
            roles.push(if sidecar { Role::Sidecar } else { Role::Init });
            self.specs.push(container.clone());
        }
        for container in &spec.containers {
            roles.push(Role::Main);
            self.specs.push(container.clone());
        }
        for container in pintle_view::resources::ephemeral_containers(&pod) {
            roles.push(Role::Ephemeral);
            self.specs.push(container);
        }
        let mut known = std::mem::take(&mut self.facts.containers);
        for (container, role) in self.specs.iter().zip(roles) {
            let old = known
                .iter()
                .position(|facts| facts.name == container.name)
                .map(|index| known.swap_remove(index));
            self.facts
                .containers
                .push(old.unwrap_or_else(|| new_container(container, role)));
        }
        self.pod = pod;
        if terminal_phase(&self.pod).is_some() && !self.must_end() {
            // The control plane gave the pod up, e.g. while this node was unreachable.
            let status = self.pod.status.as_ref();
            self.facts.stop = Some(Stop {
                since: now,
                grace: self.spec_grace(),
                reason: status.and_then(|status| status.reason.clone()),
                message: status.and_then(|status| status.message.clone()),
            });
        }
        if let Some(meta) = Some(&self.pod.metadata)
            && meta.deletion_timestamp.is_some()
        {
            let grace = meta
                .deletion_grace_period_seconds
                .and_then(|seconds| u64::try_from(seconds).ok())
                .map_or_else(|| self.spec_grace(), Duration::from_secs);
            self.stop_within(now, grace);
        }
    }

    /// Asks for an end within `grace`, or sooner when that is already asked for.
    fn stop_within(&mut self, now: Timestamp, grace: Duration) {
        let grace = grace.max(Duration::from_secs(1));
        match &mut self.facts.stop {
            None => {
                self.facts.stop = Some(Stop {
                    since: now,
                    grace,
                    reason: None,
                    message: None,
                });
            }
            Some(stop) => {
                let total = clock::elapsed(stop.since, now) + grace;
                stop.grace = stop.grace.min(total);
            }
        }
    }

    fn spec(&self) -> Option<&PodSpec> {
        self.pod.spec.as_ref()
    }

    fn uid(&self) -> &str {
        self.pod.uid()
    }

    /// The grace period of the whole pod, which is at least a second.
    fn spec_grace(&self) -> Duration {
        self.container_grace().max(Duration::from_secs(1))
    }

    /// `terminationGracePeriodSeconds`, for a container that is stopped alone. With 0, it runs no pre-stop hook.
    fn container_grace(&self) -> Duration {
        pintle_view::pod::termination_grace(&self.pod)
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.facts
            .containers
            .iter()
            .position(|container| container.name == name)
    }

    fn position_of_run(&self, id: &str) -> Option<usize> {
        self.facts
            .containers
            .iter()
            .position(|container| container.running().is_some_and(|running| running.id == id))
    }

    /// The id of a container's run: 64 hex digits that follow from the pod, the name and the
    /// attempt, so that a run begun just before a crash is found again after it.
    pub fn run_id(&self, name: &str, attempt: u32) -> String {
        let mut hash = Sha256::new();
        hash.update(self.uid());
        hash.update([0]);
        hash.update(name);
        hash.update([0]);
        hash.update(attempt.to_le_bytes());
        hex::encode(hash.finalize())
    }

    /// `spec.containers{name}`, for Events.
    pub fn field_path_of(&self, name: &str) -> Option<String> {
        self.field_path(self.position(name)?)
    }

    fn field_path(&self, index: usize) -> Option<String> {
        let container = self.facts.containers.get(index)?;
        let list = match container.role {
            Role::Init | Role::Sidecar => "initContainers",
            Role::Main => "containers",
            Role::Ephemeral => "ephemeralContainers",
        };
        Some(format!("spec.{list}{{{}}}", container.name))
    }

    fn announce(
        &self,
        out: &mut Vec<Action>,
        index: Option<usize>,
        warning: bool,
        reason: &'static str,
        message: String,
    ) {
        out.push(Action::Announce(Announcement {
            warning,
            reason,
            message,
            field_path: index.and_then(|index| self.field_path(index)),
        }));
    }

    fn has_post_start(&self, index: usize) -> bool {
        self.specs[index]
            .lifecycle
            .as_ref()
            .is_some_and(|lifecycle| lifecycle.post_start.is_some())
    }

    fn has_pre_stop(&self, index: usize) -> bool {
        self.specs[index]
            .lifecycle
            .as_ref()
            .is_some_and(|lifecycle| lifecycle.pre_stop.is_some())
    }

    fn probe(&self, index: usize, kind: ProbeKind) -> Option<&Probe> {
        let spec = &self.specs[index];
        match kind {
            ProbeKind::Startup => spec.startup_probe.as_ref(),
            ProbeKind::Liveness => spec.liveness_probe.as_ref(),
            ProbeKind::Readiness => spec.readiness_probe.as_ref(),
        }
    }

    /// Whether a container that ended is to run again, were it not for back-off.
    fn restarts(&self, index: usize) -> bool {
        let container = &self.facts.containers[index];
        let Some(exit) = container.exited() else {
            return false;
        };
        if container.must_restart && container.role == Role::Main {
            return true;
        }
        let spec = &self.specs[index];
        // An init container that succeeded is done, whatever its policy (`computeInitContainerActions`).
        let is_done = self.facts.init_succeeded(container);
        if container.role != Role::Ephemeral
            && let Some(action) = matching_rule(spec, exit.exit_code)
        {
            return (action == "Restart" && !is_done) || action == "RestartAllContainers";
        }
        match self.restart_policy(index) {
            Some("Never") => false,
            Some("OnFailure") if container.role != Role::Init => !exit.succeeded(),
            _ => !is_done,
        }
    }

    /// Whether neither a policy nor a rule restarts this container.
    pub(crate) fn runs_once(&self, index: usize) -> bool {
        let rules = self.specs[index].restart_policy_rules.as_ref();
        self.restart_policy(index) == Some("Never") && rules.is_none_or(Vec::is_empty)
    }

    /// A container's own policy, or else the pod's.
    fn restart_policy(&self, index: usize) -> Option<&str> {
        if self.facts.containers[index].role == Role::Ephemeral {
            return Some("Never");
        }
        let own = self.specs[index].restart_policy.as_deref();
        own.or_else(|| self.spec()?.restart_policy.as_deref())
    }
}

/// `name_namespace(uid)`, as the kubelet's messages name a pod.
pub(crate) fn full_name(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let [name, namespace, uid] =
        [&meta.name, &meta.namespace, &meta.uid].map(|it| it.as_deref().unwrap_or_default());
    format!("{name}_{namespace}({uid})")
}

/// The phase that the API has for a pod, if it is one that a pod never leaves.
pub fn terminal_phase(pod: &Pod) -> Option<&'static str> {
    let phase = if pod.phase() == "Succeeded" {
        "Succeeded"
    } else {
        "Failed"
    };
    pod.has_ended().then_some(phase)
}

/// The action of the first `restartPolicyRules` entry that an exit code matches.
fn matching_rule(spec: &Container, code: i32) -> Option<&str> {
    spec.restart_policy_rules
        .iter()
        .flatten()
        .find(|rule| {
            rule.exit_codes.as_ref().is_some_and(|codes| {
                let listed = codes.values.iter().flatten().any(|value| *value == code);
                match codes.operator.as_str() {
                    "In" => listed,
                    "NotIn" => !listed,
                    _ => false,
                }
            })
        })
        .map(|rule| rule.action.as_str())
}

fn new_container(spec: &Container, role: Role) -> ContainerFacts {
    ContainerFacts {
        name: spec.name.clone(),
        role,
        image: Image::Unknown,
        life: Life::Waiting,
        attempt: 0,
        last: None,
        backoff: backoff::Backoff::default(),
        pull_backoff: backoff::Backoff::default(),
        failure: None,
        must_restart: false,
        pre_stop_begun: false,
        actual: None,
        image_reference: spec.image.clone().unwrap_or_default(),
    }
}

/// When a step that failed for the `failures`-th time is tried again.
fn retry_at(now: Timestamp, failures: u32) -> Timestamp {
    clock::add(now, STEP_RETRY.delay(failures.saturating_sub(1)))
}
