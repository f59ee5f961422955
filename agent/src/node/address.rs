//! Where the node is: the address it tells the cluster and its pods.
//!
//! Watches the kernel's routes, each time the heartbeat looks: an address that came by DHCP or a
//! move to another network changes while the agent runs. Changes nothing. Who reacts next: the
//! Node's status, by which the other nodes set their routes, and the status of pods.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use parking_lot::RwLock;
use pintle_datapath::service::Uplink;

/// The address. Cheap to clone; clones are the same address.
#[derive(Clone, Debug)]
pub struct NodeAddress {
    rule: Rule,
    /// Whether the node has one of IPv6 too, on the same interface.
    dual_stack: bool,
    known: Arc<RwLock<IpAddr>>,
    second: Arc<RwLock<Option<IpAddr>>>,
}

/// How it is found.
#[derive(Clone, Copy, Debug)]
enum Rule {
    Fixed,
    /// The one from which the machine reaches a server.
    Towards(SocketAddr),
    DefaultRoute,
}

impl NodeAddress {
    /// The one that was given, else that from which a server is reached, else that of the default route.
    pub fn of(given: Option<IpAddr>, server: Option<SocketAddr>) -> Self {
        match (given, server) {
            (Some(address), _) => Self::fixed(address),
            (None, Some(server)) => Self::towards(server),
            (None, None) => Self::of_default_route(),
        }
    }

    /// This one, whatever the kernel says.
    pub fn fixed(address: IpAddr) -> Self {
        Self::new(Rule::Fixed, address)
    }

    /// The one from which this machine reaches a server of its cluster, else that of the default
    /// route.
    pub fn towards(server: SocketAddr) -> Self {
        Self::found(Rule::Towards(server))
    }

    /// The source address of the default route.
    pub fn of_default_route() -> Self {
        Self::found(Rule::DefaultRoute)
    }

    fn found(rule: Rule) -> Self {
        let address = Self::new(rule, IpAddr::V4(Ipv4Addr::LOCALHOST));
        address.look();
        address
    }

    fn new(rule: Rule, address: IpAddr) -> Self {
        Self {
            rule,
            dual_stack: false,
            known: Arc::new(RwLock::new(address)),
            second: Arc::default(),
        }
    }

    /// With the IPv6 address that is on the same interface, for a cluster that has both.
    #[must_use]
    pub fn with_second(self, dual_stack: bool) -> Self {
        let address = Self { dual_stack, ..self };
        address.look();
        address
    }

    /// All of them, as they were when somebody looked last; the one that counts first.
    pub fn all(&self) -> Vec<IpAddr> {
        let second = *self.second.read();
        [self.known()].into_iter().chain(second).collect()
    }

    /// As it was when somebody looked last.
    pub fn known(&self) -> IpAddr {
        *self.known.read()
    }

    /// As it is now. A machine that has lost its network keeps the address it had.
    pub fn look(&self) -> IpAddr {
        let found = match self.rule {
            Rule::Fixed => None,
            Rule::Towards(server) => source_towards(server).or_else(of_default_route),
            Rule::DefaultRoute => of_default_route(),
        };
        let mut known = self.known.write();
        if let Some(found) = found.filter(|found| *found != *known) {
            if !known.is_loopback() {
                tracing::info!(before = %known, now = %found, "node IP changed");
            }
            *known = found;
        }
        if self.dual_stack {
            let second = Uplink::of(*known).and_then(|uplink| uplink.address_6);
            *self.second.write() = second.map(IpAddr::V6);
        }
        *known
    }
}

fn of_default_route() -> Option<IpAddr> {
    // Addresses of documentation (RFC 5737, RFC 3849): nobody is there.
    let v4 = SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 9));
    let v6 = SocketAddr::from((Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9));
    source_towards(v4).or_else(|| source_towards(v6))
}

/// The source address of packets there: asked of the kernel by connecting a datagram socket,
/// which sends nothing.
fn source_towards(server: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(server).ok()?;
    let address = socket.local_addr().ok()?.ip();
    Some(address).filter(|address| !address.is_unspecified() && !address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixed_address_stays_and_loopback_is_none() {
        let fixed = NodeAddress::fixed(IpAddr::from([192, 0, 2, 7]));
        assert_eq!(fixed.look(), IpAddr::from([192, 0, 2, 7]));
        assert_eq!(source_towards(SocketAddr::from(([127, 0, 0, 1], 9))), None);
    }
}
