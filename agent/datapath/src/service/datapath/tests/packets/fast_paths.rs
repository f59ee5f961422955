//! Each fast path against the general one.

use std::collections::BTreeSet;

use pintle_ebpf_abi::link::{KERNEL, Link, PLAIN};
use pintle_ebpf_abi::{FIRST_EPHEMERAL_PORT, FIRST_PORT, PEER};
use proptest::sample::select;

use super::*;

const OTHER_NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const RST: u8 = 0x04;
/// The offset in a frame without IP options.
const TCP_FLAGS: usize = 47;

/// A byte of padding makes the general parser read the frame.
#[test]
fn both_parsers_lead_to_the_same_result() {
    let (alias, loopback) = (Ipv4Addr::new(240, 0, 0, 1), Ipv4Addr::LOCALHOST);
    let ends = (
        select(vec![CLIENT, OPEN, POD, BACKEND, alias]),
        select(vec![NODE, OPEN, POD, BACKEND, SERVICE, alias, loopback]),
    );
    // Any byte of the headers but the IP length, which could then cover the padding.
    let damage = prop::option::of((prop_oneof![14_usize..16, 18_usize..48], any::<u8>()));
    with_programs("packets-parsers", |programs| {
        serve_external(programs);
        check_each(&(packet(), ends, damage), |(mut packet, ends, damage)| {
            (packet.source, packet.destination) = ends;
            (packet.receiver, packet.options) = ([0; 6], 0);
            packet.payload.extend([0; 80]);
            let mut frame = packet.frame();
            if let Some((at, byte)) = damage {
                frame[at] = byte;
            }
            let padded = [&frame[..], &[0]].concat();
            for name in [
                program::UPLINK_INGRESS,
                program::UPLINK_EGRESS,
                program::POD_EGRESS,
                program::POD_INGRESS,
            ] {
                // An RST or a repeated SYN may end a record, and both parsers must meet the same state.
                if frame[TCP_FLAGS] & (SYN | RST) != 0 {
                    programs.in_kernel(name, &frame);
                    programs.in_kernel(name, &frame);
                }
                let (verdict, out) = programs.in_kernel(name, &frame);
                let (wanted, mut general) = programs.in_kernel(name, &padded);
                // An ICMP error in the frame's place has no padding.
                if general.len() == out.len() + 1 && out.len() == frame.len() {
                    general.pop();
                }
                // The neighbour subsystem sets the MAC addresses of the first packet of each tick.
                prop_assert_eq!((verdict, &out[12..]), (wanted, &general[12..]));
            }
            Ok(())
        });
    });
}

#[test]
fn only_connections_that_a_node_forwards_bypass_the_stack() {
    /// The offset in `struct __sk_buff`.
    const IFINDEX: usize = 40;
    with_programs("packets-bypass", |programs| {
        let lock = || programs.data_path.inner.loaded.lock();
        let peer = wire(OTHER_NODE);
        lock().maps.addresses.insert(&peer, &PEER, 0).unwrap();
        let request = |port| Packet {
            ports: [SOURCE_PORT, port],
            ..first_packet(OTHER_NODE, OPEN, 0)
        };
        let enters = |packet: &Packet| {
            let context = [&[0; IFINDEX][..], &programs.uplink.to_ne_bytes()].concat();
            let frame = [&OWN, &packet.frame()[6..]].concat();
            let mut loaded = lock();
            let program = classifier(&mut loaded.ebpf, program::UPLINK_INGRESS).unwrap();
            run(&frame, Some(&context), |options| program.test_run(options)).0 == REDIRECT
        };
        let leaves = |pod, port, flags| {
            let packet = Packet {
                ports: [port, SOURCE_PORT],
                flags,
                ..first_packet(pod, OTHER_NODE, 0)
            };
            programs.in_kernel(program::POD_EGRESS, &packet.frame()).0 == REDIRECT
        };
        let others: [fn(&mut Packet); 6] = [
            |it| it.source = CLIENT,
            |it| it.destination = BACKEND,
            |it| it.ports[0] = FIRST_PORT - 1,
            |it| it.ports[1] = FIRST_EPHEMERAL_PORT,
            |it| it.protocol = UDP,
            |it| it.fragment = MORE,
        ];
        for change in others {
            let mut packet = request(80);
            change(&mut packet);
            assert!(!enters(&packet) && !leaves(OPEN, 80, ACK), "{packet:?}");
        }
        assert!(enters(&request(80)) && leaves(OPEN, 80, SYN | ACK) && !leaves(OPEN, 81, ACK));
        assert!(!leaves(OPEN, 80, SYN) && !leaves(OPEN, 80, ACK), "a client");

        // SNAT's lower ports follow, until the pod connects to such a port from the same one.
        let low = Packet {
            ports: [2_000, 86],
            ..request(86)
        };
        let answers = |flags| {
            let packet = Packet {
                ports: [86, 2_000],
                flags,
                ..first_packet(OPEN, OTHER_NODE, 0)
            };
            programs.in_kernel(program::POD_EGRESS, &packet.frame()).0 == REDIRECT
        };
        assert!(!enters(&low) && !answers(ACK));
        assert!(enters(&request(86)) && enters(&low) && answers(ACK));
        assert!(!answers(SYN) && !answers(ACK) && !enters(&low));
        assert!(enters(&request(86)) && leaves(OPEN, 86, ACK));

        // Loopback is not the route to the node, whether or not the port is known.
        assert!(enters(&request(82)));
        for port in [82, 83] {
            let (verdict, _) = programs.in_kernel(program::UPLINK_INGRESS, &request(port).frame());
            assert!(verdict == OK && !leaves(OPEN, port, ACK) && !enters(&request(port)));
        }

        // The policies of an isolated pod still apply, at the host side of its interface.
        let denied = Packet {
            destination: POD,
            ..request(80)
        };
        assert!(enters(&denied) && !leaves(POD, 80, SYN | ACK));
        assert_eq!(
            programs.in_kernel(program::POD_INGRESS, &denied.frame()).0,
            SHOT
        );

        assert!(enters(&request(84)));
        let link = Link {
            flags: PLAIN | KERNEL,
            ..Link::default()
        };
        lock()
            .maps
            .links
            .put(&[(programs.uplink, link)].into())
            .unwrap();
        for port in [84, 85] {
            assert!(!enters(&request(port)) && !leaves(OPEN, port, ACK));
        }
    });
}

/// The backend may still have a closed connection's port in `TIME_WAIT`.
#[test]
fn recently_closed_snat_ports_are_reused_only_when_others_run_short() {
    with_programs("packets-reuse", |programs| {
        serve_external(programs);
        let connect = |(port, last)| {
            let mut packet = first_packet(CLIENT, EXTERNAL, port);
            let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
            packet.flags = last;
            programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
            (verdict == REDIRECT).then(|| [out[34], out[35]])
        };
        let ports = |clients: std::ops::Range<u16>, last| -> BTreeSet<_> {
            // Two ticks, after which the ports of closed connections may be reused.
            thread::sleep(Duration::from_millis(150));
            clients.map(|it| (it, last)).filter_map(connect).collect()
        };
        // As many as 50 connections a second leave in `TIME_WAIT`. Each later tick starts a random search among them.
        let mut closed = ports(1..3_201, RST);
        for client in 3_201..=3_260 {
            closed.extend(ports(client..client + 1, RST));
        }
        let open = ports(3_261..3_400, ACK);
        assert!(closed.len() == 3_260 && open.is_disjoint(&closed));
        assert!(ports(3_400..9_000, RST).is_disjoint(&open));
        let reused = ports(9_000..9_300, ACK);
        assert!(reused.len() > 297 && reused.is_disjoint(&open));
    });
}
