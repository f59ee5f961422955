//! What keeps the Prometheus operator from scraping: monitors that it does not select, and the kubelet's closed port.

use pintle_kube_types::cluster_config::DEFAULT_KUBELET_PORT;
use pintle_rest::Resource;
use serde_json::json;

use super::document::{Document, number, selector};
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

/// A monitor or rule whose labels no Prometheus selects.
pub(super) async fn unselected(inquiry: &mut Inquiry<'_>, object: &Document) -> Option<Cause> {
    let field = match object.kind() {
        _ if object.resource.group != PROMETHEUS.group => return None,
        "ServiceMonitor" => "serviceMonitorSelector",
        "PodMonitor" => "podMonitorSelector",
        "PrometheusRule" => "ruleSelector",
        "Probe" => "probeSelector",
        _ => return None,
    };
    let all = inquiry.all(&PROMETHEUS, "", Need::Detail).await?;
    let selecting = all.iter().filter(|it| !it["spec"][field].is_null());
    let selectors: Vec<_> = selecting
        .map(|it| (it, selector(&it["spec"][field])))
        .collect();
    if selectors
        .iter()
        .any(|it| it.1.matches_labels(Some(&object.meta.labels)))
    {
        return None;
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
    service: &Document,
) -> Option<Cause> {
    if service["metadata"]["labels"]["k8s-app"] != "kubelet" || !service.selector().is_empty() {
        return None;
    }
    let mut nodes = inquiry.all(&Resource::NODE, "", Need::Detail).await?;
    nodes.retain(|it| number(&it["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]) == 0);
    let cause = Cause::note(
        Code::NotListening,
        "nodes do not listen on the kubelet's port",
    )
    .at(nodes.first()?.link())
    .fact(format!(
        "nodes on which it is closed: {}",
        some(nodes.iter().map(Document::name))
    ));
    let spec = json!({DEFAULT_KUBELET_PORT: 10250});
    let cause = optional::offer(cause, "Open it on every node", &spec);
    Some(cause.advise("Where it stays closed, run `pintle status`, and check for `kubeletPort: 0`"))
}
