//! Rule sets against what Kubernetes says of policies, read directly from the objects.

mod examples;
mod tiers;

use std::net::Ipv4Addr;
use std::sync::Arc;

use pintle_ebpf_abi::tiers::listed_protocol;
use pintle_view::PolicyChange;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::super::cluster::Touched;
use super::*;

/// Every address that any of the ranges below tells from others.
const ADDRESSES: [&str; 10] = [
    "10.0.0.0",
    "10.0.0.1",
    "10.0.0.2",
    "10.0.0.3",
    "10.0.0.4",
    "10.0.0.5",
    "10.0.0.6",
    "10.0.0.7",
    "10.0.1.1",
    "192.0.2.1",
];
const PORTS: [(u8, u16); 8] = [
    (6, 79),
    (6, 80),
    (6, 85),
    (6, 91),
    (6, 8080),
    (17, 53),
    (132, 80),
    (17, 8080),
];

fn labels() -> impl Strategy<Value = Value> {
    select(vec![
        json!({}),
        json!({"app": "web"}),
        json!({"app": "db"}),
        json!({"app": "db", "tier": "back"}),
    ])
}

fn selector() -> impl Strategy<Value = Value> {
    select(vec![
        json!({}),
        json!({"matchLabels": {"app": "web"}}),
        json!({"matchLabels": {"app": "db"}}),
        json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]}),
        json!({"matchExpressions": [{"key": "tier", "operator": "Exists"}]}),
    ])
}

fn peer() -> impl Strategy<Value = Value> {
    let block = select(vec![
        json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/30"]}}),
        json!({"ipBlock": {"cidr": "10.0.0.0/29", "except": ["10.0.0.2/31", "10.0.0.5/32"]}}),
        json!({"ipBlock": {"cidr": "10.0.0.2/32"}}),
        json!({"ipBlock": {"cidr": "10.0.0.0/16"}}),
        json!({"ipBlock": {"cidr": "2001:db8::/32"}}),
    ]);
    prop_oneof![
        block,
        selector().prop_map(|pods| json!({"podSelector": pods})),
        selector().prop_map(|namespaces| json!({"namespaceSelector": namespaces})),
        (selector(), selector()).prop_map(|(pods, namespaces)| {
            json!({"podSelector": pods, "namespaceSelector": namespaces})
        }),
    ]
}

fn port() -> impl Strategy<Value = Value> {
    select(vec![
        json!({"protocol": "TCP", "port": 80}),
        json!({"protocol": "TCP", "port": 80, "endPort": 90}),
        json!({"protocol": "TCP", "port": "http"}),
        json!({"protocol": "UDP", "port": "http"}),
        json!({"protocol": "UDP", "port": 53}),
        json!({"protocol": "SCTP"}),
    ])
}

fn rules(peers: &'static str) -> impl Strategy<Value = Value> {
    let rule = (
        prop::collection::vec(peer(), 0..3),
        prop::collection::vec(port(), 0..3),
    );
    let rule = rule.prop_map(move |(list, ports)| json!({peers: list, "ports": ports}));
    prop::collection::vec(rule, 0..3).prop_map(Value::from)
}

fn namespace() -> impl Strategy<Value = &'static str> {
    select(vec!["a", "b"])
}

/// A policy with its key.
fn policy() -> impl Strategy<Value = Value> {
    let types = select(vec![
        json!(null),
        json!(["Ingress"]),
        json!(["Egress"]),
        json!(["Ingress", "Egress"]),
    ]);
    (namespace(), selector(), types, rules("from"), rules("to")).prop_map(
        |(namespace, pods, types, ingress, egress)| {
            json!({
                "metadata": {"namespace": namespace},
                "spec": {
                    "podSelector": pods, "policyTypes": types,
                    "ingress": ingress, "egress": egress,
                },
            })
        },
    )
}

fn pod() -> impl Strategy<Value = Value> {
    let address = select(ADDRESSES[..8].to_vec());
    let ports = select(vec![
        json!([]),
        json!([{"name": "http", "containerPort": 80}]),
        json!([{"name": "http", "containerPort": 8080, "protocol": "TCP"}]),
        json!([{"name": "http", "containerPort": 8080, "protocol": "UDP"}]),
    ]);
    (namespace(), labels(), address, ports).prop_map(|(namespace, labels, address, ports)| {
        json!({
            "metadata": {"namespace": namespace, "labels": labels},
            "spec": {"containers": [{"name": "c", "ports": ports}]},
            "status": {"podIPs": [{"ip": address}]},
        })
    })
}

/// Labels of both namespaces, the pods and the policies.
fn world() -> impl Strategy<Value = World> {
    (
        [labels(), labels()],
        prop::collection::vec(pod(), 1..6),
        prop::collection::vec(policy(), 0..4),
    )
        .prop_map(|(namespaces, pods, policies)| World {
            namespaces,
            pods,
            policies,
        })
}

#[derive(Clone, Debug)]
struct World {
    namespaces: [Value; 2],
    pods: Vec<Value>,
    policies: Vec<Value>,
}

#[expect(clippy::unnecessary_wraps, reason = "as a change has it")]
fn typed<T: serde::de::DeserializeOwned>(value: &Value) -> Option<Arc<T>> {
    Some(Arc::new(serde_json::from_value(value.clone()).unwrap()))
}

fn key(kind: &str, at: usize, object: &Value) -> String {
    let namespace = object["metadata"]["namespace"].as_str().unwrap();
    format!("{namespace}/{kind}{at}")
}

impl World {
    /// What a node is told; the first pod is one of its own.
    fn changes(&self) -> Vec<PolicyChange> {
        let mut changes = Vec::new();
        for (at, pod) in self.pods.iter().enumerate() {
            changes.push(PolicyChange::Peer(key("pod", at, pod), typed(pod)));
        }
        let own = &self.pods[0];
        changes.push(PolicyChange::Pod(key("pod", 0, own), typed(own)));
        for (name, labels) in ["a", "b"].into_iter().zip(&self.namespaces) {
            let namespace = json!({"metadata": {"labels": labels}});
            changes.push(PolicyChange::Namespace(name.to_owned(), typed(&namespace)));
        }
        for (at, policy) in self.policies.iter().enumerate() {
            changes.push(PolicyChange::Policy(key("p", at, policy), typed(policy)));
        }
        changes
    }

    fn namespace(&self, name: &Value) -> &Value {
        &self.namespaces[usize::from(name == "b")]
    }

    /// The policies that isolate the first pod.
    fn isolating(&self, direction: Direction) -> Vec<&Value> {
        let (own, kind) = (&self.pods[0], format!("{direction:?}"));
        let isolating = self.policies.iter().filter(|policy| {
            let spec = &policy["spec"];
            let is_of_type = match spec["policyTypes"].as_array() {
                Some(types) => types.contains(&json!(kind)),
                None => kind == "Ingress" || spec["egress"] != json!([]),
            };
            policy["metadata"]["namespace"] == own["metadata"]["namespace"]
                && selects(&spec["podSelector"], &own["metadata"]["labels"])
                && is_of_type
        });
        isolating.collect()
    }

    /// The pods at an address, or one `None`: then only blocks of addresses speak of it.
    fn at(&self, address: &str) -> Vec<Option<&Value>> {
        let there = |pod: &&Value| pod["status"]["podIPs"][0]["ip"] == address;
        let pods: Vec<_> = self.pods.iter().filter(there).map(Some).collect();
        if pods.is_empty() { vec![None] } else { pods }
    }

    /// Whether the first pod may be reached from, or may reach, every pod at an address.
    fn allows(&self, direction: Direction, remote: &str, protocol: u8, port: u16) -> bool {
        let mut others = self.at(remote).into_iter();
        others.all(|other| self.allows_pod(direction, (remote, other), protocol, port))
    }

    fn allows_pod(
        &self,
        direction: Direction,
        (remote, other): (&str, Option<&Value>),
        protocol: u8,
        port: u16,
    ) -> bool {
        let (own, isolating) = (&self.pods[0], self.isolating(direction));
        let (rules, peers, listening) = match direction {
            Direction::Ingress => ("ingress", "from", Some(own)),
            Direction::Egress => ("egress", "to", other),
        };
        isolating.is_empty()
            || isolating.iter().any(|policy| {
                let rules = policy["spec"][rules].as_array().unwrap();
                rules.iter().any(|rule| {
                    let list = rule[peers].as_array().unwrap();
                    let is_peer = list.is_empty()
                        || list.iter().any(|peer| {
                            self.is_peer(&policy["metadata"]["namespace"], peer, remote, other)
                        });
                    let list = rule["ports"].as_array().unwrap();
                    let is_port = list.is_empty()
                        || list
                            .iter()
                            .any(|own| is_port(own, listening, protocol, port));
                    is_peer && is_port
                })
            })
    }

    fn is_peer(&self, namespace: &Value, peer: &Value, remote: &str, pod: Option<&Value>) -> bool {
        if let Some(block) = peer.get("ipBlock") {
            let is_in = |range: &Value| is_in(remote, range.as_str().unwrap());
            let except = block["except"].as_array();
            return is_in(&block["cidr"]) && !except.is_some_and(|ranges| ranges.iter().any(is_in));
        }
        let Some(metadata) = pod.map(|pod| &pod["metadata"]) else {
            return false;
        };
        let is_there = match peer.get("namespaceSelector") {
            Some(selector) => selects(selector, self.namespace(&metadata["namespace"])),
            None => metadata["namespace"] == *namespace,
        };
        let pods = peer.get("podSelector");
        is_there && pods.is_none_or(|selector| selects(selector, &metadata["labels"]))
    }
}

fn is_in(address: &str, range: &str) -> bool {
    let (network, prefix) = range.split_once('/').unwrap();
    let Ok(network) = network.parse::<Ipv4Addr>() else {
        return false;
    };
    let address: Ipv4Addr = address.parse().unwrap();
    let prefix: u32 = prefix.parse().unwrap();
    prefix == 0 || (address.to_bits() ^ network.to_bits()) >> (32 - prefix) == 0
}

fn selects(selector: &Value, labels: &Value) -> bool {
    if let Some(wanted) = selector.get("matchLabels") {
        let mut wanted = wanted.as_object().unwrap().iter();
        return wanted.all(|(key, value)| labels.get(key) == Some(value));
    }
    match selector.get("matchExpressions") {
        Some(list) if list[0]["operator"] == "Exists" => labels.get("tier").is_some(),
        Some(_) => labels.get("app") != Some(&json!("web")),
        None => true,
    }
}

fn is_port(own: &Value, listening: Option<&Value>, protocol: u8, port: u16) -> bool {
    let number = |name: &Value| match name.as_str() {
        None | Some("TCP") => 6,
        Some("UDP") => 17,
        _ => 132,
    };
    if number(&own["protocol"]) != protocol {
        return false;
    }
    let port = json!(port);
    match own.get("port") {
        None => true,
        Some(Value::String(name)) => listening.is_some_and(|pod| {
            let ports = pod["spec"]["containers"][0]["ports"].as_array().unwrap();
            ports.iter().any(|there| {
                there["name"] == *name
                    && there["containerPort"] == port
                    && number(&there["protocol"]) == protocol
            })
        }),
        Some(first) => match own.get("endPort") {
            Some(last) => (first.as_u64()..=last.as_u64()).contains(&port.as_u64()),
            None => *first == port,
        },
    }
}

/// As the BPF programs look it up.
fn look_up(ranges: &Ranges, address: std::net::IpAddr, protocol: u8, port: u16) -> bool {
    let around = ranges.iter().filter(|(range, _)| range.contains(&address));
    match around.max_by_key(|(range, _)| range.prefix_len()) {
        None => false,
        Some((_, Ports::Every)) => true,
        Some((_, ports @ Ports::These(_))) => ports.prefixes().iter().any(|own| {
            let bits = 16 - u32::from(own.prefix);
            own.protocol == listed_protocol(protocol) && u32::from(own.port ^ port) >> bits == 0
        }),
    }
}

fn told(world: &World) -> Cluster {
    let mut cluster = Cluster::default();
    for change in world.changes() {
        cluster.apply(change, &mut Touched::default());
    }
    cluster
}

fn recipe(cluster: &Cluster, world: &World, direction: Direction) -> Option<Recipe> {
    let own = cluster.own(&key("pod", 0, &world.pods[0])).unwrap();
    Recipe::of(cluster, own, direction)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn a_rule_set_allows_what_the_policies_allow(world in world()) {
        let cluster = told(&world);
        for direction in [Direction::Ingress, Direction::Egress] {
            let ranges = recipe(&cluster, &world, direction).map(|own| own.ranges(&cluster));
            for address in ADDRESSES {
                for (protocol, port) in PORTS {
                    let looked_up = ranges.as_ref().is_none_or(|ranges| {
                        look_up(ranges, address.parse().unwrap(), protocol, port)
                    });
                    prop_assert_eq!(
                        looked_up,
                        world.allows(direction, address, protocol, port),
                        "{:?} {} {}/{}: {:?}", direction, address, protocol, port, ranges
                    );
                }
            }
        }
    }

    /// Pods and labels change under the same policies.
    #[test]
    fn what_changes_touches_is_all_that_changes(world in world(), after in world()) {
        let mut cluster = told(&world);
        let after = World { policies: world.policies.clone(), ..after };
        let Some(recipe) = recipe(&cluster, &world, Direction::Egress) else {
            return Ok(());
        };
        let mut ranges = recipe.ranges(&cluster);
        let mut touched = Touched::default();
        for (at, pod) in world.pods.iter().enumerate() {
            cluster.apply(PolicyChange::Peer(key("pod", at, pod), None), &mut touched);
        }
        for change in after.changes() {
            if !matches!(change, PolicyChange::Policy(..)) {
                cluster.apply(change, &mut touched);
            }
        }
        for address in touched.addresses {
            let range = IpNet::from(address);
            match recipe.at(&cluster, address) {
                Some(ports) => ranges.insert(range, ports),
                None => ranges.remove(&range),
            };
        }
        prop_assert_eq!(ranges, recipe.ranges(&cluster));
    }
}
