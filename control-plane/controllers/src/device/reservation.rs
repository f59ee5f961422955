//! Keeps a ResourceClaim's `reservedFor` in line with the pods that use it. After the last one it deallocates the
//! claim, removes its finalizer and, if the pod owns it, deletes it.
//!
//! Watches: ResourceClaims and Pods. Changes: claims. Who reacts next: the scheduler, and the node of a pod that
//! bypassed it.
//!
//! Every write is conditional on the claim's revision, so it never undoes a concurrent reservation.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{
    AllocationResult, ResourceClaim, ResourceClaimConsumerReference as Consumer,
    ResourceClaimStatus,
};
use pintle_client::{Client, DeleteParams, Informer, PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{self, ClaimName, FINALIZER, MAX_CONSUMERS};
use pintle_kube_types::{Status, placement};

use super::{ACCOUNT, LazyQueue, WORKERS};
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::{objects, pods};

/// Index of the active pods that have a node.
const BY_CLAIM: &str = "bound-resource-claim";
/// A node that cannot reach a claim's devices may yet be created or labelled.
const NODE_RECHECK: Duration = Duration::from_secs(10);

/// The controller. Its keys are claims.
pub(super) struct Reservations {
    client: Client,
    pods: Informer<PodView>,
    nodes: Informer<Node>,
    claims: Informer<ResourceClaim>,
    queue: LazyQueue,
}

/// Whether a pod uses no device and never will. A node unprepares a pod's claims before it reports the final phase.
fn is_done(pod: &PodView) -> bool {
    pod.has_ended() || (pod.is_deleting() && pods::node_name(pod).is_none())
}

fn claim_keys(pod: &PodView) -> Vec<String> {
    let named = device_claims::of_pod(pod).into_iter();
    let extended = device_claims::extended(pod).map(|it| it.resource_claim_name.as_str());
    let names = named.filter_map(|(_, name)| name.get()).chain(extended);
    names
        .map(|name| objects::sibling(&pod.metadata, name))
        .collect()
}

/// The claims that must be reserved for a pod to start.
fn needed_keys(pod: &PodView) -> Vec<String> {
    if pods::node_name(pod).is_some() && pods::is_active(pod) {
        claim_keys(pod)
    } else {
        Vec::new()
    }
}

/// A pod's status can name any claim, but only its own counts.
fn may_use(pod: &PodView, claim: &ResourceClaim) -> bool {
    let shared = ClaimName::Shared(claim.name());
    device_claims::is_for_pod(claim, pod)
        || device_claims::of_pod(pod).iter().any(|it| it.1 == shared)
}

impl Reservations {
    pub(super) fn start(host: &mut Host) {
        let client = host.client(ACCOUNT);
        let this = Arc::new(Self {
            pods: client.informer(),
            nodes: client.informer(),
            claims: client.informer(),
            queue: LazyQueue::new(),
            client,
        });
        let queue = this.queue.clone();
        host.watch(&this.claims, move |event| {
            if let (_, Some(claim)) = objects::sides(&event) {
                queue.add(object_key(&claim.metadata));
            }
        });
        host.route(&this.pods, &this, |this, event| {
            let (old, new) = objects::sides(event);
            for key in this.affected(old, new) {
                this.queue.add(key);
            }
        });
        let (ready, pods) = (LazyQueue::ready(host), this.pods.clone());
        let needed = this.queue.used.clone();
        host.work_once_needed(&this, &this.queue.keys, WORKERS, needed, async move {
            ready.await;
            pods.add_index(BY_CLAIM, needed_keys);
        });
    }

    /// The claims that a pod's change concerns.
    fn affected(&self, old: Option<&PodView>, new: Option<&PodView>) -> Vec<String> {
        let Some(pod) = new.or(old) else {
            return Vec::new();
        };
        if new.is_none_or(is_done) {
            // The pod may have ended before its status named them.
            let owned = self.claims.by_owner(pod.uid());
            let owned = owned.iter().map(|claim| object_key(&claim.metadata));
            return owned.chain(claim_keys(pod)).collect();
        }
        let needed = needed_keys(pod);
        if old.is_some_and(|old| needed_keys(old) == needed) {
            return Vec::new();
        }
        needed
    }

    /// Whether a pod that the claim refers to is done or gone.
    async fn has_ended(
        &self,
        claim: &ResourceClaim,
        name: &str,
        uid: &str,
    ) -> Result<bool, Status> {
        let meta = &claim.metadata;
        // A cache that is as recent as the claim has seen every pod that the claim refers to.
        let is_complete = self.pods.resource_version() >= objects::revision(meta);
        match self.pods.get(&objects::sibling(meta, name)) {
            Some(pod) if pod.uid() == uid => return Ok(is_done(&pod)),
            _ if is_complete => return Ok(true),
            _ => {}
        }
        match self
            .client
            .get::<PodView>(meta.namespace.as_deref(), name)
            .await
        {
            Ok(pod) => Ok(pod.uid() != uid || is_done(&pod)),
            Err(error) if error.is_not_found() => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Kubernetes does not check this, and a driver on another node may then prepare its own device of that name.
    fn reaches(&self, pod: &PodView, allocation: &AllocationResult) -> bool {
        let name = pods::node_name(pod).unwrap_or_default();
        allocation.node_selector.as_ref().is_none_or(|selector| {
            self.nodes.get(name).is_some_and(|node| {
                let mut terms = selector.node_selector_terms.iter();
                terms.any(|it| placement::term(it, name, node.metadata.labels.as_ref()))
            })
        })
    }

    /// Adds the pods that got their node without the scheduler.
    fn reserve(
        &self,
        claim: &ResourceClaim,
        allocation: &AllocationResult,
        consumers: &mut Vec<Consumer>,
    ) {
        let key = object_key(&claim.metadata);
        let known: HashSet<String> = consumers.iter().map(|it| it.uid.clone()).collect();
        let users = self.pods.by_index(BY_CLAIM, &key);
        self.queue.keys.pace(key.as_str(), users.len());
        for pod in users {
            let uid = pod.uid();
            if consumers.len() >= MAX_CONSUMERS || known.contains(uid) || !may_use(&pod, claim) {
                continue;
            }
            if self.reaches(&pod, allocation) {
                consumers.push(Consumer {
                    api_group: None,
                    resource: "pods".to_owned(),
                    name: pod.name().to_owned(),
                    uid: uid.to_owned(),
                });
            } else {
                self.queue.keys.add_after(key.clone(), NODE_RECHECK);
            }
        }
    }

    async fn sync(&self, cached: &ResourceClaim) -> Result<(), Status> {
        let status = cached.status.as_ref();
        let before = status
            .and_then(|it| it.reserved_for.as_deref())
            .unwrap_or_default();
        let allocation = status.and_then(|it| it.allocation.as_ref());
        let is_deleted = cached.is_deleting();
        let mut consumers = Vec::new();
        for it in before {
            // Other consumers are removed by the controllers that added them.
            let is_pod = it.resource == "pods" && it.api_group.as_deref().is_none_or(str::is_empty);
            if !is_pod || !self.has_ended(cached, &it.name, &it.uid).await? {
                consumers.push(it.clone());
            }
        }
        if let Some(allocation) = allocation.filter(|_| !is_deleted) {
            self.reserve(cached, allocation, &mut consumers);
        }
        let (is_unused, has_changed) = (consumers.is_empty(), consumers != before);
        if !is_unused && !has_changed {
            return Ok(());
        }

        let mut claim = cached.clone();
        let is_protected = claim
            .metadata
            .finalizers
            .iter()
            .flatten()
            .any(|it| it == FINALIZER);
        // A claim that was never reserved stays as it is: kube-scheduler adds the finalizer in a write of its own, and
        // an administrator may allocate ahead of time.
        if is_unused && is_protected && (has_changed || is_deleted) {
            if allocation.is_some() {
                claim.status = Some(ResourceClaimStatus::default());
                claim = self.client.update_status(&claim).await?;
            }
            let finalizers = claim.metadata.finalizers.get_or_insert_default();
            finalizers.retain(|it| it != FINALIZER);
            claim = self.client.update(&claim).await?;
        } else if has_changed {
            claim.status.get_or_insert_default().reserved_for = Some(consumers);
            claim = self.client.update_status(&claim).await?;
        }

        let meta = &claim.metadata;
        if is_unused
            && !is_deleted
            && let Some(pod) = meta.controller()
            && (pod.api_version.as_str(), pod.kind.as_str()) == ("v1", "Pod")
            && self.is_finished(&claim, &pod.name, &pod.uid)
        {
            let unchanged = DeleteParams {
                precondition_resource_version: meta.resource_version.clone(),
                ..DeleteParams::default()
            };
            let (namespace, name) = (meta.namespace.as_deref(), meta.name());
            self.client
                .delete::<ResourceClaim>(namespace, name, &unchanged)
                .await?;
        }
        Ok(())
    }

    /// Whether a claim's owner exists and is done. The garbage collector deletes the claims of one that is gone.
    fn is_finished(&self, claim: &ResourceClaim, name: &str, uid: &str) -> bool {
        let pod = self.pods.get(&objects::sibling(&claim.metadata, name));
        pod.is_some_and(|pod| pod.uid() == uid && is_done(&pod))
    }
}

impl Reconcile for Reservations {
    const NAME: &'static str = ACCOUNT;

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(claim) = self.claims.get(key) else {
            return Ok(());
        };
        match self.sync(&claim).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
