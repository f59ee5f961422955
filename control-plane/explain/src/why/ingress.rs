//! Ingresses: their backends, certificates and controller.

use pintle_kube_types::cluster_config::BUNDLED;
use pintle_kube_types::lookup::{items, text};
use pintle_rest::Resource;
use serde_json::Value;

use super::document::{Document, plain};
use super::inquiry::{Inquiry, Need};
use super::ports::protocol;
use super::words::{count, some};
use super::{Cause, Code, Finding, Link, Severity, optional, referent, service};

/// Seconds that a controller may take to publish an address.
const ADDRESS_TIMEOUT: i64 = 30;
/// The name of the bundled controller's IngressClass, and of its Service in kube-system.
const TRAEFIK: &str = "traefik";

pub(super) async fn explain(inquiry: &mut Inquiry<'_>, ingress: &Document) -> Finding {
    let (spec, namespace) = (&ingress["spec"], ingress.namespace());
    let mut backends = referent::values(spec, "defaultBackend");
    backends.extend(referent::values(spec, "rules.http.paths.backend"));
    if backends.is_empty() || backends.iter().any(|backend| backend["service"].is_null()) {
        let what = format!("where {namespace}/{} sends requests", ingress.name());
        let reason = "only its controller knows a backend that is not a Service";
        inquiry.skip(&what, reason, Need::Caveat);
    }
    let (mut causes, mut names, mut seen) = (Vec::new(), Vec::new(), Vec::new());
    for backend in backends {
        let backend = &backend["service"];
        if backend.is_null() || seen.contains(&backend) {
            continue;
        }
        seen.push(backend);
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
        let Some(service) = service else { continue };
        causes.extend(missing_port(ingress, &service, &backend["port"]));
        // The verdict on a headless Service, or on one with other ports, does not vouch for this port.
        let is_vouched =
            service["spec"]["clusterIP"] != "None" && items(&service["spec"]["ports"]).len() < 2;
        let is_explained = |cause: &Cause| {
            cause.severity != Severity::Note && cause.chain.first() == Some(&service.link())
        };
        if let Some(port) = tcp_port(&service, &backend["port"])
            && !is_vouched
            && service["spec"]["type"] != "ExternalName"
            && !causes.iter().any(is_explained)
        {
            causes.extend(service::at_port(inquiry, &service, port).await);
        }
    }
    causes.extend(referent::of_object(inquiry, ingress).await);
    // An address stays in the status after its controller is gone.
    if !has_address(ingress) || spec["ingressClassName"] == TRAEFIK {
        causes.extend(controller(inquiry, ingress).await);
    }
    Finding::new(
        format!("it routes to {}", count(names.len(), "Service")),
        causes,
    )
}

fn has_address(ingress: &Document) -> bool {
    !items(&ingress["status"]["loadBalancer"]["ingress"]).is_empty()
}

/// What is wrong with the Service or the pods of the bundled controller.
async fn bundled(inquiry: &mut Inquiry<'_>) -> Vec<Cause> {
    let found = inquiry
        .get(&Resource::SERVICE, "kube-system", TRAEFIK, Need::Detail)
        .await;
    let Some(service) = found.found() else {
        return Vec::new();
    };
    let mut causes = inquiry.follow(&service).await;
    causes.retain(|it| it.severity != Severity::Note);
    causes
}

async fn controller(inquiry: &mut Inquiry<'_>, ingress: &Document) -> Vec<Cause> {
    let class = ingress["spec"]["ingressClassName"].as_str();
    let mut facts = vec![format!("ingressClassName: {}", class.unwrap_or("none"))];
    if let Some(all) = inquiry
        .all(&Resource::INGRESS_CLASS, "", Need::Detail)
        .await
    {
        let known = format!("IngressClasses: {}", some(all.iter().map(Document::name)));
        if let Some(name) = class.filter(|name| all.iter().all(|it| it.name() != *name)) {
            let link = Link::new("IngressClass", "", name);
            let mut cause = referent::missing(ingress, "spec.ingressClassName", link).fact(known);
            if name == TRAEFIK {
                cause.next.clear();
                return vec![optional::traefik(inquiry, cause).await];
            }
            return vec![cause.fact(
                "an ingress controller brings its class; that of the bundled one is traefik",
            )];
        }
        if all.is_empty() {
            let summary = "no ingress controller has published an address, and the cluster has no IngressClass";
            let cause = Cause::new(
                Code::NoAddress,
                inquiry.overdue(ingress.created(), ADDRESS_TIMEOUT),
                summary,
            );
            let cause = optional::traefik(inquiry, cause.shared(summary)).await;
            return vec![cause.advise("Or install another ingress controller")];
        }
        let is_bundled = |it: &Document| {
            it.name() == class.unwrap_or(TRAEFIK)
                && it["metadata"]["annotations"][BUNDLED].is_string()
        };
        if all.iter().any(is_bundled) {
            let causes = bundled(inquiry).await;
            if !causes.is_empty() {
                return causes;
            }
        }
        facts.push(known);
    }
    if has_address(ingress) {
        return Vec::new();
    }
    // Some controllers serve an Ingress without a class and without publishing an address.
    let what = format!(
        "whether an ingress controller serves {}/{}",
        ingress.namespace(),
        ingress.name()
    );
    let reason = format!("none has published an address ({})", facts.join("; "));
    inquiry.skip(&what, &reason, Need::Verdict);
    Vec::new()
}

/// The field of a Service's port that `wanted` refers to, and its value.
fn port_key(wanted: &Value) -> (&str, &Value) {
    match text(&wanted["name"]) {
        "" => ("port", &wanted["number"]),
        _ => ("name", &wanted["name"]),
    }
}

fn tcp_port<'a>(service: &'a Document, wanted: &Value) -> Option<&'a Value> {
    let (field, wanted) = port_key(wanted);
    let mut ports = items(&service["spec"]["ports"]).iter();
    ports.find(|port| port[field] == *wanted && protocol(port) == "TCP")
}

/// The cause, if `user` names a TCP port that the Service lacks. `wanted` has its `name` or `number`.
pub(super) fn missing_port(user: &Document, service: &Document, wanted: &Value) -> Option<Cause> {
    if service["spec"]["type"] == "ExternalName" || tcp_port(service, wanted).is_some() {
        return None;
    }
    let ((_, wanted), ports) = (port_key(wanted), items(&service["spec"]["ports"]));
    let has = some(ports.iter().map(|port| match text(&port["name"]) {
        "" => format!("{}/{}", port["port"], protocol(port)),
        name => format!("{}/{} ({name})", port["port"], protocol(port)),
    }));
    let summary = format!("Service {} has no port {}", service.name(), plain(wanted));
    let cause = Cause::problem(Code::BackendMissing, summary)
        .at(service.link())
        .fact(format!("its ports: {has}"))
        .step(
            "Name a TCP port of the Service, not of its pods",
            user.kubectl("edit", &[]),
        );
    Some(cause)
}
