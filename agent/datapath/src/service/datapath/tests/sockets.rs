//! A socket's state lasts as long as the socket, whatever the LRU maps evict.

use pintle_ebpf_abi::table::{Counter, ROOMS, Room, Table as Kind};
use pintle_ebpf_abi::{MAX_OPEN, Reason};

use super::*;
use crate::observe::LiveMaps;
use crate::service::sync::Synchroniser;
use crate::service::tables::SPECS;

fn pinned<M: TryFrom<Map, Error = MapError>>(data_path: &DataPath, name: &str) -> M {
    let map = MapData::from_pin(pins::of(data_path.bpffs_dir(), name)).unwrap();
    Map::from_map_data(map).unwrap().try_into().unwrap()
}

/// Empties a map with keys of `K` bytes and values of `V`, as a flood does. Returns how many entries it had.
pub(super) fn evict<const K: usize, const V: usize>(data_path: &DataPath, name: &str) -> usize {
    let mut map: HashMap<MapData, [u8; K], [u8; V]> = pinned(data_path, name);
    let keys: Vec<_> = map.keys().map(Result::unwrap).collect();
    for key in &keys {
        map.remove(key).unwrap();
    }
    keys.len()
}

/// The entries of a table, which its counter must agree with.
pub(super) fn kept(data_path: &DataPath, kind: Kind) -> u32 {
    let (tables, mut count) = (Tables::at(data_path.bpffs_dir()), 0);
    let table = tables.open(kind).unwrap();
    table.each::<[u8; 16], [u8; 16]>(|_, _| count += 1).unwrap();
    let spec = SPECS.iter().find(|it| it.table == kind).unwrap();
    assert_eq!(tables.usage(spec).unwrap().of(Counter::Total), count);
    count
}

/// Makes the programs take this for a table's capacity.
pub(super) fn limit(data_path: &DataPath, kind: Kind, capacity: u32) {
    let room = Room {
        capacity,
        limit: capacity,
        alarmed: 0,
    };
    let mut rooms: Array<MapData, [u8; 12]> = pinned(data_path, ROOMS);
    rooms.set(kind as u32, &room.to_bytes(), 0).unwrap();
}

pub(super) fn refusals(data_path: &DataPath) -> u64 {
    let reasons = LiveMaps::open(data_path.bpffs_dir()).unwrap().reasons();
    let mut reasons = reasons.unwrap().into_iter();
    reasons.find(|it| it.0 == Reason::TableFull).unwrap().1
}

fn evict_all(data_path: &DataPath) -> usize {
    let maps = [map::PEERS, map::UDP_FLOWS, map::CONNECTED];
    maps.map(|name| evict::<16, 8>(data_path, name))
        .iter()
        .sum()
}

/// Leaves no room in `OPEN`.
fn fill_open(data_path: &DataPath) {
    let mut open: HashMap<MapData, u64, [u8; 32]> = pinned(data_path, map::OPEN);
    let taken = open.keys().count();
    let others = (0..MAX_OPEN)
        .skip(taken)
        .map(|number| (u64::MAX - u64::from(number), [0; 32]));
    bpf::entries::put(&mut open, others).unwrap();
}

const SERVICES: u8 = 20;
const BACKENDS: [&str; 2] = ["127.0.0.1", "127.0.0.2"];

fn address(service: u8) -> SocketAddr {
    ([10, 96, 77, service + 1], 53).into()
}

/// Two backends for each of the [`SERVICES`]. Returns their ports.
fn backends() -> Vec<u16> {
    let start = |_| udp_backend(BACKENDS[1], udp_backend(BACKENDS[0], 0).port()).port();
    (0..SERVICES).map(start).collect()
}

fn serve(synchroniser: &mut Synchroniser, data_path: &DataPath, ports: &[u16], backends: &[&str]) {
    let changes = (0..).zip(ports).flat_map(|(number, port)| {
        let (name, ip) = (format!("s{number}"), address(number).ip().to_string());
        let ready = backends.iter().map(|ip| endpoint(ip, true, true, false));
        [
            service(&name, &ip, &[("", 53, "UDP")]),
            slice(&name, &[("", i32::from(*port), "UDP")], ready.collect()),
        ]
    });
    let status = synchroniser.apply(changes.chain([ClusterChange::Synced]));
    assert_eq!(status.problem, None);
    reconnect(data_path, &synchroniser.take_stranded());
    assert_eq!(synchroniser.reconnected().problem, None);
}

fn unconnected() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    socket
}

/// The name of the backend that has replied, which must appear to be the Service.
fn reply(socket: &UdpSocket, service: u8) -> String {
    let mut buffer = [0; 64];
    let (length, from) = socket.recv_from(&mut buffer).unwrap();
    assert_eq!(from, address(service));
    String::from_utf8(buffer[..length].to_vec()).unwrap()
}

#[test]
fn an_unconnected_socket_keeps_its_backends_until_it_is_closed() {
    let Some(node) = TestNode::new("sockets-unconnected") else {
        return;
    };
    let (data_path, ports) = (DataPath::open(&node.config()).unwrap(), backends());
    let mut synchroniser = node.synchroniser(data_path.clone());
    serve(&mut synchroniser, &data_path, &ports, &BACKENDS);
    let socket = unconnected();
    let round = || -> Vec<String> {
        let ask = |service| {
            socket.send_to(b"hi", address(service)).unwrap();
            evict_all(&data_path);
            reply(&socket, service)
        };
        (0..SERVICES).map(ask).collect()
    };
    let first = round();
    let own = kept(&data_path, Kind::Sockets);
    assert_eq!(own, 1 + 2 * u32::from(SERVICES));
    for service in 0..SERVICES {
        let other = unconnected();
        other.send_to(b"hi", address(service)).unwrap();
        other.send_to(b"hi", address(0)).unwrap();
        drop(udp_client(address(service)));
    }
    assert_eq!(evict_all(&data_path), 0, "closed sockets leave nothing");
    assert_eq!(round(), first);

    for backend in BACKENDS {
        serve(&mut synchroniser, &data_path, &ports, &[backend]);
        assert!(round().iter().all(|name| name == backend));
        assert_eq!(kept(&data_path, Kind::Sockets), own);
    }
    limit(&data_path, Kind::Sockets, own);
    let error = unconnected().send_to(b"hi", address(0)).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ENOBUFS));
    assert_eq!(refusals(&data_path), 1);
    assert!(round().iter().all(|name| name == BACKENDS[1]));
    drop(socket);
    assert_eq!(kept(&data_path, Kind::Sockets), 0);
}

#[test]
fn a_connected_udp_socket_follows_its_service_after_eviction_and_beyond_the_first_map() {
    let Some(node) = TestNode::new("sockets-connected") else {
        return;
    };
    let (data_path, ports) = (DataPath::open(&node.config()).unwrap(), backends());
    let mut synchroniser = node.synchroniser(data_path.clone());
    serve(&mut synchroniser, &data_path, &ports, &BACKENDS[..1]);
    let first = udp_client(address(0));
    fill_open(&data_path);
    let clients = [first, udp_client(address(0))];
    assert_eq!(kept(&data_path, Kind::Sockets), 2);
    for backends in [&BACKENDS[1..], &[], &BACKENDS[..1]] {
        evict_all(&data_path);
        serve(&mut synchroniser, &data_path, &ports, backends);
        evict_all(&data_path);
        for client in &clients {
            assert_eq!(client.peer_addr().unwrap(), address(0));
            assert_eq!(exchange(client).ok().as_deref(), backends.first().copied());
        }
    }
    drop(clients);
    assert_eq!(kept(&data_path, Kind::Sockets), 0);
}

#[test]
fn tcp_connections_beyond_the_first_map_are_tracked_up_to_the_limit() {
    let Some(node) = TestNode::new("sockets-tcp") else {
        return;
    };
    let data_path = DataPath::open(&node.config()).unwrap();
    let mut changes = web(&[("127.0.0.1", true)], holding_backend("127.0.0.1", 0));
    changes.push(ClusterChange::Synced);
    assert_eq!(
        node.synchroniser(data_path.clone()).apply(changes).problem,
        None
    );
    fill_open(&data_path);
    let (_, client) = hold(vip(80));
    let mut connections = data_path.connections().unwrap();
    connections.retain(|(_, it)| it.asked_port == 80_u16.to_be() && it.namespace != 0);
    assert_eq!(connections.len(), 1, "it can be aborted with its backend");

    limit(&data_path, Kind::Sockets, 2);
    let error = TcpStream::connect(vip(80)).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ENOBUFS));
    assert_eq!(client.peer_addr().unwrap(), vip(80));
    drop(client);
    assert_eq!(kept(&data_path, Kind::Sockets), 0);
    hold(vip(80));
}
