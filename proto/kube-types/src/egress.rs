//! What the egress rules of a NetworkPolicy say about addresses that belong to no pod, such as the API's.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use crate::cidr::IpNet;
use crate::selector::LabelSelector;

/// The pods that the policy isolates for egress.
pub fn selector(policy: &NetworkPolicy) -> Option<LabelSelector> {
    let spec = policy.spec.as_ref()?;
    let mut types = spec.policy_types.iter().flatten();
    types.find(|it| *it == "Egress")?;
    LabelSelector::from_typed(Some(&spec.pod_selector.clone().unwrap_or_default())).ok()
}

/// Whether a rule allows TCP connections to a host's port.
pub fn allows_tcp(policy: &NetworkPolicy, to: SocketAddr) -> bool {
    rules(policy).any(|rule| {
        empty_or_any(rule.ports.as_deref(), |it| has_port(it, "TCP", to.port()))
            && empty_or_any(rule.to.as_deref(), |it| has_host(it, to.ip()))
    })
}

/// Whether a rule is meant for a host: it has the address in an `ipBlock`, or allows everything.
pub fn provides_for(policy: &NetworkPolicy, host: IpAddr) -> bool {
    rules(policy).any(|rule| match rule.to.as_deref() {
        None | Some([]) => rule.ports.as_ref().is_none_or(Vec::is_empty),
        Some(peers) => peers.iter().any(|it| has_host(it, host)),
    })
}

/// The rule that allows TCP connections to these hosts' ports.
pub fn tcp_rule(endpoints: &[SocketAddr]) -> Value {
    let hosts: BTreeSet<IpAddr> = endpoints.iter().map(SocketAddr::ip).collect_tree();
    let ports: BTreeSet<u16> = endpoints.iter().map(SocketAddr::port).collect_tree();
    let peer = |host| json!({"ipBlock": {"cidr": IpNet::from(host).to_string()}});
    let port = |port| json!({"port": port, "protocol": "TCP"});
    let to: Value = hosts.into_iter().map(peer).collect();
    let ports: Value = ports.into_iter().map(port).collect();
    json!({"to": to, "ports": ports})
}

pub(crate) fn rules(policy: &NetworkPolicy) -> impl Iterator<Item = &NetworkPolicyEgressRule> {
    policy.spec.iter().flat_map(|spec| &spec.egress).flatten()
}

pub(crate) fn empty_or_any<T>(list: Option<&[T]>, matches: impl Fn(&T) -> bool) -> bool {
    list.is_none_or(|list| list.is_empty() || list.iter().any(matches))
}

/// Whether the entry has this port by number. Only pods have named ports.
pub(crate) fn has_port(entry: &NetworkPolicyPort, protocol: &str, port: u16) -> bool {
    entry.protocol.as_deref().unwrap_or("TCP") == protocol
        && match &entry.port {
            None => true,
            Some(IntOrString::Int(first)) => {
                (*first..=entry.end_port.unwrap_or(*first)).contains(&i32::from(port))
            }
            Some(IntOrString::String(_)) => false,
        }
}

/// Whether the block's CIDR contains `target`, whatever its exceptions.
pub(crate) fn covers(block: &IPBlock, target: IpNet) -> bool {
    crate::cidr::parse_stored(&block.cidr).is_some_and(|it| it.contains(&target))
}

/// Whether none of the block's exceptions overlaps `target`.
pub(crate) fn keeps(block: &IPBlock, target: IpNet) -> bool {
    let is_disjoint = |cidr: IpNet| !cidr.contains(&target) && !target.contains(&cidr);
    let mut exceptions = block.except.iter().flatten();
    exceptions.all(|cidr| crate::cidr::parse_stored(cidr).is_some_and(is_disjoint))
}

fn has_host(peer: &NetworkPolicyPeer, host: IpAddr) -> bool {
    let block = peer.ip_block.as_ref();
    block.is_some_and(|it| covers(it, host.into()) && keeps(it, host.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_matches_only_by_its_address_and_port_number() {
        let api: SocketAddr = "192.0.2.1:6443".parse().unwrap();
        let block =
            |cidr: &str, except: &[&str]| json!([{"ipBlock": {"cidr": cidr, "except": except}}]);
        for (rule, expected) in [
            (tcp_rule(&[api]), (true, true)),
            (json!({}), (true, true)),
            (
                json!({"ports": [{"port": 6000, "endPort": 7000}]}),
                (true, false),
            ),
            (
                json!({"ports": [{"port": 6443, "protocol": "UDP"}]}),
                (false, false),
            ),
            (json!({"ports": [{"port": "https"}]}), (false, false)),
            (json!({"to": [{"namespaceSelector": {}}]}), (false, false)),
            (json!({"to": block("10.96.0.1/32", &[])}), (false, false)),
            (
                json!({"to": block("0.0.0.0/0", &["192.0.2.0/24"])}),
                (false, false),
            ),
            (
                json!({"to": block("192.0.2.0/24", &[]), "ports": [{"port": 443}]}),
                (false, true),
            ),
        ] {
            let policy: NetworkPolicy =
                serde_json::from_value(json!({"spec": {"egress": [rule]}})).unwrap();
            let found = (allows_tcp(&policy, api), provides_for(&policy, api.ip()));
            assert_eq!(found, expected, "{rule}");
        }
    }
}
