//! The frontends of this node that the other nodes are to translate for their pods.

use std::net::IpAddr;

use pintle_ebpf_abi::OUTSIDE;
use pintle_kube_types::external::ExternalPort;
use pintle_kube_types::node_frontends::{MAX_ADDRESSES, MAX_PORTS, NodeFrontends, Target};
use pintle_util::sort::CollectTree as _;

use super::Synchroniser;
use crate::service::cluster::{ClusterServices, Owner};
use crate::service::datapath::FurtherAddresses;
use crate::service::desired::{DesiredPort, Site};

/// Those among an owner's ports.
pub(super) fn frontends(
    owner: &Owner,
    ports: &[DesiredPort],
    cluster: &ClusterServices,
    site: &Site,
) -> Vec<(ExternalPort, Target)> {
    let mut reported = Vec::new();
    for port in ports {
        for key in port.frontends.iter().filter(|key| key.scope == OUTSIDE) {
            let at = ExternalPort {
                address: site.aliases.address(key.address),
                port: u16::from_be(key.port),
                protocol: key.protocol,
            };
            let target = match (owner, port.backends.first()) {
                (Owner::Pod(_), Some(backend)) => Target::Pod(site.socket_address(*backend)),
                (Owner::Service(key), _) if cluster.serves_alone(key, at.address) => {
                    Target::Service(key.clone())
                }
                _ => continue,
            };
            reported.push((at, target));
        }
    }
    reported
}

impl Synchroniser {
    /// `None` before the first sync, and while the node has no links: the previous report then stays.
    pub(in crate::service) fn frontends(&self) -> Option<NodeFrontends> {
        let uplink = self.uplink.as_ref().filter(|_| self.table.is_some())?;
        let mut addresses = uplink.addresses.clone();
        addresses.remove(&IpAddr::V4(uplink.address));
        addresses.retain(|it| it.is_ipv4() || self.data_path.is_dual_stack());
        let ports = self.reported.values().flatten().cloned().collect_tree();
        Some(NodeFrontends { addresses, ports })
    }

    /// Says which limit keeps some of the nodes' frontends from being translated.
    pub(super) fn excess(&self) -> Option<String> {
        let report = self.frontends().filter(|_| self.cluster.has_nodes())?;
        let (limit, what) = if report.ports.len() > MAX_PORTS {
            (MAX_PORTS, "host ports and load balancer ports of this node")
        } else if report.addresses.len() > MAX_ADDRESSES {
            (MAX_ADDRESSES, "secondary addresses of this node")
        } else if self.further.addresses.len() > FurtherAddresses::LIMIT {
            let what = "ExternalIPs and secondary addresses of other nodes";
            (FurtherAddresses::LIMIT, what)
        } else {
            return None;
        };
        Some(format!(
            "only the first {limit} {what} are translated for pods, so policies cannot see both pods at the others"
        ))
    }
}
