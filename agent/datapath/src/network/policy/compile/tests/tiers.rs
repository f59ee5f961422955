//! Rule sets and explanations against a direct interpreter of ClusterNetworkPolicy.

mod identities;
mod remote;

use pintle_kube_types::cluster_policy::{Action, Addresses, ClusterPolicy};
use pintle_kube_types::lookup::{items, text};
use pintle_view::journal::Changes;
use proptest::test_runner::RngSeed;

use super::*;

const POD_CIDR: &str = "10.0.0.4/30";
const OWN: &str = "192.0.2.1";
const OTHER: &str = "10.0.1.1";
const DNS: &str = "10.96.0.10";
const DOMAINS: [&str; 2] = ["a.example", "*.b.example"];

fn pods() -> impl Strategy<Value = Value> {
    prop_oneof![
        selector().prop_map(|it| json!({"namespaces": it})),
        (selector(), selector()).prop_map(|(namespaces, pods)| {
            json!({"pods": {"namespaceSelector": namespaces, "podSelector": pods}})
        }),
    ]
}

fn cluster_rules(towards: &'static str) -> impl Strategy<Value = Value> {
    let others = select(vec![
        json!({"networks": ["0.0.0.0/0", "::/0"]}),
        json!({"networks": ["10.0.0.0/29"]}),
        json!({"networks": ["10.0.0.6/31", "10.0.0.2/32", "192.0.2.0/24"]}),
        json!({"domainNames": [DOMAINS[0]]}),
        json!({"domainNames": DOMAINS}),
    ]);
    let peer =
        prop_oneof![2 => pods(), 3 => others, 1 => selector().prop_map(|it| json!({"nodes": it}))];
    let port = select(vec![
        json!({"tcp": {"destinationPort": {"number": 80}}}),
        json!({"tcp": {"destinationPort": {"range": {"start": 80, "end": 90}}}}),
        json!({"udp": {"destinationPort": {"number": 53}}}),
        json!({"sctp": {"destinationPort": {"range": {"start": 1, "end": 65_535}}}}),
        json!({"destinationNamedPort": "http"}),
    ]);
    let rule = (
        select(vec!["Accept", "Deny", "Pass"]),
        prop::collection::vec(peer, 1..3),
        prop::collection::vec(port, 0..3),
    );
    let valid = rule.prop_map(move |(action, mut peers, mut ports)| {
        peers.retain(|it| {
            is_pods(it) || towards == "to" && (action == "Accept" || it["domainNames"].is_null())
        });
        ports.retain(|it| it["destinationNamedPort"].is_null() || peers.iter().all(is_pods));
        (!peers.is_empty()).then(|| json!({"action": action, towards: peers, "protocols": ports}))
    });
    prop::collection::vec(valid, 0..5).prop_map(|rules| rules.into_iter().flatten().collect())
}

fn is_pods(peer: &Value) -> bool {
    peer.get("namespaces").or(peer.get("pods")).is_some()
}

fn cluster_policy() -> impl Strategy<Value = Value> {
    let subject = prop_oneof![Just(json!({"namespaces": {}})), pods()];
    let tier = select(vec!["Admin", "Baseline"]);
    (tier, 0..3, subject, cluster_rules("from"), cluster_rules("to")).prop_map(
        |(tier, priority, subject, ingress, egress)| {
            json!({"tier": tier, "priority": priority, "subject": subject, "ingress": ingress, "egress": egress})
        },
    )
}

fn change(name: &str, spec: &Value) -> PolicyChange {
    let (policy, errors) = ClusterPolicy::read(spec);
    assert!(errors.is_empty(), "{errors:?}");
    let addresses = Addresses {
        dns: DNS.parse().ok(),
        pod_cidrs: vec![POD_CIDR.to_owned()],
    };
    PolicyChange::ClusterPolicy(name.to_owned(), Some((policy.into(), addresses)))
}

fn nodes([own, other]: &[Value; 2]) -> PolicyChange {
    let node = |labels: &Value, address: &str| {
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        typed(&json!({"metadata": {"labels": labels}, "status": {"addresses": addresses}}))
    };
    PolicyChange::Nodes(
        node(own, OWN),
        Changes::partial([("other".to_owned(), node(other, OTHER))]),
    )
}

#[derive(Clone, Debug)]
struct Model {
    world: World,
    nodes: [Value; 2],
    policies: Vec<Value>,
}

/// Of the world's first pod. Cluster DNS has given it `remote` for the `resolved` names.
#[derive(Clone, Copy, Debug)]
struct Connection<'a> {
    direction: Direction,
    remote: &'a str,
    protocol: u8,
    port: u16,
    resolved: &'a [&'a str],
}

fn model() -> impl Strategy<Value = Model> {
    (
        world(),
        [labels(), labels()],
        prop::collection::vec(cluster_policy(), 1..4),
    )
        .prop_map(|(world, nodes, policies)| Model {
            world,
            nodes,
            policies,
        })
}

impl Model {
    fn cluster(&self) -> Cluster {
        let mut cluster = told(&self.world);
        let policies = self.policies.iter().enumerate();
        for change in policies
            .map(|(at, it)| change(&at.to_string(), it))
            .chain([nodes(&self.nodes)])
        {
            cluster.apply(change, &mut Touched::default());
        }
        cluster
    }

    fn selects(&self, peer: &Value, pod: &Value) -> bool {
        let namespace = self.world.namespace(&pod["metadata"]["namespace"]);
        match (peer.get("namespaces"), peer.get("pods")) {
            (Some(selector), _) => selects(selector, namespace),
            (_, Some(it)) => {
                selects(&it["namespaceSelector"], namespace)
                    && selects(&it["podSelector"], &pod["metadata"]["labels"])
            }
            _ => false,
        }
    }

    /// The action of a rule that matches. `pod` is the one at the remote address.
    fn action<'a>(
        &self,
        rule: &'a Value,
        it: Connection<'_>,
        pod: Option<&Value>,
    ) -> Option<&'a str> {
        let node = [OWN, OTHER]
            .iter()
            .position(|address| *address == it.remote);
        let (peers, listening) = match it.direction {
            Direction::Ingress => (items(&rule["from"]), Some(&self.world.pods[0])),
            Direction::Egress => (items(&rule["to"]), pod),
        };
        let is_peer = peers.iter().any(|peer| {
            pod.is_some_and(|pod| self.selects(peer, pod))
                || items(&peer["networks"])
                    .iter()
                    .any(|cidr| is_in(it.remote, text(cidr)))
                || items(&peer["domainNames"])
                    .iter()
                    .any(|name| it.resolved.contains(&text(name)))
                || peer
                    .get("nodes")
                    .zip(node)
                    .is_some_and(|(selector, at)| selects(selector, &self.nodes[at]))
        });
        let name = [(6, "tcp"), (17, "udp"), (132, "sctp")]
            .iter()
            .find(|(number, _)| *number == it.protocol);
        let name = name.map_or("", |(_, name)| name);
        let protocols = items(&rule["protocols"]);
        let has_port = protocols.is_empty()
            || protocols.iter().any(|own| {
                let (numbers, named) =
                    (&own[name]["destinationPort"], &own["destinationNamedPort"]);
                let range = numbers["range"]["start"].as_u64()..=numbers["range"]["end"].as_u64();
                let by_name = json!({"protocol": name.to_uppercase(), "port": named});
                numbers["number"] == it.port
                    || range.contains(&Some(it.port.into()))
                    || named.is_string()
                        && !name.is_empty()
                        && is_port(&by_name, listening, it.protocol, it.port)
            });
        if is_peer {
            return has_port.then(|| text(&rule["action"]));
        }
        // Pintle's own rule for a pod address that no known pod has.
        let may_be_peer = pod.is_none() && is_in(it.remote, POD_CIDR) && peers.iter().any(is_pods);
        let may_be_port = has_port
            || listening.is_none()
                && protocols
                    .iter()
                    .any(|it| it["destinationNamedPort"].is_string());
        (may_be_peer && may_be_port && rule["action"] != "Accept").then_some("Deny")
    }

    fn tier(&self, tier: &str, it: Connection<'_>, pod: Option<&Value>) -> Option<bool> {
        let mut policies: Vec<&Value> = self.policies.iter().collect();
        policies.retain(|policy| {
            policy["tier"] == tier && self.selects(&policy["subject"], &self.world.pods[0])
        });
        policies.sort_by_key(|policy| policy["priority"].as_u64());
        let field = if it.direction == Direction::Ingress {
            "ingress"
        } else {
            "egress"
        };
        let mut rules = policies
            .into_iter()
            .flat_map(|policy| items(&policy[field]));
        let action = rules.find_map(|rule| self.action(rule, it, pod))?;
        (action != "Pass").then_some(action == "Accept")
    }

    /// What ClusterNetworkPolicies decide for each pod at the remote address, or for none.
    fn decisions(&self, it: Connection<'_>) -> Vec<Option<bool>> {
        let pods = self.world.at(it.remote);
        let is_open = self.world.isolating(it.direction).is_empty();
        let decide = |pod| {
            self.tier("Admin", it, pod)
                .or_else(|| self.tier("Baseline", it, pod).filter(|_| is_open))
        };
        pods.into_iter().map(decide).collect()
    }

    fn allows(&self, it: Connection<'_>) -> bool {
        let otherwise = |pod| {
            let peer = (it.remote, pod);
            it.remote == OWN
                || self
                    .world
                    .allows_pod(it.direction, peer, it.protocol, it.port)
        };
        let mut each = self.decisions(it).into_iter().zip(self.world.at(it.remote));
        each.all(|(decision, pod)| decision.unwrap_or_else(|| otherwise(pod)))
    }
}

/// A pod's rule set and its variants.
struct Compiled {
    is_strict: bool,
    ranges: Ranges,
    variants: Vec<(Vec<Address6>, Ranges)>,
}

impl Compiled {
    fn of(recipe: &Recipe, cluster: &Cluster) -> Self {
        let variants = recipe.variants().into_iter();
        Self {
            is_strict: recipe.is_strict(),
            ranges: recipe.ranges(cluster),
            variants: variants
                .map(|(selectors, it)| (selectors, it.ranges(cluster)))
                .collect(),
        }
    }

    /// As the BPF programs decide.
    fn allows(&self, it: Connection<'_>, by_name: &[Address6]) -> bool {
        let allows = |ranges| look_up(ranges, it.remote.parse().unwrap(), it.protocol, it.port);
        let applies =
            |selector| by_name.contains(selector) || *selector == OWN_NODE && it.remote == OWN;
        let mut variants = self
            .variants
            .iter()
            .filter(|(selectors, _)| selectors.iter().any(applies));
        allows(&self.ranges)
            || if self.is_strict {
                variants.any(|(_, it)| allows(it))
            } else {
                it.remote == OWN
            }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn rule_sets_and_rulings_follow_the_tiers(model in model(), resolved in prop::sample::subsequence(&DOMAINS[..], 0..=2)) {
        let cluster = model.cluster();
        let own = cluster.own(&key("pod", 0, &model.world.pods[0])).unwrap();
        let selectors: Vec<_> = resolved.iter().map(|it| domain_selector(it)).collect();
        for direction in [Direction::Ingress, Direction::Egress] {
            let compiled = Recipe::of(&cluster, own, direction).map(|it| Compiled::of(&it, &cluster));
            let tiers = Tiers::of(&cluster, own, direction, !model.world.isolating(direction).is_empty());
            for remote in ADDRESSES {
                for (protocol, port) in PORTS.into_iter().chain([(1, 0)]) {
                    let it = Connection { direction, remote, protocol, port, resolved: &resolved };
                    let is_allowed = compiled.as_ref().is_none_or(|compiled| compiled.allows(it, &selectors));
                    // While two pods have one address, it may be denied more.
                    if is_allowed || resolved.is_empty() || model.decisions(it).len() == 1 {
                        prop_assert_eq!(is_allowed, model.allows(it), "{:?}", it);
                    }
                    let ruling = tiers.as_ref().and_then(|tiers| {
                        let is_resolved = |name: &str| resolved.contains(&name);
                        tiers.ruling(&cluster, remote.parse().unwrap(), (protocol, port), &is_resolved).decision
                    });
                    let accepts = ruling.map(|rule| rule.action == Action::Accept);
                    prop_assert!(model.decisions(it).contains(&accepts), "{:?}", it);
                }
            }
        }
    }

    #[test]
    fn changes_of_pods_and_nodes_touch_every_entry_that_changes(model in model(), after in model()) {
        let mut cluster = model.cluster();
        let Some(recipe) = recipe(&cluster, &model.world, Direction::Egress) else {
            return Ok(());
        };
        let (mut ranges, mut touched) = (recipe.ranges(&cluster), Touched::default());
        for (at, pod) in model.world.pods.iter().enumerate() {
            cluster.apply(PolicyChange::Peer(key("pod", at, pod), None), &mut touched);
        }
        for change in after.world.changes().into_iter().chain([nodes(&after.nodes)]) {
            cluster.apply(change, &mut touched);
        }
        for address in touched.addresses.union(&touched.nodes).filter(|_| recipe.depends_on_pods()) {
            match recipe.at(&cluster, *address) {
                Some(ports) => ranges.insert(IpNet::from(*address), ports),
                None => ranges.remove(&IpNet::from(*address)),
            };
        }
        prop_assert_eq!(ranges, recipe.ranges(&cluster));
    }
}

fn egress(cluster: &Cluster) -> Option<Ranges> {
    let recipe = Recipe::of(cluster, cluster.own("a/own").unwrap(), Direction::Egress);
    Some(recipe?.ranges(cluster))
}

fn cluster_with(subject: &str, rules: &str) -> Cluster {
    let spec = format!("{{tier: Admin, subject: {{namespaces: {subject}}}, egress: [{rules}]}}");
    let mut cluster = Cluster::default();
    for change in [
        change("p", &pintle_yaml::from_str(&spec).unwrap()),
        PolicyChange::Pod(
            "a/own".to_owned(),
            typed(&json!({"metadata": {"namespace": "a"}})),
        ),
        PolicyChange::Namespace("kube-system".to_owned(), typed(&json!({}))),
    ] {
        cluster.apply(change, &mut Touched::default());
    }
    cluster
}

#[test]
fn a_pod_is_denied_until_its_namespace_is_known() {
    let mut cluster = cluster_with("{matchLabels: {a: b}}", "{action: Deny, to: [{nodes: {}}]}");
    assert!(
        egress(&cluster)
            .unwrap()
            .values()
            .all(|it| *it == Ports::NONE)
    );
    let mut touched = Touched::default();
    cluster.apply(
        PolicyChange::Namespace("a".to_owned(), typed(&json!({}))),
        &mut touched,
    );
    assert!(touched.pods.contains("a/own") && egress(&cluster).is_none());
}

#[test]
fn cluster_dns_counts_as_a_pod_with_only_port_53() {
    let deny = "{action: Deny, to: [{networks: [0.0.0.0/0]}]}";
    let dns = "to: [{pods: {podSelector: {matchLabels: {k8s-app: kube-dns}}}}]";
    for (rules, expected) in [
        (
            "{action: Deny, to: [{networks: [192.0.2.0/24]}]}".to_owned(),
            [true, true],
        ),
        (deny.to_owned(), [false, false]),
        (
            "{action: Deny, to: [{namespaces: {}}]}".to_owned(),
            [false, false],
        ),
        (format!("{{action: Pass, {dns}}}, {deny}"), [true, true]),
        (
            format!(
                "{{action: Accept, {dns}, protocols: [{{destinationNamedPort: dns}}]}}, {deny}"
            ),
            [true, false],
        ),
        (
            format!("{{action: Accept, to: [{{networks: [{POD_CIDR}]}}]}}, {deny}"),
            [true, true],
        ),
    ] {
        let mut cluster = cluster_with("{}", &rules);
        cluster.apply(
            PolicyChange::Namespace("a".to_owned(), typed(&json!({}))),
            &mut Touched::default(),
        );
        let ranges = egress(&cluster).unwrap();
        let allows = |protocol, port| look_up(&ranges, DNS.parse().unwrap(), protocol, port);
        assert_eq!([allows(17, 53), allows(6, 53)], expected, "{rules}");
        assert!(!allows(6, 22), "{rules}");
    }
}
