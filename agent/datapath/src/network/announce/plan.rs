//! Derives this node's candidacies from the Services, its links and its health. Pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use pintle_ebpf_abi::announce::Address;
use pintle_kube_types::announce::{Announcer, EXCLUDED};
use pintle_kube_types::bgp::{NodeConfig, covers};
use pintle_kube_types::external::Reserved;
use pintle_kube_types::load_balancer;
use pintle_util::sort::CollectTree as _;

use super::election::{BEST, CURRENT, Candidacy, ELIGIBLE, SCHEDULABLE, SERVING};
use super::responder::{encode, mac_word};
use crate::links::{AddressState, HostLink};
use crate::service::{Uplink, local_endpoints};

const SECOND: u64 = 1_000_000_000;
/// For how long a node keeps a Service's address without its agent: enough for a restart.
const SERVICE_GRACE: u64 = 10 * SECOND;
const SERVICE_DRAIN: u64 = 30 * SECOND;
/// The API stops with the agent, since they are one process.
const API_GRACE: u64 = 2 * SECOND;

/// A condition with hysteresis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// True for some time.
    Holds,
    /// Changed recently: enough to keep an address, but not to take one over.
    Unsure,
    /// False for some time.
    Fails,
}

impl Condition {
    fn apply(self, bit: u16, candidacy: &mut Candidacy) {
        match self {
            Self::Holds => {}
            Self::Unsure => candidacy.unsure |= bit,
            Self::Fails => candidacy.priority &= !bit,
        }
    }
}

/// The state of this node for one kind of address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fitness {
    /// It can serve clients now.
    pub can_serve: bool,
    /// It is healthy.
    pub health: Condition,
    /// It is about to stop serving.
    pub is_leaving: bool,
}

/// The inputs of a [`Plan`].
#[derive(Debug)]
pub struct Situation<'a> {
    /// This node.
    pub node: &'a Node,
    /// Whether the cluster has other nodes.
    pub has_peers: bool,
    /// Without the election key, the node only follows the controller's assignments.
    pub has_key: bool,
    /// Its links.
    pub uplink: Option<&'a Uplink>,
    /// The addresses that no Service may have.
    pub reserved: &'a Reserved,
    /// The Services that have an [`Announcer`], by key.
    pub services: &'a BTreeMap<String, Arc<Service>>,
    /// At least the slices of those that [need a local endpoint](is_local).
    pub slices: &'a [Arc<EndpointSlice>],
    /// The addresses that BGP announces need no subnet.
    pub bgp: &'a NodeConfig,
    /// For Services.
    pub fitness: Fitness,
    /// The API's address.
    pub api: Option<(IpAddr, Fitness)>,
}

/// The elections that this node takes part in.
#[derive(Debug, Default)]
pub struct Plan {
    pub(super) candidacies: BTreeMap<Address, Candidacy>,
    /// The addresses on its links that should have a holder.
    pub(super) expected: BTreeSet<IpAddr>,
    /// Why addresses may be unreachable.
    pub(super) problems: BTreeMap<IpAddr, String>,
    /// For the node's report.
    pub(super) links: BTreeSet<IpNet>,
}

/// Whether only nodes with an endpoint may announce the Service.
pub fn is_local(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|it| it.external_traffic_policy.as_deref() == Some("Local"))
}

fn addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let balancer = service
        .status
        .iter()
        .filter_map(|it| it.load_balancer.as_ref());
    let ingress = balancer.flat_map(|it| it.ingress.iter().flatten());
    // A node's own address needs no announcement.
    let ingress = ingress.filter(|it| it.ip_mode.as_deref() != Some(load_balancer::PROXY));
    ingress.filter_map(|it| it.ip.as_ref()?.parse().ok())
}

impl Situation<'_> {
    /// See the module's description.
    pub fn plan(&self) -> Plan {
        let own = self.links().flat_map(HostLink::usable);
        let own = own.filter(|it| it.state <= AddressState::Dynamic);
        let links = own.filter_map(|it| IpNet::new(it.ip, it.subnet.prefix_len()).ok());
        let mut plan = Plan {
            links: links.collect_tree(),
            ..Plan::default()
        };
        for (key, service) in self.services {
            let announcer = Announcer::of(service);
            for address in addresses(service) {
                if self.reserved.may_announce(address) {
                    self.add_service(&mut plan, (key, service), &announcer, address);
                } else {
                    plan.problems.insert(
                        address,
                        format!("{address} of Service {key} is reserved for the cluster"),
                    );
                }
            }
        }
        if let Some((address, fitness)) = self.api {
            self.add_api(&mut plan, address, fitness);
        }
        plan
    }

    fn links(&self) -> impl Iterator<Item = &HostLink> {
        let served = self.uplink.iter().flat_map(|it| it.links.values());
        let external = served.filter(|it| it.is_external).map(|it| &it.link);
        external.filter(|it| it.mac.is_some())
    }

    /// The link that is up and has the smallest subnet around the address.
    fn link_of(&self, address: IpAddr) -> Option<&HostLink> {
        let links = self.links().filter(|it| it.is_up);
        let subnets = links.flat_map(|link| link.usable().map(move |it| (link, it.subnet)));
        let around = subnets.filter(|(_, subnet)| subnet.contains(&address));
        Some(
            around
                .min_by_key(|(_, subnet)| std::cmp::Reverse(subnet.prefix_len()))?
                .0,
        )
    }

    fn candidacy(&self, link: &HostLink, fitness: Fitness, health_bit: u16) -> Candidacy {
        let mut candidacy = Candidacy {
            ifindex: link.index,
            mac: mac_word(link.mac.unwrap_or_default()),
            priority: if fitness.is_leaving { 0 } else { BEST },
            unsure: 0,
            may_claim: fitness.can_serve,
            is_sole: !self.has_peers,
            has_witness: self
                .uplink
                .is_some_and(|it| it.shared_links.contains(&link.index)),
            grace: SERVICE_GRACE,
            drain: SERVICE_DRAIN,
        };
        fitness.health.apply(health_bit, &mut candidacy);
        // It reaches neither the servers nor other nodes' pods, which its session notices only later.
        if self
            .uplink
            .and_then(Uplink::node_link)
            .is_some_and(|it| !it.is_up)
        {
            candidacy.priority &= !health_bit;
        }
        candidacy
    }

    fn add_api(&self, plan: &mut Plan, address: IpAddr, fitness: Fitness) {
        if self.reserved.is_local(address) {
            plan.problems.insert(
                address,
                format!("the API address {address} belongs to a node"),
            );
        } else if let Some(link) = self.link_of(address).filter(|_| self.has_key) {
            let candidacy = Candidacy {
                grace: API_GRACE,
                drain: API_GRACE,
                ..self.candidacy(link, fitness, SERVING)
            };
            plan.candidacies.insert(encode(address), candidacy);
            plan.expected.insert(address);
        } else if fitness.can_serve && !self.bgp.routes_api {
            plan.problems.insert(
                address,
                format!("the API address {address} is on no link of this server"),
            );
        }
    }

    fn add_service(
        &self,
        plan: &mut Plan,
        (key, service): (&str, &Service),
        announcer: &Announcer,
        address: IpAddr,
    ) {
        let metadata = &self.node.metadata;
        let is_elected = self.has_key && announcer.elected.contains(&address);
        let is_assigned =
            !is_elected && announcer.node.is_some() && announcer.node == metadata.name;
        let endpoints = is_local(service)
            .then(|| local_endpoints(self.slices, key, metadata.name.as_deref(), address));
        let is_expected =
            (is_elected || is_assigned) && endpoints.is_none_or(|it| it.ready_anywhere > 0);
        let mut link = self.link_of(address);
        if link.is_none() && is_assigned {
            // A router may treat it as on-link all the same.
            let own = self.uplink.and_then(Uplink::node_link);
            link = self.links().find(|it| it.is_up && Some(*it) == own);
            if !covers(&self.bgp.routed, address) {
                plan.problems.insert(address, format!(
                    "{address} of Service {key} is in no node's subnet, so clients need a route to it"
                ));
            }
        }
        if is_expected && (link.is_some() || announcer.node.is_none()) {
            plan.expected.insert(address);
        }
        let Some(link) = link else { return };
        let mut candidacy = self.candidacy(link, self.fitness, CURRENT);
        candidacy.is_sole |= is_assigned;
        if self
            .node
            .spec
            .as_ref()
            .is_some_and(|it| it.unschedulable == Some(true))
        {
            candidacy.priority &= !SCHEDULABLE;
        }
        if endpoints.is_some_and(|it| it.ready == 0) {
            candidacy.priority &= ELIGIBLE;
        }
        let is_excluded = metadata
            .labels
            .as_ref()
            .is_some_and(|it| it.contains_key(EXCLUDED));
        let has_no_endpoint = endpoints.is_some_and(|it| it.ready + it.terminating == 0);
        if !is_assigned && (!is_elected || is_excluded || has_no_endpoint) {
            candidacy.priority = 0;
        }
        // Services that share an address select the same pods.
        let shared = plan.candidacies.entry(encode(address)).or_insert(candidacy);
        shared.priority = shared.priority.max(candidacy.priority);
    }
}
