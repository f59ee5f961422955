//! The TTL controller: deletes a Job `ttlSecondsAfterFinished` after it has finished.
//!
//! Watches: Jobs. Changes: deletes Jobs. Who reacts next: the garbage collector, which deletes their pods.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::{CronJob, Job};
use pintle_client::{Client, DeleteParams, Informer, PropagationPolicy, object_key};
use pintle_kube_types::access::prelude::*;

use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;
use crate::workload::cronjob::plan::unrecorded_run;

/// The controller; see the module documentation.
pub(crate) struct TtlAfterFinished {
    client: Client,
    jobs: Informer<Job>,
    cron_jobs: Informer<CronJob>,
    clock: Clock,
    queue: WorkQueue,
}

impl TtlAfterFinished {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client("ttl-after-finished-controller");
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            jobs: client.informer(),
            cron_jobs: client.informer(),
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        host.enqueue(&this.jobs, &queue, |event| {
            let job = objects::latest(event)?;
            expiry(job).map(|_| object_key(&job.metadata))
        });
        host.work(&this, &this.queue, 2, synced(&[&this.cron_jobs]));
    }
}

fn expiry(job: &Job) -> Option<i64> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let finished = super::finished(job)?.last_transition_time.as_ref()?.0;
    job.metadata
        .deletion_timestamp
        .is_none()
        .then_some(finished.as_second() + i64::from(ttl))
}

impl Reconcile for TtlAfterFinished {
    const NAME: &'static str = "ttl-after-finished";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(job) = self.jobs.get(key) else {
            return Ok(());
        };
        let Some(expiry) = expiry(&job) else {
            return Ok(());
        };
        let left = self.clock.until(expiry);
        if !left.is_zero() {
            self.queue.add_after(key.to_owned(), left);
            return Ok(());
        }
        let meta = &job.metadata;
        // Until its CronJob has recorded the run, only the Job's name keeps it from being repeated.
        if let Some(owner) = meta.controller()
            && let Some(cron_job) = self.cron_jobs.get(&objects::sibling(meta, &owner.name))
            && cron_job.uid() == owner.uid
            && unrecorded_run(&cron_job, &job, self.clock.now()).is_some()
        {
            return Err(ReconcileError::Stale);
        }
        let params = DeleteParams {
            propagation_policy: Some(PropagationPolicy::Foreground),
            // The TTL may have been extended since the Job was cached.
            precondition_resource_version: meta.resource_version.clone(),
            ..DeleteParams::default()
        };
        match self
            .client
            .delete::<Job>(meta.namespace.as_deref(), meta.name(), &params)
            .await
        {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
