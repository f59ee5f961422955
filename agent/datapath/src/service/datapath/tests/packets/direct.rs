//! Whom the node of an endpoint answers itself, and whom the one that was asked (direct server return).

use pintle_ebpf_abi::PEER;

use super::*;

/// Of a cluster with both families: the node, another one, a pod there, a client outside, a Service's address and
/// its endpoint, which is on the other node.
const ADDRESSES: [[&str; 6]; 2] = [
    [
        "192.0.2.1",
        "192.0.2.2",
        "10.244.8.3",
        "192.0.2.9",
        "198.51.100.7",
        "10.244.8.2",
    ],
    [
        "2001:db8::1",
        "2001:db8::2",
        "fd00:244:0:8::3",
        "2001:db8::9",
        "2001:db8:1::7",
        "fd00:244:0:8::2",
    ],
];

/// The frame of a datagram to a Service.
fn datagram(ends: [IpAddr; 2]) -> Vec<u8> {
    match ends {
        [IpAddr::V4(from), IpAddr::V4(to)] => {
            let packet = Packet {
                protocol: UDP,
                ..first_packet(from, to, CLIENT_PORT)
            };
            packet.frame()
        }
        [IpAddr::V6(from), IpAddr::V6(to)] => {
            let link = [&[0; 6][..], &NEIGHBOUR, &[0x86, 0xdd]].concat();
            let ports = [CLIENT_PORT, SERVICE_PORT].map(u16::to_be_bytes).concat();
            let header = header6([from, to], 8, UDP);
            [link, header, ports, vec![0, 8, 1, 2]].concat()
        }
        _ => panic!("{ends:?} are of two families"),
    }
}

/// Whom a frame is from, and whom it is for.
fn ends(frame: &[u8]) -> [IpAddr; 2] {
    if frame[12..14] == [8, 0] {
        [26, 30].map(|at| <[u8; 4]>::try_from(&frame[at..at + 4]).unwrap().into())
    } else {
        [22, 38].map(|at| <[u8; 16]>::try_from(&frame[at..at + 16]).unwrap().into())
    }
}

/// Says whose address it is.
fn know(programs: &Programs, address: IpAddr, whose: u32) {
    let aliases = programs.data_path.aliases();
    let known = aliases.wire(address);
    let mut loaded = programs.data_path.inner.loaded.lock();
    let maps = &mut loaded.maps;
    maps.aliases.write(&aliases, [known]).unwrap();
    maps.addresses.insert(&known, &whose, 0).unwrap();
}

/// Has a Service of that kind at an address.
fn serve(programs: &Programs, [node, at, backend]: [IpAddr; 3]) {
    let aliases = programs.data_path.aliases();
    let named = [node, at, backend].map(|address| aliases.wire(address));
    let [node, at, backend] = named;
    let key = FrontendKey {
        address: at,
        port: SERVICE_PORT.to_be(),
        protocol: UDP,
        scope: OUTSIDE,
    };
    programs.serve(key, 1, DIRECT);
    let slot = BackendKey {
        service: 1,
        slot: 0,
    };
    let backend = Backend {
        address: backend,
        port: BACKEND_PORT.to_be(),
        flags: 0,
    };
    let mut loaded = programs.data_path.inner.loaded.lock();
    let maps = &mut loaded.maps;
    maps.aliases.write(&aliases, named).unwrap();
    let own = if is_alias(node) {
        &mut maps.node_6
    } else {
        &mut maps.node
    };
    own.set(NODE_ADDRESS, &node, 0).unwrap();
    let backends = &mut maps.backends;
    backends
        .insert(&slot.to_bytes(), &backend.to_bytes(), 0)
        .unwrap();
}

/// The endpoint may be beside who asks, where no program translates its answers. A pod comes in its node's name, or in
/// its own where nothing masquerades.
#[test]
fn who_is_of_the_cluster_is_answered_by_the_node_that_he_asks() {
    with_programs("packets-within", |programs| {
        for addresses in ADDRESSES {
            let addresses = addresses.map(|text| text.parse::<IpAddr>().unwrap());
            let [node, peer, pod, client, service, backend] = addresses;
            know(programs, peer, PEER);
            serve(programs, [node, service, backend]);
            for (from, wanted) in [
                (client, [client, service]),
                (peer, [node, backend]),
                (pod, [node, backend]),
            ] {
                let frame = datagram([from, service]);
                let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &frame);
                assert_eq!(verdict, REDIRECT);
                assert_eq!(ends(&out), wanted, "{from} asks");
            }
        }
    });
}

/// The others know a node by one address of each family, and find no Service at the rest. And what comes from another
/// one for an endpoint that is not here might go back there, while the two do not know the same endpoints.
#[test]
fn a_node_leaves_the_answer_to_others_only_at_its_own_address_that_they_know() {
    with_programs("packets-known", |programs| {
        for addresses in ADDRESSES {
            let addresses = addresses.map(|text| text.parse::<IpAddr>().unwrap());
            let [node, peer, _, client, other, backend] = addresses;
            let anywhere = if node.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            know(programs, node, OWN_ADDRESS);
            know(programs, other, OWN_ADDRESS);
            know(programs, peer, PEER);
            serve(programs, [node, anywhere, backend]);
            for (at, wanted) in [
                (node, [client, node]),
                (other, [node, backend]),
                (peer, [node, backend]),
            ] {
                let frame = datagram([client, at]);
                let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &frame);
                assert_eq!(verdict, REDIRECT);
                assert_eq!(ends(&out), wanted, "{at} is asked");
            }
        }
    });
}

/// Another node has taken the packet for an external client's, and forwarded it to the node that sent it.
#[test]
fn a_nodes_own_packet_that_comes_back_is_sent_again_from_its_primary_address() {
    with_programs("packets-returned", |programs| {
        for addresses in ADDRESSES {
            let addresses = addresses.map(|text| text.parse::<IpAddr>().unwrap());
            let [node, _, _, secondary, service, backend] = addresses;
            know(programs, node, OWN_ADDRESS);
            know(programs, secondary, OWN_ADDRESS);
            let words = format!("route add local {secondary} dev lo");
            let status = Command::new("ip").args(words.split(' ')).status().unwrap();
            assert!(status.success(), "ip {words}");
            serve(programs, [node, service, backend]);
            let request = datagram([secondary, service]);
            let (verdict, mut frame) = programs.in_kernel(program::UPLINK_INGRESS, &request);
            assert_eq!((verdict, ends(&frame)), (REDIRECT, [node, service]));

            // The addresses end where the ports begin, and the datagram has no payload.
            let ports = frame.len() - 8;
            let width = if node.is_ipv4() { 4 } else { 16 };
            frame[..6].fill(0);
            frame[ports - 2 * width..ports].rotate_left(width);
            frame[ports..ports + 4].rotate_left(2);
            let (verdict, reply) = programs.in_kernel(program::UPLINK_INGRESS, &frame);
            assert_eq!((verdict, ends(&reply)), (OK, [service, secondary]));
            assert_eq!(reply[ports + 2..ports + 4], CLIENT_PORT.to_be_bytes());
        }
    });
}
