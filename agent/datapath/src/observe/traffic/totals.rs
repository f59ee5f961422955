//! The cumulative counts of a window, by the names of the cluster, and their JSON. No I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use pintle_ebpf_abi::Reason;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_view::ClusterState;
use serde::Serialize;

use super::{Count, Key, Verdict};
use crate::cidr::ClusterCidr;
use crate::network::{Direction, isolating};
use crate::observe::names::{Names, protocol_name};

/// Entries that are kept; beyond them, the least recently seen are evicted.
pub(super) const MAX_ENTRIES: usize = 4_096;

/// Times are microseconds since the Unix epoch.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FlowsPage {
    node: String,
    now_us: i64,
    since_us: i64,
    lost: u64,
    truncated: bool,
    flows: Vec<Row>,
    drops: Vec<Row>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    #[serde(flatten)]
    edge: Edge,
    #[serde(flatten)]
    amount: Amount,
    last_us: i64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
enum Amount {
    Connections(u64),
    Count(u64),
}

/// What is counted together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Edge {
    source: End,
    destination: End,
    port: u16,
    protocol: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    backend: Option<End>,
    #[serde(flatten)]
    cause: Option<Cause>,
}

/// Why something was dropped.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Cause {
    reason: &'static str,
    message: &'static str,
    /// A Service that has the destination as an endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<ServiceName>,
    /// The NetworkPolicies that isolate the pod.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<String>,
    /// The kernel rate-limits these events, so the count is a lower bound.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    sampled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct ServiceName {
    namespace: String,
    name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct End {
    /// `Pod`, `Service`, `Node` or `External`.
    kind: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    workload: Option<Workload>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Workload {
    kind: String,
    name: String,
}

#[derive(Debug, Default)]
pub(super) struct Totals {
    counts: BTreeMap<Edge, Count>,
    pub(super) lost: u64,
    truncated: bool,
}

impl Totals {
    pub(super) fn add(
        &mut self,
        counts: impl IntoIterator<Item = (Key, Count)>,
        resolver: &Resolver<'_>,
    ) {
        for (key, count) in counts {
            let total = self.counts.entry(resolver.edge(&key)).or_default();
            total.add(count);
        }
        if self.counts.len() > MAX_ENTRIES {
            let mut all: Vec<_> = std::mem::take(&mut self.counts).into_iter().collect();
            all.order_by_key(|(_, count)| Reverse(count.last_us));
            self.counts = all.into_iter().take(MAX_ENTRIES).collect_tree();
            self.truncated = true;
        }
    }

    pub(super) fn page(
        &self,
        node: &str,
        namespace: Option<&str>,
        since: Timestamp,
        now: Timestamp,
    ) -> FlowsPage {
        let is_asked = |edge: &Edge| {
            let mut ends = [&edge.source, &edge.destination]
                .into_iter()
                .chain(&edge.backend);
            namespace.is_none_or(|namespace| ends.any(|end| end.namespace == namespace))
        };
        let asked = self.counts.iter().filter(|(edge, _)| is_asked(edge));
        let rows = asked.map(|(edge, count)| Row {
            edge: edge.clone(),
            amount: if edge.cause.is_some() {
                Amount::Count(count.events)
            } else {
                Amount::Connections(count.events)
            },
            last_us: count.last_us,
        });
        let (drops, flows) = rows.partition(|row| row.edge.cause.is_some());
        FlowsPage {
            node: node.to_owned(),
            now_us: now.as_microsecond(),
            since_us: since.as_microsecond(),
            lost: self.lost,
            truncated: self.truncated,
            flows,
            drops,
        }
    }
}

/// Names addresses by the cluster as it is now.
pub(super) struct Resolver<'a> {
    node: &'a str,
    state: &'a ClusterState,
    names: Names,
    pod_cidrs: Vec<IpNet>,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(node: &'a str, state: &'a ClusterState, pod_cidr: ClusterCidr) -> Self {
        Self {
            node,
            state,
            names: Names::of(state),
            pod_cidrs: pod_cidr.ranges(),
        }
    }

    fn edge(&self, key: &Key) -> Edge {
        let (backend, reason) = match key.verdict {
            Verdict::Backend(backend) => (Some(self.host(backend)), None),
            Verdict::Dropped(reason) => (None, Some(reason)),
        };
        let is_frontend = reason.is_none_or(|reason| {
            matches!(
                reason,
                Reason::NoEndpoints
                    | Reason::NoLocalEndpoints
                    | Reason::SourceRange
                    | Reason::NoPort
                    | Reason::TableFull
            )
        });
        let mut source = self.host(key.source);
        // External clients of a Service are too many to tell apart.
        if is_frontend && source.kind == "External" {
            source.address = None;
        }
        let (destination, port) = self.destination(key, is_frontend);
        Edge {
            source,
            destination,
            port,
            protocol: protocol_name(key.protocol),
            backend,
            cause: reason.map(|reason| self.cause(key, reason)),
        }
    }

    /// The destination, with the port as its object has it.
    fn destination(&self, key: &Key, is_frontend: bool) -> (End, u16) {
        let owner_at = |address| self.names.port(address, key.port, key.protocol);
        // A NodePort is served at more of the node's addresses than the Node lists.
        let on_node = || owner_at(Ipv4Addr::UNSPECIFIED.into()).filter(|_| is_frontend);
        let Some(owner) = owner_at(key.destination).or_else(on_node) else {
            let end = if is_frontend {
                unnamed("Service", key.destination)
            } else {
                self.host(key.destination)
            };
            return (end, key.port);
        };
        let end = End {
            kind: owner.kind,
            namespace: owner.namespace.clone(),
            name: owner.name.clone(),
            ..End::default()
        };
        (end, owner.port)
    }

    fn host(&self, address: IpAddr) -> End {
        let is_own = address.is_unspecified() || address.is_loopback();
        if let Some(node) = is_own
            .then_some(self.node)
            .or_else(|| self.names.node(address))
        {
            return End {
                kind: "Node",
                name: node.to_owned(),
                ..End::default()
            };
        }
        let Some(key) = self.names.pod(address) else {
            let is_pod = self.pod_cidrs.iter().any(|cidr| cidr.contains(&address));
            return unnamed(if is_pod { "Pod" } else { "External" }, address);
        };
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        End {
            kind: "Pod",
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            address: Some(address),
            workload: self.state.pod(key).and_then(|pod| workload(&pod)),
        }
    }

    fn cause(&self, key: &Key, reason: Reason) -> Cause {
        let policies = match reason {
            Reason::PolicyIngress => self.policies(key.destination, Direction::Ingress),
            Reason::PolicyEgress => self.policies(key.source, Direction::Egress),
            _ => None,
        };
        let service = self
            .names
            .service_of(key.destination, key.port, key.protocol);
        let service = service.and_then(|it| it.strip_prefix("Service ")?.split_once('/'));
        Cause {
            reason: reason.name(),
            message: reason.words(),
            service: service.map(|(namespace, name)| ServiceName {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            }),
            policies: policies.unwrap_or_default(),
            sampled: !reason.refuses(),
        }
    }

    /// The NetworkPolicies that isolate a pod of this node, unless a ClusterNetworkPolicy may be the cause.
    fn policies(&self, address: IpAddr, direction: Direction) -> Option<Vec<String>> {
        let pod = self.state.pod(self.names.pod(address)?)?;
        if crate::observe::tiers::has_rules(self.state, &pod, direction) {
            return None;
        }
        let namespace = pod.metadata.namespace.as_deref()?;
        let policies = self.state.network_policies(namespace);
        Some(isolating(&policies, &pod, direction))
    }
}

fn unnamed(kind: &'static str, address: IpAddr) -> End {
    End {
        kind,
        address: Some(address),
        ..End::default()
    }
}

/// A pod's controller. A Deployment names its ReplicaSets `NAME-HASH`, and labels their pods with the hash.
fn workload(pod: &Pod) -> Option<Workload> {
    let owner = pod.controller()?;
    let deployment = || {
        let hash = pod.metadata.labels.as_ref()?.get("pod-template-hash")?;
        owner.name.strip_suffix(hash.as_str())?.strip_suffix('-')
    };
    let (kind, name) = match deployment() {
        Some(name) if owner.kind == "ReplicaSet" => ("Deployment", name),
        _ => (owner.kind.as_str(), owner.name.as_str()),
    };
    Some(Workload {
        kind: kind.to_owned(),
        name: name.to_owned(),
    })
}
