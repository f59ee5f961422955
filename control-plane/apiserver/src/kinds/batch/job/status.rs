//! Validation of a Job's status. With `managedBy` any controller may write it, so the API enforces the
//! life cycle that clients rely on.

use std::collections::HashSet;

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::job::{IndexSet, finished, is_indexed};
use pintle_kube_types::validation::workload::optional;
use pintle_kube_types::validation::{IMMUTABLE, ratchet};
use pintle_kube_types::{ErrorList, FieldError, Path};

pub(super) fn validate(job: &Job, old: &Job, errors: &mut ErrorList) {
    let Some(spec) = &job.spec else { return };
    let [new, old] = [job, old].map(|job| job.status.clone().unwrap_or_default());
    // A change of the spec can invalidate the stored status; that must not block unrelated updates.
    let mut found = faults(spec, &new);
    ratchet(&mut found, || faults(spec, &old));
    errors.extend(found);
    transition(spec, &new, &old, errors);
}

fn at(field: &str) -> Path {
    Path::new("status").child(field)
}

fn faults(spec: &JobSpec, status: &JobStatus) -> ErrorList {
    let mut errors = ErrorList::new();
    for (field, count) in [
        ("active", status.active),
        ("succeeded", status.succeeded),
        ("failed", status.failed),
        ("ready", status.ready),
        ("terminating", status.terminating),
    ] {
        optional(&mut errors, &Path::new("status"), field, count);
    }
    if status.ready > status.active.or(Some(0)) {
        errors.push(FieldError::invalid(
            &at("ready"),
            status.ready,
            "cannot set more ready pods than active",
        ));
    }
    let [complete, failed, succeeding, failing] =
        ["Complete", "Failed", "SuccessCriteriaMet", "FailureTarget"]
            .map(|type_| status.true_condition(type_).is_some());
    for (invalid, what) in [
        (
            complete && failed,
            "Complete=True and Failed=true conditions",
        ),
        (
            complete && failing,
            "Complete=True and FailureTarget=true conditions",
        ),
        (
            failed && !failing,
            "Failed=True condition without the FailureTarget=true condition",
        ),
        (
            complete && !succeeding,
            "Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            succeeding && failed,
            "SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            succeeding && failing,
            "SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
    ] {
        if invalid {
            errors.push(FieldError::invalid_omitted(
                &at("conditions"),
                format!("cannot set {what}"),
            ));
        }
    }
    let path = at("completionTime");
    if let Some(time) = &status.completion_time {
        if !complete {
            errors.push(FieldError::invalid(
                &path,
                time,
                "cannot set completionTime when there is no Complete=True condition",
            ));
        }
        if status.completion_time < status.start_time {
            errors.push(FieldError::invalid(
                &path,
                time,
                "must be equal to or after `startTime`",
            ));
        }
    } else if complete {
        errors.push(FieldError::required(
            &path,
            "completionTime is required for Complete jobs",
        ));
    }
    if complete || failed {
        for (field, count) in [
            ("active", status.active),
            ("terminating", status.terminating),
        ] {
            if count > Some(0) {
                errors.push(FieldError::invalid(
                    &at(field),
                    count,
                    format!("{field}>0 is invalid for finished job"),
                ));
            }
        }
        if status.start_time.is_none() && (spec.suspend, spec.completions) != (Some(true), Some(0))
        {
            errors.push(FieldError::required(
                &at("startTime"),
                "startTime is required for finished job",
            ));
        }
    }
    uncounted(status, &mut errors);
    indexes(spec, status, &mut errors);
    errors
}

fn uncounted(status: &JobStatus, errors: &mut ErrorList) {
    let Some(pods) = &status.uncounted_terminated_pods else {
        return;
    };
    let path = at("uncountedTerminatedPods");
    let mut seen = HashSet::new();
    for (field, uids) in [("succeeded", &pods.succeeded), ("failed", &pods.failed)] {
        for (index, uid) in uids.iter().flatten().enumerate() {
            if uid.is_empty() {
                errors.push(FieldError::invalid(
                    &path.child(field).index(index),
                    uid,
                    "must not be empty",
                ));
            } else if !seen.insert(uid) {
                errors.push(FieldError::duplicate(&path.child(field).index(index), uid));
            }
        }
    }
    if !seen.is_empty() && finished(status).is_some() {
        errors.push(FieldError::invalid(
            &path,
            pods,
            "must be empty for finished job",
        ));
    }
}

fn indexes(spec: &JobSpec, status: &JobStatus, errors: &mut ErrorList) {
    let completed = status.completed_indexes.as_deref().unwrap_or_default();
    let failed = status.failed_indexes.as_deref().unwrap_or_default();
    let mut parse = |field: &str, text: &str| {
        IndexSet::parse(text, spec.completions.unwrap_or(i32::MAX)).unwrap_or_else(|error| {
            errors.push(FieldError::invalid(
                &at(field),
                text,
                format!("error parsing {field}: {error}"),
            ));
            IndexSet::default()
        })
    };
    let both = parse("completedIndexes", completed).intersection(&parse("failedIndexes", failed));
    if let Some(index) = both.indexes().next() {
        let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errors.push(FieldError::invalid(&at("failedIndexes"), failed, detail));
    }
    if !completed.is_empty() && !is_indexed(spec) {
        let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errors.push(FieldError::invalid(
            &at("completedIndexes"),
            completed,
            detail,
        ));
    }
    if status.failed_indexes.is_some() && spec.backoff_limit_per_index.is_none() {
        let detail = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        errors.push(FieldError::invalid(&at("failedIndexes"), failed, detail));
    }
}

fn transition(spec: &JobSpec, new: &JobStatus, old: &JobStatus, errors: &mut ErrorList) {
    let disabled =
        |type_: &str| old.true_condition(type_).is_some() && new.true_condition(type_).is_none();
    for (kind, type_) in [
        ("terminal ", "Failed"),
        ("terminal ", "Complete"),
        ("terminal ", "FailureTarget"),
        ("", "SuccessCriteriaMet"),
    ] {
        if disabled(type_) {
            let detail = format!("cannot disable the {kind}{type_}=True condition");
            errors.push(FieldError::invalid_omitted(&at("conditions"), detail));
        }
    }
    let elastic = is_indexed(spec) && spec.completions == spec.parallelism;
    for (field, count, least) in [
        ("failed", new.failed, old.failed),
        (
            "succeeded",
            new.succeeded,
            old.succeeded.filter(|_| !elastic),
        ),
    ] {
        let count = count.unwrap_or(0);
        if Some(count) < least {
            errors.push(FieldError::invalid(
                &at(field),
                count,
                format!("cannot decrease the {field} counter"),
            ));
        }
    }
    if let (Some(new), Some(old)) = (&new.completion_time, &old.completion_time)
        && new != old
    {
        errors.push(FieldError::invalid(&at("completionTime"), new, IMMUTABLE));
    }
    let may_restart = spec.suspend == Some(true) || disabled("Suspended");
    if old.start_time.is_some() && new.start_time != old.start_time && !may_restart {
        errors.push(FieldError::invalid(
            &at("startTime"),
            &new.start_time,
            "field is immutable for unsuspended job once set",
        ));
    }
}
