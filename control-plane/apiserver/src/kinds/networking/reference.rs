//! Validation of the object references in Ingress, IngressClass and IPAddress.

use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, Path, names};
use serde_json::Value;

type NameRule = fn(&str) -> Vec<String>;

/// Checks a name, if the field is present.
pub(super) fn optional(
    parent: &Value,
    field: &str,
    rule: NameRule,
    path: &Path,
    errors: &mut ErrorList,
) {
    if let Some(name) = parent[field].as_str() {
        invalid_each(errors, &path.child(field), name, rule(name));
    }
}

/// Checks a name that must not be empty.
pub(super) fn required(
    parent: &Value,
    field: &str,
    rule: NameRule,
    path: &Path,
    errors: &mut ErrorList,
) {
    if parent[field].as_str().is_none_or(str::is_empty) {
        errors.push(FieldError::required(&path.child(field), ""));
    } else {
        optional(parent, field, rule, path, errors);
    }
}

/// Checks a TypedLocalObjectReference.
pub(super) fn typed(reference: &Value, path: &Path, errors: &mut ErrorList) {
    optional(
        reference,
        "apiGroup",
        names::dns1123_subdomain,
        path,
        errors,
    );
    required(reference, "kind", names::path_segment, path, errors);
    required(reference, "name", names::path_segment, path, errors);
}
