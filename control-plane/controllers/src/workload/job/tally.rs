//! A Job's results so far: those in its status plus those of the pods that still have the finalizer.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobSpec, JobStatus};
use pintle_client::PodView;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::job::{IndexSet, is_indexed};
use pintle_util::sort::Order as _;

use super::finalizer;
use super::indexed::{self, Failures};
use super::policy::{self, Action};
use crate::runtime::pods;
use crate::workload::replica::count;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Running,
    Succeeded,
    Failed(Action),
}

/// A pod that has the finalizer.
#[derive(Clone)]
pub(super) struct Tracked<'a> {
    pub(super) pod: &'a Arc<PodView>,
    pub(super) index: Option<i32>,
    pub(super) outcome: Outcome,
    /// False if `uncountedTerminatedPods` lists the pod already, or its index is out of range.
    pub(super) countable: bool,
}

pub(super) struct Tally<'a> {
    pub(super) tracked: Vec<Tracked<'a>>,
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    pub(super) completed_indexes: IndexSet,
    pub(super) failed_indexes: IndexSet,
    /// With `backoffLimitPerIndex`, the failed pod of each index that awaits a replacement. It keeps its
    /// finalizer, since only its annotations hold the index's failure counts.
    pub(super) retries: HashMap<i32, Tracked<'a>>,
}
/// Whether a terminating pod neither counts as failed nor is replaced before its terminal phase.
pub(super) fn awaits_termination(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed")
}

/// Turns the uncounted UIDs of pods that have lost their finalizer into counts.
pub(super) fn settle(status: &mut JobStatus, pods: &[Arc<PodView>]) {
    let held: HashSet<&str> = pods
        .iter()
        .filter(|pod| finalizer::is_set(pod))
        .map(|pod| pod.uid())
        .collect();
    let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
    for (uids, counter) in [
        (&mut uncounted.succeeded, &mut status.succeeded),
        (&mut uncounted.failed, &mut status.failed),
    ] {
        for uid in uids.take().unwrap_or_default() {
            if held.contains(uid.as_str()) {
                uids.get_or_insert_default().push(uid);
            } else {
                *counter = Some(counter.unwrap_or(0).saturating_add(1));
            }
        }
    }
}

impl<'a> Tally<'a> {
    pub(super) fn new(spec: &JobSpec, status: &JobStatus, pods: &'a [Arc<PodView>]) -> Self {
        let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
        let [succeeded, failed] = [uncounted.succeeded, uncounted.failed]
            .map(|uids| uids.into_iter().flatten().collect::<HashSet<String>>());
        let completions = spec.completions.unwrap_or(0);
        let mut tally = Self {
            tracked: Vec::new(),
            succeeded: count(succeeded.iter()).saturating_add(status.succeeded.unwrap_or(0)),
            failed: count(failed.iter()).saturating_add(status.failed.unwrap_or(0)),
            completed_indexes: IndexSet::stored(status.completed_indexes.as_deref(), completions),
            failed_indexes: IndexSet::stored(status.failed_indexes.as_deref(), completions),
            retries: HashMap::new(),
        };
        for pod in pods.iter().filter(|pod| finalizer::is_set(pod)) {
            let (uid, index) = (pod.uid(), indexed::index(spec, pod));
            let outcome = if pods::phase(pod) == "Succeeded" && !failed.contains(uid) {
                Outcome::Succeeded
            } else if pod.has_ended() || (pod.is_deleting() && !awaits_termination(spec)) {
                Outcome::Failed(policy::on_failure(spec, pod))
            } else {
                Outcome::Running
            };
            let countable = !succeeded.contains(uid)
                && !failed.contains(uid)
                && index.is_some() == is_indexed(spec);
            match outcome {
                Outcome::Running | Outcome::Failed(Action::Ignore) => {}
                Outcome::Succeeded => {
                    tally.succeeded = tally.succeeded.saturating_add(countable.into());
                }
                Outcome::Failed(_) => tally.failed = tally.failed.saturating_add(countable.into()),
            }
            tally.tracked.push(Tracked {
                pod,
                index,
                outcome,
                countable,
            });
        }
        if is_indexed(spec) {
            let completed = tally.open_indexes(|tracked| tracked.outcome == Outcome::Succeeded);
            tally.completed_indexes = tally.completed_indexes.union(&completed);
            tally.succeeded = tally.completed_indexes.count();
        }
        if let Some(limit) = spec.backoff_limit_per_index {
            tally.limit_indexes(limit);
        }
        tally
    }

    /// Whether an index has neither completed nor failed.
    pub(super) fn is_open(&self, index: i32) -> bool {
        !self.completed_indexes.contains(index) && !self.failed_indexes.contains(index)
    }

    fn open_indexes(&self, test: impl Fn(&Tracked<'_>) -> bool) -> IndexSet {
        self.tracked
            .iter()
            .filter_map(|tracked| {
                tracked
                    .index
                    .filter(|index| self.is_open(*index) && test(tracked))
            })
            .collect()
    }

    fn limit_indexes(&mut self, limit: i32) {
        let exhausted = self.open_indexes(|tracked| match tracked.outcome {
            Outcome::Failed(Action::FailIndex) => true,
            Outcome::Failed(Action::Count | Action::FailJob(_)) => {
                Failures::before(tracked.pod).counted >= limit
            }
            _ => false,
        });
        self.failed_indexes = self.failed_indexes.union(&exhausted);
        let mut attempts = self.tracked.clone();
        attempts.order_by_cached_key(|tracked| {
            (
                tracked.outcome == Outcome::Running,
                Failures::before(tracked.pod).total(),
            )
        });
        for tracked in attempts {
            if let Some(index) = tracked.index
                && self.is_open(index)
            {
                self.retries.insert(index, tracked);
            }
        }
        self.retries
            .retain(|_, last| last.outcome != Outcome::Running);
    }
}
