//! The node's leases, as NetworkPolicy needs them.

use std::net::IpAddr;
use std::sync::Arc;

use pintle_kube_types::node_session::StaleNodes;
use tokio::sync::Notify;

use super::{Node, containers};
use crate::link_names::link_name;
use crate::netlink::Netlink;
use crate::network::NetworkError;
use crate::network::ipam::{Ipam, Listed};
use crate::network::policy::{Lease, Leases};

/// The length of the ID of a CRI client's sandbox, which no pod's UID has.
const SANDBOX_ID_LENGTH: usize = 64;

impl Node {
    /// Leases an address before the pod is connected. Returns whether another node may know an earlier pod at it.
    pub(in crate::network) fn lease(
        &self,
        uid: &str,
        listed: &Listed,
    ) -> Result<bool, NetworkError> {
        let ipam = &mut self.state.lock().ipam;
        let address = ipam.lease_among(uid, listed)?;
        Ok(!ipam.quarantine.exposure(address).is_empty())
    }

    /// Those of addresses in quarantine, and all that belong to no pod.
    pub(in crate::network) fn policy_leases(&self) -> Leases {
        let ipam = &self.state.lock().ipam;
        let mut leases = Leases::new();
        for (uid, address) in ipam.leases() {
            let exposure = ipam.quarantine.exposure(*address);
            let is_pod = !containers::is_container(uid) && uid.len() != SANDBOX_ID_LENGTH;
            if !is_pod || !exposure.is_empty() {
                let second = self.ipv6_of(*address).map(|(it, _)| IpAddr::V6(it));
                let lease = Lease {
                    addresses: [IpAddr::V4(*address)].into_iter().chain(second).collect(),
                    is_pod,
                    exposure,
                };
                leases.insert(uid.clone(), lease);
            }
        }
        leases
    }

    /// Returns whether an address is still in quarantine.
    pub(in crate::network) fn set_stale_nodes(
        &self,
        nodes: StaleNodes,
        listed: &Listed,
    ) -> Result<bool, NetworkError> {
        let ipam = &mut self.state.lock().ipam;
        ipam.set_stale_nodes(nodes, listed)?;
        Ok(!ipam.quarantine.is_empty())
    }

    /// Notified when an address enters the quarantine.
    pub(in crate::network) fn quarantined(&self) -> Arc<Notify> {
        self.state.lock().ipam.quarantine.entered.clone()
    }
}

/// Releases the addresses of pods that have lost their interfaces, so that CNI plugins connect them next.
pub(super) fn release_unconnected(
    ipam: &mut Ipam,
    netlink: &mut Netlink,
    instance: &str,
) -> Result<(), NetworkError> {
    let uids: Vec<String> = ipam.leases().map(|(uid, _)| uid.clone()).collect();
    for uid in uids {
        if netlink.link(&link_name(instance, &uid))?.is_none() {
            ipam.release(&uid)?;
        }
    }
    Ok(())
}
