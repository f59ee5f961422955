//! The ports that external clients can connect to, as the maps have them. Pure.

use std::fmt;
use std::net::SocketAddr;

use pintle_ebpf_abi::{ANYWHERE, ANYWHERE_6, INSIDE, OUTSIDE};

use super::aliases::AliasBook;
use super::desired::{Family, TCP};
use super::table::Table;

/// The backends of a port that stand for all of them.
const SAMPLED: usize = 4;

/// A NodePort, a `hostPort`, or a port at an external address or a routed ClusterIP.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExposedPort {
    /// Such as `Service default/web`.
    pub(crate) owner: String,
    /// The unspecified address stands for all of the node's.
    pub(crate) frontend: SocketAddr,
    pub(crate) protocol: u8,
    pub(crate) backends: Vec<SocketAddr>,
    /// Whether Pintle's accept rule matches its connections.
    pub(crate) is_marked: bool,
}

impl fmt::Display for ExposedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.protocol == TCP { "TCP" } else { "UDP" };
        write!(f, "{protocol} {} of {}", self.frontend, self.owner)
    }
}

/// ClusterIPs count only if `has_routed_clients`.
pub(super) fn list(
    table: &Table,
    aliases: &AliasBook,
    has_routed_clients: bool,
) -> Vec<ExposedPort> {
    let mut ports = Vec::new();
    for (owner, key, slots) in table.owned_frontends() {
        let (address, is_external) = match key.address {
            ANYWHERE => (Family::V4.unspecified(), true),
            ANYWHERE_6 => (Family::V6.unspecified(), true),
            address => (aliases.address(address), table.is_external(address)),
        };
        let is_cluster_ip = key.scope == INSIDE && !is_external && !address.is_loopback();
        if key.scope == OUTSIDE || is_cluster_ip && has_routed_clients {
            let backends = slots.iter().flatten().take(SAMPLED);
            let backends = backends.map(|it| (aliases.address(it.address), u16::from_be(it.port)));
            ports.push(ExposedPort {
                owner: owner.to_string(),
                frontend: SocketAddr::new(address, u16::from_be(key.port)),
                protocol: key.protocol,
                backends: backends.map(SocketAddr::from).collect(),
                is_marked: table.is_marked(key),
            });
        }
    }
    ports.sort_unstable();
    ports
}
