//! Cases that the model does not cover: DNS, ambiguous port names, forged addresses and large policies.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_view::journal::Changes;

use super::*;
use crate::network::pod_cidrs::tests::{cluster_cidrs, node};

const DNS: &str = "10.96.0.10";

fn yaml(text: &str) -> Value {
    pintle_yaml::from_str(text).unwrap()
}

fn apply(cluster: &mut Cluster, change: PolicyChange) -> Touched {
    let mut touched = Touched::default();
    cluster.apply(change, &mut touched);
    touched
}

fn kube_system(labels: &str) -> PolicyChange {
    let object = json!({"metadata": {"labels": yaml(labels)}});
    PolicyChange::Namespace("kube-system".to_owned(), typed(&object))
}

/// A local pod under one strict policy.
fn cluster_with(spec: &Value) -> Cluster {
    let mut cluster = Cluster::new(cluster_cidrs());
    let object = json!({"metadata": {"namespace": "a"}, "spec": spec});
    let policy: NetworkPolicy = serde_json::from_value(object).unwrap();
    let dns = ClusterDns {
        address: DNS.parse().unwrap(),
        pods: "10.244.0.0/16".parse().unwrap(),
    };
    for change in [
        PolicyChange::Strict(Some(dns)),
        PolicyChange::Policy("a/p".to_owned(), Some(policy.into())),
        PolicyChange::Pod("a/own".to_owned(), typed(&yaml("metadata: {namespace: a}"))),
        kube_system("{name: kube-system}"),
    ] {
        apply(&mut cluster, change);
    }
    cluster
}

fn compiled(cluster: &Cluster, direction: Direction) -> Ranges {
    let recipe = Recipe::of(cluster, cluster.own("a/own").unwrap(), direction);
    recipe.unwrap().ranges(cluster)
}

fn allows(
    cluster: &Cluster,
    direction: Direction,
    address: &str,
    (protocol, port): (u8, u16),
) -> bool {
    look_up(
        &compiled(cluster, direction),
        address.parse().unwrap(),
        protocol,
        port,
    )
}

/// An egress rule, and the protocols over which it opens DNS.
const DNS_RULES: &str = "
{} => UDP TCP
to: [{namespaceSelector: {}}] => UDP TCP
to: [{namespaceSelector: {matchLabels: {name: kube-system}}}] => UDP TCP
to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}] => UDP TCP
to: [{namespaceSelector: {}, podSelector: {matchExpressions: [{key: k8s-app, operator: In, values: [kube-dns, coredns]}]}}] => UDP TCP
to: [{namespaceSelector: {}, podSelector: {matchLabels: {app: web}}}] => none
to: [{namespaceSelector: {matchLabels: {name: other}}}] => none
to: [{podSelector: {matchLabels: {k8s-app: kube-dns}}}] => none
to: [{ipBlock: {cidr: 10.96.0.10/32}}] => UDP TCP
to: [{ipBlock: {cidr: 10.244.0.0/16}}] => UDP TCP
to: [{ipBlock: {cidr: 10.244.3.0/24}}] => none
to: [{ipBlock: {cidr: 0.0.0.0/0, except: [192.168.0.0/16]}}] => UDP TCP
to: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.0.0.0/8]}}] => none
to: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.96.0.10/32]}}] => none
ports: [{port: 53, protocol: UDP}] => UDP
ports: [{port: 53}] => TCP
ports: [{protocol: UDP}] => UDP
ports: [{port: 1, endPort: 1024}] => TCP
ports: [{port: dns, protocol: UDP}, {port: dns-tcp}] => UDP TCP
ports: [{port: dns}, {port: 5353, protocol: UDP}] => none";

#[test]
fn the_usual_rules_open_dns_and_no_other_port_of_its_address() {
    for line in DNS_RULES.lines().skip(1) {
        let (rule, open) = line.split_once(" => ").unwrap();
        let cluster = cluster_with(&json!({"egress": [yaml(rule)]}));
        let ports = [(17, 53), (6, 53), (6, 22), (1, 0)];
        assert_eq!(
            ports.map(|port| allows(&cluster, Direction::Egress, DNS, port)),
            [open.contains("UDP"), open.contains("TCP"), false, false],
            "{rule}"
        );
    }
}

#[test]
fn dns_follows_the_labels_of_kube_system() {
    let spec = yaml("egress: [{to: [{namespaceSelector: {matchLabels: {role: dns}}}]}]");
    let mut cluster = cluster_with(&spec);
    assert!(!allows(&cluster, Direction::Egress, DNS, (17, 53)));
    assert!(
        apply(&mut cluster, kube_system("{role: dns}"))
            .pods
            .contains("a/own")
    );
    assert!(allows(&cluster, Direction::Egress, DNS, (17, 53)));
}

#[test]
fn a_port_name_means_the_port_that_a_service_would_use() {
    let rules = yaml("[{ports: [{port: http}, {port: setup}, {port: proxy}]}]");
    let mut cluster = cluster_with(&json!({"ingress": rules, "egress": rules}));
    let pod = typed(&yaml(
        "
metadata: {namespace: a}
status: {podIPs: [{ip: 10.244.0.2}]}
spec:
  initContainers:
  - {name: a, ports: [{name: setup, containerPort: 1}, {name: proxy, containerPort: 2}]}
  - {name: b, restartPolicy: Always, ports: [{name: proxy, containerPort: 3}, {name: http, containerPort: 4}]}
  containers:
  - {name: c, ports: [{name: http, containerPort: 5, protocol: UDP}]}
  - {name: d, ports: [{name: http, containerPort: 6}]}
  - {name: e, ports: [{name: http, containerPort: 7}]}",
    ));
    apply(
        &mut cluster,
        PolicyChange::Pod("a/own".to_owned(), pod.clone()),
    );
    apply(&mut cluster, PolicyChange::Peer("a/own".to_owned(), pod));
    for direction in [Direction::Ingress, Direction::Egress] {
        let open = (1..8).filter(|port| allows(&cluster, direction, "10.244.0.2", (6, *port)));
        assert_eq!(open.collect::<Vec<_>>(), [3, 6]);
    }
}

#[test]
fn a_pod_has_no_identity_in_another_nodes_cidr() {
    let mut cluster = cluster_with(&yaml("ingress: [{from: [{podSelector: {}}]}]"));
    let addresses = ["10.244.1.5", "fd00:244:0:1::5"];
    let cidrs = ["10.244.1.0/24", "fd00:244:0:1::/64"];
    let pod = json!({
        "metadata": {"namespace": "a"},
        "spec": {"nodeName": "new", "containers": []},
        "status": {"podIPs": addresses.map(|ip| json!({"ip": ip}))},
    });
    apply(
        &mut cluster,
        PolicyChange::Peer("a/b".to_owned(), typed(&pod)),
    );
    let (old, new) = (
        node("old", 1, &cidrs, "192.0.2.1"),
        node("new", 2, &cidrs, "192.0.2.2"),
    );
    let both = Changes::complete([("new".to_owned(), new), ("old".to_owned(), old)]);
    for (nodes, is_allowed) in [
        (both, false),
        (Changes::partial([("old".to_owned(), None)]), true),
    ] {
        let touched = apply(&mut cluster, PolicyChange::Nodes(None, nodes));
        assert_eq!(touched.addresses.len(), 2);
        let allowed = addresses.map(|ip| allows(&cluster, Direction::Ingress, ip, (6, 80)));
        assert_eq!(allowed, [is_allowed; 2]);
    }
}

#[test]
fn an_invalid_pod_selector_isolates_the_namespace() {
    let spec = yaml("{podSelector: {matchExpressions: [{key: a, operator: Like}]}, ingress: [{}]}");
    assert!(compiled(&cluster_with(&spec), Direction::Ingress).is_empty());
}

#[test]
fn a_policy_over_the_complexity_limit_allows_nothing() {
    let block = |at| json!({"ipBlock": {"cidr": format!("{}/32", Ipv4Addr::from_bits(at))}});
    let from: Vec<Value> = (0..16_384).map(block).collect();
    for (ports, entries) in [(2, 16_384), (257, 0)] {
        let ports: Vec<Value> = (1..=ports).map(|at| json!({"port": 2 * at})).collect();
        let cluster = cluster_with(&json!({"ingress": [{"from": from, "ports": ports}]}));
        assert_eq!(compiled(&cluster, Direction::Ingress).len(), entries);
    }
}
