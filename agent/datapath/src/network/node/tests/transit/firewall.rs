//! `hostFirewall: enforce`, with real rules on the node that the client connects to.

use super::ports::{Connection, PROTOCOLS, serve_ports};
use super::*;
use crate::network::Drift;

const VETH: (Kind, u32) = (Kind::Veth, 1_500);
/// Accepts only what kube-proxy's rules would have translated, and masquerades that.
const STRICT: &str = "table inet strict {
    chain in { type filter hook input priority 0; meta l4proto { tcp, udp } drop; }
    chain on { type filter hook forward priority 0; policy drop; ct status dnat counter accept; }
    chain out { type nat hook postrouting priority 50; masquerade; }
}";

/// Each protocol to the NodePort and to the external address, in both families.
fn targets() -> impl Iterator<Item = (rustix::net::SocketType, (IpAddr, u16))> {
    let ports = [(FRONT, NODE_PORT), (EXTERNAL, 80)].into_iter();
    let addresses = ports.flat_map(|(at, port)| each(at).map(|at| (at, port)));
    addresses.flat_map(|to| PROTOCOLS.map(|protocol| (protocol, to)))
}

fn open_all(transit: &Transit) -> Vec<Connection> {
    let open = |(protocol, to)| Connection::open(&transit.client, protocol, 0, to);
    targets().map(open).collect()
}

fn assert_closed(transit: &Transit, cause: &str, verdict: impl Fn(Probe) -> Verdict + Sync) {
    transit.client.run(|| {
        for (protocol, to) in targets() {
            let probe = match protocol {
                rustix::net::SocketType::STREAM => Probe::tcp(to.into()),
                _ => Probe::udp(to.into()),
            };
            assert_eq!(verdict(probe), Blocked, "{cause}: {protocol:?} to {to:?}");
        }
    });
}

/// The packets that the table `ban` has dropped.
fn banned(host: &Netns) -> u64 {
    let table = nft(host, "list table inet ban");
    let mut words = table.split(' ').skip_while(|it| *it != "packets");
    words.nth(1).unwrap().parse().unwrap()
}

fn check_bans(transit: &Transit) {
    let near = &transit.sites[NEAR].host;
    let established = open_all(transit);
    let ports: Vec<_> = established.iter().map(Connection::port).collect();
    for (hook, rule) in [
        (
            "prerouting priority raw",
            "iifname front th dport { 80, 30080 }",
        ),
        (
            "forward priority filter",
            "iifname front ct status dnat th dport 80",
        ),
    ] {
        let chain = format!(
            "chain c {{ type filter hook {hook}; meta l4proto {{ tcp, udp }} {rule} counter drop; }}"
        );
        nft(near, &format!("table inet ban {{ {chain}; }}"));
        assert_closed(transit, hook, |it| it.counted_by(|| banned(near)));
        // On a bridge, `br_netfilter` shows prerouting every packet.
        if hook.starts_with("forward") {
            assert!(
                established
                    .iter()
                    .map(Connection::port)
                    .eq(ports.iter().copied())
            );
        }
        nft(near, "delete table inet ban");
    }
}

fn check_backends(name: &str, front: Kind) {
    let Some(mut transit) = Transit::with(name, (front, 1_500), VETH, HostFirewall::Enforce) else {
        return;
    };
    let pods = [NEAR, FAR].map(|site| transit.attach(site, PodRequest::default()));
    for netns in [&pods[NEAR].0, &pods[FAR].0, &transit.sites[FAR].host] {
        serve_ports(netns);
    }
    for (backend, forwarding) in [
        (pods[NEAR].1, "snat"),
        (pods[FAR].1, "snat"),
        (pods[FAR].1, "dsr"),
        (NODES[FAR], "snat"),
    ] {
        transit.set_backend(backend, forwarding);
        check_bans(&transit);
    }
}

#[test]
fn a_ban_stops_new_connections_to_every_kind_of_backend() {
    check_backends("firewall-ban", Kind::Veth);
}

#[test]
#[ignore = "full: the same on other links"]
fn a_ban_holds_on_a_vpn_and_a_bridge() {
    check_backends("firewall-vpn", Kind::Tun);
    check_backends("firewall-bridge", Kind::Bridge);
}

#[test]
fn only_first_packets_pass_the_rules_and_a_flush_opens_nothing() {
    let Some(mut transit) = Transit::with("firewall-strict", VETH, VETH, HostFirewall::Enforce)
    else {
        return;
    };
    nft(&transit.sites[NEAR].host, STRICT);
    let _near = transit.start_pod(NEAR, "snat", Bandwidth::default());
    assert_eq!(transit.seen(FRONT, NODE_PORT), each(CLIENT));
    let _far = transit.start_pod(FAR, "snat", Bandwidth::default());
    assert_eq!(transit.seen(EXTERNAL, 80), each(NODES[NEAR]));
    let Site { host, node, .. } = &transit.sites[NEAR];
    let counted = nft(host, "list table inet strict");
    assert!(counted.contains("packets 4 "), "{counted}");
    transit.check_datagrams(&[3_000, 1]);

    // Administrators save the listing and load it at boot.
    let table = format!("pintle-{INSTANCE}-external");
    for family in ["ip", "ip6"] {
        let saved = nft(host, &format!("list table {family} {table}"));
        nft(&Netns::new().unwrap(), &saved);
    }

    nft(host, "flush ruleset");
    let listener = host.run(|| TcpListener::bind((FRONT.0, 0)).unwrap());
    let control = listener.local_addr().unwrap();
    assert_closed(&transit, "without the table", |it| {
        it.controlled_by(Probe::tcp(control))
    });
    let repair = host.run(|| node.repair(&Drift::unknown()));
    let table = format!("nftables table {table}");
    assert!(repair.restored.contains(&table), "{repair:?}");
    assert_eq!(transit.seen(FRONT, NODE_PORT), each(NODES[NEAR]));
}
