//! Pods: their first status, their quality of service, and how long they may take to end.

use jiff::Timestamp;
use pintle_api::clock::rfc3339;
use pintle_api::registry::strategy::keep_metadata;
use pintle_kube_types::Object;
use pintle_kube_types::access::is_terminal;
use pintle_kube_types::defaults::{align_list, object_at};
use pintle_kube_types::lookup::{at, items};
use pintle_kube_types::qos::QosClass;
use serde_json::{Value, json};

/// The status a new pod starts with.
pub(super) fn prepare_create(pod: &mut Object, now: Timestamp) {
    let mut status = json!({"phase": "Pending", "qosClass": qos_class(pod)});
    if !items(at(pod, "/spec/schedulingGates")).is_empty() {
        status["conditions"] = json!([{
            "type": "PodScheduled",
            "status": "False",
            "lastProbeTime": null,
            "lastTransitionTime": rfc3339(now),
            "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates",
        }]);
    }
    pod.set_path(&["status"], status);
}

/// What a write of the status may not touch.
pub(super) fn prepare_status(new: &mut Object, old: &Object) {
    keep_metadata(new, old, "ownerReferences");
    if let Some(status) = object_at(&mut new.0, "status") {
        align_list(status, ["podIP", "podIPs"], "/ip", |ip| json!({"ip": ip}));
    }
    if let Some(class) = old.get_path(&["status", "qosClass"]) {
        new.set_path(&["status", "qosClass"], class.clone());
    }
    // Clients that are older than these fields, such as Multus, send the status back without them (kubernetes#139876).
    for field in ["resourceClaimStatuses", "extendedResourceClaimStatus"] {
        let given = &at(new, "/status")[field];
        if (given.is_null() || given.as_array().is_some_and(Vec::is_empty))
            && let Some(stored) = old.get_path(&["status", field])
        {
            new.set_path(&["status", field], stored.clone());
        }
    }
}

/// `Guaranteed`, `Burstable` or `BestEffort`.
pub(crate) fn qos_class(pod: &Object) -> &'static str {
    QosClass::of_spec(at(pod, "/spec")).as_str()
}

/// How long a pod may take to end, given what the request says.
pub(crate) fn grace_period(pod: &Object, requested: Option<i64>) -> i64 {
    let unscheduled = pod.str_at(&["spec", "nodeName"]).is_none_or(str::is_empty);
    let finished = pod.str_at(&["status", "phase"]).is_some_and(is_terminal);
    if unscheduled || finished {
        return 0;
    }
    let period = requested
        .or_else(|| {
            pod.get_path(&["spec", "terminationGracePeriodSeconds"])
                .and_then(Value::as_i64)
        })
        .unwrap_or(0);
    // As Kubernetes: a negative period means at once, but not by force.
    if period < 0 { 1 } else { period }
}

/// Sets a condition of the status; the time changes only with the value.
pub(crate) fn set_condition(pod: &mut Object, kind: &str, status: &str, now: &str) {
    put_condition(
        pod,
        json!({
            "type": kind,
            "status": status,
            "lastProbeTime": null,
            "lastTransitionTime": now,
        }),
        false,
    );
}

/// Says on the pod itself that it is about to be taken away, and why.
pub(crate) fn set_disruption_target(pod: &mut Object, reason: &str, message: &str, now: &str) {
    put_condition(
        pod,
        json!({
            "type": "DisruptionTarget",
            "status": "True",
            "lastProbeTime": null,
            "lastTransitionTime": now,
            "reason": reason,
            "message": message,
        }),
        true,
    );
}

/// Puts a condition in its place. One of the same status keeps its time, and itself unless the rest
/// is to be `renewed`.
fn put_condition(pod: &mut Object, mut fresh: Value, renewed: bool) {
    let mut conditions = match pod.get_path(&["status", "conditions"]) {
        Some(Value::Array(list)) => list.clone(),
        _ => Vec::new(),
    };
    match conditions
        .iter_mut()
        .find(|condition| condition["type"] == fresh["type"])
    {
        Some(condition) if condition["status"] == fresh["status"] => {
            if !renewed {
                return;
            }
            fresh["lastTransitionTime"] = condition["lastTransitionTime"].clone();
            if let Some(generation) = condition.get("observedGeneration") {
                fresh["observedGeneration"] = generation.clone();
            }
            *condition = fresh;
        }
        Some(condition) => *condition = fresh,
        None => conditions.push(fresh),
    }
    pod.set_path(&["status", "conditions"], Value::Array(conditions));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(containers: &Value) -> Object {
        Object::from_value(json!({"spec": {"nodeName": "n", "containers": containers}}))
            .expect("an object")
    }

    #[test]
    fn quality_of_service() {
        let full = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m"}});
        let zero = json!({"limits": full["limits"], "requests": {"cpu": "0"}});
        for (containers, class) in [
            (json!([{"name": "a", "resources": zero}]), "Burstable"),
            (json!([{"name": "a"}]), "BestEffort"),
            (
                json!([{"name": "a", "resources": {"requests": {"cpu": "1m"}}}]),
                "Burstable",
            ),
            (json!([{"name": "a", "resources": full}]), "Guaranteed"),
            (
                json!([{"name": "a", "resources": full}, {"name": "b"}]),
                "Burstable",
            ),
        ] {
            assert_eq!(qos_class(&pod(&containers)), class, "{containers}");
        }
    }

    #[test]
    fn grace_periods() {
        let mut pod = pod(&json!([]));
        pod.set_path(&["spec", "terminationGracePeriodSeconds"], json!(30));
        assert_eq!(grace_period(&pod, None), 30);
        assert_eq!(grace_period(&pod, Some(5)), 5);
        assert_eq!(grace_period(&pod, Some(-1)), 1);
        pod.set_path(&["status", "phase"], json!("Failed"));
        assert_eq!(grace_period(&pod, Some(5)), 0);
    }
}
