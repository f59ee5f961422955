//! The data path of this node as tables: what `pintle net` lists.
//!
//! Watches and changes nothing: reads the pinned maps, and names what is in them by the node's own copy of
//! the cluster, so that it works while no agent and no server runs.

mod tracked;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use pintle_ebpf_abi::{
    Backend, BackendKey, Frontend, FrontendKey, OUTSIDE, Pod, RESTRICTED, ServiceCount, map,
};
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_view::ClusterState;
use pintle_view::checkpoint::{self, CheckpointError};
use pintle_view::formats::{self, FormatError};
use serde::Serialize;

pub use self::tracked::FlowRow;
use super::firewall::Firewall;
use super::maps::{LiveMaps, MapsError};
use super::names::{Names, PortOwner, protocol_name};
use super::rules::{Rule, RuleSets};
use super::tiers::{self, ClusterRule};
use crate::network::{Direction, Explainer, isolating};

/// Why there is nothing to see.
#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    /// The maps cannot be read.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// The node's copy of the cluster cannot be read.
    #[error(transparent)]
    Names(#[from] CheckpointError),
    /// The state on this node is in an unsupported format.
    #[error(transparent)]
    Format(#[from] FormatError),
}

/// See the module's description.
#[derive(Debug)]
pub struct View {
    pub(super) maps: LiveMaps,
    pub(super) state: ClusterState,
    pub(super) names: Names,
    pub(super) firewall: Option<Firewall>,
    pub(super) cluster_dns: Option<IpAddr>,
}

/// One port of a Service, or a host port of a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceRow {
    /// `default/web`; empty: the cluster that is known has none like it.
    pub service: String,
    /// Its port, such as `80/TCP`.
    pub port: String,
    /// Where it is reached. What is marked `outside` is that only for clients outside.
    pub addresses: Vec<String>,
    /// Number of its endpoints for clients there.
    pub endpoints: u32,
    /// For how long a client keeps its endpoint; 0: it need not.
    pub affinity_seconds: u32,
    /// Whether it is for some clients only.
    pub restricted: bool,
    /// Connections that this node gave an endpoint.
    pub connections: u64,
    /// Those that it refused.
    pub refused: u64,
}

/// One endpoint of a Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendRow {
    /// As in [`ServiceRow`].
    pub service: String,
    /// As in [`ServiceRow`].
    pub port: String,
    /// Address and port of the endpoint.
    pub endpoint: String,
    /// The pod at that address.
    pub pod: String,
}

/// A pod of this node and what NetworkPolicies make of it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyRow {
    /// `default/web`.
    pub pod: String,
    /// Its address.
    pub address: String,
    /// For connections to it; nothing: all are allowed.
    pub ingress: Option<Isolation>,
    /// For connections that it opens.
    pub egress: Option<Isolation>,
}

/// What is allowed in one direction: only this, and what the pod's own node sends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Isolation {
    /// The policies that select the pod.
    pub policies: Vec<String>,
    /// The rules of the ClusterNetworkPolicies that do, in the order of evaluation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cluster_rules: Vec<ClusterRule>,
    /// Number of the rule set in the maps; pods that are treated alike share one.
    pub rule_set: u32,
    /// What it says.
    pub rules: Vec<Rule>,
}

impl View {
    /// Of the instance with that directory on bpffs, whose agent keeps its copy of the cluster below
    /// `agent_dir`.
    pub fn open(bpffs_dir: &Path, agent_dir: &Path) -> Result<Self, ViewError> {
        let maps = LiveMaps::open(bpffs_dir)?;
        formats::check_data(agent_dir)?;
        let state = checkpoint::read(&agent_dir.join(checkpoint::FILE))?;
        Ok(Self::new(maps, state))
    }

    /// Of a running agent.
    pub fn new(maps: LiveMaps, state: ClusterState) -> Self {
        let names = Names::of(&state);
        Self {
            maps,
            state,
            names,
            firewall: None,
            cluster_dns: None,
        }
    }

    /// The same view, whose traces also pass the host's firewall.
    #[must_use]
    pub fn with_firewall(self, firewall: Firewall) -> Self {
        Self {
            firewall: Some(firewall),
            ..self
        }
    }

    /// The same view, whose traces know that every node has this address.
    #[must_use]
    pub fn with_cluster_dns(self, address: IpAddr) -> Self {
        Self {
            cluster_dns: Some(address),
            ..self
        }
    }

    /// The maps behind it.
    pub fn maps(&self) -> &LiveMaps {
        &self.maps
    }

    fn at(&self, address: u32, port: u16) -> String {
        SocketAddr::new(self.maps.address(address), u16::from_be(port)).to_string()
    }

    pub(super) fn frontends(&self) -> Result<Vec<(FrontendKey, Frontend)>, MapsError> {
        self.maps.entries(map::FRONTENDS)
    }

    pub(super) fn pods(&self) -> Result<HashMap<IpAddr, Pod>, MapsError> {
        let pods = self.maps.entries::<u32, Pod>(map::PODS)?;
        let pods = pods
            .into_iter()
            .map(|(address, pod)| (self.maps.address(address), pod));
        Ok(pods.collect())
    }

    fn owner(&self, key: FrontendKey) -> Option<&PortOwner> {
        let port = u16::from_be(key.port);
        self.names
            .port(self.maps.address(key.address), port, key.protocol)
    }

    /// What the frontends of each service number are of.
    fn numbers(&self) -> Result<BTreeMap<u32, Vec<(FrontendKey, Frontend)>>, MapsError> {
        let mut numbers: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for (key, frontend) in self.frontends()? {
            let same = numbers.entry(frontend.service).or_default();
            same.push((key, frontend));
        }
        Ok(numbers)
    }

    /// Name and port of the Service that frontends are of.
    fn name(&self, frontends: &[(FrontendKey, Frontend)]) -> (String, String) {
        let owner = frontends.iter().find_map(|(key, _)| self.owner(*key));
        let Some(owner) = owner else {
            let port = frontends.first().map(|(key, _)| {
                format!("{}/{}", u16::from_be(key.port), protocol_name(key.protocol))
            });
            return (String::new(), port.unwrap_or_default());
        };
        let name = match owner.kind {
            "Service" => format!("{}/{}", owner.namespace, owner.name),
            _ => owner.to_string(),
        };
        let port = format!("{}/{}", owner.port, protocol_name(owner.protocol));
        (name, port)
    }

    /// The ports of Services that this node translates.
    pub fn services(&self) -> Result<Vec<ServiceRow>, MapsError> {
        let counts: HashMap<u32, ServiceCount> = self.maps.service_counts()?.into_iter().collect();
        let mut rows = Vec::new();
        for (number, frontends) in self.numbers()? {
            let (service, port) = self.name(&frontends);
            let (outside, inside): (Vec<_>, Vec<_>) =
                frontends.iter().partition(|(key, _)| key.scope == OUTSIDE);
            let named = |keys: &[&(FrontendKey, Frontend)]| -> BTreeSet<String> {
                let named = keys.iter().map(|(key, _)| self.at(key.address, key.port));
                named.collect_tree()
            };
            let (inside, outside) = (named(&inside), named(&outside));
            let only = outside.difference(&inside);
            let only = only.map(|address| format!("{address} outside"));
            let frontend = frontends.first().map(|(_, frontend)| *frontend);
            let frontend = frontend.unwrap_or_default();
            let count = counts.get(&number).copied().unwrap_or_default();
            rows.push(ServiceRow {
                service,
                port,
                addresses: inside.iter().cloned().chain(only).collect(),
                endpoints: frontend.count,
                affinity_seconds: frontend.affinity,
                restricted: frontend.flags & RESTRICTED != 0,
                connections: count.connections,
                refused: count.refused,
            });
        }
        rows.order();
        Ok(rows)
    }

    /// The endpoints that connections go to.
    pub fn backends(&self) -> Result<Vec<BackendRow>, MapsError> {
        let numbers = self.numbers()?;
        let mut rows = BTreeSet::new();
        for (key, backend) in self.maps.entries::<BackendKey, Backend>(map::BACKENDS)? {
            let frontends = numbers.get(&key.service).map_or(&[][..], Vec::as_slice);
            let (service, port) = self.name(frontends);
            let pod = self
                .names
                .pod(self.maps.address(backend.address))
                .unwrap_or_default();
            rows.insert(BackendRow {
                service,
                port,
                endpoint: self.at(backend.address, backend.port),
                pod: pod.to_owned(),
            });
        }
        Ok(rows.into_iter().collect())
    }

    /// What NetworkPolicies make of the pods here.
    pub fn policies(&self) -> Result<Vec<PolicyRow>, MapsError> {
        let sets = RuleSets::read(&self.maps)?;
        let mut rows = Vec::new();
        for (address, pod) in self.pods()? {
            let key = self.names.pod(address).unwrap_or_default();
            let isolation = |set: u32, direction| -> Result<_, MapsError> {
                let cluster_rules = match self.state.pod(key) {
                    Some(object) => {
                        tiers::rules((&self.state, &self.maps), (&object, &pod), direction)?
                    }
                    None => Vec::new(),
                };
                Ok((set != 0).then(|| Isolation {
                    policies: self.isolating(key, direction),
                    cluster_rules,
                    rule_set: set,
                    rules: sets.rules(set),
                }))
            };
            rows.push(PolicyRow {
                pod: key.to_owned(),
                address: address.to_string(),
                ingress: isolation(pod.ingress, Direction::Ingress)?,
                egress: isolation(pod.egress, Direction::Egress)?,
            });
        }
        rows.order();
        Ok(rows)
    }

    /// The NetworkPolicies that select no pod, on whichever node.
    pub fn idle_policies(&self) -> Vec<String> {
        Explainer::of(&self.state, Vec::new()).idle_policies()
    }

    fn isolating(&self, pod: &str, direction: Direction) -> Vec<String> {
        let Some(object) = self.state.pod(pod) else {
            return Vec::new();
        };
        let namespace = pod.split('/').next().unwrap_or_default();
        let policies = self.state.network_policies(namespace);
        isolating(&policies, &object, direction)
    }
}
