//! When each pod arrived on this node, and how long each phase of its first start took.
//!
//! The manager and the workers record what they do; the `/journey` page reads it. The record is in memory only and
//! lasts as long as the Pod object. It has a fixed number of phases per container, and is closed when the pod is first
//! ready. Nothing is recorded for a pod that an earlier agent had, because its first start was not observed.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use pintle_kube_types::access::prelude::*;
use pintle_metrics::node::{POD_START, POD_WORKER};
use pintle_view::pod::key;
use serde::Serialize;

use super::machine::{Action, ContainerFacts, Event, Life, Machine, Role, Termination};

const MAX_ERROR_BYTES: usize = 256;

/// The journeys of the node's pods, by `namespace/name`. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journeys(Arc<Mutex<BTreeMap<String, Journey>>>);

/// The recording end of one pod's timeline. The default records nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journey(Arc<Mutex<Timeline>>);

/// What is known of a pod's first start. Times are microseconds since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Timeline {
    uid: String,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    received_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ready_us: Option<i64>,
    phases: Vec<Span>,
    /// Whether the pod is counted in [`POD_WORKER`].
    #[serde(skip)]
    has_synced: bool,
    /// Whether the pod is counted in [`POD_START`].
    #[serde(skip)]
    has_run: bool,
}

/// A part of a pod's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Phase {
    Admission,
    Volumes,
    Sandbox,
    Network,
    Pull,
    /// Creating and starting a container.
    Start,
    /// The run of an init container.
    Init,
    /// From the start of the last regular container until the pod is ready.
    Readiness,
}

/// A phase from its first attempt to its first success.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Span {
    name: Phase,
    #[serde(skip_serializing_if = "String::is_empty")]
    container: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    image: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cached: Option<bool>,
    start_us: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_us: Option<i64>,
    attempts: u32,
    failures: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Journeys {
    /// The journey of a pod, which begins if the pod is new. `received` is `None` if an earlier agent had the pod.
    pub(crate) fn receive(
        &self,
        pod: &Pod,
        received: impl FnOnce() -> Option<Timestamp>,
    ) -> Journey {
        if let Some(known) = self.of(pod) {
            return known;
        }
        let journey = Journey(Arc::new(Mutex::new(Timeline {
            uid: pod.uid().to_owned(),
            name: pod.name().to_owned(),
            received_us: received().map(Timestamp::as_microsecond),
            ..Timeline::default()
        })));
        self.0.lock().insert(key(&pod.metadata), journey.clone());
        journey
    }

    pub(crate) fn of(&self, pod: &Pod) -> Option<Journey> {
        let journey = self.0.lock().get(&key(&pod.metadata))?.clone();
        let is_same = pod.metadata.uid.as_ref() == Some(&journey.0.lock().uid);
        is_same.then_some(journey)
    }

    /// Replaces the timeline of a pod without a worker by a copy, which has no spare capacity.
    pub(super) fn reallocate(&self, key: &str) {
        let mut all = self.0.lock();
        if let Some(journey) = all.remove(key) {
            let copy = Timeline::clone(&journey.0.lock());
            all.insert(key.to_owned(), Journey(Arc::new(Mutex::new(copy))));
        }
    }

    pub(crate) fn remove(&self, key: &str) {
        self.0.lock().remove(key);
    }

    /// The timelines of a namespace's pods whose UIDs match.
    pub(crate) fn select(&self, namespace: &str, matches: impl Fn(&str) -> bool) -> Vec<Timeline> {
        let prefix = format!("{namespace}/");
        let all = self.0.lock();
        all.range(prefix.clone()..)
            .take_while(|(key, _)| key.starts_with(&prefix))
            .filter_map(|(_, journey)| {
                let timeline = journey.0.lock();
                matches(&timeline.uid).then(|| timeline.clone())
            })
            .collect()
    }
}

impl Journey {
    /// Changes the timeline if it is still open.
    fn record(&self, change: impl FnOnce(&mut Timeline)) {
        let mut timeline = self.0.lock();
        if timeline.received_us.is_some() && timeline.ready_us.is_none() {
            change(&mut timeline);
        }
    }

    /// An attempt at a phase of the whole pod begins.
    pub(crate) fn begin(&self, phase: Phase, now: Timestamp) {
        self.record(|timeline| timeline.begin(phase, "", now));
    }

    pub(crate) fn end(&self, phase: Phase, now: Timestamp) {
        self.record(|timeline| timeline.end(phase, "", now));
    }

    pub(crate) fn fail(&self, phase: Phase, error: &str) {
        self.record(|timeline| timeline.fail(phase, "", error));
    }

    /// Notes whether the image of a container was already present.
    pub(crate) fn set_cached(&self, container: &str, cached: bool) {
        self.record(|timeline| {
            if let Some(span) = timeline.unfinished(Phase::Pull, container) {
                span.cached = Some(cached);
            }
        });
    }

    /// The worker is about to perform an action.
    pub(crate) fn action(&self, action: &Action, machine: &Machine, now: Timestamp) {
        let is_own = |name: &str| {
            let mut all = machine.facts().containers.iter();
            all.any(|it| it.name == name && it.role != Role::Ephemeral)
        };
        self.record(|timeline| match action {
            Action::PrepareVolumes => timeline.begin(Phase::Volumes, "", now),
            Action::StartSandbox { .. } => timeline.begin(Phase::Sandbox, "", now),
            Action::AttachNetwork => timeline.begin(Phase::Network, "", now),
            Action::PullImage { container } if is_own(container) => {
                timeline.begin(Phase::Pull, container, now);
                if let Some(span) = timeline.unfinished(Phase::Pull, container) {
                    span.image = machine.container(container).and_then(|it| it.image.clone());
                }
            }
            Action::StartContainer { container, .. } if is_own(container) => {
                timeline.begin(Phase::Start, container, now);
            }
            _ => {}
        });
    }

    /// The machine is about to take an event.
    pub(crate) fn event(&self, event: &Event, machine: &Machine, now: Timestamp) {
        let run = |id: &str| {
            let mut all = machine.facts().containers.iter();
            all.find(|it| it.is_alive() && machine.run_id(&it.name, it.attempt) == id)
        };
        self.record(|timeline| match event {
            Event::VolumesReady => timeline.end(Phase::Volumes, "", now),
            Event::VolumesFailed { message } => timeline.fail(Phase::Volumes, "", message),
            Event::SandboxStarted { .. } => timeline.end(Phase::Sandbox, "", now),
            Event::SandboxFailed { message }
            | Event::ClaimsFailed { message }
            | Event::Rejected { message, .. } => {
                timeline.fail(Phase::Sandbox, "", message);
            }
            Event::NetworkReady { .. } => timeline.end(Phase::Network, "", now),
            Event::NetworkFailed { message } => timeline.fail(Phase::Network, "", message),
            Event::ImageReady { container, .. } => timeline.end(Phase::Pull, container, now),
            Event::ImageFailed {
                container, message, ..
            } => timeline.fail(Phase::Pull, container, message),
            Event::ContainerFailed {
                container, message, ..
            } => timeline.fail(Phase::Start, container, message),
            Event::ContainerStarted { id, .. } => {
                if let Some(container) = run(id) {
                    timeline.started(container, machine, now);
                }
            }
            Event::ContainerExited { id, exit } => {
                if let Some(container) = run(id) {
                    // The exit may overtake the result of the start.
                    timeline.started(container, machine, now);
                    timeline.exited(container, exit, now);
                }
            }
            _ => {}
        });
    }

    /// The worker has computed a status.
    pub(crate) fn status(&self, status: &PodStatus, now: Timestamp) {
        self.record(|timeline| {
            timeline.observe(status, now);
            if status.is_ready() {
                timeline.end(Phase::Readiness, "", now);
                timeline.ready_us = Some(now.as_microsecond());
                timeline.phases.shrink_to_fit();
            }
        });
    }
}

impl Timeline {
    /// Adds the pod to the kubelet's histograms, once to each.
    fn observe(&mut self, status: &PodStatus, now: Timestamp) {
        let micros = now.as_microsecond() - self.received_us.unwrap_or_default();
        let seconds = SignedDuration::from_micros(micros.max(0)).as_secs_f64();
        let ends_sync =
            |it: &Span| it.failures > 0 || it.name == Phase::Start && it.end_us.is_some();
        if !self.has_synced && self.phases.iter().any(ends_sync) {
            self.has_synced = true;
            POD_WORKER.with(["create"]).observe(seconds);
        }
        if !self.has_run && matches!(status.phase.as_deref(), Some("Running" | "Succeeded")) {
            self.has_run = true;
            POD_START.with([]).observe(seconds);
        }
    }

    fn span(&mut self, phase: Phase, container: &str) -> Option<&mut Span> {
        let mut all = self.phases.iter_mut();
        all.find(|span| span.name == phase && span.container == container)
    }

    fn unfinished(&mut self, phase: Phase, container: &str) -> Option<&mut Span> {
        let span = self.span(phase, container);
        span.filter(|span| span.end_us.is_none())
    }

    fn begin(&mut self, phase: Phase, container: &str, now: Timestamp) {
        match self.span(phase, container) {
            Some(span) if span.end_us.is_some() => {}
            Some(span) => span.attempts = span.attempts.saturating_add(1),
            None => self.phases.push(Span {
                name: phase,
                container: container.to_owned(),
                image: None,
                cached: None,
                start_us: now.as_microsecond(),
                end_us: None,
                attempts: 1,
                failures: 0,
                error: None,
            }),
        }
    }

    fn end(&mut self, phase: Phase, container: &str, now: Timestamp) {
        if let Some(span) = self.unfinished(phase, container) {
            span.end_us = Some(now.as_microsecond());
            span.error = None;
        }
    }

    fn fail(&mut self, phase: Phase, container: &str, error: &str) {
        if let Some(span) = self.unfinished(phase, container) {
            span.failures = span.failures.saturating_add(1);
            let characters = error.char_indices();
            let kept = characters.take_while(|(at, it)| at + it.len_utf8() <= MAX_ERROR_BYTES);
            span.error = Some(kept.map(|(_, it)| it).collect());
        }
    }

    fn started(&mut self, container: &ContainerFacts, machine: &Machine, now: Timestamp) {
        if container.life != Life::Creating {
            return;
        }
        self.end(Phase::Start, &container.name, now);
        let mut all = machine.facts().containers.iter();
        let is_last =
            all.all(|it| it.role != Role::Main || it.name == container.name || it.has_run());
        match container.role {
            Role::Init => self.begin(Phase::Init, &container.name, now),
            Role::Main if is_last => self.begin(Phase::Readiness, "", now),
            Role::Main | Role::Sidecar | Role::Ephemeral => {}
        }
    }

    fn exited(&mut self, container: &ContainerFacts, exit: &Termination, now: Timestamp) {
        let (name, code) = (&container.name, exit.exit_code);
        let error = || format!("container {name} exited with code {code} ({})", exit.reason);
        match (container.role, exit.succeeded()) {
            (Role::Init, true) => self.end(Phase::Init, name, now),
            (Role::Init, false) => self.fail(Phase::Init, name, &error()),
            (Role::Main, false) => self.fail(Phase::Readiness, "", &error()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
