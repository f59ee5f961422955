//! The part of a trace that ClusterNetworkPolicies decide, checked against the BPF maps.

use std::net::IpAddr;

use pintle_ebpf_abi::Pod;
use pintle_ebpf_abi::tiers::OWN_NODE;
use pintle_kube_types::cluster_policy::Action;
use pintle_kube_types::connection::ClusterDenial;

use super::{Outcome, Target, Trace, TraceError};
use crate::network::{Direction, Explainer, Ruling};
use crate::observe::rules::RuleSets;
use crate::observe::tiers::{self, Resolutions};
use crate::observe::view::View;
use crate::service::domain_selector;

/// `domainNames` that a step lists.
const MAX_DOMAINS: usize = 5;

/// The ruling on one connection of one pod.
pub(super) struct Tiers {
    ruling: Ruling,
    dns: Option<IpAddr>,
    /// Whether the maps allow it with any peer, and with the pod's own node. Both are true for a pod of another node.
    in_maps: [bool; 2],
}

impl View {
    /// `None` if no ClusterNetworkPolicy has a rule for the pod. Only a pod of this node has an `entry`.
    pub(super) fn tiers(
        &self,
        explainer: &Explainer,
        sets: &RuleSets,
        (pod, entry): (&str, Option<&Pod>),
        direction: Direction,
        (remote, end): (IpAddr, &Target),
    ) -> Result<Option<Tiers>, TraceError> {
        let peer = (remote, (end.protocol, end.port));
        let Some(mut ruling) = explainer.ruling(pod, direction, peer, &|_| false) else {
            return Ok(None);
        };
        let allows = |set: u32| set == 0 || sets.allow(set, remote, end.protocol, end.port);
        let in_maps = match (entry, direction) {
            (None, _) => [true; 2],
            (Some(entry), Direction::Ingress) => [allows(entry.ingress), true],
            (Some(entry), Direction::Egress) => {
                let selectors: Vec<_> = Resolutions::read(&self.maps, entry)?
                    .current(remote)
                    .collect();
                let is_resolved = |domain: &str| selectors.contains(&domain_selector(domain));
                ruling = explainer
                    .ruling(pod, direction, peer, &is_resolved)
                    .unwrap_or(ruling);
                let variants = tiers::variants(&self.maps)?;
                let by_variant = |selector| {
                    variants
                        .get(&(entry.egress, selector))
                        .is_some_and(|it| allows(*it))
                };
                let is_allowed = allows(entry.egress) || selectors.iter().copied().any(by_variant);
                [is_allowed, is_allowed || by_variant(OWN_NODE)]
            }
        };
        Ok(Some(Tiers {
            ruling,
            dns: explainer.dns(),
            in_maps,
        }))
    }
}

impl Tiers {
    pub(super) fn is_decided(&self) -> bool {
        self.ruling.decision.is_some()
    }

    /// Adds the step of a connection that NetworkPolicies have no say in.
    pub(super) fn conclude(&self, connection: &str, is_own_node: bool, trace: &mut Trace) {
        match &self.ruling.decision {
            Some(rule) if rule.action == Action::Deny => {
                let words = format!("{rule} denies {connection}{}", rule.reason);
                self.deny(Some(&rule.policy), &words, trace);
            }
            Some(rule) => self.allow(
                &format!("{rule} accepts {connection}{}", rule.reason),
                is_own_node,
                trace,
            ),
            None => self.allow(
                &format!("no policy denies {connection}"),
                is_own_node,
                trace,
            ),
        }
    }

    pub(super) fn allow(&self, words: &str, is_own_node: bool, trace: &mut Trace) {
        let words = self.after_passes(words);
        if self.in_maps[usize::from(is_own_node)] {
            trace.step("policy", Outcome::Ok, words);
        } else {
            trace.block(
                "policy",
                format!("{words}, but the BPF maps are not updated yet; see `pintle status`"),
            );
        }
    }

    /// `policy` has the `Deny` rule, if there is one.
    pub(super) fn deny(&self, policy: Option<&String>, words: &str, trace: &mut Trace) {
        let (mut words, domains) = (self.after_passes(words), &self.ruling.domains);
        if !domains.is_empty() {
            let more = if domains.len() > MAX_DOMAINS {
                " and others"
            } else {
                ""
            };
            let names = domains[..domains.len().min(MAX_DOMAINS)].join(", ");
            words = format!(
                "{words}; domainNames accept {names}{more}, but only at addresses that cluster DNS has given the pod"
            );
        }
        trace.block("policy", words);
        trace.cluster_policy = (policy.is_some() || !domains.is_empty()).then(|| {
            Box::new(ClusterDenial {
                policy: policy.cloned(),
                domains: domains.clone(),
                dns: self.dns,
            })
        });
    }

    fn after_passes(&self, words: &str) -> String {
        let passes = self
            .ruling
            .passes
            .iter()
            .map(|it| format!("{it} passes it on"));
        passes
            .chain([words.to_owned()])
            .collect::<Vec<_>>()
            .join("; ")
    }
}
