//! RFC 4787, and its updates in RFC 7857.

use super::*;

#[test]
fn udp_follows_rfc_4787_and_7857() {
    check(
        "rfc-udp",
        &[
            (
                "4787 REQ-2, 3, 11; 7857 4, 9",
                mappings_are_distinct_stable_and_random,
                FORWARDED,
            ),
            (
                "4787 REQ-5, 6",
                either_end_keeps_a_stream_for_two_minutes,
                TIMED,
            ),
            (
                "4787 REQ-8; 7857 5, 6",
                only_the_peer_and_protocol_match,
                ALL,
            ),
            ("4787 REQ-9", a_pod_reaches_itself, HAIRPIN),
            ("4787 REQ-10", addresses_in_the_payload_stay, ALL),
            ("4787 REQ-12", errors_end_no_flow, ALL),
            ("4787 REQ-13", an_oversized_datagram_is_reported, FORWARDED),
            ("7857 7", filtered_packets_refresh_nothing, TIMED),
        ],
    );
}

fn mappings_are_distinct_stable_and_random(nat: &Nat<'_>) {
    let flows: Vec<_> = (0..40).map(|_| nat.flow()).collect();
    for flow in &flows {
        nat.datagram(*flow, S);
        nat.datagram(*flow, C);
    }
    assert_well_chosen(&flows);
}

/// All have one address, and unprivileged ports that are distinct and cannot be predicted from the one before.
pub(super) fn assert_well_chosen(flows: &[Mapping]) {
    let sources: Vec<_> = flows.iter().map(|it| it[S][1]).collect();
    assert!(
        sources
            .iter()
            .all(|it| it.ip() == sources[0].ip() && it.port() >= 1_024)
    );
    assert_eq!(sources.iter().collect::<BTreeSet<_>>().len(), sources.len());
    let steps = sources
        .windows(2)
        .map(|it| it[1].port().wrapping_sub(it[0].port()));
    assert!(
        steps.collect::<BTreeSet<_>>().len() > sources.len() / 2,
        "{sources:?}"
    );
}

/// Netfilter takes a flow for a stream if it is answered and has a datagram after two seconds.
pub(super) fn stream(nat: &Nat<'_>) -> Mapping {
    let flow = nat.flow();
    nat.idle(5);
    nat.datagram(flow, C);
    nat.datagram(flow, S);
    flow
}

fn either_end_keeps_a_stream_for_two_minutes(nat: &Nat<'_>) {
    let flow = stream(nat);
    for from in [C, C, S, S, C] {
        nat.idle(110);
        nat.datagram(flow, from);
    }
    nat.idle(130);
    assert!(!nat.is_translated(&Ip::udp(flow[S], b"late")));
}

fn from_another_port(flow: Mapping) -> Ip {
    let [server, mapped] = flow[S];
    Ip::udp([(server.ip(), 99).into(), mapped], b"stray")
}

fn only_the_peer_and_protocol_match(nat: &Nat<'_>) {
    let flow = nat.flow();
    assert!(!nat.is_translated(&from_another_port(flow)));
    assert!(!nat.is_translated(&Ip::tcp(flow[S], tcp::SYN, [1, 0], &[])));
    assert!(nat.is_translated(&Ip::udp(flow[S], b"reply")));
}

fn a_pod_reaches_itself(nat: &Nat<'_>) {
    assert_eq!(nat.flow()[S][1].ip(), nat.frontend.ip());
}

fn addresses_in_the_payload_stay(nat: &Nat<'_>) {
    let flow = nat.flow();
    let data = Ip::udp(
        flow[C],
        format!("Via: SIP/2.0/UDP {}", flow[C][0]).as_bytes(),
    )
    .bytes();
    nat.pass(flow, C, |ends| Ip::udp(ends, &data));
}

fn errors_end_no_flow(nat: &Nat<'_>) {
    let flow = nat.flow();
    for from in [C, S] {
        icmp::reject(nat, flow, from, &nat.datagram(flow, from));
        nat.datagram(flow, S);
    }
}

fn an_oversized_datagram_is_reported(nat: &Nat<'_>) {
    let flow = nat.flow();
    nat.hosts[C].send(&Ip::udp(flow[C], &[0; 1_420]));
    let error = nat.hosts[C].receive();
    assert!(error.is(TOO_BIG), "{error:?}");
    assert_eq!(error.payload[6..8], 1_400_u16.to_be_bytes());
    assert_eq!(error.quoted().sockets(), flow[C]);
}

fn filtered_packets_refresh_nothing(nat: &Nat<'_>) {
    let flow = stream(nat);
    for packet in [from_another_port(flow), Ip::udp(flow[S], b"late")] {
        nat.idle(70);
        assert!(!nat.is_translated(&packet));
    }
}
