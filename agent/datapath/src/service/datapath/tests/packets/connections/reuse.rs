//! Tuples and ports that recur. No agent runs in these tests.

use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream};

use pintle_ebpf_abi::RESTRICTED;

use super::*;
use crate::service::Uplink;

/// A whole connection, which the backend closes first. Returns its port.
fn request(client: Client<'_>) -> u16 {
    let port = client.connect().unwrap();
    assert!(client.receives(port, FIN | ACK));
    assert_eq!(client.send(FIN | ACK), Some(port));
    port
}

#[test]
fn no_port_is_reused_in_time_wait_although_closed_records_are_evicted() {
    with_service("reuse-time-wait", |programs| {
        let waiting = Client::new(programs, 90_000);
        let first = waiting.connect().unwrap();
        let ports: BTreeSet<_> = (0..12_000)
            .map(|it| request(Client::new(programs, it)))
            .collect();
        assert_eq!(ports.len(), 12_000);
        assert!(entries(programs) <= 2 * PART + 2);
        assert!(waiting.talks(first));
    });
}

#[test]
fn snat_avoids_the_ports_of_connections_that_the_hosts_stack_has_just_closed() {
    with_service("reuse-host", |programs| {
        let closed = 1_024..40_000;
        for port in closed.clone() {
            let packet = Packet {
                flags: FIN | ACK,
                ports: [port, BACKEND_PORT],
                ..first_packet(NODE, BACKEND, 0)
            };
            programs.in_kernel(program::UPLINK_EGRESS, &packet.frame());
        }
        let ports = (0..5_000).map(|it| request(Client::new(programs, it)));
        let low: Vec<_> = ports.filter(|it| *it < 61_000).collect();
        assert!(low.len() > 400 && !low.iter().any(|it| closed.contains(it)));
    });
}

#[test]
fn a_node_port_without_endpoints_is_not_left_to_a_listener_of_the_host() {
    with_service("reuse-listener", |programs| {
        let uplink = Uplink::of(NODE.into()).unwrap();
        let (data_path, none) = (&programs.data_path, std::iter::empty());
        (data_path.set_addresses(
            Some(&uplink),
            &[].into(),
            none,
            &FurtherAddresses::default(),
        ))
        .unwrap();
        for (protocol, scope, name, client) in [
            (TCP, OUTSIDE, program::UPLINK_INGRESS, CLIENT),
            (UDP, OUTSIDE, program::UPLINK_INGRESS, CLIENT),
            (TCP, INSIDE, program::POD_EGRESS, OPEN),
            (UDP, INSIDE, program::POD_EGRESS, OPEN),
        ] {
            let key = FrontendKey {
                address: wire(NODE),
                port: SERVICE_PORT.to_be(),
                protocol,
                scope,
            };
            programs.serve_by(key, Frontend::default());
            let port_of = |flags| {
                let packet = Packet {
                    protocol,
                    flags,
                    ..first_packet(client, NODE, 7)
                };
                let (verdict, out) = programs.in_kernel(name, &packet.frame());
                assert_eq!((verdict, &out[30..34]), (OK, &NODE.octets()[..]));
                u16::from_be_bytes([out[36], out[37]])
            };
            if protocol == TCP {
                assert_eq!(port_of(ACK), SERVICE_PORT, "an older connection goes on");
            }
            assert_eq!(port_of(SYN), 0);
        }
    });
}

/// Both ends of a real connection in this network namespace, to a port of the node.
fn connection(port: u16) -> (TcpStream, TcpStream) {
    let up = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status();
    assert!(up.unwrap().success());
    let listener = TcpListener::bind((NODE, port)).unwrap();
    let client = TcpStream::connect((NODE, port)).unwrap();
    (client, listener.accept().unwrap().0)
}

#[test]
fn a_syn_on_the_tuple_of_the_hosts_connection_goes_to_its_socket() {
    with_service("reuse-host-syn", |programs| {
        let uplink = Uplink::of(NODE.into()).unwrap();
        let (data_path, none) = (&programs.data_path, std::iter::empty());
        (data_path.set_addresses(
            Some(&uplink),
            &[].into(),
            none,
            &FurtherAddresses::default(),
        ))
        .unwrap();
        let key = FrontendKey {
            address: wire(NODE),
            port: SERVICE_PORT.to_be(),
            protocol: TCP,
            scope: OUTSIDE,
        };
        programs.serve(key, 1, 0);
        let (client, _server) = connection(SERVICE_PORT);
        let is_translated = |port| {
            let frame = first_packet(NODE, NODE, port).frame();
            programs.in_kernel(program::UPLINK_INGRESS, &frame).1 != frame
        };
        assert!(!is_translated(client.local_addr().unwrap().port()));
        assert!(is_translated(7));
    });
}

#[test]
fn a_flood_is_bounded_and_evicts_only_unanswered_connections() {
    with_service("reuse-flood", |programs| {
        let [open, closed, unanswered, new] = [1, 2, 3, 4].map(|it| Client::new(programs, it));
        let ports = [open.connect().unwrap(), request(closed)];
        unanswered.send(SYN).unwrap();
        (0..10).for_each(|_| evict(programs));
        assert_eq!((entries(programs), used(programs)), (8 * PART + 4, 2));
        assert_eq!(unanswered.entry(), None);
        assert!(open.talks(ports[0]) && closed.talks(ports[1]) && new.connect().is_some());
    });
}

#[test]
fn a_syn_supersedes_a_closed_connection() {
    with_service("reuse-syn", |programs| {
        let client = Client::new(programs, 1);
        let (old, new) = (request(client), client.connect().unwrap());
        assert!(client.talks(new) && !client.receives(old, ACK));
        assert_eq!((entries(programs), used(programs)), (2, 2));
    });
}

/// A firewall may drop the backend's ACK, so that the client never resets the tuple.
#[test]
fn a_syn_that_meets_time_wait_is_retransmitted_from_another_port() {
    with_service("reuse-stale", |programs| {
        let client = Client::new(programs, 1);
        let port = client.send(SYN).unwrap();
        assert_eq!(client.send(SYN), Some(port));
        assert!(client.receives(port, ACK));
        assert_ne!(client.connect().unwrap(), port);
    });
}

#[test]
fn a_stray_rst_leaves_an_idle_connection_its_port_and_timeout() {
    with_service("reuse-stray", |programs| {
        let client = Client::new(programs, 1);
        let port = client.connect().unwrap();
        let mut frame = Packet {
            flags: RST,
            ..first_packet(CLIENT, EXTERNAL, client.own_port())
        }
        .frame();
        frame[38..42].copy_from_slice(&1_u32.wrapping_sub(100_000_000).to_be_bytes());
        programs.in_kernel(program::UPLINK_INGRESS, &frame);
        assert!((2..5_000).all(|it| request(Client::new(programs, it)) != port));
        tables(programs).age(TCP_TIMEOUT - 600);
        assert!(client.talks(port));
    });
}

#[test]
fn a_silent_udp_flow_expires_and_is_then_judged_by_the_source_ranges() {
    with_service("reuse-ranges", |programs| {
        let client = Client {
            protocol: UDP,
            ..Client::new(programs, 1)
        };
        let port = client.send(0).unwrap();
        let key = FrontendKey {
            address: wire(EXTERNAL),
            port: SERVICE_PORT.to_be(),
            protocol: UDP,
            scope: OUTSIDE,
        };
        programs.serve(key, 1, RESTRICTED);
        assert!(client.talks(port));
        tables(programs).age(121);
        assert_eq!(client.send(0), None);
        assert_eq!((entries(programs), used(programs)), (0, 0));
    });
}

/// Both threads send each client's SYN, as when a retransmission or a duplicate arrives on another queue.
#[test]
fn racing_cpus_give_each_connection_one_port_of_its_own() {
    with_programs("reuse-race", |programs| {
        prepare(programs);
        let open = || {
            let mut loaded = programs.data_path.inner.loaded.lock();
            let info = classifier(&mut loaded.ebpf, program::UPLINK_INGRESS)
                .unwrap()
                .info()
                .unwrap();
            drop(loaded);
            let program = SchedClassifier::from_program_info(info, "race".into()).unwrap();
            let send = |port| {
                let frame = first_packet(CLIENT, EXTERNAL, port).frame();
                let (verdict, out) = run(&frame, None, |options| program.test_run(options));
                assert_eq!(verdict, REDIRECT);
                [out[34], out[35]]
            };
            (1..=10_000).map(send).collect::<Vec<_>>()
        };
        let [one, other] = thread::scope(|scope| {
            [scope.spawn(open), scope.spawn(open)].map(|it| it.join().unwrap())
        });
        assert_eq!(one, other);
        assert_eq!(
            (BTreeSet::from_iter(one).len(), entries(programs)),
            (10_000, 20_000)
        );
    });
}
