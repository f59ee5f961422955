//! The PodTemplate kind.

use k8s_openapi::api::core::v1::PodTemplate;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy, decode};
use pintle_api::table::{NAME, PrinterColumn, column};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::workload::pod_template;
use pintle_kube_types::{ErrorList, Object, Path, defaults};
use serde_json::{Map, Value};

use crate::kinds::warnings;

pub(crate) fn resource() -> Resource {
    Resource::of::<PodTemplate>(PodTemplates, TABLE)
        .with_generation()
        .returns_deleted()
}

struct PodTemplates;

impl Strategy for PodTemplates {
    fn defaults(&self, root: &mut Map<String, Value>) {
        defaults::pod::template(object_entry(root, "template"));
    }

    fn validate(&self, new: &Object, _: Change<'_>, errors: &mut ErrorList) {
        if let Some(template) = decode::<PodTemplate>(new, errors).and_then(|new| new.template) {
            pod_template(&template, &Path::new("template"), errors);
        }
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        warnings::pod("template.spec", object.pointer("/template/spec"))
    }

    fn is_new_generation(&self, new: &Object, old: &Object) -> bool {
        new.0.get("template") != old.0.get("template")
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Containers", "string", "Names of the containers.")
        .joined("/template/spec/containers", "/name"),
    column("Images", "string", "Images of the containers.")
        .joined("/template/spec/containers", "/image"),
    column("Pod Labels", "string", "Labels of the template.").labels("/template/metadata/labels"),
];
