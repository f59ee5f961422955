//! What both endpoint controllers ask: which Services a pod change concerns, whether and how a pod
//! takes part in a Service, and what number a port name stands for. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_client::pod::ContainerView;
use pintle_client::{Informer, PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::reachability::is_unreachable;
use pintle_kube_types::selector;
use pintle_kube_types::validation::endpoint_ip;
use pintle_util::sort::CollectTree as _;

use crate::runtime::pods;
use crate::runtime::selection::{self, Selecting};

/// Set on slices and endpoints of a Service without a cluster address.
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// The labels of a Service's slices and Endpoints: its own, and whether it is headless.
pub(crate) fn labels(service: &Service, more: &[(&str, &str)]) -> selector::Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS_LABEL);
    let headless = is_headless(service).then_some((HEADLESS_LABEL, ""));
    for (key, value) in more.iter().copied().chain(headless) {
        labels.insert(key.to_owned(), value.to_owned());
    }
    labels
}

/// Whether the Service has no cluster address.
pub(crate) fn is_headless(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ip.as_deref())
        == Some("None")
}

/// Whether the Service wants pods published before they are ready.
pub(crate) fn publishes_not_ready(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.publish_not_ready_addresses)
        .unwrap_or(false)
}

/// The Service's selector, when there is one and pods are to be found by it.
pub(crate) fn pod_selector(service: &Service) -> Option<&selector::Labels> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector
        .as_ref()
        .filter(|selector| !selector.is_empty())
}

impl Selecting for Service {
    fn required_labels(&self) -> Option<&selector::Labels> {
        pod_selector(self)
    }
}

/// The pods that a Service's selector matches, in the order of names.
pub(crate) fn members(
    pods: &Informer<PodView>,
    service: &Service,
    wanted: &selector::Labels,
) -> Vec<Arc<PodView>> {
    let mut members = selection::pods(pods, service.namespace(), wanted);
    members.retain(|pod| selector::contains_all(wanted, pod.metadata.labels.as_ref()));
    members
}

/// The members whose endpoints are not ready because their node is unreachable. None, if no ready one would remain.
#[derive(Default)]
pub(crate) struct Unreachable<'a>(BTreeSet<&'a str>);

impl<'a> Unreachable<'a> {
    /// Among the members that have an address of a family.
    pub(crate) fn of(nodes: &Informer<Node>, members: &'a [Arc<PodView>], family: &str) -> Self {
        let (mut lost, mut has_others) = (BTreeSet::new(), false);
        for pod in members {
            let Some(name) = pods::node_name(pod).filter(|_| pod.is_ready()) else {
                continue;
            };
            match nodes.get(name) {
                Some(node) if is_unreachable(&node) => lost.extend([name]),
                Some(_) if !has_others => {
                    let is_active = !pod.has_ended() && !pod.is_deleting();
                    has_others = is_active && address(pod, family).is_some();
                }
                _ => {}
            }
        }
        Self(if has_others { lost } else { BTreeSet::new() })
    }

    /// Whether a member is ready and not one of them.
    pub(crate) fn serves(&self, pod: &PodView) -> bool {
        pod.is_ready() && pods::node_name(pod).is_none_or(|it| !self.0.contains(it))
    }
}

/// The keys of the Services that select a pod on a node.
pub(crate) fn on_node(
    services: &Informer<Service>,
    pods: &Informer<PodView>,
    node: &str,
) -> BTreeSet<String> {
    let pods = pods::on_node(pods, node);
    pods.iter()
        .flat_map(|pod| concerned(services, None, Some(pod)))
        .collect_tree()
}

/// The keys of the Services that must be looked at again because a pod changed.
pub(crate) fn concerned(
    services: &Informer<Service>,
    old: Option<&PodView>,
    new: Option<&PodView>,
) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let Some(pod) = new.or(old) else {
        return keys;
    };
    // A pod without an address is no endpoint.
    if old
        .into_iter()
        .chain(new)
        .all(|it| addresses(it).is_empty())
    {
        return keys;
    }
    let relabelled = match (old, new) {
        (Some(old), Some(new)) => {
            let relabelled = old.metadata.labels != new.metadata.labels;
            if !relabelled && view(old) == view(new) {
                return keys;
            }
            relabelled
        }
        _ => false,
    };
    for pod in old.filter(|_| relabelled).into_iter().chain([pod]) {
        let labels = pod.metadata.labels.as_ref();
        for service in selection::selecting(services, &pod.metadata) {
            if pod_selector(&service).is_some_and(|wanted| selector::contains_all(wanted, labels)) {
                keys.insert(object_key(&service.metadata));
            }
        }
    }
    keys
}

/// Everything of a pod that an endpoint shows.
fn view(pod: &PodView) -> impl PartialEq + '_ {
    let spec = pod.spec.as_ref();
    (
        addresses(pod),
        pod.is_ready(),
        pod.has_ended(),
        pod.is_deleting(),
        pods::node_name(pod),
        spec.and_then(|spec| spec.hostname.as_deref()),
        spec.and_then(|spec| spec.subdomain.as_deref()),
    )
}

/// The addresses of a pod.
pub(crate) fn addresses(pod: &PodView) -> Vec<&str> {
    let Some(status) = &pod.status else {
        return Vec::new();
    };
    match &status.pod_ips {
        Some(ips) if !ips.is_empty() => ips.iter().map(|ip| ip.ip.as_str()).collect(),
        _ => status.pod_ip.as_deref().into_iter().collect(),
    }
}

/// The pod's first address of a family, `IPv4` or `IPv6`.
pub(crate) fn address<'a>(pod: &'a PodView, family: &str) -> Option<&'a str> {
    addresses(pod)
        .into_iter()
        .find(|ip| !ip.is_empty() && ip.contains(':') == (family == "IPv6"))
        // The API would refuse the whole slice, so one node's report could freeze the Service's endpoints.
        .filter(|ip| endpoint_ip(ip).is_empty())
}

/// The name under which a headless Service publishes this pod on its own.
pub(crate) fn published_hostname(pod: &PodView, service: &Service) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let subdomain = spec.subdomain.as_deref()?;
    if subdomain != service.name() {
        return None;
    }
    spec.hostname
        .clone()
        .filter(|hostname| !hostname.is_empty())
}

/// The reference from an endpoint to its pod.
pub(crate) fn target(pod: &PodView) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".to_owned()),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// The container port a Service port leads to on this pod; `None` if the pod has no such port.
pub(crate) fn target_port(pod: &PodView, port: &ServicePort) -> Option<i32> {
    match &port.target_port {
        None | Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => pod
            .lasting_containers()
            .find_map(|container| named_port(container, name, protocol(port))),
    }
}

/// The protocol of a Service port.
pub(crate) fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

fn named_port(container: &ContainerView, name: &str, protocol: &str) -> Option<i32> {
    container
        .ports
        .iter()
        .flatten()
        .find(|port| {
            port.name.as_deref() == Some(name)
                && port.protocol.as_deref().unwrap_or("TCP") == protocol
        })
        .map(|port| port.container_port)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, PodIP, PodSpec, PodStatus};

    use super::*;

    #[test]
    fn an_address_that_the_api_would_refuse_makes_no_endpoint() {
        for (ip, family, is_endpoint) in [
            ("10.244.0.2", "IPv4", true),
            ("fd00::2", "IPv6", true),
            ("127.0.0.1", "IPv4", false),
            ("0.0.0.0", "IPv4", false),
            ("169.254.0.1", "IPv4", false),
            ("224.0.0.1", "IPv4", false),
            ("fe80::1", "IPv6", false),
            ("ff02::1", "IPv6", false),
        ] {
            let pod = serde_json::json!({"metadata": {}, "status": {"podIP": ip}});
            let pod: PodView = serde_json::from_value(pod).unwrap();
            assert_eq!(address(&pod, family), is_endpoint.then_some(ip));
        }
    }

    #[test]
    fn names_resolve_per_pod_and_protocol() {
        let container = |restart: Option<&str>, port: i32, name: &str, protocol: &str| Container {
            restart_policy: restart.map(str::to_owned),
            ports: Some(vec![ContainerPort {
                container_port: port,
                name: Some(name.into()),
                protocol: Some(protocol.into()),
                ..ContainerPort::default()
            }]),
            ..Container::default()
        };
        let pod = Pod {
            spec: Some(PodSpec {
                containers: vec![container(None, 8080, "web", "TCP")],
                init_containers: Some(vec![
                    container(None, 1, "setup", "TCP"),
                    container(Some("Always"), 9090, "metrics", "TCP"),
                ]),
                ..PodSpec::default()
            }),
            ..Pod::default()
        };
        let pod = PodView::of(&pod).unwrap();
        let port = |target: Option<IntOrString>, protocol: Option<&str>| ServicePort {
            port: 80,
            target_port: target,
            protocol: protocol.map(str::to_owned),
            ..ServicePort::default()
        };
        let named = |name: &str| Some(IntOrString::String(name.into()));
        assert_eq!(target_port(&pod, &port(named("web"), None)), Some(8080));
        assert_eq!(target_port(&pod, &port(named("web"), Some("UDP"))), None);
        assert_eq!(target_port(&pod, &port(named("metrics"), None)), Some(9090));
        assert_eq!(target_port(&pod, &port(named("setup"), None)), None);
        assert_eq!(
            target_port(&pod, &port(Some(IntOrString::Int(81)), None)),
            Some(81)
        );
        assert_eq!(target_port(&pod, &port(None, None)), Some(80));
    }

    #[test]
    fn addresses_by_family() {
        let pod = Pod {
            status: Some(PodStatus {
                pod_ip: Some("10.0.0.1".into()),
                pod_ips: Some(vec![
                    PodIP {
                        ip: "10.0.0.1".into(),
                    },
                    PodIP {
                        ip: "fd00::1".into(),
                    },
                ]),
                ..PodStatus::default()
            }),
            ..Pod::default()
        };
        let pod = PodView::of(&pod).unwrap();
        assert_eq!(address(&pod, "IPv4"), Some("10.0.0.1"));
        assert_eq!(address(&pod, "IPv6"), Some("fd00::1"));
        assert_eq!(
            address(&PodView::of(&Pod::default()).unwrap(), "IPv4"),
            None
        );
    }
}
