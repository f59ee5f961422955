//! What is seen of a data path in the real kernel.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use aya::maps::{Array, Map, MapData};
use pintle_ebpf_abi::{Dropped, Entry, FOLLOWED_UNTIL, Reason, map};
use pintle_view::{Clock, ClusterChange, ClusterState};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt as _;

use super::{Flows, LiveMaps};
use crate::service::cluster::fixtures::{adjusted, balanced, endpoint, service, slice};
use crate::service::tables::{SPECS, Tables};
use crate::service::testing::TestNode;
use crate::service::{DataPath, Isolation, ServiceConfig, pins};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 77, 1);
/// Of a load balancer.
const BALANCED: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);

fn vip() -> SocketAddr {
    (VIP, 80).into()
}

/// The smallest maps there are.
fn small(node: &TestNode) -> ServiceConfig {
    ServiceConfig {
        map_memory: 0,
        ..node.config()
    }
}

fn capacity(config: &ServiceConfig, name: &str) -> usize {
    let usage = LiveMaps::open(&config.bpffs_dir).unwrap().usage().unwrap();
    usage.iter().find(|own| own.map == name).unwrap().capacity
}

fn web(port: u16) -> [ClusterChange; 3] {
    let ready = endpoint("127.0.0.1", true, true, false);
    [
        service("web", "10.96.77.1", &[("", 80, "TCP")]),
        slice("web", &[("", i32::from(port), "TCP")], vec![ready]),
        ClusterChange::Synced,
    ]
}

#[test]
fn refusals_are_counted_and_told_with_their_reason() {
    let Some(node) = TestNode::new("refusals") else {
        return;
    };
    let config = node.config();
    let mut synchroniser = node.synchroniser(DataPath::open(&config).unwrap());
    synchroniser.apply([
        service("web", "10.96.77.1", &[("", 80, "TCP")]),
        ClusterChange::Synced,
    ]);
    for _ in 0..3 {
        let error = TcpStream::connect(vip()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
    let maps = LiveMaps::open(&config.bpffs_dir).unwrap();
    let counts = maps.reasons().unwrap();
    assert_eq!(counts.len(), Reason::ALL.len());
    assert!(counts.contains(&(Reason::NoEndpoints, 3)), "{counts:?}");
    let [(_, count)] = maps.service_counts().unwrap()[..] else {
        panic!("one Service was asked for");
    };
    assert_eq!((count.connections, count.refused), (0, 3));
    let mut ring = maps.ring(map::DROPPED).unwrap();
    let told = Dropped::from_slice(&ring.next().unwrap()).unwrap();
    assert_eq!(Reason::of(told.reason), Some(Reason::NoEndpoints));
    assert_eq!(told.destination, u32::from_ne_bytes(VIP.octets()));
    assert_eq!(
        (u16::from_be(told.destination_port), told.protocol),
        (80, 6)
    );

    // Another one may get the number of a Service that is gone.
    synchroniser.apply([ClusterChange::Service("default/web".to_owned(), None)]);
    assert!(maps.service_counts().unwrap().is_empty());
}

#[test]
fn a_full_map_refuses_what_is_new_and_keeps_the_rest() {
    let Some(node) = TestNode::new("full") else {
        return;
    };
    let config = small(&node);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut synchroniser = node.synchroniser(DataPath::open(&config).unwrap());
    let status = synchroniser.apply(web(listener.local_addr().unwrap().port()));
    assert_eq!((status.problem, status.shortage), (None, None));
    let room = capacity(&config, map::BACKENDS);
    let many = (0..=u32::try_from(room).unwrap()).map(|number| {
        let address = Ipv4Addr::from_bits(0x0a80_0000 + number).to_string();
        endpoint(&address, true, true, false)
    });
    let big = [
        service("big", "10.96.77.2", &[("", 80, "TCP")]),
        slice("big", &[("", 80, "TCP")], many.collect()),
    ];
    let status = synchroniser.apply(big);
    assert_eq!(status.problem, None, "the node goes on");
    let shortage = status.shortage.unwrap();
    assert!(shortage.contains("Service default/big"), "{shortage}");
    assert!(shortage.contains("BACKENDS is full"), "{shortage}");
    TcpStream::connect(vip()).unwrap();
    let status = synchroniser.apply([slice("big", &[("", 80, "TCP")], Vec::new())]);
    assert_eq!((status.problem, status.shortage), (None, None));
    assert_eq!(status.backends, 1);
}

#[test]
fn an_address_for_some_clients_is_not_for_all_when_a_map_is_full() {
    let Some(node) = TestNode::new("full-sources") else {
        return;
    };
    let config = small(&node);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut synchroniser = node.synchroniser(DataPath::open(&config).unwrap());
    let for_others = |clients: u32| {
        let [service, slice, synced] = web(port);
        let service = adjusted(service, |spec| {
            let clients = (0..clients).map(|client| Ipv4Addr::from_bits(0x0b00_0000 + client));
            let ranges = clients.map(|client| format!("{client}/32"));
            spec.load_balancer_source_ranges = Some(ranges.collect());
        });
        [balanced(service, &BALANCED.to_string()), slice, synced]
    };
    let status = synchroniser.apply(for_others(0));
    assert_eq!((status.problem, status.shortage), (None, None));
    TcpStream::connect((BALANCED, 80)).unwrap();
    let room = capacity(&config, map::SOURCES);
    let status = synchroniser.apply(for_others(u32::try_from(room).unwrap()));
    let shortage = status.shortage.unwrap();
    assert!(shortage.contains("SOURCES is full"), "{shortage}");
    let error = TcpStream::connect((BALANCED, 80)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    let status = synchroniser.apply(for_others(0));
    assert_eq!((status.problem, status.shortage), (None, None));
    TcpStream::connect((BALANCED, 80)).unwrap();
}

/// The capacity that a map has now, and for which it takes memory.
fn allocated(config: &ServiceConfig, name: &str) -> usize {
    let map = MapData::from_pin(pins::of(&config.bpffs_dir, name)).unwrap();
    map.info().unwrap().max_entries() as usize
}

#[test]
fn service_maps_grow_with_use_and_refuse_no_connection_meanwhile() {
    let Some(node) = TestNode::new("growth") else {
        return;
    };
    let config = node.config();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut synchroniser = node.synchroniser(DataPath::open(&config).unwrap());
    assert_eq!(synchroniser.apply(web(port)).problem, None);
    let names = [map::FRONTENDS, map::BACKENDS];
    let limits = names.map(|name| capacity(&config, name));
    assert_eq!(names.map(|name| allocated(&config, name)), [2_048, 4_096]);

    // 2 100 frontends with two backends each, of which the last is at port 2 100.
    let ports: Vec<_> = (1..=2_100).map(|it| (it.to_string(), it)).collect();
    let with = |target: Option<u16>| {
        let named = ports
            .iter()
            .map(|(name, port)| (name.as_str(), target.map_or(*port, i32::from), "TCP"));
        named.collect::<Vec<_>>()
    };
    let endpoints = ["127.0.0.1", "127.0.0.2"].map(|it| endpoint(it, true, true, false));
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let target_port = target.local_addr().unwrap().port();
    let _second = TcpListener::bind(("127.0.0.2", target_port)).unwrap();
    let big = [
        service("big", "10.96.77.2", &with(None)),
        slice("big", &with(Some(target_port)), endpoints.into()),
    ];
    let status = std::thread::scope(|scope| {
        let writer = scope.spawn(|| synchroniser.apply(big));
        while !writer.is_finished() {
            TcpStream::connect(vip()).unwrap();
            listener.accept().unwrap();
        }
        writer.join().unwrap()
    });
    assert_eq!((status.problem, status.shortage), (None, None));
    let grown = [16_384, 32_768];
    assert_eq!(names.map(|name| allocated(&config, name)), grown);
    assert_eq!(names.map(|name| capacity(&config, name)), limits);

    // The next agent adopts them, and the programs of this one serve meanwhile.
    drop(synchroniser);
    let _next = DataPath::open(&config).unwrap();
    assert_eq!(names.map(|name| allocated(&config, name)), grown);
    for address in ["10.96.77.1:80", "10.96.77.2:1", "10.96.77.2:2100"] {
        TcpStream::connect(address).unwrap();
    }
}

#[test]
fn the_maps_of_policies_and_affinity_take_memory_from_their_first_use_on() {
    let Some(node) = TestNode::new("first-use") else {
        return;
    };
    let config = node.config();
    let data_path = DataPath::open(&config).unwrap();
    let mut synchroniser = node.synchroniser(data_path.clone());
    let names = [map::VERDICTS, map::AFFINITIES];
    let [verdicts, affinities] = names.map(|name| capacity(&config, name));
    let sizes = || {
        let table = |spec| {
            Tables::at(&config.bpffs_dir)
                .usage(spec)
                .unwrap()
                .room
                .capacity
        };
        let [policies, clients] = [&SPECS[2], &SPECS[3]].map(|spec| table(spec) as usize);
        let [verdicts, affinities] = names.map(|name| allocated(&config, name));
        [verdicts, policies, affinities, clients]
    };
    assert_eq!(synchroniser.apply(web(80)).problem, None);
    data_path.isolate("open", Isolation::default()).unwrap();
    assert_eq!(sizes(), [64; 4]);

    let rules = Isolation {
        ingress: 1,
        ..Isolation::default()
    };
    data_path.isolate("isolated", rules).unwrap();
    assert_eq!(sizes(), [verdicts, 65_536, 64, 64]);
    let [service, ..] = web(80);
    let sticky = adjusted(service, |spec| {
        spec.session_affinity = Some("ClientIP".to_owned());
    });
    assert_eq!(synchroniser.apply([sticky]).problem, None);
    let used = [verdicts, 65_536, affinities, 32_768];
    assert_eq!(sizes(), used);

    drop((synchroniser, data_path));
    let _next = DataPath::open(&config).unwrap();
    assert_eq!(sizes(), used);
}

#[test]
fn maps_grow_at_a_start_and_lose_nothing() {
    let Some(node) = TestNode::new("resize") else {
        return;
    };
    let (before, after) = (small(&node), node.config());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let changes = web(listener.local_addr().unwrap().port());
    let mut synchroniser = node.synchroniser(DataPath::open(&before).unwrap());
    assert_eq!(synchroniser.apply(changes.clone()).problem, None);
    let (backends, flows) = (map::BACKENDS, map::PEERS);
    let was = (capacity(&before, backends), capacity(&before, flows));
    drop(synchroniser);
    TcpStream::connect(vip()).unwrap();
    let mut synchroniser = node.synchroniser(DataPath::open(&after).unwrap());
    assert!(capacity(&after, backends) > was.0);
    assert_eq!(capacity(&after, flows), was.1, "connections are in there");
    TcpStream::connect(vip()).unwrap();
    assert_eq!(synchroniser.apply(changes).backends, 1);
    TcpStream::connect(vip()).unwrap();
}

/// When the programs stop telling of connections; 0: they do not.
fn followed(maps: &LiveMaps) -> Array<MapData, u64> {
    let followed = MapData::from_pin(maps.pin(map::FOLLOWED)).unwrap();
    Array::try_from(Map::from_map_data(followed).unwrap()).unwrap()
}

/// An agent's reader.
fn read_flows(runtime: &Runtime, bpffs_dir: &Path) -> (Flows, JoinHandle<()>) {
    let (flows, reader) = Flows::new(ClusterState::new());
    let bpffs_dir = bpffs_dir.to_owned();
    let reading = runtime.spawn(async move {
        reader.run(&bpffs_dir, &Clock::system()).await.unwrap();
    });
    (flows, reading)
}

#[test]
fn sockets_are_told_of_while_somebody_follows() {
    let Some(node) = TestNode::new("follow") else {
        return;
    };
    let config = node.config();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut synchroniser = node.synchroniser(DataPath::open(&config).unwrap());
    assert_eq!(synchroniser.apply(web(port)).problem, None);
    let maps = LiveMaps::open(&config.bpffs_dir).unwrap();
    let mut followed = followed(&maps);
    let runtime = Runtime::new().unwrap();
    let is_off = |followed: &Array<MapData, u64>| {
        let off = async {
            while followed.get(&FOLLOWED_UNTIL, 0).unwrap() != 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let patience = Duration::from_secs(30);
        runtime.block_on(async { tokio::time::timeout(patience, off).await.is_ok() })
    };

    // As an agent leaves it that is killed.
    followed.set(FOLLOWED_UNTIL, &u64::MAX, 0).unwrap();
    TcpStream::connect(vip()).unwrap();
    let (flows, reading) = read_flows(&runtime, &config.bpffs_dir);
    assert!(is_off(&followed));
    TcpStream::connect(vip()).unwrap();

    let mut one = runtime.block_on(flows.follow()).unwrap();
    let other = runtime.block_on(flows.follow()).unwrap();
    TcpStream::connect(vip()).unwrap();
    drop(other);
    synchroniser.apply([slice("web", &[("", 80, "TCP")], Vec::new())]);
    assert!(TcpStream::connect(vip()).is_err());
    let told = [(); 3].map(|()| runtime.block_on(one.next()).unwrap().flow.unwrap());
    let [opened, ended, refused] = &told;
    assert_eq!(
        [&opened.event, &ended.event, &refused.event],
        ["opened", "ended", "refused"]
    );
    assert_eq!(refused.reason, Reason::NoEndpoints.name());
    assert!(opened.socket != 0 && opened.socket == ended.socket);
    for flow in &told {
        let asked = flow.destination.as_ref().unwrap();
        assert_eq!((&*asked.address, asked.port), ("10.96.77.1", 80));
    }
    for flow in [opened, ended] {
        let endpoint = flow.endpoint.as_ref().unwrap();
        assert_eq!(endpoint.port, u32::from(port));
    }
    drop(one);
    assert!(is_off(&followed), "the last one has left");

    let _still = runtime.block_on(flows.follow()).unwrap();
    reading.abort();
    assert!(is_off(&followed), "the agent has ended");
}
