//! The `AdmissionRequest` of a request, as JSON.

use pintle_client::PropagationPolicy;
use pintle_kube_types::{GroupVersionKind, Object};
use serde_json::{Value, json};

use super::matching::Match;
use super::{Options, Review};
use crate::registry::Resource;
use crate::request::options::{DeleteOptions, FieldValidation, WriteOptions};

/// The `AdmissionRequest` without `uid`, `object` and `oldObject`: the `request` variable of expressions.
pub fn attributes(review: &Review<'_>, matched: &Match, object: Option<&Object>) -> Value {
    let kind = |kind: &GroupVersionKind| json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
    let resource = |resource: &Resource| json!({"group": resource.group, "version": resource.version, "resource": resource.plural});
    let (attributes, name) = (review.attributes, review.name(object));
    let user = &attributes.user;
    let namespace = match attributes.target() {
        ("", "namespaces", _) => Some(name),
        _ => review.namespace(),
    };
    let mut request = omit_empty(json!({
        "kind": kind(&matched.kind),
        "resource": resource(&matched.resource),
        "subResource": attributes.subresource,
        "requestKind": kind(&review.kind()),
        "requestResource": resource(&attributes.resource),
        "requestSubResource": attributes.subresource,
        "name": name,
        "namespace": namespace,
        "operation": review.operation.as_str(),
        "dryRun": review.dry_run,
    }));
    request["userInfo"] = omit_empty(json!({
        "username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
    }));
    request["options"] = options(review);
    request
}

fn options(review: &Review<'_>) -> Value {
    let (kind, mut options) = match review.options {
        Options::Create(options) => ("CreateOptions", write_options(options)),
        Options::Update(options) => ("UpdateOptions", write_options(options)),
        Options::Delete(options) => ("DeleteOptions", delete_options(options)),
        Options::Connect => return Value::Null,
    };
    options["apiVersion"] = "meta.k8s.io/v1".into();
    options["kind"] = kind.into();
    options["dryRun"] = json!(review.dry_run.then_some(["All"]));
    omit_empty(options)
}

fn write_options(options: &WriteOptions) -> Value {
    let validation = match options.field_validation {
        FieldValidation::Ignore => "Ignore",
        FieldValidation::Strict => "Strict",
        FieldValidation::Warn => "",
    };
    json!({"fieldManager": options.field_manager, "fieldValidation": validation})
}

fn delete_options(options: &DeleteOptions) -> Value {
    let policy = options.propagation_policy.map(|policy| match policy {
        PropagationPolicy::Orphan => "Orphan",
        PropagationPolicy::Background => "Background",
        PropagationPolicy::Foreground => "Foreground",
    });
    let preconditions = json!({
        "uid": options.precondition_uid, "resourceVersion": options.precondition_resource_version,
    });
    json!({
        "gracePeriodSeconds": options.grace_period_seconds,
        "orphanDependents": options.orphan_dependents,
        "propagationPolicy": policy,
        "preconditions": omit_empty(preconditions),
    })
}

/// Drops the null and empty members of an object.
fn omit_empty(mut object: Value) -> Value {
    if let Value::Object(members) = &mut object {
        members.retain(|_, value| match value {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Array(list) => !list.is_empty(),
            Value::Object(map) => !map.is_empty(),
            Value::Bool(_) | Value::Number(_) => true,
        });
    }
    object
}
