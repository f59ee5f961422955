//! Conflicting claims, as a cluster of an earlier release may have stored them.

use pintle_proto::node::{Change, Delta, Resource};
use pintle_view::ClusterState;
use pintle_view::journal::Cursor;
use proptest::{prop_assert, prop_assert_eq, proptest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;
use crate::service::PeerAddresses;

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
        assert_eq!(all.routes(), resolve(&[owner()]).routes(), "{cidr}");
        assert!(all.conflicts().concat().ends_with(reason), "{all:?}");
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
        assert_eq!(all.routes()[0].endpoint().to_string(), endpoint);
        assert!(
            all.routes()[0]
                .addresses()
                .eq([IpAddr::from([192, 0, 2, 9])])
        );
        assert_eq!(all.routes()[1..], resolve(&[owner()]).routes(), "{stated}");
        assert_eq!(all.conflicts().len(), conflicts, "{stated}");
    }
}

#[test]
fn an_ipv6_conflict_leaves_the_ipv4_route() {
    for cidr in ["fd00:244:0:2::/65", "fd00:244::/56", "fd00:96::/112"] {
        let all = resolve(&[
            node("a", 11, &["10.244.3.0/24", cidr], "192.0.2.9"),
            owner(),
        ]);
        let routes = all
            .routes()
            .into_iter()
            .map(|it| (it.name, it.ipv6.is_some()));
        assert!(
            routes.eq([("owner".into(), true), ("a".into(), false)]),
            "{all:?}"
        );
    }
}

#[test]
fn a_reported_address_takes_no_cidr_from_its_owner() {
    let all = resolve(&[node("a", 1, &["10.244.3.0/24"], "10.244.2.7"), owner()]);
    assert_eq!(all.routes(), resolve(&[owner()]).routes());
    assert!(all.conflicts()[0].starts_with("ignoring InternalIP 10.244.2.7 of node a"));
}

proptest! {
    #[test]
    fn routes_are_disjoint_in_any_order(claims in proptest::collection::vec((0_u8..3, 0_u32..2048, 22_u8..27), 0..9)) {
        let claims = claims.iter().enumerate().map(|(at, (second, offset, prefix))| {
            let cidr = cidr::around(Ipv4Addr::from_bits(0x0af4_0000 + offset).into(), *prefix);
            node(&at.to_string(), *second, &[&cidr.to_string()], "192.0.2.9")
        });
        let mut peers: Vec<_> = claims.collect();
        let all = resolve(&peers);
        prop_assert_eq!(all.routes().len() + all.conflicts().len(), peers.len());
        for (at, route) in all.routes().iter().enumerate() {
            prop_assert!(!all.routes()[..at].iter().any(|it| overlaps(it.pods.into(), route.pods.into())));
        }
        peers.reverse();
        prop_assert_eq!(resolve(&peers).routes(), all.routes());
    }
}

/// Applies one batch, as the session does. A peer without a Node has left.
pub(crate) fn send(
    state: &ClusterState,
    nodes: impl IntoIterator<Item = (String, Option<Arc<Node>>)>,
) {
    let change = |(key, node): (String, Option<Arc<Node>>)| Change {
        resource: if key == "own" {
            Resource::Node
        } else {
            Resource::PeerNode
        }
        .into(),
        object: node
            .map_or_else(Vec::new, |it| serde_json::to_vec(&*it).unwrap())
            .into(),
        key,
        ..Change::default()
    };
    state.apply(&Delta {
        changes: nodes.into_iter().map(change).collect(),
        ..Delta::default()
    });
}

/// A join, change or leave among so few CIDRs and addresses that nodes often take over or contest those of others.
/// An address is on the link 192.0.2.0/24, behind its router, or in a `podCIDR`.
pub(crate) fn any_change(random: &mut StdRng) -> (String, Option<Arc<Node>>) {
    let mut pick = |count: u8| random.random_range(0..count);
    let name = format!("n{}", pick(8));
    let cidrs = [
        format!(
            "10.244.{}.0/{}",
            16 + 2 * pick(10),
            [24, 24, 24, 25, 23][usize::from(pick(5))]
        ),
        format!("fd00:244:0:{}::/64", 16 + pick(12)),
    ];
    let cidrs = [&*cidrs[0], &*cidrs[1]];
    let address = match pick(9) {
        0 => format!("10.244.{}.9", 16 + 2 * pick(10)),
        1..5 => format!("192.0.2.{}", 10 + pick(10)),
        _ => format!("198.51.100.{}", 10 + pick(10)),
    };
    let mut node = node(&name, pick(3), &cidrs[..=usize::from(pick(2))], &address);
    let more = [
        ("InternalIP", format!("2001:db8::{}", 10 + pick(10))),
        ("ExternalIP", format!("198.51.100.{}", 10 + pick(10))),
    ];
    let status = Arc::make_mut(&mut node).status.as_mut().unwrap();
    for (kind, address) in more.into_iter().filter(|_| pick(3) == 0) {
        let address = serde_json::from_value(json!({"type": kind, "address": address}));
        status.addresses.as_mut().unwrap().push(address.unwrap());
    }
    (name, (pick(4) > 0).then_some(node))
}

#[test]
fn updates_equal_a_full_resolution_and_name_all_that_they_change() {
    let pods = || (16..36).flat_map(|it| [9, 200].map(|host| IpAddr::from([10, 244, it, host])));
    let admitted =
        |all: &PodCidrs, address| [0, 1, 2].map(|it| all.admits(&format!("n{it}"), address));
    for seed in 0..30 {
        let (mut random, state) = (StdRng::seed_from_u64(seed), ClusterState::new());
        let table = PeerTable::new(state.clone(), cluster_cidrs());
        let (mut updated, mut read) = (PodCidrs::new(cluster_cidrs()), Cursor::default());
        let (mut routes, mut cursor) = (BTreeMap::new(), Cursor::default());
        let (mut addresses, mut site) = (PeerAddresses::default(), Site::default());
        let mut before = PodCidrs::new(cluster_cidrs());
        for _ in 0..60 {
            let count = random.random_range(1..4);
            send(&state, (0..count).map(|_| any_change(&mut random)));
            if random.random_ratio(1, 15) {
                let mut own = any_change(&mut random).1;
                if let Some(own) = &mut own {
                    Arc::make_mut(own).metadata.name = Some("own".to_owned());
                }
                send(&state, [("own".to_owned(), own)]);
            } else if random.random_ratio(1, 10) {
                site.admits_except = site.admits_except.xor(Some(Vec::new()));
            }
            let full = PodCidrs::resolve(&cluster_cidrs(), state.node().as_deref(), &state.peers());
            let affected = updated.update(state.node().as_deref(), state.peers_since(&mut read));
            assert_eq!(updated, full, "seed {seed}");
            for address in pods().filter(|it| admitted(&before, *it) != admitted(&full, *it)) {
                assert!(
                    affected.cidrs.iter().any(|it| it.contains(&address)),
                    "seed {seed}"
                );
            }

            for (name, route) in table.since(&mut cursor).against(routes.keys()) {
                routes.remove(&name);
                routes.extend(route.map(|it| (name, it)));
            }
            let expected = full.routes().into_iter().map(|it| (it.name.clone(), it));
            assert_eq!(routes, expected.collect(), "seed {seed}");

            let mut fresh = PeerAddresses::default();
            table.publish(site.clone(), |it| _ = addresses.apply(it));
            PeerTable::new(state.clone(), cluster_cidrs())
                .publish(site.clone(), |it| _ = fresh.apply(it));
            let all = |it: &PeerAddresses| it.since(&mut Cursor::default());
            assert_eq!(all(&addresses), all(&fresh), "seed {seed}");
            before = full;
        }
    }
}
