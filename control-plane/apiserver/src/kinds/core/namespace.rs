//! The Namespace kind.

use k8s_openapi::api::core::v1::Namespace;
use pintle_api::registry::strategy::{Caller, Change, Rules, Strategy, Termination, keep};
use pintle_api::registry::{Action, Part, Resource, Subresource};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::{default, object_at, str_of};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::validation::{invalid_each, meta};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

pub(crate) fn resource() -> Resource {
    Resource::of::<Namespace>(NamespaceStrategy, TABLE)
        .short_name("ns")
        .without_verb("deletecollection")
        .field("status.phase")
        .field_at("name", "metadata.name", "")
        .with_status()
        .with(Subresource::new(
            "finalize",
            KindSchema::of::<Namespace>(),
            &["update"],
            Action::Part(FINALIZE),
        ))
}

struct NamespaceStrategy;

impl Strategy for NamespaceStrategy {
    fn reset_by(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        match subresource {
            "" | "finalize" => &[&["status"]],
            _ => &[&["spec"]],
        }
    }

    fn defaults(&self, root: &mut Map<String, Value>) {
        default(object_entry(root, "status"), "phase", "Active");
        let Some(metadata) = object_at(root, "metadata") else {
            return;
        };
        let name = str_of(metadata, "name").to_owned();
        if !name.is_empty() {
            object_entry(metadata, "labels")
                .insert("kubernetes.io/metadata.name".to_owned(), name.into());
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        meta::name_or_prefix(names::dns1123_label, name, prefix)
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        if let Some(name) = object.name().map(str::to_owned) {
            object.set_label("kubernetes.io/metadata.name", &name);
        }
        let mut finalizers = match object.get_path(&["spec", "finalizers"]) {
            Some(Value::Array(list)) => list.clone(),
            _ => Vec::new(),
        };
        if !finalizers.contains(&json!("kubernetes")) {
            finalizers.push(json!("kubernetes"));
        }
        object.set_path(&["spec", "finalizers"], Value::Array(finalizers));
        object.set_path(&["status"], json!({"phase": "Active"}));
    }

    fn prepare_update(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        keep(new, old, "spec");
    }

    fn termination(&self, object: &Object, _: Option<i64>) -> Termination {
        Termination::Finalizing {
            done: namespace_finalized(object),
        }
    }

    fn prepare_finalizing(&self, object: &mut Object) {
        object.set_path(&["status", "phase"], json!("Terminating"));
    }
}

const FINALIZE: Part = Part {
    prepare: |new, old, _| {
        let finalizers = new.get_path(&["spec", "finalizers"]).cloned();
        *new = old.clone();
        match finalizers {
            Some(finalizers) => new.set_path(&["spec", "finalizers"], finalizers),
            None => drop(new.remove_path(&["spec", "finalizers"])),
        }
    },
    validate: |_, _, _| {},
};

/// Whether nothing holds a namespace any more.
fn namespace_finalized(namespace: &Object) -> bool {
    match namespace.get_path(&["spec", "finalizers"]) {
        Some(Value::Array(finalizers)) => finalizers.is_empty(),
        _ => true,
    }
}

const RULES: Rules<Namespace> = Rules {
    create: |new, errors| namespace(new, errors),
    update: |new, _, errors| namespace(new, errors),
    status: |new, _, errors| {
        let deleting = new.is_deleting();
        let phase = new
            .status
            .as_ref()
            .and_then(|s| s.phase.as_deref())
            .unwrap_or("");
        let path = Path::new("status").child("Phase");
        if !deleting && phase != "Active" {
            errors.push(FieldError::invalid(
                &path,
                phase,
                "may only be 'Active' if `deletionTimestamp` is empty",
            ));
        }
        if deleting && phase != "Terminating" {
            errors.push(FieldError::invalid(
                &path,
                phase,
                "may only be 'Terminating' if `deletionTimestamp` is not empty",
            ));
        }
    },
};

fn namespace(namespace: &Namespace, errors: &mut ErrorList) {
    let finalizers = namespace
        .spec
        .iter()
        .flat_map(|s| s.finalizers.iter().flatten());
    for finalizer in finalizers {
        let path = Path::new("spec").child("finalizers");
        invalid_each(errors, &path, finalizer, names::qualified_name(finalizer));
        if !finalizer.contains('/') && finalizer != "kubernetes" {
            errors.push(FieldError::invalid(
                &path,
                finalizer,
                "name is neither a standard finalizer name nor is it fully qualified",
            ));
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Status", "string", "Phase of the namespace.").text("/status/phase"),
    AGE,
];
