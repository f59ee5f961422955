//! The life of connections: phases, expiry, growth, shares and ports.

mod reuse;

use std::sync::atomic::{AtomicU32, Ordering};

use pintle_ebpf_abi::TCP_TIMEOUT;
use pintle_ebpf_abi::conntrack::{CONNTRACK, CURRENT, FIN, PART_SIZE, PSH, RST};
use pintle_ebpf_abi::table::{Counter, OWNER_SHIFT, Table as Kind, Tracked, owner};

use super::*;
use crate::observe::crowding;
use crate::service::cluster::fixtures::service;
use crate::service::tables::{SPECS, Tables, Usage};
use crate::sys::clock::monotonic_seconds;

const FLOODED: u16 = 99;
/// Small eviction queues, which a short flood fills.
const PART: u32 = 256;

/// A client of the external address, by its number.
#[derive(Clone, Copy)]
struct Client<'a> {
    programs: &'a Programs,
    number: u32,
    port: u16,
    protocol: u8,
}

impl<'a> Client<'a> {
    fn new(programs: &'a Programs, number: u32) -> Self {
        Self {
            programs,
            number,
            port: SERVICE_PORT,
            protocol: TCP,
        }
    }

    fn address(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(CLIENT.to_bits() + self.number / 50_000)
    }

    fn own_port(self) -> u16 {
        u16::try_from(self.number % 50_000 + 1).unwrap()
    }

    fn key(self) -> FlowKey {
        FlowKey {
            source: wire(self.address()),
            destination: wire(EXTERNAL),
            source_port: self.own_port().to_be(),
            destination_port: self.port.to_be(),
            protocol: self.protocol.into(),
        }
    }

    /// The source port with which the backend gets the packet.
    fn send(self, flags: u8) -> Option<u16> {
        let packet = Packet {
            flags,
            protocol: self.protocol,
            ports: [self.own_port(), self.port],
            ..first_packet(self.address(), EXTERNAL, 0)
        };
        let (verdict, out) = self
            .programs
            .in_kernel(program::UPLINK_INGRESS, &packet.frame());
        let is_passed = verdict == REDIRECT && out[30..34] == BACKEND.octets();
        is_passed.then(|| u16::from_be_bytes([out[34], out[35]]))
    }

    /// Whether the backend's packet to that port reaches this client.
    fn receives(self, port: u16, flags: u8) -> bool {
        let packet = Packet {
            flags,
            protocol: self.protocol,
            ports: [BACKEND_PORT, port],
            ..first_packet(BACKEND, NODE, 0)
        };
        let (_, out) = self
            .programs
            .in_kernel(program::UPLINK_INGRESS, &packet.frame());
        out[30..34] == self.address().octets() && out[36..38] == self.own_port().to_be_bytes()
    }

    fn connect(self) -> Option<u16> {
        let port = self.send(SYN)?;
        assert!(self.receives(port, SYN | ACK));
        assert_eq!(self.send(ACK), Some(port));
        Some(port)
    }

    fn talks(self, port: u16) -> bool {
        self.receives(port, ACK) && self.send(ACK) == Some(port)
    }

    fn entry(self) -> Option<Tracked<Flow>> {
        let table = tables(self.programs).open(Kind::Connections).unwrap();
        table.get(&self.key()).unwrap()
    }

    fn seconds_left(self) -> u32 {
        self.entry().unwrap().expires - monotonic_seconds().unwrap()
    }
}

fn tables(programs: &Programs) -> Tables {
    Tables::at(&programs.data_path.inner.bpffs_dir)
}

fn usage(programs: &Programs) -> Usage {
    tables(programs).usage(&SPECS[0]).unwrap()
}

fn used(programs: &Programs) -> u32 {
    usage(programs).of(Counter::Total)
}

/// Serves a Service at a port of the external address.
fn serve(programs: &Programs, port: u16, (namespace, name): (&str, &str)) {
    for protocol in [TCP, UDP] {
        let key = FrontendKey {
            address: wire(EXTERNAL),
            port: port.to_be(),
            protocol,
            scope: OUTSIDE,
        };
        programs.serve(key, 1, owner(namespace, name) << OWNER_SHIFT);
    }
}

/// Sends more SYNs to another Service than the queue of unanswered connections holds.
fn evict(programs: &Programs) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    serve(programs, FLOODED, ("other", "flooded"));
    for _ in 0..5 * PART {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Client {
            port: FLOODED,
            ..Client::new(programs, number)
        }
        .send(SYN)
        .unwrap();
    }
}

/// Lets all connections time out.
fn expire(programs: &Programs) {
    tables(programs).age(2 * TCP_TIMEOUT);
}

fn pinned<M: TryFrom<Map, Error = aya::maps::MapError>>(programs: &Programs, name: &str) -> M {
    let pin = pins::of(&programs.data_path.inner.bpffs_dir, name);
    Map::from_map_data(MapData::from_pin(pin).unwrap())
        .unwrap()
        .try_into()
        .unwrap()
}

fn configure(programs: &Programs, index: u32, value: u32) {
    pinned::<Array<MapData, u32>>(programs, CONNTRACK)
        .set(index, &value, 0)
        .unwrap();
}

/// The entries of the table, in any phase.
fn entries(programs: &Programs) -> u32 {
    let (table, mut count) = (tables(programs).open(Kind::Connections).unwrap(), 0);
    table
        .each(|_: FlowKey, _: Tracked<Flow>| count += 1)
        .unwrap();
    count
}

/// The CPU may have a batch that the programs have not counted yet.
#[track_caller]
fn assert_about(connections: usize, wanted: usize) {
    assert!(
        connections.abs_diff(wanted) <= 8,
        "{connections}, not {wanted}"
    );
}

/// Removes the fixture's connections, and serves one Service.
fn prepare(programs: &Programs) {
    expire(programs);
    tables(programs).sweep(Kind::Connections).unwrap();
    serve(programs, SERVICE_PORT, ("default", "web"));
}

fn with_service(name: &str, test: impl FnOnce(&Programs) + Send) {
    with_programs(name, |programs| {
        prepare(programs);
        configure(programs, PART_SIZE, PART);
        // Batches of other CPUs would blur the counts.
        let mut cpus = nix::sched::CpuSet::new();
        cpus.set(nix::sched::sched_getcpu().unwrap()).unwrap();
        nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();
        test(programs);
    });
}

#[test]
fn only_answered_connections_are_kept_and_only_until_they_close() {
    with_service("connections-life", |programs| {
        let [quiet, blind, reset] = [1, 2, 3].map(|it| Client::new(programs, it));
        blind.send(SYN).unwrap();
        blind.send(ACK).unwrap();
        assert_eq!(used(programs), 0, "the backend has not answered");
        let port = quiet.connect().unwrap();
        assert!(quiet.seconds_left() >= TCP_TIMEOUT);
        assert_eq!(
            usage(programs).of(Counter::Member(owner("default", "web"))),
            2
        );
        evict(programs);
        assert_eq!(quiet.send(SYN), Some(port), "a forged SYN moves nothing");
        assert_eq!(quiet.send(FIN | ACK), Some(port));
        evict(programs);
        assert!(quiet.talks(port), "it is half open");
        assert!(quiet.receives(port, FIN | ACK));
        assert_eq!(used(programs), 0);
        assert!(quiet.talks(port), "the last packets pass");
        assert_eq!(used(programs), 0);

        let port = reset.connect().unwrap();
        reset.send(RST).unwrap();
        assert_eq!(used(programs), 0);
        assert!(reset.talks(port));
        assert_eq!(used(programs), 2, "the backend did not believe the RST");
        assert!(reset.receives(port, RST));
        assert_eq!(used(programs), 0);
    });
}

#[test]
fn unacknowledged_data_shortens_the_timeout_until_the_peer_responds() {
    with_service("connections-vanished", |programs| {
        let client = Client::new(programs, 1);
        let port = client.connect().unwrap();
        tables(programs).age(60);
        assert!(client.receives(port, PSH | ACK));
        assert!(client.seconds_left() < 8_000);
        assert_eq!(client.send(ACK), Some(port));
        assert!(client.seconds_left() >= TCP_TIMEOUT);
    });
}

#[test]
fn a_udp_flow_is_kept_from_its_first_answer_until_it_expires() {
    with_service("connections-udp", |programs| {
        let client = Client {
            protocol: UDP,
            ..Client::new(programs, 1)
        };
        let port = client.send(0).unwrap();
        assert_eq!(client.send(0), Some(port));
        assert_eq!(used(programs), 0);
        tables(programs).age(3);
        assert!(client.receives(port, 0));
        assert!((20..=30).contains(&client.seconds_left()));
        evict(programs);
        assert!(client.talks(port));
        assert!(client.seconds_left() > 100);
        tables(programs).sweep(Kind::Connections).unwrap();
        assert_eq!(used(programs), 2);
        expire(programs);
        tables(programs).sweep(Kind::Connections).unwrap();
        assert_eq!((used(programs), client.entry()), (0, None));
        assert!(client.talks(client.send(0).unwrap()));
        assert_eq!(used(programs), 2);
    });
}

#[test]
fn a_table_grows_without_losing_a_connection_even_if_the_agent_dies() {
    with_service("connections-growth", |programs| {
        let tables = tables(programs);
        tables.replace(Kind::Connections, 1_024).unwrap();
        tables.sweep(Kind::Connections).unwrap();
        tables.prepare(0).unwrap();
        configure(programs, PART_SIZE, PART);
        let clients = || (0..).map(|it| Client::new(programs, it));
        let ports: Vec<u16> = clients().map_while(Client::connect).collect();
        assert_about(ports.len(), 1_024 / 2 * 8 / 9 + 1);
        assert_eq!(usage(programs).room.alarmed, 1);
        evict(programs);

        // It has died before copying.
        tables.replace(Kind::Connections, 2_048).unwrap();
        assert!(
            clients()
                .zip(&ports)
                .all(|(client, port)| client.talks(*port))
        );
        Client::new(programs, 0).send(RST).unwrap();
        tables.resize(&SPECS[0]).unwrap();
        evict(programs);
        tables.age(11);
        assert!(!Client::new(programs, 0).talks(ports[0]));
        assert!(
            clients()
                .zip(&ports)
                .skip(1)
                .all(|(client, port)| client.talks(*port))
        );
        assert_eq!(used(programs) as usize, 2 * (ports.len() - 1));
        assert!(
            clients()
                .skip(1_000)
                .take(100)
                .all(|it| it.connect().is_some())
        );
    });
}

#[test]
fn a_service_or_namespace_at_its_share_is_refused_and_named_while_others_connect() {
    with_service("connections-shares", |programs| {
        let tables = tables(programs);
        tables.replace(Kind::Connections, 4_096).unwrap();
        tables.sweep(Kind::Connections).unwrap();
        tables.prepare(0).unwrap();
        configure(programs, PART_SIZE, PART);
        let fill = |port, key| {
            serve(programs, port, key);
            let clients = (0..).map(|it| Client {
                port,
                ..Client::new(programs, it)
            });
            clients.map_while(Client::connect).count()
        };
        assert_about(fill(SERVICE_PORT, ("default", "web")), 2_048 * 8 / 9 + 1);
        let cluster = || vec![service("web", "10.96.0.9", &[("", 80, "TCP")])];
        let crowded = crowding::describe(&usage(programs), true, cluster).unwrap();
        assert!(
            crowded.message.contains("Service default/web holds 100 %"),
            "{crowded:?}"
        );
        assert!(crowded.service.is_some());

        assert!(fill(90, ("default", "db")) > 80);
        assert_eq!(fill(91, ("default", "third")), 0);
        assert!(fill(92, ("other", "web")) > 80);
        assert_eq!(usage(programs).of(Counter::Refusals), 4);
        let reasons = crate::observe::LiveMaps::open(&programs.data_path.inner.bpffs_dir);
        assert!(
            reasons
                .unwrap()
                .reasons()
                .unwrap()
                .contains(&(Reason::TableFull, 4))
        );
    });
}

#[test]
fn a_backend_has_sixty_thousand_ports_and_expired_ones_are_reused_without_the_agent() {
    with_service("connections-ports", |programs| {
        let tables = tables(programs);
        tables.replace(Kind::Connections, 1 << 18).unwrap();
        tables.sweep(Kind::Connections).unwrap();
        tables.prepare(1 << 30).unwrap();
        let clients = || (0..).map(|it| Client::new(programs, it));
        let ports: Vec<u16> = clients().map_while(Client::connect).collect();
        assert!(ports.len() >= 60_000, "{}", ports.len());
        assert!(Client::new(programs, 0).talks(ports[0]));
        expire(programs);
        // Until the next tick, the search is cut short.
        thread::sleep(Duration::from_millis(100));
        assert!(
            clients()
                .skip(70_000)
                .take(5_000)
                .all(|it| it.connect().is_some())
        );
    });
}

/// The programs of 0.6.0 take over the records after a rollback, and reset the state of one without the flag.
#[test]
fn records_have_the_flag_that_the_last_release_requires() {
    with_service("connections-flag", |programs| {
        let client = Client::new(programs, 1);
        let port = client.connect().unwrap();
        assert!(client.talks(port));
        let mut flags = Vec::new();
        let visited = tables(programs).each_flow(|_, flow| flags.push(flow.flags & CURRENT));
        visited.unwrap();
        assert_eq!(flags, [CURRENT; 2]);
    });
}
