//! Packets that must not pass merely because a lookup or the parser has no answer for them.

use pintle_ebpf_abi::EVERY_PORT;

use super::damaged::{BACKEND_6, NODE_6, POD_6, know_ipv6, link_6};
use super::*;

/// Rule sets of `POD`.
pub(super) const INGRESS: u32 = 1;
pub(super) const EGRESS: u32 = 2;

impl Programs {
    pub(super) fn isolate(&self, ingress: u32, egress: u32) {
        know_ipv6(self);
        // Its sockets are those of this thread.
        let pod = Pod {
            ifindex: 1,
            namespace: u32::MAX,
            ingress,
            egress,
            ..Pod::default()
        };
        let aliases = self.data_path.aliases();
        let mut loaded = self.data_path.inner.loaded.lock();
        loaded.maps.put_pod(&aliases, wire(POD), &pod).unwrap();
    }

    /// Sets what a rule set allows with `BACKEND`.
    pub(super) fn allow(&self, rules: u32, ports: u32) {
        for range in [BACKEND.into(), BACKEND_6.into()].map(|ip| crate::cidr::around(ip, 128)) {
            self.data_path
                .put_remote(&RemoteRange {
                    rules,
                    range,
                    ports,
                })
                .unwrap();
        }
        self.data_path.judge_again().unwrap();
    }

    pub(super) fn sends(&self, frame: &[u8]) -> bool {
        self.in_kernel(program::POD_EGRESS, frame).0 != SHOT
    }

    /// Whether the pod gets a frame that the node forwards from its uplink.
    pub(super) fn receives(&self, frame: &[u8]) -> bool {
        let mut loaded = self.data_path.inner.loaded.lock();
        let program = classifier(&mut loaded.ebpf, program::POD_INGRESS).unwrap();
        // `struct __sk_buff`, up to `ingress_ifindex`.
        let context = [&[0; 36][..], &self.uplink.to_ne_bytes()].concat();
        run(frame, Some(&context), |options| program.test_run(options)).0 != SHOT
    }
}

pub(super) fn frame_6(ends: [Ipv6Addr; 2], protocol: u8, payload: &[u8]) -> Vec<u8> {
    [
        &link_6([0; 6]),
        &header6(ends, payload.len(), protocol),
        payload,
    ]
    .concat()
}

/// The first or the last fragment of a datagram between `POD` and `BACKEND`.
fn fragment(is_ipv6: bool, is_inbound: bool, id: u8, is_first: bool) -> Vec<u8> {
    let (mut ends, mut ends_6) = ([POD, BACKEND], [POD_6, BACKEND_6]);
    if is_inbound {
        ends.reverse();
        ends_6.reverse();
    }
    if is_ipv6 {
        let header = [UDP, 0, 0, if is_first { 1 } else { 8 }, 0, 0, 0, id];
        return frame_6(ends_6, 44, &[header, [9; 8]].concat());
    }
    Packet {
        protocol: UDP,
        id: id.into(),
        fragment: if is_first { MORE } else { 2 },
        payload: vec![9; 8],
        ..first_packet(ends[0], ends[1], SERVICE_PORT)
    }
    .frame()
}

#[test]
fn later_fragments_need_an_allowed_first_one_or_an_allowed_peer() {
    with_programs("closed-fragments", |programs| {
        programs.isolate(INGRESS, EGRESS);
        for is_ipv6 in [false, true] {
            let sends = |id, is_first| programs.sends(&fragment(is_ipv6, false, id, is_first));
            let receives = |id, is_first| programs.receives(&fragment(is_ipv6, true, id, is_first));
            programs.allow(EGRESS, 0);
            assert!(!sends(1, true) && !sends(1, false));
            assert!(!receives(1, true) && !receives(1, false));
            programs.allow(EGRESS, EVERY_PORT);
            assert!(sends(2, false) && sends(2, true), "reordered");
            assert!(receives(3, true) && receives(3, false), "the reply");
            assert!(!receives(2, false) && !receives(4, false));
        }
    });
}

#[test]
fn flags_beyond_the_ip_length_are_not_trusted() {
    with_programs("closed-padding", |programs| {
        programs.isolate(INGRESS, EGRESS);
        programs.allow(INGRESS, EVERY_PORT);
        let mut frame = Packet {
            fragment: MORE,
            ..first_packet(BACKEND, POD, CLIENT_PORT)
        }
        .frame();
        assert!(programs.receives(&frame));
        frame[17] = 20 + 8;
        assert!(!programs.receives(&frame));
    });
}

#[test]
fn icmp_errors_end_with_the_rule_for_their_flow() {
    with_programs("closed-errors", |programs| {
        programs.isolate(INGRESS, EGRESS);
        let request = first_packet(BACKEND, POD, CLIENT_PORT);
        let error = error([POD, BACKEND], &request);
        programs.allow(INGRESS, EVERY_PORT);
        assert!(!programs.sends(&error), "there is no such flow");
        assert!(programs.receives(&request.frame()));
        programs.data_path.judge_again().unwrap();
        assert!(programs.sends(&error));
        programs.allow(INGRESS, 0);
        assert!(!programs.sends(&error));
    });
}

#[test]
fn unusual_packets_do_not_pass_default_deny() {
    with_programs("closed-unusual", |programs| {
        programs.isolate(INGRESS, EGRESS);
        for source in ["fe80::9", "::"] {
            let frame = frame_6([source.parse().unwrap(), POD_6], UDP, &[9; 8]);
            assert!(!programs.receives(&frame), "{source}");
        }
        let unknown = "fd00:244::99".parse().unwrap();
        assert!(
            !programs.receives(&frame_6([BACKEND_6, unknown], UDP, &[9; 8])),
            "no alias"
        );
        for group in [Ipv4Addr::BROADCAST, Ipv4Addr::new(224, 0, 0, 251)] {
            assert!(
                !programs.sends(&first_packet(POD, group, 1).frame()),
                "{group}"
            );
        }
        // Every protocol and extension header, followed by more option headers than are parsed.
        let options = [60, 0, 0, 0, 0, 0, 0, 0].repeat(8);
        for protocol in 0..=u8::MAX {
            let packet = Packet {
                protocol,
                ..first_packet(POD, BACKEND, 1)
            };
            assert!(!programs.sends(&packet.frame()), "{protocol}");
            assert!(
                !programs.sends(&frame_6([POD_6, BACKEND_6], protocol, &options)),
                "{protocol}"
            );
            assert!(
                !programs.receives(&frame_6([BACKEND_6, POD_6], protocol, &options)),
                "{protocol}"
            );
        }
    });
}

#[test]
fn a_listener_does_not_make_an_outbound_connection_inbound() {
    use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
    with_programs("closed-listener", |programs| {
        programs.isolate(0, EGRESS);
        let words = ["address", "add", "10.244.7.2", "dev", "lo"];
        assert!(Command::new("ip").args(words).status().unwrap().success());
        let [listener, client] = [(); 2].map(|()| {
            let socket = net::socket_with(
                AddressFamily::INET,
                SocketType::STREAM,
                SocketFlags::NONBLOCK,
                None,
            )
            .unwrap();
            sockopt::set_socket_reuseport(&socket, true).unwrap();
            net::bind(&socket, &SocketAddr::from((POD, CLIENT_PORT))).unwrap();
            socket
        });
        net::listen(&listener, 1).unwrap();
        let connected = net::connect(&client, &SocketAddr::from((BACKEND, SERVICE_PORT)));
        assert_eq!(connected, Err(rustix::io::Errno::INPROGRESS));
        let segment = Packet {
            flags: ACK,
            ..first_packet(POD, BACKEND, CLIENT_PORT)
        };
        assert!(!programs.sends(&segment.frame()));
    });
}

/// CVE-2020-8558.
#[test]
fn packets_do_not_reach_the_nodes_loopback_address() {
    with_programs("closed-loopback", |programs| {
        programs.isolate(0, 0);
        programs
            .data_path
            .set_addresses(
                None,
                &[].into(),
                std::iter::empty(),
                &FurtherAddresses::default(),
            )
            .unwrap();
        // A NodePort, which the node's own sockets also reach at 127.0.0.1.
        for scope in [INSIDE, OUTSIDE] {
            let key = FrontendKey {
                address: pintle_ebpf_abi::ANYWHERE,
                port: SERVICE_PORT.to_be(),
                protocol: TCP,
                scope,
            };
            programs.serve(key, 1, 0);
        }
        for loopback in [Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 0, 0, 53)] {
            assert!(!programs.sends(&first_packet(POD, loopback, CLIENT_PORT).frame()));
            // It is not translated, so the kernel drops it as a martian.
            let frame = first_packet(CLIENT, loopback, CLIENT_PORT).frame();
            assert_eq!(
                programs.in_kernel(program::UPLINK_INGRESS, &frame),
                (OK, frame)
            );
        }
        assert!(programs.sends(&frame_6([POD_6, NODE_6], UDP, &[9; 8])));
        assert!(!programs.sends(&frame_6([POD_6, Ipv6Addr::LOCALHOST], UDP, &[9; 8])));
    });
}

/// CVE-2020-10749. Hosts accept an advertisement only from a link-local source (RFC 4861, section 6.1.2).
#[test]
fn router_advertisements_of_a_pod_are_dropped() {
    with_programs("closed-advertisements", |programs| {
        programs.isolate(0, 0);
        let [link_local, all_nodes] = ["fe80::9", "ff02::1"].map(|ip| ip.parse().unwrap());
        let advertisement = [134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0];
        for ends in [
            [link_local, all_nodes],
            [link_local, NODE_6],
            [link_local, BACKEND_6],
            [POD_6, all_nodes],
        ] {
            assert!(
                !programs.sends(&frame_6(ends, ICMPV6, &advertisement)),
                "{ends:?}"
            );
        }
    });
}
