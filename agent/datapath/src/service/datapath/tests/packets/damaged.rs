//! Packets that are cut short, or whose headers say what is not so.

use super::*;
use crate::observe::LiveMaps;

// What `NODE`, `CLIENT`, `BACKEND` and `POD` are called by IPv6.
pub(super) const NODE_6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
pub(super) const CLIENT_6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9);
pub(super) const BACKEND_6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x244, 0, 8, 0, 0, 0, 2);
pub(super) const POD_6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x244, 0, 7, 0, 0, 0, 2);
/// A header with options for the receiver, which may stand before what a packet carries.
const OPTIONS: u8 = 60;
/// Bytes of Ethernet and IPv6 headers, and of those of IPv4.
const HEADERS_6: usize = 54;
const HEADERS: usize = 34;

/// The beginning of a frame with IPv6.
pub(super) fn link_6(receiver: [u8; 6]) -> Vec<u8> {
    [&receiver[..], &NEIGHBOUR, &[0x86, 0xdd]].concat()
}

fn is_ipv6(frame: &[u8]) -> bool {
    frame[12..14] == [0x86, 0xdd]
}

/// As [`packet`], by IPv6.
fn frame_6() -> impl Strategy<Value = Vec<u8>> {
    let rest = prop::collection::vec(any::<u8>(), 16..200);
    (any::<bool>(), 0_usize..=6, rest).prop_map(|(is_tcp, options, rest)| {
        let protocol = if is_tcp { TCP } else { UDP };
        let kinds = [vec![OPTIONS; options], vec![protocol]].concat();
        // Each header says what follows, and has one option, which only fills it.
        let options = kinds[1..].iter();
        let mut carried: Vec<u8> = options
            .flat_map(|next| [*next, 0, 1, 4, 0, 0, 0, 0])
            .collect();
        carried.extend([CLIENT_PORT, NODE_PORT].map(u16::to_be_bytes).concat());
        carried.extend(rest);
        let header = header6([CLIENT_6, NODE_6], carried.len(), kinds[0]);
        [link_6(OWN), header, carried].concat()
    })
}

/// One of either kind, cut short, and with some bytes of its headers replaced.
fn damaged() -> impl Strategy<Value = Vec<u8>> {
    let whole = prop_oneof![packet().prop_map(|packet| packet.frame()), frame_6()];
    let bytes = prop::collection::vec((14_usize..80, any::<u8>()), 0..6);
    (whole, bytes, 0_usize..250).prop_map(|(mut frame, bytes, carried)| {
        for (at, byte) in bytes {
            if let Some(place) = frame.get_mut(at) {
                *place = byte;
            }
        }
        // The kernel runs no program with less than these headers.
        let headers = if is_ipv6(&frame) { HEADERS_6 } else { HEADERS };
        frame.truncate(headers + carried);
        frame
    })
}

/// Has the connections and the isolated pod that there are by IPv4 also by IPv6.
pub(super) fn know_ipv6(programs: &Programs) {
    let aliases = programs.data_path.aliases();
    let [node, client, backend] =
        [NODE_6, CLIENT_6, BACKEND_6].map(|address| aliases.wire(address.into()));
    let mut loaded = programs.data_path.inner.loaded.lock();
    let maps = &mut loaded.maps;
    maps.aliases
        .write(&aliases, [node, client, backend])
        .unwrap();
    for protocol in [TCP, UDP] {
        let key = FlowKey {
            source: client,
            destination: node,
            source_port: CLIENT_PORT.to_be(),
            destination_port: NODE_PORT.to_be(),
            protocol: protocol.into(),
        };
        let flow = Flow {
            source: node,
            destination: backend,
            source_port: SOURCE_PORT.to_be(),
            destination_port: BACKEND_PORT.to_be(),
            flags: THROUGH,
        };
        track(&programs.data_path, key, flow);
    }
    let pod = Pod {
        ifindex: 1,
        ingress: 1,
        egress: 1,
        ..Pod::default()
    };
    maps.aliases.set_second(wire(POD), Some(POD_6)).unwrap();
    maps.put_pod(&aliases, wire(POD), &pod).unwrap();
}

/// And none is dropped without being counted.
#[test]
fn damaged_packets_are_left_alone_or_dropped() {
    with_programs("packets-damaged", |programs| {
        know_ipv6(programs);
        let maps = LiveMaps::open(&programs.data_path.inner.bpffs_dir).unwrap();
        let counted = || -> u64 {
            let reasons = maps.reasons().unwrap();
            reasons.iter().map(|(_, count)| count).sum()
        };
        check_each(&damaged(), |mut frame: Vec<u8>| {
            let is_ipv6 = is_ipv6(&frame);
            let (verdict, out) = programs.in_driver(&frame);
            if verdict == PASS {
                prop_assert_eq!(&out, &frame);
            } else {
                prop_assert_eq!(verdict, TRANSMIT);
                let (at, before) = if is_ipv6 { (18, HEADERS_6) } else { (16, 14) };
                let length = u16::from_be_bytes([frame[at], frame[at + 1]]);
                prop_assert!(usize::from(length) + before <= frame.len(), "cut short");
            }
            frame[..6].fill(0);
            let before = counted();
            let mut dropped = 0_u64;
            let mut judge = |name, frame: &[u8]| -> Result<(), TestCaseError> {
                let (verdict, out) = programs.in_kernel(name, frame);
                let is_known = [OK, SHOT, REDIRECT].contains(&verdict);
                prop_assert!(is_known, "{}: {}", name, verdict);
                // A packet whose TTL has run out becomes an ICMP error.
                let protocol = if is_ipv6 { 20 } else { 23 };
                dropped += u64::from(verdict == SHOT || out.get(protocol) != frame.get(protocol));
                Ok(())
            };
            for name in [
                program::UPLINK_INGRESS,
                program::UPLINK_EGRESS,
                program::POD_EGRESS,
                program::POD_INGRESS,
                program::POD_ANSWERS,
            ] {
                judge(name, &frame)?;
            }
            // The same from a pod and to it.
            let (source, destination, pod) = if is_ipv6 {
                (22, 38, POD_6.octets().to_vec())
            } else {
                (26, 30, POD.octets().to_vec())
            };
            for (at, name) in [
                (source, program::POD_EGRESS),
                (destination, program::POD_INGRESS),
            ] {
                frame[at..at + pod.len()].copy_from_slice(&pod);
                judge(name, &frame)?;
            }
            prop_assert_eq!(counted() - before, dropped);
            Ok(())
        });
    });
}

/// Nobody can say of them what the pod's policies allow.
#[test]
fn what_is_cut_short_for_an_isolated_pod_is_counted_as_that() {
    with_programs("packets-short", |programs| {
        know_ipv6(programs);
        let maps = LiveMaps::open(&programs.data_path.inner.bpffs_dir).unwrap();
        // With one port of two.
        let datagram = |from, to| {
            let mut frame = first_packet(from, to, CLIENT_PORT).frame();
            frame.truncate(HEADERS + 2);
            frame
        };
        let datagram_6 =
            |from, to| [link_6([0; 6]), header6([from, to], 8, UDP), vec![1; 2]].concat();
        for (count, (name, frame)) in (1..).zip([
            (program::POD_EGRESS, datagram(POD, BACKEND)),
            (program::POD_INGRESS, datagram(BACKEND, POD)),
            (program::POD_EGRESS, datagram_6(POD_6, BACKEND_6)),
            (program::POD_INGRESS, datagram_6(BACKEND_6, POD_6)),
        ]) {
            assert_eq!(programs.in_kernel(name, &frame).0, SHOT);
            let reasons = maps.reasons().unwrap();
            assert!(reasons.contains(&(Reason::Malformed, count)), "{reasons:?}");
        }
    });
}
