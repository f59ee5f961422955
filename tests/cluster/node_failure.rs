//! A machine dies: its pods are replaced on another one, clients do not wait for it, and when it comes
//! back nothing of theirs is left on it.

use std::io::{ErrorKind, Read as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use pintle_lab::{Lan, Netns, Probe};
use serde_json::Value;

use crate::harness::node::{Node, Start as _, cluster, lan, run};
use crate::services::place_of;

/// Twice what a heartbeat takes, so that a busy machine does not lose the others too.
const GRACE: &str = "nodeMonitorGracePeriod: 20s";

const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: steady}
spec:
  replicas: 4
  selector: {matchLabels: {app: steady}}
  template:
    metadata: {labels: {app: steady}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
      containers:
        - {name: main, image: "busybox:1.36", command: [sleep, infinity]}
"#;

/// Leads to a pod of the machine that dies.
const HELD: &str = r"
apiVersion: v1
kind: Service
metadata: {name: held}
spec:
  selector: {held: here}
  ports: [{port: 80, targetPort: 7000}]
";

/// Longest wait of a client that nobody answers.
const PATIENCE: Duration = Duration::from_mins(1);

/// Nodes of the ready pods that are to stay, sorted.
fn places(server: &Node) -> Vec<String> {
    let out = server.try_kubectl("get pods -l app=steady -o json");
    let pods: Value = serde_json::from_slice(&out.stdout).unwrap_or_default();
    let is_ready = |pod: &Value| {
        let conditions = pod["status"]["conditions"].as_array();
        conditions.is_some_and(|all| {
            all.iter()
                .any(|it| it["type"] == "Ready" && it["status"] == "True")
        })
    };
    let mut places: Vec<String> = pods["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|pod| is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null())
        .filter_map(|pod| pod["spec"]["nodeName"].as_str().map(str::to_owned))
        .collect();
    places.sort();
    places
}

/// Connections of the server, and of a pod on another machine, to a pod of the one that dies, by way of a Service.
/// Nothing is said on them.
fn hold(server: &Node, [steady, dying]: [&Node; 2]) -> (TcpListener, [TcpStream; 2]) {
    let pods = "pods -l app=steady --field-selector spec.nodeName=node3";
    let held = server.field(pods, "{.items[0].metadata.name}");
    server.kubectl(&format!("label pod {held} held=here"));
    // The test's own, which does not end with the pod's processes and so tells nobody.
    let listener = place_of(server, &held, dying).run(|| TcpListener::bind("0.0.0.0:7000"));
    let listener = listener.unwrap();
    server.apply(HELD);
    let service = server.field("service/held", "{.spec.clusterIP}");
    let to = SocketAddr::new(service.parse().unwrap(), 80);
    let pods = "pods -l app=steady --field-selector spec.nodeName=node2";
    let pod = server.field(pods, "{.items[0].metadata.uid}");
    let places = [(server, Netns::current()), (steady, steady.pod_netns(&pod))];
    let clients = places.map(|(node, place)| {
        node.enter();
        let mut client = None;
        server.wait("a connection by way of the Service", |_| {
            client = place
                .run(move || TcpStream::connect_timeout(&to, Probe::timeout()))
                .ok();
            client.is_some()
        });
        client.unwrap()
    });
    server.enter();
    (listener, clients)
}

/// The machine's cable is pulled, so the clients would wait for long. They need not once the pod is given up.
fn let_go(lan: &Lan, server: &Node, clients: [TcpStream; 2]) {
    lan.plug("node3", false).unwrap();
    server.enter();
    server.kubectl("delete pod -l held=here --force --grace-period=0");
    for mut client in clients {
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        let error = client.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
    }
    lan.plug("node3", true).unwrap();
    server.enter();
}

/// The machine gets another address; the others hear of it and set their routes anew.
fn moves(server: &Node, machine: &Node) {
    machine.enter();
    for words in [
        "address del 198.18.0.3/24 dev up0",
        "address add 198.18.0.33/24 dev up0",
        "route add default via 198.18.0.254 dev up0",
    ] {
        run(Command::new("ip").args(words.split(' ')));
    }
    server.enter();
    let address = "{.status.addresses[?(@.type==\"InternalIP\")].address}";
    server.wait_field("node/node3", address, "198.18.0.33");
    server.wait("its pods are reached by it", |_| {
        run(Command::new("ip").arg("route")).contains(" via 198.18.0.33 ")
    });
}

#[test]
fn the_pods_of_a_dead_machine_are_replaced_and_it_comes_back_empty() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(1).workers(2).server_config(GRACE);
    let [mut server, mut steady, mut dying] = nodes.busybox().up();
    server.kubectl("cordon server1");
    server.apply(MANIFEST);
    server.wait("two pods on each machine", |server| {
        places(server) == ["node2", "node2", "node3", "node3"]
    });
    let (listener, clients) = hold(&server, [&steady, &dying]);

    dying.enter();
    dying.lose_power();
    let started = Instant::now();
    server.enter();
    server.wait("all pods are on the other machine", |server| {
        places(server) == ["node2"; 4]
    });
    println!(
        "replaced {:.1?} after the machine's end, which is within a heartbeat of the {GRACE} before",
        started.elapsed()
    );
    let ready = "{.status.conditions[?(@.type==\"Ready\")].status}";
    assert_eq!(server.field("node/node3", ready), "Unknown");
    let taints = server.fields("node/node3", "{.spec.taints[*].effect}");
    assert!(taints.contains(&"NoExecute".to_owned()), "{taints:?}");

    let_go(&lan, &server, clients);
    drop(listener);

    // Its pods' objects wait for it to say that they have ended.
    dying.enter();
    dying.start_command(dying.agent_command(&[]));
    server.enter();
    server.wait("the machine is back, without its pods", |server| {
        server.field("node/node3", ready) == "True"
            && server.field("node/node3", "{.spec.taints}").is_empty()
            && server.fields("pods -l app=steady", "{.items[*].spec.nodeName}") == ["node2"; 4]
    });
    dying.enter();
    let shims = dying.processes();
    assert!(
        shims.iter().all(|line| !line.contains(" shim")),
        "{shims:?}"
    );

    moves(&server, &dying);
    for machine in [&mut dying, &mut steady, &mut server] {
        machine.enter();
        machine.take_down();
    }
}
