//! Packets that no honest machine sends, and those that they do: run by the programs themselves, without
//! an interface that they come from (`BPF_PROG_TEST_RUN`).

mod affinity;
mod big_tcp;
mod connections;
mod damaged;
mod direct;
mod fail_closed;
mod fast_paths;
mod kept;
mod links;
mod pods;
mod ports;
mod untranslated;

use std::process::Command;
use std::thread;

use aya::maps::{Map, RingBuf};
use aya::programs::{ProgramError, SchedClassifier, TestRun as _, Xdp};
use aya::{TestRunOptions, TestRunResult};
use pintle_ebpf_abi::{
    DIRECT, ELSEWHERE, EXTERNAL as EXTERNAL_ADDRESS, FOLLOWED_UNTIL, Flow, FlowEvent, FlowKey,
    HASHED, INSIDE, NODE_ADDRESS, OPENED, OUTSIDE, OWN as OWN_ADDRESS, Pod, REFUSED, Reason,
    THROUGH,
};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestCaseError, TestRunner};

use super::*;
use crate::service::testing::TestNode;

const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);
/// On another node, whose address is on the link.
const BACKEND: Ipv4Addr = Ipv4Addr::new(10, 244, 8, 2);
const POD: Ipv4Addr = Ipv4Addr::new(10, 244, 7, 2);
/// A pod without policies.
const OPEN: Ipv4Addr = Ipv4Addr::new(10, 244, 7, 3);
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 7, 7);
const SERVICE_PORT: u16 = 81;
const EXTERNAL: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
const CLIENT_PORT: u16 = 40_000;
const NODE_PORT: u16 = 30_080;
const BACKEND_PORT: u16 = 80;
const SOURCE_PORT: u16 = 61_234;
const NEIGHBOUR: [u8; 6] = [2, 0, 0, 0, 0, 2];
const OWN: [u8; 6] = [2, 0, 0, 0, 0, 1];
const PASS: u32 = 2;
const TRANSMIT: u32 = 3;
/// `TC_ACT_UNSPEC`: the programs of others behind, and then the stack, get the packet.
const OK: u32 = u32::MAX;
const SHOT: u32 = 2;
const REDIRECT: u32 = 7;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const MORE: u16 = 0x2000;
const OFFSET: u16 = 0x1fff;

/// A link with neighbours whose addresses are known, so that no frame has to wait for one.
const LINK: [&str; 7] = [
    "link set lo up",
    "link add uplink address 02:00:00:00:00:01 type veth peer name far",
    "link set far up",
    "link set uplink up",
    "address add 192.0.2.1/24 dev uplink",
    "neighbour add 192.0.2.2 lladdr 02:00:00:00:00:02 dev uplink nud permanent",
    "route add 10.244.8.0/24 via 192.0.2.2",
];

/// A packet from the client to the node port.
#[derive(Clone, Debug)]
struct Packet {
    receiver: [u8; 6],
    source: Ipv4Addr,
    destination: Ipv4Addr,
    ports: [u16; 2],
    protocol: u8,
    /// Of TCP.
    flags: u8,
    /// Words of IP options.
    options: u8,
    id: u16,
    fragment: u16,
    payload: Vec<u8>,
}

impl Packet {
    fn frame(&self) -> Vec<u8> {
        let mut carried = self.payload.clone();
        if self.fragment & OFFSET == 0 {
            let mut header = [self.ports[0].to_be_bytes(), self.ports[1].to_be_bytes()].concat();
            if self.protocol == TCP {
                // Without options.
                let numbers = [0, 0, 0, u8::from(self.flags & SYN == 0), 0, 0, 0, 1];
                header.extend(numbers);
                header.extend([0x50, self.flags, 0xff, 0xff, 0, 0, 0, 0]);
            } else {
                header.extend(length(8 + self.payload.len()).to_be_bytes());
                header.extend([0, 0]);
            }
            header.append(&mut carried);
            carried = header;
            let at = checksum_of(self.protocol);
            let sum = match checksum(&[&self.pseudo(carried.len()), &carried]) {
                // Of a datagram that means that there is none.
                0 if self.protocol == UDP => u16::MAX,
                sum => sum,
            };
            carried[at..at + 2].copy_from_slice(&sum.to_be_bytes());
        }
        let header_length = 20 + 4 * usize::from(self.options);
        let mut header = vec![0x45 + self.options, 0];
        header.extend(length(header_length + carried.len()).to_be_bytes());
        header.extend(self.id.to_be_bytes());
        header.extend(self.fragment.to_be_bytes());
        header.extend([64, self.protocol, 0, 0]);
        header.extend(self.source.octets());
        header.extend(self.destination.octets());
        // No operation.
        header.resize(header_length, 1);
        let sum = checksum(&[&header]);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        [&self.receiver[..], &NEIGHBOUR, &[8, 0], &header, &carried].concat()
    }

    fn pseudo(&self, carried: usize) -> Vec<u8> {
        let mut bytes = [self.source.octets(), self.destination.octets()].concat();
        bytes.extend([0, self.protocol]);
        bytes.extend(length(carried).to_be_bytes());
        bytes
    }

    /// As it leaves for the backend.
    fn translated(&self) -> Self {
        Self {
            source: NODE,
            destination: BACKEND,
            ports: [SOURCE_PORT, BACKEND_PORT],
            ..self.clone()
        }
    }
}

/// What opens a connection to a Service.
fn first_packet(source: Ipv4Addr, destination: Ipv4Addr, port: u16) -> Packet {
    Packet {
        receiver: [0; 6],
        source,
        destination,
        ports: [port, SERVICE_PORT],
        protocol: TCP,
        flags: SYN,
        options: 0,
        id: 0,
        fragment: 0,
        payload: Vec::new(),
    }
}

fn length(bytes: usize) -> u16 {
    u16::try_from(bytes).unwrap()
}

/// Where the checksum is.
fn checksum_of(protocol: u8) -> usize {
    if protocol == TCP { 16 } else { 6 }
}

fn checksum(parts: &[&[u8]]) -> u16 {
    u16::from_be_bytes(crate::network::checksum::checksum(&parts.concat()))
}

/// The frame of an ICMP error about a packet without options.
fn error([from, to]: [Ipv4Addr; 2], quoted: &Packet) -> Vec<u8> {
    // Too big for a link with 1280 bytes.
    let mut carried = vec![3, 4, 0, 0, 0, 0, 5, 0];
    carried.extend(&quoted.frame()[14..14 + 28]);
    let sum = checksum(&[&carried]);
    carried[2..4].copy_from_slice(&sum.to_be_bytes());
    let [high, low] = length(20 + carried.len()).to_be_bytes();
    let mut header = vec![0x45, 0, high, low, 0, 0, 0, 0, 64, ICMP, 0, 0];
    header.extend([from.octets(), to.octets()].concat());
    let sum = checksum(&[&header]);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    [&[0; 6][..], &NEIGHBOUR, &[8, 0], &header, &carried].concat()
}

/// A header of IPv6 before so many bytes.
fn header6(ends: [Ipv6Addr; 2], carried: usize, protocol: u8) -> Vec<u8> {
    let [high, low] = length(carried).to_be_bytes();
    let ends = ends.map(|end| end.octets()).concat();
    [vec![0x60, 0, 0, 0, high, low, protocol, 64], ends].concat()
}

/// The frame of an ICMPv6 error about a datagram between `quoted` and these ports.
fn error6([from, to]: [Ipv6Addr; 2], quoted: [Ipv6Addr; 2], ports: [u16; 2]) -> Vec<u8> {
    let ports = ports.map(u16::to_be_bytes).concat();
    // Too big for a link with 1280 bytes.
    let mut carried = vec![2, 0, 0, 0, 0, 0, 5, 0];
    carried.extend([header6(quoted, 8, UDP), ports, vec![0, 8, 1, 2]].concat());
    let [high, low] = length(carried.len()).to_be_bytes();
    let pseudo = [from.octets(), to.octets()].concat();
    let sum = checksum(&[&pseudo, &[0, 0, high, low, 0, 0, 0, ICMPV6], &carried]);
    carried[2..4].copy_from_slice(&sum.to_be_bytes());
    let link = [&[0; 6][..], &NEIGHBOUR, &[0x86, 0xdd]].concat();
    [link, header6([from, to], carried.len(), ICMPV6), carried].concat()
}

/// A frame without what differs between two that mean the same: hardware addresses, time to live and the
/// header's checksum, which must be right.
fn essence(frame: &[u8]) -> Vec<u8> {
    let header = 4 * usize::from(frame[14] & 0xf);
    assert_eq!(
        checksum(&[&frame[14..14 + header]]),
        0,
        "the header's checksum"
    );
    let mut rest = frame[14..].to_vec();
    rest[8] = 0;
    rest[10..12].fill(0);
    rest
}

fn packet() -> impl Strategy<Value = Packet> {
    let payload = prop::collection::vec(any::<u8>(), 0..200);
    (any::<bool>(), any::<u16>(), 0_u8..=10, payload).prop_map(|(is_tcp, id, options, payload)| {
        Packet {
            receiver: OWN,
            source: CLIENT,
            destination: NODE,
            ports: [CLIENT_PORT, NODE_PORT],
            protocol: if is_tcp { TCP } else { UDP },
            flags: ACK,
            options,
            id,
            fragment: 0,
            payload,
        }
    })
}

/// The programs, in a network namespace of their own.
struct Programs {
    data_path: DataPath,
    uplink: u32,
}

impl Programs {
    fn open(node: &TestNode) -> Self {
        let netns = pintle_lab::Netns::bare().unwrap();
        netns.enter().unwrap();
        netns.sysctl("ipv4/ip_forward", "1").unwrap();
        netns.ip(&LINK.join("\n")).unwrap();
        let data_path = DataPath::open(&node.config()).unwrap();
        let mut loaded = data_path.inner.loaded.lock();
        for protocol in [TCP, UDP] {
            let key = FlowKey {
                source: wire(CLIENT),
                destination: wire(NODE),
                source_port: CLIENT_PORT.to_be(),
                destination_port: NODE_PORT.to_be(),
                protocol: protocol.into(),
            };
            let flow = Flow {
                source: wire(NODE),
                destination: wire(BACKEND),
                source_port: SOURCE_PORT.to_be(),
                destination_port: BACKEND_PORT.to_be(),
                flags: THROUGH,
            };
            track(&data_path, key, flow);
        }
        loaded.maps.slots.prepare_policies().unwrap();
        loaded.maps.slots.prepare_affinity().unwrap();
        // Isolated, so that its packets are looked at from all sides.
        let pod = Pod {
            ifindex: 1,
            ingress: 1,
            egress: 1,
            ..Pod::default()
        };
        let pods = &mut loaded.maps.pods;
        pods.insert(&wire(POD), &pod.to_bytes(), 0).unwrap();
        let pod = Pod {
            ifindex: 1,
            ..Pod::default()
        };
        pods.insert(&wire(OPEN), &pod.to_bytes(), 0).unwrap();
        for name in [program::UPLINK_XDP, program::UPLINK_XDP_VETH] {
            driver_program(&mut loaded.ebpf, name).load().unwrap();
        }
        drop(loaded);
        Self {
            data_path,
            uplink: nix::net::if_::if_nametoindex("uplink").unwrap(),
        }
    }

    /// Has a Service at an address, with one endpoint on the other node.
    fn serve(&self, key: FrontendKey, service: u32, flags: u32) {
        let frontend = Frontend {
            service,
            count: 1,
            flags,
            ..Frontend::default()
        };
        self.serve_by(key, frontend);
    }

    /// The same with as many of them as are said: one at most.
    fn serve_by(&self, key: FrontendKey, frontend: Frontend) {
        let service = frontend.service;
        let slot = BackendKey { service, slot: 0 };
        let backend = Backend {
            address: wire(BACKEND),
            port: BACKEND_PORT.to_be(),
            flags: 0,
        };
        let mut loaded = self.data_path.inner.loaded.lock();
        let maps = &mut loaded.maps;
        maps.node.set(NODE_ADDRESS, &wire(NODE), 0).unwrap();
        let (backends, frontends) = (&mut maps.backends, &mut maps.frontends);
        backends
            .insert(&slot.to_bytes(), &backend.to_bytes(), 0)
            .unwrap();
        frontends
            .insert(&key.to_bytes(), &frontend.to_bytes(), 0)
            .unwrap();
    }

    /// Has a pod ask a Service, and answers the packet as the endpoint gets it.
    fn ask(&self, asked: &Packet) -> Result<Packet, TestCaseError> {
        for (protocol, service) in [(TCP, 1), (UDP, 2)] {
            let key = FrontendKey {
                address: wire(asked.destination),
                port: asked.ports[1].to_be(),
                protocol,
                scope: INSIDE,
            };
            self.serve(key, service, 0);
        }
        let (verdict, out) = self.in_kernel(program::POD_EGRESS, &asked.frame());
        // Whole packets go to the other node at once.
        let goes = if asked.fragment == 0 { REDIRECT } else { OK };
        prop_assert_eq!(verdict, goes);
        let ports = 34 + 4 * usize::from(asked.options);
        let port = u16::from_be_bytes([out[ports], out[ports + 1]]);
        let is_kept = asked.protocol == UDP && port == asked.ports[0];
        prop_assert!(
            is_kept || port >= 61_000,
            "{} is one that sockets choose",
            port
        );
        let wanted = Packet {
            destination: BACKEND,
            ports: [port, BACKEND_PORT],
            ..asked.clone()
        };
        prop_assert_eq!(essence(&out), essence(&wanted.frame()));
        Ok(wanted)
    }

    /// What the program in the driver says of a frame, and makes of it.
    fn in_driver(&self, frame: &[u8]) -> (u32, Vec<u8>) {
        let mut loaded = self.data_path.inner.loaded.lock();
        let program = driver_program(&mut loaded.ebpf, program::UPLINK_XDP);
        // `struct xdp_md`.
        let end = u32::try_from(frame.len()).unwrap();
        let context = [0, end, 0, self.uplink, 0, 0]
            .map(u32::to_ne_bytes)
            .concat();
        run(frame, Some(&context), |options| program.test_run(options))
    }

    /// The same behind it.
    fn in_kernel(&self, name: &'static str, frame: &[u8]) -> (u32, Vec<u8>) {
        let mut loaded = self.data_path.inner.loaded.lock();
        let program: &mut SchedClassifier = classifier(&mut loaded.ebpf, name).unwrap();
        run(frame, None, |options| program.test_run(options))
    }
}

/// Gives the flow an established record whose sequence numbers are unknown.
fn track(data_path: &DataPath, key: FlowKey, flow: Flow) {
    use pintle_ebpf_abi::conntrack::CURRENT;
    use pintle_ebpf_abi::table::{Table, Tracked, UNOWNED};

    let flags = flow.flags | CURRENT | pintle_ebpf_abi::ESTABLISHED;
    let reply = Flow {
        source: key.destination,
        destination: key.source,
        source_port: key.destination_port,
        destination_port: key.source_port,
        flags,
    };
    let directions = [
        (flow.reverse(key.protocol), reply),
        (key, Flow { flags, ..flow }),
    ];
    let tables = Tables::at(&data_path.inner.bpffs_dir);
    let mut table = tables.open(Table::Connections).unwrap();
    for (key, value) in directions {
        let entry = Tracked {
            value,
            expires: crate::sys::clock::monotonic_seconds().unwrap() + 3_600,
            owner: UNOWNED,
        };
        table.insert(&key, &entry).unwrap();
    }
}

fn serve_external(programs: &Programs) {
    let key = FrontendKey {
        address: wire(EXTERNAL),
        port: SERVICE_PORT.to_be(),
        protocol: TCP,
        scope: OUTSIDE,
    };
    programs.serve(key, 1, 0);
}

fn driver_program<'a>(ebpf: &'a mut Ebpf, name: &str) -> &'a mut Xdp {
    ebpf.program_mut(name).unwrap().try_into().unwrap()
}

fn run(
    frame: &[u8],
    context: Option<&[u8]>,
    run: impl FnOnce(TestRunOptions<'_>) -> Result<TestRunResult, ProgramError>,
) -> (u32, Vec<u8>) {
    let mut out = vec![0; frame.len() + 256];
    let result = run(TestRunOptions {
        data_in: Some(frame),
        data_out: Some(&mut out),
        ctx_in: context,
        ..TestRunOptions::default()
    });
    let result = result.unwrap();
    out.truncate(result.data_size_out as usize);
    (result.return_value, out)
}

/// Runs a test on a thread that has a network of its own.
fn with_programs(name: &str, test: impl FnOnce(&Programs) + Send) {
    let Some(node) = TestNode::new(name) else {
        return;
    };
    thread::scope(|scope| {
        let node = &node;
        let tested = scope.spawn(move || test(&Programs::open(node)));
        tested.join().unwrap();
    });
}

/// Tries the property there.
fn check<T: std::fmt::Debug + Send>(
    name: &str,
    strategy: impl Strategy<Value = T> + Send,
    property: fn(&Programs, T) -> Result<(), TestCaseError>,
) {
    with_programs(name, move |programs| {
        check_each(&strategy, |value| property(programs, value));
    });
}

/// Tries a property with many values.
fn check_each<T: std::fmt::Debug>(
    strategy: &impl Strategy<Value = T>,
    property: impl Fn(T) -> Result<(), TestCaseError>,
) {
    let config = Config {
        cases: 2_000,
        failure_persistence: None,
        ..Config::default()
    };
    TestRunner::new(config).run(strategy, property).unwrap();
}

#[test]
fn what_goes_on_to_another_node_has_right_checksums() {
    check("packets-on", packet(), |programs, packet| {
        let frame = packet.frame();
        let wanted = essence(&packet.translated().frame());
        let (verdict, out) = programs.in_driver(&frame);
        let carried = frame.len() - 34;
        let sum = !checksum(&[&packet.pseudo(carried)]);
        let at = 34 + checksum_of(packet.protocol);
        let looks_unfinished = frame[at..at + 2] == sum.to_be_bytes();
        if packet.options > 0 || looks_unfinished {
            prop_assert_eq!(verdict, PASS);
            prop_assert_eq!(&out, &frame);
        } else {
            prop_assert_eq!(verdict, TRANSMIT);
            prop_assert_eq!(&out[..12], &[NEIGHBOUR, OWN].concat()[..]);
            prop_assert_eq!(out[22], 63, "one router more");
            prop_assert_eq!(essence(&out), wanted.clone());
        }
        // Behind the driver it is the loopback interface's.
        let packet = Packet {
            receiver: [0; 6],
            ..packet
        };
        let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
        prop_assert_eq!(verdict, REDIRECT);
        prop_assert_eq!(essence(&out), wanted);
        Ok(())
    });
}

#[test]
fn an_error_of_ipv6_is_about_the_packet_that_its_sender_knows() {
    let strategy = (any::<bool>(), any::<[u16; 2]>());
    check(
        "packets-errors",
        strategy,
        |programs, (is_receivers, ports)| {
            let addresses = [
                "fd00::1",
                "fd00::2",
                "2001:db8::9",
                "2001:db8::1",
                "2001:db8::7",
            ];
            let [node, backend, client, service, router] =
                addresses.map(|text| text.parse::<Ipv6Addr>().unwrap());
            let aliases = programs.data_path.aliases();
            let wire = |address: Ipv6Addr| aliases.wire(address.into());
            let answer = FlowKey {
                source: wire(backend),
                destination: wire(node),
                source_port: ports[1].to_be(),
                destination_port: ports[0].to_be(),
                protocol: UDP.into(),
            };
            let flow = Flow {
                source: wire(service),
                destination: wire(client),
                source_port: NODE_PORT.to_be(),
                destination_port: CLIENT_PORT.to_be(),
                flags: 0,
            };
            let mut loaded = programs.data_path.inner.loaded.lock();
            let named = [
                answer.source,
                answer.destination,
                flow.source,
                flow.destination,
            ];
            loaded.maps.aliases.write(&aliases, named).unwrap();
            track(&programs.data_path, answer, flow);
            drop(loaded);
            let (sender, known) = if is_receivers {
                (backend, service)
            } else {
                (router, router)
            };
            let frame = error6([sender, node], [node, backend], ports);
            let wanted = error6([known, client], [client, service], [CLIENT_PORT, NODE_PORT]);
            let (verdict, out) = programs.in_kernel(program::UPLINK_EGRESS, &frame);
            prop_assert_eq!(verdict, OK);
            prop_assert_eq!(out, wanted);
            Ok(())
        },
    );
}

/// As when the router changes its mind about the way.
#[test]
fn a_connection_that_came_by_another_node_goes_on_with_direct_server_return() {
    check("packets-moved", packet(), |programs, packet| {
        for (port, service, flags) in [(81_u16, 1_u32, DIRECT), (82, 2, 0)] {
            let key = FrontendKey {
                address: wire(EXTERNAL),
                port: port.to_be(),
                protocol: TCP,
                scope: OUTSIDE,
            };
            programs.serve(key, service, flags);
            let client_port = packet.id.max(1);
            let packet = Packet {
                receiver: [0; 6],
                destination: EXTERNAL,
                ports: [client_port, port],
                protocol: TCP,
                ..packet.clone()
            };
            let refused = Packet {
                destination: NODE,
                ports: [client_port, 0],
                ..packet.clone()
            };
            let (verdict, wanted) = if flags == DIRECT {
                (REDIRECT, &packet)
            } else {
                (OK, &refused)
            };
            let (said, out) = programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
            prop_assert_eq!(said, verdict);
            prop_assert_eq!(essence(&out), essence(&wanted.frame()));
            let loaded = programs.data_path.inner.loaded.lock();
            let count = loaded.maps.counts.get(&service, 0);
            prop_assert!(count.is_err(), "it is no new connection");
        }
        Ok(())
    });
}

/// Else it would go from node to node until one of them chose an endpoint of its own.
#[test]
fn a_node_leaves_the_answer_only_to_one_that_finds_the_same_endpoint() {
    with_programs("packets-alike", |programs| {
        let key = FrontendKey {
            address: wire(EXTERNAL),
            port: SERVICE_PORT.to_be(),
            protocol: TCP,
            scope: OUTSIDE,
        };
        for (number, count, flags, receiver) in [
            (1, 1, DIRECT, EXTERNAL),
            (2, 2, DIRECT | HASHED, EXTERNAL),
            (3, 2, DIRECT, BACKEND),
        ] {
            let frontend = Frontend {
                service: 1,
                count,
                flags,
                ..Frontend::default()
            };
            programs.serve_by(key, frontend);
            let frame = first_packet(CLIENT, EXTERNAL, number).frame();
            let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &frame);
            assert_eq!(verdict, REDIRECT);
            assert_eq!(out[30..34], receiver.octets(), "{count} endpoints, {flags}");
        }
    });
}

/// A load balancer's clients try the next node, and would not if they were refused.
#[test]
fn who_is_to_find_an_endpoint_here_gets_no_answer_where_only_others_have_one() {
    with_programs("packets-elsewhere", |programs| {
        let at = |address, scope| FrontendKey {
            address: wire(address),
            port: SERVICE_PORT.to_be(),
            protocol: TCP,
            scope,
        };
        for (name, key, client, service) in [
            (
                program::UPLINK_INGRESS,
                at(EXTERNAL, OUTSIDE),
                CLIENT,
                EXTERNAL,
            ),
            (program::POD_EGRESS, at(SERVICE, INSIDE), OPEN, SERVICE),
        ] {
            let frame = first_packet(client, service, CLIENT_PORT).frame();
            for (flags, wanted) in [(0, OK), (ELSEWHERE, SHOT)] {
                let frontend = Frontend {
                    flags,
                    ..Frontend::default()
                };
                programs.serve_by(key, frontend);
                let (verdict, out) = programs.in_kernel(name, &frame);
                assert_eq!(verdict, wanted);
                assert_eq!(out == frame, wanted == SHOT, "a refusal is the node's");
            }
        }
    });
}

#[test]
fn a_checksum_that_is_left_to_the_interface_is_not_touched_in_the_driver() {
    check("packets-unfinished", packet(), |programs, packet| {
        let packet = Packet {
            options: 0,
            ..packet
        };
        let mut frame = packet.frame();
        let sum = !checksum(&[&packet.pseudo(frame.len() - 34)]);
        let at = 34 + checksum_of(packet.protocol);
        frame[at..at + 2].copy_from_slice(&sum.to_be_bytes());
        let (verdict, out) = programs.in_driver(&frame);
        prop_assert_eq!(verdict, PASS);
        prop_assert_eq!(out, frame);
        Ok(())
    });
}

#[test]
fn later_fragments_go_where_the_first_one_went() {
    check("packets-fragments", packet(), |programs, packet| {
        let fragment = |fragment, payload: &[u8]| Packet {
            receiver: [0; 6],
            protocol: UDP,
            fragment,
            payload: payload.to_vec(),
            ..packet.clone()
        };
        let unknown = Packet {
            id: !packet.id,
            ..fragment(7, &packet.payload)
        };
        let parts = [fragment(MORE, &[1; 16]), fragment(3, &packet.payload)];
        for part in parts {
            let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &part.frame());
            prop_assert_eq!(verdict, REDIRECT);
            prop_assert_eq!(essence(&out), essence(&part.translated().frame()));
            let driver = Packet {
                receiver: OWN,
                ..part
            };
            prop_assert_eq!(programs.in_driver(&driver.frame()).0, PASS);
        }
        // Both ids come by in the end, and then the first fragment may have as well.
        let frame = unknown.frame();
        let (verdict, out) = programs.in_kernel(program::UPLINK_INGRESS, &frame);
        prop_assert!(verdict == REDIRECT || verdict == OK && out == frame);
        Ok(())
    });
}

#[test]
fn connections_are_told_of_once_while_somebody_follows() {
    with_programs("packets-told", |programs| {
        let pinned = |map| {
            let pin = pins::of(&programs.data_path.inner.bpffs_dir, map);
            Map::from_map_data(MapData::from_pin(pin).unwrap()).unwrap()
        };
        let mut ring = RingBuf::try_from(pinned(map::FLOW_EVENTS)).unwrap();
        let mut told = || -> Vec<FlowEvent> {
            let next = || {
                ring.next()
                    .map(|item| FlowEvent::from_slice(&item).unwrap())
            };
            std::iter::from_fn(next).collect()
        };
        programs.ask(&first_packet(OPEN, SERVICE, 2_001)).unwrap();
        assert_eq!(told(), [], "nobody follows");
        let mut followed = Array::<_, u64>::try_from(pinned(map::FOLLOWED)).unwrap();
        followed.set(FOLLOWED_UNTIL, &u64::MAX, 0).unwrap();

        let asked = first_packet(OPEN, SERVICE, 2_002);
        for _ in 0..2 {
            programs.ask(&asked).unwrap();
        }
        let [event] = told()[..] else {
            panic!("the second one is the first one again");
        };
        let ends = (event.source, event.destination, event.endpoint);
        assert_eq!(ends, (wire(OPEN), wire(SERVICE), wire(BACKEND)));
        let ports = [
            event.source_port,
            event.destination_port,
            event.endpoint_port,
        ];
        assert_eq!(ports.map(u16::from_be), [2_002, SERVICE_PORT, BACKEND_PORT]);
        assert_eq!((event.kind, event.protocol), (OPENED, TCP.into()));

        // From outside, to a Service that has an endpoint, and to one that has none.
        let key = |port: u16| FrontendKey {
            address: wire(EXTERNAL),
            port: port.to_be(),
            protocol: TCP,
            scope: OUTSIDE,
        };
        programs.serve(key(SERVICE_PORT), 1, 0);
        let empty = Frontend {
            service: 9,
            ..Frontend::default()
        };
        let mut loaded = programs.data_path.inner.loaded.lock();
        let frontends = &mut loaded.maps.frontends;
        let empty_port = SERVICE_PORT + 1;
        frontends
            .insert(&key(empty_port).to_bytes(), &empty.to_bytes(), 0)
            .unwrap();
        drop(loaded);
        let kinds = |events: Vec<FlowEvent>| -> Vec<(u16, u16, u32)> {
            let kinds = events.iter();
            let kinds = kinds.map(|event| (event.kind, event.reason, event.endpoint));
            kinds.collect()
        };
        for port in [SERVICE_PORT, empty_port] {
            let packet = Packet {
                ports: [1, port],
                ..first_packet(CLIENT, EXTERNAL, 1)
            };
            programs.in_kernel(program::UPLINK_INGRESS, &packet.frame());
        }
        let lack = Reason::NoEndpoints as u16;
        let wanted = [(OPENED, 0, wire(BACKEND)), (REFUSED, lack, 0)];
        assert_eq!(kinds(told()), wanted);

        // To a pod with policies, which let nobody in, and then everybody.
        let enter = |port| {
            let frame = first_packet(CLIENT, POD, port).frame();
            programs.in_kernel(program::POD_INGRESS, &frame).0
        };
        assert_eq!(enter(1), SHOT);
        let open = Pod {
            ifindex: 1,
            egress: 1,
            ..Pod::default()
        };
        let mut loaded = programs.data_path.inner.loaded.lock();
        let pods = &mut loaded.maps.pods;
        pods.insert(&wire(POD), &open.to_bytes(), 0).unwrap();
        drop(loaded);
        assert_eq!(enter(2), OK);
        let denied = Reason::PolicyIngress as u16;
        assert_eq!(kinds(told()), [(REFUSED, denied, 0), (OPENED, 0, 0)]);
    });
}

/// By netkit it passes the host side of the other pod's interface, where nobody is to look at it again.
#[test]
fn what_a_pod_sends_to_another_one_is_settled_as_it_is_sent() {
    /// Places in `struct __sk_buff`.
    const MARK: usize = 8;
    const CAME_BY: usize = 36;
    with_programs("packets-netkit", |programs| {
        let meet = |name, packet: &Packet, mark: [u8; 4], came_by: u32| {
            let mut loaded = programs.data_path.inner.loaded.lock();
            let program = classifier(&mut loaded.ebpf, name).unwrap();
            let mut before = [0; CAME_BY + 4];
            before[MARK..MARK + 4].copy_from_slice(&mark);
            before[CAME_BY..].copy_from_slice(&came_by.to_ne_bytes());
            let mut after = [0; 256];
            let frame = packet.frame();
            let result = program.test_run(TestRunOptions {
                data_in: Some(&frame),
                ctx_in: Some(&before),
                ctx_out: Some(&mut after),
                ..TestRunOptions::default()
            });
            let mark = [0, 1, 2, 3].map(|at| after[MARK + at]);
            (result.unwrap().return_value, mark)
        };
        let sent = first_packet(OPEN, OPEN, CLIENT_PORT);
        let none = [0; 4];
        let by_veth = meet(program::POD_EGRESS, &sent, none, 1);
        assert_eq!(by_veth, (REDIRECT, none), "straight into the other pod");
        let (verdict, settled) = meet(program::POD_EGRESS, &sent, none, 0);
        assert_eq!(verdict, REDIRECT);
        assert_ne!(settled, none);

        let denied = first_packet(CLIENT, POD, CLIENT_PORT);
        assert_eq!(meet(program::POD_INGRESS, &denied, none, 0).0, SHOT);
        assert_eq!(meet(program::POD_INGRESS, &denied, settled, 0).0, OK);
    });
}
