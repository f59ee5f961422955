//! Established connections under churn and floods, while the connection table grows, and at its limit.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use pintle_ebpf_abi::Reason;
use pintle_lab::Verdict::{Blocked, Passed};
use pintle_lab::{CLIENT_CIDR, Flood, Flows, Lan, Netns, Probe, Verdict};
use serde_json::json;

use crate::connections::{Connections, PORT, Pod, connects};
use crate::harness::maps;
use crate::harness::node::{Node, PATIENCE, lan, text};

/// The least: an LRU map holds a few thousand connections, and the table about 150 000.
const SMALL: &str = "dataPathMemory: 8Mi";
/// The pods' port for [`Flows`].
const GENERATED_PORT: u16 = 9000;

/// The two NodePorts of a Service.
#[derive(Clone, Copy)]
struct Service {
    /// TCP and UDP, to [`PORT`].
    sockets: SocketAddrV4,
    generated: SocketAddrV4,
}

/// A node with a pod behind the Service `default/web`, and external clients.
struct Site {
    web: Service,
    pod: Pod,
    flows: Flows,
    clients: Netns,
    node: Node,
    _client: Node,
    lan: Lan,
}

impl Site {
    fn start() -> Option<Self> {
        let lan = lan()?;
        let client = Node::prepare_on(&lan, "client", 9, "");
        let clients = client.machine().netns().clone();
        let mut node = Node::prepare_server(&lan, 1, SMALL);
        let route = format!("route add {CLIENT_CIDR} via 198.18.0.9");
        node.machine().netns().ip(&route).unwrap();
        node.up();
        node.import_busybox();
        let pod = Pod::start(&node, &node, "web");
        let backends = std::slice::from_ref(&pod.netns);
        let flows = Flows::new(&clients, backends, GENERATED_PORT..=GENERATED_PORT).unwrap();
        Some(Self {
            web: expose(&node, &clients, ["default", "web", "web"], 30_010),
            pod,
            flows,
            clients,
            node,
            _client: client,
            lan,
        })
    }

    fn open(&self, service: Service, count: usize) -> Connections {
        let target = service.sockets.into();
        Connections::open("client", &self.clients, target, &self.pod, count)
    }

    fn connect(&self, service: Service) -> Verdict {
        let probe = self.clients.run(|| Probe::tcp(service.sockets.into()));
        probe.counted_by(maps::drops(&[&self.node], &[Reason::TableFull]))
    }

    /// Opens generated connections to `web`. Those that come while the table is growing may have to try again.
    fn hold(&mut self, mut count: u32) {
        self.node.wait("all connections are admitted", |_| {
            count -= self.flows.open(&[self.web.generated], count).unwrap();
            count == 0
        });
    }

    fn assert_none_lost(&mut self, sockets: &Connections, when: &str) {
        sockets.assert_alive(when);
        assert_eq!(self.flows.count_lost().unwrap(), 0, "{when}");
    }

    /// The sum of a metric's series with this label.
    fn metric(&self, name: &str, label: &str) -> u32 {
        let path = "get --raw /api/v1/nodes/server1/proxy/metrics";
        let metrics = text(&self.node.try_kubectl(path).stdout);
        let series = metrics
            .lines()
            .filter(|line| line.starts_with(name) && line.contains(label));
        series
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap())
            .sum()
    }

    fn table(&self, metric: &str) -> u32 {
        self.metric(&format!("pintle_net_map_{metric}"), r#"map="CONNECTIONS""#)
    }

    /// The number of rows of `pintle net flows FILTER`.
    fn flows_with(&self, filter: &str) -> usize {
        let out = self
            .node
            .pintle(&["net", "flows", filter])
            .output()
            .unwrap();
        assert!(out.status.success(), "{}", text(&out.stderr));
        text(&out.stdout).lines().count() - 1
    }

    fn wait_for_output(&self, args: &[&str], phrases: &[&str]) {
        let mut command = self.node.pintle(args);
        command.env("KUBECONFIG", self.node.path("kubeconfig"));
        let what = format!("{args:?} says {phrases:?}");
        self.node.wait(&what, |_| {
            let output = text(&command.output().unwrap().stdout);
            phrases.iter().all(|phrase| output.contains(phrase))
        });
    }
}

/// Creates a Service that leads to a pod of `default`, with two NodePorts from `first` on, and waits until it works.
fn expose(node: &Node, clients: &Netns, [namespace, name, pod]: [&str; 3], first: u16) -> Service {
    let mut ports = json!([
        {"name": "tcp", "port": PORT},
        {"name": "udp", "port": PORT, "protocol": "UDP"},
        {"name": "generated", "port": GENERATED_PORT},
    ]);
    let field = |path| node.field(&format!("pod/{pod}"), path);
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "ports": ports,
        "metadata": {"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": name}},
        "endpoints": [{"addresses": [field("{.status.podIP}")], "nodeName": field("{.spec.nodeName}")}],
    });
    for (at, port) in [first, first, first + 1].into_iter().enumerate() {
        ports[at]["nodePort"] = json!(port);
    }
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": namespace, "name": name},
        "spec": {"type": "NodePort", "ports": ports},
    });
    node.apply(&format!("{slice}\n{service}"));
    let [sockets, generated] =
        [first, first + 1].map(|port| SocketAddrV4::new(Ipv4Addr::new(198, 18, 0, 1), port));
    node.wait("the Service works", |_| connects(clients, sockets.into()));
    Service { sockets, generated }
}

/// A UDP flow that has lasted long enough to count as a stream.
struct Stream {
    client: UdpSocket,
    backend: UdpSocket,
    /// The client, as the backend sees it.
    peer: SocketAddr,
}

impl Stream {
    fn open(clients: &Netns, service: Service, pod: &Pod) -> Self {
        let [client, backend] = [(clients, 0), (&pod.netns, PORT)].map(|(netns, port)| {
            let socket = netns.run(|| UdpSocket::bind(("0.0.0.0", port))).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket
        });
        client.connect(service.sockets).unwrap();
        client.send(&[0]).unwrap();
        let (_, peer) = backend.recv_from(&mut [0]).unwrap();
        // From now on it receives nothing of a flood.
        backend.connect(peer).unwrap();
        let stream = Self {
            client,
            backend,
            peer,
        };
        // A younger flow times out after 30 s and not 120 s, which is less than a flood takes on a busy host.
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(3) {
            stream.assert_alive();
            std::thread::park_timeout(Duration::from_millis(100));
        }
        stream
    }

    /// The backend is first, because the client's datagram would start a new flow.
    fn assert_alive(&self) {
        for [from, to] in [[&self.backend, &self.client], [&self.client, &self.backend]] {
            from.send(&[0]).unwrap();
            let received = to.recv(&mut [0]);
            assert!(received.is_ok(), "UDP from {}: {received:?}", self.peer);
        }
    }
}

#[test]
fn quiet_connections_outlive_closed_ones() {
    let Some(mut site) = Site::start() else {
        return;
    };
    let quiet = site.open(site.web, 4);
    site.hold(100);
    assert_eq!(site.flows_with(&site.web.generated.to_string()), 100);
    let closed = site.flows.churn(&[site.web.generated], 12_000).unwrap();
    assert_eq!(closed, 12_000);
    site.assert_none_lost(&quiet, "after the churn");

    // Closed connections are listed until they are evicted.
    let to = format!("{} (Service default/web)", site.web.generated);
    let listed = site.flows_with(&to);
    assert!(listed >= 100, "{listed}");
    assert_eq!(site.flows_with("default/none"), 0);
    let limit = site.table("capacity") / 2;
    site.wait_for_output(
        &["status"],
        &[&format!("104 of at most {limit} connections")],
    );
}

#[test]
#[ignore = "full: sends 600 000 packets"]
fn floods_cost_no_connection_while_the_agent_is_down() {
    let Some(mut site) = Site::start() else {
        return;
    };
    let mut other = Node::prepare_on(&site.lan, "node2", 2, "");
    other.join(&site.node);
    other.import_busybox();
    site.node.enter();
    let far_pod = Pod::start(&site.node, &other, "far");
    let far = expose(&site.node, &site.clients, ["default", "far", "far"], 30_020);
    let clients = site.clients.clone();
    let forwarded = Connections::open("client", &clients, far.sockets.into(), &far_pod, 500);
    let before = site.open(site.web, 500);
    site.hold(10_000);

    site.node.signal(Signal::SIGKILL);
    let meanwhile = site.open(site.web, 500);
    let streams = [(site.web, &site.pod), (far, &far_pod)]
        .map(|(service, pod)| Stream::open(&clients, service, pod));
    // Each target gets more than it has SNAT ports. Only the sockets' backends respond to a SYN.
    let targets = [
        site.web.sockets,
        far.sockets,
        site.web.generated,
        far.generated,
    ];
    let mut flood = Flood::new(&clients).unwrap();
    for _ in 0..100_000 {
        flood.syn(&targets).unwrap();
        flood.udp(&targets[..2]).unwrap();
    }
    let check = |site: &mut Site, when| {
        streams.iter().for_each(Stream::assert_alive);
        forwarded.assert_alive(when);
        meanwhile.assert_alive(when);
        site.assert_none_lost(&before, when);
    };
    check(&mut site, "after the flood");
    site.hold(1_000);
    site.node.up();
    check(&mut site, "after the restart");
}

#[test]
#[ignore = "full: opens 200 000 connections"]
fn the_table_grows_without_losing_a_connection() {
    let Some(mut site) = Site::start() else {
        return;
    };
    let sockets = site.open(site.web, 500);
    // The first map has room for 65 536.
    site.hold(100_000);
    site.assert_none_lost(&sockets, "after it has grown");
    let limit = site.table("capacity");
    assert!((200_000..400_000).contains(&limit), "{limit}");

    site.node.signal(Signal::SIGTERM);
    site.node
        .configure("bind: 198.18.0.1\ndataPathMemory: 32Mi");
    site.node.up();
    site.hold(100_000);
    site.assert_none_lost(&sockets, "beyond the earlier limit");
    assert!(site.flows_with(&site.web.generated.to_string()) >= 200_000);
    site.node.wait("the gauges show two entries each", |_| {
        (401_000..site.table("capacity")).contains(&site.table("entries"))
    });
}

#[test]
#[ignore = "full: opens 150 000 connections"]
fn at_its_share_a_service_or_namespace_is_refused_and_named() {
    let Some(mut site) = Site::start() else {
        return;
    };
    site.node.kubectl("create namespace other");
    let [sibling, other] = [("default", 30_020), ("other", 30_030)].map(|(namespace, port)| {
        expose(
            &site.node,
            &site.clients,
            [namespace, "second", "web"],
            port,
        )
    });
    let (kept, closing) = (site.open(site.web, 100), site.open(site.web, 1_000));
    let refusals = |site: &Site| site.metric("pintle_net_dropped_total", r#"reason="table-full""#);
    let fill = |site: &mut Site, service: Service| {
        let mut attempts = 0..10;
        while site.flows.open(&[service.generated], 10_000).unwrap() > 0 {
            assert!(attempts.next().is_some(), "no connection is refused");
        }
    };

    site.hold(120_000);
    let web = site.web;
    fill(&mut site, web);
    let before = refusals(&site);
    assert_eq!(site.connect(site.web), Blocked);
    site.node
        .wait("the refusal is counted", |_| refusals(&site) > before);
    assert!(site.connect(sibling) == Passed && site.connect(other) == Passed);
    let limit = format!("of {} entries", site.table("capacity"));
    let named = ["connection table", &limit, "Service default/web holds"];
    site.wait_for_output(&["status"], &named);
    site.wait_for_output(&["why", "node/server1"], &named);
    site.wait_for_output(&["why", "service/web"], &[&limit, "this Service holds"]);

    drop(closing);
    site.node.wait("closed connections make room", |_| {
        site.connect(site.web) == Passed
    });

    fill(&mut site, sibling);
    assert_eq!(site.connect(sibling), Blocked);
    let others = site.open(other, 100);
    site.wait_for_output(&["status"], &["namespace default"]);
    others.assert_alive("in another namespace");
    site.assert_none_lost(&kept, "at the limit");
}
