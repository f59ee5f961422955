//! Established flows of isolated pods and of IPv6 clients outlive what the LRU maps have of them.

use pintle_ebpf_abi::kept::KeptAlias;
use pintle_ebpf_abi::table::{OWNER_SHIFT, Table as Kind, owner};
use pintle_ebpf_abi::{EVERY_PORT, NO_PORT};

use super::super::sockets::{evict, kept, limit, refusals};
use super::damaged::{NODE_6, POD_6};
use super::fail_closed::{EGRESS, INGRESS, frame_6};
use super::*;

const FIN: u8 = 0x01;
const RST: u8 = 0x04;
/// An address that the agent has given no alias.
const FAR_6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 0, 0, 0, 0, 9);

fn segment_6(ends: [Ipv6Addr; 2], packet: &Packet) -> Vec<u8> {
    frame_6(ends, packet.protocol, &packet.frame()[34..])
}

/// A flow that `POD` forwards, so that it has no socket for it.
#[derive(Clone, Copy)]
struct Guest<'a> {
    programs: &'a Programs,
    pod: Ipv4Addr,
    port: u16,
    protocol: u8,
    is_ipv6: bool,
}

impl<'a> Guest<'a> {
    fn new(programs: &'a Programs, port: u16) -> Self {
        Self {
            programs,
            pod: POD,
            port,
            protocol: TCP,
            is_ipv6: false,
        }
    }

    fn frame(self, flags: u8, is_inbound: bool) -> Vec<u8> {
        let (mut ends, mut ends_6) = ([self.pod, BACKEND], [POD_6, FAR_6]);
        let mut ports = [self.port, SERVICE_PORT];
        if is_inbound {
            ends.reverse();
            ends_6.reverse();
            ports.reverse();
        }
        let packet = Packet {
            flags,
            ports,
            protocol: self.protocol,
            ..first_packet(ends[0], ends[1], 0)
        };
        if self.is_ipv6 {
            segment_6(ends_6, &packet)
        } else {
            packet.frame()
        }
    }

    fn sends(self, flags: u8) -> bool {
        self.programs.sends(&self.frame(flags, false))
    }

    fn receives(self, flags: u8) -> bool {
        self.programs.receives(&self.frame(flags, true))
    }

    fn connects(self) -> bool {
        self.sends(SYN) && self.receives(SYN | ACK) && self.sends(ACK)
    }
}

fn flood(programs: &Programs) {
    let data_path = &programs.data_path;
    evict::<16, 12>(data_path, map::VERDICTS);
    for (aliases, addresses) in [
        (map::CLIENTS, map::CLIENT_ADDRESSES),
        (map::REMOTE_ALIASES, map::REMOTE_ADDRESSES),
    ] {
        evict::<16, 4>(data_path, aliases);
        evict::<4, 16>(data_path, addresses);
    }
}

/// Sets what a rule set allows with `BACKEND` and [`FAR_6`].
fn allow(programs: &Programs, rules: u32, ports: u32) {
    let range = crate::cidr::around(FAR_6.into(), 128);
    let remote = RemoteRange {
        rules,
        range,
        ports,
    };
    programs.data_path.put_remote(&remote).unwrap();
    programs.allow(rules, ports);
}

fn sweep(programs: &Programs, kind: Kind) -> u32 {
    let tables = Tables::at(programs.data_path.bpffs_dir());
    tables.sweep(kind).unwrap();
    kept(&programs.data_path, kind)
}

#[test]
fn forwarded_flows_of_an_isolated_pod_survive_a_flood_but_not_a_new_policy() {
    with_programs("kept-forwarded", |programs| {
        programs.isolate(INGRESS, EGRESS);
        let kept = || kept(&programs.data_path, Kind::Policies);
        for (protocol, is_ipv6) in [(TCP, false), (TCP, true), (UDP, false), (UDP, true)] {
            allow(programs, EGRESS, EVERY_PORT);
            let guest = |port| Guest {
                protocol,
                is_ipv6,
                ..Guest::new(programs, port)
            };
            let (established, unanswered, before) = (guest(40_000), guest(40_001), kept());
            assert!(established.connects() && unanswered.sends(SYN));
            assert_eq!(kept(), before + 1);
            flood(programs);
            assert!(established.receives(ACK) && established.sends(ACK));
            assert!(!unanswered.receives(ACK));
            allow(programs, EGRESS, NO_PORT);
            flood(programs);
            assert!(!established.receives(ACK));
        }
        assert_eq!(sweep(programs, Kind::Policies), 4);
        programs.isolate(0, 0);
        assert_eq!(sweep(programs, Kind::Policies), 0);
    });
}

#[test]
fn a_forwarded_connection_is_kept_until_it_is_closed() {
    with_programs("kept-closed", |programs| {
        programs.isolate(INGRESS, EGRESS);
        allow(programs, EGRESS, EVERY_PORT);
        let kept = || kept(&programs.data_path, Kind::Policies);
        let guest = Guest::new(programs, 40_000);
        assert!(guest.connects() && guest.receives(RST));
        assert_eq!(kept(), 0);
        assert!(
            guest.receives(ACK) && guest.sends(ACK),
            "the RST was forged"
        );
        assert!(guest.sends(SYN) && guest.sends(FIN | ACK));
        flood(programs);
        assert!(guest.receives(ACK), "it is half closed");
        assert!(guest.receives(FIN | ACK) && guest.sends(ACK));
        assert_eq!(kept(), 0);
        assert!(guest.connects());
        assert_eq!(kept(), 1);
    });
}

#[test]
fn a_namespace_at_its_share_is_refused_new_connections_only() {
    with_programs("kept-share", |programs| {
        allow(programs, EGRESS, EVERY_PORT);
        let pods = [
            (2, "a", "one"),
            (3, "a", "two"),
            (4, "a", "three"),
            (5, "b", "one"),
        ];
        let [one, two, three, other] = pods.map(|(host, namespace, name)| {
            let pod = Ipv4Addr::new(10, 244, 7, host);
            let entry = Pod {
                ifindex: 1,
                ingress: INGRESS,
                egress: EGRESS,
                flags: owner(namespace, name) << OWNER_SHIFT,
                ..Pod::default()
            };
            let mut loaded = programs.data_path.inner.loaded.lock();
            loaded
                .maps
                .pods
                .insert(&wire(pod), &entry.to_bytes(), 0)
                .unwrap();
            move |port| Guest {
                pod,
                ..Guest::new(programs, port)
            }
        });
        limit(&programs.data_path, Kind::Policies, 200);
        let opened = [one, two, three].map(|guest| {
            let ports = 40_000..40_200;
            ports.take_while(|port| guest(*port).connects()).count()
        });
        assert!(
            opened[0] > 100 && opened[1] > 0 && opened[2] == 0,
            "{opened:?}"
        );
        assert_eq!(refusals(&programs.data_path), 3);
        assert!(other(40_000).connects());
        flood(programs);
        assert!(one(40_000).receives(ACK) && other(40_000).receives(ACK));
    });
}

#[test]
fn a_pods_own_connection_needs_no_entry_even_after_its_listener_is_closed() {
    use rustix::net::{self, AddressFamily, SocketType};
    with_programs("kept-socket", |programs| {
        programs.isolate(INGRESS, EGRESS);
        allow(programs, INGRESS, EVERY_PORT);
        for address in [POD, BACKEND] {
            let words = ["address", "add", &address.to_string(), "dev", "lo"];
            assert!(Command::new("ip").args(words).status().unwrap().success());
        }
        let listener = TcpListener::bind((POD, SERVICE_PORT)).unwrap();
        let client = net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        net::bind(&client, &SocketAddr::from((BACKEND, CLIENT_PORT))).unwrap();
        net::connect(&client, &SocketAddr::from((POD, SERVICE_PORT))).unwrap();
        let _server = listener.accept().unwrap();
        let request = |flags| {
            Packet {
                flags,
                ..first_packet(BACKEND, POD, CLIENT_PORT)
            }
            .frame()
        };
        let reply = |flags| {
            let ports = [SERVICE_PORT, CLIENT_PORT];
            Packet {
                ports,
                flags,
                ..first_packet(POD, BACKEND, 0)
            }
            .frame()
        };
        limit(&programs.data_path, Kind::Policies, 0);
        assert!(programs.receives(&request(SYN)));
        limit(&programs.data_path, Kind::Policies, 100);
        assert!(programs.receives(&request(SYN)) && programs.sends(&reply(SYN | ACK)));
        assert!(programs.receives(&request(ACK)));
        assert_eq!(kept(&programs.data_path, Kind::Policies), 0);
        drop(listener);
        flood(programs);
        assert!(programs.sends(&reply(ACK)));
    });
}

#[test]
fn an_ipv6_client_keeps_its_alias_while_it_has_a_connection() {
    with_programs("kept-client", |programs| {
        programs.isolate(0, 0);
        let data_path = &programs.data_path;
        let [node, pod] = [NODE_6, POD_6].map(|address| data_path.aliases().wire(address.into()));
        let key = FrontendKey {
            address: node,
            port: SERVICE_PORT.to_be(),
            protocol: TCP,
            scope: OUTSIDE,
        };
        programs.serve(key, 1, 0);
        let backend = Backend {
            address: pod,
            port: BACKEND_PORT.to_be(),
            flags: 0,
        };
        let mut loaded = data_path.inner.loaded.lock();
        let slot = BackendKey {
            service: 1,
            slot: 0,
        }
        .to_bytes();
        loaded
            .maps
            .backends
            .insert(&slot, &backend.to_bytes(), 0)
            .unwrap();
        loaded.maps.node_6.set(NODE_ADDRESS, &node, 0).unwrap();
        drop(loaded);
        let pass = |name, ends, ports, flags| {
            let packet = Packet {
                ports,
                flags,
                ..first_packet(CLIENT, NODE, 0)
            };
            programs.in_kernel(name, &segment_6(ends, &packet)).1[22..54].to_vec()
        };
        let ends = |ends: [Ipv6Addr; 2]| ends.map(|it| it.octets()).concat();
        let sends = |flags| {
            let ports = [CLIENT_PORT, SERVICE_PORT];
            pass(program::UPLINK_INGRESS, [FAR_6, NODE_6], ports, flags) == ends([FAR_6, POD_6])
        };
        let receives = |flags| {
            let ports = [BACKEND_PORT, CLIENT_PORT];
            pass(program::UPLINK_EGRESS, [POD_6, FAR_6], ports, flags) == ends([NODE_6, FAR_6])
        };
        let tables = Tables::at(data_path.bpffs_dir());
        let backdate = || {
            let (mut table, key) = (tables.open(Kind::Clients).unwrap(), FAR_6.octets());
            let mut entry = table.get::<KeptAlias>(&key).unwrap().unwrap();
            entry.value.used = 0;
            table.insert(&key, &entry).unwrap();
        };
        assert!(sends(SYN) && receives(SYN | ACK));
        assert_eq!(kept(data_path, Kind::Clients), 0, "a SYN flood takes none");
        assert!(sends(ACK));
        backdate();
        assert_eq!(sweep(programs, Kind::Clients), 2);
        flood(programs);
        backdate();
        assert_eq!(sweep(programs, Kind::Clients), 2);
        assert!(receives(ACK) && sends(ACK) && sends(RST));
        backdate();
        assert_eq!(sweep(programs, Kind::Clients), 0);

        // It becomes an endpoint, and so gets an alias of the cluster.
        assert!(sends(SYN) && receives(SYN | ACK) && sends(ACK));
        let (book, mut loaded) = (data_path.aliases(), data_path.inner.loaded.lock());
        let alias = book.wire(FAR_6.into());
        loaded.maps.aliases.write(&book, [alias]).unwrap();
        drop(loaded);
        assert!(receives(ACK) && sends(ACK) && receives(FIN | ACK) && sends(FIN | ACK));
    });
}
