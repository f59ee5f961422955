//! Services of every kind, and endpoints of every kind behind them, asked by all their addresses: by pods of two nodes,
//! and by those that are on their node's own network.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;

use pintle_lab::{Netns, Probe};
use serde_json::{Value, json};

use crate::departures::Client;
use crate::harness::node::{Node, PATIENCE, busybox_pod, lan, run, text};
use crate::services::{names, place_of};
use crate::virtual_machine::{CONFIG, answer_datagrams};

/// Who asks, and the endpoint of `web` that is on the same node.
const CLIENTS: [(&str, &str); 4] = [
    ("one", "one"),
    ("two", "two"),
    ("host-one", "one"),
    ("host-two", "two"),
];

/// Connections per question, for each endpoint that is to answer: of two that are left to chance both do.
const ASKED: usize = 6;

/// More than fits into a packet.
const LARGE_DATAGRAM: usize = 4_000;

const SERVICES: &str = r"
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  ports:
    - {name: a, port: 8080, targetPort: http}
    - {name: b, port: 8081, targetPort: other}
    - {name: c, port: 53, protocol: UDP, targetPort: 5353}
---
apiVersion: v1
kind: Service
metadata: {name: headless}
spec: {clusterIP: None, ipFamilyPolicy: RequireDualStack, selector: {app: web}}
---
apiVersion: v1
kind: Service
metadata: {name: elsewhere}
spec: {type: ExternalName, externalName: web.default.svc.cluster.local}
---
apiVersion: v1
kind: Service
metadata: {name: near}
spec:
  ipFamilyPolicy: RequireDualStack
  internalTrafficPolicy: Local
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: same-node}
spec:
  ipFamilyPolicy: RequireDualStack
  trafficDistribution: PreferSameNode
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: same-zone}
spec:
  ipFamilyPolicy: RequireDualStack
  trafficDistribution: PreferSameZone
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: only-one}
spec: {ipFamilyPolicy: RequireDualStack, selector: {name: one}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: only-two}
spec: {ipFamilyPolicy: RequireDualStack, selector: {name: two}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: late}
spec:
  ipFamilyPolicy: RequireDualStack
  selector: {app: late}
  ports: [{name: pages, port: 80}, {name: datagrams, port: 53, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: early}
spec:
  ipFamilyPolicy: RequireDualStack
  publishNotReadyAddresses: true
  selector: {app: late}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: host}
spec: {ipFamilyPolicy: RequireDualStack, selector: {app: host}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: leaving}
spec:
  ipFamilyPolicy: RequireDualStack
  selector: {app: leaving}
  ports: [{name: pages, port: 80}, {name: datagrams, port: 53, protocol: UDP, targetPort: 5353}]
";

/// Who answers, by the address and port that were asked.
type Answers = BTreeMap<String, BTreeSet<String>>;

/// A pod that serves its name at the first port, and the same with `-b` at the next one.
pub(crate) fn start_pod(server: &Node, [name, app, node]: [&str; 3], port: u16, more: Value) {
    let next = port + 1;
    let work = format!(
        "mkdir /a /b; echo {name} > /a/index.html; echo {name}-b > /b/index.html; \
         httpd -p {next} -h /b; exec httpd -f -p {port} -h /a"
    );
    let metadata = json!({"name": name, "labels": {"app": app, "name": name}});
    let mut pod = busybox_pod(&metadata, node, &work);
    pod["spec"]["containers"][0]["ports"] = json!([
        {"name": "http", "containerPort": port}, {"name": "other", "containerPort": next},
    ]);
    let Value::Object(more) = more else {
        panic!("{more}");
    };
    for (key, value) in more {
        pod["spec"][key] = value;
    }
    server.create(&pod);
}

/// The ClusterIPs of each Service.
fn cluster_ips(server: &Node) -> BTreeMap<String, Vec<IpAddr>> {
    let services = server.kubectl("get services -o json");
    let services: Value = serde_json::from_str(&services).expect("JSON");
    let services = services["items"].as_array().into_iter().flatten();
    let named = services.map(|service| {
        let ips = service["spec"]["clusterIPs"].as_array();
        let ips = ips.into_iter().flatten();
        let ips = ips.filter_map(|ip| ip.as_str()?.parse().ok());
        let name = service["metadata"]["name"].as_str().expect("a name");
        (name.to_owned(), ips.collect())
    });
    named.collect()
}

/// The answers of a Service's endpoints at its name and at all its addresses.
fn everywhere(ips: &[IpAddr], (service, port): (&str, u16), endpoints: &[&str]) -> Answers {
    let ips = ips.iter().map(|ip| SocketAddr::new(*ip, port).to_string());
    let places = ips.chain([format!("{service}:{port}")]);
    places.map(|at| (at, names(endpoints))).collect()
}

/// Who answers a pod that asks again and again wherever others do. Who gets no answer at all is not `refused`.
fn answers(server: &Node, pod: &str, wanted: &Answers) -> Answers {
    let questions = wanted.iter();
    let questions = questions.map(|(to, who)| format!("ask {} '{to}'", ASKED * who.len()));
    let asks = format!(
        "ask() {{ for i in $(seq $1); do said=$(timeout 20 wget -q -O - \"http://$2\" 2>&1); \
         case $said in *'Connection refused'*) said=refused;; esac; echo \"$2 $said\"; done; }}; {}",
        questions.collect::<Vec<_>>().join("; ")
    );
    let mut command = server.kubectl_command(&format!("exec {pod} -- sh -c"));
    let out = command.arg(asks).output().expect("kubectl");
    let mut answers = Answers::new();
    for line in text(&out.stdout).lines() {
        let (to, said) = line.split_once(' ').unwrap_or((line, ""));
        let said = said.to_owned();
        answers.entry(to.to_owned()).or_default().insert(said);
    }
    answers
}

/// Waits until a pod gets these answers, and no others.
fn wait_for(server: &Node, pod: &str, wanted: &Answers) {
    let mut last = Answers::new();
    server.wait(&format!("{pod} gets the right answers"), |server| {
        let now = answers(server, pod, wanted);
        if now != last && now != *wanted {
            println!("{pod} gets {now:?}");
        }
        last = now;
        last == *wanted
    });
}

/// Opens a connection to `web` and sends it a datagram in fragments; answers who got that. The sockets believe that
/// they talk with the Service.
fn exchange(service: IpAddr) -> io::Result<String> {
    let pages = SocketAddr::new(service, 8080);
    assert_eq!(TcpStream::connect(pages)?.peer_addr()?, pages);
    let datagrams = SocketAddr::new(service, 53);
    let socket = Probe::socket_for(service)?;
    socket.send_to(&[0; LARGE_DATAGRAM], datagrams)?;
    let mut answer = [0; 32];
    let (length, from) = socket.recv_from(&mut answer)?;
    assert_eq!(from, datagrams);
    Ok(text(&answer[..length]))
}

/// What sockets of a pod see of `web`, by both families and by an IPv4 address within an IPv6 one, and of `late`, which
/// has no endpoint: a TCP connection is refused at once, and a datagram by an ICMP error.
fn check_sockets(server: &Node, pod: &Netns, web: &[IpAddr], late: &[IpAddr]) {
    let mapped = web.iter().filter_map(|ip| match ip {
        IpAddr::V4(ip) => Some(IpAddr::from(ip.to_ipv6_mapped())),
        IpAddr::V6(_) => None,
    });
    for service in web.iter().copied().chain(mapped) {
        server.wait(
            &format!("both endpoints get datagrams at {service}"),
            |_| {
                let answers = pod.run(move || {
                    let answers = (0..2 * ASKED).map_while(|_| exchange(service).ok());
                    answers.collect::<BTreeSet<_>>()
                });
                answers == names(&["one", "two"])
            },
        );
    }
    for &service in late {
        let results = pod.run(move || {
            let (pages, datagrams) = ((service, 80), (service, 53));
            let socket = Probe::socket_for(service).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket.connect(datagrams).unwrap();
            socket.send(b"hi").unwrap();
            [
                TcpStream::connect(pages).map(drop),
                socket.recv(&mut [0]).map(drop),
            ]
        });
        for result in results {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        }
    }
}

/// Gives the machine that the thread is on an address of IPv6 too.
fn add_address(number: u8) {
    let address = format!("2001:db8::{number}/64");
    run(Command::new("ip").args(["address", "add", &address, "dev", "up0", "nodad"]));
}

#[test]
fn services_and_endpoints_of_every_kind_are_reached() {
    let Some(lan) = lan() else { return };
    let mut server = Node::prepare_server(&lan, 1, CONFIG);
    add_address(1);
    server.up();
    server.import_busybox();
    let mut other = Node::prepare_on(&lan, "node2", 2, "");
    add_address(2);
    other.join(&server);
    other.import_busybox();
    server.enter();
    for (node, zone) in [("server1", "one"), ("node2", "two")] {
        server.kubectl(&format!(
            "label node {node} topology.kubernetes.io/zone={zone}"
        ));
    }
    let named = json!({"hostname": "first", "subdomain": "headless"});
    start_pod(&server, ["one", "web", "server1"], 80, named);
    start_pod(&server, ["two", "web", "node2"], 8000, json!({}));
    let gated = json!({"readinessGates": [{"conditionType": "example.com/never"}]});
    start_pod(&server, ["late", "late", "node2"], 80, gated);
    for (name, node) in [("host-one", "server1"), ("host-two", "node2")] {
        let on_host = json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"});
        start_pod(&server, [name, "host", node], 8085, on_host);
    }
    // The first process of a container does not end by a signal that it does not expect.
    let slow = json!({"terminationGracePeriodSeconds": 120});
    start_pod(&server, ["leaving", "leaving", "node2"], 80, slow);
    server.apply(SERVICES);
    server.wait_ready("pod -l app!=late");
    server.kubectl("wait --for=condition=ContainersReady pod/late --timeout=60s");

    let ips = cluster_ips(&server);
    let pod_ips = server.fields("pods -l app=web", "{.items[*].status.podIPs[*].ip}");
    assert_eq!(pod_ips.len(), 4, "{pod_ips:?}");
    for (client, near) in CLIENTS {
        let mut wanted = Answers::from([
            ("elsewhere:8080".to_owned(), names(&["one", "two"])),
            ("first.headless".to_owned(), names(&["one"])),
        ]);
        for (service, port, endpoints) in [
            // The ports of one name differ.
            ("web", 8080, &["one", "two"][..]),
            ("web", 8081, &["one-b", "two-b"]),
            ("near", 80, &[near]),
            ("same-node", 80, &[near]),
            ("same-zone", 80, &[near]),
            // Each of these asks for itself, too.
            ("only-one", 80, &["one"]),
            ("only-two", 80, &["two"]),
            ("host", 80, &["host-one", "host-two"]),
            ("late", 80, &["refused"]),
            ("early", 80, &["late"]),
            ("leaving", 80, &["leaving"]),
        ] {
            assert_eq!(ips[service].len(), 2, "{service}");
            wanted.extend(everywhere(&ips[service], (service, port), endpoints));
        }
        wait_for(&server, client, &wanted);
        let line = format!("exec {client} -- nslookup headless.default.svc.cluster.local");
        let found = text(&server.try_kubectl(&line).stdout);
        for address in &pod_ips {
            assert!(found.contains(address), "{address}: {found}");
        }
    }

    let places = [
        (&server, place_of(&server, "one", &server)),
        (&other, place_of(&server, "two", &other)),
    ];
    for ((_, place), name) in places.iter().zip(["one", "two"]) {
        answer_datagrams(place, name);
    }
    for (node, place) in &places {
        node.enter();
        check_sockets(&server, place, &ips["web"], &ips["late"]);
        // Nobody had to ask for the gateway's hardware address.
        let known = place.run(|| run(Command::new("ip").args(["neigh", "show", "dev", "eth0"])));
        assert!(known.lines().count() >= 2, "{known}");
        assert!(
            known.lines().all(|line| line.contains("PERMANENT")),
            "{known}"
        );
    }
    server.enter();

    // An endpoint that is about to end serves as long as there is no other one, and those who talk with it longer.
    answer_datagrams(&place_of(&server, "leaving", &other), "leaving\n");
    let host = Netns::current();
    let [(_, one), (_, two)] = &places;
    let mut clients = Vec::new();
    for (node, place) in [(&server, &host), (&server, one), (&other, two)] {
        node.enter();
        let services = ips["leaving"].iter();
        clients.extend(services.map(|ip| Client::new(&server, place, *ip, "leaving")));
    }
    server.enter();
    server.kubectl("delete pod leaving --wait=false");
    server.wait("the endpoint is known to end", |server| {
        let slices = "endpointslices -l kubernetes.io/service-name=leaving";
        server.fields(slices, "{.items[*].endpoints[*].conditions.terminating}") == ["true"; 2]
    });
    let leaving = everywhere(&ips["leaving"], ("leaving", 80), &["leaving"]);
    for client in ["one", "two"] {
        assert_eq!(answers(&server, client, &leaving), leaving);
    }
    start_pod(&server, ["fresh", "leaving", "server1"], 80, json!({}));
    let fresh = everywhere(&ips["leaving"], ("leaving", 80), &["fresh"]);
    for client in ["one", "two"] {
        wait_for(&server, client, &fresh);
    }
    answer_datagrams(&place_of(&server, "fresh", &server), "fresh\n");
    server.kubectl("delete pod leaving --force --grace-period=0");
    for client in clients {
        client.check_departure(&server, ["leaving", "fresh"]);
    }
    for node in [&mut other, &mut server] {
        node.enter();
        node.take_down();
    }
}
