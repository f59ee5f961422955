//! The APIService kind: a group and version, and the Service that serves it. The aggregator maintains its status.

use std::collections::HashSet;
use std::sync::LazyLock;

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};
use pintle_api::aggregator::{AVAILABLE, LOCAL};
use pintle_api::clock::rfc3339;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode, keep_metadata};
use pintle_api::table::format::{object_list, text};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::{default_absent, object_at};
use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

use crate::kinds::metrics;

pub(crate) fn resource() -> Resource {
    Resource::of::<APIService>(ApiServiceStrategy, TABLE)
        .category("api-extensions")
        .require_resource_version()
        .with_status()
}

/// Whether Pintle itself implements a kind of this group, and no Service may replace it.
pub(crate) fn is_builtin(group: &str) -> bool {
    static GROUPS: LazyLock<HashSet<String>> = LazyLock::new(|| {
        let registry = crate::kinds::registry();
        let groups = registry.resources().map(|kind| kind.group.to_string());
        groups.filter(|group| group != metrics::GROUP).collect()
    });
    GROUPS.contains(group)
}

struct ApiServiceStrategy;

impl Strategy for ApiServiceStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        if let Some(service) = object_at(root, "spec").and_then(|spec| object_at(spec, "service")) {
            default_absent(service, "port", 443);
        }
    }

    fn validate_name(&self, name: &str, _prefix: bool) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return validate_status(new, errors);
        }
        let Some(APIService { spec, .. }) = decode(new, errors) else {
            return;
        };
        let spec = spec.unwrap_or_default();
        let group = spec.group.as_deref().unwrap_or_default();
        let version = spec.version.as_deref().unwrap_or_default();
        let required = format!("{version}.{group}");
        for (field, name) in [("generateName", new.generate_name()), ("name", new.name())] {
            if let Some(name) = name
                && name != required
                && names::path_segment(name).is_empty()
            {
                errors.push(FieldError::invalid(
                    &Path::new("metadata").child(field),
                    name,
                    format!("must be `spec.version+\".\"+spec.group`: {required:?}"),
                ));
            }
        }
        validate_spec(&spec, group, version, errors);
    }

    fn prepare_create(&self, object: &mut Object, caller: Caller<'_>) {
        let mut status = json!({});
        if object.pointer("/spec/service").is_none() {
            status["conditions"] = json!([{
                "type": AVAILABLE, "status": "True", "reason": LOCAL.0, "message": LOCAL.1,
                "lastTransitionTime": rfc3339(caller.now),
            }]);
        }
        object.set_path(&["status"], status);
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
            keep_metadata(new, old, field);
        }
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["spec"], &["metadata"]]
    }
}

fn validate_spec(spec: &APIServiceSpec, group: &str, version: &str, errors: &mut ErrorList) {
    let path = |field: &str| Path::new("spec").child(field);
    if !group.is_empty() {
        let faults = names::dns1123_subdomain(group);
        invalid_each(errors, &path("group"), group, faults);
    } else if version != "v1" {
        let detail = "only v1 may have an empty group and it better be legacy kube";
        errors.push(FieldError::required(&path("group"), detail));
    }
    let faults = names::dns1035_label(version);
    invalid_each(errors, &path("version"), version, faults);
    for (field, priority, max) in [
        ("groupPriorityMinimum", spec.group_priority_minimum, 20_000),
        ("versionPriority", spec.version_priority, 1000),
    ] {
        if !(1..=max).contains(&priority) {
            let detail = format!("must be positive and less than {max}");
            errors.push(FieldError::invalid(&path(field), priority, detail));
        }
    }
    let bundle = spec.ca_bundle.as_ref().map_or(0, |bundle| bundle.0.len());
    let insecure = |detail| FieldError::invalid(&path("insecureSkipTLSVerify"), true, detail);
    let is_insecure = spec.insecure_skip_tls_verify == Some(true);
    let Some(service) = &spec.service else {
        if bundle > 0 {
            errors.push(FieldError::invalid(
                &path("caBundle"),
                format!("{bundle} bytes"),
                "local APIServices may not have a caBundle",
            ));
        }
        if is_insecure {
            errors.push(insecure(
                "local APIServices may not have insecureSkipTLSVerify",
            ));
        }
        return;
    };
    for (field, value) in [("namespace", &service.namespace), ("name", &service.name)] {
        if value.as_deref().unwrap_or_default().is_empty() {
            errors.push(FieldError::required(&path("service").child(field), ""));
        }
    }
    let port = service.port.unwrap_or_default();
    for fault in names::port_number(port.into()) {
        let detail = format!("port is not valid: {fault}");
        errors.push(FieldError::invalid(&path("service.port"), port, detail));
    }
    if is_insecure && bundle > 0 {
        errors.push(insecure("may not be true if caBundle is present"));
    }
    // Kubernetes accepts this, and then cannot serve the group without the Service.
    if errors.is_empty() && is_builtin(group) {
        let detail = format!("the built-in API group {group:?} cannot be served by a Service");
        errors.push(FieldError::forbidden(&path("service"), detail));
    }
}

fn validate_status(object: &Object, errors: &mut ErrorList) {
    const STATUSES: [&str; 3] = ["True", "False", "Unknown"];
    for (index, condition) in object_list(object, "/status/conditions").iter().enumerate() {
        let status = text(condition, "/status");
        if !STATUSES.contains(&status) {
            let path = Path::new("status.conditions").index(index).child("status");
            errors.push(FieldError::not_supported(&path, status, &STATUSES));
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Service", "string", "The Service that serves the API.").with(service_cell),
    column("Available", "string", "Whether the Service responds.").with(available_cell),
    AGE,
];

fn service_cell(object: &Object) -> Value {
    let service = object.pointer("/spec/service").map_or_else(
        || "Local".to_owned(),
        |it| format!("{}/{}", text(it, "/namespace"), text(it, "/name")),
    );
    service.into()
}

fn available_cell(object: &Object) -> Value {
    let condition = object.condition(AVAILABLE);
    let available = match condition.map(|found| (found.status(), found.reason())) {
        None => "Unknown".to_owned(),
        Some((status @ "True", _) | (status, "")) => status.to_owned(),
        Some((status, reason)) => format!("{status} ({reason})"),
    };
    available.into()
}
