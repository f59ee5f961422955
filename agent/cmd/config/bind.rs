//! The listen address of a server that names none.
//!
//! It is loopback, unless `apiAddress` or `--join` shows that other machines must reach the server. The result is stored
//! like a given one.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use pintle_datapath::links::HostLinks;
use pintle_util::error::chain;

use super::flags::Up;
use super::stored::Stored;
use super::{ConfigError, ConfigFile};

/// Sets `bind` in `file` if it would otherwise be loopback by default.
pub(super) fn fill(file: &mut ConfigFile, up: &Up, stored: &Stored) -> Result<(), ConfigError> {
    let last = stored.server().filter(|_| !up.reconfigure);
    if up.bind.or(file.server.bind).is_some() || last.is_some_and(|it| !it.bind.is_loopback()) {
        return Ok(());
    }
    let node_ip = up.node_ip.or(file.machine.node_ip);
    file.server.bind = match (&up.join, up.api_address.or(file.cluster.api_address)) {
        // The join reports a server that cannot be reached.
        (Some(server), _) => {
            source_towards(server).map(|own| node_ip.filter(|_| !own.is_loopback()).unwrap_or(own))
        }
        (None, Some(address)) => Some(node_ip.map_or_else(|| neighbour_of(address), Ok)?),
        (None, None) => None,
    };
    Ok(())
}

/// Connecting a UDP socket looks up the route and sends nothing.
fn source_towards(server: &str) -> Option<IpAddr> {
    let server = server
        .to_socket_addrs()
        .ok()?
        .find(std::net::SocketAddr::is_ipv4)?;
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// This machine's address on the subnet of the API's. The default route is no substitute: a typo would open the API there.
pub(crate) fn neighbour_of(address: IpAddr) -> Result<IpAddr, ConfigError> {
    let invalid = |reason: &str| ConfigError::Field {
        field: "apiAddress (--api-address)",
        reason: format!("invalid address {address}: {reason}"),
    };
    let links = HostLinks::read().map_err(|error| invalid(&chain(&error)))?;
    if let Some(link) = links.with_address(address) {
        return Err(invalid(&format!(
            "{} has it; expected an unused address",
            link.name
        )));
    }
    let mut own = links
        .usable()
        .filter(|(link, _)| link.kind.has_ethernet_header());
    let own = own.find(|(_, it)| {
        address.is_ipv4() && it.subnet.network() < address && address < it.subnet.broadcast()
    });
    own.map(|(_, it)| it.ip).ok_or_else(|| {
        invalid("expected an unused IPv4 address on an Ethernet subnet of this machine")
    })
}
