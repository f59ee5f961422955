//! SNAT beside the connections that the node and its pods open to the same backend.

use std::os::fd::OwnedFd;

use pintle_ebpf_abi::{Entry, FINISHED, FIRST_PORT, Flow, FlowKey, LAST, THROUGH, map};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType};

use super::*;

const VETH: (Kind, u32) = (Kind::Veth, 1_500);
pub(super) const PROTOCOLS: [SocketType; 2] = [SocketType::STREAM, SocketType::DGRAM];
const CLUSTER_IP: Pair = (Ipv4Addr::new(10, 96, 0, 80), super::super::ipv6::SERVICE);

/// Answers each byte with the client's port.
pub(super) fn serve_ports(netns: &Netns) {
    let listener = netns.run(|| TcpListener::bind("[::]:80").unwrap());
    let socket = netns.run(|| UdpSocket::bind("[::]:80").unwrap());
    thread::spawn(move || {
        while let Ok((mut stream, client)) = listener.accept() {
            let port = client.port().to_be_bytes();
            thread::spawn(move || {
                while stream.read_exact(&mut [0]).is_ok() && stream.write_all(&port).is_ok() {}
            });
        }
    });
    thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0]) {
            drop(socket.send_to(&client.port().to_be_bytes(), client));
        }
    });
}

/// A client of [`serve_ports`].
pub(super) struct Connection(OwnedFd);

impl Connection {
    /// From the calling thread's network namespace, and from any port if `port` is 0.
    pub(super) fn try_open(
        protocol: SocketType,
        port: u16,
        to: (IpAddr, u16),
        timeout: Duration,
    ) -> io::Result<Self> {
        let (family, any) = match to.0 {
            IpAddr::V4(_) => (AddressFamily::INET, IpAddr::from([0_u8; 4])),
            IpAddr::V6(_) => (AddressFamily::INET6, IpAddr::from([0_u8; 16])),
        };
        let socket = rustix::net::socket(family, protocol, None)?;
        for direction in [Timeout::Send, Timeout::Recv] {
            set_socket_timeout(&socket, direction, Some(timeout))?;
        }
        rustix::net::bind(&socket, &SocketAddr::new(any, port))?;
        rustix::net::connect(&socket, &SocketAddr::from(to))?;
        let connection = Self(socket);
        connection.try_port().map(|_| connection)
    }

    #[track_caller]
    pub(super) fn open(netns: &Netns, protocol: SocketType, port: u16, to: (IpAddr, u16)) -> Self {
        match netns.run(|| Self::try_open(protocol, port, to, WAIT)) {
            Ok(connection) => connection,
            Err(error) => panic!("{protocol:?} from port {port} to {to:?}: {error}"),
        }
    }

    fn try_port(&self) -> io::Result<u16> {
        let mut port = [0; 2];
        rustix::net::send(&self.0, &[0], SendFlags::NOSIGNAL)?;
        rustix::net::recv(&self.0, &mut port, RecvFlags::empty())?;
        Ok(u16::from_be_bytes(port))
    }

    /// Its source port as the backend sees it.
    #[track_caller]
    pub(super) fn port(&self) -> u16 {
        self.try_port().unwrap()
    }
}

fn flows(transit: &Transit, name: &str) -> aya::maps::HashMap<MapData, [u8; 16], [u8; 16]> {
    let pin = crate::service::pins::of(&transit.sites[NEAR].pins, name);
    let map = Map::from_map_data(MapData::from_pin(pin).unwrap()).unwrap();
    map.try_into().unwrap()
}

/// Takes the other ports from [`FIRST_PORT`] on towards the backend of the connection that has this one.
fn take_high_ports(transit: &Transit, name: &str, port: u16) {
    let mut flows = flows(transit, name);
    let entries: Vec<_> = flows.iter().flatten().collect();
    for (key, flow) in entries {
        let (mut key, mut flow) = (FlowKey::from_bytes(key), Flow::from_bytes(flow));
        if key.destination_port != port.to_be() || flow.destination_port == 0 {
            continue;
        }
        // Without a time, a flow never expires.
        (flow.destination_port, flow.flags) = (0, flow.flags & !(u32::MAX << LAST));
        for other in (FIRST_PORT..=u16::MAX).filter(|it| *it != port) {
            key.destination_port = other.to_be();
            flows.insert(key.to_bytes(), flow.to_bytes(), 0).unwrap();
        }
    }
}

/// `client` connects to the frontend, and then `rival` to the backend from the port that SNAT has chosen.
fn check_rivals(
    transit: &Transit,
    name: &str,
    [client, rival]: [&Netns; 2],
    frontend: (Pair, u16),
    backend: Pair,
) {
    for (to, backend) in each(frontend.0).into_iter().zip(each(backend)) {
        for protocol in PROTOCOLS {
            let check = || {
                let first = Connection::open(client, protocol, 0, (to, frontend.1));
                let port = first.port();
                // In a pod, the client's own socket may have that port by chance.
                let second =
                    rival.run(|| Connection::try_open(protocol, port, (backend, 80), WAIT));
                if second
                    .as_ref()
                    .is_err_and(|it| it.kind() == ErrorKind::AddrInUse)
                {
                    return port;
                }
                let second =
                    second.unwrap_or_else(|error| panic!("{protocol:?} {backend} {port}: {error}"));
                let moved = second.port();
                assert_ne!(moved, port);
                assert_eq!((first.port(), second.port()), (port, moved));
                port
            };
            let high = check();
            assert!(high >= FIRST_PORT, "{high}");
            take_high_ports(transit, name, high);
            // The first connection's port may be free again.
            assert!((0..3).any(|_| check() < FIRST_PORT));
        }
    }
}

#[test]
fn the_node_connects_from_a_port_that_snat_uses() {
    let Some(mut transit) = Transit::new("ports-node", VETH, VETH) else {
        return;
    };
    let (pod, addresses) = transit.attach(FAR, PodRequest::default());
    serve_ports(&pod);
    serve_ports(&transit.sites[FAR].host);
    for backend in [addresses, NODES[FAR]] {
        transit.set_backend(backend, "snat");
        let ends = [&transit.client, &transit.sites[NEAR].host];
        check_rivals(&transit, map::FLOWS, ends, (FRONT, NODE_PORT), backend);
    }
}

#[test]
fn a_pod_connects_from_a_port_of_its_translated_connections() {
    let Some(mut transit) = Transit::new("ports-pod", VETH, VETH) else {
        return;
    };
    let (pod, backend) = transit.attach(FAR, PodRequest::default());
    serve_ports(&pod);
    transit.set_backend(backend, "snat");
    let request = PodRequest {
        per_packet: true,
        ..PodRequest::default()
    };
    let (client, _) = transit.attach(NEAR, request);
    check_rivals(
        &transit,
        map::POD_FLOWS,
        [&client; 2],
        (CLUSTER_IP, 80),
        backend,
    );
}

/// The ports that SNAT gives so many connections to the NodePort.
fn snat_ports(transit: &Transit, protocol: SocketType, to: IpAddr, count: u16) -> BTreeSet<u16> {
    let open = |port| {
        Connection::try_open(protocol, port, (to, NODE_PORT), WAIT)
            .unwrap()
            .port()
    };
    transit
        .client
        .run(|| (2_000..2_000 + count).map(open).collect())
}

fn wire(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// The key of the client's TCP connection from this port to the NodePort.
fn request_key(port: u16) -> [u8; 16] {
    let key = FlowKey {
        source: wire(CLIENT.0),
        destination: wire(FRONT.0),
        source_port: port.to_be(),
        destination_port: NODE_PORT.to_be(),
        protocol: 6,
    };
    key.to_bytes()
}

/// A client that reuses the port of a closed connection is first offered that connection's SNAT port.
fn add_closed_flow(transit: &Transit, client_port: u16, backend: Ipv4Addr, snat_port: u16) {
    let closed = Flow {
        source: wire(NODES[NEAR].0),
        destination: wire(backend),
        source_port: snat_port.to_be(),
        destination_port: 80_u16.to_be(),
        flags: THROUGH | (1 << LAST),
    };
    flows(transit, map::FLOWS)
        .insert(request_key(client_port), closed.to_bytes(), 0)
        .unwrap();
}

fn wait_until_closed(transit: &Transit, client_port: u16) {
    let recent = flows(transit, map::FLOWS);
    let flags = || Flow::from_bytes(recent.get(&request_key(client_port), 0).unwrap()).flags;
    pintle_lab::Wait::default()
        .until("the connection to close", || flags() & FINISHED != 0)
        .unwrap();
}

#[test]
fn snat_reuses_its_port_and_a_connection_that_was_moved_from_it_goes_on() {
    let Some(mut transit) = Transit::new("ports-reuse", VETH, VETH) else {
        return;
    };
    let (pod, backend) = transit.attach(FAR, PodRequest::default());
    serve_ports(&pod);
    transit.set_backend(backend, "snat");
    let (front, tcp) = (IpAddr::from(FRONT.0), SocketType::STREAM);
    let port = Connection::open(&transit.client, tcp, 1_999, (front, NODE_PORT)).port();
    wait_until_closed(&transit, 1_999);
    let own = Connection::open(&transit.sites[NEAR].host, tcp, port, (backend.0.into(), 80));
    let moved = own.port();
    assert_ne!(moved, port);

    // The port is free once `TIME_WAIT` is over and the first client has gone on to another one.
    let mut recent = flows(&transit, map::FLOWS);
    let request = Flow::from_bytes(recent.get(&request_key(1_999), 0).unwrap());
    let key = request.reverse(6).to_bytes();
    let mut reply = Flow::from_bytes(recent.get(&key, 0).unwrap());
    reply.flags = reply.flags.wrapping_sub(1_001 << LAST);
    recent.insert(key, reply.to_bytes(), 0).unwrap();
    add_closed_flow(&transit, 1_999, backend.0, 1_024);
    add_closed_flow(&transit, 2_000, backend.0, port);
    assert_eq!(snat_ports(&transit, tcp, front, 1), [port].into());
    assert_eq!(own.port(), moved);
}

#[test]
fn snat_skips_the_ports_of_the_nodes_sockets() {
    let Some(mut transit) = Transit::new("ports-sockets", VETH, VETH) else {
        return;
    };
    let (pod, backend) = transit.attach(FAR, PodRequest::default());
    serve_ports(&pod);
    transit.set_backend(backend, "snat");
    let taken = FIRST_PORT..FIRST_PORT + 300;
    for (front, backend) in each(FRONT).into_iter().zip(each(backend)) {
        for protocol in PROTOCOLS {
            // Another range for each family, since a closed socket keeps its port.
            let offset = 300 * u16::from(front.is_ipv6());
            let open =
                |port| Connection::try_open(protocol, port + offset, (backend, 80), WAIT).unwrap();
            let own: Vec<_> = transit.sites[NEAR]
                .host
                .run(|| taken.clone().map(open).collect());
            let to = (front, NODE_PORT);
            let open = |_| Connection::try_open(protocol, 0, to, WAIT).unwrap().port();
            let forwarded: BTreeSet<_> = transit.client.run(|| (0..150).map(open).collect());
            assert!(own.iter().all(|it| !forwarded.contains(&it.port())));
        }
    }
}

#[test]
fn snat_leaves_masqueraded_connections_their_ports() {
    let Some(mut transit) = Transit::new("ports-masquerade", VETH, VETH) else {
        return;
    };
    serve_ports(&transit.sites[FAR].host);
    transit.set_backend(NODES[FAR], "snat");
    let (pod, _) = transit.attach(NEAR, PodRequest::default());
    let (front, backend) = (IpAddr::from(FRONT.0), (NODES[FAR].0.into(), 80));

    let open = |port| {
        Connection::try_open(SocketType::DGRAM, port, backend, WAIT)
            .unwrap()
            .port()
    };
    let masqueraded: BTreeSet<_> = pod.run(|| (2_000..5_000).map(open).collect());
    let first = Connection::open(
        &transit.client,
        SocketType::DGRAM,
        1_999,
        (front, NODE_PORT),
    );
    take_high_ports(&transit, map::FLOWS, first.port());
    let forwarded = snat_ports(&transit, SocketType::DGRAM, front, 300);
    assert!(forwarded.len() == 300 && forwarded.is_disjoint(&masqueraded));

    let idle = Connection::open(&pod, SocketType::STREAM, 0, backend);
    let port = idle.port();
    add_closed_flow(&transit, 2_000, NODES[FAR].0, port);
    assert!(!snat_ports(&transit, SocketType::STREAM, front, 1).contains(&port));
    assert_eq!(idle.port(), port);
}

/// Netfilter picks the port at random, so a rule of the test picks it here.
#[test]
fn a_connection_that_is_masqueraded_to_a_node_port_gets_its_replies() {
    let Some(mut transit) = Transit::new("ports-frontend", VETH, VETH) else {
        return;
    };
    let (_silent, backend) = transit.attach(FAR, PodRequest::default());
    transit.set_backend(backend, "snat");
    let (pod, _) = transit.attach(NEAR, PodRequest::default());
    let rules = format!(
        "add table inet test
         add chain inet test out {{ type nat hook postrouting priority 99; }}
         add rule inet test out meta l4proto {{ tcp, udp }} th dport 80 masquerade to :{NODE_PORT}"
    );
    nft(&transit.sites[NEAR].host, &rules);
    for (server, addresses) in [
        (&transit.sites[FAR].host, NODES[FAR]),
        (&transit.client, CLIENT),
    ] {
        serve_ports(server);
        for address in each(addresses) {
            let [tcp, udp] = PROTOCOLS.map(|it| Connection::open(&pod, it, 0, (address, 80)));
            let moved = udp.port();
            assert!(moved >= FIRST_PORT, "{address}: {moved}");
            assert_eq!((tcp.port(), udp.port()), (NODE_PORT, moved));
        }
    }
}

/// A backend in `TIME_WAIT` may reject the SYN of another connection from the same port.
#[test]
fn snat_avoids_a_closed_port_after_its_client_has_gone_to_another_backend() {
    let Some(mut transit) = Transit::new("ports-time-wait", VETH, VETH) else {
        return;
    };
    let (pod, backend) = transit.attach(FAR, PodRequest::default());
    serve_ports(&pod);
    transit.set_backend(backend, "snat");
    let connect = || snat_ports(&transit, SocketType::STREAM, FRONT.0.into(), 1);
    let port = Connection::open(
        &transit.client,
        SocketType::STREAM,
        1_999,
        (FRONT.0.into(), NODE_PORT),
    )
    .port();
    wait_until_closed(&transit, 1_999);
    add_closed_flow(&transit, 1_999, NODES[FAR].0, port);
    add_closed_flow(&transit, 2_000, backend.0, port);
    assert_ne!(connect(), [port].into());
}
