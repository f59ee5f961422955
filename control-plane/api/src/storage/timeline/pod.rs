//! The steps of a pod: created, bound, running, ready, finished and deleting.

use std::borrow::Cow;

use pintle_kube_types::access::ConditionFields;
use pintle_kube_types::access::is_terminal;
use pintle_kube_types::access::prelude::*;
use serde::Deserialize;

use super::{Step, push_bounded};
use crate::storage::hub::Entry;
use crate::storage::scan;

/// Changes of readiness kept per pod.
pub(super) const READINESS_CHANGES: usize = 4;

/// The steps of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodSteps {
    /// It was stored.
    pub created: Step,
    /// It was assigned to a node.
    pub bound: Step,
    /// Its phase became Running.
    pub running: Step,
    /// The first time.
    pub ready: Step,
    /// Its phase became Succeeded or Failed.
    pub finished: Step,
    /// Its deletionTimestamp was set.
    pub deleting: Step,
    /// Whether it is ready now.
    pub is_ready: bool,
    /// The latest changes after `ready`, oldest first.
    pub readiness: Vec<(bool, Step)>,
    /// The pod ran before this server saw it, so it may have been ready then.
    ran_unobserved: bool,
}

const READS: [&str; 4] = [
    "/metadata/deletionTimestamp",
    "/spec/nodeName",
    "/status/phase",
    "/status/conditions",
];

/// A condition of a pod or node, which borrows from its stored JSON.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition<'a> {
    #[serde(borrow, rename = "type")]
    type_: Cow<'a, str>,
    #[serde(borrow)]
    status: Cow<'a, str>,
    reason: Option<String>,
    message: Option<String>,
    last_transition_time: Option<&'a str>,
}

impl ConditionFields for Condition<'_> {
    fn type_(&self) -> &str {
        &self.type_
    }
    fn status(&self) -> &str {
        &self.status
    }
    fn reason(&self) -> &str {
        self.reason.or_zero()
    }
    fn message(&self) -> &str {
        self.message.or_zero()
    }
    fn since(&self) -> Option<jiff::Timestamp> {
        self.last_transition_time?.parse().ok()
    }
}

impl PodSteps {
    pub(super) fn created(entry: &Entry, commit: Step) -> Option<Self> {
        let steps = Self {
            created: commit,
            ..Self::default()
        };
        // A create resets the status, so a pod without a node has taken no other step and needs no decoding.
        if entry.resident().text()?.contains(r#""nodeName":"#) {
            steps.after(entry, commit)
        } else {
            Some(steps)
        }
    }

    /// The steps of a pod whose creation this server did not see.
    pub(super) fn found(entry: &Entry) -> Option<Self> {
        let steps = Self {
            created: Step::Unknown,
            ..Self::default()
        };
        let mut steps = steps.after(entry, Step::Unknown)?;
        steps.ran_unobserved = steps.running != Step::Pending;
        Some(steps)
    }

    pub(super) fn after(&self, entry: &Entry, commit: Step) -> Option<Self> {
        let value = entry.resident();
        let [deleted, node, phase, conditions] =
            scan::pick(value.as_json(), &READS)?.try_into().ok()?;
        let [node, phase] = [node, phase].map(|it| it.and_then(scan::string).unwrap_or_default());
        let conditions: Vec<Condition<'_>> =
            serde_json::from_slice(conditions.unwrap_or(b"[]")).ok()?;
        let is_ready = conditions.is_ready();
        let is_finished = is_terminal(&phase);
        let is_deleting = deleted.is_some_and(|it| it != b"null");
        let mut steps = self.clone();
        steps.bound.reach(!node.is_empty(), commit);
        steps.running.reach(phase == "Running", commit);
        steps.finished.reach(is_finished, commit);
        steps.deleting.reach(is_deleting, commit);
        if is_ready != steps.is_ready {
            steps.is_ready = is_ready;
            steps.ready.reach(steps.ran_unobserved, Step::Unknown);
            if steps.ready == Step::Pending {
                steps.ready = commit;
            } else {
                push_bounded(&mut steps.readiness, (is_ready, commit), READINESS_CHANGES);
            }
        }
        Some(steps)
    }
}
