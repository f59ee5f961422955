//! Random policies, and what the texts of NetworkPolicy and ClusterNetworkPolicy say that they allow between two pods.
//!
//! It reads the manifests, knows nothing of Services, and uses no code of Pintle.

use fastrand::Rng;
use serde_json::{Value, json};

pub(super) const NAMESPACES: [&str; 2] = ["a", "b"];
pub(super) const LABELS: [&str; 2] = ["x", "y"];
/// The protocol and number of each pod's ports. The first has the name `http`.
pub(super) const PORTS: [(&str, u16); 3] = [("TCP", 80), ("TCP", 85), ("UDP", 85)];
/// The nodes' link, which has no pod's address.
const LINK: [&str; 2] = ["198.18.0.0/24", "2001:db8::/64"];
const EVERYWHERE: [&str; 2] = ["0.0.0.0/0", "::/0"];

#[derive(Clone, Copy, Debug)]
pub(super) struct Pod {
    /// An index of [`NAMESPACES`].
    pub(super) namespace: usize,
    /// Its label `app`.
    pub(super) app: &'static str,
    /// How many pods had its name before.
    pub(super) generation: u32,
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    /// The policy's type, and its fields for rules and for peers.
    fn words(self) -> [&'static str; 3] {
        match self {
            Self::Ingress => ["Ingress", "ingress", "from"],
            Self::Egress => ["Egress", "egress", "to"],
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct World {
    /// The label `team` of each namespace. Other namespaces have none, and no policy selects their pods.
    pub(super) teams: [&'static str; 2],
    pub(super) pods: Vec<Pod>,
    /// In the order of their names. `null` is a policy that does not exist.
    pub(super) policies: Vec<Value>,
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[rng.usize(..all.len())]
}

fn selector(rng: &mut Rng, key: &str) -> Value {
    match rng.u8(..4) {
        0 => json!({"matchLabels": {key: pick(rng, &LABELS)}}),
        1 => {
            json!({"matchExpressions": [{"key": key, "operator": "Exists"}, {"key": key, "operator": "NotIn", "values": [pick(rng, &LABELS)]}]})
        }
        _ => json!({"matchExpressions": [{"key": key, "operator": "Exists"}]}),
    }
}

fn pods(rng: &mut Rng) -> Value {
    if rng.bool() {
        json!({"namespaces": selector(rng, "team")})
    } else {
        json!({"pods": {"namespaceSelector": selector(rng, "team"), "podSelector": selector(rng, "app")}})
    }
}

fn list(rng: &mut Rng, least: u8, most: u8, mut one: impl FnMut(&mut Rng) -> Value) -> Value {
    (0..rng.u8(least..=most)).map(|_| one(rng)).collect()
}

pub(super) fn cluster_policy(rng: &mut Rng, name: &str) -> Value {
    let rules = |rng: &mut Rng, side: &'static str| {
        list(rng, 0, 2, |rng| {
            let peer = match rng.u8(..8) {
                0 if side == "to" => json!({"networks": LINK}),
                1 if side == "to" => json!({"networks": EVERYWHERE}),
                2 if side == "to" => json!({"nodes": {}}),
                _ => pods(rng),
            };
            let has_pods = peer.get("networks").or(peer.get("nodes")).is_none();
            let mut rule = json!({"action": pick(rng, &["Accept", "Deny", "Pass"]), side: [peer]});
            match rng.u8(..6) {
                0 => {
                    rule["protocols"] =
                        json!([{"tcp": {"destinationPort": {"range": {"start": 81, "end": 90}}}}]);
                }
                1 => rule["protocols"] = json!([{"udp": {"destinationPort": {"number": 85}}}]),
                2 if has_pods => rule["protocols"] = json!([{"destinationNamedPort": "http"}]),
                _ => {}
            }
            rule
        })
    };
    let spec = json!({
        "tier": pick(rng, &["Admin", "Baseline"]), "priority": rng.u8(..3), "subject": pods(rng),
        "ingress": rules(rng, "from"), "egress": rules(rng, "to"),
    });
    manifest(name, None, &spec)
}

pub(super) fn policy(rng: &mut Rng, name: &str, namespace: &str) -> Value {
    let rules = |rng: &mut Rng, side: &'static str| {
        list(rng, 0, 3, |rng| {
            let peers = list(rng, 0, 2, |rng| match rng.u8(..5) {
                0 => json!({"ipBlock": {"cidr": pick(rng, &LINK)}}),
                1 => json!({"podSelector": selector(rng, "app")}),
                2 => json!({"namespaceSelector": selector(rng, "team")}),
                _ => {
                    json!({"namespaceSelector": selector(rng, "team"), "podSelector": selector(rng, "app")})
                }
            });
            let ports = list(rng, 0, 1, |rng| match rng.u8(..3) {
                0 => json!({"protocol": "TCP", "port": "http"}),
                1 => json!({"protocol": "TCP", "port": 81, "endPort": 90}),
                _ => json!({"protocol": "UDP"}),
            });
            json!({side: peers, "ports": ports})
        })
    };
    let types = pick(
        rng,
        &[&["Ingress"][..], &["Egress"], &["Ingress", "Egress"]],
    );
    let spec = json!({
        "podSelector": selector(rng, "app"), "policyTypes": types, "ingress": rules(rng, "from"), "egress": rules(rng, "to"),
    });
    manifest(name, Some(namespace), &spec)
}

/// A policy for all pods, in one direction. In a namespace it allows the peers with a label, and otherwise denies them.
pub(super) fn by_label(rng: &mut Rng, name: &str, namespace: Option<&str>) -> Value {
    let [kind, rules, peers] = pick(rng, &[Direction::Ingress, Direction::Egress]).words();
    let teams = json!({"matchExpressions": [{"key": "team", "operator": "Exists"}]});
    let peer = json!({"namespaceSelector": teams, "podSelector": {"matchLabels": {"app": pick(rng, &LABELS)}}});
    let spec = if namespace.is_some() {
        json!({"podSelector": {}, "policyTypes": [kind], rules: [{peers: [peer]}]})
    } else {
        let tier = pick(rng, &["Admin", "Baseline"]);
        let rule = json!({"action": "Deny", peers: [{"pods": peer}]});
        json!({"tier": tier, "priority": 0, "subject": {"namespaces": teams}, rules: [rule]})
    };
    manifest(name, namespace, &spec)
}

fn manifest(name: &str, namespace: Option<&str>, spec: &Value) -> Value {
    let (version, kind) = match namespace {
        Some(_) => ("networking.k8s.io/v1", "NetworkPolicy"),
        None => ("policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy"),
    };
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, "spec": spec})
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Whether a selector of [`selector`], or none, matches the value of its label.
fn matches(selector: &Value, label: &str) -> bool {
    let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
    let mut expressions = items(&selector["matchExpressions"]).iter();
    wanted.all(|(_, value)| value == label)
        && expressions.all(|expression| expression["values"][0] != label)
}

/// One direction of a connection.
#[derive(Clone, Copy)]
struct Side {
    own: Pod,
    peer: Pod,
    /// See [`Direction::words`].
    words: [&'static str; 3],
    port: (&'static str, u16),
}

impl World {
    pub(super) fn allows(&self, from: Pod, to: Pod, port: (&'static str, u16)) -> bool {
        self.side_allows(from, Direction::Egress, to, port)
            && self.side_allows(to, Direction::Ingress, from, port)
    }

    /// The verdict of the policies that select `own`.
    pub(super) fn side_allows(
        &self,
        own: Pod,
        direction: Direction,
        peer: Pod,
        port: (&'static str, u16),
    ) -> bool {
        let side = Side {
            own,
            peer,
            words: direction.words(),
            port,
        };
        let verdict = self.tier("Admin", side).or_else(|| self.namespaced(side));
        verdict
            .or_else(|| self.tier("Baseline", side))
            .unwrap_or(true)
    }

    fn selects(&self, peer: &Value, pod: Pod) -> bool {
        let team = self.teams[pod.namespace];
        if let Some(selector) = peer.get("namespaces") {
            matches(selector, team)
        } else if let Some(pods) = peer.get("pods") {
            matches(&pods["namespaceSelector"], team) && matches(&pods["podSelector"], pod.app)
        } else {
            peer["networks"] == json!(EVERYWHERE)
        }
    }

    /// The first matching rule decides, unless it passes.
    fn tier(&self, tier: &str, side: Side) -> Option<bool> {
        let mut specs: Vec<&Value> = self.policies.iter().map(|policy| &policy["spec"]).collect();
        specs.retain(|spec| spec["tier"] == tier && self.selects(&spec["subject"], side.own));
        specs.sort_by_key(|spec| spec["priority"].as_u64());
        let has_port = |protocol: &Value| match side.port {
            ("UDP", number) => protocol["udp"]["destinationPort"]["number"] == number,
            (_, 80) => protocol["destinationNamedPort"] == "http",
            (_, number) => protocol.get("tcp").is_some() && (81..=90).contains(&number),
        };
        let mut rules = specs
            .into_iter()
            .flat_map(|spec| items(&spec[side.words[1]]));
        let rule = rules.find(|rule| {
            let protocols = items(&rule["protocols"]);
            items(&rule[side.words[2]])
                .iter()
                .any(|peer| self.selects(peer, side.peer))
                && (protocols.is_empty() || protocols.iter().any(has_port))
        })?;
        (rule["action"] != "Pass").then(|| rule["action"] == "Accept")
    }

    /// NetworkPolicies decide only for a pod that one of them isolates, and then add up.
    fn namespaced(&self, side: Side) -> Option<bool> {
        let isolates = |policy: &&Value| {
            policy["metadata"]["namespace"] == NAMESPACES[side.own.namespace]
                && matches(&policy["spec"]["podSelector"], side.own.app)
                && items(&policy["spec"]["policyTypes"]).contains(&json!(side.words[0]))
        };
        let is_peer = |peer: &Value| {
            let is_there = match peer.get("namespaceSelector") {
                Some(selector) => matches(selector, self.teams[side.peer.namespace]),
                None => side.peer.namespace == side.own.namespace,
            };
            peer.get("ipBlock").is_none()
                && is_there
                && matches(&peer["podSelector"], side.peer.app)
        };
        let has_port = |port: &Value| {
            port["protocol"] == side.port.0
                && match &port["port"] {
                    Value::Null => true,
                    Value::String(_) => side.port.1 == 80,
                    _ => (81..=90).contains(&side.port.1),
                }
        };
        let isolating: Vec<&Value> = self.policies.iter().filter(isolates).collect();
        let mut rules = isolating
            .iter()
            .flat_map(|policy| items(&policy["spec"][side.words[1]]));
        let is_allowed = rules.any(|rule| {
            let (peers, ports) = (items(&rule[side.words[2]]), items(&rule["ports"]));
            (peers.is_empty() || peers.iter().any(is_peer))
                && (ports.is_empty() || ports.iter().any(has_port))
        });
        (!isolating.is_empty()).then_some(is_allowed)
    }
}
