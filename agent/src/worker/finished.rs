//! Ends the worker of a pod that has finished.
//!
//! `maxPods` does not count such pods, and a cluster keeps thousands of them. A worker is several times as large as its
//! pod. The manager starts another one from the pod's record when the object changes, as after a restart of the agent.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_view::static_pod::is_static;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::Worker;
use crate::pod::Message;
use crate::pod::machine::{Facts, Finalize, Teardown};
use crate::status::StatusPublisher;

/// A Job's controller removes its finalizer right after the pod has ended, and a deleted pod is about to go.
/// Either would need the next worker.
const LINGER: Duration = Duration::from_secs(2);

/// What the worker of a finished pod hands back.
pub struct Finished {
    /// The object as the worker last saw it.
    pub pod: Arc<Pod>,
    /// The messages that arrived while it exited.
    pub inbox: mpsc::UnboundedReceiver<Message>,
}

/// When an idle worker exits. Each one that waits is memory among which the finished pods are scattered, and which then
/// never returns to the kernel.
pub(super) struct Linger {
    /// An agent that restarts among thousands of finished pods must not hold all their workers at once.
    had_ended: bool,
    idle_since: Option<Instant>,
}

impl Linger {
    /// For the worker that starts with this object.
    pub(super) fn new(pod: &Pod) -> Self {
        Self {
            had_ended: pod.has_ended(),
            idle_since: None,
        }
    }

    /// `None` while the worker is busy. Messages do not extend the time: most are about other pods.
    pub(super) fn until(&mut self, pod: &Pod, is_idle: bool) -> Option<Instant> {
        self.idle_since = is_idle.then(|| self.idle_since.unwrap_or_else(Instant::now));
        let has_finalizer = pod.metadata.finalizers.iter().flatten().next().is_some();
        let waits = (has_finalizer || pod.is_deleting()) && !self.had_ended;
        (self.idle_since).map(|since| if waits { since + LINGER } else { since })
    }
}

/// Keeps the next worker of a finished pod from sending the status that is already stored.
pub(super) fn note_stored_status(publisher: &StatusPublisher, pod: &Pod, facts: &Facts) {
    if facts.teardown == Teardown::Done
        && pod.has_ended()
        && !is_static(pod)
        && let Some(status) = &pod.status
    {
        publisher.known(pod.namespace(), pod.name(), pod.uid(), status.clone());
    }
}

/// Waits for this instant, if there is one, and then until the pod's last status is stored.
pub(super) async fn settle(publisher: &StatusPublisher, uid: &str, at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
    publisher.forget_once_stored(uid).await;
}

impl Worker {
    /// Whether only a change of the object can give it more work, and the record holds all that it knows.
    pub(super) fn is_idle(&self) -> bool {
        let (pod, facts) = (self.machine.pod(), self.machine.facts());
        facts.teardown == Teardown::Done
            && matches!(facts.finalize, Finalize::Pending | Finalize::Done)
            && !facts.gone
            && pod.has_ended()
            && !is_static(pod)
            && self.tasks.is_empty()
            && self.answers.is_empty()
            // A cancelled step holds a sender, and cleans up after itself when the pod's last worker exits.
            && self.answer.strong_count() == 1
            && self.record.holds(facts)
    }

    pub(super) fn into_finished(self) -> Finished {
        Finished {
            pod: self.machine.pod().clone(),
            inbox: self.inbox,
        }
    }
}
