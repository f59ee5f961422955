//! Defaults and validation of a JobSpec, in a Job or in a CronJob's template.

use std::collections::HashSet;

use k8s_openapi::api::batch::v1::{
    JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicyRule,
};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::{default, each, object_at, spec_with_template};
use pintle_kube_types::job::{IndexSet, is_indexed};
use pintle_kube_types::validation::workload::{optional, pod_template};
use pintle_kube_types::validation::{
    domain_prefixed_path, invalid_each, not_negative, one_of_if_set,
};
use pintle_kube_types::{ErrorList, FieldError, Path, names};
use serde_json::{Map, Value};

/// These limits keep `completedIndexes` and `failedIndexes` small enough to store.
const MAX_INDEXES: i32 = 100_000;
const MAX_INDEXES_OF_LARGE_JOB: i32 = 10_000;
const MAX_RULES: usize = 20;
const NEEDS_INDEXES: &str = "requires indexed completion mode";

/// The `spec` under `root`, with the defaults that a CronJob's template gets too.
pub(crate) fn template_defaults(root: &mut Map<String, Value>) -> &mut Map<String, Value> {
    let spec = spec_with_template(root);
    if let Some(policy) = object_at(spec, "podFailurePolicy") {
        for pattern in each(policy, "rules").flat_map(|rule| each(rule, "onPodConditions")) {
            default(pattern, "status", "True");
        }
    }
    spec
}

/// Validates everything but the selector.
pub(crate) fn validate(spec: &JobSpec, path: &Path, errors: &mut ErrorList) {
    for (field, value) in [
        ("parallelism", spec.parallelism),
        ("completions", spec.completions),
        ("backoffLimit", spec.backoff_limit),
        ("ttlSecondsAfterFinished", spec.ttl_seconds_after_finished),
        ("backoffLimitPerIndex", spec.backoff_limit_per_index),
        ("maxFailedIndexes", spec.max_failed_indexes),
    ] {
        optional(errors, path, field, value);
    }
    not_negative(
        errors,
        &path.child("activeDeadlineSeconds"),
        spec.active_deadline_seconds.unwrap_or(0),
    );
    if spec.max_failed_indexes.is_some() && spec.backoff_limit_per_index.is_none() {
        errors.push(FieldError::required(
            &path.child("backoffLimitPerIndex"),
            "when maxFailedIndexes is specified",
        ));
    }
    if let Some(manager) = &spec.managed_by {
        managed_by(manager, &path.child("managedBy"), errors);
    }
    match spec.completion_mode.as_deref() {
        Some("Indexed") => indexed(spec, path, errors),
        None | Some("NonIndexed") => {
            for (field, value) in [
                ("backoffLimitPerIndex", spec.backoff_limit_per_index),
                ("maxFailedIndexes", spec.max_failed_indexes),
            ] {
                if value.is_some() {
                    errors.push(FieldError::invalid(
                        &path.child(field),
                        value,
                        NEEDS_INDEXES,
                    ));
                }
            }
        }
        Some(mode) => errors.push(FieldError::not_supported(
            &path.child("completionMode"),
            mode,
            &["NonIndexed", "Indexed"],
        )),
    }
    let mut replacement = &["Failed", "TerminatingOrFailed"][..];
    if let Some(policy) = &spec.pod_failure_policy {
        replacement = &["Failed"];
        let path = path.child("podFailurePolicy.rules");
        max_items(errors, &path, policy.rules.len(), MAX_RULES);
        // A rule searches the containers, so a list that is far too long is not checked in full.
        for (index, rule) in policy.rules.iter().enumerate().take(2 * MAX_RULES) {
            failure_rule(spec, rule, &path.index(index), errors);
        }
    }
    match &spec.success_policy {
        Some(policy) if is_indexed(spec) => {
            success_rules(
                &policy.rules,
                spec.completions.unwrap_or(i32::MAX),
                &path.child("successPolicy.rules"),
                errors,
            );
        }
        Some(policy) => errors.push(FieldError::invalid(
            &path.child("successPolicy"),
            policy,
            NEEDS_INDEXES,
        )),
        None => {}
    }
    let policy = spec.pod_replacement_policy.as_deref();
    one_of_if_set(
        errors,
        &path.child("podReplacementPolicy"),
        policy,
        replacement,
    );
    pod_template(&spec.template, &path.child("template"), errors);
    let path = path.child("template.spec.restartPolicy");
    match spec
        .template
        .spec
        .as_ref()
        .and_then(|pod| pod.restart_policy.as_deref())
    {
        None | Some("Always") => errors.push(FieldError::required(
            &path,
            r#"valid values: "OnFailure", "Never""#,
        )),
        Some(policy @ "OnFailure") if spec.pod_failure_policy.is_some() => {
            let detail = r#"only "Never" is supported when podFailurePolicy is specified"#;
            errors.push(FieldError::invalid(&path, policy, detail));
        }
        Some(policy) => choice(errors, &path, policy, &["OnFailure", "Never"]),
    }
}

fn max_items(errors: &mut ErrorList, path: &Path, items: usize, max: usize) {
    if items > max {
        errors.push(FieldError::too_many(path, items, max));
    }
}

fn max_value(errors: &mut ErrorList, path: &Path, value: Option<i32>, max: i32, suffix: &str) {
    if value > Some(max) {
        errors.push(FieldError::invalid(
            path,
            value,
            format!("must be less than or equal to {max}{suffix}"),
        ));
    }
}

fn choice(errors: &mut ErrorList, path: &Path, value: &str, supported: &[&str]) {
    if value.is_empty() {
        errors.push(FieldError::required(
            path,
            format!("valid values: {supported:?}").replace(',', ""),
        ));
    } else if !supported.contains(&value) {
        errors.push(FieldError::not_supported(path, value, supported));
    }
}

fn managed_by(manager: &str, path: &Path, errors: &mut ErrorList) {
    domain_prefixed_path(errors, path, manager);
    if manager.len() > 63 {
        errors.push(FieldError::too_long(path, 63));
    }
}

fn indexed(spec: &JobSpec, path: &Path, errors: &mut ErrorList) {
    let (parallelism, max_failed) = (path.child("parallelism"), path.child("maxFailedIndexes"));
    if spec.completions.is_none() {
        errors.push(FieldError::required(
            &path.child("completions"),
            "when completion mode is Indexed",
        ));
    } else if spec.max_failed_indexes > spec.completions {
        errors.push(FieldError::invalid(
            &max_failed,
            spec.max_failed_indexes,
            "must be less than or equal to completions",
        ));
    }
    max_value(
        errors,
        &parallelism,
        spec.parallelism,
        MAX_INDEXES,
        " when completion mode is Indexed",
    );
    max_value(
        errors,
        &max_failed,
        spec.max_failed_indexes,
        MAX_INDEXES,
        "",
    );
    if spec.completions > Some(MAX_INDEXES) && spec.backoff_limit_per_index.is_some() {
        if spec.max_failed_indexes.is_none() {
            let detail = format!("must be specified when completions is above {MAX_INDEXES}");
            errors.push(FieldError::required(&max_failed, detail));
        }
        let when = format!(
            " when completions are above {MAX_INDEXES} and used with backoff limit per index"
        );
        for (path, value) in [
            (parallelism, spec.parallelism),
            (max_failed, spec.max_failed_indexes),
        ] {
            max_value(errors, &path, value, MAX_INDEXES_OF_LARGE_JOB, &when);
        }
    }
}

fn failure_rule(spec: &JobSpec, rule: &PodFailurePolicyRule, path: &Path, errors: &mut ErrorList) {
    let action = path.child("action");
    choice(
        errors,
        &action,
        &rule.action,
        &["Count", "FailIndex", "FailJob", "Ignore"],
    );
    if rule.action == "FailIndex" && spec.backoff_limit_per_index.is_none() {
        errors.push(FieldError::invalid(
            &action,
            &rule.action,
            "requires the backoffLimitPerIndex to be set",
        ));
    }
    if let Some(codes) = &rule.on_exit_codes {
        exit_codes(spec, codes, &path.child("onExitCodes"), errors);
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    max_items(
        errors,
        &path.child("onPodConditions"),
        patterns.len(),
        MAX_RULES,
    );
    for (index, pattern) in patterns.iter().enumerate() {
        let path = path.child("onPodConditions").index(index);
        invalid_each(
            errors,
            &path.child("type"),
            &pattern.type_,
            names::qualified_name(&pattern.type_),
        );
        choice(
            errors,
            &path.child("status"),
            pattern.status.as_deref().unwrap_or_default(),
            &["False", "True", "Unknown"],
        );
    }
    let detail = match (&rule.on_exit_codes, patterns) {
        (Some(_), [_, ..]) => "specifying both OnExitCodes and OnPodConditions is not supported",
        (None, []) => "specifying one of OnExitCodes and OnPodConditions is required",
        _ => return,
    };
    errors.push(FieldError::invalid_omitted(path, detail));
}

fn exit_codes(
    spec: &JobSpec,
    codes: &PodFailurePolicyOnExitCodesRequirement,
    path: &Path,
    errors: &mut ErrorList,
) {
    choice(
        errors,
        &path.child("operator"),
        &codes.operator,
        &["In", "NotIn"],
    );
    if let (Some(name), Some(pod)) = (&codes.container_name, &spec.template.spec) {
        let mut containers = pod.all_containers();
        if !containers.any(|container| container.name == *name) {
            let detail = "must be one of the container or initContainer names in the pod template";
            errors.push(FieldError::invalid(
                &path.child("containerName"),
                name,
                detail,
            ));
        }
    }
    let (path, values) = (path.child("values"), &codes.values);
    if values.is_empty() {
        errors.push(FieldError::invalid(
            &path,
            values,
            "at least one value is required",
        ));
    }
    max_items(errors, &path, values.len(), 255);
    let mut seen = HashSet::new();
    for (index, value) in values.iter().enumerate() {
        if *value == 0 && codes.operator == "In" {
            errors.push(FieldError::invalid(
                &path.index(index),
                value,
                "must not be 0 for the In operator",
            ));
        }
        if !seen.insert(value) {
            errors.push(FieldError::duplicate(&path.index(index), value));
        }
    }
    if !values.is_sorted() {
        errors.push(FieldError::invalid(&path, values, "must be ordered"));
    }
}

fn success_rules(
    rules: &[SuccessPolicyRule],
    completions: i32,
    path: &Path,
    errors: &mut ErrorList,
) {
    const MAX_BYTES: usize = 64 * 1024;
    if rules.is_empty() {
        errors.push(FieldError::required(
            path,
            "at least one rules must be specified when the successPolicy is specified",
        ));
    }
    max_items(errors, path, rules.len(), MAX_RULES);
    for (index, rule) in rules.iter().enumerate() {
        let path = path.index(index);
        let (count, count_path) = (rule.succeeded_count, path.child("succeededCount"));
        optional(errors, &path, "succeededCount", count);
        max_value(
            errors,
            &count_path,
            count,
            completions,
            " (the number of specified completions)",
        );
        if let Some(text) = &rule.succeeded_indexes {
            let path = path.child("succeededIndexes");
            if text.len() > MAX_BYTES {
                errors.push(FieldError::too_long(&path, MAX_BYTES));
            }
            let listed = IndexSet::parse(text, completions).unwrap_or_else(|error| {
                errors.push(FieldError::invalid(
                    &path,
                    text,
                    format!("error parsing succeededIndexes: {error}"),
                ));
                IndexSet::default()
            });
            let suffix = " (the number of indexes in the specified succeededIndexes field)";
            max_value(errors, &count_path, count, listed.count(), suffix);
        } else if count.is_none() {
            errors.push(FieldError::required(
                &path,
                "at least one of succeededCount or succeededIndexes must be specified",
            ));
        }
    }
}
