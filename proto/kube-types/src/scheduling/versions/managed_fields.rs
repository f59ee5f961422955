//! Converts the entries of `managedFields` that were written in `v1alpha2`, so that their managers keep their fields.

use serde_json::{Value, json};

use super::{V1ALPHA2, V1BETA1};
use crate::Object;
use crate::lookup::{at, entries, items};

/// The members that tell one entry from another.
const IDENTITY: [&str; 4] = ["manager", "operation", "apiVersion", "subresource"];

/// `object` has the spec of `v1beta1` already.
pub(super) fn to_v1beta1(object: &mut Object) {
    let stored = items(at(object, "/metadata/managedFields"));
    if stored.iter().all(|entry| entry["apiVersion"] != V1ALPHA2) {
        return;
    }
    let mut converted: Vec<Value> = Vec::new();
    for mut entry in stored.iter().cloned() {
        if entry["apiVersion"] == V1ALPHA2 {
            convert_entry(&mut entry, at(object, "/spec"));
        }
        // A manager that has updated the object in both versions had an entry for each. The later one comes last.
        let is_same = |known: &Value| IDENTITY.iter().all(|key| known[key] == entry[key]);
        if let Some(position) = converted.iter().position(is_same) {
            let earlier = converted.remove(position);
            add_fields(&mut entry["fieldsV1"], &earlier["fieldsV1"]);
        }
        converted.push(entry);
    }
    object.set_path(&["metadata", "managedFields"], converted.into());
}

fn convert_entry(entry: &mut Value, spec: &Value) {
    entry["apiVersion"] = V1BETA1.into();
    let is_update = entry["operation"] == "Update";
    let Some(owned) = entry.pointer_mut("/fieldsV1/f:spec") else {
        return;
    };
    convert_mode(owned, spec, is_update);
    convert_reference(owned);
    for template in items(&spec["podGroupTemplates"]) {
        let key = format!("k:{}", json!({"name": template["name"]}));
        let templates = owned.get_mut("f:podGroupTemplates");
        if let Some(owned) = templates.and_then(|templates| templates.get_mut(&key)) {
            convert_mode(owned, template, is_update);
        }
    }
}

/// The owner of the string `disruptionMode` owns the member that has replaced it in `fields`.
fn convert_mode(owned: &mut Value, fields: &Value, is_update: bool) {
    let Some(mode) = owned.get_mut("f:disruptionMode") else {
        return;
    };
    let members = entries(&fields["disruptionMode"]).map(|(member, _)| format!("f:{member}"));
    // An update also owns each struct that it has added, and an apply only the leaves.
    let itself = is_update.then(|| ".".to_owned());
    *mode = members.chain(itself).map(|key| (key, json!({}))).collect();
}

/// `podGroupTemplateRef.workload` has become `workloadRef`.
fn convert_reference(owned: &mut Value) {
    let spec = owned.as_object_mut();
    let Some(reference) = spec.and_then(|spec| spec.remove("f:podGroupTemplateRef")) else {
        return;
    };
    let rename = |key: &str| key.replace("podGroupTemplateName", "templateName");
    let members = entries(&reference["f:workload"]);
    owned["f:workloadRef"] = members
        .map(|(key, inner)| (rename(key), inner.clone()))
        .collect();
}

/// Adds the fields of one tree in `FieldsV1` to another.
fn add_fields(fields: &mut Value, more: &Value) {
    let Some(fields) = fields.as_object_mut() else {
        return;
    };
    for (key, inner) in entries(more) {
        add_fields(fields.entry(key).or_insert_with(|| json!({})), inner);
    }
}
