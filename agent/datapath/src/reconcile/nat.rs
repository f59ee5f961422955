//! Nodes behind NAT: which address of a peer this node sends to, and the check that names NAT when pod traffic fails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::nat::{external_ip, observed};
use pintle_proto::admin::{Check, Health};
use pintle_util::sort::CollectTree as _;
use pintle_view::health;

use super::{Networking, wireguard};
use crate::links::{HostLink, HostLinks};
use crate::network::{PeerRoute, Site};

/// Nodes that the check names.
const NAMED: usize = 5;
const HINT: &str = "start a node that is behind NAT with --node-external-ip and forward UDP 8472 to it, or turn on wireGuard, for which one reachable node of a pair is enough (docs/networking.md)";

/// A node without an ExternalIP shares the site of the peers on its link. With one, it does not go by the subnet, since
/// two sites often use the same. Closed links must accept VXLAN from the ExternalIPs of other sites.
pub(super) fn site(net: &Networking, links: &HostLinks) -> Site {
    let own = net.view.state.node().and_then(|it| external_ip(&it));
    let link = links
        .with_address(net.address.known())
        .filter(|_| own.is_none());
    let addresses = link.into_iter().flat_map(HostLink::usable);
    let admits = !net.config.interfaces.close.is_empty() && !wireguard::is_on(net);
    Site {
        subnets: addresses.map(|it| it.subnet).collect(),
        admits_except: admits.then(|| {
            let mut cidrs = super::service_cidrs::served(net);
            cidrs.extend(net.config.service_cidr.iter());
            cidrs
        }),
    }
}

/// Removes the ExternalIPs of the peers in this node's [`site`].
pub(super) fn localize<'a>(net: &Networking, routes: impl Iterator<Item = &'a mut PeerRoute>) {
    let mut routes = routes.filter(|it| it.external.is_some()).peekable();
    if routes.peek().is_some()
        && let Ok(links) = HostLinks::read()
    {
        let site = site(net, &links);
        routes.for_each(|it| site.localize(it));
    }
}

/// `None` while nothing is wrong.
pub(super) fn check(net: &Networking) -> Option<Check> {
    let mut nodes = Vec::from_iter(net.view.state.node());
    nodes.extend(net.view.state.peers().iter().cloned());
    misdirected(&nodes).or_else(|| unstated(net))
}

/// Names the ExternalIPs that are another node's InternalIP. Third nodes still send there, since otherwise a node
/// could cut another off by reporting its address.
fn misdirected(nodes: &[Arc<Node>]) -> Option<Check> {
    let mut owners = BTreeMap::new();
    for node in nodes {
        owners.extend(node.internal_ips().map(|it| (it, node.name())));
    }
    let found = nodes.iter().filter_map(|node| {
        let address = IpAddr::V4(external_ip(node)?);
        let owner = owners.get(&address)?;
        (!node.internal_ips().any(|own| own == address)).then(|| {
            let node = node.name();
            format!("the ExternalIP {address} of node {node} is the InternalIP of node {owner}, so tunnel traffic sent there does not reach {node}")
        })
    });
    let detail = found.take(NAMED).collect::<Vec<_>>().join("; ");
    let hint = "correct that node's nodeExternalIp, or remove it and start the node once with --reconfigure (docs/networking.md)";
    (!detail.is_empty()).then(|| health::check("data path", "NAT", Health::Degraded, detail, hint))
}

/// `None` unless a path has failed, and a server saw one of its ends connect from an address that it does not report.
fn unstated(net: &Networking) -> Option<Check> {
    let paths = net.paths.all();
    let failed = paths.iter().filter(|it| it.is_up == Some(false));
    let failed: BTreeSet<&str> = failed.map(|it| it.path.node.as_str()).collect_tree();
    let (own, peers) = (net.view.state.node()?, net.view.state.peers());
    let own_source = observed(&own);
    // Two nodes with the same source have no NAT between them.
    let mut ends: Vec<&Node> = (peers.iter().map(|it| &**it))
        .filter(|it| failed.contains(it.name()) && observed(it) != own_source)
        .collect();
    if !ends.is_empty() {
        ends.insert(0, &own);
    }
    let describe = |node: &Node| {
        Some(format!(
            "node {} may be behind NAT: a server saw it connect from {}, which is neither its InternalIP nor its ExternalIP",
            node.name(),
            observed(node)?
        ))
    };
    let found: Vec<_> = ends.into_iter().filter_map(describe).take(NAMED).collect();
    (!found.is_empty())
        .then(|| health::check("data path", "NAT", Health::Degraded, found.join("; "), HINT))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_external_ip_that_is_another_nodes_internal_ip_is_reported() {
        let node = |name: &str, internal: &str, external: &str| -> Arc<Node> {
            let node = json!({"metadata": {"name": name}, "status": {"addresses": [
                {"type": "InternalIP", "address": internal}, {"type": "ExternalIP", "address": external}]}});
            Arc::new(serde_json::from_value(node).unwrap())
        };
        let check = |external| {
            misdirected(&[
                node("a", "192.0.2.1", "203.0.113.1"),
                node("b", "192.0.2.2", external),
            ])
        };
        for external in ["203.0.113.1", "203.0.113.2", "192.0.2.2"] {
            assert_eq!(check(external), None, "{external}");
        }
        let detail = check("192.0.2.1").unwrap().detail;
        let expected = "192.0.2.1 of node b is the InternalIP of node a";
        assert!(detail.contains(expected), "{detail}");
    }
}
