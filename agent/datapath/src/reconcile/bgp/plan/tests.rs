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
    let (elsewhere, outside, peer) = ("203.0.113.4/32", "198.51.100.53/32", "203.0.113.5/32");
    let local = [(SHARED, on("a b")), (SOLE, on("a")), (elsewhere, on("b"))];
    let all = [CLUSTER, IPV6, outside, peer]
        .map(|it| (it, ServedBy::AnyNode))
        .into_iter()
        .chain(local);
    let password = inputs.password.map(|it| ("tor".to_owned(), it.into()));
    let node = json!({"metadata": {"name": "a", "labels": inputs.labels}, "spec": {"podCIDRs": [PODS, "::/0"]}});
    let situation = Situation {
        bgp: &BgpState {
            config: Arc::new(from_value(inputs.config).unwrap()),
            passwords: password.into_iter().collect(),
        },
        node: &from_value(node).unwrap(),
        addresses: ([192, 0, 2, 1].into(), None),
        served: &Served {
            balancers: all.map(|(prefix, by)| (ip(prefix), by)).collect(),
            api: Some(ip(API)),
        },
        reserved: &Reserved {
            peers: [ip(peer)].into(),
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
