//! Runs the framework's actions concurrently, while the next pods are scheduled.
//!
//! Bindings and evictions go first, and hold up scheduling when their slots are full. Reports and
//! `Scheduled` Events follow in the background. A pod has one write in flight at a time, so a late
//! report cannot overwrite the condition that its binding set.

use std::collections::VecDeque;
use std::sync::Arc;

use foldhash::HashMap;
use futures_util::future::try_join_all;
use pintle_client::{Client, PodView};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::attempt::Attempt;
use super::requests::{Api, Note, Report, Written};
use crate::framework::{Action, Binding, Input};
use crate::pod::{PodInfo, node_name};

/// Bindings and evictions in flight: enough to fill the store's batches.
const SLOTS: usize = 256;
/// Reports and Events in flight while there are bindings, and otherwise.
const BACKGROUND_SLOTS: (usize, usize) = (8, 128);
/// With more Events than this waiting, scheduling pauses.
const MAX_EVENTS: usize = 65_536;

/// A write that the framework must hear of.
pub(super) enum Failed {
    Binding { pod: Arc<PodView>, error: String },
    Eviction { uid: String },
}

enum Urgent {
    Bind(Arc<PodInfo>, String, Attempt),
    Evict(Arc<PodInfo>, String, String),
}

enum Done {
    PreBound(Vec<(Arc<PodInfo>, String, Attempt)>, Result<(), String>),
    Bound(Arc<PodInfo>, Result<Note, Status>),
    Evicted(Arc<PodInfo>, Result<(), Status>),
    Reported(String, Result<Written, Status>),
    Recorded,
}

/// The reports of one pending pod.
#[derive(Default)]
struct Reports {
    due: Option<(Arc<PodInfo>, Report)>,
    in_flight: bool,
    /// Waits for the report in flight.
    binding: Option<Urgent>,
    last: Option<Written>,
    attempt: Option<Attempt>,
}

pub(super) struct Writer {
    api: Arc<Api>,
    tasks: JoinSet<Done>,
    /// The task that ended a wait.
    joined: Option<Result<Done, JoinError>>,
    urgent: VecDeque<Urgent>,
    urgent_in_flight: usize,
    /// By uid.
    reports: HashMap<String, Reports>,
    reports_due: VecDeque<String>,
    events: VecDeque<Note>,
    background_in_flight: usize,
    /// By uid; the pods of a set share a token.
    pre_binds: HashMap<String, CancellationToken>,
}

impl Writer {
    pub(super) fn new(client: Client, name: &str) -> Self {
        let name = name.to_owned();
        Self {
            api: Arc::new(Api { client, name }),
            tasks: JoinSet::new(),
            joined: None,
            urgent: VecDeque::new(),
            urgent_in_flight: 0,
            reports: HashMap::default(),
            reports_due: VecDeque::new(),
            events: VecDeque::new(),
            background_in_flight: 0,
            pre_binds: HashMap::default(),
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.urgent.len() + self.urgent_in_flight < SLOTS && self.events.len() < MAX_EVENTS
    }

    /// Drops the reports of a pod that is no longer pending.
    pub(super) fn observe(&mut self, input: &Input) {
        let pod = match input {
            Input::Pod(pod) if node_name(pod).is_some() => pod,
            Input::PodDeleted(pod) => pod,
            _ => return,
        };
        let uid = pod.uid();
        self.reports.remove(uid);
    }

    /// `began` is the start of the step that caused the actions.
    pub(super) fn submit(&mut self, actions: Vec<Action>, began: Instant) {
        for action in actions {
            match action {
                Action::Bind(set) => self.pre_bind(set, began),
                Action::Abort { uid } => {
                    if let Some(token) = self.pre_binds.get(&uid) {
                        token.cancel();
                    }
                }
                Action::Evict {
                    victim,
                    condition,
                    event,
                } => (self.urgent).push_back(Urgent::Evict(victim, condition, event)),
                Action::Report {
                    pod,
                    reason,
                    message,
                    nominated,
                } => {
                    let report = Report {
                        reason,
                        message,
                        nominated,
                    };
                    let uid = pod.uid().to_owned();
                    let reports = self.reports.entry(uid.clone()).or_default();
                    let attempt = reports
                        .attempt
                        .insert(Attempt::after(reports.attempt, began));
                    // A failed binding has been observed already.
                    if reason == "Unschedulable" {
                        attempt.unschedulable(&self.api.name);
                    }
                    if reports.due.replace((pod, report)).is_none() && !reports.in_flight {
                        self.reports_due.push_back(uid);
                    }
                }
            }
        }
        self.start();
    }

    fn pre_bind(&mut self, set: Vec<Binding>, began: Instant) {
        let mut steps = Vec::new();
        let mut pods = Vec::with_capacity(set.len());
        for binding in set {
            steps.extend(binding.pre_bind);
            let previous = self
                .reports
                .get(binding.pod.uid())
                .and_then(|it| it.attempt);
            pods.push((binding.pod, binding.node, Attempt::after(previous, began)));
        }
        if steps.is_empty() {
            return self.bind(pods);
        }
        let token = CancellationToken::new();
        for (pod, ..) in &pods {
            self.pre_binds.insert(pod.uid().to_owned(), token.clone());
        }
        self.tasks.spawn(async move {
            let result = match token.run_until_cancelled(try_join_all(steps)).await {
                Some(result) => result.map(drop),
                None => Err("another pod of its group was deleted before binding".to_owned()),
            };
            Done::PreBound(pods, result)
        });
    }

    fn bind(&mut self, pods: Vec<(Arc<PodInfo>, String, Attempt)>) {
        for (pod, node, attempt) in pods {
            let reports = self.reports.get_mut(pod.uid());
            let binding = Urgent::Bind(pod, node, attempt);
            match reports {
                Some(reports) if reports.in_flight => {
                    (reports.due, reports.binding) = (None, Some(binding));
                }
                Some(reports) => {
                    reports.due = None;
                    self.urgent.push_back(binding);
                }
                None => self.urgent.push_back(binding),
            }
        }
    }

    /// Fills the free slots.
    fn start(&mut self) {
        while self.urgent_in_flight < SLOTS
            && let Some(write) = self.urgent.pop_front()
        {
            self.urgent_in_flight += 1;
            let (api, busy) = (Arc::clone(&self.api), pintle_supervisor::busy());
            match write {
                Urgent::Bind(pod, node, attempt) => self.tasks.spawn(async move {
                    let _busy = busy;
                    let result = api.bind(&pod, &node).await;
                    attempt.finish(&api.name, result.is_ok());
                    Done::Bound(pod, result)
                }),
                Urgent::Evict(pod, condition, event) => self.tasks.spawn(async move {
                    let _busy = busy;
                    let result = api.evict(&pod, &condition, event).await;
                    Done::Evicted(pod, result)
                }),
            };
        }
        let slots = match self.urgent_in_flight {
            0 => BACKGROUND_SLOTS.1,
            _ => BACKGROUND_SLOTS.0,
        };
        while self.background_in_flight < slots {
            let api = Arc::clone(&self.api);
            if let Some(uid) = self.reports_due.pop_front() {
                let Some(reports) = self.reports.get_mut(&uid).filter(|it| !it.in_flight) else {
                    continue;
                };
                let Some((pod, report)) = reports.due.take() else {
                    continue;
                };
                reports.in_flight = true;
                let last = reports.last.take();
                self.tasks
                    .spawn(async move { Done::Reported(uid, api.report(pod, report, last).await) });
            } else if let Some(note) = self.events.pop_front() {
                self.tasks.spawn(async move {
                    api.record(note).await;
                    Done::Recorded
                });
            } else {
                // Frees the memory of a burst.
                self.events.shrink_to(SLOTS);
                break;
            }
            self.background_in_flight += 1;
        }
    }

    /// Completes when [`Self::collect`] has something to do. Cancel-safe.
    pub(super) async fn wait(&mut self) {
        if self.joined.is_none() {
            self.joined = self.tasks.join_next().await;
        }
        if self.joined.is_none() {
            std::future::pending::<()>().await;
        }
    }

    /// Handles the writes that have ended.
    pub(super) fn collect(&mut self) -> Vec<Failed> {
        let mut failed = Vec::new();
        while let Some(joined) = self.joined.take().or_else(|| self.tasks.try_join_next()) {
            match joined.map_err(JoinError::try_into_panic) {
                Ok(done) => self.done(done, &mut failed),
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                // The runtime is shutting down.
                Err(Err(_cancelled)) => {}
            }
        }
        failed
    }

    fn done(&mut self, done: Done, failed: &mut Vec<Failed>) {
        match done {
            Done::PreBound(pods, result) => {
                for (pod, _, attempt) in &pods {
                    if result.is_err() {
                        attempt.finish(&self.api.name, false);
                    }
                    self.pre_binds.remove(pod.uid());
                }
                match result {
                    Ok(()) => self.bind(pods),
                    Err(error) => failed.extend(pods.iter().map(|(pod, ..)| Failed::Binding {
                        pod: Arc::clone(&pod.pod),
                        error: error.clone(),
                    })),
                }
            }
            Done::Bound(pod, result) => {
                self.urgent_in_flight -= 1;
                match result {
                    Ok(note) => self.events.push_back(note),
                    Err(error) => {
                        if !error.is_not_found() {
                            tracing::warn!(pod = pod.name(), %error, "failed to bind pod");
                        }
                        let pod = Arc::clone(&pod.pod);
                        let error = format!("binding rejected: {error}");
                        failed.push(Failed::Binding { pod, error });
                    }
                }
            }
            Done::Evicted(pod, result) => {
                self.urgent_in_flight -= 1;
                if let Some(error) = result.err().filter(|error| !error.is_not_found()) {
                    tracing::warn!(pod = pod.name(), %error, "failed to preempt pod");
                    let uid = pod.uid().to_owned();
                    failed.push(Failed::Eviction { uid });
                }
            }
            Done::Reported(uid, result) => {
                self.background_in_flight -= 1;
                let Some(reports) = self.reports.get_mut(&uid) else {
                    return;
                };
                reports.in_flight = false;
                reports.last = result
                    .inspect_err(
                        |error| tracing::debug!(uid, %error, "failed to update pod status"),
                    )
                    .ok();
                self.urgent.extend(reports.binding.take());
                if reports.due.is_some() {
                    self.reports_due.push_back(uid);
                } else if reports.last.is_none() {
                    self.reports.remove(&uid);
                }
            }
            Done::Recorded => self.background_in_flight -= 1,
        }
    }

    /// Finishes the bindings and evictions that are due, and a bounded number of Events.
    pub(super) async fn finish(&mut self) {
        self.pre_binds.values().for_each(CancellationToken::cancel);
        self.events.truncate(SLOTS);
        loop {
            self.collect();
            self.reports_due.clear();
            self.start();
            if self.tasks.is_empty() {
                return;
            }
            self.wait().await;
        }
    }
}
