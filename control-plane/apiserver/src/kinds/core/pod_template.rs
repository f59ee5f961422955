//! The PodTemplate kind.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodTemplate;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy, decode};
use pintle_api::table::format::{labels, name, object_list, text};
use pintle_api::table::{NAME, Printer, column, no_conditions};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::workload::pod_template;
use pintle_kube_types::{ErrorList, Object, Path, defaults};
use serde_json::{Map, Value};

use crate::kinds::warnings;

pub(crate) fn resource() -> Resource {
    Resource::of::<PodTemplate>(PodTemplates, &TABLE)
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

static TABLE: Printer = Printer {
    columns: &[
        NAME,
        column("Containers", "string", "Names of the containers."),
        column("Images", "string", "Images of the containers."),
        column("Pod Labels", "string", "Labels of the template."),
    ],
    cells,
    conditions: no_conditions,
};

fn cells(object: &Object, _: Timestamp) -> Vec<Value> {
    let containers = object_list(object, "/template/spec/containers");
    let joined = |field: &str| {
        let all: Vec<&str> = containers.iter().map(|one| text(one, field)).collect();
        Value::from(all.join(","))
    };
    let pod_labels = object.pointer("/template/metadata/labels");
    vec![
        name(object),
        joined("/name"),
        joined("/image"),
        labels(pod_labels.and_then(Value::as_object)).into(),
    ]
}
