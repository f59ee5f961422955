//! What UDP and MPTCP sockets see of a Service, in pods and on the host.

use std::os::fd::AsFd as _;
use std::sync::Arc;

use pintle_ebpf_abi::{Connection, map};
use socket2::{Domain, Protocol, Socket, Type};

use super::*;
use crate::service::pins;
use crate::service::tables::Tables;
use crate::service::testing::Synchroniser;
use crate::sys::bpf;

const PORTS: &[(&str, i32, &str)] = &[("tcp", 80, "TCP"), ("udp", 80, "UDP")];
const ONE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 81);
const TWO: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 82);

/// A client pod, and two backends that answer a datagram with their own address.
struct Site {
    host: Namespace,
    client: Namespace,
    backends: [(Namespace, Ipv4Addr); 2],
    node: Arc<Node>,
    services: Synchroniser,
    _state: tempfile::TempDir,
    test: TestNode,
}

impl Site {
    fn new(name: &str) -> Option<Self> {
        let test = TestNode::new(name)?;
        let (state, host, config) = (
            tempfile::tempdir().unwrap(),
            Namespace::new(),
            test.config(),
        );
        let data_path = host.run(move || DataPath::open(&config).unwrap());
        let node = build(&host, state.path(), Some(data_path.clone()));
        let backends = ["a", "b"].map(|uid| {
            let pod = Namespace::new();
            let address = attach(&host, &node, uid, &pod);
            let socket = bind(&pod, 80);
            socket.set_read_timeout(None).unwrap();
            thread::spawn(move || {
                while let Ok((_, client)) = socket.recv_from(&mut [0]) {
                    socket.send_to(&address.octets(), client).unwrap();
                }
            });
            pod.serve(80);
            (pod, address)
        });
        let client = Namespace::new();
        attach(&host, &node, "client", &client);
        let services = test.synchroniser(data_path);
        Some(Self {
            host,
            client,
            backends,
            node,
            services,
            _state: state,
            test,
        })
    }

    /// Makes this the only endpoint of both Services.
    fn serve(&mut self, backend: Option<Ipv4Addr>) {
        let endpoints =
            Vec::from_iter(backend.map(|it| endpoint(&it.to_string(), true, true, false)));
        let mut changes = Vec::new();
        for (name, address) in [("one", ONE), ("two", TWO)] {
            changes.push(service(name, &address.to_string(), PORTS));
            changes.push(slice(name, PORTS, endpoints.clone()));
        }
        changes.push(ClusterChange::Synced);
        let host = File::open(&self.host.path).unwrap();
        let status = crate::netns::within(&host, || self.services.apply(changes));
        assert_eq!(status.unwrap().problem, None);
    }

    fn translate(&self, at_socket: bool) {
        let (node, path) = (self.node.clone(), self.client.path.clone());
        let request = PodRequest {
            uid: "client".to_owned(),
            at_socket,
            ..PodRequest::default()
        };
        self.host.run(move || node.attach(&request, &path).unwrap());
    }

    /// The connections that only a socket's release removes.
    fn connections(&self) -> usize {
        Tables::at(&self.test.config().bpffs_dir)
            .connections()
            .unwrap()
            .len()
    }
}

fn bind(at: &Namespace, port: u16) -> UdpSocket {
    let socket = at.run(move || UdpSocket::bind(("0.0.0.0", port)).unwrap());
    socket.set_read_timeout(Some(WAIT)).unwrap();
    socket
}

/// The apparent sender of a reply, and the backend.
fn receive(socket: &UdpSocket) -> [IpAddr; 2] {
    let mut backend = [0; 4];
    let (_, sender) = socket.recv_from(&mut backend).unwrap();
    [sender.ip(), backend.into()]
}

fn exchange(socket: &UdpSocket, to: Option<Ipv4Addr>) -> [IpAddr; 2] {
    to.map_or_else(|| socket.send(b"?"), |to| socket.send_to(b"?", (to, 80)))
        .unwrap();
    receive(socket)
}

#[test]
fn a_reply_comes_from_the_address_that_was_asked() {
    let Some(mut site) = Site::new("udp-sender") else {
        return;
    };
    let backend = site.backends[0].1;
    site.serve(Some(backend));
    for at in [&site.client, &site.host] {
        let socket = bind(at, 0);
        for to in [ONE, backend, TWO, ONE, backend] {
            assert_eq!(exchange(&socket, Some(to)), [to, backend]);
        }
        for to in [ONE, backend, TWO] {
            socket.connect((to, 80)).unwrap();
            assert_eq!(socket.peer_addr().unwrap().ip(), to);
            assert_eq!(exchange(&socket, None), [to, backend]);
        }
    }
    let socket = bind(&site.client, 0);
    for to in [ONE, TWO] {
        socket.send_to(b"?", (to, 80)).unwrap();
    }
    let mut senders = [(); 2].map(|()| receive(&socket)[0]);
    senders.sort();
    assert_eq!(senders, [ONE, TWO]);
}

#[test]
fn a_pods_udp_socket_connects_without_endpoints_and_follows_them() {
    let Some(mut site) = Site::new("udp-early") else {
        return;
    };
    site.serve(None);
    let socket = bind(&site.client, 0);
    socket.connect((ONE, 80)).unwrap();
    for backend in site.backends.each_ref().map(|it| it.1) {
        site.serve(Some(backend));
        assert_eq!(exchange(&socket, None), [ONE, backend]);
    }
    assert_eq!(site.connections(), 0);
}

#[test]
fn udp_sockets_outlast_a_change_of_translation_in_both_directions() {
    let Some(mut site) = Site::new("udp-upgrade") else {
        return;
    };
    let backend = site.backends[0].1;
    site.serve(Some(backend));
    let mut sockets = Vec::new();
    for (at_socket, connections) in [(true, 1), (false, 1), (true, 2), (false, 2)] {
        site.translate(at_socket);
        let connected = bind(&site.client, 0);
        connected.connect((ONE, 80)).unwrap();
        sockets.extend([(connected, None), (bind(&site.client, 0), Some(ONE))]);
        for (socket, to) in &sockets {
            assert_eq!(exchange(socket, *to), [ONE, backend]);
        }
        assert_eq!(site.connections(), connections);
    }
    // The agent does this when it has removed the socket's endpoint.
    sockets[0].0.connect((ONE, 80)).unwrap();
    assert_eq!(exchange(&sockets[0].0, None), [ONE, backend]);
    assert_eq!(site.connections(), 1);
}

#[test]
fn mptcp_connections_leave_no_state_that_waits_for_a_release() {
    if !Path::new("/proc/sys/net/mptcp").exists() {
        return pintle_needs::skip("the kernel has no MPTCP");
    }
    let Some(mut site) = Site::new("mptcp") else {
        return;
    };
    site.serve(Some(site.backends[0].1));
    let service = SocketAddr::from((ONE, 80));
    // Some kernels have it off in a new namespace.
    for at in [&site.client, &site.host] {
        at.run(|| set_sysctl("net/mptcp/enabled", "1").unwrap());
    }
    let connect = |at: &Namespace, protocol| {
        let socket =
            at.run(move || Socket::new(Domain::IPV4, Type::STREAM, Some(protocol)).unwrap());
        socket.connect_timeout(&service.into(), WAIT).unwrap();
        let mut stream = TcpStream::from(socket);
        stream.read_exact(&mut [0]).unwrap();
        stream
    };
    assert_eq!(
        connect(&site.client, Protocol::MPTCP).peer_addr().unwrap(),
        service
    );
    connect(&site.host, Protocol::MPTCP);
    assert_eq!(site.connections(), 0);
    let evictable = bpf::obj_get(&pins::of(
        &site.test.config().bpffs_dir,
        map::KERNEL_SOCKETS,
    ))
    .unwrap();
    let evictable = bpf::entries::entries::<u64, Connection>(evictable.as_fd());
    assert_eq!(
        evictable.unwrap().len(),
        1,
        "the host's can be aborted with its backend"
    );
    let _plain = connect(&site.client, Protocol::TCP);
    assert_eq!(site.connections(), 1);
}

/// The packets that a namespace's links have transmitted.
fn transmitted(at: &Namespace) -> u64 {
    let links = at.run(|| std::fs::read_to_string("/proc/thread-self/net/dev").unwrap());
    let packets = |line: &str| line.split_whitespace().nth(10)?.parse::<u64>().ok();
    links.lines().filter_map(packets).sum()
}

#[test]
fn a_translated_reply_takes_the_same_path_as_other_packets_between_pods() {
    const EXCHANGES: u64 = 100;
    let Some(mut site) = Site::new("udp-straight") else {
        return;
    };
    let backend = site.backends[0].1;
    site.serve(Some(backend));
    let socket = bind(&site.client, 20_000);
    let [direct, translated] = [backend, ONE].map(|to| {
        let before = transmitted(&site.host);
        for _ in 0..EXCHANGES {
            assert_eq!(exchange(&socket, Some(to)), [to, backend]);
        }
        // The division discards the links' own announcements.
        (transmitted(&site.host) - before) / EXCHANGES
    });
    assert_eq!(translated, direct);
}
