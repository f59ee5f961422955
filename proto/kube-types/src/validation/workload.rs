//! Rules that workloads share: selectors, pod templates, counts and percentages.
//!
//! The controllers rely on what passes here: selectors match templates and never change.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use super::{meta, not_negative, pod};
use crate::field::{ErrorList, FieldError, Path};
use crate::{Object, selector};

/// An optional count must be at least 0.
pub fn optional(errors: &mut ErrorList, path: &Path, field: &str, value: Option<i32>) {
    if let Some(value) = value {
        not_negative(errors, &path.child(field), value.into());
    }
}

/// `spec.selector` is present, not empty, and matches the template. Messages name `kind`.
///
/// Reads the object, because the typed form cannot tell an absent selector from an empty one.
pub fn check_selector(kind: &str, workload: &Object, errors: &mut ErrorList) {
    let (path, before) = (Path::new("spec.selector"), errors.len());
    // Kubernetes reports fewer errors for this kind, and refuses the same objects.
    let is_terse = kind == "daemonset";
    let given = workload.pointer("/spec/selector");
    let given = given.and_then(|it| LabelSelector::deserialize(it).ok());
    match &given {
        None if is_terse => {}
        None => errors.push(FieldError::required(&path, "")),
        Some(given) => {
            meta::label_selector(given, &path, errors);
            if errors.len() > before {
                if !is_terse {
                    errors.push(FieldError::invalid(&path, given, "invalid label selector"));
                }
                return;
            }
            if given.match_labels.iter().flatten().count()
                + given.match_expressions.iter().flatten().count()
                == 0
            {
                let detail = format!("empty selector is invalid for {kind}");
                errors.push(FieldError::invalid(&path, given, detail));
            }
        }
    }
    let labels = workload.pointer("/spec/template/metadata/labels");
    let labels = labels.and_then(|it| BTreeMap::<String, String>::deserialize(it).ok());
    if selector::LabelSelector::from_typed(given.as_ref())
        .is_ok_and(|it| !it.matches_labels(labels.as_ref()))
    {
        errors.push(FieldError::invalid(
            &Path::new("spec.template.metadata.labels"),
            labels,
            "`selector` does not match template `labels`",
        ));
    }
}

/// A template of long-running pods. Messages name `kind`.
pub fn template(kind: &str, template: &PodTemplateSpec, path: &Path, errors: &mut ErrorList) {
    pod_template(template, path, errors);
    let path = path.child("spec");
    let Some(spec) = &template.spec else { return };
    let policy = spec.restart_policy.as_deref().unwrap_or("");
    // An unknown policy has been reported already.
    if matches!(policy, "OnFailure" | "Never") {
        errors.push(FieldError::not_supported(
            &path.child("restartPolicy"),
            policy,
            &["Always"],
        ));
    }
    if spec.active_deadline_seconds.is_some() {
        errors.push(FieldError::forbidden(
            &path.child("activeDeadlineSeconds"),
            format!("activeDeadlineSeconds in {kind} is not Supported"),
        ));
    }
}

/// The number of a percentage such as `25%`.
pub fn percent(value: &IntOrString) -> Option<u64> {
    match value {
        IntOrString::Int(_) => None,
        IntOrString::String(text) => {
            let digits = text.strip_suffix('%')?;
            if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
                return None;
            }
            digits.parse().ok()
        }
    }
}

/// Whether the value is 0 or 0%.
pub fn is_nothing(value: &IntOrString) -> bool {
    match value {
        IntOrString::Int(number) => *number == 0,
        IntOrString::String(text) => text.trim_end_matches('%').parse::<u64>().unwrap_or(0) == 0,
    }
}

/// A percentage may not be more than all.
pub fn at_most_all(value: &IntOrString, path: &Path, errors: &mut ErrorList) {
    if percent(value).is_some_and(|p| p > 100) {
        errors.push(FieldError::invalid(
            path,
            value,
            "must not be greater than 100%",
        ));
    }
}

/// A count, or a percentage such as `25%`.
pub fn int_or_percent(value: &IntOrString, path: &Path, errors: &mut ErrorList) {
    match value {
        IntOrString::Int(number) => not_negative(errors, path, (*number).into()),
        IntOrString::String(_) if percent(value).is_none() => errors.push(FieldError::invalid(
            path,
            value,
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')",
        )),
        IntOrString::String(_) => {}
    }
}

/// A count must not exceed `limit`, the value of the field `name`.
pub fn at_most(errors: &mut ErrorList, path: &Path, value: Option<i32>, limit: i32, name: &str) {
    if let Some(value) = value
        && value > limit
    {
        errors.push(FieldError::invalid(
            path,
            value,
            format!("cannot be greater than {name}"),
        ));
    }
}

/// Rules of any pod template.
pub fn pod_template(template: &PodTemplateSpec, path: &Path, errors: &mut ErrorList) {
    let metadata = template.metadata.as_ref();
    meta::template_metadata(metadata, path, errors);
    let Some(spec) = &template.spec else {
        return errors.push(FieldError::required(&path.child("spec.containers"), ""));
    };
    let annotations = metadata.and_then(|it| it.annotations.as_ref());
    pod::annotations::rules(annotations, spec, &path.child("annotations"), errors);
    pod::spec(spec, &path.child("spec"), true, errors);
}
