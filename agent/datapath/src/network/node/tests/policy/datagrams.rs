//! UDP flows of which an edit denies one direction.

use super::*;

/// Only `b` may open flows, by the rules of one direction.
fn only_from_b(direction: &str) -> PolicyChange {
    let named = |name: &str| json!([{"podSelector": {"matchLabels": {"name": name}}}]);
    policy(json!({
        "podSelector": {}, "policyTypes": [direction],
        "ingress": [{"from": named("b")}], "egress": [{"to": named("a")}],
    }))
}

#[test]
fn the_direction_that_stays_allowed_loses_no_datagram() {
    let Some(mut bench) = Bench::new("policy-datagrams", DataPath::open) else {
        return;
    };
    let open = policy(json!({"podSelector": {}, "ingress": [{}], "egress": [{}]}));
    bench.apply(vec![open.clone()]);
    let (a, a_ip) = bench.start("a");
    let (b, b_ip) = bench.start("b");
    let bind = |pod: &Namespace, address: Ipv4Addr, port: u16| {
        pod.run(move || UdpSocket::bind((address, port)).unwrap())
    };
    for (direction, port) in [("Ingress", 7_946), ("Egress", 7_947)] {
        bench.apply(vec![open.clone()]);
        let (peer, client, server) = (
            bind(&a, a_ip, port),
            bind(&a, a_ip, 0),
            bind(&b, b_ip, port),
        );
        let whose = if direction == "Ingress" { b_ip } else { a_ip };
        for first in [&peer, &client] {
            assert!(Probe::one_way(first, &server).passes());
            assert!(Probe::one_way(&server, first).passes());
        }
        bench.apply(vec![only_from_b(direction)]);
        for first in [&peer, &client] {
            bench.check_blocked(Probe::one_way(first, &server), whose);
            assert!(Probe::one_way(&server, first).passes(), "{direction}");
        }
        assert!(Probe::one_way(&peer, &server).passes(), "a reply");
        // The server's late response has reopened nothing.
        bench.check_blocked(Probe::one_way(&client, &server), whose);
    }
}
