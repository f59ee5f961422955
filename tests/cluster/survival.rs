//! The data path outlives the agents: no packet is lost and no connection ends when they are stopped,
//! killed or upgraded, also to a version with other maps. Programs of others on the same hooks run on,
//! and a machine that has started again serves as before.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use nix::sys::signal::Signal;
use pintle_ebpf_abi::VERSION;
use pintle_lab::Netns;

use crate::foreign::{Foreign, Runs};
use crate::harness::maps;
use crate::harness::node::{Node, Start as _, cluster, lan, run};
use crate::joining::page;
use crate::traffic::{
    DATAGRAMS, STREAMS, Traffic, connected, lost_segments, pages, retransmissions, stream,
    unconnected,
};

/// What the endpoints send has to be an answer.
const OBJECTS: &str = r"
apiVersion: v1
kind: Service
metadata: {name: echo}
spec:
  type: NodePort
  selector: {app: echo}
  ports:
    - {name: pages, port: 80, nodePort: 30080}
    - {name: streams, port: 7001, nodePort: 30701}
    - {name: datagrams, port: 7002, nodePort: 30702, protocol: UDP}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-answers}
spec:
  podSelector: {matchLabels: {app: echo}}
  policyTypes: [Ingress, Egress]
  ingress: [{}]
";

/// Asks by the Service's name until it is told to end.
const ASKS: &str = "asked=0; failed=0; while [ ! -e /end ]; do \
    wget -q -O /dev/null http://echo || failed=$((failed+1)); asked=$((asked+1)); sleep 0.05; \
    done; echo $failed of $asked failed; sleep 1000";

/// How an agent ends, and what comes after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Stopped,
    Killed,
    Upgraded,
    /// To a version with other maps.
    UpgradedMaps,
}

/// A pod with one container on a node; its label `app` is the first word of its name.
pub(crate) fn start_pod(server: &Node, name: &str, node: &str, container: &serde_json::Value) {
    let app = name.split('-').next();
    let pod = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": app}},
        "spec": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 0,
            "containers": [container],
        },
    });
    server.apply(&pod);
}

/// Endpoints, and pods that ask for them, on both nodes.
fn start_pods(server: &Node) {
    server.apply(OBJECTS);
    let echo = serde_json::json!({
        "name": "main",
        "image": "nginx:1.27",
        "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1},
    });
    let asks = serde_json::json!({
        "name": "main",
        "image": "busybox:1.36",
        "command": ["sh", "-c", ASKS],
    });
    for (number, node) in ["server1", "node2"].into_iter().enumerate() {
        start_pod(server, &format!("echo-{number}"), node, &echo);
    }
    server.wait_ready("pod -l app=echo");
    server.wait("the Service is served", |server| {
        let address = server.field("service/echo", "{.spec.clusterIP}");
        page(&address, 80).is_ok()
    });
    for (number, node) in ["server1", "node2"].into_iter().enumerate() {
        start_pod(server, &format!("asks-{number}"), node, &asks);
    }
    server.wait_ready("pod -l app=asks");
}

fn uid(server: &Node, pod: &str) -> String {
    server.field(&format!("pod/{pod}"), "{.metadata.uid}")
}

/// The node's side of a pod's interface, on the node that the thread is on.
fn interface(uid: &str) -> String {
    let links = run(Command::new("ip").args(["-o", "link"]));
    let link = links.lines().find(|line| line.contains(uid));
    let name = link.and_then(|line| line.split([' ', '@']).nth(1));
    name.expect("the pod's link").to_owned()
}

/// Everything that reaches the endpoints, in every way there is; the thread is on the server.
fn start_traffic(nodes: [&Node; 2], from: [&Netns; 3]) -> Traffic {
    let [server, _] = nodes;
    let mut traffic = Traffic::default();
    for (number, node) in nodes.into_iter().enumerate() {
        traffic.serve(&node.pod_netns(&uid(server, &format!("echo-{number}"))));
    }
    let at = |address: &str, port: u16| SocketAddr::new(address.parse().unwrap(), port);
    let service = server.field("service/echo", "{.spec.clusterIP}");
    let distant = server.field("pod/echo-1", "{.status.podIP}");
    let [pod, host, outside] = from;
    for _ in 0..3 {
        traffic.add("pod", pod, stream, at(&service, STREAMS));
        traffic.add("pod", pod, connected, at(&service, DATAGRAMS));
        traffic.add("pod", pod, unconnected, at(&service, DATAGRAMS));
    }
    for (name, place, address) in [
        ("pod", pod, &service),
        ("pod", pod, &distant),
        ("host", host, &service),
    ] {
        traffic.add(name, place, pages, at(address, 80));
        traffic.add(name, place, stream, at(address, STREAMS));
        traffic.add(name, place, unconnected, at(address, DATAGRAMS));
    }
    for node in ["198.18.0.1", "198.18.0.2"] {
        traffic.add("outside", outside, pages, at(node, 30_080));
        for _ in 0..2 {
            traffic.add("outside", outside, stream, at(node, 30_701));
            traffic.add("outside", outside, connected, at(node, 30_702));
        }
    }
    traffic
}

/// Ends a node's agent and starts the next one.
fn replace(node: &mut Node, end: End) {
    if matches!(end, End::Upgraded | End::UpgradedMaps) {
        node.install();
    }
    node.signal(match end {
        End::Killed => Signal::SIGKILL,
        _ => Signal::SIGTERM,
    });
    let (current, other) = (format!("v{VERSION}"), format!("v{}", VERSION + 1));
    if end == End::UpgradedMaps {
        // To the next agent these are the maps, and the programs that run those, of another version.
        fs::rename(node.pins().join(&current), node.pins().join(&other)).unwrap();
    }
    node.start_again();
    node.wait("there are only the agent's own maps", |node| {
        node.pins().join(&current).exists() && !node.pins().join(&other).exists()
    });
}

/// That each of the programs has run since; answers how often by now.
fn run_on(foreign: &Foreign, before: &Runs) -> Runs {
    let now = foreign.runs();
    let silent: Vec<_> = now
        .iter()
        .filter(|(hook, runs)| before[**hook] == **runs)
        .collect();
    assert!(
        silent.is_empty(),
        "programs of others are not run: {silent:?}"
    );
    now
}

/// What those who asked by the Service's name have to say.
fn check_names(server: &Node) {
    for pod in ["asks-0", "asks-1"] {
        server.kubectl(&format!("exec {pod} -- touch /end"));
        server.wait_output(&format!("logs {pod}"), " of ");
        let counted = server.kubectl(&format!("logs {pod}"));
        println!("{pod}, by name: {}", counted.trim());
        assert!(
            counted.contains("\n0 of ") || counted.starts_with("0 of "),
            "{counted}"
        );
    }
}

#[test]
#[ignore = "full: replaces two agents four times, beside which no test may run"]
fn what_is_under_way_outlives_the_agents() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(1).workers(1).busybox();
    let [mut server, mut other] = nodes.import(&["nginx-1.27"]).up();
    let client = Node::prepare_on(&lan, "client", 9, "");
    let outside = Netns::current();
    server.enter();
    start_pods(&server);
    let endpoint = interface(&uid(&server, "echo-0"));
    let foreign = Foreign::attach(server.cgroup(), &endpoint);
    let pod = server.pod_netns(&uid(&server, "asks-0"));
    let host = Netns::current();
    let lost = [&pod, &outside].map(lost_segments);
    let mut traffic = start_traffic([&server, &other], [&pod, &host, &outside]);
    traffic.goes_on();
    let mut runs = foreign.runs();
    for end in [End::Stopped, End::Killed, End::Upgraded, End::UpgradedMaps] {
        for node in [&mut server, &mut other] {
            println!("{}: {end:?}", node.name());
            replace(node, end);
            traffic.goes_on();
            runs = run_on(&foreign, &runs);
        }
    }
    let (flows, steps) = traffic.end();
    println!("{flows} flows, {steps} exchanges, none lost");
    println!("{:?}", [&pod, &outside].map(retransmissions));
    // A spurious retransmission counts as a loss until its DSACK arrives. A real loss gets none.
    server.wait("no segment was lost", |_| {
        lost_segments(&pod) <= lost[0] && lost_segments(&outside) <= lost[1]
    });
    check_names(&server);

    drop((pod, host));
    other.reboot();
    other.start_command(other.agent_command(&[]));
    server.enter();
    server.wait("the machine's pods run again", |server| {
        let restarts = "{.status.containerStatuses[0].restartCount}";
        server.field("pod/echo-1", restarts) == "1" && server.field("pod/asks-1", restarts) == "1"
    });
    server.wait_ready("pod --all");
    let kept = maps::entries(&other.pins());
    assert_eq!((kept["PODS"], kept["NAMESPACES"], kept["links"]), (2, 3, 2));
    let distant = server.field("pod/echo-1", "{.status.podIP}");
    client.enter();
    server.wait("it serves clients outside", |_| {
        page("198.18.0.2", 30_080).is_ok()
    });
    server.enter();
    server.wait("its pods are reached", |_| page(&distant, 80).is_ok());

    for node in [&mut other, &mut server] {
        node.enter();
        node.take_down();
        assert_eq!(node.traces(), Vec::<String>::new());
    }
    runs.remove("pod");
    let before = foreign.runs();
    page("198.18.0.9", 80).unwrap_err();
    let now = foreign.runs();
    let silent = runs.keys().filter(|hook| before[*hook] == now[*hook]);
    assert_eq!(silent.count(), 0, "{before:?} and after the node {now:?}");
}
