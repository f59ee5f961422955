//! Nodes behind NAT: which address of a peer this node sends to, and the check that names NAT when pod traffic fails.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::nat::{external_ip, observed};
use pintle_proto::admin::{Check, Health};
use pintle_view::health;

use super::{Networking, wireguard};
use crate::links::HostLinks;
use crate::network::PeerRoute;

/// Nodes that the check names.
const NAMED: usize = 5;
const HINT: &str = "start a node that is behind NAT with --node-external-ip and forward UDP 8472 to it, or turn on wireGuard, for which one reachable node of a pair is enough (docs/networking.md)";

/// The routes to other nodes. A node without an ExternalIP shares the site of the peers on its link. With one, it does
/// not go by the subnet, since two sites often use the same.
pub(super) fn routes(net: &Networking) -> Vec<PeerRoute> {
    let mut routes = net.pod_cidrs().routes.clone();
    if routes.iter().any(|it| it.external.is_some())
        && net
            .view
            .state
            .node()
            .and_then(|it| external_ip(&it))
            .is_none()
        && let Ok(links) = HostLinks::read()
        && let Some(link) = links.with_address(net.address.known())
    {
        for route in &mut routes {
            if link.is_on_link(route.address.into()) {
                route.external = None;
            }
        }
    }
    routes
}

/// The ExternalIPs from which closed links must accept VXLAN.
pub(super) fn admitted(net: &Networking) -> BTreeSet<IpAddr> {
    if net.config.interfaces.close.is_empty() || wireguard::is_on(net) {
        return BTreeSet::new();
    }
    let external = routes(net).into_iter().filter_map(|it| it.external);
    let external = external.map(IpAddr::V4);
    external
        .filter(|it| !net.config.service_cidr.contains(*it))
        .collect()
}

/// `None` unless a path has failed, and a server saw one of its ends connect from an address that it does not report.
pub(super) fn check(net: &Networking) -> Option<Check> {
    let paths = net.paths.all();
    let failed = paths.iter().filter(|it| it.is_up == Some(false));
    let failed: BTreeSet<&str> = failed.map(|it| it.path.node.as_str()).collect();
    let (own, peers) = (net.view.state.node()?, net.view.state.peers());
    let own_source = observed(&own);
    // Two nodes with the same source have no NAT between them.
    let mut ends: Vec<&Node> = (peers.iter().map(|it| &**it))
        .filter(|it| failed.contains(name(it)) && observed(it) != own_source)
        .collect();
    if !ends.is_empty() {
        ends.insert(0, &own);
    }
    let describe = |node: &Node| {
        Some(format!(
            "node {} may be behind NAT: a server saw it connect from {}, which is neither its InternalIP nor its ExternalIP",
            name(node),
            observed(node)?
        ))
    };
    let found: Vec<_> = ends.into_iter().filter_map(describe).take(NAMED).collect();
    (!found.is_empty())
        .then(|| health::check("data path", "NAT", Health::Degraded, found.join("; "), HINT))
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}
