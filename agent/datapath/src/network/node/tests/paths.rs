//! Two nodes with real probes, on networks that lose some of their traffic.

use std::process::Command;

use pintle_view::{Clock, ClusterState, EventSink};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::oneshot;

use super::*;
use crate::network::checksum::checksum;
use crate::network::paths::{Mode, PathStatus, Transport};
use crate::network::{PathReport, PeerRoute6, Prober, diverted, way_to};

const DROP_PODS: &str = "iifname eth0 ip saddr 10.244.0.0/16 drop";
const DIRECT: [Transport; 2] = [Transport::Direct; 2];
const IPV4_OVER_VXLAN: [Transport; 2] = [Transport::Vxlan, Transport::Direct];

struct Host {
    netns: Namespace,
    number: u8,
    state: tempfile::TempDir,
    report: PathReport,
    agent: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

fn peer(number: u8) -> PeerRoute {
    PeerRoute {
        name: format!("n{number}"),
        pods: Ipv4Addr::new(10, 244, number, 0).net(24),
        address: Ipv4Addr::new(192, 0, 2, number),
        external: None,
        ipv6: Some(PeerRoute6 {
            pods: format!("fd00:244:0:{number}::/64").parse().unwrap(),
            address: format!("2001:db8::{number}").parse().ok(),
        }),
    }
}

/// Two hosts on one link, with strict reverse path filtering.
fn hosts(mtu: u32) -> Option<[Host; 2]> {
    is_root().then_some(())?;
    let hosts = [1, 2].map(|number| Host {
        netns: Namespace::new(),
        number,
        state: tempfile::tempdir().unwrap(),
        report: PathReport::default(),
        agent: None,
    });
    hosts[0].shell(&format!(
        "ip link add eth0 type veth peer name eth0 netns {}",
        hosts[1].netns.path.display()
    ));
    for host in &hosts {
        let number = host.number;
        host.shell(&format!(
            "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter; echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad
            ip link set lo up; ip link set eth0 mtu {mtu} up
            ip address add 192.0.2.{number}/24 dev eth0; ip address add 2001:db8::{number}/64 dev eth0 nodad
            nft 'add table inet test; add chain inet test in {{ type filter hook prerouting priority -500; }}'"
        ));
    }
    Some(hosts)
}

impl Host {
    fn shell(&self, script: &str) -> String {
        let mut command = Command::new("sh");
        command.args(["-ec", script]);
        let output = self.netns.run(move || command.output().unwrap());
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn filter(&self, rules: &[&str]) {
        let commands = [&["flush chain inet test in"], rules].concat();
        self.shell(&format!(
            "nft '{}'",
            commands.join("; add rule inet test in ")
        ));
    }

    fn start(&mut self) {
        self.start_with(peer(3 - self.number));
    }

    /// Routes and probes as the agent does. Returns when the routes are set.
    fn start_with(&mut self, other: PeerRoute) {
        let (own, mut config) = (peer(self.number), config(self.state.path()));
        (config.pod_cidr, config.mtu) = (
            own.pods,
            self.netns
                .run(|| Some(Netlink::open().ok()?.link("eth0").ok()??.mtu)),
        );
        config.ipv6.as_mut().unwrap().pod_cidr = own.ipv6.unwrap().pods;
        self.report = PathReport::default();
        let (report, peers, (stop, mut stopped)) =
            (self.report.clone(), [other], oneshot::channel());
        let thread = self.netns.run(move || {
            let node = Node::build(config, None).unwrap();
            node.set_peers(&peers).unwrap();
            let agent = async move {
                let (events, _unsent) = EventSink::new("node", Clock::system());
                let mut prober = Prober::new(report, ClusterState::new(), events);
                prober.set_paths(node.set_paths(&peers, prober.choices()).unwrap());
                loop {
                    assert_eq!(node.problem(), None);
                    tokio::select! {
                        () = prober.rerouted() => {}
                        _ = &mut stopped => return,
                    }
                    let update = PeerUpdate {
                        choices: prober.take_rerouted(),
                        ..PeerUpdate::default()
                    };
                    prober.set_paths(node.update_paths(update).unwrap().unwrap());
                }
            };
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            thread::spawn(move || runtime.block_on(agent))
        });
        self.agent = Some((stop, thread));
    }

    fn stop(&mut self) {
        let (stop, thread) = self.agent.take().unwrap();
        drop(stop);
        thread.join().unwrap();
    }

    /// Waits for a state of the IPv4 and the IPv6 path.
    #[track_caller]
    fn wait(&self, holds: impl Fn([&PathStatus; 2]) -> bool) {
        let waited = Wait::up_to(Duration::from_mins(1))
            .every(Duration::from_millis(20))
            .until(
                "the paths",
                || matches!(&self.report.all()[..], [v4, v6] if holds([v4, v6])),
            );
        assert!(waited.is_ok(), "{:#?}", self.report);
    }

    #[track_caller]
    fn wait_for_problem(&self, text: &str) {
        self.wait(|[v4, _]| v4.problem.as_ref().is_some_and(|it| it.contains(text)));
    }

    /// Replies to each echo request for an address after `delay`.
    fn reply_late(&self, address: Ipv4Addr, delay: Duration) {
        let open = || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4));
        let socket = self.netns.run(open).unwrap();
        socket.bind(&SocketAddr::from((address, 0)).into()).unwrap();
        let socket = UdpSocket::from(socket);
        thread::spawn(move || {
            let mut buffer = [0; 1_500];
            while let Ok((length, sender)) = socket.recv_from(&mut buffer) {
                let (mut reply, socket) =
                    (buffer[20..length].to_vec(), socket.try_clone().unwrap());
                reply[..4].fill(0);
                let sum = checksum(&reply);
                reply[2..4].copy_from_slice(&sum);
                thread::spawn(move || {
                    thread::sleep(delay);
                    drop(socket.send_to(&reply, sender));
                });
            }
        });
    }

    fn has_overlay(&self) -> bool {
        names(&self.netns).contains(&overlay_name(INSTANCE))
    }
}

#[track_caller]
fn converge(hosts: &[Host], transports: [Transport; 2]) {
    let is_settled = |it: &PathStatus| {
        it.is_up == Some(true) && it.problem.is_none() && it.path.choice.mode != Mode::Trial
    };
    for host in hosts {
        host.wait(|paths| {
            paths.into_iter().all(is_settled) && paths.map(|it| it.path.transport) == transports
        });
    }
}

#[test]
fn a_source_check_in_one_direction_moves_both_to_vxlan_and_a_restart_keeps_that() {
    let Some(mut hosts) = hosts(1_500) else {
        return;
    };
    hosts[1].filter(&[DROP_PODS]);
    hosts.iter_mut().for_each(Host::start);
    converge(&hosts, IPV4_OVER_VXLAN);
    let state = "ip route; ip -6 route; ip link show type vxlan";
    let before = hosts[0].shell(state);
    hosts[0].stop();
    hosts[0].start();
    assert_eq!(hosts[0].shell(state), before);
}

#[test]
fn a_one_sided_ipv6_route_moves_to_vxlan_even_at_the_minimum_mtu() {
    let Some(mut hosts) = hosts(1_280) else {
        return;
    };
    let mut off_link = peer(2);
    off_link.ipv6.as_mut().unwrap().address = "2001:db8:1::2".parse().ok();
    hosts[0].start_with(off_link);
    hosts[1].start();
    converge(&hosts, [Transport::Direct, Transport::Vxlan]);
    hosts[1].wait(|[_, v6]| v6.is_mtu_measured && v6.path.mtu() == 1_280);
}

/// A tun device that is the default route of table 52.
const VPN: &str = "ip tuntap add vpn0 mode tun; ip link set vpn0 up
    for ip in 'ip -4' 'ip -6'; do $ip route add default dev vpn0 table 52; done";

#[test]
fn routes_to_pods_stay_on_the_link_of_their_node_beside_a_vpn() {
    for rules in [
        // Tailscale with an exit node.
        "ip route add throw 192.0.2.0/24 table 52; ip -6 route add throw 2001:db8::/64 table 52
        ip rule add pref 5270 lookup 52; ip -6 rule add pref 5270 lookup 52
        ip rule add pref 5000 to 10.244.0.0/16 lookup main; ip -6 rule add pref 5000 to fd00:244::/48 lookup main",
        // wg-quick.
        "for ip in 'ip -4' 'ip -6'; do
            $ip rule add not fwmark 52 lookup 52; $ip rule add lookup main suppress_prefixlength 0
        done",
    ] {
        let Some([mut host, _other]) = hosts(1_500) else {
            return;
        };
        host.start();
        host.stop();
        host.shell(&format!("{VPN}\n{rules}"));
        // A route that is bound to the wrong interface.
        let metric = crate::network::routes::route_metric(INSTANCE);
        host.shell(&format!(
            "ip route replace 10.244.2.0/24 via 192.0.2.2 dev vpn0 onlink proto 112 metric {metric}"
        ));
        host.start();
        let routes = host.shell("ip route get 10.244.2.2; ip route get fd00:244:0:2::2");
        assert_eq!(routes.matches("dev eth0").count(), 2, "{routes}");
        host.stop();
    }
}

#[test]
fn checks_follow_the_routing_rules() {
    let Some([mut host, _other]) = hosts(1_500) else {
        return;
    };
    host.start();
    host.stop();
    host.shell(VPN);
    let problem = || {
        let sources = ["192.0.2.1", "10.244.1.1", "2001:db8::1"].map(|it| it.parse().unwrap());
        let pods =
            ["10.244.1.0/24", "10.244.2.0/24", "fd00:244:0:2::/64"].map(|it| it.parse().unwrap());
        host.netns.run(move || diverted(&sources, &pods)).unwrap()
    };
    assert_eq!(problem(), None);
    for (family, rule, expected) in [
        (
            4,
            "lookup 52",
            "from 192.0.2.1 to the pods in 10.244.1.0/24 by the route to 0.0.0.0/0 on vpn0",
        ),
        (4, "from 10.244.0.0/16 lookup 52", "from 10.244.1.1"),
        (4, "to 10.244.2.0/24 lookup 52", "in 10.244.2.0/24"),
        (4, "to 10.244.2.0/24 prohibit", "rejects"),
        (6, "lookup 52", "::/0 on vpn0"),
    ] {
        host.shell(&format!("ip -{family} rule add pref 9 {rule}"));
        let found = problem().unwrap_or_default();
        assert!(found.contains(expected), "{rule}: {found}");
        host.shell(&format!("ip -{family} rule delete pref 9"));
    }
    let egress = || {
        let route = host.netns.run(|| way_to([203, 0, 113, 1].into(), None));
        route.unwrap().and_then(|it| it.interface)
    };
    host.shell("ip route add default nexthop via 192.0.2.8 nexthop via 192.0.2.9");
    assert_eq!(egress().as_deref(), Some("eth0"));
    host.shell("ip rule add pref 9 lookup 52");
    assert_eq!(egress().as_deref(), Some("vpn0"));
    host.shell("ip rule add pref 8 to 203.0.113.1 unreachable");
    assert_eq!(egress(), None);
}

#[test]
fn a_peer_without_an_agent_that_ignores_echo_is_healthy() {
    let Some(mut hosts) = hosts(1_500) else {
        return;
    };
    hosts[1].shell("echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all");
    hosts[1].start();
    hosts[1].stop();
    hosts[0].start();
    converge(&hosts[..1], DIRECT);
    let detail = hosts[0].report.check().unwrap().detail;
    assert!(
        detail.ends_with("2 direct, 1 with small packets only"),
        "{detail}"
    );
    assert!(!hosts[0].has_overlay());
}

#[test]
fn a_slow_path_stays_direct_at_its_full_mtu() {
    let Some(mut hosts) = hosts(1_500) else {
        return;
    };
    hosts[1].shell("echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all");
    hosts[1].filter(&["meta l4proto tcp drop"]);
    hosts[1].start();
    hosts[1].stop();
    for address in [peer(2).address, Ipv4Addr::new(10, 244, 2, 1)] {
        hosts[1].reply_late(address, Duration::from_millis(1_800));
    }
    hosts[0].start();
    hosts[0].wait(|[v4, _]| v4.is_up == Some(true) && v4.is_mtu_measured);
    let v4 = &hosts[0].report.all()[0];
    assert_eq!(
        (v4.path.transport, v4.path.mtu()),
        (Transport::Direct, 1_500)
    );
    assert_eq!(v4.problem, None);
    assert!(!hosts[0].has_overlay());
}

#[test]
#[ignore = "full: waits for several rounds of probes"]
fn a_path_without_any_transport_is_named_and_recovers_step_by_step() {
    let Some(mut hosts) = hosts(1_500) else {
        return;
    };
    hosts[1].filter(&["drop"]);
    hosts.iter_mut().for_each(Host::start);
    hosts[0].wait_for_problem("node n2 (10.244.2.0/24): 192.0.2.2 does not respond");
    assert!(!hosts.iter().any(Host::has_overlay));
    hosts[1].filter(&[DROP_PODS, "udp dport 8472 drop"]);
    hosts[0].wait_for_problem("the direct route and VXLAN (UDP 8472)");
    hosts[1].filter(&[DROP_PODS]);
    converge(&hosts, IPV4_OVER_VXLAN);
    hosts[1].filter(&[]);
    converge(&hosts, DIRECT);
    assert!(!hosts.iter().any(Host::has_overlay));
    assert!(!hosts[0].shell("ip route").contains("10.244.2.255"));
}

#[test]
#[ignore = "full: waits for several rounds of probes"]
fn an_mtu_black_hole_lowers_the_routes_until_it_is_fixed() {
    let Some(mut hosts) = hosts(9_000) else {
        return;
    };
    for host in &mut hosts {
        host.filter(&["meta length > 1500 drop"]);
        host.start();
    }
    for host in &hosts {
        host.wait(|paths| paths.map(|it| it.path.mtu()) == [1_500; 2]);
        host.wait_for_problem("over 1500 bytes, although its MTU is 9000");
        assert_eq!(
            host.shell("ip route; ip -6 route")
                .matches("mtu lock 1500")
                .count(),
            2
        );
    }
    for host in &hosts {
        host.filter(&[]);
    }
    hosts[0].wait(|paths| paths.map(|it| it.path.mtu()) == [9_000; 2]);
    converge(&hosts, DIRECT);
}
