//! Lists a node's tests from its copy of the cluster. Pure.
//!
//! A target that is unreachable by design is skipped with the reason, and gets no packet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Node, Service, ServicePort, ServiceSpec};
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::{CollectTree as _, Order as _};

use super::{Checker, External, Kind, Scope};
use crate::network::paths::{PathStatus, gateway};
use crate::network::{Direction, PodCidrs, isolating};
use crate::observe::tiers;
use crate::service::cluster::{ClusterServices, PROXY_NAME, is_proxied};

/// Per node and family.
const PODS: usize = 2;
/// The nodes on which a NodePort is tested, besides those on which none has been yet.
const NODES: usize = 4;
const ISOLATED: &str = "isolated by a NetworkPolicy";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Skip(&'static str),
    /// The periodic probes have found this.
    Fail(String),
    Ping(IpAddr),
    FullSize(IpAddr),
    Connect(SocketAddr),
    Resolve {
        server: SocketAddr,
        name: String,
        is_tcp: bool,
    },
}

#[derive(Debug)]
pub(super) struct Test {
    pub(super) check: Kind,
    pub(super) to: String,
    pub(super) action: Action,
}

impl From<External> for Test {
    fn from(External { check, to, address }: External) -> Self {
        Self {
            check,
            to,
            action: Action::Connect(address),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) tests: Vec<Test>,
    pub(super) external: Vec<External>,
}

/// What a plan is made from.
pub(super) struct Cluster<'a> {
    checker: &'a Checker,
    services: ClusterServices,
    owners: PodCidrs,
    /// The InternalIPs of this node, then of those that follow it by name.
    nodes: Vec<(String, IpAddr)>,
    isolated: BTreeSet<IpAddr>,
}

impl<'a> Cluster<'a> {
    pub(super) fn of(checker: &'a Checker) -> Self {
        let state = &checker.state;
        let mut services = ClusterServices::default();
        for change in state.cluster() {
            services.apply(change);
        }
        let (own, peers) = (state.node(), state.peers());
        let mut nodes: Vec<_> = own
            .iter()
            .chain(&peers)
            .flat_map(|it| named_addresses(it))
            .collect();
        nodes.order_by_key(|(name, _)| *name < checker.node);
        let mut isolated = BTreeSet::new();
        for (key, pod) in state.pods_of_all_nodes() {
            let policies = state.network_policies(key.split('/').next().unwrap_or_default());
            let is_on_host = pod
                .spec
                .as_ref()
                .is_some_and(|it| it.host_network == Some(true));
            let is_isolated = !isolating(&policies, &pod, Direction::Ingress).is_empty()
                || tiers::has_rules(state, &pod, Direction::Ingress);
            if !is_on_host && is_isolated {
                let addresses = pod.status.iter().flat_map(|it| it.pod_ips.iter().flatten());
                isolated.extend(addresses.filter_map(|it| it.ip.parse::<IpAddr>().ok()));
            }
        }
        let owners = PodCidrs::resolve(&checker.pod_cidrs, own.as_deref(), &peers);
        Self {
            checker,
            services,
            owners,
            nodes,
            isolated,
        }
    }

    /// The ready endpoints of a port in one family, with their nodes.
    fn endpoints(
        &self,
        key: &str,
        port: &ServicePort,
        is_ipv4: bool,
    ) -> Vec<(IpAddr, Option<String>)> {
        let name = port.name.as_deref().unwrap_or_default();
        let mut found = Vec::new();
        for slice in self.services.slices(key) {
            if !slice
                .ports
                .iter()
                .flatten()
                .any(|it| it.name.as_deref().unwrap_or_default() == name)
            {
                continue;
            }
            for endpoint in slice.endpoints.iter().flatten() {
                let is_ready = endpoint.is_ready();
                let address = endpoint
                    .addresses
                    .first()
                    .and_then(|it| it.parse::<IpAddr>().ok());
                let address = address.filter(|it| is_ready && it.is_ipv4() == is_ipv4);
                found.extend(address.map(|it| (it, endpoint.node_name.clone())));
            }
        }
        found
    }
}

fn named_addresses(node: &Node) -> Vec<(String, IpAddr)> {
    let name = node.name().to_owned();
    let internal = node.internal_ips();
    internal
        .filter(|it| !it.is_loopback())
        .map(|it| (name.clone(), it))
        .collect()
}

struct Planner<'a> {
    cluster: &'a Cluster<'a>,
    plan: Plan,
    pods: BTreeSet<IpAddr>,
    /// The node addresses that have a NodePort test.
    covered: BTreeSet<IpAddr>,
}

pub(super) fn plan(cluster: &Cluster<'_>, scope: &Scope, has_plugins: bool) -> Plan {
    let checker = cluster.checker;
    let mut planner = Planner {
        cluster,
        plan: Plan::default(),
        pods: scope.pods.iter().copied().collect_tree(),
        covered: BTreeSet::new(),
    };
    for (protocol, is_tcp) in [("UDP", false), ("TCP", true)] {
        let server = SocketAddr::new(checker.dns, 53);
        let name = format!(
            "kubernetes.default.svc.{}.",
            checker.domain.trim_end_matches('.')
        );
        planner.add(
            Kind::Dns,
            format!("{server}/{protocol}"),
            Action::Resolve {
                server,
                name,
                is_tcp,
            },
        );
    }
    for PathStatus {
        path,
        is_up,
        problem,
        ..
    } in checker.paths.all()
    {
        let address = gateway(path.pods);
        let to = format!("node {} ({address}) over {}", path.node, path.transport);
        planner.add(Kind::Pod, to.clone(), Action::Ping(address));
        // The route's lowered MTU would hide the fault from the test.
        let problem = problem.filter(|_| is_up == Some(true));
        planner.add(
            Kind::Mtu,
            to,
            problem.map_or(Action::FullSize(address), Action::Fail),
        );
    }
    if has_plugins {
        let reason = "CNI plugins route the pods; the other tests run from the host";
        planner.add(Kind::Mtu, "other nodes".to_owned(), Action::Skip(reason));
    }
    for key in cluster.services.keys().collect_tree::<BTreeSet<_>>() {
        if let Some(service) = cluster.services.service(key)
            && let Some(spec) = &service.spec
            && (scope.namespace.is_none() || scope.namespace == service.metadata.namespace)
            && !is_own_dns(service)
        {
            for address in spec
                .cluster_ips
                .iter()
                .flatten()
                .filter_map(|it| it.parse::<IpAddr>().ok())
            {
                for port in spec.ports.iter().flatten() {
                    planner.service_port(key, service, spec, port, address);
                }
            }
        }
    }
    planner.sample_pods();
    planner.plan.tests.order_by_key(|test| test.check);
    planner.plan
}

/// Whether each node serves the Service with its own DNS server, which has its own test.
fn is_own_dns(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    let proxy = labels.and_then(|it| it.get(PROXY_NAME));
    proxy.is_some_and(|it| it == pintle_kube_types::cluster_dns::PROXY)
}

impl Planner<'_> {
    fn add(&mut self, check: Kind, to: String, action: Action) {
        self.plan.tests.push(Test { check, to, action });
    }

    fn add_external(&mut self, check: Kind, to: String, address: SocketAddr) {
        self.add(check, to.clone(), Action::Connect(address));
        self.plan.external.push(External { check, to, address });
    }

    fn service_port(
        &mut self,
        key: &str,
        service: &Service,
        spec: &ServiceSpec,
        port: &ServicePort,
        cluster_ip: IpAddr,
    ) {
        let (cluster, is_ipv4) = (self.cluster, cluster_ip.is_ipv4());
        let Ok(number) = u16::try_from(port.port) else {
            return;
        };
        let endpoints = cluster.endpoints(key, port, is_ipv4);
        self.pods
            .extend(endpoints.iter().map(|(address, _)| *address));
        let serves = |policy: Option<&str>, node: &str| {
            policy != Some("Local") || endpoints.iter().any(|(_, at)| at.as_deref() == Some(node))
        };
        let obstacles = [
            (!is_proxied(service), "served by another proxy"),
            (
                port.protocol.as_deref().is_some_and(|it| it != "TCP"),
                "only TCP ports are tested",
            ),
            (endpoints.is_empty(), "no ready endpoints"),
            (
                endpoints
                    .iter()
                    .any(|(it, _)| cluster.isolated.contains(it)),
                ISOLATED,
            ),
        ];
        let address = SocketAddr::new(cluster_ip, number);
        let to = format!("{key} ({address})");
        if let Some((_, reason)) = obstacles.into_iter().find(|(applies, _)| *applies) {
            self.add(Kind::ClusterIp, to, Action::Skip(reason));
            return;
        }
        let action = if serves(
            spec.internal_traffic_policy.as_deref(),
            &cluster.checker.node,
        ) {
            Action::Connect(address)
        } else {
            Action::Skip("internalTrafficPolicy is Local, and the node has no endpoint")
        };
        self.add(Kind::ClusterIp, to, action);

        let balancer = service.status.iter().flat_map(|it| &it.load_balancer);
        let ingress = balancer.flat_map(|it| it.ingress.iter().flatten());
        // At such a port, the node's host would answer.
        let ingress = ingress.filter(|entry| {
            let mut ports = entry.ports.iter().flatten();
            !ports.any(|it| it.port == i32::from(number) && it.error.is_some())
        });
        let addresses = ingress.filter_map(|it| it.ip.as_ref()?.parse::<IpAddr>().ok());
        for ip in addresses.filter(|it| it.is_ipv4() == is_ipv4) {
            let address = SocketAddr::new(ip, number);
            let to = format!("{key} ({address})");
            if spec
                .load_balancer_source_ranges
                .as_ref()
                .is_none_or(Vec::is_empty)
            {
                self.add_external(Kind::LoadBalancer, to, address);
            } else {
                self.add(
                    Kind::LoadBalancer,
                    to,
                    Action::Skip("limited by loadBalancerSourceRanges"),
                );
            }
        }
        if let Some(number) = port.node_port.and_then(|it| u16::try_from(it).ok()) {
            self.node_port(key, number, is_ipv4, |node| {
                serves(spec.external_traffic_policy.as_deref(), node)
            });
        }
    }

    fn node_port(&mut self, key: &str, port: u16, is_ipv4: bool, serves: impl Fn(&str) -> bool) {
        let cluster = self.cluster;
        let nodes = cluster
            .nodes
            .iter()
            .filter(|(_, ip)| ip.is_ipv4() == is_ipv4);
        if !nodes.clone().any(|(name, _)| *name == cluster.checker.node) {
            let action = Action::Skip("the node has no InternalIP of this family");
            self.add(Kind::NodePort, format!("{key} (port {port})"), action);
            return;
        }
        for (position, (name, ip)) in nodes.filter(|(name, _)| serves(name)).enumerate() {
            let address = SocketAddr::new(*ip, port);
            let to = format!("{key} on {name} ({address})");
            if *name == cluster.checker.node {
                self.add_external(Kind::NodePort, to, address);
            } else if self.covered.insert(*ip) || position < NODES {
                self.add(Kind::NodePort, to, Action::Connect(address));
            }
        }
    }

    fn sample_pods(&mut self) {
        let cluster = self.cluster;
        let mut by_node = BTreeMap::<_, Vec<IpAddr>>::new();
        for address in &self.pods {
            if let Some(node) = cluster.owners.owner(*address) {
                by_node
                    .entry((node, address.is_ipv6()))
                    .or_default()
                    .push(*address);
            }
        }
        for ((node, _), mut addresses) in by_node {
            addresses.order_by_key(|it| cluster.isolated.contains(it));
            for address in addresses.into_iter().take(PODS) {
                let is_isolated = cluster.isolated.contains(&address);
                let action = if is_isolated {
                    Action::Skip(ISOLATED)
                } else {
                    Action::Ping(address)
                };
                self.add(Kind::Pod, format!("a pod on {node} ({address})"), action);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pintle_view::ClusterState;

    use super::*;
    use crate::network::PathReport;
    use crate::service::cluster::fixtures::{
        adjusted, balanced, endpoint, labelled, service, slice,
    };

    fn checker() -> Checker {
        Checker {
            node: "a".to_owned(),
            state: ClusterState::new(),
            paths: PathReport::default(),
            pod_cidrs: Vec::new(),
            dns: IpAddr::from([10, 96, 0, 10]),
            domain: "cluster.local".to_owned(),
            running: Arc::default(),
        }
    }

    #[test]
    fn only_a_foreign_proxy_is_reported_as_one() {
        for (proxy, expected) in [("pintle-dns", false), ("other", true)] {
            let checker = checker();
            let mut cluster = Cluster::of(&checker);
            let dns = service("kube-dns", "10.96.0.10", &[("", 53, "TCP")]);
            cluster.services.apply(labelled(dns, PROXY_NAME, proxy));
            let tests = plan(&cluster, &Scope::default(), false).tests;
            let skip = Action::Skip("served by another proxy");
            assert_eq!(tests.iter().any(|it| it.action == skip), expected);
        }
    }

    /// The addresses that node `a` sends to, for a LoadBalancer Service with an endpoint on node `b`.
    fn targets(adjust: fn(&mut ServiceSpec), isolated: &[&str], scope: &Scope) -> Vec<String> {
        let checker = checker();
        let mut cluster = Cluster::of(&checker);
        cluster.nodes = [("a", 1), ("b", 2)]
            .map(|(name, host)| (name.to_owned(), IpAddr::from([192, 0, 2, host])))
            .into();
        cluster.isolated = isolated.iter().map(|it| it.parse().unwrap()).collect();
        let ports = [("", 80, "TCP")];
        let web = adjusted(service("web", "10.96.0.5", &ports), |spec| {
            spec.ports.as_mut().unwrap()[0].node_port = Some(30_080);
            adjust(spec);
        });
        let mut backend = endpoint("10.244.1.2", true, true, false);
        backend.node_name = Some("b".to_owned());
        cluster.services.apply(balanced(web, "192.0.2.100"));
        cluster.services.apply(slice("web", &ports, vec![backend]));
        let tests = plan(&cluster, scope, false).tests.into_iter();
        let addresses = tests.filter_map(|test| match test.action {
            Action::Connect(address) => Some(address.to_string()),
            Action::Ping(address) => Some(address.to_string()),
            _ => None,
        });
        addresses.collect()
    }

    #[test]
    fn only_what_should_respond_gets_traffic() {
        let all = [
            "10.96.0.5:80",
            "192.0.2.100:80",
            "192.0.2.1:30080",
            "192.0.2.2:30080",
        ];
        let [cluster_ip, balancer, on_a, on_b] = all;
        let with = |adjust| targets(adjust, &[], &Scope::default());
        assert_eq!(with(|_| {}), all);
        assert_eq!(
            with(|it| it.internal_traffic_policy = Some("Local".to_owned())),
            [balancer, on_a, on_b]
        );
        assert_eq!(
            with(|it| it.external_traffic_policy = Some("Local".to_owned())),
            [cluster_ip, balancer, on_b]
        );
        assert_eq!(
            with(|it| it.load_balancer_source_ranges = Some(vec!["192.0.2.9/32".to_owned()])),
            [cluster_ip, on_a, on_b]
        );
        assert!(
            with(|it| it.ports.as_mut().unwrap()[0].protocol = Some("UDP".to_owned())).is_empty()
        );
        assert!(targets(|_| {}, &["10.244.1.2"], &Scope::default()).is_empty());
        let elsewhere = Scope {
            namespace: Some("other".to_owned()),
            pods: vec![IpAddr::from([192, 0, 2, 9])],
        };
        assert!(targets(|_| {}, &[], &elsewhere).is_empty());
    }
}
