//! The ports that SNAT has for one backend.

use std::collections::BTreeSet;

use pintle_ebpf_abi::link::WIREGUARD_PORT;
use pintle_ebpf_abi::{FIRST_PORT, OVERLAY_PORT};

use super::*;

/// As many as the eviction queue holds; the connections stay unanswered.
const CLIENTS: u16 = 28_000;

#[test]
fn snat_uses_all_ports_from_1024_but_those_of_the_node() {
    with_programs("packets-ports", |programs| {
        let at = |address, port: u16| FrontendKey {
            address: wire(address),
            port: port.to_be(),
            protocol: UDP,
            scope: OUTSIDE,
        };
        programs.serve(at(EXTERNAL, SERVICE_PORT), 1, 0);
        let own: Vec<u16> = (30_000..30_050).chain(62_000..62_050).collect();
        for port in &own {
            programs.serve(at(NODE, *port), 2, 0);
        }
        let open = |port| {
            let packet = Packet {
                protocol: UDP,
                ..first_packet(CLIENT, EXTERNAL, port)
            };
            let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
            assert_eq!(verdict, REDIRECT, "client {port}");
            u16::from_be_bytes([out[34], out[35]])
        };
        let ports: Vec<u16> = (1_024..1_024 + CLIENTS).map(open).collect();
        assert!(ports[..500].iter().all(|port| *port >= FIRST_PORT));
        let ports = BTreeSet::from_iter(ports);
        assert_eq!(ports.len(), usize::from(CLIENTS));
        assert!((1_024..1_100).contains(ports.first().unwrap()));
        let reserved = own.iter().chain(&[OVERLAY_PORT, WIREGUARD_PORT]);
        assert_eq!(reserved.copied().find(|it| ports.contains(it)), None);
    });
}
