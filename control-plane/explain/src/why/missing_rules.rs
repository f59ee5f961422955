//! The egress rules for cluster DNS and the API, as a command that adds them to a policy.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{cluster_dns, egress};
use pintle_rest::{Kind, Object};
use serde_json::{Value, json};

use super::document::Subject as _;
use super::inquiry::{Inquiry, Need};
use super::service_fields::ServiceFields as _;
use super::words::{Command, some};

/// The rules that a pod's policies lack.
#[derive(Default)]
pub(super) struct MissingRules {
    dns: bool,
    /// All endpoints of the API, if one of them is denied.
    api: Vec<SocketAddr>,
}

/// An object that only refines the advice, so a user who may not read it misses no check.
async fn read<T: Kind>(inquiry: &mut Inquiry<'_>, namespace: &str, name: &str) -> Option<T> {
    let path = T::RESOURCE.object(namespace, name);
    let body = inquiry.body(&path).await.ok()?;
    let typed = Object::new(body).and_then(|object| object.decode());
    inquiry.decoded(T::KIND, name, typed, Need::Detail)
}

async fn is_cluster_dns(inquiry: &mut Inquiry<'_>, pod: &Pod, address: IpAddr) -> bool {
    let service = read::<Service>(inquiry, cluster_dns::NAMESPACE, cluster_dns::SERVICE).await;
    match service.and_then(|service| service.cluster_ip().parse::<IpAddr>().ok()) {
        Some(dns) => dns == address,
        None => !matches!(pod.spec.or_zero().dns_policy.or_zero(), "Default" | "None"),
    }
}

async fn api_endpoints(inquiry: &mut Inquiry<'_>) -> Vec<SocketAddr> {
    let Some(slice) = read::<EndpointSlice>(inquiry, "default", "kubernetes").await else {
        return Vec::new();
    };
    let port = slice.ports.or_zero().first();
    let port = port.and_then(|port| u16::try_from(port.port?).ok());
    let endpoints = slice.endpoints.or_zero().iter();
    let addresses = endpoints.flat_map(|endpoint| &endpoint.addresses);
    addresses
        .filter_map(|address| Some(SocketAddr::new(address.parse().ok()?, port?)))
        .collect()
}

impl MissingRules {
    pub(super) const DNS: Self = Self {
        dns: true,
        api: Vec::new(),
    };

    /// Adds the rule for a destination that the pod was denied, if that is cluster DNS or the API.
    pub(super) async fn add(&mut self, inquiry: &mut Inquiry<'_>, pod: &Pod, denied: SocketAddr) {
        if denied.port() == cluster_dns::PORT {
            self.dns |= is_cluster_dns(inquiry, pod, denied.ip()).await;
            return;
        }
        let endpoints = api_endpoints(inquiry).await;
        if endpoints.contains(&denied) {
            self.api = endpoints;
        }
    }

    /// What the rules lead to, in words; `None` without any.
    pub(super) fn peers(&self) -> Option<&'static str> {
        match (self.dns, !self.api.is_empty()) {
            (true, true) => Some("cluster DNS and the API"),
            (true, false) => Some("cluster DNS"),
            (false, true) => Some("the API"),
            (false, false) => None,
        }
    }

    /// The text of the step.
    pub(super) fn advice(&self) -> String {
        let dns = self
            .dns
            .then(|| "UDP and TCP port 53 of cluster DNS".to_owned());
        let endpoints = some(self.api.iter().map(ToString::to_string));
        let api = (!self.api.is_empty()).then(|| format!("the API's endpoints ({endpoints})"));
        let all: Vec<String> = dns.into_iter().chain(api).collect();
        format!(
            "Allow egress to {}, for all pods of this policy",
            all.join(" and to ")
        )
    }

    /// Appends the rules to those of the policy. One command has all of them, since only the first can create the list.
    pub(super) fn command(&self, policy: &NetworkPolicy) -> Option<Command> {
        let api = (!self.api.is_empty()).then(|| egress::tcp_rule(&self.api));
        let rules = self.dns.then(cluster_dns::rule).into_iter().chain(api);
        let add = |path: &str, value: Value| json!({"op": "add", "path": path, "value": value});
        let patch: Value = if policy.spec.or_zero().egress.or_zero().is_empty() {
            // `add` replaces a list that exists by now, so the command fails once the policy has changed.
            let generation = policy.metadata.generation;
            let unchanged =
                json!({"op": "test", "path": "/metadata/generation", "value": generation});
            json!([unchanged, add("/spec/egress", rules.collect())])
        } else {
            rules.map(|rule| add("/spec/egress/-", rule)).collect()
        };
        policy.kubectl("patch", &["--type=json", "-p", &patch.to_string()])
    }
}
