//! Random policies of Cilium and Calico, and what their documentation says that they allow.

use std::net::Ipv4Addr;

use fastrand::Rng;
use ipnet::Ipv4Net;
use serde_json::{Value, json};

/// The namespace `a` has the label `team: a`.
const NAMESPACES: [&str; 2] = ["a", "b"];
const APPS: [Option<&str>; 3] = [None, Some("web"), Some("db")];
pub(super) const SERVER: &str = "server1";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Place {
    /// Its namespace, label `app` and node.
    Pod(&'static str, &'static str, &'static str),
    Node(&'static str),
    Outside,
    /// A client of a NodePort on another node than the pod's, whose address it has.
    Forwarded,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    pub(super) place: Place,
    pub(super) address: Ipv4Addr,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Flow {
    pub(super) from: End,
    pub(super) to: End,
    pub(super) is_udp: bool,
    pub(super) port: u16,
}

#[derive(Clone, Copy)]
enum Scope {
    Default,
    Named(&'static str),
    Team,
}

#[derive(Clone, Copy)]
enum Peer {
    Omitted,
    Pods(Scope, Option<&'static str>),
    Entity(&'static str),
    /// With an exception.
    Cidr(&'static str, Option<&'static str>),
}

#[derive(Clone, Copy, PartialEq)]
enum Ports {
    All,
    /// Of TCP.
    Range(u16, u16),
    /// The pods' TCP port 80.
    Named,
    Udp,
}

struct Rule {
    is_ingress: bool,
    denies: bool,
    peer: Peer,
    ports: Ports,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    Cilium,
    /// A NetworkPolicy in a cluster of Cilium.
    Plain,
    Calico,
}

pub(super) struct Policy {
    pub(super) name: String,
    pub(super) dialect: Dialect,
    /// `None` for all.
    namespace: Option<&'static str>,
    app: Option<&'static str>,
    /// Cilium's `enableDefaultDeny`.
    isolates: bool,
    /// Calico's.
    order: u16,
    rules: Vec<Rule>,
}

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[rng.usize(..all.len())]
}

fn rule(rng: &mut Rng, dialect: Dialect) -> Rule {
    let (scope, client) = (Scope::Named(pick(rng, &NAMESPACES)), "198.18.0.9/32");
    let cidrs = [
        ("0.0.0.0/0", None),
        ("10.0.0.0/8", None),
        (client, None),
        ("198.18.0.0/24", None),
        ("198.18.0.0/24", Some(client)),
    ];
    let (cidr, except) = pick(rng, &cidrs);
    let entities = [
        "all",
        "world",
        "cluster",
        "host",
        "remote-node",
        "kube-apiserver",
    ];
    let peer = match (rng.u8(..8), dialect) {
        (0 | 1, _) | (_, Dialect::Plain) => Peer::Cidr(cidr, except),
        (2, _) => Peer::Omitted,
        (3 | 4, Dialect::Cilium) => Peer::Entity(pick(rng, &entities)),
        _ => Peer::Pods(
            pick(rng, &[Scope::Default, scope, Scope::Team]),
            pick(rng, &APPS),
        ),
    };
    let ports = [
        Ports::All,
        Ports::Range(80, 80),
        Ports::Range(81, 90),
        Ports::Udp,
        Ports::Named,
    ];
    let (is_ingress, mut ports) = (rng.bool(), pick(rng, &ports));
    // The documentation does not say what a name means outside the cluster.
    let is_vague = ports == Ports::Named && !is_ingress && !matches!(peer, Peer::Pods(..));
    if is_vague || dialect == Dialect::Plain {
        ports = Ports::All;
    }
    let denies = dialect != Dialect::Plain && rng.u8(..5) == 0;
    Rule {
        is_ingress,
        denies,
        peer,
        ports,
    }
}

/// The policies of one cluster.
pub(super) fn policies(seed: u64) -> Vec<Policy> {
    let mut rng = Rng::with_seed(seed);
    let (is_calico, count) = (rng.u8(..5) < 2, rng.u16(1..=3));
    let one = |index: u16| {
        let dialect = match rng.u8(..8) {
            _ if is_calico => Dialect::Calico,
            0 => Dialect::Plain,
            _ => Dialect::Cilium,
        };
        let is_namespaced = dialect == Dialect::Plain || rng.u8(..4) > 0;
        Policy {
            name: format!("p{index}"),
            dialect,
            namespace: is_namespaced.then(|| pick(&mut rng, &NAMESPACES)),
            app: pick(&mut rng, &APPS),
            isolates: dialect != Dialect::Cilium || rng.u8(..6) > 0,
            order: rng.u16(1..50) * 10 + index,
            rules: (0..rng.u8(1..=3))
                .map(|_| rule(&mut rng, dialect))
                .collect(),
        }
    };
    (0..count).map(one).collect()
}

impl Rule {
    fn cilium(&self) -> Value {
        let (side, mut rule) = (if self.is_ingress { "from" } else { "to" }, json!({}));
        match self.peer {
            Peer::Omitted => {}
            Peer::Pods(scope, app) => {
                let mut labels = app.map_or(json!({}), |app| json!({"app": app}));
                match scope {
                    Scope::Default => {}
                    Scope::Named(name) => labels["k8s:io.kubernetes.pod.namespace"] = name.into(),
                    Scope::Team => labels["k8s:io.cilium.k8s.namespace.labels.team"] = "a".into(),
                }
                rule[format!("{side}Endpoints")] = json!([{"matchLabels": labels}]);
            }
            Peer::Entity(name) => rule[format!("{side}Entities")] = json!([name]),
            Peer::Cidr(cidr, None) => rule[format!("{side}CIDR")] = json!([cidr]),
            Peer::Cidr(cidr, Some(except)) => {
                rule[format!("{side}CIDRSet")] = json!([{"cidr": cidr, "except": [except]}]);
            }
        }
        let port = match self.ports {
            Ports::All => return rule,
            Ports::Range(first, last) => {
                json!({"port": first.to_string(), "endPort": last, "protocol": "TCP"})
            }
            Ports::Named => json!({"port": "http", "protocol": "TCP"}),
            Ports::Udp => json!({"port": "85", "protocol": "UDP"}),
        };
        rule["toPorts"] = json!([{"ports": [port]}]);
        rule
    }

    fn calico(&self) -> Value {
        let mut rule = json!({"action": if self.denies { "Deny" } else { "Allow" }});
        let side = if self.is_ingress {
            "source"
        } else {
            "destination"
        };
        match self.peer {
            Peer::Omitted | Peer::Entity(_) => {}
            Peer::Pods(scope, app) => {
                rule[side]["selector"] = calico_selector(app).into();
                match scope {
                    Scope::Default => {}
                    Scope::Named(name) => {
                        rule[side]["namespaceSelector"] =
                            format!("projectcalico.org/name == '{name}'").into();
                    }
                    Scope::Team => rule[side]["namespaceSelector"] = "has(team)".into(),
                }
            }
            Peer::Cidr(cidr, except) => {
                rule[side] = json!({"nets": [cidr], "notNets": Vec::from_iter(except)});
            }
        }
        let (protocol, port) = match self.ports {
            Ports::All => return rule,
            Ports::Range(first, last) => ("TCP", json!(format!("{first}:{last}"))),
            Ports::Named => ("TCP", json!("http")),
            Ports::Udp => ("UDP", json!(85)),
        };
        (rule["protocol"], rule["destination"]["ports"]) = (protocol.into(), json!([port]));
        rule
    }

    fn plain(&self) -> Value {
        let Peer::Cidr(cidr, except) = self.peer else {
            unreachable!("only CIDRs differ")
        };
        let side = if self.is_ingress { "from" } else { "to" };
        json!({side: [{"ipBlock": {"cidr": cidr, "except": Vec::from_iter(except)}}]})
    }

    fn matches(&self, policy: &Policy, flow: &Flow, own_node: &str) -> bool {
        let far = if self.is_ingress { flow.from } else { flow.to };
        let is_world = matches!(far.place, Place::Outside | Place::Forwarded);
        let has = |cidr: &str| cidr.parse::<Ipv4Net>().unwrap().contains(&far.address);
        let is_peer = match (self.peer, far.place) {
            // Cilium's empty rule only isolates.
            (Peer::Omitted, _) => policy.dialect == Dialect::Calico || self.ports != Ports::All,
            (Peer::Pods(scope, app), Place::Pod(namespace, own, _)) => {
                let wanted = match scope {
                    Scope::Default => policy.namespace,
                    Scope::Named(name) => Some(name),
                    Scope::Team => Some("a"),
                };
                wanted.is_none_or(|wanted| wanted == namespace) && app.is_none_or(|app| app == own)
            }
            (Peer::Entity("all"), _) => true,
            (Peer::Entity("world"), _) => is_world,
            (Peer::Entity("cluster"), _) => !is_world,
            (Peer::Entity("host"), Place::Node(node)) => node == own_node,
            (Peer::Entity("remote-node"), Place::Node(node)) => node != own_node,
            (Peer::Entity("kube-apiserver"), Place::Node(node)) => node == SERVER,
            (Peer::Pods(..) | Peer::Entity(_), _) => false,
            // The tunnel carries the identity `world`, and no address of the client.
            (Peer::Cidr(cidr, _), Place::Forwarded) if policy.dialect != Dialect::Calico => {
                cidr == "0.0.0.0/0"
            }
            (Peer::Cidr(cidr, except), _) => {
                (is_world || policy.dialect == Dialect::Calico)
                    && has(cidr)
                    && !except.is_some_and(has)
            }
        };
        is_peer
            && match self.ports {
                Ports::All => true,
                Ports::Range(first, last) => !flow.is_udp && (first..=last).contains(&flow.port),
                Ports::Named => !flow.is_udp && flow.port == 80,
                Ports::Udp => flow.is_udp,
            }
    }
}

fn calico_selector(app: Option<&str>) -> String {
    app.map_or("all()".to_owned(), |app| format!("app == '{app}'"))
}

impl Policy {
    pub(super) fn manifest(&self) -> Value {
        let selector = self
            .app
            .map_or(json!({}), |app| json!({"matchLabels": {"app": app}}));
        let (api_version, kinds, mut spec) = match self.dialect {
            Dialect::Cilium => (
                "cilium.io/v2",
                ["CiliumClusterwideNetworkPolicy", "CiliumNetworkPolicy"],
                json!({"endpointSelector": selector}),
            ),
            Dialect::Plain => (
                "networking.k8s.io/v1",
                ["", "NetworkPolicy"],
                json!({"podSelector": selector}),
            ),
            Dialect::Calico => (
                "projectcalico.org/v3",
                ["GlobalNetworkPolicy", "NetworkPolicy"],
                json!({"selector": calico_selector(self.app), "order": self.order}),
            ),
        };
        if !self.isolates {
            spec["enableDefaultDeny"] = json!({"ingress": false, "egress": false});
        }
        let mut push = |field: &str, value: Value| match spec[field].as_array_mut() {
            Some(list) => list.push(value),
            None => spec[field] = json!([value]),
        };
        for (is_ingress, field, type_) in
            [(true, "ingress", "Ingress"), (false, "egress", "Egress")]
        {
            for rule in self.rules_of(is_ingress) {
                match self.dialect {
                    Dialect::Cilium if rule.denies => push(&format!("{field}Deny"), rule.cilium()),
                    Dialect::Cilium => push(field, rule.cilium()),
                    Dialect::Plain => push(field, rule.plain()),
                    Dialect::Calico => push(field, rule.calico()),
                }
            }
            if self.dialect == Dialect::Plain && self.rules_of(is_ingress).next().is_some() {
                push("policyTypes", type_.into());
            }
        }
        let kind = kinds[usize::from(self.namespace.is_some())];
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": self.name, "namespace": self.namespace}, "spec": spec})
    }

    fn rules_of(&self, is_ingress: bool) -> impl Iterator<Item = &Rule> {
        self.rules
            .iter()
            .filter(move |rule| rule.is_ingress == is_ingress)
    }

    pub(super) fn selects(&self, end: End) -> bool {
        matches!(end.place, Place::Pod(namespace, app, _)
            if self.namespace.is_none_or(|own| own == namespace) && self.app.is_none_or(|own| own == app))
    }
}

fn side_allows(policies: &[Policy], flow: &Flow, is_ingress: bool) -> bool {
    let end = if is_ingress { flow.to } else { flow.from };
    let Place::Pod(.., node) = end.place else {
        return true;
    };
    let applies =
        |policy: &&Policy| policy.selects(end) && policy.rules_of(is_ingress).next().is_some();
    let mut applying: Vec<_> = policies.iter().filter(applies).collect();
    applying.sort_by_key(|policy| policy.order);
    let mut denials = Vec::new();
    for policy in &applying {
        let matching = policy
            .rules_of(is_ingress)
            .filter(|rule| rule.matches(policy, flow, node));
        denials.extend(matching.map(|rule| rule.denies));
    }
    let is_own_node = is_ingress && flow.from.place == Place::Node(node);
    let is_open = is_own_node || !applying.iter().any(|policy| policy.isolates);
    match policies[0].dialect {
        Dialect::Calico => is_own_node || denials.first().map_or(is_open, |denies| !denies),
        _ => !denials.contains(&true) && (is_open || !denials.is_empty()),
    }
}

pub(super) fn allows(policies: &[Policy], flow: &Flow) -> bool {
    side_allows(policies, flow, false) && side_allows(policies, flow, true)
}
