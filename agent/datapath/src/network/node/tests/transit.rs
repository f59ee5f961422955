//! External traffic across links of different kinds and MTUs, in both families.
//!
//! ```text
//!   client ── front ── near ── back ── far        each node has one pod, with an MTU of 1500
//! ```

mod firewall;
mod fragments;
mod guest;
mod masquerade;
mod owners;
mod ports;
mod rfc;
mod wire;

use std::sync::Arc;

use aya::maps::{Map, MapData};
use pintle_ebpf_abi::conntrack::EVICTIONS;
use pintle_kube_types::balancing::FORWARDING as FORWARDING_MODE;
use pintle_lab::{Netns, Tunnel};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};

use super::ipv6::both;
use super::uplink::NODE_PORT;
use super::*;
use crate::links::{HostFirewall, Masquerade};
use crate::service::cluster::fixtures::{adjusted, annotated};
use crate::service::testing::Synchroniser;
use crate::service::{PeerRole, Uplink};

/// An address of each family.
type Pair = (Ipv4Addr, Ipv6Addr);

const fn at(network: u8, host: u8) -> Pair {
    let v6 = Ipv6Addr::new(0x2001, 0xdb8, network as u16, 0, 0, 0, 0, host as u16);
    (Ipv4Addr::new(198, 18, network, host), v6)
}

const CLIENT: Pair = at(0, 9);
const FRONT: Pair = at(0, 1);
const NODES: [Pair; 2] = [at(1, 1), at(1, 2)];
const EXTERNAL: Pair = at(2, 1);
const NEAR: usize = 0;
const FAR: usize = 1;

fn each((v4, v6): Pair) -> [IpAddr; 2] {
    [v4.into(), v6.into()]
}

#[derive(Clone, Copy)]
enum Kind {
    /// Passes GSO packets and unfinished checksums, as virtio does.
    Veth,
    Tun,
    /// A veth whose second end is a port of a bridge.
    Bridge,
    Vxlan,
}

fn connect(name: &str, (kind, mtu): (Kind, u32), ends: [(&Netns, Pair); 2]) -> Option<Tunnel> {
    let [(one, _), (other, _)] = ends;
    let [first, second] = ends.map(|(_, (v4, _))| format!("{v4}/24"));
    let mut tunnel = None;
    match kind {
        Kind::Veth => one.veth(name, other, name).unwrap(),
        Kind::Bridge => {
            one.veth(name, other, "port").unwrap();
            let add = format!("link add name {name} type bridge\nlink set port master {name} up");
            other.ip(&add).unwrap();
        }
        Kind::Tun => {
            tunnel = Some(Tunnel::new(name, mtu, [(one, &first), (other, &second)]).unwrap());
        }
        Kind::Vxlan => {
            connect(
                "under",
                (Kind::Veth, mtu + 50),
                [(one, at(3, 1)), (other, at(3, 2))],
            );
            for (netns, (remote, _)) in [(one, at(3, 2)), (other, at(3, 1))] {
                let add =
                    format!("link add name {name} type vxlan id 1 dstport 4789 remote {remote}");
                netns.ip(&add).unwrap();
            }
        }
    }
    for (netns, (v4, v6)) in ends {
        let lines = format!(
            "link set dev {name} mtu {mtu} up
             address replace {v4}/24 dev {name}
             address add {v6}/64 dev {name} nodad"
        );
        netns.ip(&lines).unwrap();
    }
    tunnel
}

/// Sends the client's address on each connection, and then echoes. Datagrams are echoed too.
fn serve(netns: &Netns) {
    let (listener, socket) = netns.run(|| {
        (
            TcpListener::bind("[::]:80").unwrap(),
            UdpSocket::bind("[::]:80").unwrap(),
        )
    });
    thread::spawn(move || {
        while let Ok((mut stream, client)) = listener.accept() {
            let sent = write!(stream, "{:40}", client.ip().to_canonical());
            drop(sent.and_then(|()| io::copy(&mut &stream, &mut &stream)));
        }
    });
    thread::spawn(move || {
        let mut datagram = vec![0; 1 << 16];
        while let Ok((length, client)) = socket.recv_from(&mut datagram) {
            drop(socket.send_to(&datagram[..length], client));
        }
    });
}

fn pattern(length: usize) -> Vec<u8> {
    (0..=250).cycle().take(length).collect()
}

/// Has 20 kB echoed, and returns the client's address as the backend saw it.
fn echo(client: &Netns, to: (IpAddr, u16)) -> IpAddr {
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&to.into(), WAIT)?;
        stream.set_read_timeout(Some(WAIT))?;
        stream.write_all(&pattern(20_000))?;
        let mut reply = vec![0; 20_040];
        stream.read_exact(&mut reply).map(|()| reply)
    };
    let reply = client
        .run(exchange)
        .unwrap_or_else(|error| panic!("{to:?}: {error}"));
    assert!(reply[40..] == pattern(20_000));
    String::from_utf8_lossy(&reply[..40])
        .trim()
        .parse()
        .unwrap()
}

#[track_caller]
fn assert_path_mtu(sender: &Netns, to: IpAddr, mtu: u32) {
    let route = sender.ip(&format!("route get {to}")).unwrap();
    assert!(route.contains(&format!("mtu {mtu}")), "{route}");
}

/// Makes the kernel finish checksums as a NIC would, so that the receiver verifies them.
fn finish_checksums(netns: &Netns, link: &str) {
    let out = netns
        .command("ethtool")
        .args(["-K", link, "tx", "off"])
        .output();
    assert!(out.unwrap().status.success());
}

fn nft(netns: &Netns, command: &str) -> String {
    let out = netns.command("nft").arg(command).output().unwrap();
    assert!(out.status.success(), "{out:?}");
    String::from_utf8(out.stdout).unwrap()
}

struct Site {
    host: Netns,
    node: Node,
    services: Synchroniser,
    pins: PathBuf,
    _state: tempfile::TempDir,
}

struct Transit {
    client: Netns,
    sites: [Site; 2],
    _tunnels: [Option<Tunnel>; 2],
    _test: TestNode,
}

impl Transit {
    fn new(name: &str, front: (Kind, u32), back: (Kind, u32)) -> Option<Self> {
        Self::with(name, front, back, HostFirewall::Bypass)
    }

    fn with(
        name: &str,
        front: (Kind, u32),
        back: (Kind, u32),
        firewall: HostFirewall,
    ) -> Option<Self> {
        Self::configured(name, front, back, |it| it.host_firewall = firewall)
    }

    fn configured(
        name: &str,
        front: (Kind, u32),
        back: (Kind, u32),
        configure: impl Fn(&mut ServiceConfig),
    ) -> Option<Self> {
        let test = TestNode::new(name)?;
        let [client, near, far] = [(); 3].map(|()| {
            let netns = Netns::new().unwrap();
            netns.sysctl("ipv6/conf/default/accept_dad", "0").unwrap();
            netns.sysctl("ipv4/conf/all/rp_filter", "1").unwrap();
            netns
        });
        let tunnels = [
            connect("front", front, [(&client, CLIENT), (&near, FRONT)]),
            connect("back", back, [(&near, NODES[NEAR]), (&far, NODES[FAR])]),
        ];
        for (netns, router) in [(&client, FRONT), (&near, NODES[FAR]), (&far, NODES[NEAR])] {
            for router in each(router) {
                netns
                    .ip(&format!("route add default via {router}"))
                    .unwrap();
            }
        }
        let sites = [(NEAR, near), (FAR, far)].map(|(own, host)| {
            let state = tempfile::tempdir().unwrap();
            let (mut network, mut service) = (config(state.path()), test.config());
            network.mtu = Some(1_500);
            network.pod_cidr = format!("10.244.{own}.0/24").parse().unwrap();
            network.ipv6.as_mut().unwrap().pod_cidr =
                format!("fd00:244:0:{own}::/64").parse().unwrap();
            configure(&mut service);
            service.bpffs_dir.push(own.to_string());
            let data_path = host.run(|| DataPath::open(&service).unwrap());
            let mut services = test.synchroniser(data_path.clone());
            let node = host.run(|| {
                services.set_uplink(Some(Uplink::of(NODES[own].0.into()).unwrap()));
                services.set_peers(Changes::complete(
                    each(NODES[1 - own]).map(|it| (it, PeerRole::Node)),
                ));
                Node::build(network, Some(data_path)).unwrap()
            });
            let (peer, (v4, v6)) = (1 - own, NODES[1 - own]);
            let routes = format!(
                "route add 10.244.{peer}.0/24 via {v4}
                 route add fd00:244:0:{peer}::/64 via {v6}"
            );
            host.ip(&routes).unwrap();
            Site {
                host,
                node,
                services,
                pins: service.bpffs_dir,
                _state: state,
            }
        });
        Some(Self {
            client,
            sites,
            _tunnels: tunnels,
            _test: test,
        })
    }

    /// Starts the pod of a node, and makes it the Service's backend.
    fn start_pod(&mut self, site: usize, forwarding: &str, bandwidth: Bandwidth) -> Netns {
        let request = PodRequest {
            bandwidth,
            ..PodRequest::default()
        };
        let (pod, addresses) = self.attach(site, request);
        serve(&pod);
        self.set_backend(addresses, forwarding);
        pod
    }

    fn attach(&self, site: usize, mut request: PodRequest) -> (Netns, Pair) {
        let (pod, Site { host, node, .. }) = (Netns::new().unwrap(), &self.sites[site]);
        "uid".clone_into(&mut request.uid);
        let network = host.run(|| node.attach(&request, Path::new(&pod.path())).unwrap());
        let [IpAddr::V4(v4), IpAddr::V6(v6)] = network.ips[..] else {
            panic!("expected both families: {:?}", network.ips);
        };
        (pod, (v4, v6))
    }

    fn set_backend(&mut self, (v4, v6): Pair, forwarding: &str) {
        let mut changes = both(&[v4], &[v6]);
        let service = annotated(changes[0].clone(), FORWARDING_MODE, forwarding);
        changes[0] = adjusted(service, |spec| {
            spec.external_ips = Some(each(EXTERNAL).map(|it| it.to_string()).into());
        });
        for change in &mut changes {
            if let ClusterChange::EndpointSlice(_, Some(slice)) = change {
                let endpoints = Arc::make_mut(slice).endpoints.as_mut().unwrap();
                endpoints[0].node_name = Some("any".to_owned());
            }
        }
        for Site { host, services, .. } in &mut self.sites {
            let status = host.run(|| services.apply(changes.clone()));
            assert_eq!((status.problem, status.unattached), (None, None));
        }
    }

    /// Lowers the MTU towards the client, without changing the MSS that the client offers.
    fn narrow_front(&self) {
        for client in each(CLIENT) {
            let route = format!("route add {client} dev front mtu lock 1280");
            self.sites[NEAR].host.ip(&route).unwrap();
        }
    }

    fn seen(&self, to: Pair, port: u16) -> [IpAddr; 2] {
        each(to).map(|to| echo(&self.client, (to, port)))
    }

    /// Datagrams without the DF flag arrive at the first attempt.
    fn check_datagrams(&self, lengths: &[usize]) {
        let socket = self.client.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::OMIT).unwrap();
        socket.set_read_timeout(Some(WAIT)).unwrap();
        socket.connect((EXTERNAL.0, 80)).unwrap();
        let mut reply = vec![0; 1 << 16];
        for &length in lengths {
            socket.send(&pattern(length)).unwrap();
            let received = socket.recv(&mut reply).map_err(|error| error.kind());
            assert_eq!(received, Ok(length));
            assert!(reply[..length] == pattern(length));
        }
    }
}

fn check_both_directions(name: &str, front: Kind, back: Kind) {
    let Some(mut transit) = Transit::new(name, (front, 1_500), (back, 1_400)) else {
        return;
    };
    for link in ["front", "back"] {
        finish_checksums(&transit.sites[NEAR].host, link);
    }
    transit.narrow_front();
    let pod = transit.start_pod(FAR, "snat", Bandwidth::default());
    transit.check_datagrams(&[1, 3_000, 8_001]);
    assert_eq!(transit.seen(FRONT, NODE_PORT), each(NODES[NEAR]));
    for (front, node) in each(FRONT).into_iter().zip(each(NODES[NEAR])) {
        assert_path_mtu(&transit.client, front, 1_400);
        assert_path_mtu(&pod, node, 1_280);
    }
}

#[test]
fn both_ends_learn_the_mtu_through_snat() {
    check_both_directions("transit-snat", Kind::Veth, Kind::Veth);
}

#[test]
fn both_ends_learn_the_mtu_through_vxlan() {
    check_both_directions("transit-vxlan", Kind::Veth, Kind::Vxlan);
}

#[test]
fn both_ends_learn_the_mtu_with_the_nodes_on_a_vpn() {
    check_both_directions("transit-vpn-nodes", Kind::Veth, Kind::Tun);
}

#[test]
fn both_ends_learn_the_mtu_with_the_client_on_a_vpn() {
    check_both_directions("transit-vpn-client", Kind::Tun, Kind::Veth);
}

#[test]
fn both_ends_learn_the_mtu_through_dsr() {
    let Some(mut transit) = Transit::new("transit-dsr", (Kind::Veth, 1_500), (Kind::Veth, 1_400))
    else {
        return;
    };
    let pod = transit.start_pod(FAR, "dsr", Bandwidth::default());
    transit.check_datagrams(&[1, 3_000]);
    assert_eq!(transit.seen(EXTERNAL, 80), each(CLIENT));
    for (external, client) in each(EXTERNAL).into_iter().zip(each(CLIENT)) {
        assert_path_mtu(&transit.client, external, 1_400);
        assert_path_mtu(&pod, client, 1_400);
    }
}

#[test]
fn jumbo_datagrams_are_fragmented() {
    let Some(mut transit) = Transit::new("transit-jumbo", (Kind::Veth, 9_000), (Kind::Veth, 1_500))
    else {
        return;
    };
    finish_checksums(&transit.client, "front");
    let _far = transit.start_pod(FAR, "snat", Bandwidth::default());
    let lengths = [1, 1_472, 1_473, 2_952, 8_972, 9_100, 30_000];
    transit.check_datagrams(&lengths);
    // Packets for a pod with a bandwidth limit pass the host side of its interface, which enforces the MTU.
    let limit = Bandwidth {
        ingress: Some(1 << 30),
        ..Bandwidth::default()
    };
    let _near = transit.start_pod(NEAR, "snat", limit);
    transit.check_datagrams(&lengths);
}

#[test]
fn a_vpn_client_reaches_every_kind_of_backend_but_no_cluster_ip() {
    let Some(mut transit) = Transit::new("transit-vpn", (Kind::Tun, 1_420), (Kind::Veth, 1_500))
    else {
        return;
    };
    let check = |transit: &Transit, seen| {
        assert_eq!(transit.seen(FRONT, NODE_PORT), each(seen));
        assert_eq!(transit.seen(EXTERNAL, 80), each(seen));
    };
    let _near = transit.start_pod(NEAR, "snat", Bandwidth::default());
    check(&transit, CLIENT);
    transit.check_datagrams(&[1, 3_000]);
    let cluster_ip = SocketAddr::from(([10, 96, 0, 80], 80));
    let refused = transit
        .client
        .run(|| TcpStream::connect_timeout(&cluster_ip, WAIT));
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::HostUnreachable);

    // DSR falls back to SNAT.
    let _far = transit.start_pod(FAR, "dsr", Bandwidth::default());
    check(&transit, NODES[NEAR]);

    serve(&transit.sites[NEAR].host);
    for own in [NODES[NEAR], FRONT] {
        transit.set_backend(own, "snat");
        check(&transit, CLIENT);
    }

    // A backend outside the cluster sees the node's address on their common link.
    serve(&transit.client);
    transit.set_backend(CLIENT, "snat");
    check(&transit, FRONT);
}

#[test]
fn forwarded_connections_bypass_netfilter_and_survive_the_loss_of_their_entry() {
    let veth = (Kind::Veth, 1_500);
    let Some(mut transit) = Transit::new("transit-bypass", veth, veth) else {
        return;
    };
    let pod = transit.start_pod(FAR, "snat", Bandwidth::default());
    let [near, far] = &transit.sites;
    let nft = |command| nft(&far.host, command);
    nft("table inet t { chain c { type filter hook forward priority 0; counter; }; }");
    let is_bypassed = || nft("list table inet t").contains("packets 0 ");
    assert_eq!(transit.seen(FRONT, NODE_PORT), each(NODES[NEAR]));
    assert!(is_bypassed());

    let pin = crate::service::pins::of(&far.pins, "FORWARDED");
    let map = Map::from_map_data(MapData::from_pin(pin).unwrap()).unwrap();
    let mut map = aya::maps::HashMap::<_, [u32; 3], u32>::try_from(map).unwrap();
    for front in each(FRONT) {
        // The pod serves one connection at a time, so it greets the second when the first one ends.
        let first = pod.run(|| TcpStream::connect("127.0.0.1:80").unwrap());
        let connect = || TcpStream::connect_timeout(&(front, NODE_PORT).into(), WAIT);
        let mut stream = transit.client.run(connect).unwrap();
        for key in map.keys().flatten().collect::<Vec<_>>() {
            map.remove(&key).unwrap();
        }
        drop(first);
        stream.set_read_timeout(Some(WAIT)).unwrap();
        stream.read_exact(&mut [0; 40]).unwrap();
    }

    // A pod's own connection to such a port is masqueraded, also from a low port.
    pod.sysctl("ipv4/ip_local_port_range", "2000 3000").unwrap();
    let listener = near.host.run(|| TcpListener::bind("[::]:61616").unwrap());
    for (to, from) in each(NODES[NEAR]).into_iter().zip(each(NODES[FAR])) {
        pod.run(|| TcpStream::connect_timeout(&(to, 61_616).into(), WAIT).unwrap());
        assert_eq!(listener.accept().unwrap().1.ip().to_canonical(), from);
    }
    assert!(!is_bypassed());
}

#[test]
fn an_established_connection_leaves_no_eviction_ticket() {
    let veth = (Kind::Veth, 1_500);
    let Some(mut transit) = Transit::new("transit-ticket", veth, veth) else {
        return;
    };
    let _pod = transit.start_pod(NEAR, "snat", Bandwidth::default());
    let pin = crate::service::pins::of(&transit.sites[NEAR].pins, EVICTIONS);
    let map = Map::from_map_data(MapData::from_pin(pin).unwrap()).unwrap();
    let tickets = aya::maps::Array::<_, [u32; 6]>::try_from(map).unwrap();
    let flags_of_port = |port: u16| -> Vec<u32> {
        let own = tickets.iter().flatten().filter(|[_, _, ports, ..]| {
            let [high, low, ..] = ports.to_ne_bytes();
            u16::from_be_bytes([high, low]) == port
        });
        own.map(|[.., flags, _]| flags).collect()
    };
    // With the neighbours resolved, a whole handshake runs on the client's CPU.
    echo(&transit.client, (FRONT.0.into(), NODE_PORT));
    let connect = || TcpStream::connect_timeout(&(FRONT.0, NODE_PORT).into(), WAIT);
    let mut stream = transit.client.run(connect).unwrap();
    stream.set_read_timeout(Some(WAIT)).unwrap();
    stream.read_exact(&mut [0]).unwrap();
    assert_eq!(flags_of_port(stream.local_addr().unwrap().port()), [0]);
}
