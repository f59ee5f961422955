//! Messages are written in hex from their type on, so that the expectations do not depend on the encoder.

use std::collections::BTreeSet;
use std::sync::Arc;

use netgauze_bgp_pkt::path_attribute::{MpReach, MpUnreach, PathAttributeValue as Value};
use netgauze_bgp_pkt::update::BgpUpdateMessage;
use netgauze_bgp_pkt::wire::deserializer::BgpParsingContext;
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::ParseFromWithOneInput;
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, proptest};
use proptest::test_runner::RngSeed;

use super::*;
use crate::fuzzing::{self, LOCAL, RESTART, peer};
use crate::peer::Community;

/// AS 64512 with a hold time of 90 s, both families, graceful restart and four-octet AS numbers.
pub(crate) const OPEN: &str =
    "01 04 fc00 005a c00002fe 18 0216 010400010001 010400020001 40020078 41040000fc00";
const OPEN_WITHOUT_CAPABILITIES: &str = "01 04 fc00 005a c00002fe 00";
pub(crate) const KEEPALIVE: &str = "04";
pub(crate) const CEASE: &str = "03 0602";
const REFRESH_V4: &str = "05 00010001";
const ROUTE_V4: &str = "02 0000 0014 40010100 40020602010000fc01 400304c0000201 20c6130001";
const ROUTE_V6: &str = "02 0000 0037 900e0026 000201 1020010db8000000000000000000000001 00 \
    8020010db80000000000000000000000f0 40010100 40020602010000fc01";
const END_V4: &str = "02 0000 0000";
pub(crate) const END_V6: &str = "02 0000 0007 900f0003 000201";
const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn wire(messages: &[&str]) -> Vec<u8> {
    let framed = messages.iter().flat_map(|message| {
        let bytes = hex::decode(message.replace(' ', "")).unwrap();
        let length = u16::try_from(18 + bytes.len()).unwrap().to_be_bytes();
        [&[0xff; 16][..], &length, &bytes].concat()
    });
    framed.collect()
}

/// Host routes of both families, each with so many large communities.
pub(crate) fn routes(hosts: std::ops::Range<u16>, communities: u32) -> Routes {
    let attributes = Arc::new(Attributes {
        communities: (0..communities)
            .map(|it| Community::Large(1, 2, it))
            .collect(),
        local_pref: None,
    });
    let addresses = hosts.flat_map(|host| {
        let [high, low] = host.to_be_bytes();
        [
            IpAddr::from([198, 19, high, low]),
            IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, host]),
        ]
    });
    addresses
        .map(|it| (it.into(), attributes.clone()))
        .collect()
}

struct Fixture {
    session: Session,
    now: Instant,
}

impl Fixture {
    fn new(peer: Peer) -> Self {
        let now = Instant::now();
        let session = Session::new(peer, LOCAL.into(), RESTART, now).unwrap();
        Self { session, now }
    }

    /// Established, with the routes still to be sent.
    fn with(peer: Peer, open: &str) -> Self {
        let mut it = Self::new(peer);
        it.receive(&[open]).unwrap();
        it.sent();
        it.receive(&[KEEPALIVE]).unwrap();
        it
    }

    fn idle() -> Self {
        let mut it = Self::with(peer(), OPEN);
        it.sent();
        it
    }

    fn receive(&mut self, messages: &[&str]) -> Result<(), Error> {
        self.session.receive(&wire(messages), self.now)
    }

    fn sent(&mut self) -> Vec<u8> {
        self.session.advance(self.now).unwrap();
        take(&mut self.session.output)
    }

    #[track_caller]
    fn sends(&mut self, messages: &[&str]) {
        assert_eq!(hex::encode(self.sent()), hex::encode(wire(messages)));
    }
}

#[test]
fn routes_follow_the_handshake_and_precede_end_of_rib() {
    let mut it = Fixture::new(peer());
    // Graceful restart has the R and F bits, and not the N bit.
    it.sends(&["01 04 fc01 0009 c0000201 22 0220 010400010001 010400020001 0200 400a 8078 00010180 00020180 41040000fc01"]);
    it.receive(&[OPEN]).unwrap();
    it.sends(&[KEEPALIVE]);
    it.sends(&[]);
    assert!(!it.session.is_established());
    it.receive(&[KEEPALIVE]).unwrap();
    it.sends(&[ROUTE_V4, END_V4, ROUTE_V6, END_V6]);
    let status = it.session.status();
    assert_eq!(
        (status.announced, status.graceful_restart, status.warning),
        (2, true, None)
    );

    it.session.set_routes(peer().routes);
    it.sends(&[]);
    it.receive(&[REFRESH_V4, "05 77770001", "05 00020101"])
        .unwrap();
    it.sends(&[ROUTE_V4]);
    let withdrawn = "02 0000 0018 900f0014 000201 8020010db80000000000000000000000f0";
    assert_eq!(
        it.session.cease().unwrap(),
        wire(&["02 0005 20c6130001 0000", withdrawn, CEASE])
    );
}

#[test]
fn graceful_restart_and_a_family_without_a_next_hop_are_not_offered() {
    let mut peer = peer();
    (
        peer.config.restart_time,
        peer.config.next_hop_v6,
        peer.config.local_asn,
    ) = (0, None, 0x1_0000);
    Fixture::new(peer.clone())
        .sends(&["01 04 5ba0 0009 c0000201 10 020e 010400010001 0200 410400010000"]);
    let mut it = Fixture::with(peer, OPEN);
    it.sent();
    assert!(!it.session.graceful_restart);
    assert!(!it.session.status().ipv6);
}

#[test]
fn an_old_router_gets_two_octet_paths_and_only_ipv4() {
    for (asn, attributes) in [
        (64513, "0012 40010100 4002040201fc01 400304c0000201"),
        (
            0x1_0000,
            "001c 40010100 40020402015ba0 400304c0000201 d0110006020100010000",
        ),
    ] {
        let mut peer = peer();
        peer.config.local_asn = asn;
        let mut it = Fixture::with(peer, OPEN_WITHOUT_CAPABILITIES);
        it.sends(&[&format!("02 0000 {attributes} 20c6130001"), END_V4]);
        assert!(!it.session.graceful_restart);
        let status = it.session.status();
        assert_eq!(
            (status.ipv4, status.ipv6, status.warning),
            (true, false, None)
        );
    }
}

#[test]
fn ibgp_has_an_empty_path_a_local_preference_and_distinct_router_ids() {
    let mut peer = peer();
    peer.config.local_asn = 64512;
    *peer.routes.values_mut().next().unwrap() = Arc::new(Attributes {
        communities: [Community::Standard(0xffff_ff01), Community::Large(1, 2, 3)].into(),
        local_pref: Some(200),
    });
    let update = "02 0000 002d 40010100 400200 400304c0000201 400504000000c8 d0080004ffffff01 \
        d020000c000000010000000200000003 20c6130001";
    Fixture::with(peer.clone(), OPEN_WITHOUT_CAPABILITIES).sends(&[update, END_V4]);
    let same_id = Fixture::new(peer).receive(&["01 04 fc00 005a c0000201 00"]);
    assert!(matches!(same_id, Err(Error::RouterId(_))));
}

#[test]
fn unusable_capabilities_do_not_hide_later_ones() {
    // Multiple labels, an unknown family, and a hostname that is not UTF-8.
    let open = "01 04 5ba0 005a c00002fe 1f 021d 080400010402 010477770001 490301ff00 010400020001 410400010000";
    let mut peer = peer();
    peer.config.peer_asn = 0x1_0000;
    Fixture::with(peer, open).sends(&[ROUTE_V6, END_V6]);
}

#[test]
fn an_open_may_have_extended_parameter_lengths() {
    let capabilities = "010400010001 010400020001 41040000fc00";
    let long = format!("ef ff {}", "00".repeat(255));
    for parameters in [
        format!("ff ff 0015 02 0012 {capabilities}"),
        // The one-octet length does not count.
        format!("01 ff 0015 02 0012 {capabilities}"),
        format!("ff ff 0116 02 0113 {long} {capabilities}"),
        // Exactly 255 bytes in the old format.
        format!("ff 02 fd ef e9 {} {capabilities}", "00".repeat(0xe9)),
    ] {
        let open = format!("01 04 fc00 005a c00002fe {parameters}");
        Fixture::with(peer(), &open).sends(&[ROUTE_V4, END_V4, ROUTE_V6, END_V6]);
    }
    for truncated in ["ff ff 00", "ff ff 0004 02 0001", "ff ff 0003 02 0001"] {
        let open = format!("01 04 fc00 005a c00002fe {truncated}");
        let result = Fixture::new(peer()).receive(&[&open]);
        assert!(matches!(result, Err(Error::Open(_))), "{truncated}");
    }
}

#[test]
fn a_link_local_address_follows_the_global_next_hop() {
    let mut peer = peer();
    peer.config.link_local = "fe80::1".parse().ok();
    let route = "02 0000 0047 900e0036 000201 20 20010db8000000000000000000000001 fe800000000000000000000000000001 00 \
        8020010db80000000000000000000000f0 40010100 40020602010000fc01";
    Fixture::with(peer.clone(), OPEN).sends(&[ROUTE_V4, END_V4, route, END_V6]);
    // The largest UPDATE still fits.
    peer.routes = routes(0..128, 128);
    assert_eq!(
        replay(&Fixture::with(peer.clone(), OPEN).sent()),
        peer.routes
    );
}

#[test]
fn an_invalid_route_is_reported_and_does_not_affect_others() {
    let multicast = Routes::from([("224.0.0.1/32".parse().unwrap(), Arc::default())]);
    for (mut invalid, reason) in [(multicast, "unicast"), (routes(7..8, 129), "communities")] {
        let mut it = Fixture::idle();
        invalid.extend(peer().routes);
        it.session.set_routes(invalid);
        it.sends(&[]);
        assert!(it.session.warning.unwrap().contains(reason));
    }
}

#[test]
fn the_shorter_hold_time_applies_and_only_whole_messages_renew_it() {
    let mut it = Fixture::with(peer(), &OPEN.replace("005a", "0003"));
    it.sent();
    for byte in [0xff, 0xff] {
        it.now += SECOND;
        it.session.receive(&[byte], it.now).unwrap();
        it.sends(&[KEEPALIVE]);
        assert_eq!(it.session.advance(it.now).unwrap(), it.now + SECOND);
    }
    let error = it.session.advance(it.now + SECOND).unwrap_err();
    assert_eq!(it.session.fail(&error).unwrap(), wire(&["03 0400"]));

    let mut silent = Fixture::new(peer());
    assert!(silent.session.advance(silent.now + OPEN_TIMEOUT).is_err());
}

#[test]
fn bad_input_gets_its_notification() {
    let open = |old, new| wire(&[&OPEN.replace(old, new)]);
    let later =
        |message, count| [wire(&[OPEN, KEEPALIVE]), wire(&[message]).repeat(count)].concat();
    for (input, notification, text) in [
        (b"HTTP/1.1 400 Bad Request".to_vec(), "0101", "marker"),
        (
            [&[0xff; 18][..], &[2]].concat(),
            "0102 ffff",
            "length 65535",
        ),
        (
            [&[0xff; 16][..], &[0, 0, 2]].concat(),
            "0102 0000",
            "length 0",
        ),
        (wire(&["09"]), "0103 09", "type 9"),
        (open("01 04", "01 03"), "0201 0004", "version 3"),
        (
            open("fc00", "fc07"),
            "0202",
            "in AS 64519, expected AS 64512",
        ),
        (open("c00002fe", "00000000"), "0203 00000000", "0.0.0.0"),
        (open("0216", "0116"), "0204 01", "OPEN"),
        (open("0216", "0217"), "0200", "OPEN"),
        (open("005a", "0000"), "0206", "hold time is 0"),
        (open("005a", "0002"), "0206 0002", "hold time"),
        (wire(&[KEEPALIVE]), "0500", "OpenSent"),
        (wire(&[OPEN, END_V4]), "0500", "OpenConfirm"),
        (later(OPEN, 1), "0500", "Established"),
        (later("02 0000 0001", 1), "0301", "UPDATE"),
        (later(KEEPALIVE, MAX_KEEPALIVES), "0608", "too many"),
        (later(REFRESH_V4, MAX_REFRESHES + 1), "0608", "too many"),
    ] {
        let Fixture { mut session, now } = Fixture::new(peer());
        let error = session.receive(&input, now).unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
        let expected = wire(&[&format!("03 {notification}")]);
        assert!(
            session.fail(&error).unwrap().ends_with(&expected),
            "{error}"
        );
    }
}

#[test]
fn a_notification_is_explained_and_not_answered() {
    for (message, text) in [
        ("03 0202", "another AS"),
        ("03 0400", "4/0 (HoldTimerExpired)"),
        ("03 6301", "99/1 (unknown)"),
        (
            "03 0602 09 611b0a",
            r#"(AdministrativeShutdown): "a\u{1b}\n""#,
        ),
    ] {
        let mut it = Fixture::idle();
        let error = it.receive(&[message]).unwrap_err();
        assert!(error.to_string().ends_with(text), "{error}");
        assert_eq!(it.session.fail(&error), None);
    }
}

#[test]
fn a_full_table_is_discarded_and_an_endless_one_is_a_flood() {
    let mut it = Fixture::idle();
    let updates = wire(&[&format!("02 0000 0fe9 {}", "ab".repeat(0xfe9))]).repeat(16);
    for _ in 0..2 {
        it.now += WINDOW;
        for _ in 0..MAX_BYTES / updates.len() {
            it.session.receive(&updates, it.now).unwrap();
        }
        assert_eq!(it.session.input.capacity(), 0);
    }
    assert!(matches!(it.receive(&[END_V4]), Err(Error::Flood)));
}

#[test]
fn output_does_not_grow_while_the_router_does_not_read() {
    let mut it = Fixture::with(peer(), OPEN);
    it.session.advance(it.now).unwrap();
    for count in 0..100 {
        it.now += SECOND;
        it.session.set_routes(routes(0..count, 1));
        it.receive(&[REFRESH_V4]).unwrap();
        assert!(it.session.advance(it.now).unwrap() > it.now);
    }
    it.sends(&[ROUTE_V4, END_V4, ROUTE_V6, END_V6]);
}

/// The table of a router that has received these bytes.
fn replay(mut bytes: &[u8]) -> Routes {
    let mut table = Routes::new();
    while let Some((_, body)) = decode::frame(&mut bytes).unwrap() {
        let update = BgpUpdateMessage::parse(
            &mut SliceReader::new(body),
            &mut BgpParsingContext::default(),
        )
        .unwrap();
        let [mut added, mut removed] = [update.nlri(), update.withdraw_routes()].map(|all| {
            all.iter()
                .map(|it| IpNet::V4(it.network().address()))
                .collect::<Vec<_>>()
        });
        let mut communities = BTreeSet::new();
        for attribute in update.path_attributes() {
            match attribute.value() {
                Value::MpReach(MpReach::Ipv6Unicast { nlri, .. }) => {
                    added.extend(nlri.iter().map(|it| IpNet::V6(it.network().address())));
                }
                Value::MpUnreach(MpUnreach::Ipv6Unicast { nlri }) => {
                    removed.extend(nlri.iter().map(|it| IpNet::V6(it.network().address())));
                }
                Value::LargeCommunities(all) => communities.extend(
                    all.communities()
                        .iter()
                        .map(|it| Community::Large(1, 2, it.local_data2())),
                ),
                _ => {}
            }
        }
        assert!(removed.iter().all(|it| table.remove(it).is_some()));
        let attributes = Arc::new(Attributes {
            communities,
            local_pref: None,
        });
        table.extend(added.into_iter().map(|it| (it, attributes.clone())));
    }
    table
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn the_router_ends_up_with_the_last_routes(steps in vec((0..99_u16, 0..300_u16, 0..3_u32, 0..9000_usize), 1..6)) {
        let (mut it, mut bytes) = (Fixture::with(peer(), OPEN), Vec::new());
        for (start, end, communities, writable) in steps {
            it.session.set_routes(routes(start..end, 64 * communities));
            it.session.advance(it.now).unwrap();
            let count = writable.min(it.session.output().len());
            bytes.extend(&it.session.output()[..count]);
            it.session.consume_output(count);
        }
        assert_eq!(replay(&[bytes, it.sent(), it.sent()].concat()), it.session.desired);
    }

    #[test]
    fn the_fuzz_corpus_and_its_mutations_are_handled(edits in vec(any::<(usize, u8)>(), 40)) {
        for file in std::fs::read_dir("fuzz/corpus/bgp").unwrap() {
            let input = std::fs::read(file.unwrap().path()).unwrap();
            fuzzing::session(&input);
            for (index, byte) in &edits {
                let mut mutated = input.clone();
                mutated[index % input.len()] = *byte;
                fuzzing::session(&mutated);
            }
        }
    }
}
