//! When an external client gets another backend: after the affinity timeout, and on a reused source port.

use std::collections::BTreeSet;

use pintle_ebpf_abi::table::Table as Kind;
use pintle_ebpf_abi::{Affinity, AffinityKey, IN_TURNS};

use super::super::sockets::{evict, limit};
use super::*;

const FIN: u8 = 0x01;
const RST: u8 = 0x04;
/// Backends are at 10.244.8.2 and the following addresses.
const BACKENDS: u8 = 3;

/// Serves [`EXTERNAL`] with [`BACKENDS`] backends on the other node.
fn serve(programs: &Programs, flags: u32, affinity: u32) {
    let key = FrontendKey {
        address: wire(EXTERNAL),
        port: SERVICE_PORT.to_be(),
        protocol: TCP,
        scope: OUTSIDE,
    };
    let frontend = Frontend {
        service: 1,
        count: BACKENDS.into(),
        flags,
        affinity,
        ..Frontend::default()
    };
    programs.serve_by(key, frontend);
    let mut loaded = programs.data_path.inner.loaded.lock();
    for slot in 1..BACKENDS {
        let key = BackendKey {
            service: 1,
            slot: slot.into(),
        };
        let backend = Backend {
            address: wire(Ipv4Addr::new(10, 244, 8, 2 + slot)),
            port: BACKEND_PORT.to_be(),
            flags: 0,
        };
        let backends = &mut loaded.maps.backends;
        backends
            .insert(&key.to_bytes(), &backend.to_bytes(), 0)
            .unwrap();
    }
}

/// Sends a segment from the client. Returns the last byte of its backend's address, and its source port there.
fn send(programs: &Programs, port: u16, flags: u8) -> (u8, u16) {
    let packet = Packet {
        flags,
        ..first_packet(CLIENT, EXTERNAL, port)
    };
    let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
    assert_eq!(verdict, REDIRECT);
    (out[33], u16::from_be_bytes([out[34], out[35]]))
}

/// Sends a segment from the backend that [`send`] has returned.
fn reply(programs: &Programs, (host, port): (u8, u16), flags: u8) {
    let packet = Packet {
        flags,
        ports: [BACKEND_PORT, port],
        ..first_packet(Ipv4Addr::new(10, 244, 8, host), NODE, 0)
    };
    let (_, out) = programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
    assert_eq!(out[30..34], CLIENT.octets());
}

type Affinities = aya::maps::HashMap<MapData, [u8; 16], [u8; 24]>;

/// The pinned map, and the key of the client's entry in it.
fn affinities(programs: &Programs) -> (Affinities, [u8; 16]) {
    let pin = pins::of(&programs.data_path.inner.bpffs_dir, map::AFFINITIES);
    let map = Map::from_map_data(MapData::from_pin(pin).unwrap()).unwrap();
    let key = AffinityKey {
        client: 1 << 63 | u64::from(wire(CLIENT)),
        service: 1,
        flags: 0,
    };
    (map.try_into().unwrap(), key.to_bytes())
}

/// Backdates the client's last connection to the boot of the machine.
fn expire(programs: &Programs) {
    let (mut map, key) = affinities(programs);
    let affinity = Affinity {
        seen: 0,
        ..Affinity::from_bytes(map.get(&key, 0).unwrap())
    };
    map.insert(&key, &affinity.to_bytes(), 0).unwrap();
}

#[test]
fn a_hashed_client_gets_other_backends_only_after_the_affinity_timeout() {
    with_programs("packets-affinity", |programs| {
        serve(programs, HASHED, 3_600);
        let backend = |port| send(programs, port, SYN).0;
        let first = backend(1);
        assert!((2..40).all(|port| backend(port) == first));
        // Another node, which has no entry for the client, agrees.
        for port in 40..60 {
            let (mut map, key) = affinities(programs);
            map.remove(&key).unwrap();
            let tables = Tables::at(programs.data_path.bpffs_dir());
            tables.open(Kind::Affinities).unwrap().remove(&key).unwrap();
            assert_eq!(backend(port), first);
        }

        serve(programs, HASHED, 1);
        let mut seen = BTreeSet::new();
        for port in 100..140 {
            expire(programs);
            seen.insert(backend(port));
        }
        assert_eq!(seen.len(), usize::from(BACKENDS));
        serve(programs, HASHED, 3_600);
        let last = backend(140);
        assert!((141..180).all(|port| backend(port) == last));
    });
}

#[test]
fn a_client_keeps_its_backend_after_a_flood_of_others() {
    with_programs("packets-affinity-flood", |programs| {
        serve(programs, IN_TURNS, 3_600);
        let first = send(programs, 1, SYN).0;
        limit(&programs.data_path, Kind::Affinities, 8);
        for port in 2..30 {
            let other = first_packet(Ipv4Addr::new(203, 0, 113, port), EXTERNAL, 1);
            let (verdict, _) = programs.in_kernel(program::UPLINK_INGRESS, &other.frame());
            assert_eq!(verdict, REDIRECT, "clients without room are served");
            evict::<16, 24>(&programs.data_path, map::AFFINITIES);
            assert_eq!(send(programs, port.into(), SYN).0, first);
        }
    });
}

#[test]
fn a_reused_source_port_is_load_balanced_once_its_connection_is_closed() {
    with_programs("packets-reused", |programs| {
        serve(programs, IN_TURNS, 0);
        let connect = |port| {
            let backend = send(programs, port, SYN);
            assert_eq!(send(programs, port, SYN), backend, "a retransmission");
            reply(programs, backend, SYN | ACK);
            assert_eq!(send(programs, port, ACK), backend);
            backend
        };
        let close = |port, backend| {
            reply(programs, backend, FIN | ACK);
            assert_eq!(send(programs, port, FIN | ACK), backend);
        };
        for (port, is_reset) in [(1, false), (2, true)] {
            let first = connect(port);
            assert_eq!(send(programs, port, SYN), first, "the connection is open");
            if is_reset {
                assert_eq!(send(programs, port, RST), first);
            } else {
                close(port, first);
            }
            let second = send(programs, port, SYN);
            assert_ne!(second.0, first.0);
            assert_eq!(send(programs, port, SYN), second);
            assert_eq!(send(programs, port, ACK), second);
        }

        serve(programs, IN_TURNS, 3_600);
        let first = connect(3);
        close(3, first);
        let second = connect(3);
        assert_eq!(second.0, first.0);
        assert_ne!(second.1, first.1, "the backend has the port in TIME_WAIT");
        close(3, second);
        serve(programs, IN_TURNS, 1);
        expire(programs);
        assert_ne!(send(programs, 3, SYN).0, first.0);
    });
}

#[test]
fn a_dsr_client_keeps_its_backend_when_the_hash_changes_and_a_looping_syn_gets_snat() {
    with_programs("packets-affinity-dsr", |programs| {
        serve(programs, HASHED | DIRECT, 3_600);
        let untranslated = |port| (EXTERNAL.octets()[3], port);
        assert_eq!(send(programs, 1, SYN), untranslated(1));
        let (mut map, key) = affinities(programs);
        let hashed = Affinity::from_bytes(map.get(&key, 0).unwrap());
        // As if an earlier table had selected another backend.
        let other = 2 + (hashed.address.to_ne_bytes()[3] - 1) % BACKENDS;
        let address = wire(Ipv4Addr::new(10, 244, 8, other));
        map.insert(&key, &Affinity { address, ..hashed }.to_bytes(), 0)
            .unwrap();
        assert!((2..20).all(|port| send(programs, port, SYN) == untranslated(port)));
        assert!((0..64).any(|_| send(programs, 20, SYN).0 == other));

        expire(programs);
        serve(programs, HASHED | DIRECT, 1);
        assert!((0..8).all(|_| send(programs, 21, SYN) == untranslated(21)));
        assert_eq!(
            Affinity::from_bytes(map.get(&key, 0).unwrap()).address,
            hashed.address
        );
    });
}
