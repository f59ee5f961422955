//! Clients of Services whose sockets no node sees: machines in pods of two nodes, as a virtual machine is one,
//! and one outside that sends a node what is for ClusterIPs.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};

use pintle_lab::Verdict::Blocked;
use pintle_lab::{Netns, Probe};
use serde_json::json;

use crate::harness::maps;
use crate::harness::node::{Node, Start as _, cluster, lan, text};
use crate::service_kinds::start_pod;
use crate::services::{names, pages, place_of};

/// Both families.
pub(crate) const CONFIG: &str = "podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";

/// Where pods answer datagrams.
const DATAGRAMS: u16 = 5_353;
/// Datagrams for which an answer is waited: with two endpoints left to chance, both answer.
const ASKED: usize = 24;

const SERVICES: &str = r"
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  externalIPs: [203.0.113.80, '2001:db8:80::1']
  ports:
    - {name: pages, port: 80}
    - {name: datagrams, port: 53, protocol: UDP, targetPort: 5353}
---
apiVersion: v1
kind: Service
metadata: {name: deserted}
spec:
  selector: {app: nobody}
  ports: [{name: pages, port: 80}, {name: datagrams, port: 53, protocol: UDP}]
";

/// Addresses of `web` that no machine has.
const EXTERNAL: [&str; 2] = ["203.0.113.80", "2001:db8:80::1"];

/// Lets only those pods ask for pages, by both of their addresses.
const POLICY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: clients}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
    - from: [{podSelector: {matchLabels: {app: CLIENTS}}}]
      ports: [{port: 80}]
";

/// Has a pod answer datagrams with its name.
pub(crate) fn answer_datagrams(pod: &Netns, name: &'static str) {
    let socket = pod.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, DATAGRAMS)).unwrap());
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
            // Who asked may be gone.
            let _answered = socket.send_to(name.as_bytes(), from);
        }
    });
}

/// Who answers a datagram, or why nobody does.
pub(crate) fn datagram(to: SocketAddr) -> io::Result<String> {
    let socket = Probe::socket_for(to.ip())?;
    socket.connect(to)?;
    socket.send(b"hi")?;
    let mut answer = [0; 32];
    let length = socket.recv(&mut answer)?;
    Ok(text(&answer[..length]))
}

/// The word behind another one.
fn after<'a>(words: &'a str, word: &str) -> &'a str {
    let mut words = words.split_whitespace();
    words.find(|own| *own == word);
    words.next().expect(word)
}

/// Gives a pod's interface to a machine within it, which has the pod's addresses and a network stack of its own.
pub(crate) fn machine_in(pod: &Netns) -> Netns {
    let machine = Netns::new().unwrap();
    let families = ["-4", "-6"].map(|family| {
        let route = pod.ip(&format!("{family} route show default")).unwrap();
        let (gateway, own) = (after(&route, "via"), after(&route, "src"));
        let neighbour = pod
            .ip(&format!("{family} neigh show {gateway} dev eth0"))
            .unwrap();
        let hardware = after(&neighbour, "lladdr");
        // The address is there at once.
        let flag = if family == "-6" { " nodad" } else { "" };
        [
            format!("{family} address add {own} dev eth0{flag}"),
            format!("{family} neigh replace {gateway} lladdr {hardware} dev eth0 nud permanent"),
            format!("{family} route add {gateway} dev eth0"),
            format!("{family} route add default via {gateway} dev eth0"),
        ]
    });
    pod.ip(&format!("link set eth0 netns {}", machine.path()))
        .unwrap();
    machine.sysctl("ipv6/conf/eth0/disable_ipv6", "0").unwrap();
    machine.ip("link set eth0 up").unwrap();
    for words in families.into_iter().flatten() {
        machine.ip(&words).unwrap();
    }
    machine
}

/// Asserts that every endpoint answers the client at an address, to requests and datagrams.
fn check_answers(server: &Node, client: &Netns, service: &str) {
    let both = names(&["far", "near"]);
    server.wait("every endpoint answers", |_| {
        let service = service.to_owned();
        client.run(move || pages(&service, 80)) == both
    });
    let service = SocketAddr::new(service.parse().unwrap(), 53);
    server.wait("every endpoint answers datagrams", |_| {
        let answers = client.run(move || {
            let answers = (0..ASKED).map_while(|_| datagram(service).ok());
            answers.collect::<Vec<_>>()
        });
        answers.len() == ASKED
            && answers
                .into_iter()
                .collect::<std::collections::BTreeSet<_>>()
                == both
    });
}

/// Without an endpoint it refuses, at once.
fn check_refusal(client: &Netns, service: &str) {
    let refused = io::ErrorKind::ConnectionRefused;
    let address: IpAddr = service.parse().unwrap();
    let error = client.run(move || TcpStream::connect((address, 80)).unwrap_err());
    assert_eq!(error.kind(), refused);
    let error = client.run(move || datagram((address, 53).into()).unwrap_err());
    assert_eq!(error.kind(), refused);
}

#[test]
fn cluster_ips_are_reached_by_machines_in_pods_and_from_outside() {
    let Some(lan) = lan() else { return };
    let [mut server, mut other] = cluster(&lan)
        .servers(1)
        .workers(1)
        .server_config(CONFIG)
        .busybox()
        .up();
    let outside = Node::prepare_on(&lan, "client", 9, "");
    server.enter();
    for pod in [
        ["near", "web", "server1"],
        ["far", "web", "node2"],
        ["first", "machine", "server1"],
        ["second", "machine", "node2"],
    ] {
        start_pod(&server, pod, 80, json!({}));
    }
    server.apply(SERVICES);
    server.wait_ready("pod --all");
    answer_datagrams(&place_of(&server, "near", &server), "near");
    answer_datagrams(&place_of(&server, "far", &other), "far");
    let machines = [
        machine_in(&place_of(&server, "first", &server)),
        machine_in(&place_of(&server, "second", &other)),
    ];
    let field = |name: &str, path: &str| server.field(&format!("service/{name}"), path);
    let web = ["{.spec.clusterIPs[0]}", "{.spec.clusterIPs[1]}"].map(|path| field("web", path));
    let deserted = field("deserted", "{.spec.clusterIP}");
    let kubernetes: IpAddr = field("kubernetes", "{.spec.clusterIP}").parse().unwrap();
    for machine in &machines {
        for service in web.iter().map(String::as_str).chain(EXTERNAL) {
            check_answers(&server, machine, service);
        }
        check_refusal(machine, &deserted);
        // A process of the first node.
        let api = SocketAddr::new(kubernetes, 443);
        assert!(machine.run(|| Probe::tcp(api)).passes());
    }

    outside.enter();
    let client = Netns::current();
    for node in ["198.18.0.1", "198.18.0.2"] {
        let route = format!("route replace 10.96.0.0/16 via {node}");
        client.ip(&route).unwrap();
        check_answers(&server, &client, &web[0]);
        check_refusal(&client, &deserted);
    }
    server.enter();

    // The pods that the machines are in may ask, and then others.
    let drops = maps::drops(&[&server, &other], maps::POLICY);
    let [tcp, udp] = [80, 53].map(|port| SocketAddr::new(web[0].parse().unwrap(), port));
    server.apply(&POLICY.replace("CLIENTS", "machine"));
    server.wait("datagrams are not allowed", |_| {
        machines[0].run(|| (0..ASKED).all(|_| Probe::udp(udp).counted_by(&drops) == Blocked))
    });
    for machine in &machines {
        assert!(machine.run(|| (0..ASKED).all(|_| Probe::tcp(tcp).passes())));
    }
    server.apply(&POLICY.replace("CLIENTS", "others"));
    for machine in &machines {
        server.wait("nobody answers others", |_| {
            machine.run(|| (0..ASKED).all(|_| Probe::tcp(tcp).counted_by(&drops) == Blocked))
        });
    }
    drop(outside);
    for node in [&mut other, &mut server] {
        node.enter();
        node.take_down();
    }
}
