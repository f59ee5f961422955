//! The Workload kind: the templates from which controllers create PodGroups.

use std::collections::HashSet;

use k8s_openapi::api::scheduling::v1alpha2::Workload;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::validation::{immutable, invalid_each, required_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::Value;

use super::pod_group::template_fields;

const MAX_TEMPLATES: usize = 8;

pub(crate) fn resource() -> Resource {
    Resource::of::<Workload>(WorkloadStrategy, TABLE).require_resource_version()
}

struct WorkloadStrategy;

impl Strategy for WorkloadStrategy {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let spec = at(new, "/spec");
        if let Change::Update(old) = change {
            for field in ["controllerRef", "podGroupTemplates"] {
                let path = Path::new("spec").child(field);
                immutable(errors, &path, &spec[field], &at(old, "/spec")[field]);
            }
            return;
        }
        if spec["controllerRef"].is_object() {
            controller(&spec["controllerRef"], errors);
        }
        templates(items(&spec["podGroupTemplates"]), errors);
    }
}

fn controller(reference: &Value, errors: &mut ErrorList) {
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

fn templates(templates: &[Value], errors: &mut ErrorList) {
    let path = Path::new("spec.podGroupTemplates");
    if templates.is_empty() {
        errors.push(FieldError::required(&path, ""));
    } else if templates.len() > MAX_TEMPLATES {
        return errors.push(FieldError::too_many(&path, templates.len(), MAX_TEMPLATES));
    }
    let mut seen = HashSet::new();
    for (i, template) in templates.iter().enumerate() {
        let (name, path) = (text(&template["name"]), path.index(i));
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, template));
        }
        required_name(errors, &path.child("name"), name, names::dns1123_label);
        template_fields(template, &path, errors);
    }
}

static TABLE: &[PrinterColumn] = &[NAME, AGE];
