//! Defaults and validation of the match criteria that webhooks, policies and bindings share.

use std::collections::HashSet;

use pintle_kube_codec::Codec;
use pintle_kube_types::defaults::{default_absent, each};
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::validation::{invalid_each, meta, one_of_if_set};
use pintle_kube_types::{ErrorList, FieldError, Path, names};
use serde_json::{Map, Value};

/// Defaults `matchPolicy`, both selectors, and `scope` in `rules`, `resourceRules` and `excludeResourceRules`, of a
/// webhook or a `MatchResources`.
pub fn defaults(criteria: &mut Map<String, Value>) {
    default_absent(criteria, "matchPolicy", "Equivalent");
    default_absent(criteria, "namespaceSelector", Map::new());
    default_absent(criteria, "objectSelector", Map::new());
    for list in ["rules", "resourceRules", "excludeResourceRules"] {
        for rule in each(criteria, list) {
            default_absent(rule, "scope", "*");
        }
    }
}

/// Validates a `MatchResources` in JSON; null is valid.
pub fn match_resources(resources: &Value, path: &Path, errors: &mut ErrorList) {
    policy_and_selectors(resources, path, errors);
    for list in ["resourceRules", "excludeResourceRules"] {
        for (i, named) in items(&resources[list]).iter().enumerate() {
            let path = path.child(list).index(i);
            let mut seen = HashSet::new();
            for (i, name) in items(&named["resourceNames"]).iter().map(text).enumerate() {
                let path = path.child("resourceNames").index(i);
                invalid_each(errors, &path, name, names::path_segment(name));
                if !seen.insert(name) {
                    errors.push(FieldError::duplicate(&path, name));
                }
            }
            rule(named, &path, errors);
        }
    }
}

/// Validates `matchPolicy` and both selectors of a webhook or a `MatchResources`.
pub fn policy_and_selectors(criteria: &Value, path: &Path, errors: &mut ErrorList) {
    let policy = criteria["matchPolicy"].as_str();
    let supported = ["Equivalent", "Exact"];
    one_of_if_set(errors, &path.child("matchPolicy"), policy, &supported);
    for field in ["namespaceSelector", "objectSelector"] {
        selector(&criteria[field], &path.child(field), errors);
    }
}

/// Validates a LabelSelector in JSON; null is valid.
pub fn selector(selector: &Value, path: &Path, errors: &mut ErrorList) {
    if !selector.is_null() {
        match Codec::from_json_value(selector) {
            Ok(typed) => meta::label_selector(&typed, path, errors),
            Err(error) => errors.push(FieldError::internal(path, error.to_string())),
        }
    }
}

/// Validates a `RuleWithOperations` in JSON.
pub fn rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    for (field, noun) in [
        ("operations", "operations"),
        ("apiGroups", "API groups"),
        ("apiVersions", "API versions"),
    ] {
        let (path, values) = (path.child(field), items(&rule[field]));
        if values.is_empty() {
            errors.push(FieldError::required(&path, ""));
        } else if values.len() > 1 && values.iter().any(|value| value == "*") {
            let detail = format!("if '*' is present, must not specify other {noun}");
            errors.push(FieldError::invalid(&path, values, detail));
        }
        for (i, value) in values.iter().map(text).enumerate() {
            if field == "operations" {
                let supported = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
                one_of_if_set(errors, &path.index(i), Some(value), &supported);
            } else if field == "apiVersions" && value.is_empty() {
                errors.push(FieldError::required(&path.index(i), ""));
            }
        }
    }
    let patterns: Vec<&str> = items(&rule["resources"]).iter().map(text).collect();
    resources(&patterns, &path.child("resources"), errors);
    let scopes = ["*", "Cluster", "Namespaced"];
    one_of_if_set(
        errors,
        &path.child("scope"),
        rule["scope"].as_str(),
        &scopes,
    );
}

/// Refuses patterns that others cover. As in Kubernetes, the order matters.
fn resources(patterns: &[&str], path: &Path, errors: &mut ErrorList) {
    if patterns.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    let mut earlier = HashSet::new();
    for (i, pattern) in patterns.iter().enumerate() {
        if pattern.is_empty() {
            errors.push(FieldError::required(&path.index(i), ""));
        }
        let Some((resource, subresource)) = pattern.split_once('/') else {
            continue;
        };
        for wider in [format!("{resource}/*"), format!("*/{subresource}")] {
            if earlier.contains(wider.as_str()) {
                let detail = format!("if '{wider}' is present, must not specify {pattern}");
                errors.push(FieldError::invalid(&path.index(i), pattern, detail));
            }
        }
        earlier.insert(*pattern);
    }
    if patterns.len() > 1 && patterns.contains(&"*/*") {
        let detail = "if '*/*' is present, must not specify other resources";
        errors.push(FieldError::invalid(path, patterns, detail));
    }
    let last_plain = (patterns.iter()).rfind(|it| !it.is_empty() && !it.contains('/'));
    if patterns.contains(&"*") && last_plain != Some(&"*") {
        let detail = "if '*' is present, must not specify other resources without subresources";
        errors.push(FieldError::invalid(path, patterns, detail));
    }
}
