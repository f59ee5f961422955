//! The routes and sessions of node `a`.

use pintle_kube_types::announce::EXCLUDED;
use serde_json::{Value, from_value, json};

use super::*;

const PODS: &str = "10.244.1.0/24";
const CLUSTER: &str = "203.0.113.1/32";
/// Local, with endpoints on `a` and `b`.
const SHARED: &str = "203.0.113.2/32";
/// Local, with an endpoint on `a` only.
const SOLE: &str = "203.0.113.3/32";
const API: &str = "203.0.113.100/32";
const IPV6: &str = "2001:db8::1/128";

struct Inputs {
    config: Value,
    labels: Value,
    password: Option<&'static str>,
    standing: Standing,
    serves_api: bool,
}

fn plan(adjust: impl FnOnce(&mut Inputs)) -> Plan {
    let announce = json!([
        {"type": "LoadBalancer", "cidrs": ["203.0.113.0/28", "2001:db8::/64"], "communities": ["no-export"], "localPreference": 200},
        {"type": "LoadBalancer", "cidrs": [SOLE], "communities": ["1:2:3"]},
        {"type": "APIAddress", "cidrs": [API]},
        {"type": "PodCIDR"},
    ]);
    let tor = json!({"address": "192.0.2.254", "port": 179, "peerASN": 1, "localASN": 1, "passwordSecret": "md5",
        "holdTimeSeconds": 9, "restartTimeSeconds": 120, "announce": announce});
    let mut inputs = Inputs {
        config: json!({"neighbors": {"tor": tor}}),
        labels: json!({}),
        password: Some("secret"),
        standing: Standing::Serving,
        serves_api: true,
    };
    adjust(&mut inputs);
    let ip = |prefix: &str| cidr::parse(prefix).unwrap().addr();
    let on = |nodes: &str| ServedBy::Nodes(nodes.split(' ').map(str::to_owned).collect());
    let (elsewhere, outside, peer) = ("203.0.113.4/32", "198.51.100.53/32", "192.0.2.5/32");
    let local = [(SHARED, on("a b")), (SOLE, on("a")), (elsewhere, on("b"))];
    let all = [CLUSTER, IPV6, outside, peer]
        .map(|it| (it, ServedBy::AnyNode))
        .into_iter()
        .chain(local);
    let password = inputs.password.map(|it| ("tor".to_owned(), it.into()));
    let node = json!({"metadata": {"name": "a", "labels": inputs.labels}, "spec": {"podCIDRs": [PODS, "::/0"]}});
    let links = crate::links::tests::host(
        "eth0 192.0.2.1/24 2001:db8:1::1/64 fe80::1/64; eth1 198.51.100.1/24 2001:db8:2::1/64 fe80::2/64",
    );
    let situation = Situation {
        bgp: &BgpState {
            config: Arc::new(from_value(inputs.config).unwrap()),
            passwords: password.into_iter().collect(),
        },
        node: &from_value(node).unwrap(),
        addresses: ([192, 0, 2, 1].into(), "2001:db8:1::1".parse().ok()),
        links: links.iter().collect(),
        served: &Served {
            balancers: all.map(|(prefix, by)| (ip(prefix), by)).collect(),
            api: Some(ip(API)),
        },
        reserved: &Reserved {
            peers: [peer, CLUSTER, API].map(ip).into(),
            ..Reserved::of_cidrs("10.244.0.0/16", "10.96.0.0/16")
        },
        standing: inputs.standing,
        serves_api: inputs.serves_api,
    };
    situation.plan()
}

fn routes(adjust: impl FnOnce(&mut Inputs)) -> Vec<String> {
    plan(adjust).peers["tor"]
        .routes
        .keys()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn a_node_announces_only_what_it_serves_within_the_cidrs() {
    assert_eq!(routes(|_| {}), [PODS, CLUSTER, SHARED, SOLE, API, IPV6]);
    assert_eq!(
        routes(|it| it.serves_api = false),
        [PODS, CLUSTER, SHARED, SOLE, IPV6]
    );
    assert_eq!(routes(|it| it.labels = json!({EXCLUDED: ""})), [PODS, API]);
    assert_eq!(routes(|it| it.standing = Standing::Leaving), [PODS]);
    assert!(routes(|it| it.standing = Standing::Broken).is_empty());
}

#[test]
fn the_address_of_a_peer_is_withheld_only_among_the_nodes_own() {
    let all = routes(|_| {});
    assert!(
        [CLUSTER, API]
            .iter()
            .all(|reported| all.iter().any(|it| it == reported))
    );
    let announce = json!([{"type": "LoadBalancer", "cidrs": ["192.0.2.0/24"]}]);
    assert!(routes(|it| it.config["neighbors"]["tor"]["announce"] = announce).is_empty());
}

#[test]
fn a_cordoned_node_keeps_the_routes_that_no_other_node_has() {
    let cordoned = |nodes: &[&str]| {
        routes(|it| {
            it.config["successors"] = json!([{"cidrs": ["203.0.113.0/28"], "nodes": nodes}]);
        })
    };
    assert_eq!(cordoned(&["b"]), [PODS, SOLE, API, IPV6]);
    assert_eq!(cordoned(&["c"]), [PODS, SHARED, SOLE, API, IPV6]);
    assert_eq!(cordoned(&[]), routes(|_| {}));
}

#[test]
fn overlapping_rules_merge_their_attributes() {
    let plan = plan(|_| {});
    let of = |prefix: &str| Arc::clone(&plan.peers["tor"].routes[&cidr::parse(prefix).unwrap()]);
    assert_eq!(
        of(SOLE).communities,
        [Community::Standard(0xffff_ff01), Community::Large(1, 2, 3)].into()
    );
    assert_eq!(of(SOLE).local_pref, Some(200));
    assert_eq!(of(API), Arc::default());
}

#[test]
fn there_is_no_session_without_its_password() {
    for password in [None, Some("\n")] {
        let plan = plan(|it| it.password = password);
        assert!(plan.peers.is_empty() && plan.errors["tor"].contains("kube-system/md5"));
    }
    assert_eq!(
        plan(|it| it.password = Some("\u{feff}secret\r\n")).peers,
        plan(|_| {}).peers
    );
}

#[test]
fn a_second_neighbor_with_the_same_address_is_reported() {
    let plan = plan(|it| {
        let neighbors = &mut it.config["neighbors"];
        neighbors["twin"] = neighbors["tor"].clone();
        neighbors["twin"]["passwordSecret"] = Value::Null;
    });
    assert!(plan.peers.len() == 1 && plan.errors["twin"].contains("BGPNeighbor tor"));
}

#[test]
fn a_route_is_missing_only_if_no_session_carries_its_family() {
    let with_second = |announce: Option<Value>| {
        plan(|it| {
            let neighbors = &mut it.config["neighbors"];
            neighbors["six"] = neighbors["tor"].clone();
            neighbors["six"]["address"] = json!("2001:db8:1::fe");
            neighbors["six"]["passwordSecret"] = Value::Null;
            if let Some(announce) = announce {
                neighbors["six"]["announce"] = announce;
            }
        })
    };
    let status = |ipv4, ipv6| Status {
        ipv4,
        ipv6,
        ..Status::default()
    };
    let mut statuses = BTreeMap::from([("tor".to_owned(), status(true, false))]);
    let missing = format!(
        "{IPV6} is not announced: the router has not enabled IPv6 unicast for this session"
    );
    let plan = with_second(None);
    assert_eq!(plan.unannounced("tor", &statuses).as_ref(), Some(&missing));
    statuses.insert("six".to_owned(), status(false, true));
    assert_eq!(
        ["tor", "six"].map(|it| plan.unannounced(it, &statuses)),
        [None, None]
    );
    let only_pods = with_second(Some(json!([{"type": "PodCIDR"}])));
    assert_eq!(only_pods.unannounced("tor", &statuses), Some(missing));
}

#[test]
fn cidrs_limit_a_pod_cidr_rule() {
    for (cidr, expected) in [("0.0.0.0/0", &[PODS][..]), ("::/0", &[])] {
        let rules = json!([{"type": "PodCIDR", "cidrs": [cidr]}]);
        assert_eq!(
            routes(|it| it.config["neighbors"]["tor"]["announce"] = rules),
            expected
        );
    }
}

#[test]
fn only_a_router_on_the_link_of_the_next_hop_gets_a_link_local_address() {
    for (router, expected) in [
        ("192.0.2.254", "fe80::1"),
        ("2001:db8:2::fe", "fe80::2"),
        ("198.51.100.254", ""),
        ("2001:db8:9::fe", ""),
    ] {
        let plan = plan(|it| it.config["neighbors"]["tor"]["address"] = json!(router));
        assert_eq!(
            plan.peers["tor"].config.link_local,
            expected.parse().ok(),
            "{router}"
        );
    }
}
