//! Follows the `podCIDR` of this node's Node.
//!
//! The field is immutable, but the Node may be deleted, or be missing from a restored snapshot, and its successor may
//! get another one. The checkpoint's may therefore belong to another node by now.

use std::net::{Ipv4Addr, Ipv6Addr};

use pintle_view::health::{State, Subsystem};

use super::Networking;
use crate::cidr::{CidrError, ClusterCidr};

/// The node's `podCIDR`, or why it has none.
pub(super) fn current(net: &Networking) -> Result<ClusterCidr, Option<String>> {
    if let Some(fixed) = net.config.pod_cidr {
        return Ok(fixed);
    }
    let of_node = || {
        let spec = net.view.state.node()?.spec.clone()?;
        let all = spec.pod_cidrs.filter(|all| !all.is_empty());
        all.map(|all| all.join(",")).or(spec.pod_cidr)
    };
    let text = of_node().ok_or(None)?;
    text.parse()
        .map_err(|error: CidrError| Some(format!("PodCIDR `{text}`: {error}")))
}

/// The node's pod gateways, also before the network is built.
pub(super) fn gateways(net: &Networking) -> Option<(Ipv4Addr, Option<Ipv6Addr>)> {
    if let Some(network) = net.slot.get() {
        return Some((network.gateway(), network.gateway_6()));
    }
    let ClusterCidr { v4, v6 } = current(net).ok()?;
    // Only IPv6 counts the network address as a host.
    Some((v4.hosts().next()?, v6.and_then(|it| it.hosts().nth(1))))
}

fn is_assigned(net: &Networking, cidr: ClusterCidr) -> bool {
    current(net) == Ok(cidr)
}

/// Waits until the node has a `podCIDR`.
pub(super) async fn assigned(net: &Networking) -> ClusterCidr {
    let mut changes = net.view.state.watch_node();
    loop {
        match current(net) {
            Ok(cidr) => return cidr,
            Err(Some(problem)) => net.view.health.fail(Subsystem::Network, problem),
            Err(None) => {}
        }
        // `net` keeps the sender alive.
        let _open = changes.changed().await;
    }
}

/// Waits until the node has another `podCIDR` than `built`, and returns it. Pods are connected, and the node is Ready,
/// only while it has that one.
pub(super) async fn replaced(
    net: &Networking,
    built: ClusterCidr,
    on_usable: impl Fn(),
) -> ClusterCidr {
    let mut changes = net.view.state.watch_node();
    loop {
        if is_assigned(net, built) {
            net.slot.suspend(false);
            net.view.health.set(Subsystem::Network, State::Ok);
            on_usable();
        }
        while is_assigned(net, built) {
            let _open = changes.changed().await;
        }
        net.slot.suspend(true);
        let problem = format!(
            "the podCIDR {} is no longer assigned to this node",
            built.v4
        );
        net.view.health.fail(Subsystem::Network, problem);
        let cidr = assigned(net).await;
        if cidr != built {
            return cidr;
        }
    }
}
