//! Two nodes with a router between them that knows nothing of pods: these reach each other all the same, as fast as
//! they may, and clients outside reach them by either node. Who is outside knows them by their node's address.

use std::net::{IpAddr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use pintle_lab::{Machine, Nic};
use serde_json::{Value, json};

use crate::harness::node::{Node, Start as _, busybox_pod, cluster, lan, text};
use crate::joining::page;

/// A page of many full packets, which ends in the pod's name.
const WORK: &str = "mkdir /www; \
    (head -c 500000 /dev/zero | tr '\\0' x; hostname) > /www/index.html; exec httpd -f -p 80 -h /www";
const LENGTH: usize = 500_000;

/// The page takes a second, but for the tenth of it that comes at once.
const SLOW: &str = "4M";
const LEAST: Duration = Duration::from_millis(800);

/// Where a machine outside listens.
const OUTSIDE: &str = "198.18.1.9:8000";

const SERVICES: &str = r"
apiVersion: v1
kind: Service
metadata: {name: near}
spec:
  type: NodePort
  selector: {app: near}
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: far}
spec:
  type: NodePort
  selector: {app: far}
  ports: [{port: 80, nodePort: 30081}]
";

fn start_pod(server: &Node, name: &str, node: &str, annotations: &Value) {
    let metadata = json!({"name": name, "labels": {"app": name}, "annotations": annotations});
    let pod = busybox_pod(&metadata, node, WORK);
    server.create(&pod);
}

/// Whether a pod gets the whole page of another one there.
fn reaches(server: &Node, pod: &str, to: &str, other: &str) -> bool {
    let mut command = server.kubectl_command(&format!("exec {pod} -- sh -c"));
    let asks = format!(
        "timeout 5 wget -q -O - http://{to} | tail -c {}; true",
        other.len() + 1
    );
    let out = command.arg(asks).output().expect("kubectl");
    text(&out.stdout).trim() == other
}

/// The address by which a machine outside knows a pod that asks there.
fn seen_from_outside(server: &Node, listener: &TcpListener, pod: &str) -> IpAddr {
    let line = format!("exec {pod} -- wget -q -O /dev/null http://{OUTSIDE}");
    let mut asks = server.kubectl_command(&line);
    let mut asks = asks.stderr(Stdio::null()).spawn().expect("kubectl");
    let mut seen = None;
    server.wait("the pod to ask", |_| {
        seen = listener.accept().ok().map(|(_, from)| from.ip());
        seen.is_some()
    });
    // It got no answer.
    asks.wait().expect("kubectl ends");
    seen.unwrap()
}

#[test]
fn pods_and_services_are_reached_across_a_router() {
    let Some(lan) = lan() else { return };
    lan.route(&[0, 1]).unwrap();
    let machine = |name, host| Machine::on(&lan, name, [Nic::new(1, host)]).unwrap();
    let nodes = cluster(&lan).servers(1).worker_on(machine("node2", 2));
    let [server, other] = nodes.busybox().up();
    let client = Node::on(machine("client", 9), "");
    let outside = TcpListener::bind(OUTSIDE).unwrap();
    outside.set_nonblocking(true).unwrap();
    server.enter();
    for (name, node) in [("near", "server1"), ("far", "node2")] {
        start_pod(&server, name, node, &json!({}));
    }
    let bandwidth = json!({
        "kubernetes.io/ingress-bandwidth": SLOW, "kubernetes.io/egress-bandwidth": SLOW,
    });
    start_pod(&server, "slow", "node2", &bandwidth);
    server.apply(SERVICES);
    server.wait_ready("pod --all");
    for (pod, peer) in [("near", "far"), ("far", "near")] {
        let address = server.field(&format!("pod/{peer}"), "{.status.podIP}");
        for to in [address.as_str(), peer] {
            server.wait("pods to reach each other", |server| {
                reaches(server, pod, to, peer)
            });
        }
    }
    let slow = server.field("pod/slow", "{.status.podIP}");
    let near = server.field("pod/near", "{.status.podIP}");
    for (pod, to, peer) in [("near", &slow, "slow"), ("slow", &near, "near")] {
        server.wait("a page to take its time", |server| {
            let asked = Instant::now();
            reaches(server, pod, to, peer) && asked.elapsed() > LEAST
        });
    }
    for (pod, node) in [("near", [198, 18, 0, 1]), ("far", [198, 18, 1, 2])] {
        let seen = seen_from_outside(&server, &outside, pod);
        assert_eq!(seen, IpAddr::from(node), "{pod}");
    }
    client.enter();
    let is_whole = |node: &str, port: u16, name: &str| {
        page(node, port)
            .is_ok_and(|page| page.len() > LENGTH && page.trim_end().ends_with(&format!("x{name}")))
    };
    let ports = [(30_080, "near"), (30_081, "far")];
    for node in ["198.18.0.1", "198.18.1.2"] {
        for (port, name) in ports {
            server.wait("a client outside to reach every pod by every node", |_| {
                is_whole(node, port, name)
            });
        }
    }
    // What the router says of packets that are too long is for the pods, wherever they are.
    lan.netns()
        .ip("route add 198.18.1.9 dev br1 mtu 1300")
        .unwrap();
    client.enter();
    for (port, name) in ports {
        server.wait("pods to send shorter packets", |_| {
            is_whole("198.18.0.1", port, name)
        });
    }
    for mut node in [other, server] {
        node.enter();
        node.take_down();
    }
}
