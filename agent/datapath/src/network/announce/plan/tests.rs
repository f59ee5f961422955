//! Which link announces an address, and with what priority.

use pintle_kube_types::ANNOUNCED_BY;
use pintle_kube_types::announce::ELECTED;
use serde_json::{Value, from_value, json};

use super::*;

const FIT: Fitness = Fitness {
    can_serve: true,
    health: Condition::Holds,
    is_leaving: false,
};
use crate::links::{HostAddress, InterfaceSettings};
use crate::service::PeerAddresses;

fn link(index: u32, address: &str, is_up: bool) -> HostLink {
    let net: IpNet = address.parse().unwrap();
    let address = HostAddress {
        ip: net.addr(),
        subnet: net.trunc(),
        state: AddressState::Permanent,
    };
    HostLink {
        index,
        is_up,
        mac: Some([2; 6]),
        addresses: vec![address],
        ..HostLink::default()
    }
}

/// The interface and priority of node `a`. With `endpoint`, the Service's traffic policy is Local.
fn standing(
    address: &str,
    assigned: Option<&str>,
    mut node: Value,
    endpoint: Option<Value>,
) -> Option<(u32, u16)> {
    let links = [
        link(1, "192.0.2.1/24", true),
        link(2, "198.51.100.1/24", true),
        link(3, "198.18.0.1/24", false),
    ];
    let own = node["status"]["addresses"][0]["address"]
        .as_str()
        .unwrap_or("192.0.2.1");
    let own = (own.parse().unwrap(), None);
    let uplink = Uplink::plan(
        &links.into_iter().collect(),
        own,
        &PeerAddresses::default(),
        &InterfaceSettings::default(),
        false,
    );
    let annotations = assigned.map_or(
        json!({ELECTED: format!("{address}@")}),
        |it| json!({ANNOUNCED_BY: it}),
    );
    let service = json!({
        "metadata": {"annotations": annotations},
        "spec": {"externalTrafficPolicy": endpoint.as_ref().map(|_| "Local")},
        "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
    });
    let slice = json!({
        "metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "endpoints": Vec::from_iter(endpoint),
    });
    node["metadata"]["name"] = json!("a");
    let situation = Situation {
        node: &from_value(node).unwrap(),
        has_peers: true,
        has_key: true,
        bgp: &NodeConfig::default(),
        uplink: uplink.as_ref(),
        reserved: &Reserved {
            peers: [[192, 0, 2, 2].into()].into(),
            local: [[192, 0, 2, 1].into()].into(),
            ..Reserved::default()
        },
        services: &[(
            "shop/web".to_owned(),
            Arc::new(from_value(service).unwrap()),
        )]
        .into(),
        slices: &[Arc::new(from_value(slice).unwrap())],
        fitness: FIT,
        api: None,
    };
    situation
        .plan()
        .candidacies
        .into_values()
        .next()
        .map(|it| (it.ifindex, it.priority))
}

#[test]
fn a_peer_that_reports_an_address_does_not_withdraw_it() {
    let reported = "192.0.2.2";
    assert_eq!(standing(reported, None, json!({}), None), Some((1, BEST)));
    let situation = Situation {
        node: &Node::default(),
        has_peers: true,
        has_key: true,
        bgp: &NodeConfig::default(),
        uplink: None,
        reserved: &Reserved {
            peers: [[192, 0, 2, 2].into()].into(),
            ..Reserved::default()
        },
        services: &BTreeMap::new(),
        slices: &[],
        fitness: FIT,
        api: Some(([192, 0, 2, 2].into(), FIT)),
    };
    let problems: Vec<_> = situation.plan().problems.into_values().collect();
    assert_eq!(
        problems,
        ["the API address 192.0.2.2 is on no link of this server"]
    );
}

#[test]
fn only_the_link_with_the_subnet_announces_an_elected_address() {
    for (address, assigned, expected) in [
        ("192.0.2.9", None, Some((1, BEST))),
        ("198.51.100.9", None, Some((2, BEST))),
        ("198.18.0.9", None, None),
        ("203.0.113.9", None, None),
        ("192.0.2.1", None, None),
        ("192.0.2.9", Some("old"), Some((1, 0))),
        ("203.0.113.9", Some("a"), Some((1, BEST))),
    ] {
        assert_eq!(
            standing(address, assigned, json!({}), None),
            expected,
            "{address}"
        );
    }
}

#[test]
fn the_priority_follows_the_node_and_its_endpoints() {
    let endpoint = |node: &str, ready: bool| {
        let conditions = json!({"ready": ready, "serving": true, "terminating": !ready});
        Some(json!({"addresses": ["10.244.0.2"], "nodeName": node, "conditions": conditions}))
    };
    for (node, endpoint, expected) in [
        (
            json!({"spec": {"unschedulable": true}}),
            None,
            BEST & !SCHEDULABLE,
        ),
        (json!({"metadata": {"labels": {EXCLUDED: ""}}}), None, 0),
        // The link of its InternalIP is down.
        (
            json!({"status": {"addresses": [{"type": "InternalIP", "address": "198.18.0.1"}]}}),
            None,
            BEST & !CURRENT,
        ),
        (json!({}), endpoint("a", true), BEST),
        (json!({}), endpoint("a", false), ELIGIBLE),
        (json!({}), endpoint("b", true), 0),
    ] {
        assert_eq!(
            standing("192.0.2.9", None, node, endpoint),
            Some((1, expected))
        );
    }
}
