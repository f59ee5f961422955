//! Applies changes of the other nodes' addresses without a look at the other addresses, or at Services elsewhere.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use pintle_view::journal::Changes;

use super::Synchroniser;
use crate::service::{PeerRole, ServiceStatus};

impl Synchroniser {
    /// Returns the state afterwards, unless it is the same as before.
    pub(crate) fn set_peers(&mut self, peers: Changes<IpAddr, PeerRole>) -> Option<ServiceStatus> {
        let (mut concerned, mut is_written) = (BTreeSet::new(), true);
        for (address, role) in peers.against(self.peers.keys()) {
            let before = self.peers.remove(&address);
            self.peers.extend(role.map(|it| (address, it)));
            if before != role {
                concerned.extend(self.cluster.set_peer(address, role == Some(PeerRole::Node)));
                is_written = is_written && self.write_peer(address, role.is_some());
            }
        }
        let is_done = is_written && concerned.is_empty() && !self.site.aliases.are_many();
        if is_done || self.table.is_none() {
            return None;
        }
        self.tell_addresses(!is_written);
        self.write(concerned);
        Some(self.apply([]))
    }

    /// False if all addresses have to be compared, which also reports a write that fails again.
    fn write_peer(&self, address: IpAddr, is_peer: bool) -> bool {
        let (Some(table), Some(uplink)) = (&self.table, &self.uplink) else {
            return true;
        };
        if uplink.addresses.contains(&address) || address == Ipv4Addr::LOCALHOST {
            return true;
        }
        let is_external = |wire| {
            table.is_external(wire) || !is_peer && self.cluster.nodes().has_further_address(address)
        };
        let written = self.data_path.set_peer(address, is_peer, is_external);
        self.nowhere.is_none() && matches!(written, Ok(true))
    }
}
