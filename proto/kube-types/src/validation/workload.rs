//! Rules that workloads share: selectors, pod templates, counts and percentages.
//!
//! The controllers rely on what passes here: selectors match templates and never change.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{meta, not_negative, pod};
use crate::field::{ErrorList, FieldError, Path};
use crate::selector;

/// An optional count must be at least 0.
pub fn optional(errors: &mut ErrorList, path: &Path, field: &str, value: Option<i32>) {
    if let Some(value) = value {
        not_negative(errors, &path.child(field), value.into());
    }
}

/// Whether a selector has no requirements.
pub fn is_empty(selector: &LabelSelector) -> bool {
    selector
        .match_labels
        .as_ref()
        .is_none_or(std::collections::BTreeMap::is_empty)
        && selector
            .match_expressions
            .as_ref()
            .is_none_or(std::vec::Vec::is_empty)
}

/// A workload's selector is required and not empty. Messages name `kind`.
pub fn check_selector(kind: &str, selector: &LabelSelector, path: &Path, errors: &mut ErrorList) {
    // The typed form cannot tell a missing selector from an empty one; Kubernetes refuses both.
    if is_empty(selector) {
        if selector.match_labels.is_none() && selector.match_expressions.is_none() {
            errors.push(FieldError::required(path, ""));
        } else {
            errors.push(FieldError::invalid(
                path,
                selector,
                format!("empty selector is invalid for {kind}"),
            ));
        }
        return;
    }
    meta::label_selector(selector, path, errors);
}

/// A template of long-running pods that match `selector`. Messages name `kind`.
pub fn template(
    kind: &str,
    template: &PodTemplateSpec,
    selector: &LabelSelector,
    path: &Path,
    errors: &mut ErrorList,
) {
    if !is_empty(selector)
        && let Ok(selector) = selector::LabelSelector::from_typed(Some(selector))
    {
        let labels = template.metadata.as_ref().and_then(|m| m.labels.as_ref());
        if !selector.matches_labels(labels) {
            errors.push(FieldError::invalid(
                &path.child("metadata.labels"),
                labels.cloned().unwrap_or_default(),
                "`selector` does not match template `labels`",
            ));
        }
    }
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
        IntOrString::String(_) => percent(value).unwrap_or(0) == 0,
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
    meta::template_metadata(template.metadata.as_ref(), &path.child("metadata"), errors);
    let path = path.child("spec");
    match &template.spec {
        Some(spec) => pod::spec(spec, &path, true, errors),
        None => errors.push(FieldError::required(&path.child("containers"), "")),
    }
}
