//! ClusterIPs for who has no socket that the node's programs see: a machine within a pod, and one outside that
//! sends the node what is for them.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;

use super::ipv6::{FAR_6, NEAR_6, SERVICE, both, second};
use super::policy::{Echo, enforce, wait_until_udp_passes};
use super::uplink::{FAR, NEAR, NODE_PORT, ip, link};
use super::*;
use crate::netlink::Mac;
use crate::service::Uplink;
use crate::service::cluster::fixtures::adjusted;
use crate::service::testing::Synchroniser;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 80);
/// Pods of another node, which is the machine outside.
const DISTANT: Ipv4Addr = Ipv4Addr::new(10, 244, 8, 2);
const DISTANT_6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x244, 0, 4, 0, 0, 0, 2);
/// Addresses that the world sends to the node.
const EXTERNAL: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const EXTERNAL_6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 1);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 244, 7, 1);
/// More connections than there are ports for them.
const MANY: usize = 6_000;

/// An endpoint or a client, by both of its addresses.
type Both = (Ipv4Addr, Ipv6Addr);

/// The Service at [`VIP`] and [`SERVICE`], and nothing that is to be reached from outside.
fn web(endpoints: &[Both]) -> Vec<ClusterChange> {
    let (own, own_6): (Vec<_>, Vec<_>) = endpoints.iter().copied().unzip();
    let mut changes = both(&own, &own_6);
    let service = adjusted(changes.remove(0), |spec| {
        spec.type_ = None;
        for port in spec.ports.iter_mut().flatten() {
            port.node_port = None;
        }
    });
    changes.insert(0, service);
    changes
}

/// Takes a pod's interface into a machine within it, which has the pod's addresses and a network stack of its own.
fn machine_in(pod: &Namespace, address: Ipv4Addr) -> Namespace {
    let machine = Namespace::new();
    ip(
        pod,
        format!("link set eth0 netns {}", machine.path.display()),
    );
    machine.run(move || {
        let mut netlink = Netlink::open().unwrap();
        set_ipv6("eth0", true);
        let eth = netlink.link("eth0").unwrap().unwrap().index;
        netlink.set_up(eth).unwrap();
        let mac = host_mac(address);
        settle(&mut netlink, eth, (address, GATEWAY), mac);
        settle(&mut netlink, eth, (second(address), second(GATEWAY)), mac);
    });
    machine
}

fn settle<A: Address>(netlink: &mut Netlink, eth: u32, (own, gateway): (A, A), mac: Mac) {
    netlink.add_address(eth, own).unwrap();
    netlink.add_neighbour(eth, gateway, mac).unwrap();
    for (destination, via) in [
        (A::Net::from(gateway), Via::Link(eth)),
        (own.net(0), Via::Gateway(gateway, eth)),
    ] {
        let route = Route {
            destination,
            via,
            source: Some(own),
        };
        netlink.add_route(&route).unwrap();
    }
}

/// Answers every connection and datagram to these addresses with the caller's.
fn serve_at(machine: &Namespace, (own, own_6): Both) {
    machine.run(move || {
        for address in [IpAddr::from(own), own_6.into()] {
            let listener = TcpListener::bind((address, 80)).unwrap();
            let socket = UdpSocket::bind((address, 80)).unwrap();
            thread::spawn(move || {
                while let Ok((mut stream, from)) = listener.accept() {
                    if stream.write_all(from.ip().to_string().as_bytes()).is_err() {
                        return;
                    }
                }
            });
            thread::spawn(move || {
                while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
                    let name = from.ip().to_string();
                    if socket.send_to(name.as_bytes(), from).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

/// What the Service's endpoint takes the client for, over TCP and by a datagram.
fn asked(client: &Namespace, to: SocketAddr) -> [io::Result<IpAddr>; 2] {
    client.run(move || {
        let over_tcp = || {
            let mut stream = TcpStream::connect_timeout(&to, WAIT)?;
            stream.set_read_timeout(Some(WAIT))?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            Ok(answer.parse().unwrap())
        };
        let by_datagram = || exchange(&datagram_socket(to)?);
        [over_tcp(), by_datagram()]
    })
}

/// A socket that hears nobody else.
fn datagram_socket(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Probe::socket_for(to.ip())?;
    socket.connect(to)?;
    Ok(socket)
}

fn exchange(socket: &UdpSocket) -> io::Result<IpAddr> {
    socket.send(b"hi")?;
    let mut answer = [0; 64];
    let length = socket.recv(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer[..length]).parse().unwrap())
}

/// Asserts that the Service answers a client, whose endpoint takes him for `name`.
fn check_answer(client: &Namespace, name: Both, why: &str) {
    for (service, name) in [
        (IpAddr::from(VIP), IpAddr::from(name.0)),
        (SERVICE.into(), name.1.into()),
    ] {
        for answer in asked(client, (service, 80).into()) {
            assert_eq!(answer.unwrap(), name, "{why}");
        }
    }
}

fn check_refusal(client: &Namespace) {
    for service in [IpAddr::from(VIP), SERVICE.into()] {
        for answer in asked(client, (service, 80).into()) {
            let kind = answer.unwrap_err().kind();
            assert_eq!(kind, ErrorKind::ConnectionRefused, "by {service}");
        }
    }
}

/// Links the node with a machine that is outside, and has endpoints like another node.
fn connect(host: &Namespace, outside: &Namespace) {
    link(host, outside);
    host.run(|| connect_outside(&mut Netlink::open().unwrap(), "uplink", NEAR_6, FAR_6));
    outside.run(|| {
        let mut netlink = Netlink::open().unwrap();
        connect_outside(&mut netlink, "eth0", FAR_6, NEAR_6);
        let eth = netlink.link("eth0").unwrap().unwrap().index;
        netlink.add_address(eth, DISTANT).unwrap();
        netlink.add_address(eth, DISTANT_6).unwrap();
    });
    ip(host, "route add 10.244.8.0/24 via 192.0.2.2");
    ip(host, "-6 route add fd00:244:0:4::/64 via 2001:db8::2");
    ip(outside, "route add 10.244.7.0/24 via 192.0.2.1");
    ip(outside, "-6 route add fd00:244:0:3::/64 via 2001:db8::1");
    ip(
        outside,
        "route add 10.96.0.0/16 via 192.0.2.1 src 192.0.2.2",
    );
    ip(
        outside,
        "-6 route add fd00:96::/108 via 2001:db8::1 src 2001:db8::2",
    );
}

/// A node with a machine in its first pod, and another pod.
struct Bench {
    _test: TestNode,
    _state: tempfile::TempDir,
    _node: Arc<Node>,
    host: Namespace,
    data_path: DataPath,
    services: Arc<Mutex<Synchroniser>>,
    outside: Namespace,
    machine: Namespace,
    own: Both,
    /// Holds the pod's network namespace.
    _pod: Namespace,
    peer: Namespace,
    server: Both,
}

impl Bench {
    fn new(
        name: &str,
        open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>,
        bandwidth: Bandwidth,
    ) -> Option<Self> {
        if !is_root() {
            return None;
        }
        let test = TestNode::new(name)?;
        let state = tempfile::tempdir().unwrap();
        let (host, outside) = (Namespace::new(), Namespace::new());
        connect(&host, &outside);
        let config = test.config();
        let data_path = host.run(move || open(&config).unwrap());
        let node = build(&host, state.path(), Some(data_path.clone()));
        let (pod, server) = (Namespace::new(), Namespace::new());
        let own = attach_with(&host, &node, "client", &pod, bandwidth);
        let server_ip = attach(&host, &node, "server", &server);
        let machine = machine_in(&pod, own);
        let (own, server_ip) = ((own, second(own)), (server_ip, second(server_ip)));
        for (at, addresses) in [
            (&host, (NEAR, NEAR_6)),
            (&outside, (DISTANT, DISTANT_6)),
            (&machine, own),
            (&server, server_ip),
        ] {
            serve_at(at, addresses);
        }
        let mut services = test.synchroniser(data_path.clone());
        let services = host.run(move || {
            services.set_uplink(Uplink::of(NEAR.into()));
            services
        });
        Some(Self {
            _test: test,
            _state: state,
            _node: node,
            host,
            data_path,
            services: Arc::new(Mutex::new(services)),
            outside,
            machine,
            own,
            _pod: pod,
            peer: server,
            server: server_ip,
        })
    }

    fn apply(&self, changes: Vec<ClusterChange>) {
        let services = self.services.clone();
        let status = self.host.run(move || services.lock().apply(changes));
        assert_eq!((status.problem, status.outside), (None, None));
    }

    /// Asserts that the policies of the machine's pod drop both protocols.
    fn check_blocked(&self, to: SocketAddr) {
        let probes = [self.machine.tcp(to), self.machine.udp(to)];
        let verdicts = probes.map(|it| self.data_path.verdict(it, self.own.0));
        assert_eq!(verdicts, [Blocked; 2], "{to}");
    }

    /// Lets both pods be asked at port 80, and ask at the given ones.
    fn isolate(&self, egress: &serde_json::Value) {
        let spec = json!({
            "podSelector": {}, "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"ports": [{"port": 80}, {"port": 80, "protocol": "UDP"}]}],
            "egress": egress,
        });
        enforce(&self.host, &self.data_path, &["client", "server"], spec);
    }
}

fn check(
    name: &str,
    open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>,
    bandwidth: Bandwidth,
) {
    let Some(bench) = Bench::new(name, open, bandwidth) else {
        return;
    };
    let (machine, outside) = (&bench.machine, &bench.outside);
    let (distant, host) = ((DISTANT, DISTANT_6), (NEAR, NEAR_6));
    bench.apply(web(&[bench.server]));
    check_answer(machine, bench.own, "by a pod of the node");
    check_answer(outside, (FAR, FAR_6), "from outside, by a pod of the node");
    bench.apply(web(&[distant]));
    check_answer(machine, bench.own, "by one of another node");
    check_answer(outside, host, "from outside, by way of the node");
    bench.apply(web(&[host]));
    check_answer(machine, bench.own, "by a process of the node");
    check_answer(outside, (FAR, FAR_6), "from outside, by such a process");
    bench.apply(web(&[bench.own]));
    check_answer(machine, (VIP, SERVICE), "by itself");

    // A socket that stays leaves an endpoint that is gone.
    let socket = machine.run(|| datagram_socket((VIP, 80).into()).unwrap());
    assert_eq!(exchange(&socket).unwrap(), VIP);
    bench.apply(web(&[distant]));
    assert_eq!(exchange(&socket).unwrap(), bench.own.0);

    bench.apply(web(&[]));
    check_refusal(machine);
    check_refusal(outside);

    // Policies see who asks whom.
    bench.apply(web(&[bench.server]));
    bench.isolate(&json!([{}]));
    wait_until_udp_passes(&bench.data_path, (machine, bench.own.0), (VIP, 80));
    check_answer(machine, bench.own, "as both pods allow it");
    bench.isolate(&json!([{"ports": [{"port": 81}]}]));
    bench.check_blocked((VIP, 80).into());
}

#[test]
fn cluster_ips_without_a_socket_by_tcx() {
    check("cluster-ip-tcx", DataPath::open, Bandwidth::default());
}

/// Answers come to such a pod by way of its limit.
#[test]
fn cluster_ips_without_a_socket_by_clsact() {
    let limits = Bandwidth {
        ingress: Some(100_000_000),
        egress: None,
    };
    check("cluster-ip-clsact", DataPath::open_without_tcx, limits);
}

#[test]
fn a_machine_reaches_node_ports_and_external_addresses_of_its_own_node() {
    let Some(bench) = Bench::new("cluster-ip-others", DataPath::open, Bandwidth::default()) else {
        return;
    };
    let (machine, distant) = (&bench.machine, (DISTANT, DISTANT_6));
    let serve = |(own, own_6): Both| {
        let mut changes = both(&[own], &[own_6]);
        let service = adjusted(changes.remove(0), |spec| {
            // Whoever is in the cluster may go anywhere.
            spec.external_traffic_policy = Some("Local".to_owned());
            spec.external_ips = Some(vec![EXTERNAL.to_string(), EXTERNAL_6.to_string()]);
        });
        changes.insert(0, service);
        let services = bench.services.clone();
        let status = bench.host.run(move || services.lock().apply(changes));
        assert_eq!(status.problem, None);
    };
    let addresses: [SocketAddr; 4] = [
        (NEAR, NODE_PORT).into(),
        (NEAR_6, NODE_PORT).into(),
        (EXTERNAL, 80).into(),
        (EXTERNAL_6, 80).into(),
    ];
    for endpoint in [bench.server, distant, (NEAR, NEAR_6), bench.own] {
        serve(endpoint);
        for to in addresses {
            // A pod that is its own endpoint hears of the Service.
            let name = match to {
                _ if endpoint == bench.own => to.ip(),
                SocketAddr::V4(_) => bench.own.0.into(),
                SocketAddr::V6(_) => bench.own.1.into(),
            };
            for answer in asked(machine, to) {
                assert_eq!(answer.unwrap(), name, "by {to}, from {endpoint:?}");
            }
        }
    }
    // Its policies are about the endpoint, not about the node.
    serve(bench.server);
    bench.isolate(&json!([{"ports": [{"port": 81}]}]));
    for to in addresses {
        bench.check_blocked(to);
    }
}

/// The pod has no socket that tells who opened them.
#[test]
fn open_connections_of_a_machine_meet_the_first_policies_of_its_pod() {
    let Some(bench) = Bench::new("cluster-ip-open", DataPath::open, Bandwidth::default()) else {
        return;
    };
    let (machine, peer) = (&bench.machine, &bench.peer);
    let by_machine = Echo::open(machine, peer, bench.server.0, 90);
    let to_machine = Echo::open(peer, machine, bench.own.0, 90);
    let deny = |kind| {
        let spec = json!({"podSelector": {}, "policyTypes": [kind]});
        enforce(&bench.host, &bench.data_path, &["client"], spec);
    };
    let verdict = |echo: &Echo| bench.data_path.verdict(echo.probe(), bench.own.0);
    deny("Ingress");
    assert!(by_machine.answers(), "it may ask");
    assert_eq!(verdict(&to_machine), Blocked, "nobody may ask it");
    deny("Egress");
    assert!(to_machine.answers(), "others may ask now");
    assert_eq!(verdict(&by_machine), Blocked, "it may not");
}

#[test]
fn ports_of_connections_that_are_over_go_to_new_ones() {
    let Some(bench) = Bench::new("cluster-ip-ports", DataPath::open, Bandwidth::default()) else {
        return;
    };
    for (client, endpoint) in [
        (&bench.machine, bench.server),
        (&bench.outside, (DISTANT, DISTANT_6)),
    ] {
        bench.apply(web(&[endpoint]));
        client.run(|| {
            for _ in 0..MANY {
                let mut stream = TcpStream::connect_timeout(&(VIP, 80).into(), WAIT).unwrap();
                stream.read_to_string(&mut String::new()).unwrap();
            }
        });
    }
}

#[test]
fn a_client_keeps_its_endpoint_without_a_socket() {
    let Some(bench) = Bench::new("cluster-ip-sticky", DataPath::open, Bandwidth::default()) else {
        return;
    };
    // They take their client for the pod, and for the Service that it is itself.
    let endpoints = [bench.server, bench.own];
    let answers = || -> BTreeSet<IpAddr> {
        let ask = |_| asked(&bench.machine, (VIP, 80).into());
        let over_tcp = |[answer, _]: [io::Result<IpAddr>; 2]| answer.unwrap();
        (0..24).map(ask).map(over_tcp).collect()
    };
    bench.apply(web(&endpoints));
    assert_eq!(answers().len(), 2);
    let mut changes = web(&endpoints);
    let service = adjusted(changes.remove(0), |spec| {
        spec.session_affinity = Some("ClientIP".to_owned());
    });
    changes.insert(0, service);
    bench.apply(changes);
    assert_eq!(answers().len(), 1);
}
