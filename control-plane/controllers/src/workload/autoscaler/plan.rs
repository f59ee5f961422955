//! One sync's decision, with the status and the Events that explain it, in Kubernetes' words. Pure.

use std::cmp::Ordering;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus,
    MetricStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{LabelSelector, Status};
use tokio::time::Instant;

use super::behavior::{History, Limit};
use super::replicas::{Failure, Proposal};

const ABLE: &str = "AbleToScale";
const ACTIVE: &str = "ScalingActive";
const LIMITED: &str = "ScalingLimited";
const ZERO: &str = "ScaledToZero";

/// Whether it was the autoscaler that scaled its target to zero, if that is its size.
pub(super) fn is_scaled_to_zero(status: Option<&HorizontalPodAutoscalerStatus>) -> bool {
    status.is_some_and(|status| status.has_condition(ZERO))
}

/// A change of the target's size.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rescale {
    pub(super) replicas: i32,
    pub(super) reason: String,
}

impl Rescale {
    /// For a target outside the bounds, whose metrics do not matter.
    pub(super) fn to_bounds(spec: &HorizontalPodAutoscalerSpec, current: i32) -> Option<Self> {
        let (replicas, side) = match spec.min_replicas.unwrap_or(1) {
            _ if current > spec.max_replicas => (spec.max_replicas, "above Spec.MaxReplicas"),
            min if current < min => (min, "below Spec.MinReplicas"),
            _ => return None,
        };
        let reason = format!("Current number of replicas {side}");
        Some(Self { replicas, reason })
    }
}

/// The outcome of a sync so far.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) status: HorizontalPodAutoscalerStatus,
    /// Type, reason and message.
    pub(super) events: Vec<(&'static str, &'static str, String)>,
    /// The conditions before this sync.
    before: Vec<HorizontalPodAutoscalerCondition>,
    now: Timestamp,
}

impl Report {
    pub(super) fn new(status: HorizontalPodAutoscalerStatus, now: Timestamp) -> Self {
        Self {
            before: status.conditions.clone().unwrap_or_default(),
            status,
            events: Vec::new(),
            now,
        }
    }

    fn set(&mut self, type_: &str, holds: bool, reason: &str, message: impl Into<String>) {
        let status = if holds { "True" } else { "False" };
        let mut before = self.before.iter();
        let same = before.find(|it| it.type_ == type_ && it.status == status);
        let since = same.and_then(|it| it.last_transition_time.clone());
        let new = HorizontalPodAutoscalerCondition {
            last_transition_time: since.or(Some(Time(self.now))),
            message: Some(message.into()),
            observed_generation: self.status.observed_generation,
            reason: Some(reason.to_owned()),
            status: status.to_owned(),
            type_: type_.to_owned(),
        };
        let conditions = self.status.conditions.get_or_insert_default();
        match conditions.iter_mut().find(|it| it.type_ == type_) {
            Some(old) => *old = new,
            None => conditions.push(new),
        }
    }

    fn warn(&mut self, reason: &'static str, message: impl Into<String>) {
        self.events.push(("Warning", reason, message.into()));
    }

    pub(super) fn failed_to_get_scale(&mut self, error: &Status) {
        self.warn("FailedGetScale", error.to_string());
        let message =
            format!("the HPA controller was unable to get the target's current scale: {error}");
        self.set(ABLE, false, "FailedGetScale", message);
    }

    pub(super) fn got_scale(&mut self, current: i32) {
        let message = "the HPA controller was able to get the target's current scale";
        self.set(ABLE, true, "SucceededGetScale", message);
        self.status.current_replicas = Some(current).filter(|it| *it != 0);
        self.status.current_metrics = None;
        // After a user's scale-up, the user's next scale to zero must pause the autoscaler.
        if current != 0 && is_scaled_to_zero(Some(&self.status)) {
            self.set_scaled_to_zero(false);
        }
    }

    pub(super) fn set_scaled_to_zero(&mut self, holds: bool) {
        let (reason, message) = if holds {
            (ZERO, "the HPA controller scaled the workload to zero")
        } else {
            (
                "NotScaledToZero",
                "the HPA controller did not scale the workload to zero",
            )
        };
        self.set(ZERO, holds, reason, message);
    }

    /// For a target that a user has scaled to zero.
    pub(super) fn disabled(&mut self) {
        let message = "scaling is disabled since the replica count of the target is zero";
        self.set(ACTIVE, false, "ScalingDisabled", message);
        self.status.desired_replicas = 0;
    }

    pub(super) fn parse_selector(&mut self, text: &str) -> Option<LabelSelector> {
        let (reason, event, message) = match LabelSelector::parse(text) {
            Ok(selector) if !selector.is_everything() => return Some(selector),
            Ok(_) => (
                "SelectorRequired",
                "selector is required".to_owned(),
                "the HPA target's scale is missing a selector".to_owned(),
            ),
            Err(error) => {
                let message = format!(
                    "couldn't convert selector into a corresponding internal selector object: {error}"
                );
                ("InvalidSelector", message.clone(), message)
            }
        };
        self.warn(reason, &event);
        self.set(ACTIVE, false, "InvalidSelector", message);
        self.warn("FailedComputeMetricsReplicas", event);
        None
    }

    pub(super) fn ambiguous(&mut self, selector: &str, autoscalers: &[String]) {
        let message = format!(
            "pods by selector {selector} are controlled by more than one HPA (e.g. [{}])",
            autoscalers.join(" ")
        );
        self.warn("AmbiguousSelector", &message);
        self.set(ACTIVE, false, "AmbiguousSelector", &message);
        self.warn("FailedComputeMetricsReplicas", message);
    }

    /// Follows the highest proposal as far as the history allows. While a metric fails, the target does not shrink.
    pub(super) fn recommend(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        proposals: Vec<Result<Proposal, Failure>>,
        history: &mut History,
        now: Instant,
    ) -> Option<Rescale> {
        let (recommended, metric) = self.highest(current, proposals)?;
        let message =
            format!("the HPA was able to successfully calculate a replica count from {metric}");
        self.set(ACTIVE, true, "ValidMetricFound", message);

        let stabilized = history.stabilize(spec, current, recommended, now);
        let (reason, message) = match stabilized.cmp(&recommended) {
            Ordering::Equal => ("ReadyForNewScale", "recommended size matches current size"),
            Ordering::Less => (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            ),
            Ordering::Greater => (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            ),
        };
        self.set(ABLE, true, reason, message);

        let (replicas, limit) = history.limit(spec, current, stabilized, now);
        let (reason, message) = describe(limit);
        self.set(LIMITED, limit.is_some(), reason, message);
        if replicas == current {
            self.status.desired_replicas = current;
            return None;
        }
        let reason = match recommended.cmp(&current) {
            Ordering::Greater => format!("{metric} above target"),
            Ordering::Less => "All metrics below target".to_owned(),
            Ordering::Equal => String::new(),
        };
        Some(Rescale { replicas, reason })
    }

    fn highest(
        &mut self,
        current: i32,
        proposals: Vec<Result<Proposal, Failure>>,
    ) -> Option<(i32, String)> {
        let (mut statuses, mut failures) = (Vec::new(), Vec::new());
        let mut highest: Option<(i32, String)> = None;
        for proposal in proposals {
            match proposal {
                Ok(it) => {
                    statuses.push(it.status);
                    if highest.as_ref().is_none_or(|best| it.replicas > best.0) {
                        highest = Some((it.replicas.max(0), it.metric));
                    }
                }
                Err(failure) => {
                    // Clients pair the statuses with the metrics by position.
                    statuses.push(MetricStatus::default());
                    self.warn(failure.reason, &failure.message);
                    failures.push(failure);
                }
            }
        }
        let (invalid, all) = (failures.len(), statuses.len());
        self.status.current_metrics = Some(statuses);
        let highest = highest.filter(|it| invalid == 0 || it.0 >= current);
        if let (None, Some(first)) = (&highest, failures.first()) {
            let (context, error) = (&first.context, &first.message);
            let message = format!("the HPA was unable to compute the replica count: {error}");
            self.set(ACTIVE, false, first.reason, message);
            self.warn(
                "FailedComputeMetricsReplicas",
                format!("invalid metrics ({invalid} invalid out of {all}), first error is: {context}: {error}"),
            );
        }
        highest
    }

    pub(super) fn rescaled(&mut self, rescale: &Rescale, result: Result<(), Status>) {
        let Rescale { replicas, reason } = rescale;
        let event = format!("New size: {replicas}; reason: {reason}");
        if let Err(error) = result {
            self.warn("FailedRescale", format!("{event}; error: {error}"));
            let message =
                format!("the HPA controller was unable to update the target scale: {error}");
            return self.set(ABLE, false, "FailedUpdateScale", message);
        }
        let message =
            format!("the HPA controller was able to update the target scale to {replicas}");
        self.set(ABLE, true, "SucceededRescale", message);
        self.set_scaled_to_zero(*replicas == 0);
        self.events.push(("Normal", "SuccessfulRescale", event));
        self.status.desired_replicas = *replicas;
        self.status.last_scale_time = Some(Time(self.now));
    }
}

/// The reason and the message of `ScalingLimited`.
fn describe(limit: Option<Limit>) -> (&'static str, &'static str) {
    match limit {
        None => (
            "DesiredWithinRange",
            "the desired count is within the acceptable range",
        ),
        Some(Limit::TooFewReplicas) => (
            "TooFewReplicas",
            "the desired replica count is less than the minimum replica count",
        ),
        Some(Limit::TooManyReplicas) => (
            "TooManyReplicas",
            "the desired replica count is more than the maximum replica count",
        ),
        Some(Limit::ScaleUpRate) => (
            "ScaleUpLimit",
            "the desired replica count is increasing faster than the maximum scale rate",
        ),
        Some(Limit::ScaleDownRate) => (
            "ScaleDownLimit",
            "the desired replica count is decreasing faster than the maximum scale rate",
        ),
    }
}
