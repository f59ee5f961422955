//! Questions about a pod's state that several controllers ask, and its eviction for a taint.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::{Client, DeleteParams, Informer, Patch, PodView};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use serde_json::json;

/// The pods bound to a node. The index is built at first use.
pub(crate) fn on_node(pods: &Informer<PodView>, node: &str) -> Vec<Arc<PodView>> {
    const BY_NODE: &str = "node";
    pods.add_index(BY_NODE, |pod| {
        node_name(pod).map(str::to_owned).into_iter().collect()
    });
    pods.by_index(BY_NODE, node)
}

/// Whether the pod was bound and has not changed otherwise, as far as a count of pods can tell.
pub(crate) fn was_only_bound(old: &PodView, new: &PodView) -> bool {
    let (before, after) = (&old.metadata, &new.metadata);
    node_name(old).is_none()
        && node_name(new).is_some()
        && [old, new]
            .iter()
            .all(|pod| phase(pod) == "Pending" && !pod.is_deleting() && !pod.is_ready())
        && before.labels == after.labels
        && before.annotations == after.annotations
        && before.finalizers == after.finalizers
        && before.owner_references == after.owner_references
}

/// Sets the condition `DisruptionTarget` with this reason and message, and deletes the pod.
pub(crate) async fn disrupt(
    client: &Client,
    pod: &PodView,
    (reason, message): (&str, &str),
    now: Timestamp,
) -> Result<(), Status> {
    let meta = &pod.metadata;
    let (namespace, name) = (meta.namespace.as_deref(), meta.name());
    let is_set = pod
        .condition("DisruptionTarget")
        .is_some_and(|it| it.status == "True" && it.reason.as_deref() == Some(reason));
    if !is_set {
        let patch = Patch::Strategic(json!({
            "metadata": {"uid": meta.uid},
            "status": {"conditions": [{
                "type": "DisruptionTarget",
                "status": "True",
                "reason": reason,
                "message": message,
                "lastTransitionTime": Time(now),
            }]},
        }));
        client
            .patch_raw::<PodView>(namespace, name, &patch, Some("status"))
            .await?;
    }
    let options = DeleteParams {
        precondition_uid: meta.uid.clone(),
        ..DeleteParams::default()
    };
    client.delete::<PodView>(namespace, name, &options).await
}

/// The pod's phase, `Pending` while none is reported.
pub(crate) fn phase(pod: &PodView) -> &str {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("Pending")
}

/// Whether the pod counts towards a workload's replicas.
pub(crate) fn is_active(pod: &PodView) -> bool {
    !pod.has_ended() && !pod.is_deleting()
}

/// Since when the pod is ready.
pub(crate) fn ready_since(pod: &PodView) -> Option<Timestamp> {
    pod.true_condition("Ready")?.since()
}

/// How long until the pod has been ready for `min_ready_seconds`: zero when it is available, `None`
/// while it is not ready.
pub(crate) fn until_available(
    pod: &PodView,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Option<Duration> {
    if !pod.is_ready() {
        return None;
    }
    let Ok(min_ready) = u64::try_from(min_ready_seconds) else {
        return Some(Duration::ZERO);
    };
    if min_ready == 0 {
        return Some(Duration::ZERO);
    }
    let since = ready_since(pod)?;
    let elapsed = Duration::try_from(now.duration_since(since)).unwrap_or(Duration::ZERO);
    Some(Duration::from_secs(min_ready).saturating_sub(elapsed))
}

/// When the next ready pod becomes available.
pub(crate) fn next_available(
    active: &[Arc<PodView>],
    min_ready: i32,
    now: Timestamp,
) -> Option<Duration> {
    active
        .iter()
        .filter_map(|pod| until_available(pod, min_ready, now))
        .filter(|left| !left.is_zero())
        .min()
}

/// The node the pod is bound to.
pub(crate) fn node_name(pod: &PodView) -> Option<&str> {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref())
        .filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;

    fn until_available(pod: &Pod, seconds: i32, now: Timestamp) -> Option<Duration> {
        super::until_available(&PodView::of(pod).unwrap(), seconds, now)
    }

    fn ready_at(second: i64) -> Pod {
        Pod {
            status: Some(PodStatus {
                conditions: Some(vec![PodCondition {
                    type_: "Ready".into(),
                    status: "True".into(),
                    last_transition_time: Timestamp::from_second(second).ok().map(Time),
                    ..PodCondition::default()
                }]),
                ..PodStatus::default()
            }),
            ..Pod::default()
        }
    }

    #[test]
    fn availability_waits_for_min_ready_seconds() {
        let now = Timestamp::from_second(100).unwrap_or_default();
        assert_eq!(until_available(&Pod::default(), 0, now), None);
        assert_eq!(until_available(&ready_at(95), 0, now), Some(Duration::ZERO));
        assert_eq!(
            until_available(&ready_at(95), 10, now),
            Some(Duration::from_secs(5))
        );
        assert_eq!(
            until_available(&ready_at(90), 10, now),
            Some(Duration::ZERO)
        );
    }
}
