//! The CronJob controller: creates a Job for each scheduled run and prunes finished ones.
//!
//! Watches: CronJobs and Jobs. Changes: Jobs and CronJob status. Who reacts next: the Job controller.
//!
//! No run starts twice. A Job is named after its scheduled minute, so the name is a lock until
//! `lastScheduleTime` records the run, and no controller deletes the Job before that.

use std::collections::HashSet;
use std::sync::Arc;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::{Client, DeleteParams, EventRecorder, Informer, PropagationPolicy};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use pintle_reason as reason;

use super::job;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, is_namespace_terminating, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

pub(super) mod plan;

const NAME: &str = "cronjob-controller";

/// The controller; see the module documentation.
pub(crate) struct CronJobs {
    client: Client,
    jobs: Informer<Job>,
    recorder: EventRecorder,
    clock: Clock,
    queue: WorkQueue,
}

impl CronJobs {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let this = Arc::new(Self {
            jobs: client.informer(),
            recorder: host.recorder(NAME, NAME),
            clock: host.clock(),
            queue: WorkQueue::new(),
            client,
        });
        let cron_jobs: Informer<CronJob> = this.client.informer();
        host.enqueue(&cron_jobs, &this.queue, objects::current_key);
        let queue = this.queue.clone();
        host.watch(&this.jobs, move |event| {
            let (old, new) = objects::sides(&event);
            for meta in old.into_iter().chain(new).map(|job| &job.metadata) {
                if let Some(owner) = meta.controller()
                    && owner.kind == "CronJob"
                {
                    queue.add(objects::sibling(meta, &owner.name));
                }
            }
        });
        host.work(&this, &this.queue, 5, synced(&[&this.jobs]));
    }

    async fn sync(&self, key: &str) -> Result<(), Status> {
        // A cached status could lack a run whose Job is already gone.
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let mut cron_job = Box::new(self.client.get::<CronJob>(Some(namespace), name).await?);
        let jobs = self.jobs_of(&cron_job).await?;
        let zone = cron_job.spec.time_zone.as_deref();
        let (local, tzif) = (
            TimeZone::system(),
            zone.and_then(pintle_util::zoneinfo::read),
        );
        let plan = plan::plan(
            &cron_job,
            &jobs,
            (&local, tzif.as_deref()),
            self.clock.now(),
        );
        if let Some(second) = plan.wake {
            self.queue
                .add_after(key.to_owned(), self.clock.until(second));
        }
        let mut status = plan.status;
        self.write_status(&mut cron_job, &status).await?;
        for (type_, reason, message) in plan.events {
            self.record(&cron_job, type_, reason, message);
        }
        for job in &plan.delete {
            self.delete(&cron_job, job).await?;
            if let Some(active) = &mut status.active {
                active.retain(|active| active.uid != job.metadata.uid);
            }
        }
        if let Some((time, job)) = &plan.create {
            self.create(&cron_job, job, *time, &mut status).await?;
        }
        self.write_status(&mut cron_job, &status).await
    }

    /// The CronJob's Jobs, including active ones that the cache does not show yet.
    async fn jobs_of(&self, cron_job: &CronJob) -> Result<Vec<Arc<Job>>, Status> {
        let meta = &cron_job.metadata;
        let mut jobs = self.jobs.by_owner(meta.uid());
        let cached: HashSet<_> = jobs.iter().map(|job| job.metadata.uid.clone()).collect();
        let active = cron_job
            .status
            .as_ref()
            .and_then(|status| status.active.as_deref());
        for active in active.unwrap_or_default() {
            if let (Some(name), Some(uid)) = (&active.name, &active.uid)
                && !cached.contains(&active.uid)
            {
                jobs.extend(
                    job::live(&self.client, meta, name, uid)
                        .await?
                        .map(Arc::<Job>::from),
                );
            }
        }
        jobs.retain(|job| {
            job.metadata.namespace == meta.namespace
                && job
                    .controller()
                    .is_some_and(|owner| owner.uid == meta.uid())
        });
        Ok(jobs)
    }

    async fn write_status(
        &self,
        cron_job: &mut CronJob,
        status: &CronJobStatus,
    ) -> Result<(), Status> {
        if cron_job.status.replace(status.clone()).unwrap_or_default() != *status {
            *cron_job = self.client.update_status(&*cron_job).await?;
        }
        Ok(())
    }

    async fn create(
        &self,
        cron_job: &CronJob,
        job: &Job,
        time: Timestamp,
        status: &mut CronJobStatus,
    ) -> Result<(), Status> {
        match self.client.create(job).await {
            Ok(job) => {
                status
                    .active
                    .get_or_insert_default()
                    .push(objects::reference(&job));
                status.last_schedule_time = Some(Time(time));
                let message = format!("Created job {}", job.name());
                self.record(cron_job, "Normal", "SuccessfulCreate", message);
                Ok(())
            }
            // If the existing Job is ours, its event follows and the next sync records it.
            Err(error) if error.is_already_exists() || is_namespace_terminating(&error) => Ok(()),
            Err(error) => {
                let message = reason::CREATE_JOB_FAILED.with([&error]);
                self.record(cron_job, "Warning", "FailedCreate", message);
                Err(error)
            }
        }
    }

    async fn delete(&self, cron_job: &CronJob, job: &Job) -> Result<(), Status> {
        let (meta, name) = (&job.metadata, job.name());
        let params = DeleteParams {
            propagation_policy: Some(PropagationPolicy::Background),
            precondition_uid: meta.uid.clone(),
            ..DeleteParams::default()
        };
        match self
            .client
            .delete::<Job>(meta.namespace.as_deref(), name, &params)
            .await
        {
            Ok(()) => self.record(
                cron_job,
                "Normal",
                "SuccessfulDelete",
                format!("Deleted job {name}"),
            ),
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                self.record(
                    cron_job,
                    "Warning",
                    "FailedDelete",
                    format!("Deleted job: {error}"),
                );
                return Err(error);
            }
        }
        Ok(())
    }

    fn record(&self, cron_job: &CronJob, type_: &str, reason: &str, message: String) {
        self.recorder
            .record(objects::reference(cron_job), type_, reason, message);
    }
}

impl Reconcile for CronJobs {
    const NAME: &'static str = "cronjob";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        match Box::pin(self.sync(key)).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
