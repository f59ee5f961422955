//! A pod's connection to a frontend that its own node does not know.

use pintle_ebpf_abi::link::{Link, PLAIN};
use pintle_ebpf_abi::{MARKING, NODE_EXTERNAL, PEER};

use super::*;
use crate::observe::LiveMaps;

const OTHER_NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// An address of that node, behind a router.
const SECONDARY: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);
const INTERNET: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);
/// The offset of the TTL in a frame.
const TTL: usize = 22;

fn set_addresses(programs: &Programs, entries: &[(u32, u32)]) {
    let mut loaded = programs.data_path.inner.loaded.lock();
    for (address, whose) in entries {
        loaded.maps.addresses.insert(address, whose, 0).unwrap();
    }
}

fn with_ttl(packet: &Packet, ttl: u8) -> Vec<u8> {
    let mut frame = packet.frame();
    frame[TTL] = ttl;
    frame[24..26].fill(0);
    let sum = checksum(&[&frame[14..34]]);
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    frame
}

#[test]
fn a_pod_cannot_open_an_unmarked_connection_to_a_node() {
    with_programs("packets-marks", |programs| {
        let route = ["route", "add", "default", "via", "192.0.2.2"];
        assert!(Command::new("ip").args(route).status().unwrap().success());
        let link = Link {
            flags: PLAIN,
            ..Link::default()
        };
        let links = [(programs.uplink, link)].into();
        let mut loaded = programs.data_path.inner.loaded.lock();
        loaded.maps.links.put(&links).unwrap();
        drop(loaded);
        let sent = |packet: &Packet, ttl| {
            let (verdict, out) = programs.in_kernel(program::POD_EGRESS, &with_ttl(packet, ttl));
            assert_eq!((verdict, essence(&out)), (OK, essence(&packet.frame())));
            out[TTL]
        };
        let syn = |to| first_packet(OPEN, to, CLIENT_PORT);
        set_addresses(programs, &[(wire(SECONDARY), NODE_EXTERNAL)]);
        assert_eq!(sent(&syn(SECONDARY), 64), 64, "before the finalization");

        set_addresses(programs, &[(MARKING, MARKING)]);
        for (to, expected) in [(SECONDARY, 160), (CLIENT, 160), (INTERNET, 64)] {
            let datagram = Packet {
                protocol: UDP,
                ..syn(to)
            };
            assert_eq!(
                [sent(&syn(to), 64), sent(&datagram, 64)],
                [expected; 2],
                "{to}"
            );
        }
        assert_eq!(
            [1, 2, 255].map(|ttl| sent(&syn(SECONDARY), ttl)),
            [1, 160, 160]
        );
        for (fragment, expected) in [(0, 64), (MORE, 160)] {
            let segment = Packet {
                flags: ACK,
                fragment,
                ..syn(SECONDARY)
            };
            assert_eq!(sent(&segment, 64), expected);
        }
    });
}

#[test]
fn a_marked_connection_is_dropped_only_where_a_policy_would_miss_a_pod() {
    with_programs("packets-marked", |programs| {
        serve_external(programs);
        set_addresses(programs, &[(wire(OTHER_NODE), PEER)]);
        let untranslated = || {
            let maps = LiveMaps::open(&programs.data_path.inner.bpffs_dir);
            let mut counts = maps.unwrap().reasons().unwrap().into_iter();
            counts
                .find(|it| it.0 == Reason::Untranslated)
                .map_or(0, |it| it.1)
        };
        let (frontend, backend) = (program::UPLINK_INGRESS, program::POD_INGRESS);
        let cases = [
            (frontend, OTHER_NODE, EXTERNAL, 191, true),
            (frontend, OTHER_NODE, EXTERNAL, 161, true),
            (frontend, OTHER_NODE, EXTERNAL, 159, false),
            (frontend, OTHER_NODE, EXTERNAL, 254, false),
            (frontend, CLIENT, EXTERNAL, 191, false),
            (backend, OTHER_NODE, POD, 159, true),
            (backend, BACKEND, POD, 129, true),
            (backend, OTHER_NODE, POD, 128, false),
            (backend, OTHER_NODE, OPEN, 159, false),
            (backend, CLIENT, POD, 159, false),
        ];
        for (port, (name, from, to, ttl, is_dropped)) in (1..).zip(cases) {
            let before = untranslated();
            let (verdict, _) =
                programs.in_kernel(name, &with_ttl(&first_packet(from, to, port), ttl));
            assert_eq!(
                untranslated() - before,
                u64::from(is_dropped),
                "case {port}"
            );
            assert!(!is_dropped || verdict == SHOT, "case {port}");
        }
    });
}
