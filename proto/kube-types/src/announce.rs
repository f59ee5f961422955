//! The annotations that say which node announces a LoadBalancer address.
//!
//! The nodes of an address's link elect its holder and [`Report`] the result, which the controller copies to the
//! Service. The controller assigns a node itself only to an address in no node's subnet, and to agents that predate
//! elections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use crate::ANNOUNCED_BY;
use crate::cidr::IpNet;

/// Annotation of a Node: its [`Report`], as `IP/PREFIX` and `IP=TERM` separated by commas.
pub const ANNOUNCES: &str = "pintle.io/announces";
/// Annotation of a Service: `IP,IP@NODE`. It repeats [`ANNOUNCED_BY`], so it is void once an older controller has
/// assigned another node.
pub const ELECTED: &str = "pintle.io/elected";
/// Label of nodes that announce no LoadBalancer address.
pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// A label that no node can give itself. Once a node has it, only such nodes are believed about their addresses.
pub const TRUSTED: &str = "node-restriction.kubernetes.io/announcer";

/// What a node that takes part in elections publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Its own addresses, with prefix lengths, on the links where it can announce.
    pub links: BTreeSet<IpNet>,
    /// The addresses that it holds, each with its election term.
    pub held: BTreeMap<IpAddr, u32>,
}

impl Report {
    /// The annotation's text.
    pub fn text(node: &Node) -> Option<&str> {
        Some(node.metadata.annotations.as_ref()?.get(ANNOUNCES)?)
    }

    /// `None` for a node that takes no part.
    pub fn of(node: &Node) -> Option<Self> {
        let items = Self::text(node)?.split(',');
        let held = |item: &str| {
            let (address, term) = item.split_once('=')?;
            Some((address.parse().ok()?, term.parse().ok()?))
        };
        Some(Self {
            links: items
                .clone()
                .filter_map(|it| it.parse().ok())
                .collect_tree(),
            held: items.filter_map(held).collect_tree(),
        })
    }

    /// The value of [`ANNOUNCES`].
    pub fn encode(&self) -> String {
        let held = self
            .held
            .iter()
            .map(|(address, term)| format!("{address}={term}"));
        let items: Vec<_> = self
            .links
            .iter()
            .map(ToString::to_string)
            .chain(held)
            .collect();
        items.join(",")
    }
}

/// A node that takes part in elections.
#[derive(Clone, Copy, Debug)]
pub struct Participant<'a> {
    /// The node's name.
    pub name: &'a str,
    /// Whether the node is Ready.
    pub is_ready: bool,
    /// What it has published.
    pub report: &'a Report,
}

/// How the addresses of a Service are announced. The default means that they are not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcer {
    /// The holder of the first elected address. It is assigned those that are not elected.
    pub node: Option<String>,
    /// The addresses whose holder the nodes elect.
    pub elected: Vec<IpAddr>,
}

impl Announcer {
    /// Reads the annotations.
    pub fn of(service: &Service) -> Self {
        let annotation = |name: &str| service.metadata.annotations.as_ref()?.get(name);
        let node = annotation(ANNOUNCED_BY).cloned();
        let elected = annotation(ELECTED).and_then(|it| it.split_once('@'));
        let elected = elected.filter(|(_, holder)| node.as_ref().is_none_or(|node| node == holder));
        let elected = elected.into_iter().flat_map(|(list, _)| list.split(','));
        let elected = elected.filter_map(|it| it.parse().ok()).collect();
        Self { node, elected }
    }

    /// `assigned` is the controller's own choice for these addresses.
    pub fn choose(
        addresses: &[IpAddr],
        assigned: Option<String>,
        nodes: &[Participant<'_>],
    ) -> Self {
        let takes_part = (assigned.as_deref())
            .is_none_or(|assigned| nodes.iter().any(|node| node.name == assigned));
        let links = nodes.iter().flat_map(|node| &node.report.links);
        let mut elected = addresses.to_vec();
        elected.retain(|address| takes_part && links.clone().any(|link| link.contains(address)));
        let Some(first) = elected.first() else {
            return Self {
                node: assigned,
                elected,
            };
        };
        // A node that has failed cannot withdraw its report.
        let ready = nodes.iter().filter(|node| node.is_ready);
        let holders = ready.filter_map(|node| Some((node.report.held.get(first)?, node.name)));
        let node = holders.max().map(|(_, name)| name.to_owned());
        Self { node, elected }
    }

    /// A merge patch of the annotations.
    pub fn annotations(&self) -> Value {
        let list: Vec<_> = self.elected.iter().map(ToString::to_string).collect();
        let holder = self.node.as_deref().unwrap_or_default();
        let elected = (!list.is_empty()).then(|| format!("{}@{holder}", list.join(",")));
        json!({ANNOUNCED_BY: self.node, ELECTED: elected})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::prelude::*;

    fn node(name: &str, ready: &str, report: Option<&str>) -> Node {
        let annotations = report.map(|it| json!({ANNOUNCES: it}));
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        serde_json::from_value(
            json!({"metadata": {"name": name, "annotations": annotations}, "status": status}),
        )
        .unwrap()
    }

    #[test]
    fn the_controller_assigns_only_what_nodes_cannot_elect() {
        let nodes = [
            node("failed", "True", Some("192.0.2.1/24,192.0.2.9=1")),
            node("current", "True", Some("192.0.2.2/24,192.0.2.9=2")),
            node("gone", "Unknown", Some("192.0.2.3/24,192.0.2.9=7")),
            node("routed", "True", Some("198.51.100.1/24")),
            node("old", "True", None),
        ];
        let reports = nodes.each_ref().map(Report::of);
        let participants = nodes.iter().zip(&reports).filter_map(|(node, report)| {
            Some(Participant {
                name: node.name(),
                is_ready: node.is_ready(),
                report: report.as_ref()?,
            })
        });
        let participants: Vec<_> = participants.collect();
        for (addresses, assigned, holder, elected) in [
            (
                "192.0.2.9",
                "routed",
                Some("current"),
                Some("192.0.2.9@current"),
            ),
            (
                "2001:db8::9 192.0.2.9",
                "failed",
                Some("current"),
                Some("192.0.2.9@current"),
            ),
            ("192.0.2.8", "routed", None, Some("192.0.2.8@")),
            ("192.0.2.8", "old", Some("old"), None),
            ("203.0.113.9", "routed", Some("routed"), None),
        ] {
            let addresses: Vec<IpAddr> =
                addresses.split(' ').map(|it| it.parse().unwrap()).collect();
            let chosen = Announcer::choose(&addresses, Some(assigned.to_owned()), &participants);
            assert_eq!(
                chosen.annotations(),
                json!({ANNOUNCED_BY: holder, ELECTED: elected})
            );
        }
        assert_eq!(
            Report::of(&nodes[0]).unwrap().encode(),
            Report::text(&nodes[0]).unwrap()
        );
    }

    #[test]
    fn an_older_controllers_assignment_ends_the_election() {
        for (assigned, elected) in [("new", 1), ("old", 0)] {
            let service = json!({"metadata": {"annotations": {ANNOUNCED_BY: assigned, ELECTED: "192.0.2.9@new"}}});
            assert_eq!(
                Announcer::of(&serde_json::from_value(service).unwrap())
                    .elected
                    .len(),
                elected
            );
        }
    }
}
