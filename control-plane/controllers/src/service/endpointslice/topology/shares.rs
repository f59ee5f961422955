//! What share of the cluster's CPU each zone has, and how many endpoints of a Service are meant for it by that. Pure.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::Quantity;
use pintle_kube_types::access::prelude::*;

use super::super::zone_of;

/// How much more than its fair share of the clients an endpoint may get.
const OVERLOAD: f64 = 0.2;
/// Thousandths of a CPU that count of one node at most: some say that they have no limit, and sums have to hold.
const MOST_CPU: i64 = 1_000_000_000;
/// Nodes with one of these labels and a taint are left out. Without a taint, a server runs clients like any node.
const EXCLUDED: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];

/// Numbers of endpoints by zone.
pub(super) type Counts = BTreeMap<String, u32>;

/// Why no endpoint is meant for any zone. The words are Kubernetes'.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    /// A node has no zone, or does not say what CPU it has; or there is no node.
    #[error(
        "Insufficient Node information: allocatable CPU or zone not specified on one or more nodes"
    )]
    UnknownNodes,
    /// There is nothing to choose from.
    #[error("Nodes only ready in one zone")]
    OneZone,
    /// A zone would get none.
    #[error("Insufficient number of endpoints ({endpoints} endpoints, {zones} zones)")]
    FewEndpoints {
        /// Those that are ready.
        endpoints: u32,
        /// Those with nodes.
        zones: u32,
    },
    /// They cannot be divided as unequally, or equally, as the zones are.
    #[error(
        "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold \
         ({endpoints} endpoints, {zones} zones)"
    )]
    Overload {
        /// Those that are ready.
        endpoints: u32,
        /// Those with nodes.
        zones: u32,
    },
    /// An endpoint is in no zone.
    #[error("One or more endpoints do not have a zone specified")]
    NoZone,
}

/// How many endpoints are to be meant for a zone.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Allocation {
    /// What its nodes' CPU comes to.
    pub(super) desired: f64,
    /// With more than this, another zone would lack some.
    pub(super) maximum: f64,
}

/// The CPU of ready nodes by zone, kept as nodes change.
#[derive(Debug, Default)]
pub(super) struct Shares {
    nodes: HashMap<String, Told>,
    /// Thousandths of a CPU. No zone has none.
    zones: BTreeMap<String, i64>,
    /// Nodes that told too little.
    unknown: usize,
}

/// What a node says of itself: its zone and thousandths of a CPU, or `None` when it lacks one of them.
type Told = Option<(String, i64)>;

impl Shares {
    /// Notes how a node is, or that it is gone; whether that changes any share.
    pub(super) fn observe(&mut self, name: &str, node: Option<&Node>) -> bool {
        let now = node.filter(|node| counts(node)).map(told);
        if self.nodes.get(name) == now.as_ref() {
            return false;
        }
        if let Some(before) = self.nodes.remove(name) {
            match before {
                None => self.unknown -= 1,
                Some((zone, cpu)) => {
                    let left = self.zones.remove(&zone).unwrap_or_default() - cpu;
                    if left > 0 {
                        self.zones.insert(zone, left);
                    }
                }
            }
        }
        if let Some(now) = now {
            match &now {
                None => self.unknown += 1,
                Some((zone, cpu)) => *self.zones.entry(zone.clone()).or_default() += cpu,
            }
            self.nodes.insert(name.to_owned(), now);
        }
        true
    }

    /// Each zone's part of all CPU.
    #[expect(
        clippy::cast_precision_loss,
        reason = "a cluster has fewer thousandths of a CPU than 2^52"
    )]
    fn ratios(&self) -> Result<impl Iterator<Item = (&str, f64)>, Refusal> {
        if self.unknown > 0 || self.zones.is_empty() {
            return Err(Refusal::UnknownNodes);
        }
        if self.zones.len() == 1 {
            return Err(Refusal::OneZone);
        }
        let all: i64 = self.zones.values().sum();
        let zones = self.zones.iter();
        Ok(zones.map(move |(zone, cpu)| (zone.as_str(), *cpu as f64 / all as f64)))
    }

    /// How many of so many endpoints are to be meant for each zone.
    pub(super) fn allocate(&self, endpoints: u32) -> Result<BTreeMap<&str, Allocation>, Refusal> {
        let ratios = self.ratios()?;
        let zones = u32::try_from(self.zones.len()).unwrap_or(u32::MAX);
        if zones > endpoints {
            return Err(Refusal::FewEndpoints { endpoints, zones });
        }
        let mut spare = f64::from(endpoints);
        let mut allocations = BTreeMap::new();
        for (zone, ratio) in ratios {
            let minimum = minimum(ratio, endpoints);
            let desired = minimum.max(ratio * f64::from(endpoints));
            spare -= minimum;
            let maximum = minimum;
            allocations.insert(zone, Allocation { desired, maximum });
        }
        if spare < 0.0 {
            return Err(Refusal::Overload { endpoints, zones });
        }
        for allocation in allocations.values_mut() {
            allocation.maximum += spare;
        }
        Ok(allocations)
    }

    /// Whether a zone lacks endpoints, with so many given to each.
    pub(super) fn overload(&self, given: &Counts) -> bool {
        let all: u32 = given.values().sum();
        match self.ratios() {
            Ok(mut ratios) => ratios.any(|(zone, ratio)| {
                let given = given.get(zone).copied().unwrap_or_default();
                f64::from(given) < minimum(ratio, all)
            }),
            Err(_) => true,
        }
    }
}

/// The fewest endpoints for a zone with this part of all CPU: with less they would be overloaded.
fn minimum(ratio: f64, endpoints: u32) -> f64 {
    (ratio * f64::from(endpoints) * (1.0 / (1.0 + OVERLOAD))).ceil()
}

/// Whether clients on the node count.
fn counts(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    let is_excluded = taints.is_some_and(|it| !it.is_empty())
        && EXCLUDED
            .iter()
            .any(|name| labels.is_some_and(|all| all.contains_key(*name)));
    !is_excluded && node.is_ready()
}

fn told(node: &Node) -> Told {
    let cpu = node.status.as_ref()?.allocatable.as_ref()?.get("cpu")?;
    let cpu = Quantity::parse(&cpu.0).ok()?.milli_value();
    (cpu > 0).then_some((zone_of(node)?.to_owned(), cpu.min(MOST_CPU)))
}

#[cfg(test)]
impl Shares {
    /// Zones with so much CPU each.
    pub(super) fn of(zones: &[(&str, i64)]) -> Self {
        let zones = zones.iter();
        let zones = zones
            .map(|(zone, cpu)| ((*zone).to_owned(), *cpu))
            .collect();
        Self {
            zones,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

    fn node(zone: &str, cpu: &str, ready: bool, role: &str) -> Node {
        let node = json!({
            "metadata": {"labels": {"topology.kubernetes.io/zone": zone, role: ""}},
            "status": {
                "allocatable": {"cpu": cpu},
                "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
            },
        });
        serde_json::from_value(node).unwrap()
    }

    fn shares(nodes: &[Node]) -> Shares {
        let mut shares = Shares::default();
        for (number, node) in nodes.iter().enumerate() {
            assert!(shares.observe(&number.to_string(), Some(node)) || !counts(node));
        }
        shares
    }

    fn ratios(nodes: &[Node]) -> Result<Vec<(String, f64)>, Refusal> {
        let shares = shares(nodes);
        let ratios = shares.ratios()?;
        Ok(ratios
            .map(|(zone, ratio)| (zone.to_owned(), ratio))
            .collect())
    }

    #[test]
    fn a_zone_has_the_share_of_its_ready_nodes() {
        let ready = |zone, cpu| node(zone, cpu, true, "x");
        let halves = Ok(vec![("a".to_owned(), 0.5), ("b".to_owned(), 0.5)]);
        let (a, b) = (ready("a", "1000m"), ready("b", "1"));
        assert_eq!(ratios(&[]), Err(Refusal::UnknownNodes));
        assert_eq!(ratios(std::slice::from_ref(&a)), Err(Refusal::OneZone));
        assert_eq!(ratios(&[a.clone(), a.clone()]), Err(Refusal::OneZone));
        assert_eq!(ratios(&[a.clone(), b.clone()]), halves);
        let mut server = node("b", "1", true, CONTROL_PLANE);
        assert_eq!(ratios(&[a.clone(), server.clone()]), halves);
        let taints = json!({"taints": [{"key": CONTROL_PLANE, "effect": "NoSchedule"}]});
        server.spec = serde_json::from_value(taints).unwrap();
        for left_out in [node("b", "1", false, "x"), server] {
            assert_eq!(
                ratios(&[a.clone(), left_out.clone()]),
                Err(Refusal::OneZone)
            );
            assert_eq!(ratios(&[a.clone(), b.clone(), left_out]), halves);
        }
        for lacking in [ready("", "1"), ready("a", "0")] {
            let nodes = [a.clone(), b.clone(), lacking];
            assert_eq!(ratios(&nodes), Err(Refusal::UnknownNodes));
        }
        let endless = ["a", "b"].map(|zone| ready(zone, "9223372036854775807"));
        assert_eq!(ratios(&endless), halves);
        let many = [
            ("a", "1"),
            ("a", "1"),
            ("a", "1"),
            ("a", "2"),
            ("b", "3"),
            ("b", "1500m"),
        ];
        let many = many.into_iter().chain([("c", "500m")]);
        let many: Vec<Node> = many.map(|(zone, cpu)| ready(zone, cpu)).collect();
        let expected = [("a", 0.5), ("b", 0.45), ("c", 0.05)];
        let expected = expected.map(|(zone, ratio)| (zone.to_owned(), ratio));
        assert_eq!(ratios(&many), Ok(expected.to_vec()));
    }

    #[test]
    fn shares_follow_the_nodes() {
        let (a, b) = (node("a", "1", true, "x"), node("b", "1", true, "x"));
        let mut shares = shares(&[a.clone(), b.clone()]);
        assert!(
            !shares.observe("0", Some(&a)),
            "a heartbeat changes nothing"
        );
        assert!(shares.observe("0", Some(&b)));
        assert_eq!(shares.allocate(2), Err(Refusal::OneZone));
        assert!(shares.observe("1", Some(&node("", "1", true, "x"))));
        assert_eq!(shares.allocate(2), Err(Refusal::UnknownNodes));
        assert!(shares.observe("1", None) && !shares.observe("1", None));
        assert!(shares.observe("2", Some(&a)));
        assert!(shares.allocate(2).is_ok());
        assert_eq!(shares.zones.values().sum::<i64>(), 2000);
    }

    #[test]
    fn each_zone_has_enough_endpoints_or_none_has_any() {
        let thirds = Shares::of(&[("a", 32), ("b", 36), ("c", 32)]);
        let few = Refusal::FewEndpoints {
            endpoints: 2,
            zones: 3,
        };
        assert_eq!(thirds.allocate(2), Err(few));
        assert!(
            few.to_string()
                .ends_with("endpoints (2 endpoints, 3 zones)")
        );
        assert!(thirds.allocate(3).is_ok());
        // Of three, one zone would need three and the other one.
        let uneven = Shares::of(&[("a", 90), ("b", 10)]);
        let overload = Refusal::Overload {
            endpoints: 3,
            zones: 2,
        };
        assert_eq!(uneven.allocate(3), Err(overload));
        let allocations = uneven.allocate(10).unwrap();
        let [a, b] = ["a", "b"].map(|zone| allocations[zone]);
        assert_eq!(
            (a.desired, a.maximum, b.desired, b.maximum),
            (9.0, 9.0, 1.0, 2.0)
        );
    }

    #[test]
    fn a_zone_that_lacks_endpoints_is_overloaded() {
        let given = |counts: &[(&str, u32)]| -> Counts {
            let counts = counts.iter();
            counts
                .map(|(zone, count)| ((*zone).to_owned(), *count))
                .collect()
        };
        let halves = Shares::of(&[("a", 50), ("b", 50)]);
        assert!(!halves.overload(&given(&[("a", 5), ("b", 5)])));
        assert!(!halves.overload(&given(&[("a", 5), ("b", 7)])));
        assert!(halves.overload(&given(&[("a", 4), ("b", 8)])));
        assert!(halves.overload(&given(&[("a", 2)])));
        assert!(Shares::default().overload(&given(&[("a", 5), ("b", 5)])));
    }
}
