//! Decides one sync of a CronJob from the CronJob, its Jobs and the time. Pure.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cron::{Schedule, time_zone_from};
use pintle_util::sort::Order as _;

use crate::runtime::{objects, owner};
use crate::workload::job::finished;

const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
const TOO_MANY_MISSED: &str = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
const ALREADY_ACTIVE: &str =
    "Not starting job because prior execution is running and concurrency policy is Forbid";

/// The writes of one sync, to be made in the order of the fields. It is safe to stop after any of them.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) status: CronJobStatus,
    /// Type, reason and message.
    pub(super) events: Vec<(&'static str, &'static str, String)>,
    pub(super) delete: Vec<Arc<Job>>,
    /// The run to start, with its scheduled time.
    pub(super) create: Option<(Timestamp, Box<Job>)>,
    /// When to sync again, in Unix seconds.
    pub(super) wake: Option<i64>,
}

/// `local` is the time zone of a CronJob that names none, and `tzif` the host's data for the one that it names.
pub(super) fn plan(
    cron_job: &CronJob,
    jobs: &[Arc<Job>],
    (local, tzif): (&TimeZone, Option<&[u8]>),
    now: Timestamp,
) -> Plan {
    let spec = &cron_job.spec;
    let mut plan = Plan {
        status: cron_job.status.clone().unwrap_or_default(),
        ..Plan::default()
    };
    let active = plan.observe(cron_job, jobs, now);
    if cron_job.is_deleting() {
        return plan;
    }
    plan.prune(jobs, "Complete", spec.successful_jobs_history_limit);
    plan.prune(jobs, "Failed", spec.failed_jobs_history_limit);
    if spec.suspend == Some(true) {
        return plan;
    }
    let Some(zone) = spec
        .time_zone
        .as_deref()
        .map_or_else(|| Some(local.clone()), |name| time_zone_from(name, tzif))
    else {
        let name = spec.time_zone.as_deref().unwrap_or_default();
        plan.events.push((
            "Warning",
            "UnknownTimeZone",
            format!("invalid timeZone: {name:?}"),
        ));
        return plan;
    };
    let Some(time) = plan.due(cron_job, &zone, now) else {
        return plan;
    };
    let job = new_job(cron_job, time, &zone);
    match spec.concurrency_policy.as_deref() {
        _ if jobs
            .iter()
            .any(|other| other.metadata.name == job.metadata.name) =>
        {
            return plan;
        }
        Some("Forbid") if !active.is_empty() => {
            plan.events
                .push(("Normal", "JobAlreadyActive", ALREADY_ACTIVE.to_owned()));
            return plan;
        }
        Some("Replace") => plan.delete.extend(active),
        _ => {}
    }
    plan.create = Some((time, Box::new(job)));
    plan
}

/// The scheduled time of a Job that was created, but not recorded in its CronJob's status.
pub(crate) fn unrecorded_run(cron_job: &CronJob, job: &Job, now: Timestamp) -> Option<Timestamp> {
    let time: Timestamp = job
        .metadata
        .annotations
        .as_ref()?
        .get(SCHEDULED)?
        .parse()
        .ok()?;
    let last = cron_job
        .status
        .as_ref()
        .and_then(|status| status.last_schedule_time.as_ref());
    (time <= now && last.is_none_or(|last| last.0.as_second() < time.as_second())).then_some(time)
}

impl Plan {
    /// Brings the status up to date and returns the active Jobs. Jobs started by hand are not among them.
    fn observe(&mut self, cron_job: &CronJob, jobs: &[Arc<Job>], now: Timestamp) -> Vec<Arc<Job>> {
        let status = &mut self.status;
        let mut listed = status.active.take().unwrap_or_default();
        let known: HashSet<_> = listed.iter().map(|job| job.uid.clone()).collect();
        for job in jobs {
            let run = unrecorded_run(cron_job, job, now).map(Time);
            if !known.contains(&job.metadata.uid) {
                if run.is_some() {
                    listed.push(objects::reference(&**job));
                } else if finished(job).is_none()
                    && job
                        .metadata
                        .annotations
                        .as_ref()
                        .is_none_or(|all| !all.contains_key(SCHEDULED))
                {
                    let name = job.name();
                    let message =
                        format!("Saw a job that the controller did not create or forgot: {name}");
                    self.events.push(("Warning", "UnexpectedJob", message));
                }
            }
            status.last_schedule_time = status.last_schedule_time.take().max(run);
            let completed = job
                .status
                .as_ref()
                .and_then(|status| status.completion_time.clone());
            status.last_successful_time = status.last_successful_time.take().max(completed);
        }
        let by_uid: HashMap<_, _> = jobs
            .iter()
            .map(|job| (job.metadata.uid.clone(), job))
            .collect();
        let mut active = Vec::new();
        for reference in listed {
            let name = reference.name.as_deref().unwrap_or_default();
            let Some(&job) = by_uid.get(&reference.uid) else {
                self.events.push((
                    "Normal",
                    "MissingJob",
                    format!("Active job went missing: {name}"),
                ));
                continue;
            };
            if let Some(end) = finished(job) {
                let message = format!("Saw completed job: {name}, condition: {}", end.type_);
                self.events.push(("Normal", "SawCompletedJob", message));
            } else {
                active.push(Arc::clone(job));
                status.active.get_or_insert_default().push(reference);
            }
        }
        active
    }

    /// Deletes the oldest Jobs with a terminal condition beyond a history limit.
    fn prune(&mut self, jobs: &[Arc<Job>], type_: &str, limit: Option<i32>) {
        let mut history = jobs.to_vec();
        history.retain(|job| {
            !job.is_deleting() && finished(job).is_some_and(|end| end.type_ == type_)
        });
        history.order_by_key(|job| job.status.as_ref()?.start_time.clone());
        let limit = limit
            .and_then(|limit| usize::try_from(limit).ok())
            .unwrap_or(usize::MAX);
        self.delete.extend(history.into_iter().rev().skip(limit));
    }

    /// The run to start now. Of several missed runs only the latest starts, and only within its deadline.
    fn due(&mut self, cron_job: &CronJob, zone: &TimeZone, now: Timestamp) -> Option<Timestamp> {
        let (spec, now) = (&cron_job.spec, now.as_second());
        let previous = self
            .status
            .last_schedule_time
            .as_ref()
            .or(cron_job.metadata.creation_timestamp.as_ref())?
            .0
            .as_second();
        let schedule = Schedule::parse(&spec.schedule).unwrap_or(Schedule::Never);
        let latest = schedule.latest(zone, previous, now);
        self.wake = schedule.next(zone, latest.unwrap_or(previous));
        if self.wake.is_none() {
            let message = format!("invalid schedule: {} : it never runs", spec.schedule);
            self.events.push(("Warning", "InvalidSchedule", message));
        }
        let time = Timestamp::from_second(latest?).ok()?;
        let earliest = spec.starting_deadline_seconds.map_or(previous, |deadline| {
            now.saturating_sub(deadline).max(previous)
        });
        if time.as_second() < earliest {
            let time = time.strftime("%a, %d %b %Y %H:%M:%S +0000");
            self.events.push((
                "Warning",
                "MissSchedule",
                format!("Missed scheduled time to start a job: {time}"),
            ));
            return None;
        }
        let missed = |run: &i64| schedule.next(zone, *run).filter(|next| *next <= now);
        if std::iter::successors(missed(&earliest), missed)
            .nth(100)
            .is_some()
        {
            self.events
                .push(("Warning", "TooManyMissedTimes", TOO_MANY_MISSED.to_owned()));
        }
        Some(time)
    }
}

fn new_job(cron_job: &CronJob, time: Timestamp, zone: &TimeZone) -> Job {
    let template = cron_job.spec.job_template.clone();
    let meta = template.metadata.unwrap_or_default();
    let mut annotations = meta.annotations.unwrap_or_default();
    let scheduled = time.display_with_offset(zone.to_offset(time)).to_string();
    annotations.insert(SCHEDULED.to_owned(), scheduled.replace("+00:00", "Z"));
    Job {
        metadata: ObjectMeta {
            name: Some(format!("{}-{}", cron_job.name(), time.as_second() / 60)),
            namespace: cron_job.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![owner::controller_reference(cron_job)]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

#[cfg(test)]
mod tests;
