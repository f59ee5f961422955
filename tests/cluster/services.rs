//! Services from pods on two nodes: who reaches which endpoint.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::sys::socket::sockopt::ReuseAddr;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, setsockopt, socket,
};
use pintle_ebpf_abi::Reason;
use pintle_lab::Verdict::Blocked;
use pintle_lab::{Lan, Netns, Probe};

use crate::harness::maps;
use crate::harness::node::{Node, Start as _, busybox_pod, cluster, lan, run, text};
use crate::joining::page;
use crate::virtual_machine::datagram;

/// Connections per question: with two endpoints left to chance, both answer.
pub(crate) const ASKED: usize = 24;

/// Connections in two rounds among endpoints that weigh 3 and 1.
const TURNS: usize = 8;

/// Where datagrams are answered.
const DATAGRAM_PORT: u16 = 5_353;

/// More than fits into a packet.
const LARGE_DATAGRAM: usize = 4_000;

/// For how long the Service `brief` keeps a client: longer than one waits that asks for its address again.
pub(crate) const BRIEF: Duration = Duration::from_secs(10);

/// Pod `a` is at this port and 97 of its node, and so on.
const HOST_PORT: u16 = 8000;

/// Serves the pod's name, a file larger than any buffer on the way, and the client's address.
const WORK: &str = "mkdir -p /www/cgi-bin; hostname > /www/index.html; \
    head -c 16777216 /dev/urandom > /www/large; \
    printf '#!/bin/sh\\necho; echo $REMOTE_ADDR\\n' > /www/cgi-bin/client; \
    chmod 755 /www/cgi-bin/client; exec httpd -f -p 80 -h /www";
const LARGE: usize = 16 << 20;

/// The same endpoints behind Services that differ in one field.
const SERVICES: &str = r"
apiVersion: v1
kind: Service
metadata: {name: any}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: sticky}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
  sessionAffinity: ClientIP
---
apiVersion: v1
kind: Service
metadata:
  name: brief
  annotations: {pintle.io/load-balancing: round-robin}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 10}}
---
apiVersion: v1
kind: Service
metadata:
  name: even
  annotations: {pintle.io/load-balancing: least-connections, pintle.io/weights: c=0}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: near}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
  internalTrafficPolicy: Local
---
apiVersion: v1
kind: Service
metadata: {name: same-zone}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
  trafficDistribution: PreferClose
---
apiVersion: v1
kind: Service
metadata: {name: same-node}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
  trafficDistribution: PreferSameNode
---
apiVersion: v1
kind: Service
metadata:
  name: shared-out
  annotations: {service.kubernetes.io/topology-mode: Auto}
spec:
  selector: {app: echo}
  ports: [{port: 80}]
";

/// The same endpoints for clients outside; the addresses are those of node ports and beyond.
const OUTSIDE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: outside}
spec:
  type: NodePort
  selector: {app: echo}
  externalIPs: [198.51.100.1]
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: outside-near}
spec:
  type: NodePort
  selector: {app: echo}
  externalTrafficPolicy: Local
  ports: [{port: 80, nodePort: 30081}]
---
apiVersion: v1
kind: Service
metadata: {name: outside-sticky}
spec:
  type: NodePort
  selector: {app: echo}
  sessionAffinity: ClientIP
  ports: [{port: 80, nodePort: 30082}]
---
apiVersion: v1
kind: Service
metadata:
  name: outside-direct
  annotations: {pintle.io/forwarding: dsr}
spec:
  type: NodePort
  selector: {app: echo}
  ports: [{port: 80, nodePort: 30084}]
---
apiVersion: v1
kind: Service
metadata:
  name: outside-turns
  annotations: {pintle.io/load-balancing: round-robin, pintle.io/weights: 'a=3,b=0'}
spec:
  type: NodePort
  selector: {app: echo}
  ports: [{port: 80, nodePort: 30085}]
---
apiVersion: v1
kind: Service
metadata:
  name: outside-random
  annotations: {pintle.io/load-balancing: random}
spec:
  type: NodePort
  selector: {app: echo}
  ports: [{port: 80, nodePort: 30086}]
---
apiVersion: v1
kind: Service
metadata:
  name: outside-hashed
  annotations: {pintle.io/load-balancing: maglev}
spec:
  type: NodePort
  selector: {app: echo}
  ports: [{port: 80, nodePort: 30087}]
---
apiVersion: v1
kind: Service
metadata:
  name: outside-datagrams
  annotations: {pintle.io/weights: 'a=0,b=0'}
spec:
  type: NodePort
  selector: {app: echo}
  ports: [{port: 53, protocol: UDP, targetPort: 5353, nodePort: 30088}]
---
apiVersion: v1
kind: Service
metadata:
  name: outside-direct-datagrams
  annotations: {pintle.io/forwarding: dsr, pintle.io/weights: 'a=0,b=0'}
spec:
  type: NodePort
  selector: {app: echo}
  ports: [{port: 53, protocol: UDP, targetPort: 5353, nodePort: 30089}]
";

/// Without endpoints; at port 80 the address is that of `outside`.
const DESERTED: &str = r"
apiVersion: v1
kind: Service
metadata: {name: outside-deserted}
spec:
  selector: {app: nobody}
  externalIPs: [198.51.100.1]
  ports:
    - {name: own, port: 81}
    - {name: others, port: 80}
    - {name: datagrams, port: 53, protocol: UDP}
";

/// Of a protocol that the data path does not carry.
const UNSERVED: &str = r"
apiVersion: v1
kind: Service
metadata: {name: signalling}
spec:
  ports: [{port: 2905, protocol: SCTP}]
";

/// Addresses of the link that no machine has, and little room for the first node's maps.
const CONFIG: &str = "loadBalancerRanges: [198.18.0.240/30]
dataPathMemory: 8Mi";

/// More ranges than these have room for.
const RANGES: u32 = 5_000;

/// Has an address of its own; a load balancer is to ask the nodes which of them has endpoints.
const BALANCED: &str = r"
apiVersion: v1
kind: Service
metadata: {name: balanced}
spec:
  type: LoadBalancer
  selector: {app: echo}
  externalTrafficPolicy: Local
  healthCheckNodePort: 30090
  ports: [{port: 80}]
";

/// A pod that answers with its name, on that node.
fn start_pod(server: &Node, name: &str, node: &str) {
    let metadata = serde_json::json!({"name": name, "labels": {"app": "echo"}});
    let mut pod = busybox_pod(&metadata, node, WORK);
    pod["spec"]["containers"][0]["ports"] = serde_json::json!([{"containerPort": 80, "hostPort": HOST_PORT + u16::from(name.as_bytes()[0])}]);
    server.create(&pod);
}

/// Who answers a pod that asks the Service again and again.
pub(crate) fn answers(server: &Node, pod: &str, service: &str) -> BTreeSet<String> {
    let answers = answers_in_order(server, pod, service, ASKED);
    answers.into_iter().collect()
}

fn answers_in_order(server: &Node, pod: &str, service: &str, count: usize) -> Vec<String> {
    let asks =
        format!("for i in $(seq {count}); do wget -q -O - http://{service} || echo refused; done");
    let mut command = server.kubectl_command(&format!("exec {pod} -- sh -c"));
    let out = command.arg(asks).output().expect("kubectl");
    assert!(out.status.success(), "{}", text(&out.stderr));
    text(&out.stdout).lines().map(str::to_owned).collect()
}

/// Who answers a pod that asks the Service in two rounds.
pub(crate) fn turns_of_pod(server: &Node, pod: &str, service: &str) -> Vec<String> {
    answers_in_order(server, pod, service, TURNS)
}

/// Who answers the machine that the thread is on, in two rounds.
pub(crate) fn turns(address: &str, port: u16) -> Vec<String> {
    (0..TURNS).map(|_| answer_of(address, port)).collect()
}

/// How often each endpoint answers.
pub(crate) fn shares(turns: &[String], endpoints: [&str; 3]) -> [usize; 3] {
    let count = |name| turns.iter().filter(|turn| *turn == name).count();
    endpoints.map(count)
}

/// Who answers the machine that the thread is on.
pub(crate) fn pages(address: &str, port: u16) -> BTreeSet<String> {
    (0..ASKED).map(|_| answer_of(address, port)).collect()
}

fn answer_of(address: &str, port: u16) -> String {
    match page(address, port) {
        Ok(page) => page.lines().last().unwrap_or_default().to_owned(),
        Err(error) => format!("{:?}", error.kind()),
    }
}

/// What the machine that the thread is on gets from a port of its own.
fn ask_from(own: u16, address: &str, port: u16, path: &str) -> String {
    let flags = SockFlag::SOCK_CLOEXEC;
    let client = socket(AddressFamily::Inet, SockType::Stream, flags, None).unwrap();
    setsockopt(&client, ReuseAddr, &true).unwrap();
    let at = |ip, port| SockaddrIn::from(SocketAddrV4::new(ip, port));
    bind(client.as_raw_fd(), &at(Ipv4Addr::UNSPECIFIED, own)).unwrap();
    connect(client.as_raw_fd(), &at(address.parse().unwrap(), port)).unwrap();
    let mut stream = TcpStream::from(client);
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.lines().last().unwrap_or_default().to_owned()
}

/// How Services share out clients outside, where their annotations say so.
fn check_sharing(client: &str, [first, second]: [&str; 2]) {
    let is_same = |own, port| {
        let by = |node| ask_from(own, node, port, "/");
        by(first) == by(second)
    };
    for own in 41_000..41_012 {
        for port in [30_080, 30_087] {
            assert!(is_same(own, port), "{port}: whichever node is asked");
        }
    }
    // Where each draws for itself, they do not always agree.
    assert!((41_000..41_024).any(|own| !is_same(own, 30_086)));
    // Of four connections three are for one, and none is for the pod that weighs nothing.
    assert_eq!(shares(&turns(first, 30_085), ["a", "b", "c"]), [6, 0, 2]);
    let mut answered = BTreeSet::new();
    for own in 42_000..42_024 {
        let seen = ask_from(own, first, 30_084, "/cgi-bin/client");
        assert!(seen.contains(client), "{seen} instead of {client}");
        answered.insert(ask_from(own + 100, first, 30_084, "/"));
    }
    assert_eq!(answered, names(&["a", "b", "c"]));
}

/// How the same Services share out pods, which connect to the endpoints themselves.
fn check_sharing_inside(server: &Node, other: &Node) {
    server.kubectl("annotate service outside-random outside-hashed pintle.io/weights=b=0");
    for (pod, node) in [("a", "198.18.0.1"), ("c", "198.18.0.2")] {
        for service in ["outside-random", "outside-hashed"] {
            server.wait("every endpoint answers that weighs anything", |server| {
                answers(server, pod, service) == names(&["a", "c"])
            });
        }
        let turns = turns_of_pod(server, pod, "outside-turns");
        assert_eq!(shares(&turns, ["a", "b", "c"]), [6, 0, 2], "{pod}");
        let own = server.field(&format!("pod/{pod}"), "{.status.podIP}");
        let seen = answers(server, pod, &format!("{node}:30084/cgi-bin/client"));
        assert!(seen.iter().all(|client| client.contains(&own)), "{seen:?}");
    }
    // To the other node they are clients outside, also where the endpoint is on their own.
    for (pod, node, to) in [("a", server, "198.18.0.2"), ("c", other, "198.18.0.1")] {
        let pod = place_of(server, pod, node);
        server.wait("every endpoint answers by way of the other node", |_| {
            pod.run(move || pages(to, 30_084)) == names(&["a", "b", "c"])
        });
    }
}

/// The endpoints of connections that are opened one after the other, and all kept.
fn endpoints_of_open(from: &Netns, address: &str) -> Vec<String> {
    let address = SocketAddr::new(address.parse().unwrap(), 80);
    from.run(move || {
        let (mut open, mut endpoints) = (Vec::new(), Vec::new());
        for _ in 0..ASKED {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).unwrap();
            endpoints.push(answer.lines().last().unwrap_or_default().to_owned());
            open.push(stream);
        }
        endpoints
    })
}

/// Has a datagram in fragments go to a pod by way of a node, and come back; answers whom the pod saw.
fn exchange(pod: &UdpSocket, to: (&str, u16)) -> io::Result<String> {
    let client = UdpSocket::bind("0.0.0.0:0")?;
    client.set_read_timeout(Some(Probe::timeout()))?;
    client.connect(to)?;
    // Of an attempt before this one something may have come late.
    pod.set_nonblocking(true)?;
    while pod.recv(&mut [0]).is_ok() {}
    pod.set_nonblocking(false)?;
    let sent: Vec<u8> = (0..=u8::MAX).cycle().take(LARGE_DATAGRAM).collect();
    client.send(&sent)?;
    let mut heard = vec![0; LARGE_DATAGRAM + 1];
    let (length, from) = pod.recv_from(&mut heard)?;
    pod.send_to(&heard[..length], from)?;
    heard.fill(0);
    let length = client.recv(&mut heard)?;
    assert!(heard[..length] == sent, "{length} bytes come back");
    Ok(from.ip().to_string())
}

/// Bytes of the large file that arrive.
fn large(address: &str, port: u16) -> usize {
    let mut stream = TcpStream::connect((address, port)).unwrap();
    stream.write_all(b"GET /large HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    let head = answer.windows(4).position(|at| at == b"\r\n\r\n");
    answer.len() - head.map_or(0, |at| at + 4)
}

pub(crate) fn names(list: &[&str]) -> BTreeSet<String> {
    list.iter().map(|name| (*name).to_owned()).collect()
}

/// Three endpoints on two nodes.
fn start(lan: &Lan) -> [Node; 2] {
    let [server, other] = cluster(lan)
        .servers(1)
        .workers(1)
        .server_config(CONFIG)
        .busybox()
        .up();
    for (name, node) in [("a", "server1"), ("b", "server1"), ("c", "node2")] {
        start_pod(&server, name, node);
    }
    [server, other]
}

/// Makes the Services, of which nothing is to be warned.
fn apply(server: &Node, services: &str) {
    let applied = server.kubectl_stdin("apply -f -", services);
    assert!(applied.status.success(), "{}", text(&applied.stderr));
    assert_eq!(text(&applied.stderr), "");
    server.wait_ready("pod -l app=echo");
}

/// The network of a pod that is on that node.
pub(crate) fn place_of(server: &Node, pod: &str, node: &Node) -> Netns {
    node.pod_netns(&server.field(&format!("pod/{pod}"), "{.metadata.uid}"))
}

/// Of two Services with the same external address the older one has it, and then the other one, which has
/// nobody to answer.
fn check_deserted(server: &Node, client: &Node) {
    const ADDRESS: &str = "198.51.100.1";
    let refused = names(&["ConnectionRefused"]);
    server.enter();
    apply(server, DESERTED);
    server.wait("an Event names the older Service", |server| {
        let messages = server.fields("events", "{.items[*].message}");
        messages.contains(&"default/outside,".to_owned())
    });
    client.enter();
    server.wait("clients of a Service without endpoints are refused", |_| {
        pages(ADDRESS, 81) == refused
    });
    let error = datagram((ADDRESS.parse::<IpAddr>().unwrap(), 53).into()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "datagrams");
    assert_eq!(pages(ADDRESS, 80), names(&["a", "b", "c"]));
    server.enter();
    server.kubectl(r#"patch service outside -p {"spec":{"externalIPs":null}}"#);
    client.enter();
    server.wait("the other Service has the address", |_| {
        pages(ADDRESS, 80) == refused
    });
    server.enter();
}

/// Whom the load balancer's address is for.
pub(crate) fn set_sources(server: &Node, ranges: &str) {
    let patch = format!(r#"{{"spec":{{"loadBalancerSourceRanges":{ranges}}}}}"#);
    server.kubectl(&format!("patch service balanced -p {patch}"));
}

/// A node reports a namespace that needs more than its share of a map, and other Services keep working.
fn check_full_map(server: &Node, client: &Node) {
    server.enter();
    let ranges = (0..RANGES).map(|number| Ipv4Addr::from_bits(0x0b00_0000 + number));
    let ranges: Vec<String> = ranges.map(|address| format!("\"{address}/32\"")).collect();
    set_sources(server, &format!("[{}]", ranges.join(",")));
    server.wait("an Event of the node", |server| {
        let messages = server.field("events", "{.items[*].message}");
        messages.contains("share of the BPF map SOURCES")
    });
    let metrics = server.kubectl("get --raw /api/v1/nodes/server1/proxy/metrics");
    let figure = |name: &str| {
        let start = format!("pintle_net_map_{name}{{map=\"SOURCES\"}}");
        let line = metrics.lines().find_map(|line| line.strip_prefix(&start));
        line.expect("the map").trim().parse::<u32>().unwrap()
    };
    assert!(figure("entries") <= figure("capacity") / 2);
    client.enter();
    assert_eq!(pages("198.18.0.1", 30_080), names(&["a", "b", "c"]));
    server.enter();
    set_sources(server, "null");
    server.wait("there is room again", |server| {
        let status = server.pintle(&["status"]).output().expect("pintle runs");
        !text(&status.stdout).contains("share of the BPF map SOURCES")
    });
}

fn end(nodes: [Node; 2]) {
    for mut node in nodes.into_iter().rev() {
        node.enter();
        node.take_down();
    }
}

#[test]
fn node_ports_and_external_addresses_are_reached_from_outside() {
    let Some(lan) = lan() else { return };
    if !pintle_needs::programs(&["ethtool"]) {
        return;
    }
    let nodes = start(&lan);
    let client = Node::prepare_on(&lan, "client", 9, "");
    let [server, other] = &nodes;
    // Drivers send on only what has its checksum, as it has behind a real network card.
    run(Command::new("ethtool").args(["-K", "up0", "tx", "off"]));
    for node in &nodes {
        // Without GRO, a veth drops the frames that XDP sends from its peer.
        run(lan
            .netns()
            .command("ethtool")
            .args(["-K", node.name(), "gro", "on"]));
    }
    server.enter();
    apply(server, OUTSIDE);
    for node in &nodes {
        server.wait("packets to go on from the driver", |_| {
            let status = node.pintle(&["status"]).output().expect("pintle runs");
            text(&status.stdout).contains("served on up0 via XDP")
        });
    }
    client.enter();
    let (first, second) = ("198.18.0.1", "198.18.0.2");
    let all = names(&["a", "b", "c"]);
    for node in [first, second] {
        for port in [30_080, 30_086, 30_087] {
            server.wait("every endpoint answers at the node port", |_| {
                pages(node, port) == all
            });
        }
        let kept = pages(node, 30_082);
        assert_eq!(kept.len(), 1, "{kept:?}");
        assert_eq!(pages(node, 30_082), kept);
    }
    assert_eq!(pages(first, 30_081), names(&["a", "b"]));
    assert_eq!(pages(second, 30_081), names(&["c"]));
    check_sharing("198.18.0.9", [first, second]);
    let pod = place_of(server, "c", other);
    let pod = pod.run(|| UdpSocket::bind(("0.0.0.0", DATAGRAM_PORT)).unwrap());
    pod.set_read_timeout(Some(Probe::timeout())).unwrap();
    for node in [first, second] {
        server.wait("datagrams in fragments come and go", |_| {
            exchange(&pod, (node, 30_088)).is_ok()
        });
        server.wait("their client is seen", |_| {
            exchange(&pod, (node, 30_089)).is_ok_and(|client| client == "198.18.0.9")
        });
    }
    for _ in 0..6 {
        // Here, and by way of the other node.
        assert_eq!(large(second, 30_080), LARGE);
    }
    assert_eq!(pages(first, 30_083), names(&["ConnectionRefused"]));
    run(Command::new("ip").args(["route", "add", "198.51.100.1", "via", second]));
    assert_eq!(pages("198.51.100.1", 80), all);

    assert_eq!(pages(first, 8097), names(&["a"]));
    assert_eq!(pages(first, 8098), names(&["b"]));
    assert_eq!(pages(second, 8099), names(&["c"]));
    assert_eq!(pages(second, 8097), names(&["ConnectionRefused"]));

    // The nodes themselves, and pods, by the same addresses.
    server.enter();
    assert_eq!(pages("127.0.0.1", 30_081), all);
    assert_eq!(pages("127.0.0.1", 8097), names(&["a"]));
    assert_eq!(pages(first, 30_081), all);
    assert_eq!(pages(second, 30_081), names(&["c"]));
    for pod in ["a", "c"] {
        for to in ["198.51.100.1", "198.18.0.1:30080", "198.18.0.2:30080"] {
            server.wait(&format!("{pod} reaches every endpoint at {to}"), |server| {
                answers(server, pod, to) == all
            });
        }
        assert_eq!(answers(server, pod, "198.18.0.1:8097"), names(&["a"]));
    }
    assert_eq!(answers(server, "a", "127.0.0.1:30080"), names(&["refused"]));
    check_sharing_inside(server, other);
    check_deserted(server, &client);

    // The last endpoint of a node that sends nobody elsewhere.
    apply(server, BALANCED);
    let ip = "{.status.loadBalancer.ingress[0].ip}";
    server.wait("the load balancer has an address", |server| {
        !server.field("service/balanced", ip).is_empty()
    });
    let balanced = server.field("service/balanced", ip);
    let announcer = "{.metadata.annotations.pintle\\.io/announced-by}";
    server.wait("a node is elected", |server| {
        !server.field("service/balanced", announcer).is_empty()
    });
    let node = server.field("service/balanced", announcer);
    client.enter();
    let near = |node: &str| {
        if node == "server1" {
            names(&["a", "b"])
        } else {
            names(&["c"])
        }
    };
    server.wait("its node answers there", |_| {
        pages(&balanced, 80) == near(&node)
    });
    // Its node is to get nobody from outside any more: the other one takes the address over.
    server.enter();
    let excluded = "node.kubernetes.io/exclude-from-external-load-balancers";
    server.kubectl(&format!("label node {node} {excluded}=true"));
    server.wait("the other node is named", |server| {
        let named = server.field("service/balanced", announcer);
        !named.is_empty() && named != node
    });
    let other = server.field("service/balanced", announcer);
    client.enter();
    server.wait("the other node answers there", |_| {
        pages(&balanced, 80) == near(&other)
    });
    // The address is for pods only, then for everybody again.
    server.enter();
    set_sources(server, r#"["10.244.0.0/16"]"#);
    client.enter();
    let to = SocketAddr::new(balanced.parse().unwrap(), 80);
    let drops = maps::drops(&nodes.each_ref(), &[Reason::SourceRange]);
    server.wait("clients outside get no answer", |_| {
        Probe::tcp(to).counted_by(&drops) == Blocked
    });
    server.enter();
    for pod in ["a", "c"] {
        assert_eq!(answers(server, pod, &balanced), all, "{pod}");
    }
    set_sources(server, r#"["198.18.0.9/32"]"#);
    for pod in ["a", "c"] {
        server.wait("pods are refused", |server| {
            answers(server, pod, &balanced) == names(&["refused"])
        });
    }
    client.enter();
    assert_eq!(pages(&balanced, 80), near(&other));
    check_full_map(server, &client);
    client.enter();
    server.wait(
        "both nodes tell a load balancer that they have endpoints",
        |_| page(first, 30_090).is_ok() && page(second, 30_090).is_ok(),
    );
    server.enter();
    // A container's first process does not end by a signal that it does not expect.
    server.kubectl("delete pod c --grace-period=120 --wait=false");
    client.enter();
    server.wait("one of them has none any more", |_| {
        page(second, 30_090).is_err()
    });
    assert!(page(first, 30_090).is_ok());
    server.wait("others answer instead where they may", |_| {
        pages(second, 30_080) == names(&["a", "b"])
    });
    assert_eq!(pages(second, 30_081), names(&["c"]), "it still serves");
    server.enter();
    server.kubectl("delete pod c --force --grace-period=0");
    client.enter();
    let to = SocketAddr::new(second.parse().unwrap(), 30_081);
    let drops = maps::drops(&nodes.each_ref(), &[Reason::NoLocalEndpoints]);
    server.wait(
        "nobody answers there, so that clients try the other node",
        |_| Probe::tcp(to).counted_by(&drops) == Blocked,
    );
    let [mut server, other] = nodes;
    check_forwarding(&mut server, &client);
    drop(client);
    end([server, other]);
}

/// One setting has endpoints on the other node than the one that was asked see their clients.
fn check_forwarding(server: &mut Node, client: &Node) {
    let mut own = 43_000;
    let mut seen = || {
        own += 1;
        ask_from(own, "198.18.0.2", 30_080, "/cgi-bin/client")
    };
    client.enter();
    assert!(!seen().contains("198.18.0.9"), "the node's own address");
    server.enter();
    server.signal(Signal::SIGTERM);
    server.configure(&format!("bind: 198.18.0.1\n{CONFIG}\nforwarding: dsr"));
    server.up();
    client.enter();
    server.wait("clients are seen", |_| seen().contains("198.18.0.9"));
    server.enter();
}

#[test]
fn a_service_keeps_clients_and_stays_on_the_node_where_it_is_told_to() {
    let Some(lan) = lan() else { return };
    let nodes = start(&lan);
    let [server, other] = &nodes;
    apply(server, SERVICES);
    for pod in ["a", "c"] {
        server.wait("every endpoint answers", |server| {
            answers(server, pod, "any") == names(&["a", "b", "c"])
        });
        let kept = answers(server, pod, "sticky");
        assert_eq!(kept.len(), 1, "{pod}: {kept:?}");
        assert_eq!(answers(server, pod, "sticky"), kept);
    }
    let brief = ["a", "c"].map(|pod| answers(server, pod, "brief"));
    let asked = Instant::now();
    assert!(brief.iter().all(|kept| kept.len() == 1), "{brief:?}");
    assert_eq!(answers(server, "a", "near"), names(&["a", "b"]));
    assert_eq!(answers(server, "c", "near"), names(&["c"]));

    // Nearby endpoints are preferred once there is a zone to go by; by the node at once.
    assert_eq!(answers(server, "a", "same-zone"), names(&["a", "b", "c"]));
    for (node, zone) in [("server1", "one"), ("node2", "two")] {
        server.kubectl(&format!(
            "label node {node} topology.kubernetes.io/zone={zone}"
        ));
    }
    for (pod, near) in [("a", names(&["a", "b"])), ("c", names(&["c"]))] {
        assert_eq!(answers(server, pod, "same-node"), near);
        server.wait("clients stay in their zone", |server| {
            answers(server, pod, "same-zone") == near
        });
    }

    // Who comes back late has the next turn.
    server.wait("the client is forgotten", |_| asked.elapsed() > BRIEF);
    for (pod, before) in ["a", "c"].into_iter().zip(brief) {
        let next = answers(server, pod, "brief");
        assert!(next.len() == 1 && next != before, "{before:?}, {next:?}");
    }

    // With two endpoints no connection is open without one to the other.
    let even = server.field("service/even", "{.spec.clusterIP}");
    for (node, pod) in [(server, "a"), (other, "c")] {
        server.wait("both endpoints answer", |server| {
            answers(server, pod, "even") == names(&["a", "b"])
        });
        let pod = place_of(server, pod, node);
        node.enter();
        let open = endpoints_of_open(&pod, &even);
        assert!(open.chunks(2).all(|two| two[0] != two[1]), "{open:?}");
    }
    server.enter();

    // The node's last endpoint goes: nobody there is sent elsewhere.
    server.kubectl("label pod c app-");
    server.wait("no endpoint is near", |server| {
        answers(server, "c", "near") == names(&["refused"])
    });
    for service in ["any", "same-zone", "same-node"] {
        server.wait("others answer instead", |server| {
            answers(server, "c", service) == names(&["a", "b"])
        });
    }
    // Of two endpoints each zone gets one, though both are in the same.
    server.wait("each zone has an endpoint", |server| {
        let [one, other] = ["a", "c"].map(|pod| answers(server, pod, "shared-out"));
        one.len() == 1 && other.len() == 1 && one != other
    });

    let applied = server.kubectl_stdin("apply -f -", UNSERVED);
    let warning = text(&applied.stderr);
    assert!(warning.contains("SCTP is not served"), "{warning}");
    server.wait("an Event says so too", |server| {
        let reasons = server.fields("events", "{.items[*].reason}");
        reasons.contains(&"UnsupportedProtocol".to_owned())
    });
    end(nodes);
}
