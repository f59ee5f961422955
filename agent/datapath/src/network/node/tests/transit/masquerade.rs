//! `masquerade: ebpf`.

use pintle_ebpf_abi::FIRST_PORT;

use super::ports::{CLUSTER_IP, Connection, PROTOCOLS, VETH, serve_ports};
use super::*;

fn transit(name: &str, front: (Kind, u32)) -> Option<Transit> {
    let mut transit =
        Transit::configured(name, front, VETH, |it| it.masquerade = Masquerade::Ebpf)?;
    for Site { host, services, .. } in &mut transit.sites {
        host.run(|| services.apply([ClusterChange::Synced]));
    }
    Some(transit)
}

#[test]
fn tcp_bypasses_netfilter_and_learns_the_mtu_of_a_vpn() {
    let Some(transit) = transit("masquerade-vpn", (Kind::Tun, 1_420)) else {
        return;
    };
    let (pod, _) = transit.attach(NEAR, PodRequest::default());
    let rules = "table inet t { chain c { type filter hook forward priority 0; drop; }; }";
    nft(&transit.sites[NEAR].host, rules);
    transit.narrow_front();
    serve(&transit.client);
    for (server, front) in each(CLIENT).into_iter().zip(each(FRONT)) {
        assert_eq!(echo(&pod, (server, 80)), front);
        assert_path_mtu(&pod, server, 1_280);
        let refused = pod.run(|| TcpStream::connect_timeout(&(server, 81).into(), WAIT));
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}

/// The ports show which of the two has masqueraded a connection.
#[test]
fn netfilter_keeps_the_other_connections_and_none_changes_hands() {
    let Some(mut transit) = transit("masquerade-split", VETH) else {
        return;
    };
    let request = PodRequest {
        per_packet: true,
        ..PodRequest::default()
    };
    let (pod, _) = transit.attach(NEAR, request);
    serve_ports(&transit.client);
    serve_ports(&transit.sites[FAR].host);
    transit.set_backend(CLIENT, "snat");
    let [tcp, udp] = PROTOCOLS;
    let mut all = Vec::new();
    let mut open = |from: &Netns, protocol, port, to| {
        let connection = Connection::open(from, protocol, port, (to, 80));
        let port = connection.port();
        all.push((connection, port));
        port
    };
    let Site { host, services, .. } = &mut transit.sites[NEAR];
    for (family, privileged) in [(0, 700), (1, 701)] {
        let [server, node, cluster_ip] =
            [CLIENT, NODES[FAR], CLUSTER_IP].map(|it| each(it)[family]);
        let port = open(&pod, tcp, 0, server);
        assert!(port >= FIRST_PORT);
        assert_ne!(open(host, tcp, port, server), port);
        assert!(open(&pod, tcp, privileged, server) < 1_024);
        for (protocol, to) in [(udp, server), (tcp, node), (tcp, cluster_ip)] {
            assert!(open(&pod, protocol, 0, to) < FIRST_PORT, "{to}");
        }
    }
    for (change, is_ebpf) in [("add", false), ("delete", true)] {
        host.ip(&format!("address {change} 198.18.5.1/24 dev front"))
            .unwrap();
        host.run(|| services.set_uplink(Uplink::of(NODES[NEAR].0.into())));
        assert_eq!(open(&pod, tcp, 0, CLIENT.0.into()) >= FIRST_PORT, is_ebpf);
    }
    for (connection, port) in all {
        assert_eq!(connection.port(), port);
    }
}

#[test]
fn a_connection_follows_a_routing_rule_for_its_port() {
    let Some(transit) = transit("masquerade-rule", VETH) else {
        return;
    };
    let (pod, _) = transit.attach(NEAR, PodRequest::default());
    serve_ports(&transit.client);
    let (host, server) = (&transit.sites[NEAR].host, (CLIENT.0.into(), 80));
    let [tcp, _] = PROTOCOLS;
    for (port, is_reached) in [(25, true), (80, false)] {
        host.ip(&format!("rule add ipproto tcp dport {port} prohibit"))
            .unwrap();
        let connection = pod.run(|| Connection::try_open(tcp, 0, server, WAIT));
        assert_eq!(
            connection.is_ok_and(|open| open.port() >= FIRST_PORT),
            is_reached,
            "{port}"
        );
    }
}
