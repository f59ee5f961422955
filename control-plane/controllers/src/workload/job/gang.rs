//! Creates the PodGroup of a Job with the gang annotation, and puts new pods in the Job's gang and queue.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, PodSchedulingGroup};
use k8s_openapi::api::scheduling::v1beta1::{
    GangSchedulingPolicy, PodGroup, PodGroupSchedulingPolicy, PodGroupSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, Informer, InformerEvent, Patch, PodView, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::scheduling::{
    QUEUE_LABEL, gang_size, group_name, job_group_name, queue_name,
};
use pintle_util::sort::Tree;
use serde_json::json;

use crate::runtime::harness::{Host, is_namespace_terminating};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{owner, pods};

fn queue(job: &Job) -> Option<&str> {
    let template = job.spec.as_ref()?.template.metadata.as_ref();
    template
        .and_then(queue_name)
        .or_else(|| queue_name(&job.metadata))
}

/// Whether the scheduler took a member of a gang or queue away. Counted as failures, they would exhaust
/// `backoffLimit` and delay their replacements by minutes.
pub(super) fn is_preempted_member(pod: &PodView) -> bool {
    (group_name(pod).is_some() || queue_name(&pod.metadata).is_some()) && pod.is_preempted()
}

/// Queues a Job whose PodGroup is deleted.
pub(super) fn watch(host: &mut Host, groups: &Informer<PodGroup>, jobs: WorkQueue) {
    host.watch(groups, move |event| {
        if let InformerEvent::Deleted(group) = event
            && let Some(job) = group.controller().filter(|it| it.kind == "Job")
        {
            let namespace = group.namespace();
            jobs.add(format!("{namespace}/{}", job.name));
        }
    });
}

/// Creates the PodGroup of a gang, or updates its queue.
pub(super) async fn sync(
    client: &Client,
    groups: &Informer<PodGroup>,
    job: &Job,
) -> Result<(), Status> {
    let Some(min_count) = gang_size(job).filter(|_| !job.is_deleting()) else {
        return Ok(());
    };
    let metadata = ObjectMeta {
        name: job_group_name(job),
        namespace: job.metadata.namespace.clone(),
        labels: queue(job)
            .map(|queue| Tree::from_items([(QUEUE_LABEL.to_owned(), queue.to_owned())])),
        owner_references: Some(vec![owner::controller_reference(job)]),
        ..ObjectMeta::default()
    };
    let written = match groups.get(&object_key(&metadata)) {
        Some(group) if queue_name(&group.metadata) == queue(job) => return Ok(()),
        Some(_) => {
            let patch = Patch::Merge(json!({"metadata": {"labels": {QUEUE_LABEL: queue(job)}}}));
            let (namespace, name) = (metadata.namespace.as_deref(), metadata.name());
            client.patch(namespace, name, &patch, None).await
        }
        None => {
            let scheduling_policy = PodGroupSchedulingPolicy {
                gang: Some(GangSchedulingPolicy { min_count }),
                basic: None,
            };
            let group = PodGroup {
                metadata,
                spec: PodGroupSpec {
                    scheduling_policy,
                    ..PodGroupSpec::default()
                },
                status: None,
            };
            client.create(&group).await
        }
    };
    match written {
        Err(error) if !error.is_already_exists() && !is_namespace_terminating(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Puts the pods to be created in the Job's queue and gang. `existing` are the Job's pods.
pub(super) fn join(job: &Job, existing: &[Arc<PodView>], new: &mut [Pod]) {
    // A pod that was adopted, or created by an older release, holds a slot that the gang would wait for.
    let is_outside = |pod: &Arc<PodView>| pods::is_active(pod) && group_name(pod).is_none();
    let group = gang_size(job)
        .filter(|_| !new.is_empty() && !existing.iter().any(is_outside))
        .map(|_| PodSchedulingGroup {
            pod_group_name: job_group_name(job),
        });
    for pod in new {
        if let Some(queue) = queue(job) {
            let labels = pod.metadata.labels.get_or_insert_default();
            let label = labels.entry(QUEUE_LABEL.to_owned());
            label.or_insert_with(|| queue.to_owned());
        }
        if let (Some(spec), Some(_)) = (&mut pod.spec, &group) {
            spec.scheduling_group.clone_from(&group);
        }
    }
}
