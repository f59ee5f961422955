//! The addresses that a LoadBalancer Service requests, and the Services that it may share them with. Pure.
//!
//! Reads `spec.loadBalancerIP` and the annotations of MetalLB and Cilium, in their current and deprecated spellings.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServicePort};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::announce::Announcer;
use pintle_kube_types::external::Places;
use pintle_kube_types::load_balancer::{self, Applicant, HOLD, POOL_ANNOTATIONS, Port};
use pintle_kube_types::selector::Labels;
use pintle_kube_types::storage::{AVOIDED_ADDRESSES, RESTORED_ADDRESSES};
use pintle_util::sort::{CollectTree as _, Tree as _};

use super::endpointslice::families;

const METALLB_IPS: [&str; 2] = [
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
];
const METALLB_KEY: [&str; 2] = [
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];
const CILIUM_IPS: [&str; 2] = ["lbipam.cilium.io/ips", "io.cilium/lb-ipam-ips"];
const CILIUM_KEY: [&str; 2] = [
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
];
const CILIUM_NAMESPACES: [&str; 2] = [
    "lbipam.cilium.io/sharing-cross-namespace",
    "io.cilium/lb-ipam-sharing-cross-namespace",
];
/// Annotation: the request that the Service's addresses stand for. Only a different request moves them. 0.2.0 neither
/// writes this nor reads the annotations above, and an upgrade must not move what it allocated.
pub(super) const ALLOCATED_FOR: &str = "pintle.io/allocated-for";
/// A quota counts Services, so one Service must not be able to take every address.
const MAX_ADDRESSES: usize = 4;

/// A family of addresses; a Service has an address for load balancers of each of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// That of an address.
    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    /// As `spec.ipFamilies` has it.
    pub(crate) fn named(name: &str) -> Self {
        if name == "IPv6" { Self::V6 } else { Self::V4 }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// A request that no pool can satisfy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Invalid {
    #[error("invalid {0} {1:?}: expected at most {MAX_ADDRESSES} comma-separated IP addresses")]
    Syntax(&'static str, String),
    #[error("invalid {0}: {1} is not of the Service's ipFamilies")]
    Family(&'static str, IpAddr),
    #[error("{0} and {1} name different addresses; remove one of them")]
    Ambiguous(&'static str, &'static str),
}

/// Why two Services cannot share an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error("they have no common sharing key")]
    Key,
    #[error("both must allow the other's namespace in {}", CILIUM_NAMESPACES[0])]
    Namespace,
    #[error("both use port {0}/{1}")]
    Port(i32, String),
    #[error("both need externalTrafficPolicy Cluster, or Local with the same selector")]
    Policy,
}

/// What allocation depends on outside a Service.
#[derive(Debug, Default)]
pub(super) struct Surroundings {
    /// Whether it has a `loadBalancerClass` that another controller serves.
    pub(super) is_foreign: bool,
    pub(super) namespace_labels: Labels,
    /// One of its ports that another Service had first as its NodePort.
    pub(super) node_port: Option<Port>,
}

/// What allocation depends on in a Service.
#[derive(Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Request {
    pub(super) created: Option<Timestamp>,
    pub(super) places: Places,
    pub(super) is_foreign: bool,
    pub(super) is_held: bool,
    pub(super) applicant: Applicant,
    pub(super) node_port: Option<Port>,
    /// The addresses in its status that this controller has published as a node's.
    pub(super) on_nodes: BTreeSet<IpAddr>,
    /// Those that it has had announced.
    pub(super) announced: BTreeSet<IpAddr>,
    pub(super) families: Vec<Family>,
    /// `PreferDualStack`: a family without a range is no error.
    pub(super) is_preference: bool,
    pub(super) fixed: Result<BTreeSet<IpAddr>, Invalid>,
    /// Whether `fixed` replaces an address that the Service has.
    pub(super) may_move: bool,
    /// The addresses that a restored Service had.
    pub(super) preferred: BTreeSet<IpAddr>,
    /// The addresses that a restored Service gets only if it requests them.
    pub(super) avoided: BTreeSet<IpAddr>,
    pub(super) pool: Option<String>,
    pub(super) sharing_key: Option<String>,
    namespace: String,
    /// The other namespaces that it shares with, comma-separated; `*` is all.
    partners: String,
    pub(super) ports: BTreeSet<Port>,
    /// The selector, if `externalTrafficPolicy` is `Local`.
    local: Option<BTreeMap<String, String>>,
}

/// The first of `names` that has a value.
fn annotation<'a>(
    service: &'a Service,
    names: [&'static str; 2],
) -> Option<(&'static str, &'a str)> {
    let all = service.metadata.annotations.as_ref()?;
    let mut found = names
        .into_iter()
        .filter_map(|name| Some((name, all.get(name)?.trim())));
    found.find(|(_, value)| !value.is_empty())
}

/// The addresses that a Service names.
pub(super) fn fixed(service: &Service) -> Result<BTreeSet<IpAddr>, Invalid> {
    let field = service
        .spec
        .as_ref()
        .and_then(|spec| spec.load_balancer_ip.as_deref());
    let field = field
        .filter(|it| !it.is_empty())
        .map(|it| ("spec.loadBalancerIP", it));
    let sources = [
        field,
        annotation(service, METALLB_IPS),
        annotation(service, CILIUM_IPS),
    ];
    let (mut all, mut last) = (BTreeSet::new(), "");
    for (name, list) in sources.into_iter().flatten() {
        let parsed: Option<BTreeSet<IpAddr>> =
            list.split(',').map(|it| it.trim().parse().ok()).collect();
        let parsed = parsed
            .filter(|it| it.len() <= MAX_ADDRESSES)
            .ok_or_else(|| Invalid::Syntax(name, list.chars().take(200).collect()))?;
        let families = families(service);
        if let Some(other) = parsed
            .iter()
            .find(|it| !families.contains(&Family::of(**it).to_string()))
        {
            return Err(Invalid::Family(name, *other));
        }
        // Charts often repeat an address for several load balancers.
        if !all.is_subset(&parsed) {
            return Err(Invalid::Ambiguous(last, name));
        }
        (all, last) = (parsed, name);
    }
    Ok(all)
}

/// One number of each of a Service's ports, with the protocol.
pub(super) fn ports(service: &Service, number: fn(&ServicePort) -> Option<i32>) -> BTreeSet<Port> {
    let all = service.spec.iter().flat_map(|it| it.ports.iter().flatten());
    let port = |it: &ServicePort| {
        Some((
            number(it)?,
            it.protocol.as_deref().unwrap_or("TCP").to_owned(),
        ))
    };
    all.filter_map(port).collect_tree()
}

/// The entries of `status.loadBalancer`.
pub(super) fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref();
    let balancer = status.and_then(|status| status.load_balancer.as_ref());
    balancer
        .and_then(|it| it.ingress.as_deref())
        .unwrap_or_default()
}

/// The addresses in its status.
pub(super) fn addresses(service: &Service) -> Vec<IpAddr> {
    let texts = ingress(service).iter().filter_map(|it| it.ip.as_ref());
    texts.filter_map(|text| text.parse().ok()).collect()
}

/// Those that this controller has published as a node's.
pub(super) fn on_nodes(service: &Service) -> BTreeSet<IpAddr> {
    let proxies = load_balancer::proxy_addresses(service);
    proxies
        .filter(|_| recorded(service).is_some())
        .collect_tree()
}

/// The stored value of [`ALLOCATED_FOR`].
pub(super) fn recorded(service: &Service) -> Option<&str> {
    Some(service.metadata.annotations.as_ref()?.get(ALLOCATED_FOR)?)
}

/// The value of [`ALLOCATED_FOR`] to store with these addresses. A request that they do not meet stays new.
pub(super) fn record(service: &Service, given: &[IpAddr]) -> Option<String> {
    let is_met = fixed(service).is_ok_and(|all| all.iter().all(|it| given.contains(it)));
    let earlier = recorded(service).filter(|_| !is_met);
    (!given.is_empty()).then(|| earlier.map_or_else(|| summary(service), str::to_owned))
}

fn summary(service: &Service) -> String {
    let fixed = fixed(service).into_iter().flatten();
    let list: Vec<_> = fixed.map(|it| it.to_string()).collect();
    if list.is_empty() {
        "any".to_owned()
    } else {
        list.join(",")
    }
}

impl Request {
    pub(super) fn of(service: &Service, around: Surroundings) -> Self {
        let spec = service.spec.clone().unwrap_or_default();
        let value = |names| annotation(service, names).map(|(_, value)| value);
        // MetalLB shares across namespaces; Cilium only by consent.
        let default = if value(CILIUM_KEY).is_some() { "" } else { "*" };
        // The announcers of two load balancers do not coordinate.
        let key = value(CILIUM_KEY)
            .or(value(METALLB_KEY))
            .filter(|_| !around.is_foreign);
        let on_nodes = on_nodes(service);
        let is_announced = Announcer::of(service) != Announcer::default();
        let mut announced = BTreeSet::from_items(addresses(service));
        announced.retain(|it| is_announced && !on_nodes.contains(it));
        let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
        let listed = |key: &str| {
            let list = service.annotation(key).unwrap_or_default();
            list.split(',').filter_map(|it| it.parse::<IpAddr>().ok())
        };
        Self {
            created: service.metadata.creation_timestamp.as_ref().map(|it| it.0),
            places: Places::of(service),
            is_foreign: around.is_foreign,
            is_held: load_balancer::is_held(service.annotation(HOLD)),
            applicant: Applicant::of(service, around.namespace_labels),
            node_port: around.node_port,
            on_nodes,
            announced,
            preferred: listed(RESTORED_ADDRESSES)
                .take(MAX_ADDRESSES)
                .collect_tree(),
            avoided: listed(AVOIDED_ADDRESSES).collect_tree(),
            families: families(service)
                .iter()
                .map(|name| Family::named(name))
                .collect(),
            is_preference: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
            fixed: fixed(service),
            may_move: spec.load_balancer_ip.is_some_and(|it| !it.is_empty())
                || recorded(service).is_some_and(|it| it != summary(service)),
            pool: value(POOL_ANNOTATIONS).map(|it| it.chars().take(253).collect()),
            sharing_key: key.map(str::to_owned),
            namespace: service.namespace().to_owned(),
            partners: value(CILIUM_NAMESPACES).unwrap_or(default).to_owned(),
            ports: ports(service, |it| Some(it.port)),
            local: is_local.then(|| spec.selector.unwrap_or_default()),
        }
    }

    fn allows(&self, other: &Self) -> bool {
        let mut partners = self.partners.split(',').map(str::trim);
        self.namespace == other.namespace || partners.any(|it| it == "*" || it == other.namespace)
    }

    /// Whether both Services agree to share an address.
    pub(super) fn consent(&self, other: &Self) -> Result<(), Conflict> {
        if self.sharing_key.is_none() || self.sharing_key != other.sharing_key {
            return Err(Conflict::Key);
        }
        (self.allows(other) && other.allows(self))
            .then_some(())
            .ok_or(Conflict::Namespace)
    }

    /// Whether they have no port in common, which is all that a node's address requires.
    pub(super) fn has_other_ports(&self, other: &Self) -> Result<(), Conflict> {
        let common = self.ports.intersection(&other.ports).next();
        common.map_or(Ok(()), |(port, protocol)| {
            Err(Conflict::Port(*port, protocol.clone()))
        })
    }

    /// Whether they agree, and one announcer can serve all ports of both.
    pub(super) fn fits(&self, other: &Self) -> Result<(), Conflict> {
        self.consent(other)?;
        self.has_other_ports(other)?;
        match (&self.local, &other.local) {
            (None, None) => Ok(()),
            (Some(own), Some(theirs))
                if own == theirs && !own.is_empty() && self.namespace == other.namespace =>
            {
                Ok(())
            }
            _ => Err(Conflict::Policy),
        }
    }
}
