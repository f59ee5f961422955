//! The tracking finalizer, and its removal from pods whose Job is gone, finished or no longer their owner.
//! It is also removed in a terminating namespace, where no pod is replaced and the Job is deleted only after its pods.
//!
//! Watches: Jobs, Pods and Namespaces. Changes: Pods. Who reacts next: the API, which can then remove a deleted pod.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Namespace;
use pintle_client::{Client, Informer, Patch, PodView, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use serde_json::json;

use super::{finished, is_external, live};
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods};

pub(super) const NAME: &str = "batch.kubernetes.io/job-tracking";

pub(super) fn is_set(pod: &PodView) -> bool {
    pod.metadata
        .finalizers
        .iter()
        .flatten()
        .any(|name| name == NAME)
}

/// Removes the finalizer and returns the pod's revision. Conflicts if the pod may have finished or been
/// adopted since it was read.
pub(super) async fn remove(client: &Client, pod: &PodView) -> Result<u64, Status> {
    let meta = &pod.metadata;
    let mut patch =
        json!({"metadata": {"uid": meta.uid, "$deleteFromPrimitiveList/finalizers": [NAME]}});
    if pods::is_active(pod) || meta.controller().is_none() {
        patch["metadata"]["resourceVersion"] = json!(meta.resource_version);
    }
    let patch = Patch::Strategic(patch);
    match client
        .patch::<PodView>(meta.namespace.as_deref(), meta.name(), &patch, None)
        .await
    {
        // A patch that completes a deletion may return the pod at its previous revision.
        Ok(pod) => Ok(objects::revision(&pod.metadata).max(objects::revision(meta) + 1)),
        Err(error) if error.is_not_found() => Ok(0),
        Err(error) => Err(error),
    }
}

/// The controller of orphaned finalizers. Its keys are pods.
pub(super) struct Orphans {
    client: Client,
    jobs: Informer<Job>,
    pods: Informer<PodView>,
    namespaces: Informer<Namespace>,
    queue: WorkQueue,
}

impl Orphans {
    pub(super) fn start(host: &mut Host) {
        let client = host.client(super::NAME);
        let this = Arc::new(Self {
            jobs: client.informer(),
            pods: client.informer(),
            namespaces: client.informer(),
            queue: WorkQueue::new(),
            client,
        });
        host.route(&this.pods, &this, |this, event| {
            if let (_, Some(pod)) = objects::sides(event) {
                this.enqueue(pod);
            }
        });
        host.route(&this.jobs, &this, |this, event| {
            let (old, new) = objects::sides(event);
            if let Some(job) = new.or(old)
                && !new.is_some_and(tracks_pods)
            {
                for pod in this.pods.by_owner(job.uid()) {
                    this.enqueue(&pod);
                }
            }
        });
        host.route(&this.namespaces, &this, |this, event| {
            if let (old, Some(Namespace { metadata, .. })) = objects::sides(event)
                && metadata.deletion_timestamp.is_some()
                && !old.is_some_and(Namespace::is_deleting)
            {
                for pod in this.pods.list_namespace(metadata.name()) {
                    this.enqueue(&pod);
                }
            }
        });
        host.work(&this, &this.queue, 5, synced(&[&this.jobs]));
    }

    fn enqueue(&self, pod: &PodView) {
        if is_set(pod) {
            self.queue.add(object_key(&pod.metadata));
        }
    }
}

fn tracks_pods(job: &Job) -> bool {
    is_external(job) || finished(job).is_none()
}

impl Reconcile for Orphans {
    const NAME: &'static str = "job-orphans";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(pod) = self.pods.get(key).filter(|pod| is_set(pod)) else {
            return Ok(());
        };
        let namespace = self.namespaces.get(pod.namespace());
        let blocks_namespace = pod.is_deleting() && namespace.is_some_and(|it| it.is_deleting());
        if let Some(owner) = pod.controller().filter(|_| !blocks_namespace) {
            let cached = self.jobs.get(&objects::sibling(&pod.metadata, &owner.name));
            if owner.kind != "Job"
                || owner.api_version != "batch/v1"
                || cached.is_some_and(|job| job.uid() == owner.uid && tracks_pods(&job))
            {
                return Ok(());
            }
            let stored = live(&self.client, &pod.metadata, &owner.name, &owner.uid).await?;
            if stored.as_deref().is_some_and(tracks_pods) {
                return Err(ReconcileError::Stale);
            }
        }
        remove(&self.client, &pod).await?;
        Ok(())
    }
}
