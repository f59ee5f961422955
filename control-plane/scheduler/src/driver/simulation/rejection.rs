//! Why the filters reject a node, as data for callers that word it themselves.
//!
//! The filters decide with a small [`Unfit`], which keeps their loop fast. The details are looked up afterwards.

use k8s_openapi::api::core::v1::Taint;
use pintle_client::{PodView, object_key};
use pintle_kube_types::Quantity;
use pintle_kube_types::access::HostPort;
use pintle_kube_types::quantity::Format;
use pintle_kube_types::resource_list::ResourceList;
use pintle_reason as reason;
use pintle_util::sort::CollectTree as _;

use crate::cluster::{Cluster, NodeId};
use crate::core::{Prepared, Reasons};
use crate::plugins::{Unfit, inter_pod_affinity, node_resources, node_rules, pod_topology_spread};
use crate::pod::{Effect, PodInfo};
use crate::resources;

/// The first filter that rejects a node for a pod.
#[derive(Clone, Debug, PartialEq)]
pub enum Rejection {
    /// The node is cordoned.
    Cordoned,
    /// The first taint that the pod does not tolerate.
    Taint(Taint),
    /// The pod's node selector or required node affinity excludes the node.
    NodeAffinity,
    /// Another pod has a host port.
    HostPort {
        /// The first such port of the rejected pod.
        port: HostPort,
        /// The other pod, as `namespace/name`.
        holder: String,
    },
    /// Each resource of which the node has too little left.
    Resources(Vec<Shortage>),
    /// A spread constraint or a pod affinity term is not met.
    Topology {
        /// The kind of constraint or term.
        rule: TopologyRule,
        /// Its `topologyKey`.
        key: String,
    },
    /// Any other filter, such as that of volumes, in the scheduler's words.
    Other(String),
}

/// A resource of which a node has too little left for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// Its name. Each pod also takes one of the node's `pods`.
    pub resource: String,
    /// What the pod requests.
    pub requested: Quantity,
    /// What the pods that are bound or nominated there leave.
    pub free: Quantity,
    /// What the node has in all.
    pub allocatable: Quantity,
}

/// A filter that counts pods by topology domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopologyRule {
    /// The node lacks the topology key of a spread constraint.
    SpreadLabel,
    /// The pod would exceed the `maxSkew` of a spread constraint.
    Spread,
    /// The pod's own affinity.
    Affinity,
    /// The pod's own anti-affinity.
    AntiAffinity,
    /// The anti-affinity of another pod.
    ExistingAntiAffinity,
}

impl TopologyRule {
    const ALL: [Self; 5] = [
        Self::SpreadLabel,
        Self::Spread,
        Self::Affinity,
        Self::AntiAffinity,
        Self::ExistingAntiAffinity,
    ];

    fn unfit(self) -> Unfit {
        match self {
            Self::SpreadLabel => Unfit::SpreadLabel,
            Self::Spread => Unfit::Spread,
            Self::Affinity => Unfit::Affinity,
            Self::AntiAffinity => Unfit::AntiAffinity,
            Self::ExistingAntiAffinity => Unfit::ExistingAntiAffinity,
        }
    }

    /// Its reason in the scheduler's message.
    pub fn reason(self) -> &'static str {
        self.unfit().message().unwrap_or_default()
    }

    pub(super) fn scope(self) -> Scope {
        match self {
            Self::SpreadLabel => Scope::Nodes,
            Self::Spread => Scope::Pods,
            // A term can select namespaces by their labels.
            Self::Affinity | Self::AntiAffinity | Self::ExistingAntiAffinity => Scope::Namespaces,
        }
    }
}

/// The objects that a filter reads, or that a snapshot has. Each scope includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// All nodes.
    Nodes,
    /// The pods of all namespaces.
    Pods,
    /// All namespaces.
    Namespaces,
}

impl Scope {
    /// The scope of the filter behind one reason of the scheduler's message. `None` for the filters of volumes and
    /// devices, and for the reasons of other schedulers.
    pub fn of_reason(text: &str) -> Option<Self> {
        let of_node = [
            reason::CORDONED,
            reason::TAINT,
            reason::NODE_AFFINITY,
            reason::NOT_NAMED,
        ];
        if of_node.iter().any(|template| template.is_in(text)) {
            return Some(Self::Nodes);
        }
        if reason::INSUFFICIENT.is_in(text)
            || reason::TOO_MANY_PODS.is_in(text)
            || reason::HOST_PORTS.is_in(text)
        {
            return Some(Self::Pods);
        }
        let mut rules = TopologyRule::ALL.into_iter();
        rules
            .find(|rule| rule.reason() == text)
            .map(TopologyRule::scope)
    }
}

impl Rejection {
    /// Adds the details to the result of the filters on a node.
    pub(super) fn of(
        cluster: &mut Cluster,
        prepared: &Prepared,
        node: NodeId,
        unfit: Unfit,
    ) -> Self {
        // The filters leave room for nominated pods, but do not rely on them for affinity.
        let nominated = cluster.nominated_before(&prepared.pod, node);
        let nominated: Vec<_> = nominated
            .filter(|_| unfit != Unfit::Affinity)
            .cloned()
            .collect();
        for pod in &nominated {
            cluster.count(pod, node, 1);
        }
        let detailed = Self::detailed(cluster, prepared, node, unfit);
        for pod in &nominated {
            cluster.count(pod, node, -1);
        }
        detailed.unwrap_or_else(|| Self::Other(reasons(prepared, unfit)))
    }

    fn detailed(
        cluster: &Cluster,
        prepared: &Prepared,
        node: NodeId,
        unfit: Unfit,
    ) -> Option<Self> {
        let pod = &*prepared.pod;
        let info = cluster.node(node);
        match unfit {
            Unfit::Cordoned => Some(Self::Cordoned),
            Unfit::Taint => node_rules::untolerated(pod, info).cloned().map(Self::Taint),
            Unfit::NodeAffinity => Some(Self::NodeAffinity),
            Unfit::Ports => {
                let mut others = cluster
                    .pods_on(node)
                    .chain(cluster.nominated_before(pod, node));
                others.find_map(|other| {
                    let port = node_resources::conflict(&pod.ports, &other.ports)?.clone();
                    let holder = object_key(&other.pod.metadata);
                    Some(Self::HostPort { port, holder })
                })
            }
            Unfit::Resources { lacking, .. } => {
                let shortages = node_resources::lacking_resources(pod, lacking).map(|name| {
                    let [requested, used, allocatable] = match name {
                        "pods" => [1, info.pod_count, info.max_pods],
                        _ => [&pod.requests, &info.requested, &info.allocatable]
                            .map(|amounts| node_resources::amount(amounts, name)),
                    };
                    Shortage {
                        resource: name.to_owned(),
                        requested: quantity(name, requested),
                        free: quantity(name, allocatable.saturating_sub(used).max(0)),
                        allocatable: quantity(name, allocatable),
                    }
                });
                Some(Self::Resources(shortages.collect()))
            }
            _ => {
                let mut rules = TopologyRule::ALL.into_iter();
                let rule = rules.find(|rule| rule.unfit() == unfit)?;
                let spread = prepared.spread.violated_key(cluster, pod, node);
                let key = spread.or_else(|| prepared.affinity.violated_key(cluster, pod, node))?;
                Some(Self::Topology {
                    rule,
                    key: key.to_owned(),
                })
            }
        }
    }
}

/// The scheduler's reasons for one node, without their counts.
pub(super) fn reasons(prepared: &Prepared, unfit: Unfit) -> String {
    let mut reasons = Reasons::default();
    reasons.extend(Some(unfit));
    let counted = reasons.describe(prepared, &[]).replace(", 1 ", ", ");
    counted.trim_start_matches("1 ").to_owned()
}

/// An amount of the cache as a quantity. Bytes get a binary suffix, unless a decimal one is shorter.
fn quantity(resource: &str, amount: i64) -> Quantity {
    if resource == "cpu" {
        return Quantity::from_milli(amount);
    }
    let decimal = Quantity::from_units(amount, Format::DecimalSi);
    let binary = Quantity::from_units(amount, Format::BinarySi);
    let is_bytes =
        matches!(resource, "memory" | "ephemeral-storage") || resource.starts_with("hugepages-");
    if is_bytes && binary.to_string().len() <= decimal.to_string().len() {
        binary
    } else {
        decimal
    }
}

/// What a pod needs of a node's resources, as the filters count it.
pub fn requests(pod: &PodView) -> ResourceList {
    let requests = resources::pod_requests(pod);
    let amounts = node_resources::names(&requests)
        .map(|name| (name, node_resources::amount(&requests, name)));
    (amounts.filter(|(_, amount)| *amount > 0))
        .map(|(name, amount)| (name.to_owned(), quantity(name, amount)))
        .collect_tree()
}

/// The topology keys that a node must have as labels to take the pod, each with the rule that rejects a node without it.
pub fn required_labels(pod: &PodView) -> Vec<(TopologyRule, String)> {
    let pod = PodInfo::new(pod.clone().into());
    let spread = pod_topology_spread::required(&pod)
        .map(|constraint| (TopologyRule::SpreadLabel, constraint.topology_key.clone()));
    let affinity = inter_pod_affinity::terms(&pod, Effect::Affinity)
        .map(|term| (TopologyRule::Affinity, term.topology_key.clone()));
    spread.chain(affinity).collect()
}
