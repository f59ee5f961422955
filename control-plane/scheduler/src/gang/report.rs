//! Says what pods and gangs wait for, and what queues hold. Reports are batched and only written when they
//! differ, so the number of writes does not depend on the number of attempts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pintle_kube_types::access::prelude::*;
use pintle_kube_types::scheduling::SCHEDULED;
use pintle_reason as reason;
use tokio::time::Instant;

use super::api::Write;
use super::{Batch, Key, Name, Timer, progress};
use crate::framework::Framework;

/// A gang whose pods are still being created is scheduled before anything is reported.
const DELAY: Duration = Duration::from_secs(1);
/// The least time between two messages with the same reason.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(30);

/// The reason and message of a PodGroup's condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Verdict {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { reason, message }
    }

    pub(super) fn scheduled() -> Self {
        Self::new("Scheduled", "")
    }

    pub(super) fn is_scheduled(&self) -> bool {
        *self == Self::scheduled()
    }
}

/// An object stays here until the API shows its status, so a failed write is repeated.
#[derive(Debug, Default)]
pub(super) struct Unreported {
    lines: BTreeSet<Key>,
    groups: BTreeSet<Name>,
    queues: BTreeSet<Name>,
}

impl Batch {
    pub(super) fn report_line(&mut self, key: &Key, now: Instant) {
        if self.lines.get(key).is_some_and(|it| it.verdict.is_some()) {
            self.unreported.lines.insert(key.clone());
            self.arm(Timer::Report, now + DELAY);
        }
    }

    pub(super) fn report_group(&mut self, key: &Name, now: Instant) {
        self.unreported.groups.insert(key.clone());
        self.arm(Timer::Report, now + DELAY);
    }

    pub(super) fn report_queue(&mut self, name: &Name, now: Instant) {
        if !name.is_empty() {
            self.unreported.queues.insert(name.clone());
            self.arm(Timer::Report, now + DELAY);
        }
    }

    pub(super) fn set_verdict(&mut self, key: &Name, verdict: Verdict, now: Instant) {
        if let Some(group) = self.groups.get_mut(key)
            && group.verdict.as_ref() != Some(&verdict)
        {
            group.verdict = Some(verdict);
            self.report_group(key, now);
        }
    }

    /// Records why a line waits. Its pods get a new condition only with a new reason.
    pub(super) fn set_wait(&mut self, key: &Key, verdict: Verdict, now: Instant) {
        if let Key::Gang(group) = key {
            self.set_verdict(group, verdict.clone(), now);
        }
        let Some(line) = self.lines.get_mut(key) else {
            return;
        };
        if line.verdict.as_ref().map(|it| it.reason) != Some(verdict.reason) {
            line.unreported.extend(line.pods.keys());
        }
        line.verdict = Some(verdict);
        if !line.unreported.is_empty() {
            self.report_line(key, now);
        }
    }

    pub(super) fn report(&mut self, fw: &mut Framework) {
        let due = std::mem::take(&mut self.unreported);
        for key in &due.lines {
            self.report_pods(fw, key);
        }
        for key in &due.groups {
            if self.write_group(key, fw.now).is_some() {
                self.report_group(key, fw.now);
            }
        }
        for name in &due.queues {
            let capacity = self.capacity(fw);
            let Some(queue) = self.queues.get(name) else {
                continue;
            };
            let status = queue.status(&capacity);
            if queue.is_unused() {
                self.queues.remove(name);
            } else if queue.spec.is_some() && status != queue.observed {
                self.api.write(Write::Queue(name.clone(), status));
                self.report_queue(name, fw.now);
            }
        }
    }

    fn report_pods(&mut self, fw: &mut Framework, key: &Key) {
        let Some(line) = self.lines.get_mut(key) else {
            return;
        };
        let Some(Verdict { message, .. }) = &line.verdict else {
            return;
        };
        let message = match key {
            Key::Gang(group) => reason::IN_GANG.with([&group, message]),
            _ => message.clone(),
        };
        for order in std::mem::take(&mut line.unreported) {
            if let Some(pod) = line.pods.get(&order) {
                fw.reject(pod, message.clone());
            }
        }
    }

    /// Returns `None` if the PodGroup is up to date.
    fn write_group(&mut self, key: &Name, now: Instant) -> Option<()> {
        let group = self.groups.get_mut(key)?;
        let object = group.object.as_ref()?;
        let progress = group.progress.encode();
        let progress = progress.filter(|it| progress::stored(object) != Some(it));
        let progress = progress.filter(|_| progress::check(object).is_ok());
        let verdict = group.verdict.as_ref();
        // `kubectl wait` ignores the condition of an earlier generation.
        let shown = object
            .condition(SCHEDULED)
            .filter(|shown| shown.observed_generation == object.metadata.generation)
            .filter(|shown| verdict.is_some_and(|it| it.reason == shown.reason));
        let verdict = verdict.filter(|it| shown.is_none_or(|shown| shown.message != it.message));
        let is_outdated = verdict.is_some() || progress.is_some();
        let is_early =
            shown.is_some() && group.written.is_some_and(|at| now < at + MESSAGE_INTERVAL);
        let verdict = verdict.filter(|_| !is_early).cloned();
        if verdict.is_some() {
            group.written = Some(now);
        }
        if verdict.is_some() || progress.is_some() {
            self.api
                .write(Write::Group(Arc::clone(object), verdict, progress));
        }
        is_outdated.then_some(())
    }
}
