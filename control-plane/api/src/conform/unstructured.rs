//! Request bodies of custom resources: only their metadata has a Go type, and their strategy prunes the rest.

use std::sync::{Arc, LazyLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_types::schema::{self, Schema, SchemaReport};
use pintle_kube_types::{ErrorList, FieldError, GroupKind, Object, Path, Status};
use serde_json::Value;

use crate::registry::{Attributes, Resource};
use crate::request::body;
use crate::request::options::FieldValidation;
use crate::storage::persist::plain_failure;

const UNKNOWN: &str = "unknown field \"";

/// Checks and prunes the body of a create or update; returns it with the warnings.
pub(super) fn conform(
    resource: &Resource,
    mut object: Object,
    duplicates: Vec<String>,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), Status> {
    check_kind(resource, &object)?;
    let report = prune(resource, &mut object, duplicates, validation);
    let warnings = report.into_result(&resource.gvk(), validation == FieldValidation::Strict)?;
    Ok((object, warnings))
}

/// The same for the result of a patch.
pub(super) fn conform_patched(
    resource: &Resource,
    mut object: Object,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), Status> {
    check_kind(resource, &object)?;
    let report = prune(resource, &mut object, Vec::new(), validation);
    if report == SchemaReport::default() {
        return Ok((object, Vec::new()));
    }
    let shown = object.to_value().to_string();
    let warnings = report.into_patch_result(&shown, validation == FieldValidation::Strict)?;
    Ok((object, warnings))
}

/// Refuses an apply configuration with unknown fields, whatever `fieldValidation` says.
pub(crate) fn check_configuration(attributes: &Attributes, value: &Value) -> Result<(), Status> {
    let Some(mut object) = Object::from_value(value.clone()) else {
        return Ok(());
    };
    let resource = &attributes.resource;
    let report = prune(resource, &mut object, Vec::new(), FieldValidation::Strict);
    let paths = report.unknown.iter();
    let errors: Vec<_> = paths
        .filter_map(|unknown| unknown.strip_prefix(UNKNOWN)?.strip_suffix('"'))
        .map(|path| format!(".{path}: field not declared in schema"))
        .collect();
    let errors = match errors.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        all => format!("errors:\n  {}", all.join("\n  ")),
    };
    Err(plain_failure(&format!(
        "failed to create typed patch object ({}/{}; {}, Kind={}): {errors}",
        object.namespace().unwrap_or_default(),
        object.name().unwrap_or_default(),
        resource.api_version(),
        resource.kind,
    )))
}

fn prune(
    resource: &Resource,
    object: &mut Object,
    duplicate: Vec<String>,
    validation: FieldValidation,
) -> SchemaReport {
    static METADATA: LazyLock<Arc<Schema>> = LazyLock::new(schema::of::<ObjectMeta>);
    let metadata = object.0.get("metadata").unwrap_or(&Value::Null);
    let mut report = SchemaReport {
        duplicate,
        ..schema::check(&METADATA, metadata)
    };
    for unknown in &mut report.unknown {
        *unknown = unknown.replacen(UNKNOWN, &format!("{UNKNOWN}metadata."), 1);
    }
    resource.strategy.prune(object, Some(&mut report));
    if validation == FieldValidation::Ignore {
        report.unknown.clear();
        report.duplicate.clear();
    }
    report
}

/// Unlike a built-in kind, a custom resource must state its kind and version.
fn check_kind(resource: &Resource, object: &Object) -> Result<(), Status> {
    let (kind, version, expected) = (object.kind(), object.api_version(), resource.api_version());
    if kind.is_empty() {
        let json = object.to_vec();
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): Object 'Kind' is missing in '{}' ({})",
            resource.kind,
            String::from_utf8_lossy(&json),
            body::summary(&json),
        )));
    }
    if version != expected {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    if kind != resource.kind {
        let error = FieldError::invalid(
            &Path::new("kind"),
            kind,
            format!("must be {}", resource.kind),
        );
        return Err(Status::invalid(
            &GroupKind::new(resource.group.clone(), kind.to_owned()),
            object.name().unwrap_or_default(),
            &ErrorList(vec![error]),
        ));
    }
    Ok(())
}
