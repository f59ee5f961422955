//! Conflicting claims, as a cluster of an earlier release may have stored them.

use proptest::prelude::*;
use serde_json::json;

use super::*;

pub(crate) fn node(name: &str, second: u8, cidrs: &[&str], address: &str) -> Arc<Node> {
    let node = json!({
        "metadata": {"name": name, "creationTimestamp": format!("2026-01-01T00:00:{second:02}Z")},
        "spec": {"podCIDRs": cidrs},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    });
    Arc::new(serde_json::from_value(node).unwrap())
}

pub(crate) fn cluster_cidrs() -> Vec<IpNet> {
    ["10.244.0.0/16", "fd00:244::/48"]
        .map(|cidr| cidr.parse().unwrap())
        .into()
}

fn resolve(peers: &[Arc<Node>]) -> PodCidrs {
    let own = node("own", 30, &["10.244.0.0/24"], "10.244.200.1");
    PodCidrs::resolve(&cluster_cidrs(), Some(&own), peers)
}

fn owner() -> Arc<Node> {
    node(
        "owner",
        10,
        &["10.244.2.0/24", "fd00:244:0:2::/64"],
        "192.0.2.2",
    )
}

#[test]
fn a_conflicting_pod_cidr_gets_no_route() {
    for (second, cidr, reason) in [
        (11, "10.244.2.0/24", "overlaps 10.244.2.0/24 of node owner"),
        (11, "10.244.2.128/25", "of node owner"),
        (11, "10.244.2.0/23", "of node owner"),
        (10, "10.244.2.0/25", "of node owner"),
        (1, "10.244.0.0/16", "of node own"),
        (1, "10.244.0.8/32", "of node own"),
        (1, "10.244.200.0/24", "address 10.244.200.1 of node own"),
        (1, "10.96.0.0/24", "cluster's pod CIDR"),
        (1, "192.0.2.2/32", "cluster's pod CIDR"),
        (1, "0.0.0.0/0", "cluster's pod CIDR"),
    ] {
        let all = resolve(&[node("a", second, &[cidr], "192.0.2.9"), owner()]);
        assert_eq!(all.routes, resolve(&[owner()]).routes, "{cidr}");
        assert!(all.conflicts.concat().ends_with(reason), "{all:?}");
        let first = cidr.split_once('/').unwrap().0.parse().unwrap();
        assert!(!all.admits("a", first), "{cidr}");
    }
}

#[test]
fn an_external_ip_is_only_the_endpoint_of_its_own_node_across_nat() {
    let behind = |node: Arc<Node>, address: &str| {
        let mut node = Node::clone(&node);
        let external = json!({"type": "ExternalIP", "address": address});
        let addresses = node.status.as_mut().unwrap().addresses.as_mut().unwrap();
        addresses.push(serde_json::from_value(external).unwrap());
        Arc::new(node)
    };
    let own = behind(
        node("own", 1, &["10.244.0.0/24"], "192.0.2.1"),
        "203.0.113.1",
    );
    for (stated, endpoint, conflicts) in [
        ("203.0.113.9", "203.0.113.9", 0),
        ("203.0.113.1", "192.0.2.9", 0),
        ("192.0.2.1", "192.0.2.9", 0),
        ("192.0.2.2", "192.0.2.2", 0),
        ("10.244.2.7", "192.0.2.9", 1),
        ("127.0.0.1", "192.0.2.9", 1),
        ("224.0.0.1", "192.0.2.9", 1),
    ] {
        let peer = behind(node("a", 2, &["10.244.9.0/24"], "192.0.2.9"), stated);
        let all = PodCidrs::resolve(&cluster_cidrs(), Some(&own), &[peer, owner()]);
        assert_eq!(all.routes[0].endpoint().to_string(), endpoint);
        assert!(all.routes[0].addresses().eq([IpAddr::from([192, 0, 2, 9])]));
        assert_eq!(all.routes[1..], resolve(&[owner()]).routes, "{stated}");
        assert_eq!(all.conflicts.len(), conflicts, "{stated}");
    }
}

#[test]
fn an_ipv6_conflict_leaves_the_ipv4_route() {
    for cidr in ["fd00:244:0:2::/65", "fd00:244::/56", "fd00:96::/112"] {
        let all = resolve(&[
            node("a", 11, &["10.244.3.0/24", cidr], "192.0.2.9"),
            owner(),
        ]);
        let routes = all.routes.iter().map(|it| (&*it.name, it.ipv6.is_some()));
        assert!(routes.eq([("owner", true), ("a", false)]), "{all:?}");
    }
}

#[test]
fn a_reported_address_takes_no_cidr_from_its_owner() {
    let all = resolve(&[node("a", 1, &["10.244.3.0/24"], "10.244.2.7"), owner()]);
    assert_eq!(all.routes, resolve(&[owner()]).routes);
    assert!(all.conflicts[0].starts_with("ignoring InternalIP 10.244.2.7 of node a"));
}

proptest! {
    #[test]
    fn routes_are_disjoint_in_any_order(claims in prop::collection::vec((0_u8..3, 0_u32..2048, 22_u8..27), 0..9)) {
        let claims = claims.iter().enumerate().map(|(at, (second, offset, prefix))| {
            let cidr = cidr::around(Ipv4Addr::from_bits(0x0af4_0000 + offset).into(), *prefix);
            node(&at.to_string(), *second, &[&cidr.to_string()], "192.0.2.9")
        });
        let mut peers: Vec<_> = claims.collect();
        let all = resolve(&peers);
        prop_assert_eq!(all.routes.len() + all.conflicts.len(), peers.len());
        for (at, route) in all.routes.iter().enumerate() {
            prop_assert!(!all.routes[..at].iter().any(|it| overlaps(it.pods.into(), route.pods.into())));
        }
        peers.reverse();
        prop_assert_eq!(resolve(&peers).routes, all.routes);
    }
}

#[test]
fn the_cache_resolves_once_for_each_change_of_the_nodes() {
    let cache = PodCidrCache::new(cluster_cidrs());
    let (first, own) = (owner(), node("own", 30, &["10.244.2.0/24"], "192.0.2.1"));
    let moved = node("owner", 10, &["10.244.3.0/24"], "192.0.2.2");
    for (own, peers, expected, routes) in [
        (None, vec![first.clone()], Some("owner"), 1),
        (Some(first.clone()), vec![], Some("owner"), 0),
        (Some(own), vec![first.clone()], Some("own"), 0),
        (None, vec![first], Some("owner"), 1),
        (None, vec![moved], None, 1),
        (None, vec![], None, 0),
    ] {
        let resolved = cache.resolve(own.clone(), peers.clone());
        assert_eq!(resolved.owner([10, 244, 2, 9].into()), expected);
        assert_eq!(resolved.routes.len(), routes);
        assert!(Arc::ptr_eq(&resolved, &cache.clone().resolve(own, peers)));
    }
}
