//! A machine is cut off: new connections leave its backends at once, and established ones survive.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::Duration;

use pintle_lab::{Lan, Machine, Nic};
use serde_json::json;

use crate::harness::node::{Node, Start as _, cluster, lan};

/// The long grace period shows that nothing here waits for it.
const CONFIG: &str = "bind: 198.18.0.1
nodeMonitorGracePeriod: 30m
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";
const SERVICES: &str = "---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, selector: {app: web},
  ipFamilyPolicy: RequireDualStack, clusterIP: 10.96.0.80, clusterIPs: [10.96.0.80, 'fd00:96::80'],
  ports: [{name: web, port: 80, nodePort: 30080}, {name: held, port: 82}, {name: udp, port: 81, protocol: UDP}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: host}, spec: {selector: {app: host}, clusterIP: 10.96.0.81,
  ports: [{port: 80, targetPort: 8080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: all}, spec: {selector: {app: web}, clusterIP: None}}";
/// Pods in both families, and backends in the host's network.
const CLUSTER_IPS: [&str; 3] = ["10.96.0.80:80", "[fd00:96::80]:80", "10.96.0.81:80"];
const NODE_PORT: &str = "198.18.0.1:30080";
const TIMEOUT: Duration = Duration::from_millis(500);

fn connect(address: &str) -> Option<TcpStream> {
    let stream = TcpStream::connect_timeout(&address.parse().unwrap(), TIMEOUT).ok()?;
    stream.set_read_timeout(Some(Duration::from_mins(1))).ok()?;
    Some(stream)
}

/// The name of the backend's node.
fn fetch(mut stream: TcpStream) -> Option<String> {
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.lines().last().map(str::to_owned)
}

/// Whether twenty connections all succeed, and reach exactly these nodes.
fn reaches(address: &str, expected: &[&str]) -> bool {
    let names = (0..20).map(|_| fetch(connect(address)?));
    names.collect::<Option<Vec<_>>>().is_some_and(|mut names| {
        names.sort();
        names.dedup();
        names == expected
    })
}

struct Site {
    server: Node,
    workers: Vec<Node>,
    client: Machine,
    lan: Lan,
}

impl Site {
    /// A server and some workers. The server and `node2` have the backends.
    fn new(workers: u8) -> Option<Self> {
        let lan = lan()?;
        let nodes = cluster(&lan).servers(1).workers(workers).dual_stack();
        let mut workers = nodes.server_config(CONFIG).busybox().up_all();
        let server = workers.remove(0);
        let client = Machine::on(&lan, "client", [Nic::dual_stack(0, 9)]).unwrap();
        for node in ["server1", "node2"] {
            for (app, port) in [("web", 80), ("host", 8080)] {
                let script =
                    format!("echo {node} >/tmp/index.html; exec httpd -f -h /tmp -p {port}");
                let container = json!({"name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script]});
                let pod = json!({
                    "apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("{app}-{node}"), "labels": {"app": app}},
                    "spec": {"nodeName": node, "hostNetwork": app == "host", "containers": [container]},
                });
                server.apply(&pod);
            }
        }
        server.apply(SERVICES);
        let site = Self {
            server,
            workers,
            client,
            lan,
        };
        site.until_served_by(&["node2", "server1"]);
        // A peer that has never responded to a probe is never avoided.
        for node in site.workers.iter().chain([&site.server]) {
            node.enter();
            node.wait("verified paths", |it| {
                let status = it.status();
                status.contains("to other nodes verified") && !status.contains("being probed")
            });
        }
        Some(site)
    }

    fn until_served_by(&self, nodes: &[&str]) {
        self.server.enter();
        for address in CLUSTER_IPS {
            self.server.wait(address, |_| reaches(address, nodes));
        }
        let client = self.client.netns();
        self.server
            .wait(NODE_PORT, |_| client.run(|| reaches(NODE_PORT, nodes)));
    }

    fn until_ready_endpoints(&self, expected: usize) {
        self.server.wait("the EndpointSlices to follow", |it| {
            let ready = it.kubectl(
                "get endpointslices -l kubernetes.io/service-name=host -o jsonpath={..ready}",
            );
            ready.matches("true").count() == expected
        });
    }

    /// A socket of the server's machine.
    fn udp_socket(&self) -> UdpSocket {
        let client = UdpSocket::bind("0.0.0.0:0").unwrap();
        // The agent finds a socket through a process of its network namespace, and the test has only a thread there.
        let mut holder = self.server.machine().command("sleep");
        let shared = OwnedFd::from(client.try_clone().unwrap());
        holder.arg("infinity").stdin(shared);
        self.server.machine().spawn(&mut holder).map(drop).unwrap();
        client
    }

    /// A socket of the server's machine that is connected to the UDP backend on `node2`, and the one on the server.
    fn udp_client(&self) -> (UdpSocket, UdpSocket) {
        let backend = |node: &Node| {
            let uid = self
                .server
                .field(&format!("pod/web-{}", node.name()), "{.metadata.uid}");
            let socket = node
                .pod_netns(&uid)
                .run(|| UdpSocket::bind("0.0.0.0:81"))
                .unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket
        };
        let (near, far) = (backend(&self.server), backend(&self.workers[0]));
        let client = self.udp_socket();
        self.server.wait("a UDP flow to node2", |_| {
            client.connect("10.96.0.80:81").unwrap();
            client.send(b"before").is_ok() && far.recv(&mut [0; 8]).is_ok()
        });
        (client, near)
    }
}

#[test]
fn new_connections_leave_a_node_that_is_cut_off_and_established_ones_survive() {
    let Some(site) = Site::new(1) else { return };
    let server = &site.server;
    let (udp, near) = site.udp_client();
    let uid = server.field("pod/web-node2", "{.metadata.uid}");
    let far = site.workers[0].pod_netns(&uid);
    let listener = far.run(|| TcpListener::bind("0.0.0.0:82")).unwrap();
    // The other backend refuses.
    let mut established = (0..100).find_map(|_| connect("10.96.0.80:82")).unwrap();
    let (mut accepted, _) = listener.accept().unwrap();

    site.lan.plug("node2", false).unwrap();
    site.until_served_by(&["server1"]);
    assert!(server.status().contains("no response from node2"));
    let metrics = server.kubectl("get --raw /api/v1/nodes/server1/proxy/metrics");
    assert!(metrics.contains("pintle_net_peer_unreachable{peer=\"node2\"} 1"));
    server.wait("the UDP socket to move", |_| {
        let mut received = [0; 8];
        udp.send(b"after").is_ok()
            && near.recv(&mut received).is_ok()
            && received.starts_with(b"after")
    });
    let dns: SocketAddr = "10.96.0.10:53".parse().unwrap();
    let address = crate::harness::dns::resolve(dns, "all.default.svc.cluster.local").unwrap();
    assert_eq!(
        std::net::Ipv4Addr::from(address).to_string(),
        server.field("pod/web-server1", "{.status.podIP}")
    );
    site.until_ready_endpoints(1);
    // Its own link is down, so it blames no peer.
    assert!(!site.workers[0].log().contains("a peer is unreachable"));

    site.lan.plug("node2", true).unwrap();
    site.until_ready_endpoints(2);
    site.until_served_by(&["node2", "server1"]);
    accepted.write_all(b"!").unwrap();
    established.read_exact(&mut [0]).unwrap();
}

#[test]
fn a_peer_that_filters_probes_keeps_its_traffic_until_it_is_cut_off() {
    let Some(site) = Site::new(1) else { return };
    let nft = |rules: &str| {
        let output = site.workers[0]
            .machine()
            .command("nft")
            .arg(rules)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // Counts the dropped echo requests for the pod gateway, of which a verdict takes 13.
    let dropped = || {
        let text = nft("list table inet fw");
        let mut words = text.split_whitespace().skip_while(|it| *it != "packets");
        words.nth(1).unwrap().parse::<u32>().unwrap()
    };
    let probes = "icmp type echo-request drop; icmpv6 type echo-request drop; tcp dport 9 drop";
    nft(
        "table inet fw { chain i { type filter hook input priority 0; \
        ip saddr 10.244.0.0/16 icmp type echo-request counter; ip saddr 10.244.0.0/16 drop; }; }",
    );
    site.server
        .wait("lost probes without traffic", |_| dropped() > 20);
    assert!(!site.server.log().contains("a peer is unreachable"));

    // Now the pod drops them too.
    let uid = site.server.field("pod/web-node2", "{.metadata.uid}");
    let rules =
        format!("table inet fw {{ chain i {{ type filter hook input priority 0; {probes}; }}; }}");
    let filter = || {
        std::process::Command::new("nft")
            .arg(&rules)
            .status()
            .unwrap()
    };
    assert!(site.workers[0].pod_netns(&uid).run(filter).success());
    let before = dropped();
    site.server
        .wait("more lost probes", |_| dropped() > before + 30);
    site.until_served_by(&["node2", "server1"]);

    // With no probe left that passes, only the traffic shows that the pod is there.
    let serve_through_a_verdict = || {
        let before = dropped();
        site.server.wait("lost probes with traffic", |_| {
            reaches(CLUSTER_IPS[0], &["node2", "server1"]) && dropped() > before + 30
        });
    };
    serve_through_a_verdict();
    nft(&rules);
    serve_through_a_verdict();

    site.lan.plug("node2", false).unwrap();
    site.until_served_by(&["server1"]);
}

#[test]
fn a_hosts_udp_socket_connects_before_its_service_has_an_endpoint() {
    let Some(site) = Site::new(1) else { return };
    let service = |app: &str| {
        site.server.apply(&json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "late"},
            "spec": {"clusterIP": "10.96.0.82", "selector": {"app": app}, "ports": [{"port": 83, "protocol": "UDP"}]},
        }));
    };
    service("none");
    let client = site.udp_socket();
    site.server
        .wait("the Service", |_| client.connect("10.96.0.82:83").is_ok());
    site.server
        .kubectl("label pod web-node2 --overwrite app=late");
    let uid = site.server.field("pod/web-node2", "{.metadata.uid}");
    let far = site.workers[0]
        .pod_netns(&uid)
        .run(|| UdpSocket::bind("0.0.0.0:83"))
        .unwrap();
    far.set_read_timeout(Some(TIMEOUT)).unwrap();
    service("late");
    site.server.wait("a datagram", |_| {
        client.send(b"?").is_ok() && far.recv(&mut [0]).is_ok()
    });
    assert_eq!(client.peer_addr().unwrap().to_string(), "10.96.0.82:83");
}

#[test]
#[ignore = "full: three nodes and several faults"]
fn a_partition_is_decided_locally_and_a_stopped_agent_keeps_its_traffic() {
    let Some(mut site) = Site::new(2) else { return };
    site.lan.partition(&["server1"], &["node2"]).unwrap();
    site.until_served_by(&["server1"]);
    site.workers[1].enter();
    site.workers[1].wait("both backends", |_| {
        reaches(CLUSTER_IPS[0], &["node2", "server1"])
    });
    site.server.enter();
    site.until_ready_endpoints(2);
    site.lan.partition(&["node3"], &["node2"]).unwrap();
    site.until_ready_endpoints(1);

    let set = |is_on: bool| {
        let patch = json!({"spec": {"trafficFailover": is_on}});
        site.server.kubectl(&format!(
            "patch clusterconfig cluster --type=merge -p {patch}"
        ));
    };
    set(false);
    site.until_ready_endpoints(2);
    site.server
        .wait("no verdict", |it| !it.status().contains("no response from"));
    site.lan.heal().unwrap();
    set(true);
    site.until_served_by(&["node2", "server1"]);

    let verdicts = |site: &Site| site.server.log().matches("a peer is unreachable").count();
    let before = verdicts(&site);
    site.workers[0].signal(nix::sys::signal::Signal::SIGKILL);
    for _ in 0..10 {
        site.until_served_by(&["node2", "server1"]);
        std::thread::sleep(TIMEOUT);
    }
    assert_eq!(verdicts(&site), before);
    site.until_ready_endpoints(2);
}
