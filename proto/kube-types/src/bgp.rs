//! The BGPNeighbor kind, the share of it that a node receives, and the node's report of its sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::prelude::*;
use crate::announce::EXCLUDED;
use crate::cidr::IpNet;
use crate::cluster_config::{self, GROUP, VERSION};
use crate::{GroupVersionResource, selector};

/// Not `BGPPeer`, since kubectl would prefer a built-in kind to MetalLB's or Calico's.
pub const KIND: &str = "BGPNeighbor";
/// The kind's name in paths.
pub const PLURAL: &str = "bgpneighbors";
/// The resource.
pub const RESOURCE: GroupVersionResource = GroupVersionResource::of(GROUP, VERSION, PLURAL);
/// The name of [`NodeConfig`] in a node session.
pub const GROUP_RESOURCE: &str = "bgpneighbors.config.pintle.io";
/// The key of [`NodeConfig`] in a session. The namespace is invalid, so no pod can refer to it.
pub const SESSION_KEY: &str = ":bgp/node";
/// The namespace of each `passwordSecret`.
pub const SECRET_NAMESPACE: &str = "kube-system";
/// Annotation of a Node: a JSON map from neighbor to the text of a [`SessionState`].
pub const SESSIONS: &str = "pintle.io/bgp";
const ESTABLISHED: &str = "Established";
const DEGRADED: &str = "Established, but ";
/// Nodes are not trusted to keep their reports short.
const MAX_STATE_CHARS: usize = 300;

/// The spec of a BGPNeighbor, with its defaults.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "the API's schema describes the fields")]
pub struct Neighbor {
    pub address: IpAddr,
    pub port: u16,
    #[serde(rename = "peerASN")]
    pub peer_asn: u32,
    #[serde(rename = "localASN")]
    pub local_asn: u32,
    #[serde(default)]
    pub node_selector: LabelSelector,
    pub password_secret: Option<String>,
    pub hold_time_seconds: u16,
    pub restart_time_seconds: u16,
    #[serde(default)]
    pub announce: Vec<Rule>,
}

/// An entry of `spec.announce`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "the API's schema describes the fields")]
pub struct Rule {
    #[serde(rename = "type")]
    pub kind: RouteKind,
    #[serde(default)]
    pub cidrs: Vec<IpNet>,
    #[serde(default)]
    pub communities: Vec<String>,
    pub local_preference: Option<u32>,
}

/// The destination of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RouteKind {
    /// An address of a Service of type LoadBalancer.
    LoadBalancer,
    /// The cluster's `apiAddress`.
    #[serde(rename = "APIAddress")]
    ApiAddress,
    /// The node's pods.
    #[serde(rename = "PodCIDR")]
    PodCidr,
}

impl Neighbor {
    /// Decodes a spec, and fills in the CIDRs that come from the cluster's settings.
    pub fn resolve(spec: &Value, settings: &cluster_config::Spec) -> Option<Self> {
        let mut neighbor = Self::deserialize(spec).ok()?;
        for rule in neighbor
            .announce
            .iter_mut()
            .filter(|it| it.cidrs.is_empty())
        {
            match rule.kind {
                RouteKind::LoadBalancer => rule.cidrs = settings.load_balancer_cidrs(),
                RouteKind::ApiAddress => rule.cidrs.extend(settings.api_address.map(IpNet::from)),
                RouteKind::PodCidr => {}
            }
        }
        Some(neighbor)
    }

    /// Whether the node is to connect to this neighbor.
    pub fn selects(&self, node: &Node) -> bool {
        selector::matches(&self.node_selector, node.metadata.labels.as_ref())
    }

    /// The CIDRs of its rules of one kind.
    pub fn cidrs(&self, kind: RouteKind) -> Vec<IpNet> {
        let rules = self.announce.iter().filter(|it| it.kind == kind);
        rules.flat_map(|it| it.cidrs.iter().copied()).collect()
    }
}

/// Whether any of the CIDRs has the address.
pub fn covers(cidrs: &[IpNet], address: IpAddr) -> bool {
    cidrs.iter().any(|it| it.contains(&address))
}

/// What one node receives while any BGPNeighbor exists. It is stored in the agent's checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeConfig {
    /// The [resolved](Neighbor::resolve) neighbors that select the node, by name.
    pub neighbors: BTreeMap<String, Neighbor>,
    /// The load-balancer CIDRs of all neighbors. These addresses need no subnet.
    pub routed: Vec<IpNet>,
    /// Whether the same holds for the API's address.
    pub routes_api: bool,
    /// Empty unless the node is cordoned.
    pub successors: Vec<Successors>,
}

/// The nodes that announce one neighbor's load-balancer addresses, and are not cordoned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successors {
    /// The addresses.
    pub cidrs: Vec<IpNet>,
    /// Their names.
    pub nodes: BTreeSet<String>,
}

/// The state of a node's session with one neighbor.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SessionState {
    /// It works.
    Established,
    /// It is established, with this warning.
    Degraded(String),
    /// The node announces nothing, for this reason.
    Down(String),
}

impl SessionState {
    /// With or without a warning.
    pub fn is_established(&self) -> bool {
        !matches!(self, Self::Down(_))
    }
}

impl fmt::Display for SessionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Established => f.write_str(ESTABLISHED),
            Self::Degraded(warning) => write!(f, "{DEGRADED}{warning}"),
            Self::Down(reason) => f.write_str(reason),
        }
    }
}

/// The text of a Node's [`SESSIONS`].
fn report(node: &Node) -> Option<&str> {
    Some(node.metadata.annotations.as_ref()?.get(SESSIONS)?)
}

/// The state of a node's session with a neighbor, as far as the API knows it.
pub fn session_state(node: &Node, neighbor: &str) -> SessionState {
    if !node.is_ready() {
        return SessionState::Down("the node is not Ready".to_owned());
    }
    let states: Value = serde_json::from_str(report(node).unwrap_or_default()).unwrap_or_default();
    let text = states[neighbor]
        .as_str()
        .unwrap_or("the node has not reported this session");
    let printable = text.chars().filter(|it| !it.is_control());
    let text: String = printable.take(MAX_STATE_CHARS).collect();
    match text.strip_prefix(DEGRADED) {
        Some(warning) => SessionState::Degraded(warning.to_owned()),
        None if text == ESTABLISHED => SessionState::Established,
        None => SessionState::Down(text),
    }
}

/// Whether the node announces no load-balancer address.
pub fn is_excluded(node: &Node) -> bool {
    selector::label(node.metadata.labels.as_ref(), EXCLUDED).is_some()
}

/// Whether the node is cordoned, which is the first step of a drain.
pub fn is_cordoned(node: &Node) -> bool {
    node.spec
        .as_ref()
        .is_some_and(|it| it.unschedulable == Some(true))
}

/// Whether an update of a Node may affect BGP.
pub fn is_affected(old: &Node, new: &Node) -> bool {
    old.metadata.labels != new.metadata.labels
        || (report(old), old.is_ready(), is_cordoned(old))
            != (report(new), new.is_ready(), is_cordoned(new))
}

/// A BGP community.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Community {
    /// RFC 1997.
    Standard(u32),
    /// RFC 8092.
    Large(u32, u32, u32),
}

impl Community {
    /// From `A:B`, `A:B:C`, `no-export` or `no-advertise`.
    pub fn parse(text: &str) -> Option<Self> {
        let text = match text {
            "no-export" => "65535:65281",
            "no-advertise" => "65535:65282",
            text => text,
        };
        let numbers = text.split(':').map(|it| {
            it.parse::<u32>()
                .ok()
                .filter(|number| number.to_string() == it)
        });
        match numbers.collect::<Option<Vec<_>>>()?[..] {
            [high @ ..=0xffff, low @ ..=0xffff] => Some(Self::Standard((high << 16) | low)),
            [global, first, second] => Some(Self::Large(global, first, second)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn communities_parse_exactly_within_their_ranges(a in 0..100_000_u32, b in 0..100_000_u32, c: u32) {
            let standard = (a.max(b) < 65_536).then(|| Community::Standard(a * 65_536 + b));
            assert_eq!(Community::parse(&format!("{a}:{b}")), standard);
            assert_eq!(Community::parse(&format!("{a}:{b}:{c}")), Some(Community::Large(a, b, c)));
            for invalid in [format!("{a}"), format!("{a}:"), format!("+{a}:{b}"), format!("{a}:{b}:{c}:1")] {
                assert_eq!(Community::parse(&invalid), None);
            }
        }
    }
}
