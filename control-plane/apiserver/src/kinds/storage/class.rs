//! The StorageClass and VolumeAttributesClass kinds.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttributesClass};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::default_absent;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::storage::{BETA_IS_DEFAULT_CLASS, IS_DEFAULT_CLASS};
use pintle_kube_types::validation::{immutable, invalid_each, one_of_if_set, one_of_or_none};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value};

use crate::kinds::warnings;

const MAX_PARAMETERS: usize = 512;
const MAX_MAP_BYTES: usize = 256 << 10;

pub(crate) fn resource() -> Resource {
    Resource::of::<StorageClass>(StorageClasses, TABLE)
        .short_name("sc")
        .returns_deleted()
}

pub(crate) fn attributes_resource() -> Resource {
    Resource::of::<VolumeAttributesClass>(AttributesClasses, ATTRIBUTES_TABLE)
        .short_name("vac")
        .returns_deleted()
}

struct StorageClasses;

impl Strategy for StorageClasses {
    fn defaults(&self, root: &mut Map<String, Value>) {
        default_absent(root, "reclaimPolicy", "Delete");
        default_absent(root, "volumeBindingMode", "Immediate");
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        validate_driver(new, "provisioner", errors);
        validate_parameters(new, errors);
        let policy = new.str_at(&["reclaimPolicy"]);
        let policies = ["Delete", "Retain"];
        one_of_or_none(errors, &Path::new("reclaimPolicy"), policy, &policies);
        let mode = at(new, "/volumeBindingMode").as_str();
        let modes = ["Immediate", "WaitForFirstConsumer"];
        one_of_if_set(errors, &Path::new("volumeBindingMode"), mode, &modes);
        validate_topologies(items(at(new, "/allowedTopologies")), errors);
        if let Change::Update(old) = change {
            for field in [
                "parameters",
                "provisioner",
                "reclaimPolicy",
                "volumeBindingMode",
            ] {
                let (new, old) = (new.0.get(field), old.0.get(field));
                immutable(errors, &Path::new(field), &new, &old);
            }
        }
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        let mut found = Vec::new();
        for (i, term) in items(at(object, "/allowedTopologies")).iter().enumerate() {
            for (j, expression) in items(&term["matchLabelExpressions"]).iter().enumerate() {
                found.extend(warnings::label(text(&expression["key"])).map(|advice| {
                    format!("allowedTopologies[{i}].matchLabelExpressions[{j}].key: {advice}")
                }));
            }
        }
        found
    }
}

struct AttributesClasses;

impl Strategy for AttributesClasses {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        validate_driver(new, "driverName", errors);
        validate_parameters(new, errors);
        if entries(at(new, "/parameters")).next().is_none() {
            let detail = "must contain at least one key/value pair";
            errors.push(FieldError::required(&Path::new("parameters"), detail));
        }
        let Change::Update(old) = change else { return };
        for field in ["driverName", "parameters"] {
            if new.0.get(field) != old.0.get(field) {
                let detail = format!("updates to {field} are forbidden.");
                errors.push(FieldError::forbidden(&Path::new(field), detail));
            }
        }
    }
}

fn validate_driver(class: &Object, field: &str, errors: &mut ErrorList) {
    let path = Path::new(field);
    match class.str_at(&[field]).unwrap_or_default().to_lowercase() {
        driver if driver.is_empty() => errors.push(FieldError::required(&path, "")),
        driver => invalid_each(errors, &path, &driver, names::qualified_name(&driver)),
    }
}

fn validate_parameters(class: &Object, errors: &mut ErrorList) {
    let (parameters, path) = (at(class, "/parameters"), Path::new("parameters"));
    if entries(parameters).count() > MAX_PARAMETERS {
        return errors.push(FieldError::too_long(&path, MAX_PARAMETERS));
    }
    if parameters.get("").is_some() {
        errors.push(FieldError::invalid(&path, "", "field can not be empty."));
    }
    validate_map_size(parameters, &path, errors);
}

/// Bounds a map of text that is exchanged with a driver.
pub(super) fn validate_map_size(map: &Value, path: &Path, errors: &mut ErrorList) {
    let sizes = entries(map).map(|(key, value)| key.len() + text(value).len());
    if sizes.sum::<usize>() > MAX_MAP_BYTES {
        errors.push(FieldError::too_long(path, MAX_MAP_BYTES));
    }
}

fn validate_topologies(terms: &[Value], errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for (i, term) in terms.iter().enumerate() {
        let list = Path::new("allowedTopologies").index(i);
        let list = list.child("matchLabelExpressions");
        let mut required = BTreeMap::new();
        for (j, expression) in items(&term["matchLabelExpressions"]).iter().enumerate() {
            let (key, path) = (text(&expression["key"]), list.index(j));
            let mut values = BTreeSet::new();
            for (k, value) in items(&expression["values"]).iter().enumerate() {
                if !values.insert(text(value)) {
                    errors.push(FieldError::duplicate(&path.child("values").index(k), value));
                }
            }
            if values.is_empty() {
                errors.push(FieldError::required(&path.child("values"), ""));
            }
            invalid_each(errors, &path.child("key"), key, names::qualified_name(key));
            if required.insert(key, values).is_some() {
                errors.push(FieldError::duplicate(&path.child("key"), key));
            }
        }
        // Kubernetes reports an empty term as a duplicate too.
        if required.is_empty() || !seen.insert(required) {
            errors.push(FieldError::duplicate(&list, ""));
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME.column.with(name_cell),
    column("Provisioner", "string", "Provisioner of its volumes.").value("/provisioner"),
    column("ReclaimPolicy", "string", "Delete or Retain.").value("/reclaimPolicy"),
    column("VolumeBindingMode", "string", "When its claims are bound.").value("/volumeBindingMode"),
    column("AllowVolumeExpansion", "string", "Whether claims can grow.")
        .with(|it| (at(it, "/allowVolumeExpansion") == true).into()),
    AGE,
];

fn name_cell(class: &Object) -> Value {
    let is_default = [IS_DEFAULT_CLASS, BETA_IS_DEFAULT_CLASS]
        .iter()
        .any(|key| class.annotation(key) == Some("true"));
    let mark = if is_default { " (default)" } else { "" };
    format!("{}{mark}", class.name().unwrap_or_default()).into()
}

static ATTRIBUTES_TABLE: &[PrinterColumn] = &[
    NAME,
    column("DriverName", "string", "The CSI driver that applies it.").value("/driverName"),
    AGE,
];
