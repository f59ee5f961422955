//! Addresses and ports at which Services are reached, and whose each one is.
//!
//! Pure. [`Claims::check`] says who may use an address: admission refuses a write by it, and nodes apply it again to
//! what is stored. Among the Services that may use a port, the one with that ClusterIP owns it, or else the one that
//! [asked first](Queues).
//! [`Usage`] limits how many addresses and ports a Service or namespace has.

mod claims;
mod queue;
mod reserved;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServicePort, ServiceSpec};
use pintle_util::sort::CollectTree as _;

pub use claims::{Claim, Claims};
pub use queue::{Places, QUEUE_PLACES, Queues, Standing};
pub use reserved::{
    API_ADDRESS, FENCING_PORT, Refusal, Reserved, SERVER_ENDPOINTS, published_endpoints,
    server_endpoints,
};
pub use usage::{Excess, Usage};

/// The key of the API's Service.
pub const API_SERVICE: &str = "default/kubernetes";
/// The protocol number of TCP.
pub const TCP: u8 = 6;
const UDP: u8 = 17;

/// The field in which an object names an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// `spec.clusterIPs`.
    ClusterIp,
    /// A `nodePort`, at the unspecified address.
    NodePort,
    /// `spec.externalIPs`.
    ExternalIp,
    /// `status.loadBalancer.ingress`.
    LoadBalancer,
    /// A pod's `hostPort`, at its `hostIP` or the unspecified address.
    HostPort,
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ClusterIp => "spec.clusterIPs",
            Self::NodePort => "nodePort",
            Self::ExternalIp => "spec.externalIPs",
            Self::LoadBalancer => "status.loadBalancer.ingress",
            Self::HostPort => "hostPort",
        })
    }
}

/// Where clients ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ExternalPort {
    /// The unspecified one stands for all addresses of a node.
    pub address: IpAddr,
    /// The port there.
    pub port: u16,
    /// Number of the protocol.
    pub protocol: u8,
}

impl ExternalPort {
    /// From the fields of an object; `None` for a port or protocol that nodes do not translate.
    pub fn new(address: IpAddr, port: i32, protocol: Option<&str>) -> Option<Self> {
        Some(Self {
            address,
            port: u16::try_from(port).ok().filter(|port| *port != 0)?,
            protocol: protocol_number(protocol)?,
        })
    }

    /// The same for a `hostPort`. `hostIP` is not validated, so one that does not parse counts as every address.
    pub fn of_host(host_ip: &str, port: i32, protocol: Option<&str>) -> Option<Self> {
        let address = host_ip.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Self::new(address.to_canonical(), port, protocol)
    }

    /// A TCP port.
    pub fn tcp(at: SocketAddr) -> Self {
        Self {
            address: at.ip().to_canonical(),
            port: at.port(),
            protocol: TCP,
        }
    }
}

impl fmt::Display for ExternalPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.protocol == UDP { "UDP" } else { "TCP" };
        let at = SocketAddr::new(self.address, self.port);
        write!(f, "{at} ({protocol})")
    }
}

/// The protocol's number, for those that nodes translate.
pub fn protocol_number(name: Option<&str>) -> Option<u8> {
    match name.unwrap_or("TCP") {
        "TCP" => Some(TCP),
        "UDP" => Some(UDP),
        _ => None,
    }
}

/// Addresses inside the cluster; headless Services have none.
pub fn cluster_addresses(spec: &ServiceSpec) -> BTreeSet<IpAddr> {
    if spec.type_.as_deref() == Some("ExternalName") {
        return BTreeSet::new();
    }
    let listed = spec.cluster_ips.iter().flatten();
    let mut texts: Vec<&String> = listed.collect();
    if texts.is_empty() {
        texts.extend(&spec.cluster_ip);
    }
    // "None" (headless) does not parse.
    parse(texts)
}

/// The namespace in a key `namespace/name`.
pub fn namespace_of(key: &str) -> &str {
    key.split_once('/').map_or("", |(namespace, _)| namespace)
}

/// How a message for `namespace` refers to the Service with this key. It names none of another namespace.
pub fn describe_service(key: &str, namespace: &str) -> String {
    if namespace_of(key) == namespace {
        format!("Service {key}")
    } else {
        "a Service of another namespace".to_owned()
    }
}

/// The `externalIPs` and load-balancer addresses that nodes serve; one that is both is the load balancer's. A stored
/// Service beyond [`Usage::SERVICE`] has none.
pub fn external_addresses(service: &Service) -> BTreeMap<IpAddr, Field> {
    if Usage::of(service).within(Usage::SERVICE).is_err() {
        return BTreeMap::new();
    }
    let external = service.spec.iter().flat_map(|spec| &spec.external_ips);
    let external = parse(external.flatten()).into_iter();
    // In the mode Proxy the load balancer sends to node ports.
    let balanced = ingress(service).filter(|it| it.ip_mode.as_deref() != Some("Proxy"));
    let balanced = parse(balanced.filter_map(|it| it.ip.as_ref())).into_iter();
    let balanced = balanced.map(|address| (address, Field::LoadBalancer));
    let external = external.map(|address| (address, Field::ExternalIp));
    external.chain(balanced).collect_tree()
}

/// The ports of a Service, up to the limit.
pub fn served_ports(spec: &ServiceSpec) -> &[ServicePort] {
    let ports = spec.ports.as_deref().unwrap_or_default();
    &ports[..ports.len().min(Usage::SERVICE.frontends)]
}

/// Every address and port that a Service asks for, in both families.
pub fn requests(service: &Service) -> BTreeMap<ExternalPort, Field> {
    let mut requests = BTreeMap::new();
    let Some(spec) = &service.spec else {
        return requests;
    };
    let mut addresses = external_addresses(service);
    let inside = cluster_addresses(spec).into_iter();
    addresses.extend(inside.map(|address| (address, Field::ClusterIp)));
    addresses.insert(Ipv4Addr::UNSPECIFIED.into(), Field::NodePort);
    addresses.insert(Ipv6Addr::UNSPECIFIED.into(), Field::NodePort);
    for port in served_ports(spec) {
        requests.extend(addresses.iter().filter_map(|(address, field)| {
            let number = match field {
                Field::NodePort => port.node_port?,
                _ => port.port,
            };
            let at = ExternalPort::new(*address, number, port.protocol.as_deref())?;
            Some((at, *field))
        }));
    }
    requests
}

fn ingress(service: &Service) -> impl Iterator<Item = &LoadBalancerIngress> {
    let balancer = service.status.iter().flat_map(|it| &it.load_balancer);
    balancer.flat_map(|it| it.ingress.iter().flatten())
}

/// Without the unspecified address, which in the maps stands for every address of a node.
fn parse<'a>(texts: impl IntoIterator<Item = &'a String>) -> BTreeSet<IpAddr> {
    let parsed = texts.into_iter().filter_map(|text| text.parse().ok());
    parsed
        .filter(|it: &IpAddr| !it.is_unspecified())
        .collect_tree()
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn service(created: i64, spec: &serde_json::Value, balanced: &str) -> Service {
        let created = Timestamp::from_second(created).unwrap();
        serde_json::from_value(serde_json::json!({
            "metadata": {"creationTimestamp": created.to_string()},
            "spec": spec,
            "status": {"loadBalancer": {"ingress": [{"ip": balanced, "ipMode": "VIP"}]}},
        }))
        .unwrap()
    }

    fn named(claim: &Claim) -> Vec<String> {
        claim.ports.keys().map(ToString::to_string).collect()
    }

    #[test]
    fn a_service_claims_what_nodes_serve_of_it() {
        let mut spec = serde_json::json!({
            "clusterIPs": ["10.96.0.9"],
            "externalIPs": ["198.51.100.1", "2001:db8::1"],
            "ports": [{"port": 80, "nodePort": 30080}, {"port": 53, "protocol": "UDP"},
                {"port": 9, "protocol": "SCTP"}],
        });
        let of = |spec: &_| named(&Claim::of(&service(1, spec, "198.51.100.2")));
        let of_ipv4 = [
            "0.0.0.0:30080 (TCP)",
            "10.96.0.9:53 (UDP)",
            "10.96.0.9:80 (TCP)",
            "198.51.100.1:53 (UDP)",
            "198.51.100.1:80 (TCP)",
            "198.51.100.2:53 (UDP)",
            "198.51.100.2:80 (TCP)",
        ];
        assert_eq!(of(&spec), of_ipv4);
        spec["clusterIPs"] = serde_json::json!(["10.96.0.9", "fd00::9"]);
        assert_eq!(of(&spec).len(), of_ipv4.len() + 5);
        spec["clusterIPs"] = serde_json::json!(["None"]);
        assert!(of(&spec).is_empty(), "headless");
    }

    #[test]
    fn the_oldest_has_what_several_claim_and_then_the_next() {
        let claim = |created, port: u16| {
            let ports = serde_json::json!([{"port": port}]);
            let spec = serde_json::json!({"clusterIP": "10.96.0.9", "ports": ports});
            Claim::of(&service(created, &spec, "198.51.100.2"))
        };
        let at = *claim(1, 80).ports.last_key_value().unwrap().0;
        let mut claims = Claims::default();
        let all =
            |claims: &Claims<&'static str>| -> Vec<_> { claims.claimants(&at).copied().collect() };
        assert!(claims.change(&"b", None, Some(&claim(2, 80))).is_empty());
        assert_eq!(
            claims.change(&"c", None, Some(&claim(2, 80))),
            BTreeSet::from(["b"])
        );
        claims.change(&"d", None, Some(&claim(1, 80)));
        assert_eq!(all(&claims), ["d", "b", "c"]);
        let unchanged = claims.change(&"d", Some(&claim(1, 80)), Some(&claim(1, 80)));
        assert!(unchanged.is_empty(), "it concerns nobody");
        let others = claims.change(&"d", Some(&claim(1, 80)), Some(&claim(1, 81)));
        assert_eq!(others, BTreeSet::from(["b", "c"]));
        assert_eq!(all(&claims), ["b", "c"]);
        for who in ["b", "c"] {
            claims.change(&who, Some(&claim(2, 80)), None);
        }
        assert_eq!(all(&claims), [""; 0]);
    }

    #[test]
    fn an_address_inside_the_cluster_is_nobody_elses() {
        let claim = |created, spec| Claim::of(&service(created, &spec, "198.51.100.2"));
        let victim = claim(
            2,
            serde_json::json!({"clusterIP": "10.96.0.9", "ports": [{"port": 80}]}),
        );
        let thief = claim(
            1,
            serde_json::json!({
                "clusterIP": "10.96.0.8", "externalIPs": ["10.96.0.9"], "ports": [{"port": 80}],
            }),
        );
        let at = *victim.ports.first_key_value().unwrap().0;
        let mut claims = Claims::default();
        claims.change(&"thief", None, Some(&thief));
        let others = claims.change(&"victim", None, Some(&victim));
        assert_eq!(others, BTreeSet::from(["thief"]));
        assert!(claims.claimants(&at).eq(&["victim", "thief"]));
    }
}
