//! The names by which pods, Jobs and PodGroups join gangs and queues.

use k8s_openapi::api::batch::v1::{Job, JobStatus};

use crate::GroupVersionResource;
use crate::access::{Meta, PodFields};
use crate::job::IndexSet;

pub mod versions;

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
/// Its successor in `v1beta1`, which stays true once the group has been scheduled.
pub const INITIALLY_SCHEDULED: &str = "PodGroupInitiallyScheduled";

/// The Queue that an object names.
pub fn queue_name(metadata: &impl Meta) -> Option<&str> {
    let name = metadata.labels().get(QUEUE_LABEL)?;
    (!name.is_empty()).then_some(name.as_str())
}

/// The PodGroup that a pod names.
pub fn group_name(pod: &impl PodFields) -> Option<&str> {
    pod.scheduling_group()?.pod_group_name.as_deref()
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

/// The PodGroup of a Job's pods: the one that its template names, or the one created for its annotation.
pub fn job_group_name(job: &Job) -> Option<String> {
    if gang_size(job).is_some() {
        // The UID keeps a recreated Job from joining its predecessor's gang.
        let (name, uid) = (job.metadata.name.as_ref()?, job.metadata.uid.as_ref()?);
        return Some(format!("{name}-{uid:.5}"));
    }
    let pod = job.spec.as_ref()?.template.spec.as_ref()?;
    pod.scheduling_group.as_ref()?.pod_group_name.clone()
}

/// How many of a Job's pods will not be replaced: those that succeeded, and the indexes that failed for good.
pub fn finished_members(status: &JobStatus) -> usize {
    let failed = IndexSet::stored(status.failed_indexes.as_deref(), i32::MAX).count();
    let counted = status.succeeded.unwrap_or(0).saturating_add(failed);
    let uncounted = status.uncounted_terminated_pods.iter();
    let uncounted = uncounted.flat_map(|pods| &pods.succeeded).flatten();
    usize::try_from(counted).unwrap_or(0) + uncounted.count()
}
