//! The names by which pods, Jobs and PodGroups join gangs and queues.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::GroupVersionResource;

/// The API group of the Queue kind.
pub const GROUP: &str = "scheduling.pintle.io";
/// Its version.
pub const VERSION: &str = "v1alpha1";
/// The Queue resource.
pub const QUEUES: GroupVersionResource = GroupVersionResource::of(GROUP, VERSION, "queues");
/// The label of a pod, Job or PodGroup that names its Queue.
pub const QUEUE_LABEL: &str = "scheduling.pintle.io/queue";
/// The annotation that makes a Job a gang: `true`, or the gang's `minCount`.
pub const GANG_ANNOTATION: &str = "scheduling.pintle.io/gang";
/// The condition of a PodGroup that says whether it is scheduled, or what it waits for.
pub const SCHEDULED: &str = "PodGroupScheduled";

/// The Queue that an object names.
pub fn queue_name(metadata: &ObjectMeta) -> Option<&str> {
    let name = metadata.labels.as_ref()?.get(QUEUE_LABEL)?;
    (!name.is_empty()).then_some(name.as_str())
}

/// The PodGroup that a pod names.
pub fn group_name(pod: &Pod) -> Option<&str> {
    let group = pod.spec.as_ref()?.scheduling_group.as_ref()?;
    group.pod_group_name.as_deref()
}

/// The value of a Job's gang annotation.
pub fn gang_annotation(job: &Job) -> Option<&str> {
    let value = job.metadata.annotations.as_ref()?.get(GANG_ANNOTATION);
    value.map(String::as_str)
}

/// The `minCount` of a Job's gang; `None` without a valid annotation.
pub fn gang_size(job: &Job) -> Option<i32> {
    let spec = job.spec.as_ref()?;
    let parallelism = spec.parallelism.unwrap_or(1);
    let at_once = parallelism.min(spec.completions.unwrap_or(parallelism));
    let size = match gang_annotation(job)? {
        "true" => at_once,
        number => number.parse().ok()?,
    };
    (1..=at_once).contains(&size).then_some(size)
}

/// Whether the scheduler has preempted the pod.
pub fn is_preempted(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    conditions.flatten().any(|condition| {
        condition.type_ == "DisruptionTarget"
            && condition.status == "True"
            && condition.reason.as_deref() == Some("PreemptionByScheduler")
    })
}
