//! Applies the ServiceCIDRs that were added to the cluster: their routes, and their entries in the data path.
//!
//! The API has checked them. A node checks again against what only it may know, such as the address of its server.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use pintle_kube_types::cidr::overlaps;
use pintle_proto::admin::{Check, Health};
use pintle_supervisor::work;
use pintle_util::error::chain;
use pintle_view::health;

use super::network::RETRY;
use super::{Config, Networking};
use crate::network::Network;

/// The added CIDRs of the cluster's IP families, without those that add no address.
fn added(net: &Networking) -> Option<Vec<IpNet>> {
    let mut cidrs = net.view.state.watch_service_cidrs().borrow().clone()?;
    let first = net.config.service_cidr;
    cidrs.retain(|cidr| {
        (cidr.addr().is_ipv4() || net.config.is_dual_stack())
            && !first.iter().any(|it| it.contains(cidr))
    });
    Some(cidrs)
}

/// What a CIDR would capture on this node.
fn conflict(net: &Networking, cidr: IpNet) -> Option<String> {
    let Config {
        cluster_cidr,
        servers,
        ..
    } = &*net.config;
    if let Some(pods) = cluster_cidr.iter().find(|it| overlaps(*it, cidr)) {
        return Some(format!("{cidr} overlaps the pod CIDR {pods}"));
    }
    let servers = servers
        .iter()
        .filter_map(|it| it.parse::<SocketAddr>().ok());
    let mut needed: Vec<IpAddr> = servers.map(|it| it.ip()).collect();
    needed.extend(net.address.all());
    let address = needed.into_iter().find(|it| cidr.contains(it))?;
    Some(format!(
        "{cidr} contains {address}, the address of this node or of its server"
    ))
}

/// The added CIDRs that this node applies.
pub(super) fn served(net: &Networking) -> Vec<IpNet> {
    let mut cidrs = added(net).unwrap_or_default();
    cidrs.retain(|it| conflict(net, *it).is_none());
    cidrs
}

/// A line of `pintle status` while the node leaves out a CIDR.
pub(super) fn check(net: &Networking) -> Option<Check> {
    let cidrs = added(net)?.into_iter();
    let detail = cidrs
        .filter_map(|it| conflict(net, it))
        .collect::<Vec<_>>()
        .join("; ");
    let hint = "this node translates those ClusterIPs only at the socket; delete the ServiceCIDR or change the address";
    (!detail.is_empty())
        .then(|| health::check("node", "ServiceCIDRs", Health::Degraded, detail, hint))
}

pub(super) async fn follow(net: &Networking, network: &Network) {
    const ACTION: &str = "apply the ServiceCIDRs";
    let mut changes = net.view.state.watch_service_cidrs();
    let mut moves = net.address.watch();
    loop {
        // Until they are known, the pinned map has those of the previous agent.
        let is_known = changes.borrow_and_update().is_some();
        if is_known && let Err(error) = work(network.set_service_cidrs(served(net))).await {
            let message = format!("failed to apply the ServiceCIDRs: {}", chain(&error));
            tracing::error!("{message}");
            pintle_supervisor::retrying(ACTION, &chain(&error), RETRY.max);
            net.view.warn("ServiceCIDRsFailed", message);
            tokio::time::sleep(RETRY.max).await;
            continue;
        }
        pintle_supervisor::repaired(ACTION);
        tokio::select! {
            Ok(()) = changes.changed() => {}
            Ok(()) = moves.changed() => {}
            else => return,
        }
    }
}
