//! `hostFirewall`, with real rules on the node that the client connects to.

use std::process::Stdio;

use super::ports::{Connection, PROTOCOLS, serve_ports};
use super::*;
use crate::network::Drift;
use crate::service::Filtering;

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

#[test]
fn a_backend_on_the_host_passes_the_rules_with_the_services_port() {
    let Some(mut transit) = Transit::with("firewall-host", VETH, VETH, HostFirewall::Auto) else {
        return;
    };
    serve_ports(&transit.sites[NEAR].host);
    // The address from which a wildcard UDP socket replies to the client.
    transit.set_backend(FRONT, "snat");
    let near = &transit.sites[NEAR].host;
    let established = open_all(&transit);
    let ports: Vec<_> = established.iter().map(Connection::port).collect();
    assert!(established.iter().map(Connection::port).eq(ports));
    let rule = format!(
        "meta l4proto {{ tcp, udp }} th dport 30080 counter drop; ip daddr {} drop; ip6 daddr {} drop",
        EXTERNAL.0, EXTERNAL.1
    );
    nft(
        near,
        &format!(
            "table inet ban {{ chain c {{ type filter hook prerouting priority raw; {rule}; }}; }}"
        ),
    );
    let control = SocketAddr::from((FRONT.0, 80));
    assert_closed(&transit, "raw", |it| it.controlled_by(Probe::tcp(control)));
}

#[test]
fn a_backend_on_the_host_gets_datagrams_from_before_its_service_and_after_the_rules() {
    const PORT: u16 = 20_000;
    let Some(mut transit) = Transit::with("firewall-early", VETH, VETH, HostFirewall::Auto) else {
        return;
    };
    serve_ports(&transit.sites[NEAR].host);
    let (udp, frontends) = (PROTOCOLS[1], each(FRONT).map(|at| (at, NODE_PORT)));
    for to in frontends {
        let early = transit
            .client
            .run(|| Connection::try_open(udp, PORT, to, WAIT));
        let refusal = early.err().map(|it| it.kind());
        assert_eq!(refusal, Some(io::ErrorKind::ConnectionRefused), "{to:?}");
    }
    transit.set_backend(FRONT, "snat");
    let flows = frontends.map(|to| Connection::open(&transit.client, udp, PORT, to));
    let others = open_all(&transit);

    let Site { host, services, .. } = &mut transit.sites[NEAR];
    let status = host.run(|| services.set_firewall(HostFirewall::Bypass));
    assert_eq!(status.filtering, Filtering::Off);
    for connection in flows.iter().chain(&others) {
        assert_ne!(connection.port(), 0);
    }
}

#[test]
fn the_mode_changes_under_open_connections() {
    let Some(mut transit) = Transit::new("firewall-switch", VETH, VETH) else {
        return;
    };
    let (pod, addresses) = transit.attach(NEAR, PodRequest::default());
    serve_ports(&pod);
    transit.set_backend(addresses, "snat");
    let switch = |transit: &mut Transit, mode| {
        let Site { host, services, .. } = &mut transit.sites[NEAR];
        let status = host.run(|| services.set_firewall(mode));
        (
            status.filtering,
            nft(host, "list tables").contains("-external"),
        )
    };
    let before = open_all(&transit);
    assert_eq!(
        switch(&mut transit, HostFirewall::Auto),
        (Filtering::On, true)
    );
    check_bans(&transit);
    let between = open_all(&transit);
    assert_eq!(
        switch(&mut transit, HostFirewall::Bypass),
        (Filtering::Off, false)
    );
    for connection in before.iter().chain(&between).chain(&open_all(&transit)) {
        assert_ne!(connection.port(), 0);
    }
}

/// A table that another netlink socket owns makes the kernel refuse Pintle's, as a missing module does.
#[test]
fn a_kernel_that_refuses_the_table_still_serves_unless_it_must_enforce() {
    let Some(mut transit) = Transit::with("firewall-refused", VETH, VETH, HostFirewall::Bypass)
    else {
        return;
    };
    let _pod = transit.start_pod(NEAR, "snat", Bandwidth::default());
    let Site { host, services, .. } = &mut transit.sites[NEAR];
    let mut owner = host.command("nft");
    let owner = owner.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null());
    let mut owner = owner.spawn().unwrap();
    let table = format!("add table ip pintle-{INSTANCE}-external {{ flags owner; }}");
    writeln!(owner.stdin.as_mut().unwrap(), "{table}").unwrap();
    let is_there = || nft(host, "list tables").contains("-external");
    pintle_lab::Wait::default()
        .until("the table", is_there)
        .unwrap();

    let status = host.run(|| services.set_firewall(HostFirewall::Auto));
    assert!(
        matches!(status.filtering, Filtering::Unsupported(_)),
        "{status:?}"
    );
    assert_eq!(transit.seen(FRONT, NODE_PORT), each(CLIENT));

    let Site { host, services, .. } = &mut transit.sites[NEAR];
    let status = host.run(|| services.set_firewall(HostFirewall::Enforce));
    assert!(
        status.filtering == Filtering::On && status.unattached.is_some(),
        "{status:?}"
    );
    let listener = host.run(|| TcpListener::bind((FRONT.0, 0)).unwrap());
    let control = listener.local_addr().unwrap();
    assert_closed(&transit, "enforce", |it| {
        it.controlled_by(Probe::tcp(control))
    });
    owner.wait().unwrap();
}
