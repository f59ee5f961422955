//! GSO packets over 64 KiB (BIG TCP), whose IP header has the length 0.
//!
//! A test run takes at most a page, so the frames are short and only marked as GSO.

use super::damaged::{BACKEND_6, CLIENT_6, NODE_6, POD_6, know_ipv6, link_6};
use super::*;

const HOP_BY_HOP: u8 = 0;
/// The offset of `gso_size` in `struct __sk_buff`.
const GSO_SIZE: usize = 176;
/// After the type of the next header: the jumbo option (RFC 2675) with a length of 128 KiB.
const JUMBO: [u8; 7] = [0, 0xc2, 4, 0, 2, 0, 0];

/// How a packet says that it is too long for its length field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Ipv4,
    Ipv6,
    /// With a hop-by-hop header.
    Jumbo,
}

const FORMS: [Form; 3] = [Form::Ipv4, Form::Ipv6, Form::Jumbo];

impl Form {
    /// A TCP segment between hosts, which are named by their IPv4 addresses.
    fn frame(self, ends: [Ipv4Addr; 2], ports: [u16; 2], flags: u8) -> Vec<u8> {
        let packet = Packet {
            ports,
            flags,
            payload: vec![7; 3_000],
            ..first_packet(ends[0], ends[1], 0)
        };
        let mut frame = packet.frame();
        if self == Self::Ipv4 {
            frame[16..18].fill(0);
            frame[24..26].fill(0);
            let sum = checksum(&[&frame[14..34]]);
            frame[24..26].copy_from_slice(&sum.to_be_bytes());
            return frame;
        }
        let ends = ends.map(ipv6);
        let mut segment = frame.split_off(34);
        segment[16..18].fill(0);
        let pseudo = [[0, TCP], length(segment.len()).to_be_bytes()].concat();
        let sum = checksum(&[&ends[0].octets(), &ends[1].octets(), &pseudo, &segment]);
        segment[16..18].copy_from_slice(&sum.to_be_bytes());
        let header = if self == Self::Jumbo {
            [header6(ends, 0, HOP_BY_HOP), vec![TCP], JUMBO.to_vec()].concat()
        } else {
            header6(ends, 0, TCP)
        };
        [link_6([0; 6]), header, segment].concat()
    }

    /// The frame without its hardware addresses and TTL.
    fn essence(self, frame: &[u8]) -> Vec<u8> {
        if self == Self::Ipv4 {
            return essence(frame);
        }
        [&frame[14..21], &frame[22..]].concat()
    }
}

fn ipv6(host: Ipv4Addr) -> Ipv6Addr {
    match host {
        NODE => NODE_6,
        CLIENT => CLIENT_6,
        BACKEND => BACKEND_6,
        POD => POD_6,
        SERVICE => Ipv6Addr::new(0xfd00, 0x96, 0, 0, 0, 0, 0, 7),
        other => panic!("{other} has no IPv6 address"),
    }
}

fn run_gso(programs: &Programs, name: &'static str, frame: &[u8]) -> (u32, Vec<u8>) {
    let mut context = [0; GSO_SIZE + 4];
    context[GSO_SIZE..].copy_from_slice(&1_400_u32.to_ne_bytes());
    let mut loaded = programs.data_path.inner.loaded.lock();
    let program: &mut SchedClassifier = classifier(&mut loaded.ebpf, name).unwrap();
    run(frame, Some(&context), |options| program.test_run(options))
}

/// Gives the pod a rule set that allows nothing in, or none.
fn isolate(programs: &Programs, ingress: u32) {
    let pod = Pod {
        ifindex: 1,
        ingress,
        ..Pod::default()
    };
    let aliases = programs.data_path.aliases();
    let mut loaded = programs.data_path.inner.loaded.lock();
    loaded.maps.put_pod(&aliases, wire(POD), &pod).unwrap();
}

#[test]
fn a_node_port_translates_a_length_of_zero_only_in_gso_packets() {
    with_programs("packets-big-node-port", |programs| {
        know_ipv6(programs);
        for form in FORMS {
            let mut frame = form.frame([CLIENT, NODE], [CLIENT_PORT, NODE_PORT], ACK);
            let wanted = form.frame([NODE, BACKEND], [SOURCE_PORT, BACKEND_PORT], ACK);
            let (verdict, out) = run_gso(programs, program::UPLINK_INGRESS, &frame);
            assert_eq!(verdict, REDIRECT, "{form:?}");
            assert_eq!(form.essence(&out), form.essence(&wanted), "{form:?}");

            let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &frame);
            assert_eq!((verdict, out == frame), (OK, true), "{form:?}");
            frame[..6].copy_from_slice(&OWN);
            assert_eq!(programs.in_driver(&frame).0, PASS, "{form:?}");
        }
    });
}

#[test]
fn policies_see_the_ports() {
    with_programs("packets-big-policy", |programs| {
        know_ipv6(programs);
        isolate(programs, 1);
        for (port, form) in (CLIENT_PORT..).zip(FORMS) {
            let passes = |name, frame: Vec<u8>| run_gso(programs, name, &frame).0 != SHOT;
            let reply = |from| form.frame([BACKEND, POD], [from, port], ACK);
            assert!(!passes(program::POD_INGRESS, reply(80)), "{form:?}");
            let request = form.frame([POD, BACKEND], [port, 80], ACK);
            assert!(passes(program::POD_EGRESS, request), "{form:?}");
            assert!(passes(program::POD_INGRESS, reply(80)), "{form:?}");
            assert!(!passes(program::POD_INGRESS, reply(81)), "{form:?}");
        }
    });
}

#[test]
fn a_cluster_ip_is_translated_per_packet_and_so_is_an_error_that_quotes_a_jumbogram() {
    with_programs("packets-big-cluster-ip", |programs| {
        know_ipv6(programs);
        isolate(programs, 0);
        let aliases = programs.data_path.aliases();
        for form in FORMS {
            let [pod, service, backend] = [POD, SERVICE, BACKEND].map(|host| match form {
                Form::Ipv4 => wire(host),
                Form::Ipv6 | Form::Jumbo => aliases.wire(ipv6(host).into()),
            });
            let mut loaded = programs.data_path.inner.loaded.lock();
            loaded.maps.aliases.write(&aliases, [service]).unwrap();
            let original = ([pod, service], [CLIENT_PORT, SERVICE_PORT]);
            let reply = ([backend, pod], [BACKEND_PORT, SOURCE_PORT]);
            for ((ends, ports), (other_ends, other_ports)) in [(original, reply), (reply, original)]
            {
                let key = FlowKey {
                    source: ends[0],
                    destination: ends[1],
                    source_port: ports[0].to_be(),
                    destination_port: ports[1].to_be(),
                    protocol: TCP.into(),
                };
                let flow = Flow {
                    source: other_ends[1],
                    destination: other_ends[0],
                    source_port: other_ports[1].to_be(),
                    destination_port: other_ports[0].to_be(),
                    flags: pintle_ebpf_abi::OF_POD,
                };
                track(&programs.data_path, key, flow);
            }
            drop(loaded);

            let sent = form.frame([POD, SERVICE], [CLIENT_PORT, SERVICE_PORT], ACK);
            let received = form.frame([POD, BACKEND], [SOURCE_PORT, BACKEND_PORT], ACK);
            let (_, out) = run_gso(programs, program::POD_EGRESS, &sent);
            assert_eq!(form.essence(&out), form.essence(&received), "{form:?}");
            let reply = form.frame([BACKEND, POD], [BACKEND_PORT, SOURCE_PORT], ACK);
            let wanted = form.frame([SERVICE, POD], [SERVICE_PORT, CLIENT_PORT], ACK);
            let translated = run_gso(programs, program::POD_ANSWERS, &reply);
            assert_eq!(translated, (OK, wanted), "{form:?}");
            if form == Form::Jumbo {
                let translated = programs.in_kernel(program::POD_ANSWERS, &too_big(&received));
                assert_eq!(translated, (OK, too_big(&sent)));
            }
        }
    });
}

/// The node's ICMPv6 Packet Too Big about a pod's jumbogram, quoted up to the TCP sequence number.
fn too_big(frame: &[u8]) -> Vec<u8> {
    let mut error = [&[2, 0, 0, 0, 0, 0, 5, 0][..], &frame[14..14 + 56]].concat();
    let pseudo = [[0, ICMPV6], length(error.len()).to_be_bytes()].concat();
    let sum = checksum(&[&NODE_6.octets(), &POD_6.octets(), &pseudo, &error]);
    error[2..4].copy_from_slice(&sum.to_be_bytes());
    let header = header6([NODE_6, POD_6], error.len(), ICMPV6);
    [link_6([0; 6]), header, error].concat()
}
