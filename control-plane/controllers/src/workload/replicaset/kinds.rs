//! The two kinds that the ReplicaSet controller serves. A ReplicationController is a ReplicaSet whose
//! selector is a plain map and whose status lacks `terminatingReplicas`.

use std::borrow::Cow;

use k8s_openapi::api::apps::v1::{
    ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus,
};
use k8s_openapi::api::core::v1::{
    ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_kube_types::access::Meta;
use pintle_kube_types::selector;

use crate::runtime::selection::Selecting;

/// A kind that asks for a number of identical pods.
pub(crate) trait Replicated: Selecting {
    /// The controller's name in logs.
    const NAME: &'static str;
    /// Its service account and the source of its events.
    const ACCOUNT: &'static str;

    fn selects(&self, pod: &dyn Meta) -> bool;

    fn as_replica_set(&self) -> Cow<'_, ReplicaSet>;

    /// A copy with `status`, unless that changes nothing.
    fn with_status(&self, status: ReplicaSetStatus) -> Option<Self>;
}

impl Replicated for ReplicaSet {
    const NAME: &'static str = "replicaset";
    const ACCOUNT: &'static str = "replicaset-controller";

    fn selects(&self, pod: &dyn Meta) -> bool {
        let spec = &self.spec;
        !selector::is_empty(&spec.selector) && selector::matches(&spec.selector, Some(pod.labels()))
    }

    fn as_replica_set(&self) -> Cow<'_, ReplicaSet> {
        Cow::Borrowed(self)
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Option<Self> {
        let status = Some(status);
        (self.status != status).then(|| Self {
            status,
            ..self.clone()
        })
    }
}

/// Converts a status to the other kind's, given the fields that only the target has. `$text` converts a condition's type and status.
macro_rules! convert {
    ($from:ident => $status:ident { $($rest:tt)* }, $condition:ident, $text:expr) => {
        $status {
            replicas: $from.replicas,
            fully_labeled_replicas: $from.fully_labeled_replicas,
            ready_replicas: $from.ready_replicas,
            available_replicas: $from.available_replicas,
            observed_generation: $from.observed_generation,
            conditions: $from.conditions.map(|conditions| {
                let converted = conditions.into_iter().map(|condition| $condition {
                    type_: $text(condition.type_),
                    status: $text(condition.status),
                    reason: condition.reason,
                    message: condition.message,
                    last_transition_time: condition.last_transition_time,
                });
                converted.collect()
            }),
            $($rest)*
        }
    };
}

impl Replicated for ReplicationController {
    const NAME: &'static str = "replicationcontroller";
    const ACCOUNT: &'static str = "replication-controller";

    fn selects(&self, pod: &dyn Meta) -> bool {
        let wanted = self.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        wanted.is_some_and(|wanted| selector::contains_all(wanted, Some(pod.labels())))
    }

    fn as_replica_set(&self) -> Cow<'_, ReplicaSet> {
        let Self {
            metadata,
            spec,
            status,
        } = self.clone();
        let spec = spec.unwrap_or_default();
        Cow::Owned(ReplicaSet {
            metadata,
            spec: ReplicaSetSpec {
                replicas: spec.replicas,
                min_ready_seconds: spec.min_ready_seconds,
                selector: LabelSelector { match_labels: spec.selector, match_expressions: None },
                template: spec.template,
            },
            status: status.map(|from| {
                convert!(from => ReplicaSetStatus { terminating_replicas: None }, ReplicaSetCondition, Some)
            }),
        })
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Option<Self> {
        let status = Some(
            convert!(status => ReplicationControllerStatus {}, ReplicationControllerCondition, Option::unwrap_or_default),
        );
        (self.status != status).then(|| Self {
            status,
            ..self.clone()
        })
    }
}
