//! The data path in the real kernel: own cgroup, own pins, backends on the loopback device.
mod log;
mod packets;
mod peers;
mod reserved;
mod retry;
mod reuse;
mod sockets;
mod without_btf;

use std::collections::HashSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ClientIPConfig, SessionAffinityConfig};
use pintle_ebpf_abi::Connection;
use pintle_kube_types::balancing::ALGORITHM;
use pintle_needs::skip;
use pintle_view::ClusterChange;
use tokio::net::TcpSocket;

use super::super::cluster::fixtures::{adjusted, annotated, endpoint, service, slice};
use super::super::stranded::reconnect;
use super::super::testing::{TestNode, move_to};
use super::super::{orphans, probe_ending};
use super::*;

/// Answers each connection with its name.
fn tcp_backend(address: &str) -> SocketAddr {
    let listener = TcpListener::bind((address, 0)).unwrap();
    let local = listener.local_addr().unwrap();
    let name = address.to_owned();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            if stream.write_all(name.as_bytes()).is_err() {
                return;
            }
        }
    });
    local
}

/// Answers each datagram with its name.
fn udp_backend(address: &str, port: u16) -> SocketAddr {
    let socket = UdpSocket::bind((address, port)).unwrap();
    let local = socket.local_addr().unwrap();
    let name = address.to_owned();
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, from)) = socket.recv_from(&mut buffer) {
            if socket.send_to(name.as_bytes(), from).is_err() {
                return;
            }
        }
    });
    local
}

/// A socket that is connected to `to`.
fn udp_client(to: SocketAddr) -> UdpSocket {
    let unspecified: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((unspecified, 0)).unwrap();
    let patience = Some(Duration::from_secs(5));
    socket.set_read_timeout(patience).unwrap();
    socket.connect(to).unwrap();
    socket
}

/// Who answers a connected socket.
fn exchange(client: &UdpSocket) -> std::io::Result<String> {
    client.send(b"hi")?;
    let mut buffer = [0; 64];
    let length = client.recv(&mut buffer)?;
    Ok(String::from_utf8(buffer[..length].to_vec()).unwrap())
}

fn ask(address: SocketAddr) -> std::io::Result<(String, SocketAddr)> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(30))?;
    let peer = stream.peer_addr()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok((answer, peer))
}

fn vip(port: u16) -> SocketAddr {
    (Ipv4Addr::new(10, 96, 77, 1), port).into()
}

fn web(backends: &[(&str, bool)], port: u16) -> Vec<ClusterChange> {
    let endpoints = backends
        .iter()
        .map(|(address, ready)| endpoint(address, *ready, *ready, false))
        .collect();
    vec![
        service("web", "10.96.77.1", &[("", 80, "TCP")]),
        slice("web", &[("", i32::from(port), "TCP")], endpoints),
    ]
}

#[test]
fn tcp_connections_reach_every_ready_backend() {
    let Some(node) = TestNode::new("tcp") else {
        return;
    };
    let first = tcp_backend("127.0.0.1");
    let second = TcpListener::bind(("127.0.0.2", first.port())).unwrap();
    std::thread::spawn(move || {
        for stream in second.incoming() {
            stream.unwrap().write_all(b"127.0.0.2").unwrap();
        }
    });
    let mut synchroniser = node.open();
    let mut changes = web(&[("127.0.0.1", true), ("127.0.0.2", true)], first.port());
    changes.push(ClusterChange::Synced);
    let status = synchroniser.apply(changes);
    assert_eq!(
        (status.synced, status.frontends, status.backends),
        (true, 1, 2)
    );
    assert_eq!(status.problem, None);

    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..64 {
        let (answer, peer) = ask(vip(80)).unwrap();
        assert_eq!(peer, vip(80), "getpeername shows the Service");
        seen.insert(answer);
    }
    assert_eq!(seen.len(), 2, "both backends were chosen: {seen:?}");

    let mapped = Ipv4Addr::new(10, 96, 77, 1).to_ipv6_mapped();
    let mapped: SocketAddr = (mapped, 80).into();
    let (_, peer) = ask(mapped).unwrap();
    assert_eq!(peer.ip().to_canonical(), vip(80).ip());

    synchroniser.apply(web(&[("127.0.0.2", true)], first.port()));
    for _ in 0..16 {
        assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.2");
    }
}

/// Names itself, and leaves connections open as long as the client does.
fn holding_backend(address: &'static str, port: u16) -> u16 {
    let listener = TcpListener::bind((address, port)).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let mut open = Vec::new();
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            // Some only want to know whether it is there.
            if stream.write_all(address.as_bytes()).is_ok() {
                open.push(stream);
            }
        }
    });
    port
}

/// A connection that such a backend holds, and its name.
fn hold(to: SocketAddr) -> (String, TcpStream) {
    let mut stream = TcpStream::connect(to).unwrap();
    let patience = Some(Duration::from_secs(5));
    stream.set_read_timeout(patience).unwrap();
    let mut name = [0; 9];
    stream.read_exact(&mut name).unwrap();
    (String::from_utf8(name.to_vec()).unwrap(), stream)
}

#[test]
fn connections_go_where_fewer_are_open() {
    let Some(node) = TestNode::new("least") else {
        return;
    };
    let port = holding_backend("127.0.0.1", 0);
    holding_backend("127.0.0.2", port);
    let mut synchroniser = node.open();
    let mut changes = web(&[("127.0.0.1", true), ("127.0.0.2", true)], port);
    changes[0] = annotated(changes[0].clone(), ALGORITHM, "least-connections");
    changes.push(ClusterChange::Synced);
    assert_eq!(synchroniser.apply(changes).problem, None);

    let of = |open: &[(String, TcpStream)], name| open.iter().filter(|one| one.0 == name).count();
    let mut open: Vec<_> = (0..20).map(|_| hold(vip(80))).collect();
    assert_eq!((of(&open, "127.0.0.1"), of(&open, "127.0.0.2")), (10, 10));
    open.retain(|(name, _)| name == "127.0.0.1");
    open.extend((0..10).map(|_| hold(vip(80))));
    assert_eq!((of(&open, "127.0.0.1"), of(&open, "127.0.0.2")), (10, 10));

    drop(open);
    let map = MapData::from_pin(pins::of(&node.bpffs_dir, map::OPEN)).unwrap();
    let map = aya::maps::Map::HashMap(map);
    let left = HashMap::<_, u64, <Connection as Entry>::Bytes>::try_from(map).unwrap();
    assert_eq!(left.keys().count(), 0, "what is closed is not counted");
}

#[test]
fn connections_end_when_their_backend_is_gone() {
    let Some(node) = TestNode::new("gone") else {
        return;
    };
    if let Err(error) = probe_ending() {
        skip(&format!("the kernel does not end connections: {error}"));
        return;
    }
    // A network in which an address can go, and a process by which it is found.
    let netns = pintle_lab::Netns::new().unwrap();
    netns.enter().unwrap();
    let ip = |words: &str| drop(netns.ip(words).unwrap());
    let mut process = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let port = holding_backend("127.0.0.2", 0);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut synchroniser = node.open();
    let mut serve = |endpoints| {
        let status = synchroniser.apply([
            service("web", "10.96.77.1", &[("", 80, "TCP")]),
            slice("web", &[("", i32::from(port), "TCP")], endpoints),
            ClusterChange::Synced,
        ]);
        assert_eq!(status.problem, None);
        let orphans = synchroniser.take_orphans();
        let count = orphans.len();
        runtime.block_on(orphans::end(orphans));
        count
    };
    let ready = |ip| endpoint(ip, true, true, false);
    let goes_on = |mut stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        let read = stream.read(&mut [0]);
        read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    serve(vec![ready("127.0.0.2")]);
    let mapped = Ipv4Addr::new(10, 96, 77, 1).to_ipv6_mapped();
    let clients = [hold(vip(80)), hold((mapped, 80).into())];
    let (_, direct) = hold(([127, 0, 0, 2], port).into());

    let terminating = endpoint("127.0.0.2", false, true, true);
    assert_eq!(serve(vec![ready("127.0.0.1"), terminating]), 0);
    // This one accepts nothing, and has no room for a third.
    let _busy = runtime.block_on(async {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], port).into()).unwrap();
        socket.listen(1).unwrap()
    });
    let waiting = [(); 2].map(|()| TcpStream::connect(vip(80)).unwrap());

    assert_eq!(serve(vec![]), 4);
    let drains = clients.iter().all(|(_, client)| goes_on(client));
    assert!(drains, "their backend has left the Service, but lives");
    assert!(waiting.iter().all(goes_on), "theirs is only busy");

    serve(vec![ready("127.0.0.1"), ready("127.0.0.2")]);
    // It tells nobody that it is gone.
    ip("route add unreachable 127.0.0.2 table local");
    assert_eq!(serve(vec![ready("127.0.0.1")]), 2);
    for (_, mut client) in clients {
        let error = client.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
    }
    assert!(goes_on(&direct), "it did not ask the Service");
    assert!(waiting.iter().all(goes_on), "their backend is there");

    // It is as busy at the other port: nobody is refused, as behind policies. But it takes what it is sent.
    let _silent = runtime.block_on(async {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 1).into()).unwrap();
        socket.listen(1).unwrap()
    });
    let _others = [(); 2].map(|()| TcpStream::connect("127.0.0.1:1").unwrap());
    let (done, is_done) = std::sync::mpsc::channel::<()>();
    let mut speaker = waiting[0].try_clone().unwrap();
    let speaking = std::thread::spawn(move || {
        let pause = Duration::from_millis(100);
        while is_done.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            speaker.write_all(b"hi").unwrap();
        }
    });
    assert_eq!(serve(vec![]), 2);
    drop(done);
    speaking.join().unwrap();
    assert!(waiting.iter().all(goes_on), "it was heard of meanwhile");
    process.wait().unwrap();
}

#[test]
fn a_client_keeps_its_backend_while_the_service_wants_that() {
    let Some(node) = TestNode::new("affinity") else {
        return;
    };
    let port = tcp_backend("127.0.0.1").port();
    for address in ["127.0.0.2", "127.0.0.3", "127.0.0.4"] {
        let listener = TcpListener::bind((address, port)).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                stream.unwrap().write_all(address.as_bytes()).unwrap();
            }
        });
    }
    let sticky = |backends: &[&str], seconds: i32| {
        let ready: Vec<_> = backends.iter().map(|address| (*address, true)).collect();
        let mut changes = web(&ready, port);
        changes[0] = adjusted(changes[0].clone(), |spec| {
            spec.session_affinity = Some("ClientIP".to_owned());
            spec.session_affinity_config = Some(SessionAffinityConfig {
                client_ip: Some(ClientIPConfig {
                    timeout_seconds: Some(seconds),
                }),
            });
        });
        changes.push(ClusterChange::Synced);
        changes
    };
    let all = ["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4"];
    let mut synchroniser = node.open();
    assert_eq!(synchroniser.apply(sticky(&all, 10_800)).problem, None);
    let chosen = ask(vip(80)).unwrap().0;
    for _ in 0..32 {
        assert_eq!(ask(vip(80)).unwrap().0, chosen);
    }
    // Others go, and it may move into the place of one of them.
    let other = all.iter().copied().find(|other| *other != chosen).unwrap();
    synchroniser.apply(sticky(&[&chosen, other], 10_800));
    for _ in 0..16 {
        assert_eq!(ask(vip(80)).unwrap().0, chosen);
    }
    // It goes itself.
    synchroniser.apply(sticky(&[other], 10_800));
    assert_eq!(ask(vip(80)).unwrap().0, other);
    synchroniser.apply(sticky(&all, 10_800));
    for _ in 0..16 {
        assert_eq!(ask(vip(80)).unwrap().0, other, "the new one is kept");
    }
    // Each connection is later than the time allows.
    synchroniser.apply(sticky(&all, 1));
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..12 {
        std::thread::sleep(Duration::from_millis(1_010));
        seen.insert(ask(vip(80)).unwrap().0);
        if seen.len() > 1 {
            return;
        }
    }
    panic!("always {seen:?}");
}

#[test]
fn a_service_without_endpoints_refuses_at_once() {
    let Some(node) = TestNode::new("refuse") else {
        return;
    };
    let mut synchroniser = node.open();
    synchroniser.apply([
        service("web", "10.96.77.1", &[("", 80, "TCP"), ("u", 53, "UDP")]),
        ClusterChange::Synced,
    ]);
    let error = TcpStream::connect(vip(80)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    let error = socket.send_to(b"hi", vip(53)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    let error = socket.connect(vip(53)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn udp_sockets_see_the_service_and_keep_their_backend() {
    let Some(node) = TestNode::new("udp") else {
        return;
    };
    let port = udp_backend("127.0.0.1", 0).port();
    udp_backend("127.0.0.2", port);
    let dns = |backends: &[&str]| {
        [
            service("dns", "10.96.77.1", &[("dns", 53, "UDP")]),
            slice(
                "dns",
                &[("dns", i32::from(port), "UDP")],
                backends
                    .iter()
                    .map(|address| endpoint(address, true, true, false))
                    .collect(),
            ),
        ]
    };
    let mut synchroniser = node.open();
    synchroniser.apply(dns(&["127.0.0.1", "127.0.0.2"]));
    synchroniser.apply([ClusterChange::Synced]);

    let exchange = |socket: &UdpSocket| {
        socket.send_to(b"hi", vip(53)).unwrap();
        let mut buffer = [0; 64];
        let (length, from) = socket.recv_from(&mut buffer).unwrap();
        assert_eq!(from.ip().to_canonical(), vip(53).ip());
        assert_eq!(from.port(), 53);
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    };
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    let chosen = exchange(&socket);
    for _ in 0..16 {
        assert_eq!(exchange(&socket), chosen, "one socket, one backend");
    }
    let other = if chosen == "127.0.0.1" {
        "127.0.0.2"
    } else {
        "127.0.0.1"
    };
    let ends = endpoint(&chosen, false, true, true);
    synchroniser.apply([slice(
        "dns",
        &[("dns", i32::from(port), "UDP")],
        vec![ends, endpoint(other, true, true, false)],
    )]);
    assert_eq!(exchange(&socket), chosen, "it terminates, but serves");
    synchroniser.apply(dns(&[other]));
    assert_eq!(exchange(&socket), other, "the backend that is gone is left");

    let six = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap();
    six.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mapped: SocketAddr = (Ipv4Addr::new(10, 96, 77, 1).to_ipv6_mapped(), 53).into();
    six.send_to(b"hi", mapped).unwrap();
    let (_, from) = six.recv_from(&mut [0; 64]).unwrap();
    assert_eq!(from.ip().to_canonical(), vip(53).ip());

    let connected = UdpSocket::bind("0.0.0.0:0").unwrap();
    connected
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    connected.connect(vip(53)).unwrap();
    connected.send(b"hi").unwrap();
    let (_, from) = connected.recv_from(&mut [0; 64]).unwrap();
    assert_eq!(from, vip(53));
    assert_eq!(connected.peer_addr().unwrap(), vip(53));
}

#[test]
fn flows_are_found_however_many_there_are() {
    const FLOWS: u64 = 10_000;
    let Some(node) = TestNode::new("flows") else {
        return;
    };
    let mut config = node.config();
    config.map_memory = 512 << 20;
    let data_path = DataPath::open(&config).unwrap();
    let flow = |cookie| UdpFlowKey {
        cookie,
        address: wire(Ipv4Addr::new(10, 96, 77, 1)),
        port: 53_u16.to_be(),
        flags: 0,
    };
    let backend = Backend {
        address: wire(Ipv4Addr::LOCALHOST),
        port: 53_u16.to_be(),
        flags: 0,
    };
    for cookie in 0..FLOWS {
        data_path.set_connected(&flow(cookie), backend).unwrap();
    }
    let odd = |flow: &UdpFlowKey, _| flow.cookie % 2 == 1;
    let mut found = data_path.forget_udp_flows(odd).unwrap();
    found.sort_unstable();
    let even = (0..FLOWS).step_by(2).map(|cookie| (flow(cookie), backend));
    assert!(found.into_iter().eq(even));
}

/// As for IPv4, when an agent starts after its endpoint has gone.
#[test]
fn what_is_remembered_of_a_socket_keeps_its_addresses() {
    let Some(node) = TestNode::new("aliases") else {
        return;
    };
    let data_path = DataPath::open(&node.config()).unwrap();
    let aliases = data_path.aliases();
    let [service, endpoint, other] =
        ["fd00:96::1", "fd00:244::1", "fd00:244::2"].map(|text| text.parse::<IpAddr>().unwrap());
    let flow = UdpFlowKey {
        cookie: 1,
        address: aliases.wire(service),
        port: 53_u16.to_be(),
        flags: 0,
    };
    let backend = |address| Backend {
        address: aliases.wire(address),
        port: 53_u16.to_be(),
        flags: 0,
    };
    data_path.set_connected(&flow, backend(endpoint)).unwrap();
    let unused = aliases.wire(other);
    data_path.retain_aliases(&HashSet::new()).unwrap();
    assert_eq!(aliases.address(flow.address), service);
    assert_eq!(aliases.address(backend(endpoint).address), endpoint);
    assert_ne!(aliases.address(unused), other);
}

/// Each comes with an address that was never there before.
#[test]
fn services_of_ipv6_that_go_make_room_for_others() {
    const SERVICES: u32 = 1_500;
    let Some(node) = TestNode::new("aliases-again") else {
        return;
    };
    let mut config = node.config();
    // Room for 4 096 addresses.
    config.map_memory = 0;
    let data_path = DataPath::open(&config).unwrap();
    let pod = Ipv4Addr::new(10, 244, 7, 2);
    let second = "fd00:244:7::2".parse().unwrap();
    data_path.know_pod(pod, Some(second), 1).unwrap();
    let mut synchroniser = node.synchroniser(data_path.clone());
    synchroniser.apply([ClusterChange::Synced]);
    let come = |round: u32, services: u32| {
        (0..services).flat_map(move |number| {
            let name = format!("s{number:04}");
            let ip = |range: &str| format!("{range}::{round:x}:{number:x}");
            let backend = endpoint(&ip("fd00:244"), true, true, false);
            let ports = [("", 80, "TCP")];
            [
                service(&name, &ip("fd00:96"), &ports),
                slice(&name, &ports, vec![backend]),
            ]
        })
    };
    let mut replace = |round, services| {
        let name = |number| format!("default/s{number:04}");
        let gone = (0..2 * SERVICES).map(|number| ClusterChange::Service(name(number), None));
        let status = synchroniser.apply(gone);
        assert_eq!((status.frontends, status.shortage), (0, None));
        synchroniser.apply(come(round, services))
    };
    for round in 0..5 {
        let status = replace(round, SERVICES);
        assert_eq!((status.problem, status.shortage), (None, None), "{round}");
        assert_eq!(status.frontends, SERVICES as usize);
    }

    // More than there is room for keep out neither IPv4 nor pods that go.
    let status = replace(9, 2 * SERVICES);
    assert_eq!(status.problem, None);
    assert!((1_000..2_100).contains(&status.frontends), "{status:?}");
    assert!(status.shortage.unwrap().contains("ALIAS"));
    let others = status.frontends;
    let four = service("four", "10.96.77.1", &[("", 80, "TCP")]);
    assert_eq!(synchroniser.apply([four]).frontends, others + 1);
    data_path.forget_pod(pod).unwrap();
}

#[test]
fn connected_udp_sockets_follow_their_service() {
    let Some(node) = TestNode::new("udp-connected") else {
        return;
    };
    let port = udp_backend("127.0.0.1", 0).port();
    udp_backend("127.0.0.2", port);
    let data_path = DataPath::open(&node.config()).unwrap();
    let mut synchroniser = node.synchroniser(data_path.clone());
    let mut serve = |backends: &[&str]| {
        let ready = backends.iter().map(|ip| endpoint(ip, true, true, false));
        let ports = [("dns", i32::from(port), "UDP")];
        let status = synchroniser.apply([
            service("dns", "10.96.77.1", &[("dns", 53, "UDP")]),
            slice("dns", &ports, ready.collect()),
            ClusterChange::Synced,
        ]);
        assert_eq!(status.problem, None);
        let stranded = synchroniser.take_stranded();
        reconnect(&data_path, &stranded);
        assert_eq!(synchroniser.reconnected().problem, None);
        stranded.sockets.len()
    };
    serve(&["127.0.0.1"]);
    let mapped = Ipv4Addr::new(10, 96, 77, 1).to_ipv6_mapped();
    let clients = [udp_client(vip(53)), udp_client((mapped, 53).into())];
    let direct = udp_client(([127, 0, 0, 1], port).into());
    drop(udp_client(vip(53)));
    let answered = |by: &str| {
        for client in &clients {
            assert_eq!(exchange(client).unwrap(), by);
            let peer = client.peer_addr().unwrap();
            assert_eq!(peer.ip().to_canonical(), vip(53).ip());
        }
        assert_eq!(exchange(&direct).unwrap(), "127.0.0.1", "left alone");
    };
    answered("127.0.0.1");
    assert_eq!(serve(&["127.0.0.2"]), 2, "the third is closed");
    answered("127.0.0.2");
    assert_eq!(serve(&[]), 2);
    for client in &clients {
        let error = exchange(client).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
    assert_eq!(serve(&[]), 0, "they wait");
    assert_eq!(serve(&["127.0.0.2"]), 2);
    answered("127.0.0.2");
}

#[test]
fn a_connected_udp_socket_follows_a_node_port_that_comes_and_goes() {
    let Some(node) = TestNode::new("udp-early") else {
        return;
    };
    let (host, backend) = (udp_backend("127.0.0.1", 0), udp_backend("127.0.0.2", 0));
    let data_path = DataPath::open(&node.config()).unwrap();
    let mut synchroniser = node.synchroniser(data_path.clone());
    let mut apply = |changes: Vec<ClusterChange>| {
        assert_eq!(synchroniser.apply(changes).problem, None);
        reconnect(&data_path, &synchroniser.take_stranded());
        assert_eq!(synchroniser.reconnected().problem, None);
    };
    apply(vec![ClusterChange::Synced]);
    let early = udp_client(host);
    assert_eq!(exchange(&early).unwrap(), "127.0.0.1");
    let agent = adjusted(service("agent", "10.96.77.1", &[("", 53, "UDP")]), |spec| {
        spec.type_ = Some("NodePort".to_owned());
        spec.ports.as_mut().unwrap()[0].node_port = Some(host.port().into());
    });
    let ClusterChange::Service(key, _) = agent.clone() else {
        panic!("no Service")
    };
    let ready = vec![endpoint("127.0.0.2", true, true, false)];
    apply(vec![
        agent,
        slice("agent", &[("", backend.port().into(), "UDP")], ready),
    ]);
    let clients = [early, udp_client(host)];
    assert_eq!(
        clients.each_ref().map(|client| exchange(client).unwrap()),
        ["127.0.0.2"; 2]
    );
    apply(vec![ClusterChange::Service(key, None)]);
    assert_eq!(
        clients.each_ref().map(|client| exchange(client).unwrap()),
        ["127.0.0.1"; 2]
    );
}

#[test]
fn connected_udp_sockets_follow_the_service_they_asked_for_last() {
    let Some(node) = TestNode::new("udp-last") else {
        return;
    };
    let port = udp_backend("127.0.0.1", 0).port();
    udp_backend("127.0.0.2", port);
    let data_path = DataPath::open(&node.config()).unwrap();
    let mut synchroniser = node.synchroniser(data_path.clone());
    let ports = [("dns", i32::from(port), "UDP")];
    let lead = |name: &str, ip: &str| slice(name, &ports, vec![endpoint(ip, true, true, false)]);
    let status = synchroniser.apply([
        service("first", "10.96.77.1", &[("dns", 53, "UDP")]),
        service("last", "10.96.77.2", &[("dns", 53, "UDP")]),
        lead("first", "127.0.0.1"),
        lead("last", "127.0.0.1"),
        ClusterChange::Synced,
    ]);
    assert_eq!(status.problem, None);
    let last: SocketAddr = ([10, 96, 77, 2], 53).into();
    let client = udp_client(vip(53));
    client.connect(last).unwrap();

    synchroniser.apply([lead("first", "127.0.0.2")]);
    let stranded = synchroniser.take_stranded();
    assert_eq!(stranded.sockets.len(), 1, "as far as the map knows");
    reconnect(&data_path, &stranded);
    synchroniser.reconnected();
    assert_eq!(client.peer_addr().unwrap(), last);
    assert_eq!(exchange(&client).unwrap(), "127.0.0.1");

    synchroniser.apply([lead("last", "127.0.0.2")]);
    let stranded = synchroniser.take_stranded();
    assert_eq!(stranded.sockets.len(), 1);
    reconnect(&data_path, &stranded);
    assert_eq!(exchange(&client).unwrap(), "127.0.0.2");
    synchroniser.apply([lead("last", "127.0.0.1")]);
    let early = synchroniser.take_stranded();
    assert!(early.is_empty(), "one run at a time connects sockets");
    synchroniser.reconnected();
    let stranded = synchroniser.take_stranded();
    assert_eq!(stranded.sockets.len(), 1);
    reconnect(&data_path, &stranded);
    assert_eq!(exchange(&client).unwrap(), "127.0.0.1");
}

#[test]
fn the_data_path_works_without_an_agent_and_is_adopted() {
    let Some(node) = TestNode::new("adopt") else {
        return;
    };
    let port = tcp_backend("127.0.0.1").port();
    let mut changes = web(&[("127.0.0.1", true)], port);
    changes.push(service("old", "10.96.77.2", &[("", 80, "TCP")]));
    changes.push(ClusterChange::Synced);
    let mut synchroniser = node.open();
    synchroniser.apply(changes);
    drop(synchroniser);
    assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.1", "no agent");

    let mut synchroniser = node.open();
    assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.1", "before the sync");
    let changes = web(&[("127.0.0.1", true)], port);
    let status = synchroniser.apply(changes);
    assert!(!status.synced);
    let status = synchroniser.apply([ClusterChange::Synced]);
    assert_eq!(
        (status.synced, status.frontends, status.backends),
        (true, 1, 1),
        "the Service that went meanwhile is removed: {:?}",
        status.problem
    );
    assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.1", "after the sync");

    // A cgroup that was made anew has none of the old links.
    move_to(&node.home);
    std::fs::remove_dir(&node.cgroup).unwrap();
    std::fs::create_dir(&node.cgroup).unwrap();
    move_to(&node.cgroup);
    let mut synchroniser = node.open();
    let mut changes = web(&[("127.0.0.1", true)], port);
    changes.push(ClusterChange::Synced);
    assert_eq!(synchroniser.apply(changes).problem, None);
    assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.1", "attached again");

    remove_pins(&node.bpffs_dir).unwrap();
    assert!(!node.bpffs_dir.exists());
}

#[test]
fn all_that_has_room_is_there_and_the_rest_follows_when_there_is_more() {
    let Some(node) = TestNode::new("many") else {
        return;
    };
    let mut config = node.config();
    // Room for 4 096 addresses of Services.
    config.map_memory = 0;
    let mut synchroniser = node.synchroniser(DataPath::open(&config).unwrap());
    let name = |number: u32| format!("s{number:04}");
    let changes = (0..5_000_u32).flat_map(|number| {
        let [_, _, high, low] = number.to_be_bytes();
        let backend = endpoint(&format!("127.1.{high}.{low}"), true, true, false);
        [
            service(
                &name(number),
                &format!("10.97.{high}.{low}"),
                &[("", 80, "TCP")],
            ),
            slice(&name(number), &[("", 80, "TCP")], vec![backend]),
        ]
    });
    let status = synchroniser.apply(changes.chain([ClusterChange::Synced]));
    assert!(status.synced, "{:?}", status.problem);
    assert_eq!(status.problem, None);
    assert!(
        (4_000..4_200).contains(&status.frontends),
        "{}",
        status.frontends
    );
    let shortage = status.shortage.unwrap();
    assert!(shortage.starts_with("Service default/s4"), "{shortage}");

    let gone =
        (0..1_500).map(|number| ClusterChange::Service(format!("default/{}", name(number)), None));
    synchroniser.apply(gone);
    let status = synchroniser.apply([]);
    assert_eq!((status.frontends, status.shortage), (3_500, None));
}

#[test]
fn an_upgrade_to_other_maps_goes_on_with_what_is_under_way() {
    let Some(node) = TestNode::new("upgrade") else {
        return;
    };
    let port = udp_backend("127.0.0.1", 0).port();
    let names: Vec<String> = (1..9).map(|last| format!("127.0.0.{last}")).collect();
    for name in &names[1..] {
        udp_backend(name, port);
    }
    let changes = || {
        let backends = || names.iter().map(|ip| endpoint(ip, true, true, false));
        let ports = [("dns", i32::from(port), "UDP")];
        let sticky = service("sticky", "10.96.77.2", &[("dns", 53, "UDP")]);
        [
            service("dns", "10.96.77.1", &[("dns", 53, "UDP")]),
            slice("dns", &ports, backends().collect()),
            adjusted(sticky, |spec| {
                spec.session_affinity = Some("ClientIP".to_owned());
            }),
            slice("sticky", &ports, backends().collect()),
            ClusterChange::Synced,
        ]
    };
    assert_eq!(node.open().apply(changes()).problem, None);
    let clients: Vec<UdpSocket> = (0..16)
        .map(|_| UdpSocket::bind("0.0.0.0:0").unwrap())
        .collect();
    let ask = |client: &UdpSocket| {
        let patience = Some(Duration::from_secs(5));
        client.set_read_timeout(patience).unwrap();
        client.send_to(b"hi", vip(53)).unwrap();
        let mut name = [0; 9];
        let (_, from) = client.recv_from(&mut name).unwrap();
        assert_eq!(from, vip(53));
        name
    };
    let chosen: Vec<_> = clients.iter().map(ask).collect();
    // Whoever comes from here, by whichever socket, is one client.
    let sticky = || {
        let client = UdpSocket::bind("0.0.0.0:0").unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(30)))
            .unwrap();
        client.send_to(b"hi", "10.96.77.2:53").unwrap();
        let mut name = [0; 9];
        client.recv_from(&mut name).unwrap();
        name
    };
    let kept = sticky();
    assert_eq!(sticky(), kept);

    // What an agent of another version leaves.
    let versions = || {
        let entries = std::fs::read_dir(&node.bpffs_dir).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names
            .filter(|name| name.starts_with('v'))
            .collect::<Vec<_>>()
    };
    let current = versions();
    let renamed = std::fs::rename(node.bpffs_dir.join(&current[0]), node.bpffs_dir.join("v0"));
    renamed.unwrap();
    let data_path = DataPath::open(&node.config()).unwrap();
    assert!(
        !*data_path.has_pods().borrow(),
        "pods are yet to be told of"
    );
    let asked = || clients.iter().map(ask).collect::<Vec<_>>();
    assert_eq!(asked(), chosen, "by the programs of before");
    let status = node.synchroniser(data_path).apply(changes());
    assert_eq!((status.problem, status.backends), (None, 16));
    assert_eq!(asked(), chosen, "by the new ones");
    assert_eq!(sticky(), kept, "the client stays where it was");
    assert_eq!(versions(), current, "the others are removed");
    assert!(*DataPath::open(&node.config()).unwrap().has_pods().borrow());
}
