//! Cluster DNS as a peer of NetworkPolicies.
//!
//! Each node serves DNS itself, but policies are written for the kube-dns pods of other distributions. An egress rule
//! therefore allows DNS if it would allow such a pod, or if it allows the DNS address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as TypedSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_util::sort::Tree as _;
use serde_json::{Value, json};

use crate::cidr::IpNet;
use crate::egress::{self, covers, empty_or_any, keeps};
use crate::selector::LabelSelector;

/// The namespace in which DNS counts as a pod.
pub const NAMESPACE: &str = "kube-system";
/// Its only port, over UDP and TCP.
pub const PORT: u16 = 53;
/// The name of the Service that programs look up to find the nameserver.
pub const SERVICE: &str = "kube-dns";
/// The label that keeps a Service out of the nodes' load balancing.
pub const PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// Its value on the default [`SERVICE`], which has no endpoints since each node answers at that address.
pub const PROXY: &str = "pintle-dns";

/// The usual egress rule for cluster DNS.
pub fn rule() -> Value {
    let peer = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": NAMESPACE}},
        "podSelector": {"matchLabels": {"k8s-app": SERVICE}},
    });
    let ports = ["UDP", "TCP"].map(|it| json!({"port": PORT, "protocol": it}));
    json!({"to": [peer], "ports": ports})
}

type Labels = BTreeMap<String, String>;

/// Where policies expect cluster DNS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterDns {
    /// The nameserver address of pods.
    pub address: IpAddr,
    /// The cluster's pod CIDR of that family.
    pub pods: IpNet,
}

impl ClusterDns {
    /// Whether an egress rule allows queries over `protocol`, `UDP` or `TCP`. `labels` are those of [`NAMESPACE`].
    pub fn is_allowed(
        &self,
        policy: &NetworkPolicy,
        protocol: &str,
        labels: Option<&Labels>,
    ) -> bool {
        let pod = Labels::from_items([("k8s-app".to_owned(), "kube-dns".to_owned())]);
        let is_peer = |peer: &NetworkPolicyPeer| {
            if let Some(block) = &peer.ip_block {
                return self.is_in(block);
            }
            let is_there = match &peer.namespace_selector {
                Some(selector) => labels.is_some_and(|labels| selects(selector, labels)),
                None => policy.metadata.namespace.as_deref() == Some(NAMESPACE),
            };
            is_there && peer.pod_selector.iter().all(|it| selects(it, &pod))
        };
        egress::rules(policy).any(|rule| {
            empty_or_any(rule.ports.as_deref(), |port| is_dns_port(port, protocol))
                && empty_or_any(rule.to.as_deref(), is_peer)
        })
    }

    /// Whether the block has the DNS address or, unless it excepts that address, every pod.
    fn is_in(&self, block: &IPBlock) -> bool {
        let address = self.address.into();
        keeps(block, address)
            && (covers(block, address) || covers(block, self.pods) && keeps(block, self.pods))
    }
}

fn selects(selector: &TypedSelector, labels: &Labels) -> bool {
    LabelSelector::from_typed(Some(selector)).is_ok_and(|it| it.matches_labels(Some(labels)))
}

fn is_dns_port(port: &NetworkPolicyPort, protocol: &str) -> bool {
    let Some(IntOrString::String(name)) = &port.port else {
        return egress::has_port(port, protocol, PORT);
    };
    port.protocol.as_deref().unwrap_or("TCP") == protocol
        && matches!(
            (name.as_str(), protocol),
            ("dns", "UDP") | ("dns-tcp", "TCP")
        )
}
