//! ClusterNetworkPolicies for `pintle net`: a pod's rules, and the addresses that its domain names allow.

use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::api::core::v1::Pod as PodObject;
use pintle_ebpf_abi::tiers::{RESOLVED, Resolved, SLOTS, VARIANTS};
use pintle_ebpf_abi::{Address6, Entry as _, Pod, Prefix6};
use pintle_util::sort::CollectTree as _;
use pintle_view::ClusterState;
use serde::Serialize;

use super::maps::{LiveMaps, MapsError};
use crate::network::Direction;
use crate::service::{Variants, domain_selector, split_key};
use crate::sys;

/// A rule of a ClusterNetworkPolicy that selects a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterRule {
    /// `Admin` or `Baseline`.
    pub tier: String,
    /// That of its policy.
    pub priority: i64,
    /// The policy's name.
    pub policy: String,
    /// Its field and name.
    pub rule: String,
    /// `Accept`, `Deny` or `Pass`.
    pub action: String,
    /// The addresses of its `domainNames`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resolved: Vec<ResolvedAddress>,
}

/// An address that cluster DNS has given the pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ResolvedAddress {
    /// The entry of `domainNames` that matched the query.
    pub domain: String,
    /// The address.
    pub address: IpAddr,
    /// For how much longer it allows new connections. `None`: only open ones continue.
    pub remaining_seconds: Option<u32>,
}

/// The addresses of one pod, each with its selector and remaining seconds.
#[derive(Debug, Default)]
pub(super) struct Resolutions(Vec<(Address6, IpAddr, Option<u32>)>);

impl Resolutions {
    pub(super) fn read(maps: &LiveMaps, pod: &Pod) -> Result<Self, MapsError> {
        let now = sys::clock::monotonic_seconds().unwrap_or_default();
        let mut all = Vec::new();
        for (key, slots) in maps.entries::<Prefix6, [Resolved; SLOTS]>(RESOLVED)? {
            let (interface, address) = split_key(key);
            if interface == pod.ifindex {
                let address = Ipv6Addr::from(address.to_bytes()).to_canonical();
                all.extend(slots.map(|it| (it.selector(), address, it.expires.checked_sub(now))));
            }
        }
        Ok(Self(all))
    }

    /// The selectors that allow new connections to an address.
    pub(super) fn current(&self, address: IpAddr) -> impl Iterator<Item = Address6> {
        let current = self
            .0
            .iter()
            .filter(move |(_, it, left)| *it == address && left.is_some());
        current.map(|(selector, ..)| *selector)
    }

    fn of_domain(&self, domain: &str) -> Vec<ResolvedAddress> {
        let selector = domain_selector(domain);
        let own = self.0.iter().filter(|(it, ..)| *it == selector);
        let row = |&(_, address, remaining_seconds)| ResolvedAddress {
            domain: domain.to_owned(),
            address,
            remaining_seconds,
        };
        own.map(row).collect()
    }
}

pub(super) fn variants(maps: &LiveMaps) -> Result<Variants, MapsError> {
    let entries = maps.entries::<Prefix6, u32>(VARIANTS)?;
    Ok(entries
        .into_iter()
        .map(|(key, set)| (split_key(key), set))
        .collect_tree())
}

/// Whether a ClusterNetworkPolicy has rules for the pod in that direction.
pub(super) fn has_rules(state: &ClusterState, pod: &PodObject, direction: Direction) -> bool {
    state
        .cluster_policies(pod)
        .iter()
        .any(|(_, it)| !direction.of(it).is_empty())
}

/// The rules for a pod of this node, in the order of evaluation.
pub(super) fn rules(
    (state, maps): (&ClusterState, &LiveMaps),
    (object, pod): (&PodObject, &Pod),
    direction: Direction,
) -> Result<Vec<ClusterRule>, MapsError> {
    let policies = state.cluster_policies(object);
    let mut all = policies.iter().flat_map(|(_, it)| direction.of(it));
    let resolutions = if all.any(|it| it.domains().next().is_some()) {
        Resolutions::read(maps, pod)?
    } else {
        Resolutions::default()
    };
    let mut rules = Vec::new();
    for (name, policy) in &policies {
        rules.extend(direction.of(policy).iter().map(|rule| {
            ClusterRule {
                tier: format!("{:?}", policy.tier),
                priority: policy.priority,
                policy: name.clone(),
                rule: rule.label.clone(),
                action: format!("{:?}", rule.action),
                resolved: rule
                    .domains()
                    .flat_map(|it| resolutions.of_domain(it))
                    .collect(),
            }
        }));
    }
    Ok(rules)
}
