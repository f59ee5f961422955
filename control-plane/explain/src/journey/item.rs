//! The objects of a journey other than its pods, each through its type.

use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{PodTemplateSpec, ReplicationController, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::access::prelude::*;
use pintle_rest::{ApiError, Meta, Object};

/// The kinds that play a part in a journey.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Pod,
    Service,
    ControllerRevision,
    Deployment,
    ReplicaSet,
    ReplicationController,
    StatefulSet,
    DaemonSet,
    Job,
    CronJob,
    Custom,
}

/// An object of which there are few, so it is decoded in full.
pub(super) struct Item {
    pub(super) kind: Kind,
    pub(super) meta: Meta,
    pub(super) body: Body,
}

/// What a journey reads of an object beside its metadata.
pub(super) enum Body {
    /// A custom resource, or a pod, which is among the snapshot's pods too.
    Unread,
    Service(Box<Service>),
    /// The template of a ControllerRevision; `None` if it records something else.
    Revision(Option<Box<PodTemplateSpec>>),
    Deployment(Box<Deployment>),
    ReplicaSet(Box<ReplicaSet>),
    ReplicationController(Box<ReplicationController>),
    StatefulSet(Box<StatefulSet>),
    DaemonSet(Box<DaemonSet>),
    Job(Box<Job>),
    CronJob(Box<CronJob>),
}

impl Item {
    pub(super) fn new(kind: Kind, object: Object) -> Result<Self, ApiError> {
        let body = match kind {
            Kind::Pod | Kind::Custom => Body::Unread,
            Kind::Service => Body::Service(Box::new(object.decode()?)),
            Kind::ControllerRevision => Body::Revision(recorded_template(&object.decode()?)),
            Kind::Deployment => Body::Deployment(Box::new(object.decode()?)),
            Kind::ReplicaSet => Body::ReplicaSet(Box::new(object.decode()?)),
            Kind::ReplicationController => Body::ReplicationController(Box::new(object.decode()?)),
            Kind::StatefulSet => Body::StatefulSet(Box::new(object.decode()?)),
            Kind::DaemonSet => Body::DaemonSet(Box::new(object.decode()?)),
            Kind::Job => Body::Job(Box::new(object.decode()?)),
            Kind::CronJob => Body::CronJob(Box::new(object.decode()?)),
        };
        let meta = object.meta;
        Ok(Self { kind, meta, body })
    }

    /// The template of a workload's pods, or that which a revision records.
    pub(super) fn template(&self) -> Option<&PodTemplateSpec> {
        Some(match &self.body {
            Body::Unread | Body::Service(_) => return None,
            Body::Revision(template) => template.as_deref()?,
            Body::Deployment(deployment) => deployment.template(),
            Body::ReplicaSet(set) => set.template(),
            Body::ReplicationController(set) => set.template(),
            Body::StatefulSet(set) => set.template(),
            Body::DaemonSet(set) => set.template(),
            Body::Job(job) => job.template(),
            Body::CronJob(job) => job.template(),
        })
    }

    /// `spec.replicas`, of the kinds that have it.
    pub(super) fn replicas(&self) -> Option<usize> {
        let replicas = match &self.body {
            Body::Deployment(deployment) => deployment.spec.replicas,
            Body::ReplicaSet(set) => set.spec.replicas,
            Body::ReplicationController(set) => set.spec.or_zero().replicas,
            Body::StatefulSet(set) => set.spec.replicas,
            _ => None,
        };
        usize::try_from(replicas?).ok()
    }

    /// The label selector that everything the object controls matches, if that cannot change.
    pub(super) fn fixed_selector(&self) -> Option<&LabelSelector> {
        match &self.body {
            Body::Deployment(deployment) => Some(&deployment.spec.selector),
            Body::ReplicaSet(set) => Some(&set.spec.selector),
            Body::StatefulSet(set) => Some(&set.spec.selector),
            Body::DaemonSet(set) => Some(&set.spec.selector),
            Body::Job(job) => job.spec.or_zero().selector.as_ref(),
            _ => None,
        }
    }
}

/// The data of a workload's revision is a patch of its template. An operator's revision may hold anything.
fn recorded_template(revision: &ControllerRevision) -> Option<Box<PodTemplateSpec>> {
    let template = revision.data.0.pointer("/spec/template")?;
    PodTemplateSpec::from_json_value(template)
        .ok()
        .map(Box::new)
}
