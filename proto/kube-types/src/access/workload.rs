//! The kinds that hold a template of pods, and where they hold it.

use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{PodSpec, PodTemplate, PodTemplateSpec, ReplicationController};

use super::OrZero as _;

/// An object that holds a template of pods.
pub trait Workload {
    /// The template.
    fn template(&self) -> &PodTemplateSpec;

    /// The template's spec.
    fn pod_spec(&self) -> &PodSpec {
        self.template().spec.or_zero()
    }
}

/// Rows of a kind, the JSON pointer of its template, and the same field of the typed object.
macro_rules! workloads {
    ($($kind:ident, $pointer:literal, |$object:ident| $template:expr;)+) => {
        $(impl Workload for $kind {
            fn template(&self) -> &PodTemplateSpec {
                let $object = self;
                $template
            }
        })+

        /// Where an object of this kind holds its template of pods, as a JSON pointer.
        pub fn template_pointer(group: &str, kind: &str) -> Option<&'static str> {
            match (group, kind) {
                $((<$kind as Resource>::GROUP, <$kind as Resource>::KIND) => Some($pointer),)+
                _ => None,
            }
        }
    };
}

workloads! {
    CronJob, "/spec/jobTemplate/spec/template", |job| &job.spec.job_template.spec.or_zero().template;
    DaemonSet, "/spec/template", |set| &set.spec.template;
    Deployment, "/spec/template", |deployment| &deployment.spec.template;
    Job, "/spec/template", |job| &job.spec.or_zero().template;
    PodTemplate, "/template", |holder| holder.template.or_zero();
    ReplicaSet, "/spec/template", |set| set.spec.template.or_zero();
    ReplicationController, "/spec/template", |set| set.spec.or_zero().template.or_zero();
    StatefulSet, "/spec/template", |set| &set.spec.template;
}
