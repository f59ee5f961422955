//! Decides one sync of an unfinished Job from the Job and its pods. Pure.

use std::collections::HashSet;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::PodView;
use pintle_kube_types::access::PodFields;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::job::{IndexSet, is_indexed};
use pintle_util::sort::Order as _;

use super::backoff::{Backoff, finish_time};
use super::indexed::{self, Failures};
use super::policy::{self, Action};
use super::tally::{self, Outcome, Tally, awaits_termination};
use super::{finalizer, gang};
use crate::runtime::adoption::Owner;
use crate::runtime::pod_control::{BURST, new_pod};
use crate::runtime::pods;
use crate::workload::replica::{count, nonzero};

/// The conditions that fix a Job's result. `Complete` or `Failed` follows once its pods have ended.
const SUCCEEDING: &str = "SuccessCriteriaMet";
const FAILING: &str = "FailureTarget";

/// The writes of one sync, to be made in the order of the fields. It is safe to stop after any of them.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) status: JobStatus,
    /// Type, reason and message.
    pub(super) event: Option<(&'static str, String, String)>,
    /// Pods that lose the finalizer.
    pub(super) release: Vec<Arc<PodView>>,
    pub(super) delete: Vec<Arc<PodView>>,
    pub(super) create: Vec<Pod>,
    pub(super) backoff: Backoff,
    /// When to sync again, in Unix seconds.
    pub(super) wake: Option<i64>,
}

struct Planner<'a> {
    spec: &'a JobSpec,
    pods: &'a [Arc<PodView>],
    active: Vec<Arc<PodView>>,
    now: Timestamp,
    plan: Plan,
}

pub(super) fn plan(
    job: &Job,
    spec: &JobSpec,
    pods: &[Arc<PodView>],
    backoff: Backoff,
    now: Timestamp,
) -> Plan {
    let mut status = job.status.clone().unwrap_or_default();
    tally::settle(&mut status, pods);
    let tally = Tally::new(spec, &status, pods);
    let active: Vec<_> = pods
        .iter()
        .filter(|pod| pods::is_active(pod))
        .cloned()
        .collect();
    status.active = nonzero(count(active.iter()));
    status.ready = Some(count(active.iter().filter(|pod| pod.is_ready())));
    status.terminating = Some(count(
        pods.iter()
            .filter(|pod| pod.is_deleting() && !pod.has_ended()),
    ));
    if is_indexed(spec) {
        // The API lets the counter fall only while the Job is elastic.
        let least = status
            .succeeded
            .filter(|_| spec.completions != spec.parallelism);
        status.succeeded = nonzero(tally.succeeded).max(least);
        status.completed_indexes =
            (tally.succeeded > 0).then(|| tally.completed_indexes.to_string());
        status.failed_indexes = spec
            .backoff_limit_per_index
            .map(|_| tally.failed_indexes.to_string());
    }
    let plan = Plan {
        status,
        backoff,
        ..Plan::default()
    };
    let mut planner = Planner {
        spec,
        pods,
        active,
        now,
        plan,
    };
    let owner = Owner::of(job);
    if planner.result().is_none() && !owner.is_deleting() {
        planner.suspend_or_resume();
        if let Some((reason, message)) = planner.failure(&tally) {
            planner.set(FAILING, "True", reason, message);
        } else if let Some((reason, message)) = planner.success(&tally) {
            planner.set(SUCCEEDING, "True", reason, &message);
        }
    }
    let result = planner.result().cloned();
    planner.record(&tally, result.is_some() || owner.is_deleting());
    match result {
        Some(result) => planner.finish(&tally, result),
        None if owner.is_deleting() => {}
        None => planner.scale(&tally, &owner),
    }
    planner.plan
}

impl Planner<'_> {
    fn result(&self) -> Option<&JobCondition> {
        self.plan
            .status
            .true_condition(SUCCEEDING)
            .or_else(|| self.plan.status.true_condition(FAILING))
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// Whether a time has come; if not, the Job is synced again then.
    fn reached(&mut self, second: i64) -> bool {
        let reached = second <= self.now.as_second();
        if !reached {
            self.plan.wake = Some(self.plan.wake.unwrap_or(second).min(second));
        }
        reached
    }

    fn set(&mut self, type_: &str, status: &str, reason: &str, message: &str) {
        let conditions = self.plan.status.conditions.get_or_insert_default();
        conditions.retain(|condition| condition.type_ != type_);
        conditions.push(JobCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_probe_time: Some(Time(self.now)),
            last_transition_time: Some(Time(self.now)),
        });
    }

    fn suspend_or_resume(&mut self) {
        if self.is_suspended() != self.plan.status.true_condition("Suspended").is_some() {
            let (status, reason, message) = if self.is_suspended() {
                ("True", "Suspended", "Job suspended")
            } else {
                ("False", "Resumed", "Job resumed")
            };
            self.set("Suspended", status, &format!("Job{reason}"), message);
            self.plan.event = Some(("Normal", reason.to_owned(), message.to_owned()));
            self.plan.status.start_time = None;
        }
        if !self.is_suspended() {
            self.plan.status.start_time.get_or_insert(Time(self.now));
        }
    }

    fn deadline(&self) -> Option<i64> {
        let start = self
            .plan
            .status
            .start_time
            .as_ref()
            .filter(|_| !self.is_suspended())?;
        start
            .0
            .as_second()
            .checked_add(self.spec.active_deadline_seconds?)
    }

    /// The reason and message if the Job must fail.
    fn failure<'t>(&mut self, tally: &'t Tally<'_>) -> Option<(&'static str, &'t str)> {
        for tracked in &tally.tracked {
            if let Outcome::Failed(Action::FailJob(message)) = &tracked.outcome {
                return Some(("PodFailurePolicy", message.as_str()));
            }
        }
        let (spec, failed_indexes) = (self.spec, tally.failed_indexes.count());
        let limit = spec.backoff_limit.unwrap_or(i32::MAX);
        if tally.failed > limit || policy::restarts_exceed(spec, self.pods, limit) {
            Some((
                "BackoffLimitExceeded",
                "Job has reached the specified backoff limit",
            ))
        } else if self
            .deadline()
            .is_some_and(|deadline| self.reached(deadline))
        {
            Some((
                "DeadlineExceeded",
                "Job was active longer than specified deadline",
            ))
        } else if spec
            .max_failed_indexes
            .is_some_and(|max| failed_indexes > max)
        {
            Some((
                "MaxFailedIndexesExceeded",
                "Job has exceeded the specified maximal number of failed indexes",
            ))
        } else if failed_indexes > 0 && Some(failed_indexes + tally.succeeded) >= spec.completions {
            Some(("FailedIndexes", "Job has failed indexes"))
        } else {
            None
        }
    }

    fn success(&self, tally: &Tally<'_>) -> Option<(&'static str, String)> {
        if let Some(rule) = policy::success_rule(self.spec, &tally.completed_indexes) {
            return Some(("SuccessPolicy", format!("Matched rules at index {rule}")));
        }
        let complete =
            tally.succeeded >= self.spec.completions.unwrap_or(1) && self.active.is_empty();
        complete.then(|| {
            (
                "CompletionsReached",
                "Reached expected number of succeeded pods".to_owned(),
            )
        })
    }

    /// Lists finished pods as uncounted and releases them. A Job that is `ending` releases all pods.
    fn record(&mut self, tally: &Tally<'_>, ending: bool) {
        let failing = self.plan.status.true_condition(FAILING).is_some();
        let uncounted = self
            .plan
            .status
            .uncounted_terminated_pods
            .get_or_insert_default();
        let done = tally.tracked.iter().filter(|tracked| {
            let retry = tracked.index.and_then(|index| tally.retries.get(&index));
            ending
                || (tracked.outcome != Outcome::Running
                    && retry.is_none_or(|retry| !Arc::ptr_eq(retry.pod, tracked.pod)))
        });
        let mut finished = Vec::new();
        for tracked in done.take(BURST) {
            self.plan.release.push(Arc::clone(tracked.pod));
            if !tracked.countable {
                continue;
            }
            if !gang::is_preempted_member(tracked.pod) {
                finished.push((
                    finish_time(tracked.pod).min(self.now.as_second()),
                    tracked.outcome == Outcome::Succeeded,
                ));
            }
            let uids = match (&tracked.outcome, tracked.index, failing) {
                // A completed index is its own record.
                (Outcome::Succeeded, Some(_), _)
                | (Outcome::Failed(Action::Ignore), ..)
                | (Outcome::Running, _, false) => continue,
                (Outcome::Succeeded, ..) => &mut uncounted.succeeded,
                _ => &mut uncounted.failed,
            };
            uids.get_or_insert_default()
                .push(tracked.pod.uid().to_owned());
        }
        if self.spec.backoff_limit_per_index.is_none() {
            self.plan.backoff.observe(finished);
        }
    }

    /// Deletes the remaining pods once all are counted, and sets the terminal condition once all have ended.
    fn finish(&mut self, tally: &Tally<'_>, result: JobCondition) {
        if tally.tracked.len() == self.plan.release.len() {
            self.plan
                .delete
                .extend(self.active.iter().take(BURST).cloned());
        }
        if !tally.tracked.is_empty() || !self.pods.iter().all(PodFields::has_ended) {
            return;
        }
        let start = self.plan.status.start_time.get_or_insert(Time(self.now)).0;
        let (reason, message) = (
            result.reason.unwrap_or_default(),
            result.message.unwrap_or_default(),
        );
        if result.type_ == SUCCEEDING {
            self.set("Complete", "True", &reason, &message);
            // The previous leader's clock may have been ahead.
            self.plan.status.completion_time = Some(Time(self.now.max(start)));
            self.plan.event = Some(("Normal", "Completed".to_owned(), "Job completed".to_owned()));
        } else {
            self.set("Failed", "True", &reason, &message);
            self.plan.event = Some(("Warning", reason, message));
        }
    }

    /// Deletes surplus pods, or else creates missing ones.
    fn scale(&mut self, tally: &Tally<'_>, owner: &Owner<'_>) {
        let (spec, active) = (self.spec, count(self.active.iter()));
        let parallelism = spec.parallelism.unwrap_or(1);
        let wanted = match spec.completions {
            _ if self.is_suspended() => 0,
            Some(completions) => parallelism.min(completions - tally.succeeded).max(0),
            // In a work queue, the first success means that no work is left to start.
            None if tally.succeeded > 0 => active,
            None => parallelism,
        };
        // The pods that have come furthest are kept.
        self.active.order_by_cached_key(|pod| {
            let behind = [
                !finalizer::is_set(pod),
                pods::node_name(pod).is_none(),
                pods::phase(pod) != "Running",
                !pod.is_ready(),
            ];
            (
                behind,
                pods::ready_since(pod),
                pod.metadata.creation_timestamp.clone(),
            )
        });
        let (mut kept, mut seen) = (0, HashSet::new());
        for pod in &self.active {
            let useful = !is_indexed(spec)
                || indexed::index(spec, pod)
                    .is_some_and(|index| tally.is_open(index) && seen.insert(index));
            if useful && kept < wanted {
                kept += 1;
            } else if self.plan.delete.len() < BURST {
                // Without the finalizer it does not count as failed.
                if finalizer::is_set(pod) {
                    self.plan.release.push(Arc::clone(pod));
                }
                self.plan.delete.push(Arc::clone(pod));
            }
        }
        let terminating = self
            .plan
            .status
            .terminating
            .filter(|_| awaits_termination(spec));
        let missing = usize::try_from(wanted - active - terminating.unwrap_or(0)).unwrap_or(0);
        if missing > 0 && kept == active && self.reached(self.plan.backoff.end()) {
            self.create(tally, owner, missing);
        }
    }

    fn create(&mut self, tally: &Tally<'_>, owner: &Owner<'_>, missing: usize) {
        let spec = self.spec;
        let mut template = new_pod(owner, &spec.template);
        let finalizers = template.metadata.finalizers.get_or_insert_default();
        if !finalizers.iter().any(|it| it == finalizer::NAME) {
            finalizers.push(finalizer::NAME.to_owned());
        }
        if !is_indexed(spec) {
            self.plan.create = vec![template; missing.min(BURST)];
            return;
        }
        let running = self
            .pods
            .iter()
            .filter(|pod| pods::is_active(pod) || (awaits_termination(spec) && !pod.has_ended()));
        let running: IndexSet = running
            .filter_map(|pod| indexed::index(spec, pod))
            .collect();
        let taken = running
            .union(&tally.completed_indexes)
            .union(&tally.failed_indexes);
        let pending = taken.complement(spec.completions.unwrap_or(0));
        for index in pending.indexes().take(missing.min(BURST)) {
            let mut failures = Failures::default();
            if let Some(last) = tally.retries.get(&index) {
                failures = Failures::before(last.pod)
                    .plus_one(last.outcome == Outcome::Failed(Action::Ignore));
                let backoff = Backoff {
                    failures: failures.total(),
                    last: finish_time(last.pod),
                };
                if !self.reached(backoff.end()) {
                    continue;
                }
            }
            let mut pod = template.clone();
            indexed::assign(
                &mut pod,
                &owner.reference.name,
                index,
                spec.backoff_limit_per_index.and(Some(failures)),
            );
            self.plan.create.push(pod);
        }
    }
}

#[cfg(test)]
mod tests;
