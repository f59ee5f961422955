//! What keeps the Prometheus operator from scraping: monitors that it does not select, and the kubelet's closed port.

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::DEFAULT_KUBELET_PORT;
use pintle_rest::Resource;
use serde::Deserialize;
use serde_json::json;

use super::document::{Document, Subject as _, selector};
use super::inquiry::{Inquiry, Need};
use super::words::some;
use super::{Cause, Code, optional};

const PROMETHEUS: Resource = Resource::new(
    "monitoring.coreos.com",
    "v1",
    "prometheuses",
    "Prometheus",
    true,
);

#[derive(Deserialize)]
struct Prometheus {
    #[serde(default)]
    spec: Selectors,
}

/// An absent selector selects nothing.
#[derive(Default, Deserialize)]
struct Selectors {
    #[serde(rename = "serviceMonitorSelector")]
    service_monitors: Option<LabelSelector>,
    #[serde(rename = "podMonitorSelector")]
    pod_monitors: Option<LabelSelector>,
    #[serde(rename = "ruleSelector")]
    rules: Option<LabelSelector>,
    #[serde(rename = "probeSelector")]
    probes: Option<LabelSelector>,
}

/// A monitor or rule whose labels no Prometheus selects.
pub(super) async fn unselected(inquiry: &mut Inquiry<'_>, object: &Document) -> Option<Cause> {
    type Pick = fn(Selectors) -> Option<LabelSelector>;
    let (field, pick): (&str, Pick) = match object.kind() {
        _ if object.resource.group != PROMETHEUS.group => return None,
        "ServiceMonitor" => ("serviceMonitorSelector", |spec| spec.service_monitors),
        "PodMonitor" => ("podMonitorSelector", |spec| spec.pod_monitors),
        "PrometheusRule" => ("ruleSelector", |spec| spec.rules),
        "Probe" => ("probeSelector", |spec| spec.probes),
        _ => return None,
    };
    let mut selectors = Vec::new();
    for prometheus in inquiry.all_any(&PROMETHEUS, "", Need::Detail).await? {
        let Some(wanted) = pick(inquiry.parse::<Prometheus>(&prometheus)?.spec) else {
            continue;
        };
        let wanted = selector(Some(&wanted));
        if wanted.matches_labels(Some(object.labels())) {
            return None;
        }
        selectors.push((prometheus, wanted));
    }
    let (prometheus, wanted) = selectors.first()?;
    let cause = Cause::note(Code::NoEffect, format!("no Prometheus selects this {}", object.kind()))
        .fact(format!("the {field} of {} in namespace {} is {wanted}", prometheus.link(), prometheus.namespace()))
        .step("Add those labels", object.kubectl("edit", &[]))
        .advise(format!("Or set prometheus.prometheusSpec.{field}NilUsesHelmValues to false in the kube-prometheus-stack chart"));
    Some(cause)
}

/// The Service in which the operator lists every node's port 10250.
pub(super) async fn closed_kubelet_port(
    inquiry: &mut Inquiry<'_>,
    service: &Service,
) -> Option<Cause> {
    let has_selector = !service.spec.or_zero().selector.or_zero().is_empty();
    if service.label("k8s-app") != Some("kubelet") || has_selector {
        return None;
    }
    let mut nodes = inquiry.all::<Node>("", Need::Detail).await?;
    nodes.retain(|node| {
        let endpoints = node.status.or_zero().daemon_endpoints.as_ref();
        let kubelet = endpoints.and_then(|endpoints| endpoints.kubelet_endpoint.as_ref());
        kubelet.is_none_or(|endpoint| endpoint.port == 0)
    });
    let cause = Cause::note(
        Code::NotListening,
        "nodes do not listen on the kubelet's port",
    )
    .at(nodes.first()?.link())
    .fact(format!(
        "nodes on which it is closed: {}",
        some(nodes.iter().map(Node::name))
    ));
    let spec = json!({DEFAULT_KUBELET_PORT: 10250});
    let cause = optional::offer(cause, "Open it on every node", &spec);
    Some(cause.advise("Where it stays closed, run `pintle status`, and check for `kubeletPort: 0`"))
}
