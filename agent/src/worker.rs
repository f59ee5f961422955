//! One task per pod: performs what the machine asks for.
//!
//! Watches its inbox (the Pod object, exits of its containers, changes of what its volumes are
//! made of) and the answers of the actions under way; changes sandbox, containers, volumes
//! and network of the one pod, the pod's record on disk, its status, its Events. Reacts next:
//! the status publisher.
//!
//! The order within a round is fixed: the machine decides, the record is written, then the
//! actions begin. Whatever a crash interrupts is found in the record and asked for again.

mod actions;
mod cancel;
mod devices;
mod ephemeral;
mod exits;
mod failures;
mod finished;
mod handler;
mod handles;
mod image;
mod listen;
mod networks;
mod rehearsal;
mod resize;
mod start;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_util::error::chain;
use pintle_view::resources::allocation::Allocation;
use pintle_volumes::downward::Downward;
use pintle_volumes::{Prepared, VolumeError};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::device::Devices;
use crate::pod::Message;
use crate::pod::journey::Journey;
use crate::pod::machine::{
    Action, Event, Machine, ProbeKind, Teardown, Termination, terminal_phase,
};
use crate::pod::record::{self, Record};
use crate::runtime::Exit;
use crate::status::{pod_ips, pod_status};

pub use finished::Finished;
pub use handles::{Backends, Cluster, Directories, Handles, Settings};
pub use rehearsal::Rehearsals;

/// Longest sleep of a pod that has something due by the clock, which somebody may set.
const LOOK: Duration = Duration::from_mins(1);
/// Wait before a failed update of a running pod's volumes is retried.
const REFRESH_RETRY: Duration = Duration::from_secs(30);

/// An answer of an action under way.
enum Answer {
    Event(Event),
    /// Volumes are in place, or are not.
    Volumes {
        /// This was the first time, which the machine waits for.
        asked: bool,
        result: Result<Prepared, VolumeError>,
    },
}

/// The task of one pod.
pub struct Worker {
    handles: Arc<Handles>,
    uid: String,
    machine: Machine,
    record: Record,
    journey: Journey,
    inbox: mpsc::UnboundedReceiver<Message>,
    answers: mpsc::UnboundedReceiver<Answer>,
    answer: mpsc::UnboundedSender<Answer>,
    tasks: JoinSet<()>,
    pulls: HashMap<String, AbortHandle>,
    probes: HashMap<(String, ProbeKind), AbortHandle>,
    stops: HashMap<String, AbortHandle>,
    /// Pre-stop hooks that were started, by run.
    pre_stops: HashMap<String, CancellationToken>,
    /// When a token or certificate of a volume must be renewed.
    refresh_at: Option<Timestamp>,
    /// The volumes have been prepared once.
    prepared: bool,
    /// Something that they are made of changed before that.
    changed_early: bool,
    /// Cancelled when the pod must end.
    ending: CancellationToken,
    published: Option<PodStatus>,
    /// The pod ended before this agent knew it; its status is not ours to write.
    silent: bool,
    /// Actions that go with taking the pod up.
    first: Vec<Action>,
}

impl Worker {
    /// Takes a pod up: from its record and what the runtime has, or as new.
    pub fn build(
        handles: Arc<Handles>,
        pod: &Arc<Pod>,
        inbox: mpsc::UnboundedReceiver<Message>,
    ) -> Self {
        let uid = pod.uid().to_owned();
        let directory = handles.dirs.pod(&uid);
        let (_, facts) = record::read(&directory);
        let record = Record::open(directory);
        let now = handles.cluster.clock.now();
        let observed = exits::observe(&handles.backends, &handles.dirs, pod);
        let mut facts = facts.unwrap_or_else(|| {
            let mut facts = Machine::new(pod.clone(), now).facts().clone();
            if terminal_phase(pod).is_some() && observed.shim_pid.is_none() {
                facts.terminal = true;
                facts.teardown = Teardown::Done;
            }
            facts
        });
        // A power failure may have lost the pod's record, but not those of its volumes and devices.
        if facts.teardown == Teardown::Done
            && (handles.backends.volumes.manages(&uid)
                || handles.backends.devices.holds(&uid)
                || handles.backends.secondary.holds(&uid))
        {
            facts.teardown = Teardown::Pending;
        }
        let silent = terminal_phase(pod).is_some() && facts.never_ran();
        let running = failures::running(&facts);
        finished::note_stored_status(&handles.cluster.status, pod, &facts);
        let (machine, first) = Machine::resume(pod.clone(), facts, &observed, now);
        let (answer, answers) = mpsc::unbounded_channel();
        let worker = Self {
            journey: handles.table.journeys().of(pod).unwrap_or_default(),
            handles,
            uid,
            machine,
            record,
            inbox,
            answers,
            answer,
            tasks: JoinSet::new(),
            pulls: HashMap::new(),
            probes: HashMap::new(),
            stops: HashMap::new(),
            pre_stops: HashMap::new(),
            refresh_at: None,
            prepared: false,
            changed_early: false,
            ending: CancellationToken::new(),
            published: None,
            silent,
            first,
        };
        worker.keep_missed_failures(&running, &observed);
        worker
    }

    /// The resources that the pod is granted.
    pub fn allocation(&self) -> Allocation {
        self.machine.allocation()
    }

    /// Runs until nothing is left of the pod, or until `shutdown`, which leaves it running. Returns early with a pod
    /// that has finished and needs no worker until its object changes.
    pub async fn run(mut self, shutdown: CancellationToken) -> Option<Finished> {
        self.correct_limits().await;
        let first = std::mem::take(&mut self.first);
        self.carry_out(first, false);
        let mut linger = finished::Linger::new(self.machine.pod());
        while !self.machine.is_finished() {
            let wake = self.wake();
            let idle_until = linger.until(self.machine.pod(), self.is_idle());
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return None,
                Some(answer) = self.answers.recv() => self.answered(answer),
                message = self.inbox.recv() => match message {
                    Some(message) => self.told(message),
                    None => return None,
                },
                Some(ended) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    // The machine would wait for its answer for ever. The manager starts another worker.
                    if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                        std::panic::resume_unwind(panic);
                    }
                }
                () = wait(wake) => self.timer(),
                () = finished::settle(&self.handles.cluster.status, &self.uid, idle_until) => {
                    return Some(self.into_finished());
                }
            }
        }
        self.handles.cluster.status.forget(&self.uid);
        self.handles.table.remove(&self.uid);
        None
    }

    /// How long until something is due.
    fn wake(&self) -> Option<Duration> {
        let due = [self.machine.next_timer(), self.refresh_at]
            .into_iter()
            .flatten()
            .min()?;
        // A timer never rings early.
        let left = self.handles.cluster.clock.until(due) + Duration::from_millis(1);
        Some(left.min(LOOK))
    }

    fn timer(&mut self) {
        let now = self.handles.cluster.clock.now();
        // Tokens are renewed daily at least, so a later time means that the clock was set back.
        let latest = pintle_view::clock::add(now, Duration::from_hours(25));
        if self.refresh_at.is_some_and(|at| at <= now || at > latest) {
            self.refresh_at = None;
            // After the teardown it would create the volumes again.
            if self.machine.facts().teardown == Teardown::Pending {
                self.prepare_volumes(false);
            }
        }
        self.apply(Event::Tick);
    }

    fn refresh_volumes(&mut self) {
        if !self.prepared {
            self.changed_early = true;
        } else if !self.machine.must_end() {
            self.prepare_volumes(false);
        }
    }

    fn told(&mut self, message: Message) {
        match message {
            Message::Spec(pod) => {
                let labels_changed = self.machine.pod().metadata.labels != pod.metadata.labels
                    || self.machine.pod().metadata.annotations != pod.metadata.annotations;
                let stored = pod.status.clone();
                if self.silent && terminal_phase(&pod).is_none() {
                    // A restore has undone the pod's final status.
                    (self.silent, self.published) = (false, None);
                }
                self.apply(Event::Spec(pod));
                if let Some(stored) = stored {
                    self.handles.cluster.status.compare(&self.uid, &stored);
                }
                if labels_changed {
                    self.refresh_volumes();
                }
            }
            Message::Resize { desired, refusal } => {
                let is_admitted = refusal.is_none();
                self.apply(Event::Resize { desired, refusal });
                if is_admitted {
                    // Downward API volumes show the allocated resources.
                    self.refresh_volumes();
                }
            }
            Message::Gone => self.apply(Event::Gone),
            Message::Vanished => self.apply(Event::Vanished),
            Message::Source { kind, name } => {
                if pintle_volumes::pod::has_files_from(self.machine.pod(), kind, &name) {
                    self.refresh_volumes();
                }
                self.apply(Event::Retry);
            }
            Message::Certificates => {
                self.refresh_volumes();
                self.apply(Event::Retry);
            }
            Message::Exited { id, exit } => {
                let exit = self.termination(&id, &exit);
                self.apply(Event::ContainerExited { id, exit });
            }
            Message::SandboxGone => self.apply(Event::SandboxGone),
            Message::Disrupt { uid, .. } if uid != self.uid => {}
            Message::Disrupt {
                grace, disruption, ..
            } => self.apply(Event::Disrupt { grace, disruption }),
            Message::Devices if !Devices::may_concern(self.machine.pod()) => {}
            Message::Devices | Message::Retry => self.apply(Event::Retry),
        }
    }

    fn answered(&mut self, answer: Answer) {
        match answer {
            Answer::Event(event) => self.apply(event),
            Answer::Volumes { asked, result } => match result {
                Ok(prepared) => {
                    self.prepared = true;
                    self.refresh_at = prepared.refresh_at;
                    // The files were written before the wait for persistent volumes.
                    if std::mem::take(&mut self.changed_early) && !self.machine.must_end() {
                        self.prepare_volumes(asked);
                    } else if asked {
                        self.apply(Event::VolumesReady);
                    }
                }
                Err(error) => {
                    let message = volume_words(&error);
                    if asked {
                        self.apply(Event::VolumesFailed { message });
                    } else {
                        tracing::warn!(pod = self.uid, message, "failed to refresh volumes");
                        if !self.machine.must_end() {
                            let now = self.handles.cluster.clock.now();
                            self.refresh_at = Some(pintle_view::clock::add(now, REFRESH_RETRY));
                        }
                    }
                }
            },
        }
    }

    fn apply(&mut self, event: Event) {
        tracing::trace!(pod = self.uid, ?event, "event");
        let generation = self.machine.pod().metadata.generation;
        let containers = self.machine.facts().containers.len();
        let now = self.handles.cluster.clock.now();
        self.journey.event(&event, &self.machine, now);
        self.keep_failures(&event, now);
        let is_preparation = matches!(
            event,
            Event::VolumesReady | Event::ImageReady { .. } | Event::SandboxStarted { .. }
        );
        let actions = self.machine.apply(now, event);
        let is_repeatable = is_preparation
            && !self.machine.must_end()
            && actions.iter().all(|it| matches!(it, Action::AttachNetwork));
        let meta = &self.machine.pod().metadata;
        // `kubectl debug` waits for the status of the container that it added.
        let is_debugged = self.machine.facts().containers.len() > containers;
        if meta.generation != generation && meta.deletion_timestamp.is_none() && !is_debugged {
            self.handles.cluster.status.spec_changed(&self.uid);
        }
        self.carry_out(actions, is_repeatable);
    }

    /// A round that `is_repeatable` is recorded with the next one. A new agent gets the same result without it: it asks the
    /// runtime for the sandbox, and prepares image, volumes and network again. The teardown always undoes all of them.
    fn carry_out(&mut self, actions: Vec<Action>, is_repeatable: bool) {
        self.publish();
        if self.machine.must_end() {
            self.ending.cancel();
        }
        if self.machine.is_finished() {
            // The record went with the pod's directory.
            return;
        }
        if !is_repeatable
            && let Err(error) = self.record.keep(self.machine.pod(), self.machine.facts())
        {
            tracing::error!(
                pod = self.uid,
                error = chain(&error),
                "failed to write the pod's record; a crash now may leak resources"
            );
        }
        for action in actions {
            tracing::debug!(pod = self.uid, ?action, "action");
            let now = self.handles.cluster.clock.now();
            self.journey.action(&action, &self.machine, now);
            self.perform(action);
        }
    }

    /// Tells the status when it changed.
    fn publish(&mut self) {
        let pod = self.machine.pod().clone();
        let host = self.handles.settings.address.reported();
        let now = self.handles.cluster.clock.now();
        let mut status = pod_status(&self.machine, &host, now);
        self.journey.status(&status, now);
        let container = |name: &str| self.machine.container(name);
        self.handles
            .backends
            .volumes
            .report_mounts(self.machine.pod(), container, &mut status);
        let before = self.published.as_ref().or(pod.status.as_ref());
        self.handles
            .backends
            .devices
            .report(self.machine.pod(), &mut status, before);
        let sandbox = || self.handles.backends.sandboxes.sandbox(&self.uid);
        crate::status::users::report(&mut status, before, sandbox);
        self.handles.table.update(
            &self.uid,
            &self.machine,
            &status,
            self.handles.dirs.logs(&pod),
        );
        (self.handles.backends.devices).defer_end(&pod, &mut status, before);
        if self.published.as_ref() == Some(&status) {
            return;
        }
        self.machine
            .set_conditions(status.conditions.clone().unwrap_or_default());
        self.published = Some(status.clone());
        if self.silent || self.machine.facts().gone {
            return;
        }
        if pintle_view::static_pod::is_static(&pod) {
            return self.handles.cluster.state.set_static_status(&pod, status);
        }
        let meta = &pod.metadata;
        self.handles
            .cluster
            .status
            .publish(meta.namespace(), meta.name(), &self.uid, status);
    }

    fn downward(&self) -> Downward {
        let host_ips = self.handles.settings.address.reported();
        Downward {
            pod_ips: pod_ips(&self.machine, &host_ips).to_vec(),
            host_ips,
            node: self.handles.settings.resources,
        }
    }

    fn termination(&self, id: &str, exit: &Exit) -> Termination {
        let container = self
            .machine
            .containers()
            .find(|(_, facts)| self.machine.run_id(&facts.name, facts.attempt) == id);
        exits::termination(
            &self.handles.backends,
            &self.handles.dirs,
            self.machine.pod(),
            container.map(|(spec, facts)| (spec, facts.attempt)),
            id,
            exit,
        )
    }
}

/// Waits for a timer, or for ever.
async fn wait(wake: Option<Duration>) {
    match wake {
        Some(wake) => tokio::time::sleep(wake).await,
        None => std::future::pending().await,
    }
}

/// `MountVolume.SetUp failed for volume "v" : configmap "m" not found`.
fn volume_words(error: &VolumeError) -> String {
    chain(error)
}
