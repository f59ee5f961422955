//! SNAT beside the connections that the node and its pods open to the same backend.

use std::os::fd::OwnedFd;

use pintle_ebpf_abi::conntrack::EVICTABLE;
use pintle_ebpf_abi::table::{NEVER, Table, Tracked};
use pintle_ebpf_abi::{FIRST_PORT, Flow, FlowKey};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType};

use super::*;
use crate::service::tables::Tables;

pub(super) const VETH: (Kind, u32) = (Kind::Veth, 1_500);
pub(super) const PROTOCOLS: [SocketType; 2] = [SocketType::STREAM, SocketType::DGRAM];
pub(super) const CLUSTER_IP: Pair = (Ipv4Addr::new(10, 96, 0, 80), super::super::ipv6::SERVICE);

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
        rustix::net::sockopt::set_socket_reuseaddr(&socket, true)?;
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

fn tables(transit: &Transit) -> Tables {
    Tables::at(&transit.sites[NEAR].pins)
}

/// Takes the ports from `first` on towards the backend of the connection that has `port`.
fn take_ports(transit: &Transit, port: u16, first: u16) {
    let (mut table, mut entries) = (
        tables(transit).open(Table::Connections).unwrap(),
        Vec::new(),
    );
    table
        .each(|key: FlowKey, entry: Tracked<Flow>| entries.push((key, entry)))
        .unwrap();
    for (mut key, mut entry) in entries {
        if key.destination_port != port.to_be() || entry.value.destination_port == 0 {
            continue;
        }
        (entry.value.destination_port, entry.expires) = (0, NEVER);
        entry.value.flags &= !EVICTABLE;
        for other in (first..=u16::MAX).filter(|it| *it != port) {
            key.destination_port = other.to_be();
            table.insert(&key, &entry).unwrap();
        }
    }
}

fn take_high_ports(transit: &Transit, port: u16) {
    take_ports(transit, port, FIRST_PORT);
}

/// `client` connects to the frontend, and then `rival` to the backend from the port that SNAT has chosen.
fn check_rivals(
    transit: &Transit,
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
            if protocol == SocketType::DGRAM && std::ptr::eq(client, rival) {
                assert!(high < FIRST_PORT, "a pod's UDP keeps its port");
                continue;
            }
            assert!(high >= FIRST_PORT, "{high}");
            take_high_ports(transit, high);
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
        check_rivals(&transit, ends, (FRONT, NODE_PORT), backend);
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
    check_rivals(&transit, [&client; 2], (CLUSTER_IP, 80), backend);
}

/// Fragments pass the host's stack, whose own datagrams keep NAT off their ports for longer than such a flow lasts.
#[test]
fn a_pods_udp_flow_keeps_its_port_after_it_has_expired() {
    let Some(mut transit) = Transit::new("ports-again", VETH, VETH) else {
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
    for to in each(CLUSTER_IP) {
        for port in [40_000, FIRST_PORT + 1] {
            let flow = Connection::open(&client, SocketType::DGRAM, port, (to, 80));
            rustix::net::send(&flow.0, &[0; 3_200], SendFlags::empty()).unwrap();
            rustix::net::recv(&flow.0, &mut [0; 2], RecvFlags::empty()).unwrap();
            tables(&transit).age(600);
            assert_eq!(flow.port(), port, "{to}");
        }
    }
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

/// The order of the two connections, and whether the first is still open, make no difference.
#[test]
fn a_client_reaches_a_backend_directly_and_through_a_service_from_one_port() {
    let Some(mut transit) = Transit::new("ports-direct", VETH, VETH) else {
        return;
    };
    let (pod, addresses) = transit.attach(NEAR, PodRequest::default());
    serve_ports(&pod);
    serve_ports(&transit.sites[NEAR].host);
    let mut ports = 2_000..;
    for backend in [addresses, NODES[NEAR]] {
        transit.set_backend(backend, "snat");
        for (front, backend) in each(NODES[NEAR]).into_iter().zip(each(backend)) {
            let (service, direct) = ((front, NODE_PORT), (backend, 80));
            for protocol in PROTOCOLS {
                for (order, is_closed) in [
                    ([service, direct], true),
                    ([service, direct], false),
                    ([direct, service], false),
                ] {
                    let port = ports.next().unwrap();
                    let open = |to| Connection::open(&transit.sites[FAR].host, protocol, port, to);
                    let first = (!is_closed).then_some(open(order[0]));
                    assert_ne!(open(order[1]).port(), port, "{protocol:?} {order:?}");
                    assert!(first.is_none_or(|it| it.port() == port));
                }
            }
        }
    }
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
    take_high_ports(&transit, first.port());
    let forwarded = snat_ports(&transit, SocketType::DGRAM, front, 300);
    assert!(forwarded.len() == 300 && forwarded.is_disjoint(&masqueraded));

    // Some of the ports that are left to SNAT belong to idle masqueraded connections.
    let rules = "add table inet test
         add chain inet test out { type nat hook postrouting priority 99; }
         add rule inet test out tcp dport 80 masquerade to :2000-2299";
    nft(&transit.sites[NEAR].host, rules);
    let tcp = SocketType::STREAM;
    let idle: Vec<_> = (2_000..2_300)
        .map(|port| Connection::open(&pod, tcp, port, backend))
        .collect();
    let first = Connection::open(&transit.client, tcp, 1_999, (front, NODE_PORT));
    take_ports(&transit, first.port(), 5_000);
    let open = |_| {
        Connection::try_open(tcp, 0, (front, NODE_PORT), 10 * WAIT)
            .unwrap()
            .port()
    };
    let forwarded: BTreeSet<_> = transit.client.run(|| (0..50).map(open).collect());
    assert!(idle.iter().all(|it| !forwarded.contains(&it.port())));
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
            assert_eq!((tcp.port(), udp.port()), (NODE_PORT, NODE_PORT));
        }
    }
}

#[test]
fn a_moved_connection_avoids_the_ports_that_a_local_backend_has_in_time_wait() {
    let Some(mut transit) = Transit::new("ports-waiting", VETH, VETH) else {
        return;
    };
    let (pod, addresses) = transit.attach(NEAR, PodRequest::default());
    transit.set_backend(addresses, "snat");
    let listener = pod.run(|| TcpListener::bind("0.0.0.0:80").unwrap());
    let (client, direct) = (&transit.sites[FAR].host, (addresses.0.into(), 80));
    let (closed, ends) = std::sync::mpsc::channel();
    thread::spawn(move || {
        let mut open = Vec::new();
        while let Ok((mut stream, peer)) = listener.accept() {
            stream.read_exact(&mut [0]).unwrap();
            stream.write_all(&[0; 2]).unwrap();
            open.extend((peer.port() < FIRST_PORT).then_some(stream));
            closed.send(peer.port()).unwrap();
        }
    });
    client.run(move || {
        for port in FIRST_PORT..=u16::MAX {
            let _closes_second = Connection::try_open(SocketType::STREAM, port, direct, WAIT);
            assert_eq!(ends.recv_timeout(WAIT), Ok(port));
        }
        let service = (NODES[NEAR].0.into(), NODE_PORT);
        let _open = [service, direct]
            .map(|to| Connection::try_open(SocketType::STREAM, 2_000, to, WAIT).unwrap());
        let ports = [(); 2].map(|()| ends.recv_timeout(WAIT).unwrap());
        assert!(ports[1] != 2_000 && ports[1] < FIRST_PORT, "{ports:?}");
    });
}

#[test]
fn a_privileged_port_stays_privileged() {
    let Some(mut transit) = Transit::new("ports-privileged", VETH, VETH) else {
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
    for (from, (addresses, port)) in [
        (&transit.client, (FRONT, NODE_PORT)),
        (&client, (CLUSTER_IP, 80)),
    ] {
        for (address, own) in each(addresses).into_iter().zip([300, 800]) {
            for protocol in PROTOCOLS {
                let seen = Connection::open(from, protocol, own, (address, port)).port();
                assert!(
                    seen < 1_024 && (seen < 512) == (own < 512),
                    "{address}: {own} became {seen}"
                );
            }
        }
    }
}
