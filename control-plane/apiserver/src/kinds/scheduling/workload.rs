//! The Workload kind in `v1beta1`: the templates from which controllers create PodGroups.

use std::collections::HashSet;

use k8s_openapi::api::scheduling::v1beta1::Workload;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::validation::{invalid_each, required_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::Value;

use super::pod_group::{template_fields, template_update, unchanged};

const MAX_TEMPLATES: usize = 8;

pub(crate) fn resource() -> Resource {
    let resource = Resource::of::<Workload>(WorkloadStrategy, TABLE).require_resource_version();
    super::storage::converting(resource)
}

struct WorkloadStrategy;

impl Strategy for WorkloadStrategy {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let (spec, path) = (at(new, "/spec"), Path::new("spec"));
        let all = items(&spec["podGroupTemplates"]);
        if let Change::Update(old) = change {
            let old = at(old, "/spec");
            unchanged(spec, old, &path, &["controllerRef"], errors);
            return templates_update(all, items(&old["podGroupTemplates"]), errors);
        }
        controller(&spec["controllerRef"], errors);
        if all.is_empty() && spec["compositePodGroupTemplates"].is_null() {
            let detail = "must specify one of: `podGroupTemplates`, `compositePodGroupTemplates`";
            errors.push(FieldError::invalid(&path, "", detail));
        }
        templates(all, template_fields, errors);
        let differ = |field: &str| all.iter().any(|template| template[field] != all[0][field]);
        if differ("priorityClassName") || differ("priority") {
            let detail = "detected multiple priority configurations";
            errors.push(FieldError::invalid(&path, Value::Null, detail));
        }
    }
}

fn controller(reference: &Value, errors: &mut ErrorList) {
    if !reference.is_object() {
        return;
    }
    let path = Path::new("spec.controllerRef");
    let group = text(&reference["apiGroup"]);
    if !group.is_empty() {
        let faults = names::dns1123_subdomain(group);
        invalid_each(errors, &path.child("apiGroup"), group, faults);
    }
    for field in ["kind", "name"] {
        let value = text(&reference[field]);
        required_name(errors, &path.child(field), value, names::path_segment);
    }
}

/// Validates the number and names of templates, and calls `fields` for the rest of each.
fn templates(
    templates: &[Value],
    fields: impl Fn(&Value, &Path, &mut ErrorList),
    errors: &mut ErrorList,
) {
    let path = Path::new("spec.podGroupTemplates");
    if templates.len() > MAX_TEMPLATES {
        return errors.push(FieldError::too_many(&path, templates.len(), MAX_TEMPLATES));
    }
    let mut seen = HashSet::new();
    for (i, template) in templates.iter().enumerate() {
        let (name, path) = (text(&template["name"]), path.index(i));
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, template));
        }
        required_name(errors, &path.child("name"), name, names::dns1123_label);
        fields(template, &path, errors);
    }
}

/// Templates may be reordered, but neither added nor removed.
fn templates_update(new: &[Value], old: &[Value], errors: &mut ErrorList) {
    fn namesake<'a>(all: &'a [Value], template: &Value) -> Option<&'a Value> {
        all.iter().find(|other| other["name"] == template["name"])
    }
    let update = |template: &Value, path: &Path, errors: &mut ErrorList| {
        if let Some(before) = namesake(old, template) {
            template_update(template, before, path, errors);
        } else {
            errors.push(FieldError::forbidden(path, "item may not be added"));
        }
    };
    templates(new, update, errors);
    if old.iter().any(|template| namesake(new, template).is_none()) {
        let path = Path::new("spec.podGroupTemplates");
        errors.push(FieldError::forbidden(&path, "item may not be removed"));
    }
}

static TABLE: &[PrinterColumn] = &[NAME, AGE];
