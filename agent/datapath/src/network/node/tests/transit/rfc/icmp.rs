//! RFC 5508, and its updates in RFC 7857.

use super::*;

#[test]
fn icmp_follows_rfc_5508_and_7857() {
    check(
        "rfc-icmp",
        &[
            ("5508 REQ-1", a_pod_pings_an_external_host, HAIRPIN),
            ("5508 REQ-3", a_damaged_error_is_not_forwarded, ALL),
            ("5508 REQ-3b", options_in_the_quote_are_skipped, ALL),
            ("5508 REQ-3c", the_quoted_checksum_is_not_verified, ALL),
            ("5508 REQ-3d", extensions_after_the_quote_stay, ALL),
            ("5508 REQ-4, 5", errors_are_translated, ALL),
            (
                "5508 REQ-4, 5",
                an_error_without_a_flow_is_not_forwarded,
                ALL,
            ),
            (
                "5508 REQ-4",
                an_error_for_another_host_is_not_forwarded,
                FORWARDED,
            ),
            ("5508 REQ-6; 7857 7.1", errors_refresh_nothing, TIMED),
            ("5508 REQ-7; 7857 12", errors_are_translated, HAIRPIN),
            ("5508 REQ-10", an_expired_packet_is_reported, FORWARDED),
        ],
    );
}

/// Answers a packet that has arrived with each kind of error. Its sender must get them, about the packet that it sent.
#[track_caller]
pub(super) fn reject(nat: &Nat<'_>, mapping: Mapping, from: usize, arrived: &Ip) {
    for kind in [PORT_UNREACHABLE, TOO_BIG, TIME_EXCEEDED] {
        nat.hosts[1 - from].send(&arrived.rejected(kind));
        let error = nat.hosts[from].receive();
        assert!(error.is(kind), "{error:?}");
        assert_eq!(error.ends, reversed(mapping[from]).map(|it| it.ip()));
        let quoted = error.quoted();
        assert_eq!(quoted.sockets(), mapping[from]);
        assert_eq!(quoted.payload.last(), arrived.payload.last());
    }
}

fn a_pod_pings_an_external_host(nat: &Nat<'_>) {
    let family = usize::from(nat.frontend.is_ipv6());
    // The server has no route to pods.
    let ends = [nat.hosts[C].addresses[family], each(SERVER)[family]];
    let request = Ip::icmp(ends, ECHO, b"ping");
    nat.hosts[C].send(&request);
    let reply = nat.hosts[C].receive();
    assert!(reply.is(ECHO_REPLY), "{reply:?}");
    assert_eq!(reply.payload[4..], request.payload[4..]);
}

fn a_damaged_error_is_not_forwarded(nat: &Nat<'_>) {
    // The length is odd, and needs several steps to sum up.
    let arrived = nat.pass(nat.flow(), C, |ends| Ip::udp(ends, &pattern(1_001)));
    let mut error = arrived.rejected(PORT_UNREACHABLE);
    assert!(nat.is_translated(&error));
    *error.payload.last_mut().unwrap() ^= 1;
    assert!(!nat.is_translated(&error));
}

fn reject_changed(nat: &Nat<'_>, change: fn(&mut Ip)) {
    let flow = nat.flow();
    let mut arrived = nat.datagram(flow, C);
    change(&mut arrived);
    reject(nat, flow, C, &arrived);
}

fn options_in_the_quote_are_skipped(nat: &Nat<'_>) {
    reject_changed(nat, |quoted| quoted.options = 3);
}

fn the_quoted_checksum_is_not_verified(nat: &Nat<'_>) {
    reject_changed(nat, |quoted| quoted.payload[6] ^= 0x55);
}

fn extensions_after_the_quote_stay(nat: &Nat<'_>) {
    /// An extension header without objects (RFC 4884).
    const EXTENSION: [u8; 4] = [0x20, 0, 0xdf, 0xff];
    let flow = nat.flow();
    let mut quote = nat.datagram(flow, C).bytes();
    quote.resize(128, 0);
    quote.extend(EXTENSION);
    nat.hosts[S].send(&Ip::icmp(flow[S].map(|it| it.ip()), TIME_EXCEEDED, &quote));
    let error = nat.hosts[C].receive();
    assert_eq!(error.quoted().sockets(), flow[C]);
    assert!(error.payload.ends_with(&EXTENSION));
}

fn errors_are_translated(nat: &Nat<'_>) {
    let flow = nat.flow();
    for from in [C, S] {
        reject(nat, flow, from, &nat.datagram(flow, from));
    }
}

fn an_error_without_a_flow_is_not_forwarded(nat: &Nat<'_>) {
    let [server, mapped] = nat.flow()[S];
    let unsent = Ip::udp([(mapped.ip(), 99).into(), server], b"data");
    assert!(!nat.is_translated(&unsent.rejected(PORT_UNREACHABLE)));
}

fn an_error_for_another_host_is_not_forwarded(nat: &Nat<'_>) {
    let flow = nat.flow();
    let ends = [flow[S][0].ip(), nat.frontend.ip()];
    let route = format!("route replace {} via {}", ends[1], flow[S][1].ip());
    nat.hosts[S].netns.ip(&route).unwrap();
    let error = Ip::icmp(ends, PORT_UNREACHABLE, &nat.datagram(flow, C).bytes());
    assert!(!nat.is_translated(&error));
}

fn errors_refresh_nothing(nat: &Nat<'_>) {
    let flow = udp::stream(nat);
    let arrived = [C, S].map(|from| nat.datagram(flow, from));
    nat.idle(70);
    for from in [C, S] {
        reject(nat, flow, from, &arrived[from]);
    }
    nat.idle(70);
    assert!(!nat.is_translated(&Ip::udp(flow[S], b"late")));
}

fn an_expired_packet_is_reported(nat: &Nat<'_>) {
    let flow = nat.flow();
    for (from, ends) in [(C, nat.new_tuple()), (C, flow[C]), (S, flow[S])] {
        nat.hosts[from].send(&Ip {
            ttl: 1,
            ..Ip::udp(ends, b"probe")
        });
        let error = nat.hosts[from].receive();
        assert!(error.is(TIME_EXCEEDED), "{error:?}");
        assert_eq!(error.quoted().sockets(), ends);
    }
}
