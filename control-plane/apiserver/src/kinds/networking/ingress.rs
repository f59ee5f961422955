//! The Ingress kind. Traffic is routed by an ingress controller that the user installs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::Ingress;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::table::format::{NONE, first_three, object_list, or, text};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{invalid_each, ip_address};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use pintle_util::sort::CollectTree as _;
use serde_json::{Map, Value, json};

use super::reference;
use crate::admission::ingress_class::CLASS_ANNOTATION;

const WILDCARD: &str = r"a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex used for validation is '\*\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";

pub(crate) fn resource() -> Resource {
    Resource::of::<Ingress>(IngressStrategy, TABLE)
        .short_name("ing")
        .with_generation()
        .with_status()
}

struct IngressStrategy;

impl Strategy for IngressStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        object_entry(root, "spec");
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return validate_status(new, errors);
        }
        validate_spec(new.0.get("spec").unwrap_or(&Value::Null), errors);
        if let (Change::Create, (Some(annotation), Some(class))) = (change, classes(new))
            && annotation != class
        {
            errors.push(FieldError::invalid(
                &Path::new("annotations").child(CLASS_ANNOTATION),
                annotation,
                "must match `ingressClassName` when both are specified",
            ));
        }
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        match classes(object) {
            (Some(_), None) if object.uid().is_none() => vec![format!(
                "annotation {CLASS_ANNOTATION:?} is deprecated, please use 'spec.ingressClassName' instead"
            )],
            _ => Vec::new(),
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({"loadBalancer": {}}));
    }
}

/// The class by annotation and by field.
fn classes(ingress: &Object) -> (Option<&str>, Option<&str>) {
    (
        ingress.annotation(CLASS_ANNOTATION),
        ingress.str_at(&["spec", "ingressClassName"]),
    )
}

/// The items of a list field, each with its path.
fn items<'a>(parent: &'a Value, field: &str, path: &Path) -> Vec<(&'a Value, Path)> {
    let list = parent[field].as_array().into_iter().flatten();
    list.enumerate()
        .map(|(index, item)| (item, path.child(field).index(index)))
        .collect()
}

fn validate_spec(spec: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec");
    let rules = items(spec, "rules", &path);
    if let Some(backend) = spec.get("defaultBackend") {
        validate_backend(backend, &path.child("defaultBackend"), errors);
    } else if rules.is_empty() {
        errors.push(FieldError::invalid(
            &path,
            Value::Null,
            "either `defaultBackend` or `rules` must be specified",
        ));
    }
    for (rule, path) in rules {
        if !text(rule, "/host").is_empty() {
            reference::optional(rule, "host", not_an_ip, &path, errors);
            reference::optional(rule, "host", host, &path, errors);
        }
        let routes = items(&rule["http"], "paths", &path.child("http"));
        if routes.is_empty() && rule["http"].is_object() {
            errors.push(FieldError::required(&path.child("http.paths"), ""));
        }
        for (route, path) in routes {
            validate_route(route, &path, errors);
        }
    }
    for (tls, path) in items(spec, "tls", &path) {
        for (name, path) in items(tls, "hosts", &path) {
            invalid_each(errors, &path, name, host(text(name, "")));
        }
        if !text(tls, "/secretName").is_empty() {
            reference::optional(tls, "secretName", names::dns1123_subdomain, &path, errors);
        }
    }
    reference::optional(
        spec,
        "ingressClassName",
        names::dns1123_subdomain,
        &path,
        errors,
    );
}

fn host(name: &str) -> Vec<String> {
    if !name.contains('*') {
        return names::dns1123_subdomain(name);
    }
    match name.strip_prefix("*.") {
        Some(domain) if names::dns1123_subdomain(&format!("a.{domain}")).is_empty() => Vec::new(),
        _ => vec![WILDCARD.to_owned()],
    }
}

fn not_an_ip(name: &str) -> Vec<String> {
    match name.parse::<IpAddr>() {
        Ok(_) => vec!["must be a DNS name, not an IP address".to_owned()],
        Err(_) => Vec::new(),
    }
}

fn validate_route(route: &Value, path: &Path, errors: &mut ErrorList) {
    const TYPES: [&str; 3] = ["Exact", "ImplementationSpecific", "Prefix"];
    let Some(type_) = route["pathType"].as_str() else {
        return errors.push(FieldError::required(
            &path.child("pathType"),
            "pathType must be specified",
        ));
    };
    let url = text(route, "/path");
    let is_literal = matches!(type_, "Exact" | "Prefix");
    let mut faults = Vec::new();
    if !TYPES.contains(&type_) {
        errors.push(FieldError::not_supported(
            &path.child("pathType"),
            type_,
            &TYPES,
        ));
    } else if !url.starts_with('/') && (is_literal || !url.is_empty()) {
        faults.push("must be an absolute path".to_owned());
    }
    if is_literal {
        for part in ["//", "/./", "/../", "%2f", "%2F"] {
            faults.extend(
                url.contains(part)
                    .then(|| format!("must not contain '{part}'")),
            );
        }
        for end in ["/..", "/."] {
            faults.extend(
                url.ends_with(end)
                    .then(|| format!("cannot end with '{end}'")),
            );
        }
    }
    invalid_each(errors, &path.child("path"), url, faults);
    validate_backend(&route["backend"], &path.child("backend"), errors);
}

fn validate_backend(backend: &Value, path: &Path, errors: &mut ErrorList) {
    let invalid = |detail: &str| FieldError::invalid(path, "", detail);
    match (backend.get("resource"), backend.get("service")) {
        (None, None) => errors.push(invalid("resource or service backend is required")),
        (Some(_), Some(_)) => errors.push(invalid("cannot set both resource and service backends")),
        (Some(resource), None) => reference::typed(resource, &path.child("resource"), errors),
        (None, Some(service)) => {
            reference::required(
                service,
                "name",
                names::dns1123_label,
                &path.child("service"),
                errors,
            );
            let port = path.child("service.port");
            let number = service["port"]["number"].as_i64().unwrap_or_default();
            match (text(service, "/port/name"), number) {
                ("", 0) => errors.push(FieldError::required(
                    path,
                    "port name or number is required",
                )),
                ("", _) => invalid_each(
                    errors,
                    &port.child("number"),
                    number,
                    names::port_number(number),
                ),
                (name, 0) => {
                    invalid_each(errors, &port.child("name"), name, names::port_name(name));
                }
                _ => errors.push(invalid("cannot set both port name & port number")),
            }
        }
    }
}

fn validate_status(ingress: &Object, errors: &mut ErrorList) {
    for (index, address) in object_list(ingress, "/status/loadBalancer/ingress")
        .iter()
        .enumerate()
    {
        let path = Path::new("status.loadBalancer.ingress").index(index);
        if !text(address, "/ip").is_empty() {
            reference::optional(address, "ip", ip_address, &path, errors);
        }
        if !text(address, "/hostname").is_empty() {
            reference::optional(address, "hostname", names::dns1123_subdomain, &path, errors);
            reference::optional(address, "hostname", not_an_ip, &path, errors);
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Class", "string", "Name of the IngressClass.").text_or("/spec/ingressClassName", NONE),
    column("Hosts", "string", "Hosts that the rules match.").with(hosts_cell),
    column("Address", "string", "Addresses of the load balancer.").with(address_cell),
    column("Ports", "string", "Open ports.").with(ports_cell),
    AGE,
];

fn hosts_cell(ingress: &Object) -> Value {
    let hosts: Vec<String> = object_list(ingress, "/spec/rules")
        .iter()
        .map(|rule| text(rule, "/host").to_owned())
        .filter(|host| !host.is_empty())
        .collect();
    first_three(&hosts, "*").into()
}

fn address_cell(ingress: &Object) -> Value {
    let addresses: BTreeSet<&str> = object_list(ingress, "/status/loadBalancer/ingress")
        .iter()
        .map(|address| or(text(address, "/ip"), text(address, "/hostname")))
        .filter(|address| !address.is_empty())
        .collect_tree();
    Vec::from_iter(addresses).join(",").into()
}

fn ports_cell(ingress: &Object) -> Value {
    let ports = match object_list(ingress, "/spec/tls") {
        [] => "80",
        _ => "80, 443",
    };
    ports.into()
}
