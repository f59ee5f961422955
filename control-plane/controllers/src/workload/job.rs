//! The Job controller: runs pods until enough of them have succeeded or too many have failed.
//!
//! Watches: Jobs and Pods. Changes: Pods, PodGroups and Job status. Who reacts next: the scheduler to new pods, the
//! CronJob and TTL controllers to a finished Job.
//!
//! A finished pod is counted exactly once, wherever the controller crashes:
//!
//! ```text
//!   finalizer holds the pod ─▶ UID in uncountedTerminatedPods ─▶ finalizer removed ─▶ UID becomes a count
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use parking_lot::Mutex;
use pintle_client::{Client, Informer, ListParams, PodView};
use pintle_kube_types::access::Meta;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::scheduling::gang_size;
use pintle_kube_types::{LabelSelector, Status, selector};
use pintle_reason as reason;

use crate::runtime::adoption::Owner;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::pod_control::PodControl;
use crate::runtime::queue::WorkQueue;
use crate::runtime::throttle::{Backlog, Batch, Throttle};

mod backoff;
mod finalizer;
mod gang;
mod gang_quota;
mod indexed;
mod metrics;
mod plan;
mod policy;
mod tally;
pub(crate) mod ttl;

use gang_quota::{Decision, GangQuota, Sample};

const NAME: &str = "job-controller";
/// How many objects a pod counts as when syncs are paced.
const POD_WEIGHT: usize = 5;

/// The controller; see the module documentation.
pub(crate) struct Jobs {
    control: PodControl,
    throttle: Throttle,
    informer: Informer<Job>,
    groups: Informer<PodGroup>,
    gang_quota: GangQuota,
    progress: Mutex<HashMap<String, Progress>>,
    clock: Clock,
    queue: WorkQueue,
}

/// What is kept between the syncs of an unfinished Job.
#[derive(Default)]
struct Progress {
    uid: Option<String>,
    /// Whether the pod cache is known to show the writes of earlier leaders and of failed requests.
    verified: bool,
    /// The revision of our last change to a pod's finalizer.
    revision: u64,
    backoff: backoff::Backoff,
    sample: Option<Sample>,
}

impl Jobs {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, backlog: &Backlog) {
        let control = PodControl::new(host, NAME, NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            throttle: Throttle::new(host, backlog, "Job", &control, &queue),
            informer: control.client.informer(),
            groups: control.client.informer(),
            gang_quota: GangQuota::new(&control.client),
            control,
            progress: Mutex::default(),
            clock: host.clock(),
            queue,
        });
        this.control
            .watch(host, &this.informer, &this.queue, selects);
        gang::watch(host, &this.groups, this.queue.clone());
        host.work(&this, &this.queue, 5, synced(&[&this.control.pods]));
        finalizer::Orphans::start(host);
    }

    async fn sync(
        &self,
        key: &str,
        cached: &Job,
        progress: &mut Progress,
    ) -> Result<(), ReconcileError> {
        if !self.control.satisfied(key) || self.control.pods.resource_version() < progress.revision
        {
            return Err(ReconcileError::Stale);
        }
        // The cached status may lack a pod whose finalizer the pod cache already shows as removed.
        let (client, meta) = (&self.control.client, &cached.metadata);
        let job = live(client, meta, meta.name(), meta.uid()).await?;
        let Some(job) = job.filter(|job| is_managed(job)) else {
            return Ok(());
        };
        let Some(spec) = &job.spec else { return Ok(()) };
        if !progress.verified {
            self.verify_cache(&job, spec).await?;
            progress.verified = true;
        }
        let owner = Owner::of(&*job);
        let selected = |pod: &PodView| Some(selects(&job, &pod.metadata));
        let pods = self
            .control
            .claim(&owner, &selected, Some(finalizer::NAME))
            .await?;
        let revisions = pods.iter().map(|pod| objects::revision(&pod.metadata));
        progress.revision = revisions.fold(progress.revision, u64::max);
        self.queue.pace(key, POD_WEIGHT * pods.len());

        let mut plan = plan::plan(&job, spec, &pods, progress.backoff, self.clock.now());
        gang::join(&job, &pods, &mut plan.create);
        let check = self
            .gang_quota
            .check(&job, &pods, &mut plan, &mut progress.sample);
        let decision = Box::pin(check).await?;
        if let Some(second) = plan.wake {
            self.queue
                .add_after(key.to_owned(), self.clock.until(second));
        }
        if job.status.as_ref() != Some(&plan.status) {
            let mut updated = job.clone();
            updated.status = Some(plan.status);
            client.update_status(&*updated).await?;
            metrics::record(&job, &updated);
        }
        progress.backoff = plan.backoff;
        if let Some((type_, reason, message)) = plan.event {
            self.control
                .recorder
                .record(owner.subject.clone(), type_, &reason, message);
        }
        for revision in join_all(
            plan.release
                .iter()
                .map(|pod| finalizer::remove(client, pod)),
        )
        .await
        {
            progress.revision = progress.revision.max(revision?);
        }
        self.control.delete(&owner, &plan.delete).await?;
        Box::pin(gang::sync(client, &self.groups, &job)).await?;
        let at_once = spec.parallelism.into_iter().chain(spec.completions).min();
        let batch = Batch {
            count: plan.create.len(),
            sample: plan.create.first(),
            replicas: usize::try_from(at_once.unwrap_or(1)).unwrap_or(0),
            gang: gang_size(&job),
        };
        let admitted = self.throttle.admit(&owner, batch);
        plan.create.truncate(admitted);
        match decision {
            Decision::Proceed(_guard) => {
                let created = self.control.create(&owner, &plan.create).await;
                Ok(created.inspect_err(|_| self.throttle.refused(key))?)
            }
            Decision::Wait(refusal) => {
                let why = reason::FORBIDDEN.with([&"the gang", &refusal]);
                let message = reason::CREATE_FAILED.with([&why]);
                let recorder = &self.control.recorder;
                recorder.record(owner.subject.clone(), "Warning", "FailedCreate", message);
                Err(ReconcileError::Waiting {
                    what: "quota".to_owned(),
                })
            }
        }
    }

    /// Fails unless the cache shows the Job's pods as they are stored. A finalizer that lingered in the
    /// cache would have its pod counted twice.
    async fn verify_cache(&self, job: &Job, spec: &JobSpec) -> Result<(), ReconcileError> {
        // The first sync sets this field before it creates or counts a pod.
        if job
            .status
            .as_ref()
            .is_none_or(|status| status.ready.is_none())
        {
            return Ok(());
        }
        let selector =
            LabelSelector::from_typed(spec.selector.as_ref()).map_err(Status::internal_error)?;
        let params = ListParams::default().labels(selector.to_string());
        let (namespace, uid) = (job.metadata.namespace.as_deref(), job.uid());
        let (stored, revision) = self
            .control
            .client
            .list::<PodView>(namespace, &params)
            .await?;
        let version = |pod: &PodView| {
            let meta = &pod.metadata;
            let ours = meta.controller()?.uid == uid && meta.namespace.as_deref() == namespace;
            (ours && selects(job, meta)).then(|| objects::revision(meta))
        };
        let cached = self.control.pods.by_owner(uid);
        let same = cached
            .iter()
            .map(Arc::as_ref)
            .filter_map(version)
            .eq(stored.iter().filter_map(version));
        if same || self.control.pods.resource_version() >= revision {
            Ok(())
        } else {
            Err(ReconcileError::Stale)
        }
    }
}

impl Reconcile for Jobs {
    const NAME: &'static str = "job";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let progress = self.progress.lock().remove(key);
        let Some(job) = self.informer.get(key).filter(|job| is_managed(job)) else {
            self.control.forget(key);
            self.throttle.forget(key);
            return Ok(());
        };
        let mut progress = progress
            .filter(|progress| progress.uid == job.metadata.uid)
            .unwrap_or_default();
        progress.uid.clone_from(&job.metadata.uid);
        let result = Box::pin(self.sync(key, &job, &mut progress)).await;
        progress.verified &= !matches!(result, Err(ReconcileError::Api(_)));
        self.progress.lock().insert(key.to_owned(), progress);
        result
    }
}

/// The stored Job of this name and UID in the namespace of `neighbor`.
pub(super) async fn live(
    client: &Client,
    neighbor: &impl Meta,
    name: &str,
    uid: &str,
) -> Result<Option<Box<Job>>, Status> {
    match client.get::<Job>(Some(neighbor.namespace()), name).await {
        Ok(job) if job.uid() == uid => Ok(Some(Box::new(job))),
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(None),
    }
}

/// The `Complete` or `Failed` condition of a finished Job.
pub(super) fn finished(job: &Job) -> Option<&JobCondition> {
    pintle_kube_types::job::finished(job.status.as_ref()?)
}

fn is_external(job: &Job) -> bool {
    let manager = job
        .spec
        .as_ref()
        .and_then(|spec| spec.managed_by.as_deref());
    manager.is_some_and(|manager| manager != "kubernetes.io/job-controller")
}

fn is_managed(job: &Job) -> bool {
    !is_external(job) && finished(job).is_none()
}

fn selects(job: &Job, pod: &dyn Meta) -> bool {
    let wanted = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    wanted.is_some_and(|wanted| selector::matches(wanted, Some(pod.labels())))
}
