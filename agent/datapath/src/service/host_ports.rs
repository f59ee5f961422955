//! What a pod's `hostPort`s ask of the data path.
//!
//! Pure. Such a port is a Service with one endpoint, at the node's addresses or at one of them. The
//! scheduler keeps two pods of one node from asking for the same, but not a pod from asking for a Service's
//! node port. That stays the Service's, but for the one address that a pod names (`hostIP`): there it is the
//! pod's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use k8s_openapi::jiff::Timestamp;
use pintle_ebpf_abi::{Backend, FROM_PODS, FrontendKey, INSIDE, OUTSIDE};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::external::{Claim, ExternalPort, Field};
use pintle_util::sort::{CollectTree as _, Tree as _};

use super::aliases::AliasBook;
use super::desired::{DesiredPort, Family, PortId, Sharing, protocol_number};

/// One port of the node, and where it leads.
struct HostPort<'a> {
    at: ExternalPort,
    /// The node's address as the pod names it.
    given: Option<&'a str>,
    pod: IpAddr,
    target: u16,
}

/// What a pod wants to be reached at. Services come first, however old they are.
pub(super) fn claim(pod: &Pod) -> Claim {
    let ports = served_ports(pod);
    let ports = ports.iter().map(|port| (port.at, Field::HostPort));
    Claim {
        ports: ports.collect_tree(),
        since: Timestamp::MAX,
        ..Claim::default()
    }
}

/// The host ports of a pod, of those that it `has`.
pub(super) fn ports(
    pod: &Pod,
    aliases: &AliasBook,
    has: impl Fn(&ExternalPort) -> bool,
) -> Vec<DesiredPort> {
    let ports = served_ports(pod).into_iter().filter(|port| has(&port.at));
    ports.map(|port| port.desired(aliases)).collect()
}

/// The host ports that another node reports, each with its backend, as this node translates them for its pods.
pub(super) fn of_other_node(
    reported: &[(ExternalPort, SocketAddr)],
    aliases: &AliasBook,
) -> Vec<DesiredPort> {
    let mut by_backend: BTreeMap<_, Vec<FrontendKey>> = BTreeMap::new();
    for (at, backend) in reported {
        let frontends = by_backend.entry((*backend, at.protocol)).or_default();
        frontends.push(frontend(at, FROM_PODS, aliases));
    }
    let all = by_backend.into_iter();
    all.map(|((backend, protocol), frontends)| {
        desired(backend.to_string(), frontends, (backend, protocol), aliases)
    })
    .collect()
}

/// None before it has an address, and none after it has ended.
fn served_ports(pod: &Pod) -> Vec<HostPort<'_>> {
    let status = pod.status.as_ref();
    if pod.has_ended() {
        return Vec::new();
    }
    let listed = status.and_then(|status| status.pod_ips.as_deref());
    let listed = listed.into_iter().flatten().map(|ip| &ip.ip);
    let single = status.and_then(|status| status.pod_ip.as_ref());
    let addresses: BTreeSet<IpAddr> = listed
        .chain(single)
        .filter_map(|ip| ip.parse().ok())
        .collect_tree();

    let at_each = |port| {
        let pods = addresses.iter();
        pods.filter_map(move |pod| HostPort::of(port, *pod))
    };
    pod.published_ports().flat_map(at_each).collect()
}

fn family(address: IpAddr) -> Family {
    if address.is_ipv4() {
        Family::V4
    } else {
        Family::V6
    }
}

impl<'a> HostPort<'a> {
    fn of(port: &'a ContainerPort, pod: IpAddr) -> Option<Self> {
        let family = family(pod);
        let given = port.host_ip.as_deref().filter(|ip| !ip.is_empty());
        let address = match given {
            // All of them, as in other places.
            Some("0.0.0.0" | "::") | None => family.unspecified(),
            Some(given) => given.parse().ok().filter(|given| family.has(*given))?,
        };
        let number = u16::try_from(port.host_port?).ok();
        Some(Self {
            at: ExternalPort {
                address,
                port: number.filter(|port| *port > 0)?,
                protocol: protocol_number(port.protocol.as_deref())?,
            },
            given,
            pod,
            target: u16::try_from(port.container_port).ok()?,
        })
    }

    fn desired(&self, aliases: &AliasBook) -> DesiredPort {
        let at = &self.at;
        let outside = (!at.address.is_loopback()).then_some(OUTSIDE);
        let scopes = [INSIDE].into_iter().chain(outside);
        let frontends = scopes.map(|scope| frontend(at, scope, aliases)).collect();
        let name = format!("{}:{}", self.given.unwrap_or_default(), at.port);
        let backend = SocketAddr::new(self.pod, self.target);
        desired(name, frontends, (backend, at.protocol), aliases)
    }
}

fn frontend(at: &ExternalPort, scope: u8, aliases: &AliasBook) -> FrontendKey {
    FrontendKey {
        address: aliases.wire(at.address),
        port: at.port.to_be(),
        protocol: at.protocol,
        scope,
    }
}

/// A port with one backend.
fn desired(
    name: String,
    frontends: Vec<FrontendKey>,
    (backend, protocol): (SocketAddr, u8),
    aliases: &AliasBook,
) -> DesiredPort {
    let backends = BTreeSet::from_items([Backend {
        address: aliases.wire(backend.ip()),
        port: backend.port().to_be(),
        flags: 0,
    }]);
    DesiredPort {
        id: PortId {
            name,
            family: family(backend.ip()),
            protocol,
            near: false,
            restricted: false,
            direct: false,
        },
        frontends,
        serving: backends.clone(),
        backends,
        is_elsewhere: false,
        affinity: 0,
        sources: None,
        sharing: Sharing::default(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::cluster::fixtures::{adjusted, service};
    use super::super::cluster::{ClusterServices, Owner};
    use super::*;
    use pintle_view::ClusterChange;

    fn pod(phase: &str, ports: &serde_json::Value) -> Pod {
        serde_json::from_value(serde_json::json!({
            "spec": {"containers": [{"name": "main", "ports": ports}]},
            "status": {"phase": phase, "podIP": "10.244.0.9"},
        }))
        .unwrap()
    }

    fn reached(pod: &Pod) -> Vec<(String, u8)> {
        let aliases = AliasBook::default();
        let all = ports(pod, &aliases, |_| true);
        let keys = all.iter().flat_map(|port| &port.frontends);
        keys.map(|key| {
            let address = aliases.address(key.address);
            (format!("{address}:{}", u16::from_be(key.port)), key.scope)
        })
        .collect()
    }

    #[test]
    fn a_services_node_port_is_no_pods() {
        let ports = serde_json::json!([{"containerPort": 80, "hostPort": 30080}]);
        let pod = Arc::new(pod("Running", &ports));
        let owner = Owner::Pod("default/web".to_owned());
        let at = *claim(&pod).ports.first_key_value().unwrap().0;
        let mut cluster = ClusterServices::default();
        let concerned = cluster.apply(ClusterChange::Pod("default/web".to_owned(), Some(pod)));
        assert_eq!(concerned, std::slice::from_ref(&owner));
        assert!(cluster.has(&owner, &at));
        let service = adjusted(service("web", "10.96.0.20", &[("", 80, "TCP")]), |spec| {
            spec.ports.as_mut().unwrap()[0].node_port = Some(30_080);
        });
        assert!(cluster.apply(service).contains(&owner));
        assert!(!cluster.has(&owner, &at));
        let gone = cluster.apply(ClusterChange::Service("default/web".to_owned(), None));
        assert!(gone.contains(&owner), "it is told");
        assert!(cluster.has(&owner, &at));
    }

    #[test]
    fn a_host_port_is_at_the_nodes_addresses_or_the_one_given() {
        let ports = serde_json::json!([
            {"containerPort": 80, "hostPort": 8080},
            {"containerPort": 81, "hostPort": 8081, "hostIP": "127.0.0.1"},
            {"containerPort": 82},
        ]);
        let wanted = [
            ("0.0.0.0:8080", INSIDE),
            ("0.0.0.0:8080", OUTSIDE),
            ("127.0.0.1:8081", INSIDE),
        ];
        let wanted = wanted.map(|(address, scope)| (address.to_owned(), scope));
        assert_eq!(reached(&pod("Running", &ports)), wanted);
        assert!(reached(&pod("Succeeded", &ports)).is_empty());
        let mut both = pod("Running", &ports);
        let ips = serde_json::json!([{"ip": "10.244.0.9"}, {"ip": "fd00::9"}]);
        both.status.as_mut().unwrap().pod_ips = serde_json::from_value(ips).unwrap();
        let reached = reached(&both);
        assert_eq!(reached.len(), 5, "{reached:?}");
        assert!(
            reached.contains(&(":::8080".to_owned(), OUTSIDE)),
            "{reached:?}"
        );
    }
}
