//! Closed and excluded links, and packets that exceed the MTU of their route.

use pintle_ebpf_abi::link::{CLOSED, EXCLUDED, HAS_NODES, KERNEL, Link, PLAIN};
use pintle_ebpf_abi::{OVERLAY_PORT, PEER};

use super::damaged::{BACKEND_6, CLIENT_6, NODE_6, POD_6, know_ipv6, link_6};
use super::*;
use crate::links::HostLink;
use crate::service::uplink::{ClusterAccess, ServedLink, Uplink};

const OTHER_NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const DONT_FRAGMENT: u16 = 0x4000;
const VXLAN: [u8; 8] = [8, 0, 0, 0, 0, 0, 1, 0];

/// Serves a ClusterIP and an external address, and sets the flags of loopback, on which test runs receive.
fn restrict(programs: &Programs, flags: u32) {
    for (address, scope) in [(SERVICE, INSIDE), (EXTERNAL, OUTSIDE)] {
        let key = FrontendKey {
            address: wire(address),
            port: SERVICE_PORT.to_be(),
            protocol: TCP,
            scope,
        };
        programs.serve(key, 1, 0);
    }
    let link = Link {
        flags: PLAIN | flags,
        ..Link::default()
    };
    let maps = &mut programs.data_path.inner.loaded.lock().maps;
    maps.addresses.insert(&wire(OTHER_NODE), &PEER, 0).unwrap();
    maps.links.put(&[(1, link)].into()).unwrap();
}

#[test]
fn each_kind_of_link_admits_only_its_traffic() {
    with_programs("packets-links", |programs| {
        let kinds = [0, KERNEL, EXCLUDED, CLOSED | HAS_NODES, CLOSED];
        for (column, (port, flags)) in (CLIENT_PORT..).zip(kinds).enumerate() {
            restrict(programs, flags);
            let syn = |from, to| first_packet(from, to, port).frame();
            let udp = |from, fragment, payload: &[u8]| {
                let packet = Packet {
                    protocol: UDP,
                    ports: [port, OVERLAY_PORT],
                    fragment,
                    payload: payload.to_vec(),
                    ..first_packet(from, NODE, port)
                };
                packet.frame()
            };
            let ipv6 =
                |from, to| [link_6([0; 6]), header6([from, to], 8, UDP), vec![1; 8]].concat();
            let mut tagged = syn(CLIENT, OPEN);
            tagged.splice(12..12, [0x81, 0, 0, 0]);
            let (closed, of_nodes) = ([OK, OK, OK, SHOT, SHOT], [OK, OK, OK, OK, SHOT]);
            let go = REDIRECT;
            for (name, frame, verdicts) in [
                (
                    "external address",
                    syn(CLIENT, EXTERNAL),
                    [go, go, OK, go, go],
                ),
                ("the same from a node", syn(OTHER_NODE, EXTERNAL), [go; 5]),
                ("ClusterIP", syn(CLIENT, SERVICE), [go, OK, go, SHOT, SHOT]),
                ("pod", syn(CLIENT, OPEN), closed),
                ("pod of another node", syn(CLIENT, BACKEND), closed),
                ("pod from 240/4", syn([240, 0, 0, 1].into(), OPEN), closed),
                ("pod behind a second tag", tagged, closed),
                ("pod by IPv6", ipv6(CLIENT_6, POD_6), closed),
                ("node to pod", syn(OTHER_NODE, OPEN), of_nodes),
                ("pod to pod", syn(BACKEND, OPEN), [go, OK, go, go, SHOT]),
                ("pod to pod by IPv6", ipv6(BACKEND_6, POD_6), of_nodes),
                ("VXLAN", udp(CLIENT, 0, &VXLAN), closed),
                ("VXLAN in fragments", udp(CLIENT, MORE, &[]), closed),
                ("VXLAN from a node", udp(OTHER_NODE, 0, &VXLAN), of_nodes),
                ("masqueraded reply", udp(CLIENT, 0, b"response"), [OK; 5]),
                ("host", syn(CLIENT, NODE), [OK; 5]),
                ("host by IPv6", ipv6(CLIENT_6, NODE_6), [OK; 5]),
            ] {
                let (verdict, _) = programs.in_kernel(program::UPLINK_INGRESS, &frame);
                assert_eq!(verdict, verdicts[column], "{name}, flags {flags:#x}");
            }
        }
    });
}

#[test]
fn a_closed_link_fails_closed() {
    with_programs("packets-closed", |programs| {
        let data_path = &programs.data_path;
        let set = |uplink: Option<&Uplink>| data_path.set_uplink(uplink, Reach::Here);
        let mut uplink = Uplink::of(NODE.into()).unwrap();
        let link = HostLink {
            index: 99,
            name: "missing".to_owned(),
            ..HostLink::default()
        };
        let missing = ServedLink {
            link,
            is_external: true,
            cluster: ClusterAccess::Open,
        };
        uplink.links.insert(99, missing);
        let outside = set(Some(&uplink)).unwrap();
        assert_eq!(outside.how.as_deref(), Some("on uplink"));
        assert!(outside.unattached.unwrap().contains("missing"));

        for served in uplink.links.values_mut() {
            served.cluster = ClusterAccess::Closed;
        }
        assert!(set(Some(&uplink)).is_err());
        set(None).unwrap();
        let closed = data_path
            .inner
            .loaded
            .lock()
            .maps
            .links
            .with(pintle_ebpf_abi::link::CLOSED)
            .unwrap();
        assert!(closed.contains_key(&programs.uplink));
        let is_pinned = |name| {
            data_path
                .link_pin(&format!("{name}-{}", programs.uplink))
                .exists()
        };
        assert!(is_pinned("uplink-ingress") || is_pinned("clsact"));
    });
}

#[test]
fn xdp_leaves_an_oversized_packet_to_tc_which_returns_an_error() {
    with_programs("packets-too-big", |programs| {
        let route = "route replace 10.244.8.0/24 via 192.0.2.2 mtu lock 1300";
        pintle_lab::Netns::current().ip(route).unwrap();
        check_each(&packet(), |mut packet: Packet| {
            packet.fragment = DONT_FRAGMENT;
            packet
                .payload
                .extend(vec![7; 14 + 1_300 - packet.frame().len()]);
            let in_kernel = |packet: &Packet| {
                let frame = [&[0; 6], &packet.frame()[6..]].concat();
                programs.in_kernel(program::UPLINK_INGRESS, &frame)
            };
            // The longest packet that fits also fills both caches.
            programs.in_driver(&packet.frame());
            prop_assert_eq!(in_kernel(&packet).1.len(), 14 + 1_300);
            packet.payload.push(7);
            let frame = packet.frame();
            prop_assert_eq!(programs.in_driver(&frame), (PASS, frame.clone()));

            let (verdict, out) = in_kernel(&packet);
            prop_assert_eq!(verdict, REDIRECT);
            prop_assert_eq!(&out[..6], NEIGHBOUR);
            prop_assert_eq!(
                &essence(&out)[12..20],
                [NODE.octets(), CLIENT.octets()].concat()
            );
            prop_assert_eq!([out[34], out[35], out[40], out[41]], [3, 4, 5, 20]);
            prop_assert_eq!(checksum(&[&out[34..]]), 0);
            let header = 20 + 4 * usize::from(packet.options);
            let (quote, field) = (&out[42..], header + checksum_of(packet.protocol));
            prop_assert_eq!(&quote[..field], &frame[14..14 + field]);
            // A device that finishes the quoted checksum changes no sum.
            let quoted = u16::from_be_bytes([quote[field], quote[field + 1]]);
            prop_assert_eq!(checksum(&[&quote[header..]]) % u16::MAX, quoted % u16::MAX);
            Ok(())
        });
    });
}

#[test]
fn a_routers_error_about_an_ipv6_fragment_is_forwarded_from_the_node() {
    const FRAGMENT: u8 = 44;
    let too_big = |ends: [Ipv6Addr; 2], receiver, ports: [u16; 2]| {
        let mut error = vec![2, 0, 0, 0, 0, 0, 5, 0];
        error.extend(header6([ends[1], receiver], 1_400, FRAGMENT));
        error.extend([UDP, 0, 0, 1, 0, 0, 0, 7]);
        error.extend(
            [ports[0], ports[1], 3_000, 1]
                .map(u16::to_be_bytes)
                .concat(),
        );
        let header = header6(ends, error.len(), ICMPV6);
        let sum = checksum(&[&header[4..6], &[0, ICMPV6], &header[8..], &error]);
        error[2..4].copy_from_slice(&sum.to_be_bytes());
        [link_6([0; 6]), header, error].concat()
    };
    with_programs("packets-fragment-error", |programs| {
        know_ipv6(programs);
        let router = "2001:db8::7".parse().unwrap();
        let sent = too_big([router, NODE_6], CLIENT_6, [NODE_PORT, CLIENT_PORT]);
        let wanted = too_big([NODE_6, BACKEND_6], NODE_6, [BACKEND_PORT, SOURCE_PORT]);
        let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &sent);
        assert_eq!((verdict, &out[22..]), (REDIRECT, &wanted[22..]));
    });
}
