//! Tells a pod that replaces one from a pod that enlarges its workload.
//!
//! A workload's pods are found by the prefix of their names, so counting them decodes none.

use bytes::Bytes;
use pintle_kube_types::access::controller_in;
use serde_json::Value;

use super::class::PODS;
use crate::storage::hub::{Entry, Hub};
use crate::storage::scan;

/// A generated name keeps at least this much of its owner's.
const NAME_PREFIX: usize = 50;
/// The most pods that a rolling update may add before it removes one.
const MAX_SURGE: usize = 16;
/// The most pods of one workload that are read to find those that have ended.
const MAX_SCANNED: usize = 5000;

/// Pods, and the objects that controllers write for them.
pub(super) fn is_part_of_workload(resource: &str) -> bool {
    matches!(
        resource,
        PODS | "/registry/replicasets.apps/"
            | "/registry/endpoints/"
            | "/registry/endpointslices.discovery.k8s.io/"
            | "/registry/controllerrevisions.apps/"
            | "/registry/podgroups.scheduling.k8s.io/"
            | "/registry/resourceclaims.resource.k8s.io/"
            | "/registry/persistentvolumeclaims/"
    )
}

/// The name of an object's controller; for the pods of a Deployment, that of the Deployment.
pub(super) fn owner(object: &Value) -> Option<&str> {
    let metadata = &object["metadata"];
    let name = controller_in(metadata)?["name"].as_str()?;
    let hash = metadata["labels"]["pod-template-hash"].as_str();
    let deployment = hash.and_then(|it| name.strip_suffix(it)?.strip_suffix('-'));
    Some(deployment.unwrap_or(name))
}

/// The sorted keys of all pods at one moment.
#[derive(Debug)]
pub(super) struct Census(Vec<Bytes>);

impl Census {
    pub(super) fn take(hub: &Hub) -> Self {
        let pods = hub.resource(PODS).snapshot("").entries;
        Self(pods.iter().map(|it| it.store_key().clone()).collect())
    }

    fn count(&self, prefix: &[u8]) -> usize {
        let first = self.0.partition_point(|key| key[..] < *prefix);
        self.0[first..].partition_point(|key| key.starts_with(prefix))
    }
}

/// What a new pod does to its workload.
#[derive(Debug, Clone, Copy)]
pub(super) enum Addition {
    /// The workload has fewer active pods than it had.
    Replacement,
    /// It has about as many.
    Surge,
    Growth,
}

impl Addition {
    pub(super) fn to(hub: &Hub, namespace: &str, owner: &str, earlier: [&Census; 2]) -> Self {
        let name: String = owner.chars().chain(['-']).take(NAME_PREFIX).collect();
        let prefix = format!("{PODS}{namespace}/{name}");
        let [first, last] = earlier.map(|it| it.count(prefix.as_bytes()));
        let had = first.max(last);
        let pods = hub.resource(PODS).snapshot(&prefix).entries;
        let ended = pods.iter().take(MAX_SCANNED).filter(|it| has_ended(it));
        match (pods.len() - ended.count()).checked_sub(had) {
            None => Self::Replacement,
            Some(added) if added < had.div_ceil(4).clamp(1, MAX_SURGE) => Self::Surge,
            Some(_) => Self::Growth,
        }
    }
}

fn has_ended(pod: &Entry) -> bool {
    let pointers = ["/metadata/deletionTimestamp", "/status/phase"];
    matches!(
        scan::pick(pod.resident().as_json(), &pointers).as_deref(),
        Some([Some(_), _] | [_, Some(b"\"Failed\"" | b"\"Succeeded\"")])
    )
}
