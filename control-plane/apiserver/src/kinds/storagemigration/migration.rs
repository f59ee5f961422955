//! The StorageVersionMigration kind.

use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode, keep_metadata};
use pintle_api::table::format::object_text;
use pintle_api::table::{NAME, PrinterColumn, column};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::at;
use pintle_kube_types::validation::{immutable, invalid_each, meta};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::json;

const GROUP: &str = "/spec/resource/group";
const PLURAL: &str = "/spec/resource/resource";
const CHECKPOINT: &str = "/status/resourceVersion";
const CONDITIONS: &str = "/status/conditions";

pub(crate) fn resource() -> Resource {
    Resource::of::<StorageVersionMigration>(Migrations, TABLE)
        .with_status()
        .require_resource_version()
}

struct Migrations;

impl Strategy for Migrations {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        match change {
            Change::Create => spec(new, errors),
            Change::Update(old) => {
                immutable(
                    errors,
                    &Path::new("spec"),
                    at(new, "/spec"),
                    at(old, "/spec"),
                );
            }
            Change::Status(old) => status(new, old, errors),
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        for field in ["annotations", "finalizers", "labels", "ownerReferences"] {
            keep_metadata(new, old, field);
        }
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["metadata"], &["spec"]]
    }
}

fn spec(migration: &Object, errors: &mut ErrorList) {
    let path = Path::new("spec").child("resource");
    let [group, plural] = [GROUP, PLURAL].map(|field| object_text(migration, field));
    let at_plural = path.child("resource");
    if plural.is_empty() {
        errors.push(FieldError::required(
            &at_plural,
            "resource is required to be set",
        ));
    } else {
        invalid_each(errors, &at_plural, plural, names::dns1035_label(plural));
    }
    if !group.is_empty() {
        invalid_each(
            errors,
            &path.child("group"),
            group,
            names::dns1123_subdomain(group),
        );
    }
}

fn status(new: &Object, old: &Object, errors: &mut ErrorList) {
    let path = Path::new("status").child("resourceVersion");
    let checkpoint = object_text(new, CHECKPOINT);
    if checkpoint.starts_with('0') || !checkpoint.bytes().all(|byte| byte.is_ascii_digit()) {
        let detail = format!("resource version is not well formed: {checkpoint}");
        errors.push(FieldError::invalid(&path, checkpoint, detail));
    }
    if !object_text(old, CHECKPOINT).is_empty() {
        immutable(errors, &path, at(new, CHECKPOINT), at(old, CHECKPOINT));
    }

    let path = Path::new("status").child("conditions");
    let status = decode::<StorageVersionMigration>(new, errors).and_then(|typed| typed.status);
    let conditions = status.unwrap_or_default().conditions.unwrap_or_default();
    meta::conditions(&conditions, &path, errors);
    let is_revoked = |type_| old.has_condition(type_) && !new.has_condition(type_);
    for (is_invalid, detail) in [
        (
            new.has_condition("Succeeded") && new.has_condition("Failed"),
            "Both success and failed conditions cannot be true at the same time",
        ),
        (
            is_revoked("Succeeded"),
            "Success condition cannot be set to false once it is true",
        ),
        (
            is_revoked("Failed"),
            "Failed condition cannot be set to false once it is true",
        ),
    ] {
        if is_invalid {
            errors.push(FieldError::invalid(&path, at(new, CONDITIONS), detail));
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Resource", "string", "The resource to migrate.").with(|migration| {
        match [PLURAL, GROUP].map(|field| object_text(migration, field)) {
            [plural, ""] => plural.into(),
            parts => parts.join(".").into(),
        }
    }),
    column("Status", "string", "The state of the migration.").with(|migration| {
        let mut types = ["Succeeded", "Failed", "Running"].into_iter();
        let state = types.find(|type_| migration.has_condition(type_));
        state.unwrap_or("Unknown").into()
    }),
];
