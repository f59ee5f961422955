//! Rules of a PersistentVolumeClaim's spec, in a claim or in a template, and those it shares with volumes.

use k8s_openapi::api::core::v1::{PersistentVolumeClaimSpec, PersistentVolumeClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::{invalid_each, meta, one_of_if_set};
use crate::lookup::{entries, items, text};
use crate::{ErrorList, FieldError, Path, Quantity, names, resource_list};

const EXCLUSIVE: &str = "ReadWriteOncePod";
const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", EXCLUSIVE];

/// Rules of a claim's spec.
pub fn spec(typed: &PersistentVolumeClaimSpec, path: &Path, errors: &mut ErrorList) {
    let spec = serde_json::to_value(typed).unwrap_or_default();
    shared(&spec, path, errors);
    if let Some(selector) = &typed.selector {
        meta::label_selector(selector, &path.child("selector"), errors);
    }
    let size = path.child("resources").key("storage");
    match requested(&spec) {
        Some(amount) => positive(amount, &size, errors),
        None => errors.push(FieldError::required(&size, "")),
    }
    data_source(&spec, path, errors);
}

/// Rules of the claim template of a generic ephemeral volume.
pub fn template(template: &PersistentVolumeClaimTemplate, path: &Path, errors: &mut ErrorList) {
    template_metadata(template.metadata.as_ref(), &path.child("metadata"), errors);
    spec(&template.spec, &path.child("spec"), errors);
}

/// Rules of the metadata in a template for claims, of storage or of devices.
pub fn template_metadata(metadata: Option<&ObjectMeta>, path: &Path, errors: &mut ErrorList) {
    meta::template_metadata(metadata, path, errors);
    for (field, _) in entries(&serde_json::to_value(metadata).unwrap_or_default()) {
        if !matches!(field, "annotations" | "labels") {
            errors.push(FieldError::forbidden(&path.child(field), "cannot be set"));
        }
    }
}

/// The size that a claim's spec requests.
pub fn requested(spec: &Value) -> Option<Quantity> {
    resource_list::parse(&spec["resources"]["requests"]).remove("storage")
}

/// The amount must be greater than zero.
pub fn positive(amount: Quantity, path: &Path, errors: &mut ErrorList) {
    if amount <= Quantity::ZERO {
        let detail = "must be greater than zero";
        errors.push(FieldError::invalid(path, amount, detail));
    }
}

/// Rules of the fields that the specs of claims and volumes have in common.
pub fn shared(spec: &Value, path: &Path, errors: &mut ErrorList) {
    access_modes(spec, path, errors);
    for field in ["storageClassName", "volumeAttributesClassName"] {
        let class = text(&spec[field]);
        if !class.is_empty() {
            let faults = names::dns1123_subdomain(class);
            invalid_each(errors, &path.child(field), class, faults);
        }
    }
    let (path, mode) = (path.child("volumeMode"), spec["volumeMode"].as_str());
    one_of_if_set(errors, &path, mode, &["Block", "Filesystem"]);
}

/// Rules of the `accessModes` of the spec at `path`.
pub fn access_modes(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let path = path.child("accessModes");
    let modes: Vec<_> = items(&spec["accessModes"]).iter().map(text).collect();
    if modes.is_empty() {
        let detail = "at least 1 access mode is required";
        errors.push(FieldError::required(&path, detail));
    }
    for mode in &modes {
        one_of_if_set(errors, &path, Some(mode), &ACCESS_MODES);
    }
    let is_shared = |mode: &&str| ACCESS_MODES.contains(mode) && *mode != EXCLUSIVE;
    if modes.contains(&EXCLUSIVE) && modes.iter().any(is_shared) {
        let detail = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden(&path, detail));
    }
}

fn data_source(spec: &Value, root: &Path, errors: &mut ErrorList) {
    for field in ["dataSource", "dataSourceRef"] {
        let (source, path) = (&spec[field], root.child(field));
        if source.is_null() {
            continue;
        }
        for part in ["name", "kind"] {
            if text(&source[part]).is_empty() {
                errors.push(FieldError::required(&path.child(part), ""));
            }
        }
        match (text(&source["apiGroup"]), text(&source["kind"])) {
            ("", "PersistentVolumeClaim") => {}
            ("", kind) => errors.push(FieldError::invalid(
                &path,
                kind,
                "must be 'PersistentVolumeClaim' when referencing the default apiGroup",
            )),
            (group, _) => {
                let faults = names::dns1123_subdomain(group);
                invalid_each(errors, &path.child("apiGroup"), group, faults);
            }
        }
    }
    let (source, reference) = (&spec["dataSource"], &spec["dataSourceRef"]);
    let differs = |part: &&str| source[*part] != reference[*part];
    if !text(&reference["namespace"]).is_empty() {
        errors.push(FieldError::forbidden(
            &root.child("dataSourceRef.namespace"),
            "data sources in other namespaces are not supported",
        ));
    } else if source.is_object()
        && reference.is_object()
        && ["apiGroup", "kind", "name"].iter().any(differs)
    {
        let detail = "must match dataSourceRef";
        errors.push(FieldError::invalid(root, "dataSource", detail));
    }
}
