//! From a decoded body to an object of the resource's kind: the strict and lenient checks of
//! `fieldValidation`, the kind, the name and the namespace.

use std::collections::HashSet;

use pintle_kube_types::status::Status;
use pintle_kube_types::{Object, patch, schema};
use serde_json::Value;

use crate::registry::{Attributes, Resource};
use crate::request::options::{FieldValidation, json_type};

pub(crate) mod unstructured;

/// Makes a body an object of the kind a resource takes; answers it with the warnings.
pub(crate) fn conform(
    resource: &Resource,
    body: Value,
    duplicates: Vec<String>,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), Status> {
    let gvk = resource.gvk();
    let Value::Object(map) = body else {
        return Err(Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: json: cannot unmarshal {} into Go value of type {}.{}",
            gvk.kind,
            gvk.version,
            gvk.kind,
            json_type(&body),
            gvk.version,
            gvk.kind,
        )));
    };
    let mut object = Object(map);
    if resource.is_custom() {
        return unstructured::conform(resource, object, duplicates, validation);
    }
    check_kind(resource, &mut object)?;

    let value = object.into_value();
    let report = check(resource, &value);
    let mut warnings = enforce(&resource.schema, report, duplicates, validation)?;
    let object = Object::from_value(value).unwrap_or_default();
    warnings.extend(resource.strategy.warnings(&object));
    Ok((object, warnings))
}

fn check(resource: &Resource, value: &Value) -> schema::SchemaReport {
    let mut report = schema::check(resource.schema.get(), value);
    resource.strategy.check_opaque(value, &mut report);
    report
}

/// Refuses wrong types, and handles unknown and duplicate fields as `validation` asks. Returns the warnings.
pub(crate) fn check_fields(
    kind: &schema::KindSchema,
    value: &Value,
    duplicates: Vec<String>,
    validation: FieldValidation,
) -> Result<Vec<String>, Status> {
    enforce(
        kind,
        schema::check(kind.get(), value),
        duplicates,
        validation,
    )
}

fn enforce(
    kind: &schema::KindSchema,
    mut report: schema::SchemaReport,
    duplicates: Vec<String>,
    validation: FieldValidation,
) -> Result<Vec<String>, Status> {
    report.duplicate.extend(duplicates);
    if validation == FieldValidation::Ignore {
        report.unknown.clear();
        report.duplicate.clear();
    }
    report.into_result(&kind.gvk, validation == FieldValidation::Strict)
}

/// Makes what came of a patch an object of the resource's kind. Where it does not fit, the 422 shows
/// the patch (a strategic one is handed in), else the result, as Kubernetes does; a wrong kind stays a
/// 400.
pub(crate) fn conform_patched(
    resource: &Resource,
    patched: Value,
    strategic: Option<&Value>,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), Status> {
    if !patched.is_object() {
        return conform(resource, patched, Vec::new(), validation);
    }
    if resource.is_custom() {
        let patched = Object::from_value(patched).unwrap_or_default();
        return unstructured::conform_patched(resource, patched, validation);
    }
    let mut report = check(resource, &patched);
    if validation == FieldValidation::Ignore {
        report.unknown.clear();
    }
    let mut warnings = Vec::new();
    if report != schema::SchemaReport::default() {
        let shown = match strategic {
            Some(patch) => patch::go_text(patch),
            None => patched.to_string(),
        };
        warnings = report.into_patch_result(&shown, validation == FieldValidation::Strict)?;
    }
    let mut object = Object::from_value(patched).unwrap_or_default();
    check_kind(resource, &mut object)?;
    warnings.extend(resource.strategy.warnings(&object));
    Ok((object, warnings))
}

/// What decoding into Go's types and encoding again does to an object: unknown fields and
/// zero values go, quantities become canonical. Repeated owner references go too.
pub(crate) fn normalise(resource: &Resource, mut object: Object) -> Object {
    resource.strategy.prune(&mut object, None);
    let mut value = object.into_value();
    schema::normalise(resource.schema.get(), &mut value);
    let metadata = value.get_mut("metadata");
    if let Some(Value::Array(owners)) = metadata.and_then(|it| it.get_mut("ownerReferences"))
        && owners.len() > 1
    {
        let mut seen = HashSet::new();
        owners.retain(|owner| seen.insert(owner.to_string()));
    }
    Object::from_value(value).unwrap_or_default()
}

/// The normalised and defaulted object. An update compares the stored object in this form too, so that
/// the form in which an earlier release stored it is not a change.
pub(crate) fn canonical(resource: &Resource, object: Object) -> Object {
    let mut object = normalise(resource, object);
    resource.apply_defaults(&mut object);
    object
}

/// Gives the unchanged fields of the spec their stored form again. During a rolling upgrade, the
/// controllers of 0.1.0 would take a normalised template for a new one.
pub(crate) fn restore_unchanged(new: &mut Object, old: &Object, stored_spec: Option<Value>) {
    if let (Some(Value::Object(new)), Some(old), Some(Value::Object(stored))) =
        (new.0.get_mut("spec"), old.0.get("spec"), stored_spec)
    {
        for (name, value) in stored {
            if new.get(&name) == old.get(&name) {
                new.insert(name, value);
            }
        }
    }
}

/// Fills in kind and version, or refuses others than the resource's.
pub(crate) fn check_kind(resource: &Resource, object: &mut Object) -> Result<(), Status> {
    let gvk = resource.gvk();
    let (version, kind) = (object.api_version(), object.kind());
    let expected = gvk.api_version();
    if !kind.is_empty() && kind != gvk.kind {
        return Err(Status::bad_request(format!(
            "{kind} in version {version:?} cannot be handled as a {}: converting ({}.{kind}) to ({}.{}): unknown conversion",
            gvk.kind,
            version.rsplit('/').next().unwrap_or_default(),
            internal_package(&gvk.group),
            gvk.kind,
        )));
    }
    if !version.is_empty() && version != expected {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({expected})"
        )));
    }
    object.set_gvk(&gvk);
    Ok(())
}

/// The Go package of a group's internal types, which Kubernetes' messages name.
fn internal_package(group: &str) -> &str {
    match group.split('.').next() {
        None | Some("") => "core",
        Some(name) => name,
    }
}

/// The namespace of a new object is the request's.
pub(crate) fn check_namespace(attributes: &Attributes, object: &mut Object) -> Result<(), Status> {
    let given = object.namespace().unwrap_or_default();
    match attributes.namespace.as_deref() {
        None if attributes.resource.namespaced => Err(Status::bad_request(
            "an empty namespace may not be set during creation",
        )),
        Some(namespace) if given.is_empty() => {
            let namespace = namespace.to_owned();
            object.set_namespace(Some(&namespace));
            Ok(())
        }
        Some(namespace) if given == namespace => Ok(()),
        None => {
            object.set_namespace(None);
            Ok(())
        }
        Some(_) => Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        )),
    }
}

/// Name and namespace of a changed object are the request's.
pub(crate) fn check_name(attributes: &Attributes, object: &mut Object) -> Result<(), Status> {
    let name = attributes.name()?;
    match object.name() {
        Some(given) if given == name => {}
        None | Some("") => {
            return Err(Status::bad_request(format!(
                "the name of the object ({name} based on URL) was undeterminable: name must be provided"
            )));
        }
        Some(given) => {
            return Err(Status::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({name})"
            )));
        }
    }
    if let Some(namespace) = &attributes.namespace {
        match object.namespace() {
            None | Some("") => object.set_namespace(Some(namespace)),
            Some(given) if given == namespace => {}
            Some(given) => {
                return Err(Status::bad_request(format!(
                    "the namespace of the object ({given}) does not match the namespace on the request ({namespace})"
                )));
            }
        }
    } else if !attributes.resource.namespaced {
        object.set_namespace(None);
    }
    Ok(())
}
