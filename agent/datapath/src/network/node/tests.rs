//! Pods in real network namespaces, on a node that is a namespace too.
mod announce;
mod bandwidth;
mod big_tcp;
mod chaos;
mod cluster_ip;
mod containers;
mod direct;
mod driver;
mod host_links;
mod ipv6;
mod mesh;
mod overlay;
mod paths;
mod peers;
mod policy;
mod repair;
mod transit;
mod translation;
mod uplink;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use ipnet::Ipv4Net;
use pintle_lab::Verdict::{Blocked, Passed};
use pintle_lab::{Netns, Probe, Verdict, Wait};
use pintle_view::ClusterChange;
use pintle_view::journal::Changes;

use super::forwarding::FORWARDING;
use super::*;
use crate::netlink::{Link, LinkPair};
use crate::network::sysctl::set_sysctl;
use crate::network::{Bandwidth, Choices, Ipv6Ranges, PeerRoute};
use crate::service::cluster::fixtures::{endpoint, service, slice};
use crate::service::testing::TestNode;
use crate::service::testing::is_root;
use crate::service::{DataPathError, ServiceConfig};

const INSTANCE: &str = "7e571a9e";
/// The timeout of an expected success. A [`Probe`] proves a block.
const WAIT: Duration = Duration::from_secs(30);

/// A namespace of the lab, with the clients and servers of these tests.
struct Namespace {
    netns: Netns,
    path: PathBuf,
}

impl Namespace {
    fn new() -> Self {
        let netns = Netns::bare().unwrap();
        let path = netns.path().into();
        Self { netns, path }
    }

    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.netns.run(work)
    }

    /// Runs `work` here, on a runtime of its own.
    fn block_on<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> T {
        self.run(|| {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime.enable_all().build().unwrap().block_on(work())
        })
    }

    /// Adds a veth pair that is down, with the MAC addresses of a pod at `address`.
    fn add_veth(&self, name: &str, other: &Self, peer: &str, address: Ipv4Addr) {
        let netns = File::open(&other.path).unwrap();
        let pair = LinkPair {
            host_name: name,
            host_mac: host_mac(address),
            pod_name: peer,
            pod_mac: pod_mac(address),
            pod_netns: netns.as_raw_fd(),
            mtu: 1_500,
        };
        self.run(|| Netlink::open().unwrap().add_veth(&pair).unwrap());
    }

    /// Connects a link of this name to `eth0` of another namespace.
    fn connect(&self, name: &str, near: Ipv4Addr, other: &Self, far: Ipv4Addr) {
        self.add_veth(name, other, "eth0", near);
        self.run(|| connect_outside(&mut Netlink::open().unwrap(), name, near, far));
        other.run(|| connect_outside(&mut Netlink::open().unwrap(), "eth0", far, near));
    }

    /// Answers every connection with the caller's address.
    fn serve(&self, port: u16) {
        self.serve_at((Ipv4Addr::UNSPECIFIED, port).into());
    }

    fn serve_at(&self, address: SocketAddr) {
        let listener = self.run(|| TcpListener::bind(address).unwrap());
        thread::spawn(move || {
            while let Ok((mut stream, from)) = listener.accept() {
                if stream.write_all(from.ip().to_string().as_bytes()).is_err() {
                    return;
                }
            }
        });
    }

    /// Answers every datagram with the sender's address.
    fn serve_datagrams_at(&self, address: SocketAddr) {
        let socket = self.run(|| UdpSocket::bind(address).unwrap());
        thread::spawn(move || {
            while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
                let answer = from.ip().to_string();
                if socket.send_to(answer.as_bytes(), from).is_err() {
                    return;
                }
            }
        });
    }

    fn tcp(&self, to: impl Into<SocketAddr>) -> Probe {
        let to = to.into();
        self.run(move || Probe::tcp(to))
    }

    fn udp(&self, to: impl Into<SocketAddr>) -> Probe {
        let to = to.into();
        self.run(move || Probe::udp(to))
    }

    fn ask(&self, address: (Ipv4Addr, u16)) -> io::Result<String> {
        self.run(move || {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::from(address), WAIT)?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            Ok(answer)
        })
    }
}

impl Node {
    fn set_peers(&self, peers: &[PeerRoute]) -> Result<(), NetworkError> {
        self.set_paths(peers, Choices::new()).map(drop)
    }
}

impl DataPath {
    /// Sends a probe, which is blocked if the policies of the pod at this address drop a packet of either family.
    fn verdict(&self, probe: Probe, pod: Ipv4Addr) -> Verdict {
        probe.counted_by(|| self.drops(pod) + self.drops_6(ipv6::second(pod)))
    }
}

fn config(state: &Path) -> NetworkConfig {
    NetworkConfig {
        instance_id: INSTANCE.to_owned(),
        pod_cidr: "10.244.7.0/24".parse().unwrap(),
        cluster_cidr: "10.244.0.0/16".parse().unwrap(),
        service_cidr: Some("10.96.0.0/16".parse().unwrap()),
        ipv6: Some(Ipv6Ranges {
            pod_cidr: "fd00:244:0:3::/64".parse().unwrap(),
            cluster_cidr: "fd00:244::/48".parse().unwrap(),
            service_cidr: "fd00:96::/108".parse().unwrap(),
        }),
        cluster_dns: Some(Ipv4Addr::new(10, 96, 0, 10)),
        state_dir: state.to_owned(),
        mtu: None,
        node_ip: None,
        plugins: None,
    }
}

/// Builds the node in its namespace.
fn build(host: &Namespace, state: &Path, data_path: Option<DataPath>) -> std::sync::Arc<Node> {
    let config = config(state);
    host.run(move || {
        let mut netlink = Netlink::open().unwrap();
        let loopback = netlink.link("lo").unwrap().unwrap();
        netlink.set_up(loopback.index).unwrap();
        std::sync::Arc::new(Node::build(config, data_path).unwrap())
    })
}

fn build_with_data_path(
    host: &Namespace,
    state: &Path,
    test: &TestNode,
) -> (DataPath, std::sync::Arc<Node>) {
    let config = test.config();
    let data_path = host.run(|| DataPath::open(&config).unwrap());
    (data_path.clone(), build(host, state, Some(data_path)))
}

fn attach(host: &Namespace, node: &std::sync::Arc<Node>, uid: &str, pod: &Namespace) -> Ipv4Addr {
    attach_with(host, node, uid, pod, Bandwidth::default())
}

fn attach_with(
    host: &Namespace,
    node: &std::sync::Arc<Node>,
    uid: &str,
    pod: &Namespace,
    bandwidth: Bandwidth,
) -> Ipv4Addr {
    let (node, path) = (node.clone(), pod.path.clone());
    let request = PodRequest {
        uid: uid.to_owned(),
        bandwidth,
        ..PodRequest::default()
    };
    let network = host.run(move || node.attach(&request, &path).unwrap());
    match network.ips[0] {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => panic!("{address} is no IPv4 address"),
    }
}

fn links(host: &Namespace) -> Vec<Link> {
    host.run(|| Netlink::open().unwrap().links().unwrap())
}

fn names(host: &Namespace) -> Vec<String> {
    links(host)
        .into_iter()
        .map(|link| link.name)
        .filter(|name| name.starts_with("pt"))
        .collect()
}

/// Everything two pods and the host say to each other.
fn check_reach(host: &Namespace, pods: [(&Namespace, Ipv4Addr); 2]) {
    let [(a, a_ip), (b, b_ip)] = pods;
    assert_eq!(b.ask((a_ip, 80)).unwrap(), b_ip.to_string(), "pod to pod");
    assert_eq!(a.ask((b_ip, 80)).unwrap(), a_ip.to_string(), "and back");
    assert_eq!(a.ask((a_ip, 80)).unwrap(), a_ip.to_string(), "to itself");
    assert_eq!(host.ask((a_ip, 80)).unwrap(), "10.244.7.1", "host to pod");
    let dns = Ipv4Addr::new(10, 96, 0, 10);
    assert_eq!(a.ask((dns, 5300)).unwrap(), a_ip.to_string(), "pod to DNS");
}

/// The kernel limits such answers to a few a second, so this is asked once.
fn check_unreachable(pod: &Namespace) {
    let error = pod.ask((Ipv4Addr::new(10, 96, 3, 3), 80)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::HostUnreachable, "no such Service");
    let error = pod.ask((Ipv4Addr::new(10, 244, 7, 200), 80)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::HostUnreachable, "no such pod");
}

#[test]
fn pods_and_host_reach_each_other_by_routing() {
    if !is_root() {
        return;
    }
    let state = tempfile::tempdir().unwrap();
    let (host, a, b) = (Namespace::new(), Namespace::new(), Namespace::new());
    let node = build(&host, state.path(), None);
    let a_ip = attach(&host, &node, "uid-a", &a);
    let b_ip = attach(&host, &node, "uid-b", &b);
    host.serve(5300);
    a.serve(80);
    b.serve(80);
    check_reach(&host, [(&a, a_ip), (&b, b_ip)]);
    check_unreachable(&b);

    assert_eq!(attach(&host, &node, "uid-a", &a), a_ip, "attached twice");
    check_reach(&host, [(&a, a_ip), (&b, b_ip)]);

    // A new namespace for the same pod, as after its sandbox was made anew.
    let again = Namespace::new();
    assert_eq!(attach(&host, &node, "uid-a", &again), a_ip);
    again.serve(80);
    check_reach(&host, [(&again, a_ip), (&b, b_ip)]);
    assert_eq!(names(&host).len(), 3, "two pods and the gateway");
}

#[test]
fn what_belongs_to_no_pod_is_removed() {
    if !is_root() {
        return;
    }
    let state = tempfile::tempdir().unwrap();
    let (host, a, b) = (Namespace::new(), Namespace::new(), Namespace::new());
    // A new namespace takes the setting over from the machine's.
    host.run(|| std::fs::write(sysctl_path(FORWARDING), "0").unwrap());
    let node = build(&host, state.path(), None);
    let a_ip = attach(&host, &node, "uid-a", &a);
    attach(&host, &node, "uid-b", &b);

    let detached = node.clone();
    let left = host.run(move || detached.detach("uid-a").unwrap());
    assert_eq!(left, Some(link_name(INSTANCE, "uid-a")));
    let removed = node.clone();
    host.run(move || removed.remove_link(&left.unwrap()).unwrap());
    assert_eq!(names(&host).len(), 2);
    let c = Namespace::new();
    let c_ip = attach(&host, &node, "uid-c", &c);
    assert_ne!(c_ip, a_ip, "reused late");

    let reconciled = node.clone();
    let live = HashSet::from(["uid-c".to_owned()]);
    host.run(move || reconciled.reconcile(&live, &[]).unwrap());
    assert_eq!(names(&host).len(), 2, "the gateway and uid-c");
    drop(node);

    let path = state.path().to_owned();
    let leftovers = host.run(move || {
        cleanup(INSTANCE, &path).unwrap();
        cleanup(INSTANCE, &path).unwrap();
        Netlink::open().unwrap().routes().unwrap()
    });
    assert_eq!(names(&host), Vec::<String>::new());
    assert_eq!(leftovers, Vec::new());
    let files = std::fs::read_dir(state.path()).unwrap();
    let files: BTreeSet<_> = files.map(|it| it.unwrap().file_name()).collect();
    assert!(files.iter().eq(["last-lease", "leases", "quarantine"]));
    let ipam = Ipam::open(state.path(), config(state.path()).pod_cidr).unwrap();
    assert_eq!(ipam.get("uid-c"), Some(c_ip), "it keeps its address");
    let forwarding = host.run(|| std::fs::read_to_string(sysctl_path(FORWARDING)).unwrap());
    assert_eq!(forwarding.trim(), "1", "other programs may rely on it");
    let close_wait = sysctl_path(super::forwarding::CLOSE_WAIT);
    let close_wait = host.run(move || std::fs::read_to_string(close_wait).unwrap());
    assert_eq!(close_wait.trim(), "3600", "as under kube-proxy");
    let notice = host.run(forwarding_notice).unwrap();
    assert!(
        notice.contains("ip_forward") && notice.contains("accept_ra"),
        "{notice}"
    );
}

#[test]
fn traffic_out_of_the_cluster_has_the_nodes_address() {
    if !is_root() {
        return;
    }
    let state = tempfile::tempdir().unwrap();
    let (host, a, outside) = (Namespace::new(), Namespace::new(), Namespace::new());
    let node = build(&host, state.path(), None);
    assert_eq!(node.problem(), None);
    attach(&host, &node, "uid-a", &a);
    let (near, far) = (Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2));
    host.connect("uplink", near, &outside, far);
    outside.serve(80);
    assert_eq!(a.ask((far, 80)).unwrap(), near.to_string());

    // Of any ports 7 in 100 would be those of the BPF programs.
    let count = 200;
    let ports = outside.run(move || {
        let listener = TcpListener::bind(("0.0.0.0", 81)).unwrap();
        let port = move |_| listener.accept().unwrap().1.port();
        thread::spawn(move || (0..count).map(port).collect::<Vec<_>>())
    });
    for _ in 0..count {
        a.run(move || TcpStream::connect_timeout(&(far, 81).into(), WAIT).unwrap());
    }
    for port in ports.join().unwrap() {
        assert!((1_024..61_000).contains(&port), "{port}");
    }
}

/// Another node: a namespace with a pod network of its own, on the same link.
#[test]
fn pods_of_two_nodes_reach_each_other_with_their_own_addresses() {
    if !is_root() {
        return;
    }
    let states = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let hosts = [Namespace::new(), Namespace::new()];
    let pods = [Namespace::new(), Namespace::new()];
    let addresses = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];
    let ranges: [Ipv4Net; 2] = [
        "10.244.7.0/24".parse().unwrap(),
        "10.244.8.0/24".parse().unwrap(),
    ];
    hosts[0].connect("uplink", addresses[0], &hosts[1], addresses[1]);
    let mut nodes = Vec::new();
    let mut pod_addresses = Vec::new();
    for at in 0..2 {
        let config = NetworkConfig {
            pod_cidr: ranges[at],
            ..config(states[at].path())
        };
        let node = hosts[at].run(move || std::sync::Arc::new(Node::build(config, None).unwrap()));
        pod_addresses.push(attach(&hosts[at], &node, "uid", &pods[at]));
        pods[at].serve(80);
        nodes.push(node);
    }
    let set = |at: usize, peers: Vec<PeerRoute>| {
        let node = nodes[at].clone();
        hosts[at].run(move || node.set_peers(&peers).unwrap());
    };
    let peer = |of: usize| PeerRoute {
        name: format!("node{of}"),
        pods: ranges[of],
        address: addresses[of],
        external: None,
        ipv6: None,
    };
    // What is not a peer's to give is not taken.
    let greedy = PeerRoute {
        name: "greedy".to_owned(),
        pods: "10.0.0.0/8".parse().unwrap(),
        ..peer(1)
    };
    let thief = PeerRoute {
        name: "thief".to_owned(),
        pods: ranges[0],
        ..peer(1)
    };
    let far = PeerRoute {
        name: "far".to_owned(),
        pods: "10.244.9.0/24".parse().unwrap(),
        address: Ipv4Addr::new(203, 0, 113, 9),
        ..peer(1)
    };
    set(0, vec![peer(1), greedy, thief, far]);
    let problem = nodes[0].problem().unwrap();
    assert!(problem.contains("has no route to 203.0.113.9"), "{problem}");
    set(0, vec![peer(1)]);
    set(1, vec![peer(0)]);
    for at in 0..2 {
        let answer = pods[at].ask((pod_addresses[1 - at], 80)).unwrap();
        assert_eq!(answer, pod_addresses[at].to_string(), "not masqueraded");
    }
    let answer = hosts[0].ask((pod_addresses[1], 80)).unwrap();
    assert_eq!(answer, addresses[0].to_string(), "host to pod");

    let peer_routes = |at: usize| {
        hosts[at].run(|| {
            let routes = Netlink::open().unwrap().routes().unwrap();
            routes
                .into_iter()
                .filter(|route| {
                    is_own_route(route, INSTANCE) && route.header.kind == RouteType::Unicast
                })
                .count()
        })
    };
    assert_eq!(peer_routes(0), 1);
    // A restart leaves them, a node that is gone does not, and nor does `down`.
    let again = NetworkConfig {
        pod_cidr: ranges[0],
        ..config(states[0].path())
    };
    hosts[0].run(move || drop(Node::build(again, None).unwrap()));
    assert_eq!(peer_routes(0), 1);
    set(0, Vec::new());
    assert_eq!(peer_routes(0), 0);
    let path = states[1].path().to_owned();
    hosts[1].run(move || cleanup(INSTANCE, &path).unwrap());
    assert_eq!(peer_routes(1), 0);
}

#[test]
fn a_link_that_comes_back_is_heard_of_and_a_pods_is_not() {
    if !is_root() {
        return;
    }
    let host = Namespace::new();
    host.block_on(async || {
        let mut monitor = crate::network::LinkMonitor::open(INSTANCE).unwrap();
        let mut netlink = Netlink::open().unwrap();
        netlink
            .add_bridge(&format!("{}x", link_prefix(INSTANCE)))
            .unwrap();
        let heard = tokio::time::timeout(Duration::from_millis(50), monitor.changed());
        assert!(heard.await.is_err(), "a link of ours");
        netlink.add_bridge("other").unwrap();
        let heard = tokio::time::timeout(WAIT, monitor.changed());
        heard.await.unwrap().unwrap();
    });
}

#[test]
fn connecting_a_pod_triggers_no_monitor() {
    use crate::network::{DriftMonitor, LinkMonitor};

    if !is_root() {
        return;
    }
    for is_dual_stack in [false, true] {
        Namespace::new().run(move || {
            let (state, pod) = (tempfile::tempdir().unwrap(), Namespace::new());
            let mut config = config(state.path());
            config.ipv6.take_if(|_| !is_dual_stack);
            let node = Node::build(config, None).unwrap();
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime.enable_all().build().unwrap().block_on(async {
                let mut links = LinkMonitor::open(INSTANCE).unwrap();
                let mut drift = DriftMonitor::open(INSTANCE).unwrap();
                let request = PodRequest {
                    uid: "uid-a".to_owned(),
                    ..PodRequest::default()
                };
                node.attach(&request, &pod.path).unwrap();
                tokio::select! {
                    // The gateway's own IPv6 addresses are announced with a delay.
                    _ = links.changed(), if !is_dual_stack => panic!("the links changed"),
                    drift = drift.next() => panic!("{drift:?}"),
                    () = tokio::time::sleep(Duration::from_millis(400)) => {}
                }
            });
            let mut netlink = Netlink::open().unwrap();
            let link = netlink
                .link(&link_name(INSTANCE, "uid-a"))
                .unwrap()
                .unwrap();
            assert!(
                netlink
                    .addresses::<Ipv6Addr>(link.index)
                    .unwrap()
                    .is_empty()
            );
        });
    }
}

fn connect_outside<A: Address>(netlink: &mut Netlink, name: &str, own: A, other: A) {
    let link = netlink.link(name).unwrap().unwrap();
    netlink.set_up(link.index).unwrap();
    netlink.add_address(link.index, own).unwrap();
    netlink
        .add_route(&Route {
            destination: A::Net::from(other),
            via: Via::Link(link.index),
            source: Some(own),
        })
        .unwrap();
}

/// With the BPF programs: no packet between pods takes the host's routing, forged sources are
/// dropped, Services work from pods, and all of it goes on across a restart.
fn check_data_path(name: &str, open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>) {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new(name) else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, a, b) = (Namespace::new(), Namespace::new(), Namespace::new());
    let start = || {
        let config = test.config();
        host.run(move || open(&config).unwrap())
    };
    let data_path = start();
    let mut services = test.synchroniser(data_path.clone());
    let node = build(&host, state.path(), Some(data_path.clone()));
    let a_ip = attach(&host, &node, "uid-a", &a);
    let b_ip = attach(&host, &node, "uid-b", &b);
    assert_eq!(data_path.pods().unwrap().len(), 2);
    let kind = if node.has_netkit() {
        InfoKind::Netkit
    } else {
        InfoKind::Veth
    };
    let kinds = links(&host).into_iter().filter_map(|link| link.kind);
    assert_eq!(kinds.filter(|it| *it == kind).count(), 2);
    host.serve(5300);
    a.serve(80);
    b.serve(80);
    check_reach(&host, [(&a, a_ip), (&b, b_ip)]);
    host.run(|| set_sysctl(FORWARDING, "0").unwrap());
    assert_eq!(b.ask((a_ip, 80)).unwrap(), b_ip.to_string(), "past routing");

    let vip = Ipv4Addr::new(10, 96, 0, 80);
    let changes = [
        service("web", "10.96.0.80", &[("", 8080, "TCP")]),
        slice(
            "web",
            &[("", 80, "TCP")],
            vec![endpoint(&a_ip.to_string(), true, true, false)],
        ),
        ClusterChange::Synced,
    ];
    assert_eq!(services.apply(changes.clone()).problem, None);
    assert_eq!(b.ask((vip, 8080)).unwrap(), b_ip.to_string(), "ClusterIP");
    assert_eq!(a.ask((vip, 8080)).unwrap(), a_ip.to_string(), "hairpin");
    assert_eq!(
        host.ask((vip, 8080)).unwrap(),
        "10.244.7.1",
        "from the host"
    );

    check_forged_source(&host, &b, b_ip);
    let stranger = Namespace::new();
    let error = stranger.ask((vip, 8080)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NetworkUnreachable, "no node there");

    let mut stream = b.run(move || TcpStream::connect((a_ip, 80)).unwrap());
    drop((node, services, data_path));
    assert_eq!(b.ask((vip, 8080)).unwrap(), b_ip.to_string(), "no agent");
    let data_path = start();
    let node = build(&host, state.path(), Some(data_path.clone()));
    assert_eq!(data_path.pods().unwrap().len(), 2, "adopted");
    let mut services = test.synchroniser(data_path.clone());
    assert_eq!(services.apply(changes).problem, None);
    assert_eq!(b.ask((vip, 8080)).unwrap(), b_ip.to_string(), "restarted");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, b_ip.to_string(), "a connection from before");

    let live = HashSet::from(["uid-b".to_owned()]);
    host.run(move || node.reconcile(&live, &[]).unwrap());
    let pods = data_path.pods().unwrap();
    assert_eq!(pods.iter().map(|(ip, _)| *ip).collect::<Vec<_>>(), [b_ip]);
}

/// A datagram with a forged source sent before one with the right source does not arrive
/// before it.
fn check_forged_source(host: &Namespace, pod: &Namespace, address: Ipv4Addr) {
    let listener = host.run(|| UdpSocket::bind("10.244.7.1:7000").unwrap());
    pod.run(move || {
        let mut netlink = Netlink::open().unwrap();
        let eth = netlink.link("eth0").unwrap().unwrap();
        let forged = Ipv4Addr::new(10, 244, 7, 99);
        netlink.add_address(eth.index, forged).unwrap();
        for source in [forged, address] {
            let socket = UdpSocket::bind((source, 0)).unwrap();
            socket.send_to(b"hi", "10.244.7.1:7000").unwrap();
        }
        netlink.delete_address(eth.index, forged).unwrap();
    });
    listener.set_read_timeout(Some(WAIT)).unwrap();
    let (_, from) = listener.recv_from(&mut [0; 8]).unwrap();
    assert_eq!(from.ip(), IpAddr::V4(address));
}

#[test]
fn the_data_path_carries_pods_by_tcx() {
    check_data_path("tcx", DataPath::open);
}

#[test]
fn the_data_path_carries_pods_by_clsact() {
    check_data_path("clsact", DataPath::open_without_tcx);
}
