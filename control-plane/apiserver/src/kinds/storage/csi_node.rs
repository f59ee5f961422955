//! The CSINode kind.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::storage::v1::CSINode;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::validation::pod::csi_driver;
use pintle_kube_types::validation::{IMMUTABLE, invalid_each, not_negative};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::Value;

const MAX_NODE_ID: usize = 256;

pub(crate) fn resource() -> Resource {
    Resource::of::<CSINode>(Nodes, TABLE)
        .require_resource_version()
        .returns_deleted()
}

struct Nodes;

impl Strategy for Nodes {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let list = Path::new("spec.drivers");
        let mut by_name = HashMap::new();
        for (i, driver) in drivers(new).iter().enumerate() {
            let (name, path) = (text(&driver["name"]), list.index(i));
            validate_driver(driver, &path, errors);
            if by_name.insert(name, driver).is_some() {
                errors.push(FieldError::duplicate(&path.child("name"), name));
            }
        }
        let Change::Update(old) = change else { return };
        for before in drivers(old) {
            // Only `allocatable` may change while a driver is registered.
            if let Some(driver) = by_name.get(text(&before["name"]))
                && (driver["nodeID"] != before["nodeID"]
                    || driver["topologyKeys"] != before["topologyKeys"])
            {
                errors.push(FieldError::invalid(&list, driver, IMMUTABLE));
            }
        }
    }
}

fn drivers(node: &Object) -> &[Value] {
    items(at(node, "/spec/drivers"))
}

fn validate_driver(driver: &Value, path: &Path, errors: &mut ErrorList) {
    csi_driver(text(&driver["name"]), &path.child("name"), errors);
    let id = text(&driver["nodeID"]);
    if id.is_empty() {
        errors.push(FieldError::required(&path.child("nodeID"), ""));
    } else if id.len() > MAX_NODE_ID {
        let detail = format!("must be {MAX_NODE_ID} characters or less");
        errors.push(FieldError::invalid(&path.child("nodeID"), id, detail));
    }
    if let Some(count) = driver["allocatable"]["count"].as_i64() {
        not_negative(errors, &path.child("allocatable.count"), count);
    }
    let mut keys = HashSet::new();
    for key in items(&driver["topologyKeys"]).iter().map(text) {
        if key.is_empty() {
            errors.push(FieldError::required(path, ""));
        }
        if !keys.insert(key) {
            errors.push(FieldError::duplicate(path, key));
        }
        invalid_each(errors, path, key, names::qualified_name(key));
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Drivers", "integer", "Number of registered CSI drivers.").count("/spec/drivers"),
    AGE,
];
