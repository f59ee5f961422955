//! The `approval` and `status` subresources of a CertificateSigningRequest.
//!
//! Only `approval` sets the Approved and Denied conditions, and only `status` sets the certificate. Neither
//! can be undone.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use pintle_api::clock::rfc3339;
use pintle_api::registry::strategy::{Caller, decode, keep};
use pintle_api::table::format::{object_list, object_text, text};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::{default, each, str_of};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::one_of;
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::Value;
use x509_parser::pem::Pem;

const CONDITIONS: &str = "/status/conditions";
const CERTIFICATE: &str = "/status/certificate";
const DECISIONS: [&str; 2] = ["Approved", "Denied"];
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];

pub(super) fn prepare_approval(new: &mut Object, old: &Object, caller: Caller<'_>) {
    keep(new, old, "spec");
    new.remove_path(&["status", "certificate"]);
    if let Some(certificate) = old.pointer(CERTIFICATE) {
        new.set_path(&["status", "certificate"], certificate.clone());
    }
    fill_times(new, old, caller);
}

pub(super) fn prepare(new: &mut Object, old: &Object, caller: Caller<'_>) {
    for kind in DECISIONS {
        let mut conditions = each(object_entry(&mut new.0, "status"), "conditions");
        if let Some(Value::Object(decided)) = old.condition(kind)
            && let Some(sent) = conditions.find(|sent| str_of(sent, "type") == kind)
        {
            sent.clone_from(decided);
        }
    }
    fill_times(new, old, caller);
}

fn fill_times(new: &mut Object, old: &Object, caller: Caller<'_>) {
    let now = rfc3339(caller.now);
    let before: HashMap<&str, &Value> = object_list(old, CONDITIONS)
        .iter()
        .map(|condition| (text(condition, "/type"), condition))
        .collect();
    for condition in each(object_entry(&mut new.0, "status"), "conditions") {
        let since = before
            .get(str_of(condition, "type"))
            .filter(|before| before.get("status") == condition.get("status"))
            .map_or(now.as_str(), |before| text(before, "/lastTransitionTime"))
            .to_owned();
        default(condition, "lastUpdateTime", now.as_str());
        default(condition, "lastTransitionTime", since);
    }
}

pub(super) fn validate_conditions(new: &Object, old: &Object, errors: &mut ErrorList) {
    let list = Path::new("status.conditions");
    let mut seen = HashSet::new();
    for (index, condition) in object_list(new, CONDITIONS).iter().enumerate() {
        let (path, kind) = (list.index(index), text(condition, "/type"));
        if kind.is_empty() {
            errors.push(FieldError::required(&path.child("type"), ""));
        }
        let allowed: &[&str] = if FINAL.contains(&kind) {
            &["True"]
        } else {
            &["False", "True", "Unknown"]
        };
        one_of(
            errors,
            &path.child("status"),
            condition["status"].as_str(),
            allowed,
        );
        if !seen.insert(kind) {
            errors.push(FieldError::duplicate(&path.child("type"), kind));
        } else if DECISIONS.contains(&kind) && DECISIONS.iter().all(|kind| seen.contains(kind)) {
            errors.push(FieldError::invalid(
                &list,
                kind,
                "Approved and Denied conditions are mutually exclusive",
            ));
        }
    }
    for kind in FINAL {
        if old.condition(kind).is_some() && !seen.contains(kind) {
            errors.push(FieldError::forbidden(
                &list,
                format!("updates may not remove a condition of type {kind:?}"),
            ));
        }
    }
}

pub(super) fn validate(new: &Object, old: &Object, errors: &mut ErrorList) {
    validate_conditions(new, old, errors);
    for kind in DECISIONS {
        if new.condition(kind).is_some() && old.condition(kind).is_none() {
            let why = format!("updates may not add a condition of type {kind:?}");
            errors.push(FieldError::forbidden(&Path::new("status.conditions"), why));
        }
    }
    let (path, issued) = (
        Path::new("status.certificate"),
        object_text(old, CERTIFICATE),
    );
    if object_text(new, CERTIFICATE) == issued {
        return;
    }
    let pem =
        decode::<CertificateSigningRequest>(new, errors).and_then(|new| new.status?.certificate);
    if let Some(why) = pem.and_then(|pem| certificate_fault(&pem.0)) {
        errors.push(FieldError::invalid(&path, "<certificate data>", why));
    }
    if !issued.is_empty() {
        errors.push(FieldError::forbidden(
            &path,
            "updates may not modify existing certificate content",
        ));
    }
}

fn certificate_fault(pem: &[u8]) -> Option<String> {
    let blocks: Vec<Pem> = match Pem::iter_from_buffer(pem).collect() {
        Ok(blocks) => blocks,
        Err(error) => return Some(error.to_string()),
    };
    if blocks.is_empty() {
        return Some("must contain at least one CERTIFICATE PEM block".to_owned());
    }
    blocks.iter().find_map(|block| match block.label.as_str() {
        "CERTIFICATE" => block.parse_x509().err().map(|error| error.to_string()),
        label => Some(format!(
            "only CERTIFICATE PEM blocks are allowed, found {label:?}"
        )),
    })
}

/// The Condition column.
pub(super) fn summary(object: &Object) -> String {
    let decision = DECISIONS
        .into_iter()
        .find(|kind| object.condition(kind).is_some());
    let mut words = vec![decision.unwrap_or("Pending")];
    words.extend(object.condition("Failed").map(|_| "Failed"));
    if !object_text(object, CERTIFICATE).is_empty() {
        words.push("Issued");
    }
    words.join(",")
}
