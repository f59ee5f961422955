//! Services as a client outside reaches them, through a node whose uplink is one end of a veth.

use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};
use rustix::net::sockopt::set_socket_linger;

use super::*;
use crate::service::cluster::fixtures::{adjusted, balanced};
use crate::service::{Uplink, teardown};

pub(super) const NEAR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
pub(super) const FAR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
pub(super) const NODE_PORT: u16 = 30_080;
/// Where a load balancer has a Service; the world sends it to the node.
const BALANCED: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

impl Namespace {
    /// Answers every datagram with the sender's address.
    pub(super) fn serve_datagrams(&self, port: u16) {
        self.serve_datagrams_at((Ipv4Addr::UNSPECIFIED, port).into());
    }

    /// Like [`ask`](Self::ask), always from the same port, which is free again at once.
    fn ask_from(&self, port: u16, to: (Ipv4Addr, u16)) -> String {
        self.run(move || {
            let flags = SockFlag::SOCK_CLOEXEC;
            let client = socket(AddressFamily::Inet, SockType::Stream, flags, None).unwrap();
            set_socket_linger(&client, Some(Duration::ZERO)).unwrap();
            let address = |(ip, port)| SockaddrIn::from(std::net::SocketAddrV4::new(ip, port));
            bind(client.as_raw_fd(), &address((FAR, port))).unwrap();
            connect(client.as_raw_fd(), &address(to)).unwrap();
            let mut answer = String::new();
            let mut client = TcpStream::from(client);
            client.set_read_timeout(Some(WAIT)).unwrap();
            client.read_to_string(&mut answer).unwrap();
            answer
        })
    }

    /// Sends one datagram from a socket that stays, and answers what comes back from there.
    fn exchange(
        &self,
        socket: &std::sync::Arc<UdpSocket>,
        to: (Ipv4Addr, u16),
    ) -> io::Result<String> {
        let socket = socket.clone();
        self.run(move || {
            socket.set_read_timeout(Some(WAIT))?;
            socket.send_to(b"hi", to)?;
            let mut answer = [0; 32];
            let (length, from) = socket.recv_from(&mut answer)?;
            assert_eq!(
                from,
                SocketAddr::from(to),
                "the node answers, not the backend"
            );
            Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
        })
    }
}

/// A veth between the node and the world.
pub(super) fn link(host: &Namespace, outside: &Namespace) {
    host.connect("uplink", NEAR, outside, FAR);
}

/// A node port with these endpoints, over both protocols.
pub(super) fn changes(endpoints: &[Ipv4Addr]) -> Vec<ClusterChange> {
    let ports = [("tcp", 80, "TCP"), ("udp", 80, "UDP")];
    let ready = |address: &Ipv4Addr| endpoint(&address.to_string(), true, true, false);
    vec![
        adjusted(service("web", "10.96.0.80", &ports), |spec| {
            spec.type_ = Some("NodePort".to_owned());
            for port in spec.ports.iter_mut().flatten() {
                port.node_port = Some(NODE_PORT.into());
            }
        }),
        slice("web", &ports, endpoints.iter().map(ready).collect()),
        ClusterChange::Synced,
    ]
}

/// A backend on the node sees its client; one elsewhere, here the client's own machine, sees the
/// node. Both answer as the node port.
fn check(name: &str, open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>) {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new(name) else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, pod, outside) = (Namespace::new(), Namespace::new(), Namespace::new());
    link(&host, &outside);
    let config = test.config();
    let data_path = host.run(move || open(&config).unwrap());
    let node = build(&host, state.path(), Some(data_path.clone()));
    let pod_ip = attach(&host, &node, "uid", &pod);
    for machine in [&pod, &outside] {
        machine.serve(80);
        machine.serve_datagrams(80);
    }
    let mut services = test.synchroniser(data_path);
    let mut services = host.run(move || {
        let uplink = Uplink::of(NEAR.into());
        assert!(uplink.is_some());
        services.set_uplink(uplink);
        assert_eq!(services.apply(changes(&[pod_ip])).problem, None);
        services
    });

    let port = (NEAR, NODE_PORT);
    let socket = std::sync::Arc::new(outside.run(|| UdpSocket::bind((FAR, 0)).unwrap()));
    assert_eq!(outside.ask(port).unwrap(), FAR.to_string(), "the client");
    assert_eq!(outside.exchange(&socket, port).unwrap(), FAR.to_string());
    assert_eq!(outside.ask_from(4_000, port), FAR.to_string());
    assert_eq!(
        host.ask(port).unwrap(),
        "10.244.7.1",
        "from the node itself"
    );

    assert_eq!(services.apply(changes(&[pod_ip, FAR])).problem, None);
    let chosen = outside.ask_from(4_001, port);
    for _ in 0..16 {
        let again = outside.ask_from(4_001, port);
        assert_eq!(again, chosen, "the same port hashes to the same backend");
    }

    assert_eq!(services.apply(changes(&[FAR])).problem, None);
    assert_eq!(
        outside.ask(port).unwrap(),
        NEAR.to_string(),
        "by way of the node"
    );
    assert_eq!(
        outside.ask_from(4_000, port),
        NEAR.to_string(),
        "a port used again is a new connection"
    );
    let answer = outside.exchange(&socket, port).unwrap();
    assert_eq!(
        answer,
        NEAR.to_string(),
        "the same socket leaves the backend that is gone"
    );

    assert_eq!(services.apply(changes(&[])).problem, None);
    for _ in 0..2 {
        let error = outside.ask(port).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }

    // What is on the uplink outlives the agent, and goes with the instance.
    assert_eq!(services.apply(changes(&[pod_ip])).problem, None);
    drop((services, node));
    assert_eq!(outside.ask(port).unwrap(), FAR.to_string(), "no agent");
    let pins = test.config().bpffs_dir;
    host.run(move || teardown(&pins).unwrap());
    // The kernel takes programs off a moment after their pins are gone.
    let error = loop {
        match outside.ask(port) {
            Ok(_) => {}
            // They went while this connection was being opened.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "removed");
}

#[test]
fn node_ports_are_at_all_addresses_of_the_node() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("uplink-all") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, pod) = (Namespace::new(), Namespace::new());
    let (outside, elsewhere) = (Namespace::new(), Namespace::new());
    link(&host, &outside);
    let (near, far) = (Ipv4Addr::new(203, 0, 113, 1), Ipv4Addr::new(203, 0, 113, 2));
    host.connect("second", near, &elsewhere, far);
    let (data_path, node) = build_with_data_path(&host, state.path(), &test);
    let pod_ip = attach(&host, &node, "uid", &pod);
    pod.serve(80);
    outside.serve(80);
    let mut services = test.synchroniser(data_path);
    let mut services = host.run(move || {
        services.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(services.apply(changes(&[pod_ip])).problem, None);
        services
    });
    for (client, address) in [(&outside, NEAR), (&elsewhere, near)] {
        let answer = client.ask((address, NODE_PORT)).unwrap();
        assert_ne!(answer, address.to_string(), "the client's own address");
        assert!(host.ask((address, NODE_PORT)).is_ok(), "from the node");
        assert!(pod.ask((address, NODE_PORT)).is_ok(), "from a pod");
    }
    assert!(host.ask((Ipv4Addr::LOCALHOST, NODE_PORT)).is_ok());
    // In by one interface, and out by the other one.
    assert_eq!(services.apply(changes(&[FAR])).problem, None);
    let answer = elsewhere.ask((near, NODE_PORT)).unwrap();
    assert_eq!(answer, NEAR.to_string());
}

/// The node does not have the address: what it does not refuse itself it sends on.
#[test]
fn an_external_address_refuses_whom_no_endpoint_takes() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("uplink-refusal") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, outside) = (Namespace::new(), Namespace::new());
    link(&host, &outside);
    ip(&outside, "route add 198.51.100.1 via 192.0.2.1");
    // A connection that began while somebody else took it.
    ip(&host, "address add 198.51.100.1/32 dev uplink");
    let _listener = host.run(|| TcpListener::bind((BALANCED, 80)).unwrap());
    let mut lost = outside.run(|| TcpStream::connect((BALANCED, 80)).unwrap());
    ip(&host, "address del 198.51.100.1/32 dev uplink");

    let (data_path, _node) = build_with_data_path(&host, state.path(), &test);
    let external = |endpoints: &[Ipv4Addr]| {
        let mut changes = changes(endpoints);
        let service = adjusted(changes.remove(0), |spec| {
            spec.external_ips = Some(vec![BALANCED.to_string()]);
        });
        changes.insert(0, service);
        changes
    };
    let mut services = test.synchroniser(data_path);
    let nobody = external(&[]);
    let mut services = host.run(move || {
        services.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(services.apply(nobody).problem, None);
        services
    });
    for _ in 0..2 {
        let error = outside.ask((BALANCED, 80)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
    let error = outside.run(move || {
        lost.set_read_timeout(Some(WAIT)).unwrap();
        lost.write_all(b"hi").unwrap();
        lost.read(&mut [0; 8]).unwrap_err()
    });
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    let socket = std::sync::Arc::new(outside.run(|| {
        let socket = UdpSocket::bind((FAR, 0)).unwrap();
        socket.connect((BALANCED, 80)).unwrap();
        socket.set_read_timeout(Some(WAIT)).unwrap();
        socket
    }));
    let (sender, receiver) = (socket.clone(), socket);
    let error = outside.run(move || {
        sender.send(b"hi").unwrap();
        sender.recv(&mut [0; 8]).unwrap_err()
    });
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

    // Nobody remembers the refusal.
    outside.serve(80);
    outside.serve_datagrams(80);
    assert_eq!(services.apply(external(&[FAR])).problem, None);
    assert_eq!(outside.ask((BALANCED, 80)).unwrap(), NEAR.to_string());
    let answered = outside.run(move || {
        receiver.send(b"hi").unwrap();
        receiver.recv(&mut [0; 32])
    });
    assert!(answered.is_ok(), "{answered:?}");
}

#[test]
fn a_load_balancers_address_is_for_its_source_ranges() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("uplink-sources") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, pod, outside) = (Namespace::new(), Namespace::new(), Namespace::new());
    link(&host, &outside);
    ip(&outside, "route add 198.51.100.1 via 192.0.2.1");
    let (data_path, node) = build_with_data_path(&host, state.path(), &test);
    let pod_ip = attach(&host, &node, "uid", &pod);
    pod.serve(80);
    let restricted = move |ranges: &[&str]| {
        let ranges = ranges.iter().map(|&range| range.to_owned()).collect();
        let mut changes = changes(&[pod_ip]);
        let service = adjusted(changes.remove(0), |spec| {
            spec.type_ = Some("LoadBalancer".to_owned());
            spec.load_balancer_source_ranges = Some(ranges);
        });
        changes.insert(0, balanced(service, &BALANCED.to_string()));
        changes
    };
    let mut services = test.synchroniser(data_path);
    let first = restricted(&["192.0.2.2/32"]);
    let mut services = host.run(move || {
        services.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(services.apply(first).problem, None);
        services
    });
    let (balanced, node_port) = ((BALANCED, 80), (NEAR, NODE_PORT));
    assert_eq!(outside.ask(balanced).unwrap(), FAR.to_string());
    for machine in [&host, &pod] {
        let error = machine.ask(balanced).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        assert!(
            machine.ask(node_port).is_ok(),
            "node ports are for everybody"
        );
    }

    let inside = restricted(&["10.244.0.0/16", "192.0.2.1/32"]);
    assert_eq!(services.apply(inside).problem, None);
    for machine in [&host, &pod] {
        assert!(machine.ask(balanced).is_ok());
    }
    let control = outside.tcp(node_port);
    assert_eq!(outside.tcp(balanced).controlled_by(control), Blocked);
    assert!(outside.ask(node_port).is_ok());
}

/// Runs `ip`, which must succeed.
pub(super) fn ip(machine: &Namespace, words: impl Into<String>) {
    let words = words.into();
    machine.run(move || {
        let mut ip = std::process::Command::new("ip");
        let out = ip.args(words.split(' ')).output().unwrap();
        assert!(
            out.status.success(),
            "{words}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
    });
}

/// A router on the way to the client has a smaller MTU than either end, and says so to the node.
/// Nobody may open connections to the pod but for this one, nor may the pod.
#[test]
fn what_routers_say_of_a_packet_reaches_its_sender() {
    const BYTES: usize = 1 << 20;
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("uplink-mtu") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, pod, router, client) = (
        Namespace::new(),
        Namespace::new(),
        Namespace::new(),
        Namespace::new(),
    );
    link(&host, &router);
    router.add_veth("client", &client, "eth0", FAR);
    router.run(|| std::fs::write(sysctl_path(FORWARDING), "1").unwrap());
    ip(&router, "link set client up mtu 1300");
    ip(&router, "address add 198.51.100.1/24 dev client");
    ip(&client, "link set eth0 up");
    ip(&client, "address add 198.51.100.2/24 dev eth0");
    ip(&client, "route add default via 198.51.100.1");
    ip(&host, "route add 198.51.100.0/24 via 192.0.2.2");

    let (data_path, node) = build_with_data_path(&host, state.path(), &test);
    let pod_ip = attach(&host, &node, "uid", &pod);
    super::policy::isolate(&host, &data_path, "uid");
    pod.run(|| {
        let listener = TcpListener::bind("0.0.0.0:80").unwrap();
        thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                if stream.write_all(&vec![7; BYTES]).is_err() {
                    return;
                }
            }
        });
    });
    let mut services = test.synchroniser(data_path);
    let _services = host.run(move || {
        services.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(services.apply(changes(&[pod_ip])).problem, None);
        services
    });
    let read = client.run(|| {
        let mut stream = TcpStream::connect((NEAR, NODE_PORT)).unwrap();
        stream.set_read_timeout(Some(WAIT)).unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).map(|_| answer.len())
    });
    assert_eq!(read.unwrap(), BYTES);
}

#[test]
fn node_ports_by_tcx() {
    check("uplink-tcx", DataPath::open);
}

#[test]
fn node_ports_by_clsact() {
    check("uplink-clsact", DataPath::open_without_tcx);
}

/// The programs cache the next hop, and must notice when it changes.
#[test]
fn replies_follow_a_next_hop_whose_hardware_address_changes() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("uplink-next-hop") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let [host, pod, outside] = [(); 3].map(|()| Namespace::new());
    link(&host, &outside);
    let (data_path, node) = build_with_data_path(&host, state.path(), &test);
    let pod_ip = attach(&host, &node, "uid", &pod);
    pod.serve(80);
    let mut services = test.synchroniser(data_path);
    let _services = host.run(move || {
        services.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(services.apply(changes(&[pod_ip])).problem, None);
        services
    });
    for last in 1..=3 {
        ip(
            &outside,
            format!("link set eth0 address 02:00:00:00:77:0{last}"),
        );
        for _ in 0..50 {
            assert_eq!(outside.ask((NEAR, NODE_PORT)).unwrap(), FAR.to_string());
        }
    }
}
