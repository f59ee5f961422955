//! Stabilization windows and rate limits: how much of a recommendation is followed now. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec,
};
use tokio::time::Instant;

/// Where the autoscaler does not set its own.
const DOWNSCALE_STABILIZATION: Duration = Duration::from_mins(5);
/// The longest period that a policy may have.
const LONGEST_PERIOD: Duration = Duration::from_mins(30);

/// What one autoscaler recommended and did, oldest first. A new leader starts without it.
#[derive(Debug, Default)]
pub(super) struct History {
    recommendations: VecDeque<(Instant, i32)>,
    changes: VecDeque<(Instant, i32)>,
}

/// The bound that cut a recommendation short.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    TooFewReplicas,
    TooManyReplicas,
    ScaleUpRate,
    ScaleDownRate,
}

impl History {
    /// Counts the size that is found at first as a recommendation, so that a new leader does not scale down early.
    pub(super) fn begin(&mut self, replicas: i32, now: Instant) {
        if self.recommendations.is_empty() {
            self.recommendations.push_back((now, replicas));
        }
    }

    pub(super) fn scaled(&mut self, change: i32, now: Instant) {
        self.changes.retain(|(at, _)| now - *at < LONGEST_PERIOD);
        self.changes.push_back((now, change));
    }

    /// Records a recommendation, and returns the size that the recent ones agree on.
    pub(super) fn stabilize(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        recommended: i32,
        now: Instant,
    ) -> i32 {
        let window =
            |rules: Option<&HPAScalingRules>| rules?.stabilization_window_seconds.map(seconds);
        let (up, down) = rules(spec);
        let up = window(up).unwrap_or_default();
        let down = window(down).unwrap_or(DOWNSCALE_STABILIZATION);
        self.recommendations
            .retain(|(at, _)| now - *at < up.max(down));
        let within = |window: Duration| {
            let recent = self.recommendations.iter();
            recent.filter_map(move |(at, replicas)| (now - *at < window).then_some(*replicas))
        };
        let lowest = within(up).fold(recommended, i32::min);
        let highest = within(down).fold(recommended, i32::max);
        self.recommendations.push_back((now, recommended));
        match spec.behavior {
            Some(_) => current.clamp(lowest, highest),
            None => highest,
        }
    }

    /// The size nearest to `desired` that the bounds and the policies allow. `current` is within the bounds.
    pub(super) fn limit(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        desired: i32,
        now: Instant,
    ) -> (i32, Option<Limit>) {
        let (up, down) = rules(spec);
        let (min, max) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
        let doubled = current.saturating_mul(2).max(4);
        let ceiling = up.map_or(doubled, |rules| self.reach(rules, current, 1, now));
        let floor = down.map_or(min, |rules| self.reach(rules, current, -1, now));
        if desired > ceiling && ceiling < max {
            (ceiling, Some(Limit::ScaleUpRate))
        } else if desired > max {
            (max, Some(Limit::TooManyReplicas))
        } else if desired < floor && floor > min {
            (floor, Some(Limit::ScaleDownRate))
        } else if desired < min {
            (min, Some(Limit::TooFewReplicas))
        } else {
            (desired, None)
        }
    }

    /// The farthest size that the policies allow in the direction of `sign`.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a cast from a float saturates"
    )]
    fn reach(&self, rules: &HPAScalingRules, current: i32, sign: i32, now: Instant) -> i32 {
        let sign = f64::from(sign);
        let step = |policy: &HPAScalingPolicy| {
            let period = seconds(policy.period_seconds);
            let recent = self.changes.iter().filter(|(at, _)| now - *at < period);
            let start = f64::from(current) - recent.map(|it| f64::from(it.1)).sum::<f64>();
            let value = sign * f64::from(policy.value);
            let size = match &*policy.type_ {
                "Pods" => start + value,
                _ if sign > 0.0 => (start * (1.0 + value / 100.0)).ceil(),
                _ => (start * (1.0 + value / 100.0)).trunc(),
            };
            (sign * (size - f64::from(current))).max(0.0)
        };
        let steps = rules.policies.iter().flatten().map(step);
        let step = match rules.select_policy.as_deref() {
            Some("Disabled") => None,
            Some("Min") => steps.reduce(f64::min),
            _ => steps.reduce(f64::max),
        };
        (f64::from(current) + sign * step.unwrap_or(0.0)) as i32
    }
}

/// The rules for scaling up and down. With a behavior, defaulting has set both.
fn rules(
    spec: &HorizontalPodAutoscalerSpec,
) -> (Option<&HPAScalingRules>, Option<&HPAScalingRules>) {
    let behavior = spec.behavior.as_ref();
    behavior.map_or((None, None), |it| {
        (it.scale_up.as_ref(), it.scale_down.as_ref())
    })
}

fn seconds(seconds: i32) -> Duration {
    Duration::from_secs(seconds.unsigned_abs().into())
}
