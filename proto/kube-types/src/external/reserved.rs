//! The addresses that belong to the cluster itself, and that no Service or `hostPort` may capture.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use pintle_util::sort::CollectTree as _;

use super::{API_SERVICE, ExternalPort, Field, UDP, namespace_of};
use crate::Object;
use crate::cidr::IpNet;

/// Annotation of [`API_SERVICE`] that only the servers write: the `ADDRESS:PORT` of their listeners, comma-separated.
pub const SERVER_ENDPOINTS: &str = "pintle.io/server-endpoints";
/// Annotation of [`API_SERVICE`] that only the servers write: `ADDRESS:PORT` of the cluster's `apiAddress`, if it has one.
pub const API_ADDRESS: &str = "pintle.io/api-address";
/// The UDP port of fencing heartbeats. A Service or `hostPort` that captured it could reset nodes.
pub const FENCING_PORT: u16 = 8474;
const DNS_NAMESPACE: &str = "kube-system";
const DNS_PORT: u16 = 53;
/// In the BPF maps of a dual-stack cluster, these stand for IPv6 addresses.
const ALIASES: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(240, 0, 0, 0)), 5),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(248, 0, 0, 0)), 6),
];

/// Why an object may not use an address. It follows the address in a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The cluster DNS address.
    #[error("is reserved for cluster DNS in namespace {DNS_NAMESPACE}")]
    Dns,
    /// A server's listener, or another port that a node depends on.
    #[error("is reserved for the cluster's servers and nodes")]
    Endpoint,
    /// A nameserver that resolves the servers' names.
    #[error("is reserved for the nameserver that resolves the cluster's servers")]
    Nameserver,
    /// A pod or Service CIDR.
    #[error("is in {0}, which is reserved for pods and ClusterIPs")]
    Cidr(IpNet),
    /// A socket or `hostPort` at one of the node's own addresses.
    #[error("is in use on the node's host")]
    HostPort,
    /// The namespace is not named, because the client may have no right to see it.
    #[error("is reserved for a load balancer of another namespace")]
    LoadBalancer,
}

/// What is reserved, as a server or a node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// Only for pods and ClusterIPs.
    pub cidrs: Vec<IpNet>,
    /// The ClusterIP of [`API_SERVICE`].
    pub api: Option<IpAddr>,
    /// The cluster DNS address.
    pub dns: Option<IpAddr>,
    /// Ports that the cluster depends on. An unspecified address stands for every local one, of both families.
    pub endpoints: BTreeSet<ExternalPort>,
    /// The nameservers of a node that reaches a server by name.
    pub nameservers: BTreeSet<IpAddr>,
    /// This node's addresses.
    pub local: BTreeSet<IpAddr>,
    /// The addresses of other nodes.
    pub peers: BTreeSet<IpAddr>,
    /// The ports that the host uses at the addresses where this node serves load balancers.
    pub host_ports: BTreeSet<ExternalPort>,
    /// Frees [`FENCING_PORT`] on the nodes' addresses.
    pub is_fencing_off: bool,
}

impl Reserved {
    /// What follows from the cluster's CIDRs, each a comma-separated list with IPv4 first.
    pub fn of_cidrs(pods: &str, services: &str) -> Self {
        let parse = |text: &str| Some(crate::cidr::parse(text)?.trunc());
        let mut cidrs: Vec<IpNet> = services.split(',').filter_map(parse).collect();
        let host = |number: usize| cidrs.first()?.hosts().nth(number - 1);
        let (api, dns) = (host(1), host(10));
        cidrs.extend(pods.split(',').filter_map(parse));
        if cidrs.iter().any(|cidr| cidr.addr().is_ipv6()) {
            cidrs.extend(ALIASES);
        }
        Self {
            cidrs,
            api,
            dns,
            ..Self::default()
        }
    }

    /// Whether the object with this key may use a port.
    pub fn check(&self, key: &str, field: Field, at: &ExternalPort) -> Result<(), Refusal> {
        let address = at.address.to_canonical();
        if field == Field::ClusterIp {
            // A Service that already has the DNS address keeps its other ports.
            let is_harmless = self.dns == Some(address) && at.port != DNS_PORT;
            return if is_harmless {
                Ok(())
            } else {
                self.check_cluster_ip(key, address)
            };
        }
        if self.dns == Some(address) {
            return self.check_cluster_ip(key, address);
        }
        if let Some(cidr) = self.cidrs.iter().find(|cidr| cidr.contains(&address)) {
            return Err(Refusal::Cidr(*cidr));
        }
        if self.is_endpoint(at) || (self.may_carry_fencing(at) && self.is_node(address)) {
            return Err(Refusal::Endpoint);
        }
        if field == Field::LoadBalancer && self.host_ports.contains(at) {
            return Err(Refusal::HostPort);
        }
        // An administrator may run the site's nameserver in the cluster.
        let is_trusted = field == Field::LoadBalancer || namespace_of(key) == DNS_NAMESPACE;
        if !is_trusted && self.is_nameserver(at) {
            return Err(Refusal::Nameserver);
        }
        Ok(())
    }

    /// Whether the Service with this key may be allocated a ClusterIP.
    pub fn check_cluster_ip(&self, key: &str, address: IpAddr) -> Result<(), Refusal> {
        if self.dns == Some(address) && namespace_of(key) != DNS_NAMESPACE {
            Err(Refusal::Dns)
        } else if self.api == Some(address) && key != API_SERVICE {
            Err(Refusal::Endpoint)
        } else {
            Ok(())
        }
    }

    /// Whether fencing heartbeats go to `at` if the address is a node's. They use only IPv4, which an unspecified address includes.
    pub fn may_carry_fencing(&self, at: &ExternalPort) -> bool {
        let address = at.address.to_canonical();
        !self.is_fencing_off
            && (at.protocol, at.port) == (UDP, FENCING_PORT)
            && (address.is_unspecified() || (address.is_ipv4() && !address.is_loopback()))
    }

    /// Whether a frontend at `at` would receive the traffic of one of the endpoints.
    pub fn is_endpoint(&self, at: &ExternalPort) -> bool {
        self.endpoints.iter().any(|endpoint| {
            (endpoint.port, endpoint.protocol) == (at.port, at.protocol)
                && self.overlap(endpoint.address, at.address)
        })
    }

    /// The same for the nameservers.
    pub fn is_nameserver(&self, at: &ExternalPort) -> bool {
        let mut nameservers = self.nameservers.iter();
        at.port == DNS_PORT && nameservers.any(|server| self.overlap(*server, at.address))
    }

    /// Whether an endpoint has this port number, which therefore cannot be open on every node.
    pub fn has_port(&self, port: u16) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.port == port)
    }

    /// Whether this is a node's address, which namespaces share by port.
    pub fn is_node(&self, address: IpAddr) -> bool {
        self.is_local(address) || self.peers.contains(&address)
    }

    /// Whether a node may add an address to its own and answer ARP or NDP for it, which takes all of its ports.
    /// [`peers`](Self::peers) do not count: a node can report any address as its own.
    pub fn may_announce(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        !(self.is_local(address)
            || self.cidrs.iter().any(|cidr| cidr.contains(&address))
            || self.endpoints.iter().any(|it| it.address == address))
    }

    /// Whether this node has the address.
    pub fn is_local(&self, address: IpAddr) -> bool {
        address.is_unspecified() || address.is_loopback() || self.local.contains(&address)
    }

    fn overlap(&self, one: IpAddr, other: IpAddr) -> bool {
        let (one, other) = (one.to_canonical(), other.to_canonical());
        one == other
            || (one.is_unspecified() && self.is_local(other))
            || (other.is_unspecified() && self.is_local(one))
    }
}

/// The endpoints in a value of [`SERVER_ENDPOINTS`].
pub fn server_endpoints(annotation: &str) -> impl Iterator<Item = ExternalPort> {
    let parsed = annotation.split(',').filter_map(|text| text.parse().ok());
    parsed.map(ExternalPort::tcp)
}

/// The endpoints that [`API_SERVICE`] lists, if it exists.
pub fn published_endpoints(service: Option<&Object>) -> BTreeSet<ExternalPort> {
    let annotation = service.and_then(|service| service.annotation(SERVER_ENDPOINTS));
    server_endpoints(annotation.unwrap_or_default()).collect_tree()
}

#[cfg(test)]
mod tests {
    use super::Field::{ClusterIp, ExternalIp, HostPort, LoadBalancer, NodePort};
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// A server at 192.0.2.1 whose Raft port is bound to all addresses.
    fn server() -> Reserved {
        let endpoints = "192.0.2.1:6443,0.0.0.0:2380,192.0.2.2:31000,[2001:db8::2]:6443";
        Reserved {
            endpoints: server_endpoints(endpoints).collect(),
            nameservers: [ip("192.0.2.53")].into(),
            local: [ip("192.0.2.1"), ip("2001:db8::1")].into(),
            peers: [ip("192.0.2.3")].into(),
            ..Reserved::of_cidrs("10.244.0.0/16,fd00:244::/48", "10.96.0.0/16,fd00:96::/108")
        }
    }

    #[test]
    fn only_what_the_cluster_depends_on_is_reserved() {
        for (key, field, at, is_allowed) in [
            ("a/s", ClusterIp, "10.96.0.10:53", false),
            ("a/s", ClusterIp, "10.96.0.10:80", true),
            ("a/s", ExternalIp, "10.96.0.10:80", false),
            ("kube-system/dns", ClusterIp, "10.96.0.10:53", true),
            ("kube-system/dns", ExternalIp, "10.96.0.10:53", true),
            ("kube-system/dns", ExternalIp, "10.96.0.11:53", false),
            ("default/s", ClusterIp, "10.96.0.1:443", false),
            (API_SERVICE, ClusterIp, "10.96.0.1:443", true),
            ("a/s", LoadBalancer, "[fd00:244::9]:80", false),
            ("a/s", HostPort, "[::ffff:10.244.0.9]:80", false),
            ("a/s", ExternalIp, "240.0.0.2:80", false),
            ("a/s", ExternalIp, "251.255.255.255:80", false),
            ("a/s", ExternalIp, "192.0.2.1:6443", false),
            ("a/s", ExternalIp, "192.0.2.1:443", true),
            ("a/s", ExternalIp, "192.0.2.3:6443", true),
            ("a/s", ExternalIp, "[2001:DB8:0::2]:6443", false),
            ("a/s", ExternalIp, "[2001:db8::1]:2380", false),
            ("a/s", HostPort, "127.0.0.1:2380", false),
            ("a/s", HostPort, "0.0.0.0:6443", false),
            ("a/s", NodePort, "0.0.0.0:31000", true),
            ("a/s", ExternalIp, "192.0.2.53:53", false),
            ("a/s", LoadBalancer, "192.0.2.53:53", true),
            ("a/s", HostPort, "0.0.0.0:53", true),
        ] {
            let parsed: std::net::SocketAddr = at.parse().unwrap();
            let port = ExternalPort {
                address: parsed.ip(),
                ..ExternalPort::tcp(parsed)
            };
            let verdict = server().check(key, field, &port);
            assert_eq!(verdict.is_ok(), is_allowed, "{key} {field:?} {at}");
        }
    }

    #[test]
    fn no_tenant_captures_the_fencing_port() {
        for (field, protocol, is_allowed) in [
            (ExternalIp, "UDP", false),
            (HostPort, "UDP", false),
            (LoadBalancer, "UDP", false),
            (ExternalIp, "TCP", true),
        ] {
            let at = ExternalPort::new(ip("192.0.2.3"), FENCING_PORT.into(), Some(protocol));
            let verdict = server().check("a/s", field, &at.unwrap());
            assert_eq!(verdict.is_ok(), is_allowed, "{field:?} {protocol}");
        }
    }

    #[test]
    fn the_fencing_port_is_free_where_fencing_does_not_use_it() {
        for (address, is_used) in [
            ("0.0.0.0", true),
            ("192.0.2.1", true),
            ("192.0.2.240", false),
            ("127.0.0.1", false),
            ("2001:db8::1", false),
        ] {
            let at = ExternalPort::new(ip(address), FENCING_PORT.into(), Some("UDP")).unwrap();
            let mut node = server();
            assert_eq!(node.check("a/s", HostPort, &at).is_err(), is_used, "{at}");
            node.is_fencing_off = true;
            assert_eq!(node.check("a/s", HostPort, &at), Ok(()));
        }
    }

    #[test]
    fn addresses_of_the_cluster_are_not_announced() {
        for address in ["192.0.2.1", "192.0.2.2", "10.244.1.5", "::"] {
            assert!(!server().may_announce(ip(address)), "{address}");
        }
        assert!(server().may_announce(ip("192.0.2.240")));
        assert!(server().may_announce(ip("192.0.2.3")));
    }
}
