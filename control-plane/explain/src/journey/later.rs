//! Events that came after a rollout, and whose times must not count as its duration.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Service;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::Order as _;

use super::item::Body;
use super::pod::{Mark, Progress};
use super::record::{Record, ServiceRecord};
use super::rollout::Rollout;

/// A rollout has ended when none of its pods took a step for this long: the default `progressDeadlineSeconds`.
const IDLE: SignedDuration = SignedDuration::from_mins(10);
/// Allows for a condition's whole seconds, and for the controller's clock.
const CONDITION_MARGIN: SignedDuration = SignedDuration::from_secs(10);
/// An endpoint that follows Ready by more is due to a later change of labels or of the selector.
const ENDPOINT_DELAY: SignedDuration = SignedDuration::from_mins(1);

const REPLACEMENT: &str = "the pod was created after the rollout had ended or stalled; \
                           `pintle journey pod/NAME` times it from its creation";

/// Takes the times from those of a rollout's pods that were created after its end.
pub(super) fn mark_pods(rollout: &Rollout<'_>, pods: &mut [Progress<'_>], start: Timestamp) {
    if rollout.runs_to_completion {
        return;
    }
    let completed = completion(rollout, start);
    let timed = pods.iter_mut().filter(|it| !it.is_earlier);
    let mut timed: Vec<_> = timed
        .filter_map(|it| Some((it.record.as_ref().ok()?.created.time?, it)))
        .collect();
    timed.order_by_key(|(created, _)| *created);
    let mut last_step = start;
    for (created, pod) in timed {
        pod.is_later = created.duration_since(last_step) > IDLE
            || completed.is_some_and(|end| created.duration_since(end) > CONDITION_MARGIN);
        for mark in pod.marks.values_mut() {
            match mark {
                Mark::Passed(time) if pod.is_later => *time = Err(REPLACEMENT.to_owned()),
                Mark::Passed(Ok(time)) => last_step = last_step.max(*time),
                _ => {}
            }
        }
    }
}

/// The second in which a Deployment completed the rollout that began at `start`.
fn completion(rollout: &Rollout<'_>, start: Timestamp) -> Option<Timestamp> {
    let Body::Deployment(deployment) = &rollout.item.body else {
        return None;
    };
    let mut conditions = deployment.conditions().iter();
    let available = conditions.find(|condition| condition.reason() == "NewReplicaSetAvailable")?;
    let second = available.last_update_time.as_ref()?.0;
    // Scaling leaves the condition of an earlier rollout in place.
    (second.as_second() >= start.as_second()).then_some(second)
}

/// Why the time at which a pod became an endpoint of a Service is not part of its start, if it is not.
pub(super) fn endpoint(
    pod: &Record,
    service: &ServiceRecord,
    object: Option<&Service>,
) -> Option<String> {
    let (ready, added) = (pod.ready.time?, service.endpoint.time?);
    let name = &service.name;
    let created = object.and_then(Service::created);
    let mut changes = pod.readiness.iter().filter_map(|it| it.time);
    if changes.any(|change| change <= added) {
        Some("the pod has lost and regained readiness since".to_owned())
    } else if created.is_some_and(|created| created > ready) {
        Some(format!(
            "Service {name} was created after the pod was Ready"
        ))
    } else {
        (added.duration_since(ready) > ENDPOINT_DELAY)
            .then(|| format!("the pod joined Service {name} more than a minute after it was Ready"))
    }
}
