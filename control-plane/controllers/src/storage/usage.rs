//! The condition `Unused` of a bound claim: true while no pod that has yet to end refers to the claim.
//!
//! Watches: PersistentVolumeClaims and Pods. Changes: the claims' status. No component acts on the condition.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::{Client, Informer, PodView};
use pintle_kube_types::access::ObjectExt;
use pintle_kube_types::access::prelude::*;

use super::shared::{self, BY_CLAIM};
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods};

/// In Kubernetes, that controller writes the condition.
const ACCOUNT: &str = "pvc-protection-controller";
const UNUSED: &str = "Unused";

/// The controller. Its keys are claims.
pub(super) struct ClaimUsage {
    client: Client,
    claims: Informer<PersistentVolumeClaim>,
    pods: Informer<PodView>,
    queue: WorkQueue,
}

/// Whether a pod runs or may still run. A terminating one keeps its volumes until its node reports its end.
fn needs_volumes(pod: &PodView) -> bool {
    pods::is_active(pod) || (!pod.has_ended() && pods::node_name(pod).is_some())
}

/// The status of a claim's condition.
fn reported(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim
        .condition(UNUSED)
        .map(|condition| condition.status.as_str())
}

impl ClaimUsage {
    pub(super) fn start(host: &mut Host) {
        let client = host.client(ACCOUNT);
        let this = Arc::new(Self {
            claims: client.informer(),
            pods: shared::pods_by_claim(&client),
            queue: WorkQueue::new(),
            client,
        });
        host.enqueue(&this.claims, &this.queue, objects::current_key);
        host.route(&this.pods, &this, |this, event| {
            let (old, new) = objects::sides(event);
            let users = [old, new].map(|pod| pod.filter(|pod| needs_volumes(pod)));
            let [before, after] = users.map(|pod| pod.map(ObjectExt::uid));
            if before != after {
                for key in users.into_iter().flatten().flat_map(shared::claim_keys) {
                    this.queue.add(key);
                }
            }
        });
        host.work(&this, &this.queue, 4, synced(&[&this.claims, &this.pods]));
    }
}

impl Reconcile for ClaimUsage {
    const NAME: &'static str = "pvc-usage";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        // Other claims belong to the binder, or are about to go.
        let Some(claim) = self
            .claims
            .get(key)
            .filter(|claim| shared::claim_phase(claim) == "Bound" && !claim.is_deleting())
        else {
            return Ok(());
        };
        let is_user = |pod: &PodView| needs_volumes(pod) && shared::uses(pod, &claim);
        let (status, reason, message) = if self.pods.any_by_index(BY_CLAIM, key, is_user) {
            (
                "False",
                "PodUsingPVC",
                "A pod is currently referencing this PVC",
            )
        } else {
            (
                "True",
                "NoPodsUsingPVC",
                "No pods are currently referencing this PVC",
            )
        };
        if reported(&claim) == Some(status) {
            return Ok(());
        }
        let mut claim = PersistentVolumeClaim::clone(&claim);
        let conditions = claim
            .status
            .get_or_insert_default()
            .conditions
            .get_or_insert_default();
        conditions.retain(|condition| condition.type_ != UNUSED);
        conditions.push(PersistentVolumeClaimCondition {
            type_: UNUSED.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: Some(Time(self.client.now())),
            last_probe_time: None,
        });
        match self.client.update_status(&claim).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
