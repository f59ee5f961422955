//! Turns the changes of Nodes into the addresses and frontends that the Service data path translates for this node's pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::external::ExternalPort;
use pintle_kube_types::nat::EXTERNAL_IP;
use pintle_kube_types::node_frontends::{NodeFrontends, Target};
use pintle_view::journal::Cursor;
use pintle_view::{ClusterChange, ClusterState, NodeAddresses};

/// What the data path has been told.
#[derive(Default)]
pub(super) struct Told {
    cursor: Cursor,
    viewpoint: Viewpoint,
    own: NodeAddresses,
    others: BTreeMap<String, NodeAddresses>,
}

/// The facts about this node that decide what another node's report means to it.
#[derive(Default, PartialEq)]
struct Viewpoint {
    /// The CIDRs in which no node has an address; `None` while reports are not used.
    reserved: Option<Vec<IpNet>>,
    /// The addresses of this machine.
    local: BTreeSet<IpAddr>,
    /// Its ExternalIPs.
    external: Vec<IpAddr>,
}

impl Told {
    /// What it has to be told now. `reserved` are the cluster's CIDRs, or `None` to leave the nodes' reports unused.
    pub(super) fn changes(
        &mut self,
        state: &ClusterState,
        own_name: &str,
        reserved: Option<Vec<IpNet>>,
    ) -> Vec<ClusterChange> {
        let node = state.node().unwrap_or_default();
        let viewpoint = Viewpoint::of(&node, reserved);
        if viewpoint != self.viewpoint {
            (self.viewpoint, self.cursor) = (viewpoint, Cursor::default());
        }
        let mut changes = Vec::new();
        let own = self.viewpoint.own_addresses(&node);
        if own != self.own {
            self.own = own.clone();
            changes.push(ClusterChange::NodeAddresses(own_name.to_owned(), own));
        }
        for (name, node) in state
            .peers_since(&mut self.cursor)
            .against(self.others.keys())
        {
            let now = node.map(|it| self.viewpoint.addresses(&it));
            let before = match &now {
                Some(now) => self.others.insert(name.clone(), now.clone()),
                None => self.others.remove(&name),
            };
            if before != now {
                changes.push(ClusterChange::NodeAddresses(name, now.unwrap_or_default()));
            }
        }
        changes
    }
}

impl Viewpoint {
    fn of(own: &Node, reserved: Option<Vec<IpNet>>) -> Self {
        let mut local = NodeFrontends::of(own).addresses;
        local.extend(own.internal_ips());
        Self {
            reserved,
            local,
            external: own.ips(EXTERNAL_IP).collect(),
        }
    }

    /// Pods reach their own node's ExternalIP through a router, as if it were another node's.
    fn own_addresses(&self, own: &Node) -> NodeAddresses {
        if self.external.is_empty() {
            return NodeAddresses::default();
        }
        NodeAddresses {
            internal: Vec::new(),
            ..self.addresses(own)
        }
    }

    fn addresses(&self, node: &Node) -> NodeAddresses {
        let mut all = NodeAddresses {
            internal: node.internal_ips().collect(),
            external: node.ips(EXTERNAL_IP).collect(),
            ..NodeAddresses::default()
        };
        let Some(reserved) = &self.reserved else {
            return all;
        };
        let is_remote = |address: &IpAddr| {
            is_routable(*address)
                && !self.local.contains(address)
                && !reserved.iter().any(|cidr| cidr.contains(address))
        };
        let report = NodeFrontends::of(node);
        let mut dialed = [&all.internal[..], &all.external[..]].concat();
        let secondary = report.addresses.into_iter().filter(is_remote);
        all.secondary = secondary.filter(|it| !dialed.contains(it)).collect();
        // Two sites often use the same private subnet, and a host of this site may have the same well-known port.
        let is_same_site = all.external == self.external;
        let is_private = |address: &IpAddr| matches!(address, IpAddr::V4(it) if it.is_private());
        let secondary = all.secondary.iter().copied();
        dialed.extend(secondary.filter(|it| is_same_site || !is_private(it)));
        dialed.retain(is_remote);
        let pod_cidrs = pod_cidrs(node);
        let mut frontends = BTreeMap::new();
        // A port at one address sorts after the same port at all addresses, and so replaces it.
        for (at, target) in report.ports {
            if let Target::Pod(backend) = target
                && (backend.is_ipv4() != at.address.is_ipv4()
                    || !pod_cidrs.iter().any(|it| it.contains(&backend.ip())))
            {
                continue;
            }
            let is_anywhere = at.address.is_unspecified();
            for &address in &dialed {
                if address == at.address || is_anywhere && address.is_ipv4() == at.address.is_ipv4()
                {
                    frontends.insert(ExternalPort { address, ..at }, target.clone());
                }
            }
        }
        all.frontends = Some(frontends);
        all.is_disconnected = node.is_disconnected();
        all
    }
}

fn is_routable(address: IpAddr) -> bool {
    let is_of_link = match address {
        IpAddr::V4(it) => it.is_link_local() || it.is_broadcast(),
        IpAddr::V6(it) => it.is_unicast_link_local(),
    };
    !(is_of_link || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}

fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let specs = node.spec.iter();
    let texts = specs.flat_map(|it| it.pod_cidrs.iter().flatten().chain(&it.pod_cidr));
    texts.filter_map(|it| crate::cidr::parse(it)).collect()
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::node_frontends::ANNOTATION;
    use serde_json::json;

    use super::*;

    fn node(number: u8, external: &str, report: &str) -> Node {
        let node = json!({
            "metadata": {"annotations": {ANNOTATION: report}},
            "spec": {"podCIDR": format!("10.244.{number}.0/24")},
            "status": {"addresses": [
                {"type": "InternalIP", "address": format!("192.0.2.{number}")},
                {"type": "ExternalIP", "address": external},
            ]},
        });
        serde_json::from_value(node).unwrap()
    }

    fn viewpoint(own: &Node) -> Viewpoint {
        Viewpoint::of(own, Some(vec!["10.244.0.0/16".parse().unwrap()]))
    }

    /// The secondary addresses and the frontends, in the syntax of a report.
    fn text(node: NodeAddresses) -> String {
        let report = NodeFrontends {
            addresses: node.secondary.into_iter().collect(),
            ports: node.frontends.unwrap(),
        };
        report.encode().unwrap_or_default()
    }

    #[test]
    fn a_node_reports_frontends_only_at_its_own_addresses_and_for_its_own_pods() {
        let viewpoint = viewpoint(&node(1, "", "172.17.0.1"));
        for (external, report, expected) in [
            (
                "",
                "10.1.0.2,0.0.0.0:80/TCP=10.244.2.9:80,10.1.0.2:80/TCP=a/web",
                "10.1.0.2,10.1.0.2:80/TCP=a/web,192.0.2.2:80/TCP=10.244.2.9:80",
            ),
            (
                "203.0.113.2",
                "10.1.0.2,0.0.0.0:80/UDP=10.244.2.9:80",
                "10.1.0.2,192.0.2.2:80/UDP=10.244.2.9:80,203.0.113.2:80/UDP=10.244.2.9:80",
            ),
            (
                "10.244.3.9",
                "10.244.3.8,172.17.0.1,169.254.169.254,127.0.0.2,0.0.0.0:80/TCP=10.244.2.9:80",
                "192.0.2.2:80/TCP=10.244.2.9:80",
            ),
            ("", "198.51.100.1:80/TCP=10.244.2.9:80", ""),
            ("", "0.0.0.0:80/TCP=10.244.3.9:80", ""),
        ] {
            let addresses = viewpoint.addresses(&node(2, external, report));
            assert_eq!(text(addresses), expected, "{report}");
        }
    }

    #[test]
    fn a_node_translates_its_own_host_ports_at_its_external_ip() {
        let report = "10.1.0.1,0.0.0.0:80/TCP=10.244.1.9:80";
        let own = node(1, "203.0.113.1", report);
        let expected = "203.0.113.1:80/TCP=10.244.1.9:80";
        assert_eq!(text(viewpoint(&own).own_addresses(&own)), expected);
        let own = node(1, "", report);
        assert_eq!(
            viewpoint(&own).own_addresses(&own),
            NodeAddresses::default()
        );
    }

    #[test]
    fn reports_are_unused_while_a_rollback_is_possible() {
        let other = node(2, "", "10.1.0.2,0.0.0.0:80/TCP=10.244.2.9:80");
        let expected = NodeAddresses {
            internal: vec![[192, 0, 2, 2].into()],
            ..NodeAddresses::default()
        };
        let viewpoint = Viewpoint::of(&node(1, "", ""), None);
        assert_eq!(viewpoint.addresses(&other), expected);
    }
}
