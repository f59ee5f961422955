//! The built-in load balancer's address pools, and the keys by which Services and nodes steer it. Pure.
//!
//! A [`Pool`] has the meaning of MetalLB's `IPAddressPool` and of Cilium's `CiliumLoadBalancerIPPool`.
//!
//! A node's own address is published with `ipMode: Proxy`. No node announces such an address. The one that has it
//! serves it, and the others translate it only for their own pods.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_util::sort::{CollectTree as _, Order as _};
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::cidr::{self, IpNet};
use crate::dns_rules::Invalid;
use crate::selector::{self, Labels};
use crate::{Path, names};

/// Annotation of a Service: unless it is `false`, the Service has no address, and those that it requests are reserved.
pub const HOLD: &str = "pintle.io/hold-address";
/// Annotations of a Service that name its pool.
pub const POOL_ANNOTATIONS: [&str; 2] = [
    "metallb.io/address-pool",
    "metallb.universe.tf/address-pool",
];
/// Annotation of a Node that serves its own addresses: the ports that its host uses there, comma-separated.
pub const HOST_PORTS: &str = "pintle.io/host-ports";
/// The `error` of a port in `status.loadBalancer` that the node's host uses.
pub const PORT_IN_USE: &str = "pintle.io/HostPortInUse";
/// The `error` of a port in `status.loadBalancer` that another Service has at the nodes' addresses.
pub const PORT_TAKEN: &str = "pintle.io/PortTaken";
/// Annotation of a Service: the InternalIPs of nodes that serve it although its status lists only ExternalIPs,
/// comma-separated. Ports that are not served there follow an address, as in `192.0.2.7=22/TCP+53/UDP`.
pub const UNLISTED: &str = "pintle.io/unlisted-addresses";
/// The `ipMode` of a node's address.
pub const PROXY: &str = "Proxy";
/// Nodes are not trusted to keep their reports short.
pub const MAX_HOST_PORTS: usize = 1024;
const MAX_POOLS: usize = 256;
/// Cilium's keys for a Service's metadata in a selector.
const NAMESPACE_KEY: &str = "io.kubernetes.service.namespace";
const NAME_KEY: &str = "io.kubernetes.service.name";

/// An entry of `loadBalancerPools`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(missing_docs, reason = "the API's schema describes the fields")]
pub struct Pool {
    #[serde(default)]
    pub name: String,
    #[serde(default, deserialize_with = "cidrs")]
    pub addresses: Vec<IpNet>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_assign: Option<bool>,
    #[serde(rename = "avoidBuggyIPs", skip_serializing_if = "Option::is_none")]
    pub avoid_buggy_ips: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespace_selectors: Vec<LabelSelector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub service_selectors: Vec<LabelSelector>,
}

fn cidrs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let mut all = Vec::new();
    for text in Vec::<String>::deserialize(deserializer)? {
        let parsed = cidr::parse(&text).map(|it| vec![it.trunc()]);
        all.extend(parsed.or_else(|| cidr::parse_range(&text)).ok_or_else(|| {
            de::Error::custom(format!(
                "invalid addresses {text:?}: expected a CIDR or an ascending range FIRST-LAST"
            ))
        })?);
    }
    Ok(all)
}

/// What a pool's selectors see of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applicant {
    namespace: String,
    namespace_labels: Labels,
    labels: Labels,
}

impl Applicant {
    /// A Service cannot choose the values of Cilium's keys by its labels.
    pub fn of(service: &Service, namespace_labels: Labels) -> Self {
        let meta = &service.metadata;
        let namespace = meta.namespace.clone().unwrap_or_default();
        let mut labels = meta.labels.clone().unwrap_or_default();
        labels.insert(NAMESPACE_KEY.to_owned(), namespace.clone());
        labels.insert(NAME_KEY.to_owned(), meta.name.clone().unwrap_or_default());
        Self {
            namespace,
            namespace_labels,
            labels,
        }
    }

    /// One of the Service's labels.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }
}

impl Pool {
    /// Whether one of its CIDRs has the address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|it| it.contains(&address))
    }

    /// Whether `avoidBuggyIPs` excludes the address.
    pub fn avoids(&self, address: IpAddr) -> bool {
        self.avoid_buggy_ips == Some(true)
            && matches!(address, IpAddr::V4(it) if matches!(it.octets()[3], 0 | 255))
    }

    /// Whether the Service may have one of its addresses.
    pub fn admits(&self, service: &Applicant) -> bool {
        let selects = |all: &[LabelSelector], labels: &Labels| {
            all.iter().any(|it| selector::matches(it, Some(labels)))
        };
        let admits_namespace = !self.restricts_namespaces()
            || self.namespaces.contains(&service.namespace)
            || selects(&self.namespace_selectors, &service.namespace_labels);
        admits_namespace
            && (self.service_selectors.is_empty()
                || selects(&self.service_selectors, &service.labels))
    }

    fn restricts_namespaces(&self) -> bool {
        !(self.namespaces.is_empty() && self.namespace_selectors.is_empty())
    }

    /// Sorts pools in MetalLB's order of allocation: by priority, and then the restricted ones first.
    pub fn rank(&self) -> (u32, bool) {
        let is_open = !self.restricts_namespaces() && self.service_selectors.is_empty();
        let priority = self.priority.filter(|it| *it > 0);
        (priority.unwrap_or(u32::MAX), is_open)
    }
}

/// Names the setting in a message. `loadBalancerRanges` is the pool without a name.
impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => f.write_str("`loadBalancerRanges`"),
            name => write!(f, "the pool {name}"),
        }
    }
}

/// The runs of adjoining CIDRs in a list. A range `FIRST-LAST` is stored as such a run.
pub fn runs(list: &[IpNet]) -> impl Iterator<Item = &[IpNet]> {
    list.chunk_by(|one, next| match (one.broadcast(), next.network()) {
        (IpAddr::V4(last), IpAddr::V4(first)) => {
            last.to_bits().checked_add(1) == Some(first.to_bits())
        }
        (IpAddr::V6(last), IpAddr::V6(first)) => {
            last.to_bits().checked_add(1) == Some(first.to_bits())
        }
        _ => false,
    })
}

/// The addresses that a list names one by one, and not as the end of a range. Only these may be a node's.
pub fn single_addresses(list: &[IpNet]) -> impl Iterator<Item = IpAddr> {
    let singles = runs(list).filter(|run| run.iter().all(|it| cidr::size(*it) == 1));
    singles.flatten().map(IpNet::addr)
}

fn is_valid_selector(selector: &LabelSelector) -> bool {
    let labels = selector.match_labels.iter().flatten();
    let expressions = selector.match_expressions.iter().flatten();
    let keys = labels.map(|it| it.0).chain(expressions.map(|it| &it.key));
    let has_valid_keys = keys
        .map(|it| names::qualified_name(it))
        .all(|it| it.is_empty());
    has_valid_keys && crate::LabelSelector::from_typed(Some(selector)).is_ok()
}

/// The invalid values of `loadBalancerPools`, whose path is `path`.
pub fn validate_pools(pools: &[Pool], path: &Path) -> Vec<Invalid> {
    let mut errors = Vec::new();
    let mut refuse = |path: Path, value: &dyn fmt::Display, reason: &'static str| {
        let value = value.to_string();
        errors.push(Invalid {
            path,
            value,
            reason,
        });
    };
    if pools.len() > MAX_POOLS {
        refuse(path.clone(), &pools.len(), "expected at most 256 pools");
    }
    let mut seen = BTreeSet::new();
    for (index, pool) in pools.iter().enumerate().take(MAX_POOLS) {
        let field = |name: &str| path.index(index).child(name);
        if !names::dns1123_subdomain(&pool.name).is_empty() || !seen.insert(&pool.name) {
            let reason = "expected a lowercase DNS name that no other pool has";
            refuse(field("name"), &pool.name, reason);
        }
        if pool.addresses.is_empty() {
            refuse(
                field("addresses"),
                &"",
                "expected at least one CIDR or range",
            );
        }
        for name in &pool.namespaces {
            if !names::dns1123_label(name).is_empty() {
                refuse(
                    field("namespaces"),
                    name,
                    "expected the name of a namespace",
                );
            }
        }
        for (name, selectors) in [
            ("namespaceSelectors", &pool.namespace_selectors),
            ("serviceSelectors", &pool.service_selectors),
        ] {
            if let Some(at) = selectors.iter().position(|it| !is_valid_selector(it)) {
                let reason = "expected valid label keys, and the operator In or NotIn with values, or Exists or DoesNotExist without";
                refuse(
                    field(name).index(at),
                    &serde_json::json!(selectors[at]),
                    reason,
                );
            }
        }
    }
    errors
}

/// Two pools that have an address in common.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cidr} of {one} overlaps {other}")]
pub struct Overlap {
    cidr: IpNet,
    one: String,
    other: String,
}

/// The first overlap between different pools.
pub fn overlap(pools: &[Pool]) -> Option<Overlap> {
    let mut all = Vec::new();
    for (index, pool) in pools.iter().enumerate() {
        all.extend(pool.addresses.iter().map(|it| (*it, index)));
    }
    // A CIDR sorts before those that it contains.
    all.order();
    let mut outer = *all.first()?;
    for (cidr, index) in all {
        if !outer.0.contains(&cidr) {
            outer = (cidr, index);
        } else if outer.1 != index {
            return Some(Overlap {
                cidr,
                one: pools[index].to_string(),
                other: pools[outer.1].to_string(),
            });
        }
    }
    None
}

/// Whether the Service is for the built-in load balancer, which serves `classes` and the Services without a class.
pub fn is_served(service: &Service, classes: &[String]) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        let class = spec.load_balancer_class.as_ref();
        spec.type_.as_deref() == Some("LoadBalancer") && class.is_none_or(|it| classes.contains(it))
    })
}

/// Whether a value of [`HOLD`] holds the address. A mistyped one does.
pub fn is_held(annotation: Option<&str>) -> bool {
    annotation.is_some_and(|it| it != "false")
}

/// The addresses in a Service's status that have the `ipMode` [`PROXY`].
pub fn proxy_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    proxies(service).filter_map(|entry| entry.ip.as_ref()?.parse().ok())
}

fn proxies(service: &Service) -> impl Iterator<Item = &LoadBalancerIngress> {
    let balancer = service
        .status
        .iter()
        .flat_map(|status| &status.load_balancer);
    let ingress = balancer.flat_map(|balancer| balancer.ingress.iter().flatten());
    ingress.filter(|entry| entry.ip_mode.as_deref() == Some(PROXY))
}

/// Whether a Service's status gives one of its ports at the nodes' addresses to another Service.
pub fn is_taken(service: &Service, (number, protocol): &Port) -> bool {
    let mut ports = proxies(service).flat_map(|entry| entry.ports.iter().flatten());
    ports.any(|port| {
        port.port == *number
            && port.protocol == *protocol
            && port.error.as_deref() == Some(PORT_TAKEN)
    })
}

/// Addresses of nodes, each with the ports of a Service that are not served there.
pub type NodeAddresses = BTreeMap<IpAddr, BTreeSet<Port>>;

fn node_address(entry: &LoadBalancerIngress) -> Option<(IpAddr, BTreeSet<Port>)> {
    let refused = entry
        .ports
        .iter()
        .flatten()
        .filter(|port| port.error.is_some());
    let refused = refused.map(|port| (port.port, port.protocol.clone()));
    Some((entry.ip.as_ref()?.parse().ok()?, refused.collect_tree()))
}

/// Those of a Service's status, and of its annotation [`UNLISTED`].
pub fn node_addresses(service: &Service) -> NodeAddresses {
    let mut all: NodeAddresses = proxies(service).filter_map(node_address).collect_tree();
    let annotations = service.metadata.annotations.as_ref();
    let unlisted = annotations.and_then(|annotations| annotations.get(UNLISTED));
    let unlisted = unlisted.filter(|_| !all.is_empty());
    for entry in unlisted.into_iter().flat_map(|list| list.split(',')) {
        let (address, refused) = entry.split_once('=').unwrap_or((entry, ""));
        if let Ok(address) = address.parse() {
            all.insert(
                address,
                refused.split('+').filter_map(parse_port).collect_tree(),
            );
        }
    }
    all
}

/// The value of [`UNLISTED`] for these entries, if there are any.
pub fn format_unlisted(entries: &[LoadBalancerIngress]) -> Option<String> {
    let texts = entries
        .iter()
        .filter_map(node_address)
        .map(|(address, refused)| {
            if refused.is_empty() {
                address.to_string()
            } else {
                format!("{address}={}", format_ports(&refused).replace(',', "+"))
            }
        });
    (!entries.is_empty()).then(|| texts.collect::<Vec<_>>().join(","))
}

fn parse_port(text: &str) -> Option<Port> {
    let (number, protocol) = text.split_once('/')?;
    Some((number.parse().ok()?, protocol.to_owned()))
}

/// A port's number, and its protocol as the API spells it.
pub type Port = (i32, String);

/// The ports in [`HOST_PORTS`]; `None` if the node does not serve its own addresses.
pub fn host_ports(node: &Node) -> Option<BTreeSet<Port>> {
    let list = node.metadata.annotations.as_ref()?.get(HOST_PORTS)?;
    let ports = list.split(',').take(MAX_HOST_PORTS).filter_map(parse_port);
    Some(ports.collect_tree())
}

/// `22/TCP,53/UDP`.
pub fn format_ports<'a>(ports: impl IntoIterator<Item = &'a Port>) -> String {
    let items = ports.into_iter().take(MAX_HOST_PORTS);
    let items = items.map(|(number, protocol)| format!("{number}/{protocol}"));
    items.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn pool(addresses: &[&str]) -> Pool {
        serde_json::from_value(json!({"name": "a", "addresses": addresses})).unwrap()
    }

    #[test]
    fn unlisted_addresses_are_read_as_they_were_written() {
        let refused = |port| json!({"port": port, "protocol": "TCP", "error": PORT_IN_USE});
        let unlisted =
            json!([{"ip": "192.0.2.7", "ports": [refused(22), refused(80)]}, {"ip": "fd00::7"}]);
        let unlisted: Vec<LoadBalancerIngress> = serde_json::from_value(unlisted).unwrap();
        let service = json!({
            "metadata": {"annotations": {UNLISTED: format_unlisted(&unlisted)}},
            "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.1", "ipMode": PROXY}]}},
        });
        let all = node_addresses(&serde_json::from_value(service).unwrap());
        let texts = all
            .iter()
            .map(|(address, ports)| format!("{address} {}", format_ports(ports)));
        assert!(texts.eq(["192.0.2.7 22/TCP,80/TCP", "203.0.113.1 ", "fd00::7 "]));
    }

    #[test]
    fn the_end_of_a_range_is_not_a_single_address() {
        let pool = pool(&[
            "192.0.2.1/32",
            "192.0.2.2/32",
            "192.0.2.11-192.0.2.20",
            "2001:db8::1/128",
        ]);
        let singles: Vec<_> = single_addresses(&pool.addresses)
            .map(|it| it.to_string())
            .collect();
        assert_eq!(singles, ["192.0.2.1", "192.0.2.2", "2001:db8::1"]);
    }

    #[test]
    fn a_label_does_not_pass_for_a_namespace() {
        let selectors = json!([{"matchLabels": {NAMESPACE_KEY: "blue"}}]);
        let pool: Pool = serde_json::from_value(json!({"serviceSelectors": selectors})).unwrap();
        for (namespace, is_admitted) in [("blue", true), ("red", false)] {
            let meta = json!({"namespace": namespace, "labels": {NAMESPACE_KEY: "blue"}});
            let service = serde_json::from_value(json!({"metadata": meta})).unwrap();
            let applicant = Applicant::of(&service, Labels::new());
            assert_eq!(pool.admits(&applicant), is_admitted);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn every_overlap_between_pools_is_found(
            lists in prop::collection::vec(prop::collection::vec((any::<u8>(), 26..=32_u8), 1..4), 1..4),
        ) {
            let net = |(last, prefix): (u8, u8)| IpNet::new_assert([192, 0, 2, last].into(), prefix).trunc();
            let pools: Vec<Pool> = lists
                .into_iter()
                .map(|it| Pool { addresses: it.into_iter().map(net).collect(), ..Pool::default() })
                .collect();
            let is_shared = |last: u8| pools.iter().filter(|it| it.contains([192, 0, 2, last].into())).count() > 1;
            prop_assert_eq!(overlap(&pools).is_some(), (0..=255).any(is_shared));
        }
    }
}
