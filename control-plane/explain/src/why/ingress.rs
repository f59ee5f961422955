//! Ingresses: their backends and their controller.

use pintle_kube_types::lookup::{items, text};
use serde_json::Value;

use super::document::{Document, plain};
use super::inquiry::{Inquiry, Need};
use super::words::{count, some};
use super::{Cause, Code, Finding, service};
use crate::Resource;

const INGRESS_CLASS: Resource = Resource::new(
    "networking.k8s.io",
    "v1",
    "ingressclasses",
    "IngressClass",
    false,
);

pub(super) async fn explain(inquiry: &mut Inquiry<'_>, ingress: &Document) -> Finding {
    let (spec, namespace) = (&ingress["spec"], ingress.namespace());
    let mut backends: Vec<&Value> = vec![&spec["defaultBackend"]["service"]];
    for rule in items(&spec["rules"]) {
        backends.extend(
            items(&rule["http"]["paths"])
                .iter()
                .map(|path| &path["backend"]["service"]),
        );
    }
    backends.retain(|backend| !backend.is_null());
    let (mut causes, mut names) = (Vec::new(), Vec::new());
    for backend in backends {
        let name = text(&backend["name"]);
        if !names.contains(&name) {
            if !inquiry.has_budget() {
                break;
            }
            names.push(name);
            causes.extend(service::backend(inquiry, namespace, name, Need::Verdict).await);
        }
        let service = inquiry
            .get(&Resource::SERVICE, namespace, name, Need::Verdict)
            .await
            .found();
        causes
            .extend(service.and_then(|service| missing_port(ingress, &service, &backend["port"])));
    }
    if items(&ingress["status"]["loadBalancer"]["ingress"]).is_empty() {
        // Some controllers serve an Ingress without a class and without publishing an address.
        let classes = inquiry.all(&INGRESS_CLASS, "", Need::Detail).await;
        let classes = classes
            .map(|all| format!("; IngressClasses: {}", some(all.iter().map(Document::name))));
        let reason = format!(
            "none has published an address (ingressClassName: {}{})",
            spec["ingressClassName"].as_str().unwrap_or("none"),
            classes.unwrap_or_default(),
        );
        inquiry.skip(
            "whether an ingress controller serves it",
            &reason,
            Need::Verdict,
        );
    }
    Finding::new(
        format!("it routes to {}", count(names.len(), "Service")),
        causes,
    )
}

fn missing_port(ingress: &Document, service: &Document, wanted: &Value) -> Option<Cause> {
    let (field, wanted) = match text(&wanted["name"]) {
        "" => ("port", &wanted["number"]),
        _ => ("name", &wanted["name"]),
    };
    let ports = items(&service["spec"]["ports"]);
    if service["spec"]["type"] == "ExternalName" || ports.iter().any(|port| port[field] == *wanted)
    {
        return None;
    }
    let has = some(ports.iter().map(|port| match text(&port["name"]) {
        "" => port["port"].to_string(),
        name => format!("{} ({name})", port["port"]),
    }));
    let summary = format!("Service {} has no port {}", service.name(), plain(wanted));
    let cause = Cause::problem(Code::BackendMissing, summary)
        .at(service.link())
        .fact(format!("its ports: {has}"))
        .step(
            "Name a port of the Service, not of its pods",
            ingress.kubectl("edit", &[]),
        );
    Some(cause)
}
