//! What the two kinds of API Priority and Fairness share.

use std::collections::HashSet;

use pintle_api::registry::strategy::keep_metadata;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{ErrorList, FieldError, Object, Path};

pub(crate) mod flow_schema;
pub(crate) mod priority_level;

const RESET_BY_STATUS: &[&[&str]] = &[&["metadata"], &["spec"]];

fn prepare_status(new: &mut Object, old: &Object) {
    for field in [
        "annotations",
        "finalizers",
        "generateName",
        "labels",
        "ownerReferences",
    ] {
        keep_metadata(new, old, field);
    }
}

fn validate_status(object: &Object, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (index, condition) in items(at(object, "/status/conditions")).iter().enumerate() {
        let path = Path::new("status.conditions").index(index).child("type");
        let type_ = text(&condition["type"]);
        if !seen.insert(type_) {
            errors.push(FieldError::duplicate(&path, type_));
        }
        if type_.is_empty() {
            errors.push(FieldError::required(&path, "must not be empty"));
        }
    }
}

/// An object with the name of a mandatory one must have its spec.
fn validate_mandatory(object: &Object, mandatory: &[Object], errors: &mut ErrorList) {
    let (name, spec) = (object.name().unwrap_or_default(), at(object, "/spec"));
    let Some(fixed) = mandatory.iter().find(|it| it.name() == Some(name)) else {
        return;
    };
    let fixed = at(fixed, "/spec");
    let (is_equal, except) = if fixed["type"] == "Exempt" {
        let is_equal = spec["type"] == "Exempt" && spec["limited"].is_null();
        (is_equal, " except the 'spec.exempt' field")
    } else {
        (spec == fixed, "")
    };
    if !is_equal {
        let detail = format!("spec of '{name}'{except} must equal the fixed value");
        errors.push(FieldError::invalid(&Path::new("spec"), spec, detail));
    }
}
