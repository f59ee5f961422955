//! The addresses of the other nodes, which the links, the maps, the claims of Services and BGP follow. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use pintle_view::journal::{Changes, Cursor, Journal};

/// What an address is to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRole {
    /// An InternalIP. The node may forward connections from it.
    Node,
    /// The ExternalIP from which a node behind NAT sends VXLAN to a closed link. It reserves nothing.
    Gateway,
}

/// See the module's description. Nodes may share an address.
#[derive(Debug, Default)]
pub struct PeerAddresses {
    by_node: BTreeMap<String, Vec<(IpAddr, PeerRole)>>,
    users: BTreeMap<IpAddr, Users>,
    journal: Journal<IpAddr>,
}

/// The number of nodes for each [`PeerRole`].
#[derive(Debug, Default)]
struct Users([usize; 2]);

impl Users {
    fn role(&self) -> Option<PeerRole> {
        match self.0 {
            [0, 0] => None,
            [0, _] => Some(PeerRole::Gateway),
            _ => Some(PeerRole::Node),
        }
    }
}

impl PeerAddresses {
    /// Replaces the addresses of some nodes. Returns whether the role of any address may have changed.
    pub(crate) fn apply(&mut self, nodes: Changes<String, Vec<(IpAddr, PeerRole)>>) -> bool {
        let before = self.journal.end();
        for (node, new) in nodes.against(self.by_node.keys()) {
            let old = self.by_node.remove(&node);
            for (addresses, step) in [(&new, 1), (&old, -1)] {
                for &(address, role) in addresses.iter().flatten() {
                    self.count(address, role, step);
                }
            }
            self.by_node.extend(new.map(|it| (node, it)));
        }
        self.journal.end() != before
    }

    fn count(&mut self, address: IpAddr, role: PeerRole, step: isize) {
        let users = self.users.entry(address).or_default();
        let before = users.role();
        let count = &mut users.0[usize::from(role == PeerRole::Gateway)];
        *count = count.saturating_add_signed(step);
        let after = users.role();
        if after.is_none() {
            self.users.remove(&address);
        }
        if after != before {
            self.journal.record(address);
        }
    }

    /// The addresses whose role has changed after `cursor`.
    pub(crate) fn since(&self, cursor: &mut Cursor) -> Changes<IpAddr, PeerRole> {
        self.journal.read(cursor, &self.users, Users::role)
    }

    /// The InternalIPs in a subnet.
    pub(crate) fn within(&self, subnet: IpNet) -> impl Iterator<Item = IpAddr> {
        let all = self.users.range(subnet.network()..=subnet.broadcast());
        let nodes = all.filter(|(_, users)| users.role() == Some(PeerRole::Node));
        nodes.map(|(address, _)| *address)
    }

    /// One node for each address.
    #[cfg(test)]
    pub(crate) fn of(addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let node = |address: IpAddr| (address.to_string(), vec![(address, PeerRole::Node)]);
        let mut all = Self::default();
        all.apply(Changes::complete(addresses.into_iter().map(node)));
        all
    }
}
