//! The addresses and ports, which are the same in both clusters. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use super::history::{Family, Node, Port};

/// The CIDRs of a purpose, IPv4 first.
pub(super) type Cidrs = [&'static str; 2];

pub(super) const POD_CIDRS: Cidrs = ["10.244.0.0/16", "fd00:244::/48"];
pub(super) const SERVICE_CIDRS: Cidrs = ["10.96.0.0/16", "fd00:96::/108"];
pub(super) const BALANCER_CIDRS: Cidrs = ["198.18.64.0/20", "2001:db8:64::/64"];
pub(super) const EXTERNAL_CIDRS: Cidrs = ["198.18.96.0/20", "2001:db8:96::/64"];
/// The clients of bursts, which the first outside machine has.
pub(super) const BURST_CIDRS: Cidrs = ["198.19.0.0/16", "2001:db8:19::/64"];
/// The API server's address on the links that kube-proxy uses.
pub(super) const API_IP: &str = "198.18.9.9";

pub(super) const SERVICE_PORT: u16 = 80;
/// The hosts' ephemeral ports, which leave out the ports of the slots.
pub(super) const EPHEMERAL_PORTS: &str = "41000 60999";
/// The UDP NodePorts of a Service that no client uses. They are many, so that a randomly chosen port is often one of them.
pub(super) const BYSTANDER_PORTS: Range<u16> = 32_720..32_768;
/// The judge assigns these, because a port that the API allocates could be a later slot's NodePort.
pub(super) const HEALTH_CHECK_PORTS: Range<u16> = 32_000..32_720;

/// The addresses and ports of one history. A pair of clusters uses each slot once.
#[derive(Clone, Copy)]
pub(super) struct Slot(pub(super) u16);

impl Slot {
    pub(super) const COUNT: u16 = 1000;
    /// The slot of the judge's own Services.
    pub(super) const OWN: Self = Self(Self::COUNT);

    fn number(self, service: u8) -> u16 {
        2 * self.0 + u16::from(service)
    }

    pub(super) fn name(self, service: u8) -> String {
        format!("slot-{}-{service}", self.0)
    }

    pub(super) fn port(self, port: Port) -> u16 {
        match port {
            Port::Any => 0,
            Port::Backend => 14_000 + self.0,
            Port::Host => 16_000 + self.0,
            Port::Node(service) => 30_000 + self.number(service),
            Port::Fixed => 40_000 + self.0,
            Port::High => 62_000 + self.0,
            // Pintle's nodes have the port of DNS.
            Port::Low if 1_023 - self.0 == 53 => 1,
            Port::Low => 1_023 - self.0,
        }
    }

    /// A Service's address in these CIDRs.
    pub(super) fn ip(self, cidrs: Cidrs, family: Family, service: u8) -> IpAddr {
        nth(cidrs[family.index()], 256 + self.number(service))
    }
}

/// The address at an offset in a CIDR.
pub(super) fn nth(cidr: &str, offset: u16) -> IpAddr {
    let network = cidr.split('/').next().and_then(|it| it.parse().ok());
    match network.expect("the judge's CIDRs are valid") {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() + u32::from(offset)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() + u128::from(offset)).into(),
    }
}

pub(super) fn node_ips(node: Node) -> [IpAddr; 2] {
    ["198.18.0.0/24", "2001:db8::/64"].map(|it| nth(it, node as u16 + 1))
}

pub(super) fn outside_ips(number: u8) -> [IpAddr; 2] {
    ["198.18.1.0/24", "2001:db8:1::/64"].map(|it| nth(it, u16::from(number) + 1))
}
