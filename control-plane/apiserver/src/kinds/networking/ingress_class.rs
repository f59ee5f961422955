//! The IngressClass kind.

use k8s_openapi::api::networking::v1::IngressClass;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::format::{NONE, object_text, text};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::object_at;
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{domain_prefixed_path, immutable};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value};

use super::reference;

const MAX_CONTROLLER: usize = 250;

pub(crate) fn resource() -> Resource {
    Resource::of::<IngressClass>(IngressClassStrategy, TABLE)
        .with_generation()
        .require_resource_version()
}

struct IngressClassStrategy;

impl Strategy for IngressClassStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        if let Some(parameters) = object_at(object_entry(root, "spec"), "parameters") {
            parameters
                .entry("scope")
                .or_insert_with(|| "Cluster".into());
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let path = Path::new("spec.controller");
        let controller = object_text(new, "/spec/controller");
        if let Change::Update(old) = change {
            immutable(
                errors,
                &path,
                &controller,
                &object_text(old, "/spec/controller"),
            );
        }
        if controller.len() > MAX_CONTROLLER {
            errors.push(FieldError::too_long(&path, MAX_CONTROLLER));
        }
        domain_prefixed_path(errors, &path, controller);
        if let Some(parameters) = new.pointer("/spec/parameters") {
            validate_parameters(parameters, errors);
        }
    }
}

fn validate_parameters(parameters: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec.parameters");
    reference::typed(parameters, &path, errors);
    let scope = text(parameters, "/scope");
    let because = format!("`parameters.scope` is set to '{scope}'");
    match (scope, parameters.get("namespace")) {
        ("Cluster", Some(_)) => {
            errors.push(FieldError::forbidden(&path.child("namespace"), because));
        }
        ("Namespace", None) => errors.push(FieldError::required(&path.child("namespace"), because)),
        ("Cluster" | "Namespace", _) => {
            reference::optional(parameters, "namespace", names::dns1123_label, &path, errors);
        }
        _ => errors.push(FieldError::not_supported(
            &path.child("scope"),
            scope,
            &["Cluster", "Namespace"],
        )),
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column(
        "Controller",
        "string",
        "Controller that implements the class.",
    )
    .text("/spec/controller"),
    column(
        "Parameters",
        "string",
        "Object that configures the controller.",
    )
    .with(parameters_cell),
    AGE,
];

fn parameters_cell(class: &Object) -> Value {
    let part = |field: &str| class.str_at(&["spec", "parameters", field]);
    let parameters = match (part("kind"), part("apiGroup"), part("name")) {
        (Some(kind), Some(group), Some(name)) => format!("{kind}.{group}/{name}"),
        (Some(kind), None, Some(name)) => format!("{kind}/{name}"),
        _ => NONE.to_owned(),
    };
    parameters.into()
}
