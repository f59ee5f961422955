//! Which node announces a Service's addresses, and which of those choices a node's change can alter. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::announce::{Announcer, EXCLUDED, Participant, Report, TRUSTED};
use pintle_kube_types::cidr::IpNet;

/// What matters of a Node. The default stands for one that does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Candidate {
    is_ready: bool,
    /// Whether external clients can be sent to it.
    is_eligible: bool,
    is_trusted: bool,
    report: Option<Report>,
}

impl Candidate {
    fn of(node: &Node) -> Self {
        Self {
            is_ready: node.is_ready(),
            is_eligible: node.is_ready() && node.label(EXCLUDED).is_none(),
            is_trusted: node.label(TRUSTED).is_some(),
            report: Report::of(node),
        }
    }

    fn links(&self) -> impl Iterator<Item = &IpNet> {
        self.report.iter().flat_map(|report| &report.links)
    }

    /// The addresses that it holds, with their terms. The report of a failed node does not count.
    fn held(&self) -> Option<&BTreeMap<IpAddr, u32>> {
        Some(&self.report.as_ref().filter(|_| self.is_ready)?.held)
    }

    /// The addresses that it holds, and `other` does not hold in the same term.
    fn held_beyond<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = IpNet> + 'a {
        let held = self.held().into_iter().flatten();
        held.filter(|(address, term)| other.held().and_then(|all| all.get(address)) != Some(term))
            .map(|(address, _)| IpNet::from(*address))
    }
}

/// The choices that a node's change can alter.
#[derive(Debug, Default)]
pub(super) struct Impact {
    /// All of them.
    pub(super) is_general: bool,
    /// Those of this node, and those that are not [stable](Choice::is_stable).
    pub(super) has_new_role: bool,
    /// Those for an address in one of these.
    pub(super) cidrs: Vec<IpNet>,
}

/// How a Service's addresses are to be announced.
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) announcer: Announcer,
    /// Whether it stands whichever other nodes come, go or fail.
    pub(super) is_stable: bool,
}

/// The nodes by name, each with its report parsed once.
#[derive(Debug, Default)]
pub(super) struct Announcers(BTreeMap<String, Candidate>);

impl Announcers {
    /// Records a node, or that it is gone.
    pub(super) fn observe(&mut self, name: &str, node: Option<&Node>) -> Impact {
        self.replace(name, node.map(Candidate::of))
    }

    fn replace(&mut self, name: &str, candidate: Option<Candidate>) -> Impact {
        let (old, absent) = (
            self.0.remove(name).unwrap_or_default(),
            Candidate::default(),
        );
        let new = candidate.as_ref().unwrap_or(&absent);
        let mut impact = Impact {
            is_general: old.is_trusted != new.is_trusted,
            has_new_role: old.is_eligible != new.is_eligible
                || old.report.is_some() != new.report.is_some(),
            cidrs: old.held_beyond(new).chain(new.held_beyond(&old)).collect(),
        };
        if !old.links().eq(new.links()) {
            // The addresses of a link are elected for as long as any node that is believed reports it.
            let needs_trust = new.is_trusted || self.has_trusted();
            let believed = (self.0.values()).filter(|other| other.is_trusted || !needs_trust);
            let known: Vec<&IpNet> = believed.flat_map(Candidate::links).collect();
            let links = old.links().chain(new.links());
            let alone = links.filter(|link| !known.iter().any(|other| other.contains(*link)));
            impact.cidrs.extend(alone);
        }
        if let Some(candidate) = candidate {
            self.0.insert(name.to_owned(), candidate);
        }
        impact
    }

    fn has_trusted(&self) -> bool {
        self.0.values().any(|node| node.is_trusted)
    }

    fn is_trusted(&self, name: Option<&str>) -> bool {
        name.and_then(|name| self.0.get(name))
            .is_some_and(|node| node.is_trusted)
    }

    /// `endpoints` are the nodes with ready endpoints, if only those can serve.
    pub(super) fn choose(
        &self,
        addresses: &[IpAddr],
        current: &Announcer,
        endpoints: Option<&BTreeSet<String>>,
    ) -> Choice {
        let Some(first) = addresses.first() else {
            return Choice {
                announcer: Announcer::default(),
                is_stable: true,
            };
        };
        let assigned = self.assign(*first, current, endpoints);
        let announcer = self.elect(addresses, assigned);
        Choice {
            is_stable: assigned.is_some()
                && announcer.node.as_deref() == assigned
                && (self.is_trusted(assigned) || !self.has_trusted()),
            announcer,
        }
    }

    /// The node for addresses that the nodes do not elect: the present one, as long as it is eligible.
    fn assign(
        &self,
        address: IpAddr,
        current: &Announcer,
        endpoints: Option<&BTreeSet<String>>,
    ) -> Option<&str> {
        let mut able: Vec<(&String, &Candidate)> = self.0.iter().collect();
        able.retain(|(name, node)| {
            node.is_eligible && endpoints.is_none_or(|with| with.contains(*name))
        });
        if able.iter().any(|(_, node)| node.is_trusted) {
            able.retain(|(_, node)| node.is_trusted);
        }
        // Choosing a node without a report ends the election, and any node can withhold its report.
        let before = able.iter().find(|(name, node)| {
            current.node.as_ref() == Some(*name)
                && (current.elected.is_empty() || node.report.is_some())
        });
        let chosen = before.or_else(|| {
            able.iter().min_by_key(|(name, node)| {
                let mut hasher = DefaultHasher::new();
                (address, name).hash(&mut hasher);
                (node.report.is_none(), hasher.finish())
            })
        });
        chosen.map(|&(name, _)| name.as_str())
    }

    /// A false subnet would leave an address to an election without candidates, and a false term would assign the
    /// Service's other addresses to the reporter.
    fn elect(&self, addresses: &[IpAddr], assigned: Option<&str>) -> Announcer {
        let participants = self.0.iter().filter_map(|(name, node)| {
            Some(Participant {
                name,
                is_ready: node.is_ready,
                report: node.report.as_ref()?,
            })
        });
        let participants: Vec<_> = participants.collect();
        let assigned = assigned.map(str::to_owned);
        if !self.has_trusted() {
            return Announcer::choose(addresses, assigned, &participants);
        }
        let trusted = self.0.values().filter(|node| node.is_trusted);
        let links: Vec<&IpNet> = trusted.flat_map(Candidate::links).collect();
        let mut on_link = addresses.to_vec();
        on_link.retain(|address| links.iter().any(|link| link.contains(address)));
        let mut chosen = Announcer::choose(&on_link, assigned.clone(), &participants);
        if chosen.elected.len() < addresses.len() && !self.is_trusted(chosen.node.as_deref()) {
            chosen.node = assigned;
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::announce::ANNOUNCES;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;
    use serde_json::json;

    use super::*;

    const NEAR: [u8; 4] = [192, 0, 2, 9];
    const FAR: [u8; 4] = [203, 0, 113, 9];

    fn node(label: &str, ready: &str, report: Option<&str>) -> Node {
        let annotations = report.map(|report| json!({ANNOUNCES: report}));
        let node = json!({
            "metadata": {"labels": {label: ""}, "annotations": annotations},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn with_trusted_nodes_a_false_subnet_or_term_takes_no_address() {
        let mut nodes = Announcers::default();
        for (name, label, report) in [
            ("honest", TRUSTED, "192.0.2.1/24,192.0.2.9=1"),
            ("liar", "other", "0.0.0.0/0,192.0.2.9=9,203.0.113.9=9"),
        ] {
            nodes.observe(name, Some(&node(label, "True", Some(report))));
        }
        let [near, far] = [NEAR, FAR].map(IpAddr::from);
        for (addresses, elected) in [(vec![far], vec![]), (vec![near, far], vec![near])] {
            let node = Some("honest".to_owned());
            let chosen = nodes.choose(&addresses, &Announcer::default(), None);
            assert_eq!(chosen.announcer, Announcer { node, elected });
        }
    }

    fn any_candidate() -> impl Strategy<Value = Option<Candidate>> {
        let labels = select(vec!["other", "other", "other", TRUSTED, TRUSTED, EXCLUDED]);
        let reports = select(vec![
            "",
            "192.0.2.1/24",
            "192.0.2.2/28,192.0.2.9=1",
            "192.0.2.3/24,192.0.2.9=2",
            "203.0.113.1/24,203.0.113.9=1",
            "0.0.0.0/0",
        ]);
        let ready = select(vec!["True", "True", "Unknown"]);
        let fields = (labels, ready, proptest::option::weighted(0.8, reports));
        let candidate =
            fields.prop_map(|(label, ready, report)| Candidate::of(&node(label, ready, report)));
        proptest::option::weighted(0.8, candidate)
    }

    proptest! {
        #[test]
        fn a_choice_outside_the_impact_of_a_change_stays_the_same(
            changes in vec((select(vec!["a", "b", "c"]), any_candidate()), 1..60),
            addresses in select(vec![vec![NEAR], vec![FAR], vec![NEAR, FAR]]),
            is_local: bool,
        ) {
            let addresses: Vec<IpAddr> = addresses.into_iter().map(IpAddr::from).collect();
            let endpoints = is_local.then(|| BTreeSet::from(["a".to_owned(), "b".to_owned()]));
            let mut nodes = Announcers::default();
            let mut choice = nodes.choose(&addresses, &Announcer::default(), endpoints.as_ref());
            for (name, candidate) in changes {
                let impact = nodes.replace(name, candidate);
                let is_own = choice.announcer.node.as_deref() == Some(name);
                let is_concerned = impact.is_general
                    || (impact.has_new_role && (is_own || !choice.is_stable))
                    || addresses.iter().any(|address| impact.cidrs.iter().any(|cidr| cidr.contains(address)));
                let mut next = nodes.choose(&addresses, &choice.announcer, endpoints.as_ref());
                prop_assert!(is_concerned || next.announcer == choice.announcer, "{nodes:?}");
                if is_concerned {
                    // Each write leads to another sync.
                    for _ in 0..3 {
                        next = nodes.choose(&addresses, &next.announcer, endpoints.as_ref());
                    }
                    choice = next;
                }
            }
        }
    }
}
