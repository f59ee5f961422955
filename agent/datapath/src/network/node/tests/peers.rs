//! Updates of single peers against full passes, in the kernel.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node as NodeObject;
use pintle_view::ClusterState;
use pintle_view::journal::Cursor;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::repair::damage;
use super::*;
use crate::network::paths::{Choice, Mode};
use crate::network::pod_cidrs::tests::{any_change, cluster_cidrs, node, send};
use crate::network::{DriftMonitor, PeerPath, PeerTable};

/// A node on 192.0.2.0/24 and 2001:db8::/64, with a router to all other addresses.
fn host() -> Namespace {
    let host = Namespace::new();
    host.run(|| {
        let commands = "link set lo up
            link add up0 up type veth peer name other
            link set other up
            address add 192.0.2.1/24 dev up0
            address add 172.16.0.1/16 dev up0
            address add 2001:db8::1/64 dev up0 nodad
            route add default via 192.0.2.254";
        pintle_lab::Netns::current().ip(commands).unwrap();
    });
    host
}

/// Follows the view as the reconciler does.
struct Agent {
    node: Node,
    state: ClusterState,
    table: PeerTable,
    cursor: Cursor,
    paths: BTreeMap<IpNet, PeerPath>,
    _directory: tempfile::TempDir,
}

impl Agent {
    fn start() -> Self {
        let (directory, state) = (tempfile::tempdir().unwrap(), ClusterState::new());
        let mut config = config(directory.path());
        (config.mtu, config.cluster_cidr) = (Some(1_500), "10.240.0.0/13".parse().unwrap());
        let cidrs = vec![config.cluster_cidr.into(), cluster_cidrs()[1]];
        Self {
            node: Node::build(config, None).unwrap(),
            table: PeerTable::new(state.clone(), cidrs),
            state,
            cursor: Cursor::default(),
            paths: BTreeMap::new(),
            _directory: directory,
        }
    }

    fn receive(&mut self, paths: Changes<IpNet, PeerPath>) {
        for (pods, path) in paths.against(self.paths.keys()) {
            self.paths.remove(&pods);
            self.paths.extend(path.map(|it| (pods, it)));
        }
    }

    fn set_all(&mut self) {
        let choices = self.paths.iter().map(|(pods, it)| (*pods, it.choice));
        let routes = self.table.routes(&mut self.cursor);
        let paths = self.node.set_paths(&routes, choices.collect()).unwrap();
        self.receive(paths);
    }

    /// Returns the numbers of peers that it read, of netlink messages, and of paths that it passed on.
    fn update(
        &mut self,
        choices: Vec<(String, IpNet, Choice)>,
        fail_after: Option<usize>,
    ) -> [usize; 3] {
        let routes = self.table.since(&mut self.cursor).entries;
        let peers = routes.len();
        let update = PeerUpdate {
            routes,
            choices,
            ..PeerUpdate::default()
        };
        let reset = |node: &Node, fail_after| {
            let netlink = &mut node.state.lock().netlink;
            netlink.meter().fail_after.set(fail_after);
            netlink.meter().messages.take()
        };
        reset(&self.node, fail_after);
        let updated = self.node.update_paths(update);
        let messages = reset(&self.node, None);
        let Ok(Some(paths)) = updated else {
            assert!(fail_after.is_some(), "{updated:?}");
            self.set_all();
            return [peers, messages, self.paths.len()];
        };
        let counts = [peers, messages, paths.entries.len()];
        self.receive(paths);
        counts
    }

    /// The paths and problems, and the kernel's routes, neighbours and forwarding entries.
    fn outcome(&self) -> BTreeSet<String> {
        let mut netlink = Netlink::open().unwrap();
        let mut routes = netlink.routes().unwrap();
        routes.extend(netlink.routes_of::<Ipv6Addr>().unwrap());
        routes.retain(|it| is_own_route(it, INSTANCE));
        let mut neighbours = netlink.permanent_neighbours().unwrap();
        neighbours.sort_unstable();
        let overlay = netlink.link(&overlay_name(INSTANCE)).unwrap();
        let rest = format!("{neighbours:?} {overlay:?} {:?}", self.node.problem());
        let paths = self.paths.values().map(|it| format!("{it:?}"));
        let routes = routes.iter().map(|it| format!("{it:?}"));
        routes.chain(paths).chain([rest]).collect()
    }
}

#[test]
fn updates_equal_a_full_pass_through_swaps_conflicts_and_failures() {
    if !is_root() {
        return;
    }
    for seed in 0..4 {
        host().run(move || {
            let (mut agent, mut random) = (Agent::start(), StdRng::seed_from_u64(seed));
            agent.set_all();
            for step in 0..80 {
                let count = random.random_range(0..4);
                send(&agent.state, (0..count).map(|_| any_change(&mut random)));
                let choice = Choice {
                    mode: [Mode::Default, Mode::Trial, Mode::Fallback][random.random_range(0..3)],
                    mtu: random.random_ratio(1, 3).then_some(1_400),
                };
                let path = agent.paths.values().nth(random.random_range(0..20));
                let choices = path.map(|it| (it.node.clone(), it.pods, choice));
                let fail_after = random
                    .random_ratio(1, 4)
                    .then(|| random.random_range(0..25));
                agent.update(Vec::from_iter(choices), fail_after);
                if step % 4 == 3 {
                    // Any update retries the peers that have failed.
                    agent.update(Vec::new(), None);
                    let updated = agent.outcome();
                    agent.set_all();
                    let differences = &updated ^ &agent.outcome();
                    assert!(
                        differences.is_empty(),
                        "seed {seed}, step {step}: {differences:#?}"
                    );
                }
            }
        });
    }
}

/// Those with an even number are on the link.
fn numbered(number: u16) -> (String, Option<Arc<NodeObject>>) {
    let (name, [high, low]) = (format!("n{number}"), number.to_be_bytes());
    let address = format!("172.{}.{}.{low}", 16 + low % 2, high + 1);
    let pods = format!("10.{}.{low}.0/24", 240 + high);
    (name.clone(), Some(node(&name, 0, &[&pods], &address)))
}

/// The work for joins and leaves in a cluster of so many nodes, and for the notifications that they cause.
async fn work(nodes: u16) -> Vec<[usize; 3]> {
    let mut agent = Agent::start();
    send(&agent.state, (2..nodes).map(numbered));
    agent.set_all();
    let mut monitor = DriftMonitor::open(INSTANCE).unwrap();
    let (direct, remote) = (numbered(0), numbered(1));
    let leaves = [(direct.0.clone(), None), (remote.0.clone(), None)];
    let changes = [direct, remote].into_iter().chain(leaves);
    let work = changes.map(|change| {
        send(&agent.state, [change]);
        agent.update(Vec::new(), None)
    });
    let work = work.collect();
    let drift = monitor.next().await.unwrap();
    assert_eq!([drift.peer_routes.len(), drift.neighbours.len()], [2, 1]);
    assert!(agent.node.repair(&drift).errors.is_empty());
    assert_eq!(
        agent.node.state.lock().netlink.meter().messages.get(),
        0,
        "{drift:?}"
    );
    work
}

#[test]
fn a_join_or_a_leave_is_the_same_work_with_100_and_1000_nodes() {
    if !is_root() {
        return;
    }
    let [small, large] = [100, 1_000].map(|nodes| {
        host().run(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime.enable_all().build().unwrap().block_on(work(nodes))
        })
    });
    assert_eq!(small, large);
    assert!(
        large.iter().all(|it| matches!(it, [1, 1..50, 1])),
        "{large:?}"
    );
}

#[test]
fn the_masquerade_exemption_follows_single_peers_and_is_repaired() {
    if !is_root() {
        return;
    }
    let (host, state) = (host(), tempfile::tempdir().unwrap());
    let node = build(&host, state.path(), None);
    node.wireguard.lock().settings = Some(wireguard::Settings::default());
    let own = node.clone();
    host.run(move || {
        let peer = |number: u8| PeerRoute {
            name: number.to_string(),
            pods: Ipv4Addr::new(10, 244, number, 0).net(24),
            address: [192, 0, 2, number].into(),
            external: None,
            ipv6: None,
        };
        own.set_peers(&[]).unwrap();
        let desired = &mut *own.desired.lock();
        // The first and the last peer replace the table, whose handle is part of its listing.
        for (before, after, is_replaced) in [
            (None, Some(20), true),
            (Some(20), None, true),
            (None, Some(21), true),
            (None, Some(22), false),
            (None, Some(23), false),
            (Some(22), Some(24), false),
            (Some(21), None, false),
        ] {
            let [before, after] = [before, after].map(|it| Vec::from_iter(it.map(peer)));
            let known = desired.tables.clone();
            own.update_masquerade(desired, [&before, &after]).unwrap();
            let exempt: Vec<_> = desired.exempt.iter().copied().collect();
            let listed = super::super::repair::tables(&own.config, &exempt);
            assert!(listed.is_some() && listed == desired.tables, "{exempt:?}");
            assert_eq!(listed != known, is_replaced, "{exempt:?}");
        }
        assert!(
            desired
                .exempt
                .iter()
                .copied()
                .eq([23, 24].map(|it| IpAddr::from([192, 0, 2, it])))
        );
    });
    let table = table_name(INSTANCE);
    for command in [
        format!("nft delete element ip {table} nodes {{ 192.0.2.23 }}"),
        format!("nft add element ip {table} nodes {{ 192.0.2.99 }}"),
        format!("nft flush set ip {table} nodes"),
    ] {
        let restored = damage(&host, &node, &command);
        assert_eq!(
            restored,
            [format!("nftables table {table}")].into(),
            "{command}"
        );
    }
}
