//! NetworkPolicies, read.
//!
//! Pure: the typed object in, selectors and ranges out. What the API's validation refuses does not
//! occur; should it do so all the same, it allows nothing.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ContainerPort;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as TypedSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_policy::{self, ClusterPolicy};
use pintle_kube_types::selector::LabelSelector;

use super::ports::{PortRange, Ports};
use crate::cidr;

pub(super) const IPPROTO_TCP: u8 = 6;
pub(super) const IPPROTO_UDP: u8 = 17;
pub(super) const IPPROTO_SCTP: u8 = 132;

/// Who opens the connections that a rule set is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The other side.
    Ingress,
    /// The pod.
    Egress,
}

impl Direction {
    /// The direction of the same connection for the other side.
    pub(super) fn opposite(self) -> Self {
        match self {
            Self::Ingress => Self::Egress,
            Self::Egress => Self::Ingress,
        }
    }

    /// The rules of a ClusterNetworkPolicy for this direction.
    pub(crate) fn of(self, policy: &ClusterPolicy) -> &[cluster_policy::Rule] {
        match self {
            Self::Ingress => &policy.ingress,
            Self::Egress => &policy.egress,
        }
    }
}

/// A policy: which pods of its namespace it isolates, and what they may do all the same.
#[derive(Debug)]
pub(super) struct Policy {
    pub(super) pods: LabelSelector,
    /// `None`: it says nothing of this direction.
    pub(super) ingress: Option<Vec<Rule>>,
    pub(super) egress: Option<Vec<Rule>>,
    /// With `strictNetworkPolicy`, it says whether cluster DNS is allowed.
    pub(super) object: Arc<NetworkPolicy>,
}

/// Allows any of the ports with any of the peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) peers: Vec<Peer>,
    pub(super) ports: Ports,
    /// Ports that go by a name: what that is, each pod says for itself.
    pub(super) named: Vec<NamedPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Peer {
    Block(Block),
    Pods {
        namespaces: Namespaces,
        pods: LabelSelector,
    },
}

/// Addresses, but for some.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Block {
    pub(super) range: IpNet,
    pub(super) except: Vec<IpNet>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Namespaces {
    /// The policy's own.
    Own(String),
    /// Those with such labels.
    Labelled(LabelSelector),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct NamedPort {
    pub(super) protocol: u8,
    pub(super) name: String,
}

impl Policy {
    pub(super) fn read(object: &Arc<NetworkPolicy>) -> Self {
        let namespace = object.namespace();
        let none = NetworkPolicySpec::default();
        let spec = object.spec.as_ref().unwrap_or(&none);
        let egress = spec.egress.as_deref().unwrap_or_default();
        // As the API's defaults.
        let has = |direction: &str| match spec.policy_types.as_deref() {
            None | Some([]) => direction == "Ingress" || !egress.is_empty(),
            Some(types) => types.iter().any(|own| own == direction),
        };
        let ingress = spec.ingress.iter().flatten();
        let ingress =
            ingress.map(|rule| Rule::read(namespace, rule.from.as_deref(), rule.ports.as_deref()));
        let egress = egress
            .iter()
            .map(|rule| Rule::read(namespace, rule.to.as_deref(), rule.ports.as_deref()));
        // A policy whose pods are unknown isolates its whole namespace and allows nothing.
        let pods = LabelSelector::from_typed(Some(&spec.pod_selector.clone().unwrap_or_default()));
        let is_valid = pods.is_ok();
        Self {
            pods: pods.unwrap_or_else(|_| LabelSelector::everything()),
            ingress: has("Ingress").then(|| ingress.filter(|_| is_valid).collect()),
            egress: has("Egress").then(|| egress.filter(|_| is_valid).collect()),
            object: object.clone(),
        }
    }
}

impl Rule {
    /// All ports with all addresses.
    pub(super) fn everything() -> Self {
        Self::read("", None, None)
    }

    /// Whether it tells pods apart by more than their addresses.
    pub(super) fn depends_on_pods(&self) -> bool {
        let is_selector = |peer: &Peer| matches!(peer, Peer::Pods { .. });
        !self.named.is_empty() || self.peers.iter().any(is_selector)
    }

    /// Whether one of its blocks has the address.
    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        let mut peers = self.peers.iter();
        peers.any(|peer| matches!(peer, Peer::Block(block) if block.contains(address)))
    }

    fn read(
        namespace: &str,
        peers: Option<&[NetworkPolicyPeer]>,
        ports: Option<&[NetworkPolicyPort]>,
    ) -> Self {
        let peers = match peers {
            // Everybody.
            None | Some([]) => [cidr::ALL_V4, cidr::ALL_V6]
                .map(|range| Peer::Block(Block::whole(range)))
                .into(),
            Some(peers) => peers
                .iter()
                .filter_map(|peer| Peer::read(namespace, peer))
                .collect(),
        };
        let mut rule = Self {
            peers,
            ports: Ports::Every,
            named: Vec::new(),
        };
        if let Some(ports @ [_, ..]) = ports {
            rule.ports = Ports::of(ports.iter().filter_map(numbered));
            rule.named = ports.iter().filter_map(named).collect();
        }
        rule
    }
}

impl Peer {
    /// `None`: no pod here can have an address of the block, or nobody can tell which it has.
    fn read(namespace: &str, peer: &NetworkPolicyPeer) -> Option<Self> {
        if let Some(block) = &peer.ip_block {
            return Block::read(block).map(Self::Block);
        }
        Some(Self::Pods {
            namespaces: match &peer.namespace_selector {
                None => Namespaces::Own(namespace.to_owned()),
                Some(labels) => Namespaces::Labelled(selector(labels)),
            },
            pods: peer
                .pod_selector
                .as_ref()
                .map_or_else(LabelSelector::everything, selector),
        })
    }
}

impl Block {
    pub(super) fn whole(range: IpNet) -> Self {
        Self {
            range,
            except: Vec::new(),
        }
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.range.contains(&address) && !self.except.iter().any(|it| it.contains(&address))
    }

    fn read(block: &IPBlock) -> Option<Self> {
        let except = block
            .except
            .iter()
            .flatten()
            .map(|range| cidr::around_text(range));
        Some(Self {
            // Bits behind the prefix, which were allowed once, do not count.
            range: cidr::around_text(&block.cidr)?,
            // Without one that cannot be read, the block would allow too much.
            except: except.collect::<Option<_>>()?,
        })
    }
}

fn selector(selector: &TypedSelector) -> LabelSelector {
    LabelSelector::from_typed(Some(selector)).unwrap_or_else(|error| {
        tracing::warn!(%error, "invalid NetworkPolicy selector; it matches nothing");
        LabelSelector::nothing()
    })
}

fn protocol(name: Option<&str>) -> Option<u8> {
    match name {
        None | Some("" | "TCP") => Some(IPPROTO_TCP),
        Some("UDP") => Some(IPPROTO_UDP),
        Some("SCTP") => Some(IPPROTO_SCTP),
        Some(_) => None,
    }
}

fn numbered(port: &NetworkPolicyPort) -> Option<PortRange> {
    let protocol = protocol(port.protocol.as_deref())?;
    let first = match port.port {
        None => return Some(PortRange::all(protocol)),
        Some(IntOrString::Int(port)) => u16::try_from(port).ok()?,
        Some(IntOrString::String(_)) => return None,
    };
    let last = port.end_port.map_or(Ok(first), u16::try_from).ok()?;
    Some(PortRange {
        protocol,
        first,
        last: last.max(first),
    })
}

fn named(port: &NetworkPolicyPort) -> Option<NamedPort> {
    match &port.port {
        Some(IntOrString::String(name)) => Some(NamedPort {
            protocol: protocol(port.protocol.as_deref())?,
            name: name.clone(),
        }),
        _ => None,
    }
}

/// A port that a container gives a name.
pub(super) fn container_port(port: &ContainerPort) -> Option<(NamedPort, u16)> {
    let name = NamedPort {
        protocol: protocol(port.protocol.as_deref())?,
        name: port.name.clone()?,
    };
    Some((name, u16::try_from(port.container_port).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_with_an_exception_that_cannot_be_read_allows_nothing() {
        let block = |except: &[&str]| {
            Block::read(&IPBlock {
                cidr: "10.0.0.0/8".to_owned(),
                except: Some(except.iter().map(|range| (*range).to_owned()).collect()),
            })
        };
        assert_eq!(block(&["10.1.0.0/16"]).unwrap().except.len(), 1);
        assert_eq!(block(&["10.1.0.0/16", "10.2.0.0/33"]), None);
    }
}
