//! From a decoded body to an object of the resource's kind: the strict and lenient checks of
//! `fieldValidation`, the kind, the name and the namespace.

use std::collections::HashSet;

use pintle_kube_types::json::json_type;
use pintle_kube_types::status::Status;
use pintle_kube_types::{Object, schema};
use serde_json::Value;

use crate::registry::{Attributes, Resource};

mod strict;
mod unstructured;
mod yaml;

pub(crate) use strict::{Decoding, Source};

/// Makes a body an object of the kind a resource takes; answers it with the warnings.
pub(crate) fn conform(
    resource: &Resource,
    body: Value,
    decoding: &Decoding<'_>,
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
        return Ok((
            unstructured::conform(resource, object, decoding)?,
            Vec::new(),
        ));
    }
    check_kind(resource, &mut object).map_err(|status| decoding.wrong_kind(&object, status))?;

    let value = object.into_value();
    let mut report = schema::check(resource.schema.get(), &value);
    resource.strategy.check_opaque(&value, &mut report);
    decoding.enforce(&resource.schema, &value, report)?;
    let object = Object::from_value(value).unwrap_or_default();
    let warnings = resource.strategy.warnings(&object);
    Ok((object, warnings))
}

/// Checks the fields of a value whose kind is not a resource's own.
pub(crate) fn check_fields(
    kind: &schema::KindSchema,
    value: &Value,
    decoding: &Decoding<'_>,
) -> Result<(), Status> {
    decoding.enforce(kind, value, schema::check(kind.get(), value))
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

/// The [`canonical`] forms of an update's objects, and the stored spec if [`restore_unchanged`] needs it.
pub(crate) fn canonical_pair(
    resource: &Resource,
    mut new: Object,
    old: Object,
) -> (Object, Object, Option<Value>) {
    let spec = old.0.get("spec").filter(|_| !resource.is_custom());
    // Most updates keep the spec, which then needs no second copy and is normalised only once.
    let Some(kept) = new
        .0
        .get_mut("spec")
        .filter(|new| spec == Some(&**new))
        .map(Value::take)
    else {
        let stored = spec.cloned();
        return (canonical(resource, new), canonical(resource, old), stored);
    };
    let old = canonical(resource, old);
    if old.0.get("spec") != Some(&kept) {
        new.0.insert("spec".to_owned(), kept.clone());
        return (canonical(resource, new), old, Some(kept));
    }
    let mut new = normalise(resource, new);
    new.0.insert("spec".to_owned(), kept);
    resource.apply_defaults(&mut new);
    (new, old, None)
}

/// Gives the unchanged fields of the spec their stored form again. So a write never rewrites a pod
/// template that an earlier release stored in another form.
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
    if kind.is_empty() || version.is_empty() {
        object.set_gvk(&gvk);
    }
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
