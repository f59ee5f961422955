//! The Job kind: defaults, the generated selector, the rules for updates and the table.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Rules, Strategy};
use pintle_api::table::format::{object_number, parse_time, since};
use pintle_api::table::{AGE, CONTAINERS, IMAGES, NAME, PrinterColumn, SELECTOR, column};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::{default, each, is_unset};
use pintle_kube_types::job::is_indexed;
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{IMMUTABLE, immutable, meta};
use pintle_kube_types::{ErrorList, FieldError, LabelSelector, Object, Path, names};
use pintle_util::sort::Tree as _;
use serde_json::{Map, Value, json};

use crate::kinds::warnings;

mod gang;
pub(super) mod spec;
mod status;

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";

pub(crate) fn resource() -> Resource {
    Resource::of::<Job>(JobStrategy, TABLE)
        .category("all")
        .with_generation()
        .with_status()
        .field_at("status.successful", "status.succeeded", "0")
}

struct JobStrategy;

impl Strategy for JobStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = spec::template_defaults(root);
        if is_unset(spec, "parallelism") {
            default(spec, "completions", 1);
            default(spec, "parallelism", 1);
        }
        let limit = if is_unset(spec, "backoffLimitPerIndex") {
            6
        } else {
            i32::MAX
        };
        default(spec, "backoffLimit", limit);
        default(spec, "suspend", false);
        default(spec, "manualSelector", false);
        let replace = if is_unset(spec, "podFailurePolicy") {
            "TerminatingOrFailed"
        } else {
            "Failed"
        };
        // These are pointers in Go: an empty string is invalid, not unset.
        for (field, value) in [
            ("completionMode", "NonIndexed"),
            ("podReplacementPolicy", replace),
        ] {
            spec.entry(field).or_insert_with(|| value.into());
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
        if let Change::Update(old) = change {
            update(new, old, errors);
        }
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        warnings::workload(object)
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
        if !is_true(object, "/spec/manualSelector") {
            let uid = object.uid().unwrap_or_default().to_owned();
            let generated = generated_labels(object.name().unwrap_or_default(), &uid);
            let spec = object_entry(&mut object.0, "spec");
            let selector = object_entry(object_entry(spec, "selector"), "matchLabels");
            selector.entry(UID_LABEL).or_insert(Value::String(uid));
            let metadata = object_entry(object_entry(spec, "template"), "metadata");
            for (key, value) in generated {
                object_entry(metadata, "labels")
                    .entry(key)
                    .or_insert(Value::String(value));
            }
        }
        inherit_labels(object);
    }

    fn prepare_update(&self, new: &mut Object, _: &Object, _: Caller<'_>) {
        inherit_labels(new);
    }

    fn orphans_by_default(&self) -> bool {
        true
    }

    fn default_propagation_warning(&self) -> Option<&'static str> {
        Some(
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background \
             to remove them or set propagationPolicy=Orphan to suppress this warning",
        )
    }
}

fn is_true(object: &Object, pointer: &str) -> bool {
    object.pointer(pointer) == Some(&Value::Bool(true))
}

fn generated_labels(name: &str, uid: &str) -> [(String, String); 4] {
    [
        ("controller-uid", uid),
        ("job-name", name),
        (UID_LABEL, uid),
        ("batch.kubernetes.io/job-name", name),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
}

/// A Job without labels gets its template's, including the generated ones.
fn inherit_labels(job: &mut Object) {
    if job.labels().is_empty()
        && let Some(labels) = job.pointer("/spec/template/metadata/labels").cloned()
    {
        job.set_path(&["metadata", "labels"], labels);
    }
}

const RULES: Rules<Job> = Rules {
    create: validate,
    update: |new, old, errors| {
        validate(new, errors);
        gang::update(new, old, errors);
    },
    status: status::validate,
};

fn validate(job: &Job, errors: &mut ErrorList) {
    let Some(spec) = &job.spec else { return };
    let name = job.name();
    let uid = job.uid();
    selector(spec, generated_labels(name, uid), errors);
    spec::validate(spec, &Path::new("spec"), errors);
    gang::validate(job, errors);
    if let Some(completions) = spec
        .completions
        .filter(|count| *count > 0 && is_indexed(spec))
    {
        let hostname = format!("{name}-{}", completions - 1);
        if !names::dns1123_label(&hostname).is_empty() {
            let detail = format!("will not able to create pod with invalid DNS label: {hostname}");
            errors.push(FieldError::invalid(
                &Path::new("metadata.name"),
                name,
                detail,
            ));
        }
    }
}

fn selector(spec: &JobSpec, generated: [(String, String); 4], errors: &mut ErrorList) {
    let (path, labels_path) = (
        Path::new("spec.selector"),
        Path::new("spec.template.metadata.labels"),
    );
    let labels = spec
        .template
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.as_ref());
    let parsed = LabelSelector::from_typed(spec.selector.as_ref());
    let mut is_valid = true;
    if let Some(selector) = &spec.selector {
        if spec.manual_selector != Some(true) {
            for (key, expected) in &generated {
                let (path, detail) = (labels_path.key(key), format!("must be '{expected}'"));
                match labels.and_then(|labels| labels.get(key)) {
                    None => errors.push(FieldError::required(&path, detail)),
                    Some(value) if value != expected => {
                        errors.push(FieldError::invalid(&path, labels, detail));
                    }
                    Some(_) => {}
                }
            }
            let generated = BTreeMap::from_items(generated);
            if parsed
                .as_ref()
                .is_ok_and(|parsed| !parsed.matches_labels(Some(&generated)))
            {
                errors.push(FieldError::invalid(
                    &path,
                    selector,
                    "`selector` not auto-generated",
                ));
            }
        }
        let before = errors.len();
        meta::label_selector(selector, &path, errors);
        is_valid = errors.len() == before;
    } else {
        errors.push(FieldError::required(&path, ""));
    }
    if is_valid && parsed.is_ok_and(|parsed| !parsed.matches_labels(labels)) {
        errors.push(FieldError::invalid(
            &labels_path,
            labels,
            "`selector` does not match template `labels`",
        ));
    }
}

fn update(new: &Object, old: &Object, errors: &mut ErrorList) {
    let (Some(spec), Some(before)) = (new.0.get("spec"), old.0.get("spec")) else {
        return;
    };
    let path = Path::new("spec");
    let completions = &spec["completions"];
    if spec["completionMode"] != "Indexed" {
        immutable(
            errors,
            &path.child("completions"),
            completions,
            &before["completions"],
        );
    } else if ![&before["completions"], &spec["parallelism"], &Value::Null].contains(&completions) {
        let detail = "can only be modified in tandem with spec.parallelism";
        errors.push(FieldError::invalid(
            &path.child("completions"),
            completions,
            detail,
        ));
    }
    let stopped = is_true(old, "/spec/suspend")
        && object_number(old, "/status/active") == 0
        && (old.pointer("/status/startTime").is_none() || old.has_condition("Suspended"));
    let pod = &spec["template"]["spec"];
    if !stopped {
        immutable(
            errors,
            &path.child("template"),
            &spec["template"],
            &before["template"],
        );
    } else if fixed_while_suspended(pod) != fixed_while_suspended(&before["template"]["spec"]) {
        errors.push(FieldError::invalid(
            &path.child("template.spec"),
            pod,
            IMMUTABLE,
        ));
    }
    for field in [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ] {
        immutable(errors, &path.child(field), &spec[field], &before[field]);
    }
}

/// A pod spec without the scheduling directives and resources, which a suspended Job may change.
fn fixed_while_suspended(pod: &Value) -> Map<String, Value> {
    let mut pod = pod.as_object().cloned().unwrap_or_default();
    for field in ["nodeSelector", "tolerations", "schedulingGates"] {
        pod.remove(field);
    }
    object_entry(&mut pod, "affinity").remove("nodeAffinity");
    for list in ["containers", "initContainers"] {
        for container in each(&mut pod, list) {
            container.remove("resources");
        }
    }
    pod
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Status", "string", "State of the Job.").with(status_cell),
    column(
        "Completions",
        "string",
        "Succeeded pods out of desired completions.",
    )
    .with(completions_cell),
    column("Duration", "string", "Time from start to completion.").timed(duration_cell),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

fn status_cell(job: &Object) -> Value {
    let state = [
        "Complete",
        "Failed",
        "Terminating",
        "Suspended",
        "FailureTarget",
        "SuccessCriteriaMet",
    ]
    .into_iter()
    .find(|state| match *state {
        "Terminating" => job.deletion_timestamp().is_some(),
        type_ => job.has_condition(type_),
    });
    state.unwrap_or("Running").into()
}

fn completions_cell(job: &Object) -> Value {
    let wanted = match (
        job.pointer("/spec/completions"),
        object_number(job, "/spec/parallelism"),
    ) {
        (Some(completions), _) => completions.to_string(),
        (None, parallelism @ 2..) => format!("1 of {parallelism}"),
        (None, _) => "1".to_owned(),
    };
    format!("{}/{wanted}", object_number(job, "/status/succeeded")).into()
}

fn duration_cell(job: &Object, now: Timestamp) -> Value {
    let time = |field: &str| parse_time(job.str_at(&["status", field]));
    let duration =
        time("startTime").map(|start| since(Some(start), time("completionTime").unwrap_or(now)));
    duration.unwrap_or_default().into()
}
