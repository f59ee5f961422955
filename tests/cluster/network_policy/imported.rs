//! What `pintle import` makes of Cilium's and Calico's policies, judged by the packets that pass.

mod model;

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use pintle_lab::{Verdict, Wait};
use serde_json::{Value, json};

use self::model::{Dialect, End, Flow, Place, Policy, SERVER};
use super::*;
use crate::harness::node::{pintle_binary, run};

const WORKER: &str = "node2";
/// The last two show when a node has a round's policies.
const PODS: [(&str, &str, &str); 6] = [
    ("a", "web", SERVER),
    ("a", "db", WORKER),
    ("b", "web", WORKER),
    ("b", "db", SERVER),
    ("default", "first", SERVER),
    ("default", "second", WORKER),
];

/// A flow, where it starts and what it dials.
struct Path {
    flow: Flow,
    from: Netns,
    to: SocketAddr,
    receiver: Netns,
}

impl Path {
    fn verdict(&self, drops: &impl Fn() -> u64) -> Verdict {
        if !self.flow.is_udp {
            return self.from.run(|| Probe::tcp(self.to)).counted_by(drops);
        }
        let sender = self.from.run(|| Probe::socket_for(self.to.ip()).unwrap());
        let receiver = self.receiver.run(|| UdpSocket::bind(self.to).unwrap());
        Probe::one_way(&sender, &receiver).counted_by(drops)
    }
}

fn host(place: Place, number: u8, netns: &Netns) -> (End, Netns) {
    for port in [80, 85] {
        let listener = netns.run(|| TcpListener::bind(("0.0.0.0", port)).unwrap());
        std::thread::spawn(move || listener.incoming().for_each(drop));
    }
    let address = Ipv4Addr::new(198, 18, 0, number);
    (End { place, address }, netns.clone())
}

/// Every flow from or to a pod. `ends` begins with the two nodes and the client, which dials NodePorts.
fn paths(server: &Node, ends: &[(End, Netns)]) -> Vec<Path> {
    let (mut paths, mut node_port) = (Vec::new(), 30000);
    let pairs = ends
        .iter()
        .flat_map(|from| ends.iter().map(move |to| (from, to)));
    for ((from, sender), (to, receiver)) in pairs.filter(|(from, to)| from.0.place != to.0.place) {
        let mut add = |from: End, is_udp: bool, port: u16, dialled: (Ipv4Addr, u16)| {
            let flow = Flow {
                from,
                to: *to,
                is_udp,
                port,
            };
            paths.push(Path {
                flow,
                from: sender.clone(),
                to: dialled.into(),
                receiver: receiver.clone(),
            });
        };
        match (from.place, to.place) {
            (Place::Outside, Place::Pod(namespace, app, node)) => {
                let own = usize::from(node == WORKER);
                let forwarded = End {
                    place: Place::Forwarded,
                    ..ends[1 - own].0
                };
                for (policy, client, entry) in
                    [("Local", *from, own), ("Cluster", forwarded, 1 - own)]
                {
                    node_port += 1;
                    server.create(&json!({
                        "apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("s{node_port}"), "namespace": namespace},
                        "spec": {"type": "NodePort", "externalTrafficPolicy": policy, "selector": {"app": app}, "ports": [{"port": 80, "nodePort": node_port}]},
                    }));
                    add(client, false, 80, (ends[entry].0.address, node_port));
                }
            }
            (Place::Pod(..), _) | (_, Place::Pod(..)) => {
                for (is_udp, port) in [(false, 80), (false, 85), (true, 85)] {
                    add(*from, is_udp, port, (to.address, port));
                }
            }
            _ => {}
        }
    }
    paths
}

/// Applies the translation, and returns the report's findings.
fn import(server: &Node, cluster: &str, policies: &[Policy]) -> Vec<Value> {
    let mut source = vec![cluster.to_owned()];
    source.extend(policies.iter().map(|policy| policy.manifest().to_string()));
    if policies[0].dialect != Dialect::Calico {
        let metadata = json!({"name": "cilium-config", "namespace": "kube-system"});
        let config = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"routing-mode": "tunnel", "identity-allocation-mode": "crd"}});
        source.push(config.to_string());
    }
    let (file, out) = (server.path("source.yaml"), server.path("out"));
    fs::write(&file, source.join("\n---\n")).unwrap();
    let mut check = Command::new(pintle_binary());
    check.args(["import", "--check", "--waive", "*", "-o", "json", "--from"]);
    let report = run(check.arg(file).arg("--out").arg(&out));
    server.kubectl("delete networkpolicy,clusternetworkpolicy --all --all-namespaces --wait=false");
    let mut objects = fs::read_to_string(out.join("objects.yaml")).unwrap();
    for policy in policies
        .iter()
        .filter(|policy| policy.dialect == Dialect::Plain)
    {
        objects = format!("{objects}\n---\n{}", policy.manifest());
    }
    if objects.contains("kind") {
        server.kubectl_with("create -f -", &objects);
    }
    let report: Value = serde_json::from_str(&report).unwrap();
    report["findings"].as_array().unwrap().clone()
}

/// Whether the report says this difference of a policy for either end.
fn is_reported(findings: &[Value], policies: &[Policy], flow: &Flow, passes: bool) -> bool {
    let says = |policy: &Policy, finding: &Value| {
        let [subject, detail] = ["subject", "detail"].map(|field| finding[field].as_str().unwrap());
        subject.ends_with(&format!("/{}", policy.name))
            && detail.contains(if passes { "widens" } else { "denied" })
            && (!detail.starts_with("the API server") || flow.from.place == Place::Node(SERVER))
            && (!detail.starts_with("an external client") || flow.from.place == Place::Forwarded)
    };
    let mut own = policies
        .iter()
        .filter(|policy| policy.selects(flow.from) || policy.selects(flow.to));
    own.any(|policy| findings.iter().any(|finding| says(policy, finding)))
}

#[test]
#[ignore = "full: sends 130 packets under each of 80 sets of policies"]
fn a_translated_policy_passes_the_same_packets_or_the_report_says_so() {
    let Some(lan) = lan() else { return };
    let builder = cluster(&lan).servers(1).workers(1);
    let [server, worker] = builder.busybox().up();
    let client = Node::prepare_on(&lan, "client", 9, "");
    let mut ends = vec![
        host(Place::Node(SERVER), 1, server.machine().netns()),
        host(Place::Node(WORKER), 2, worker.machine().netns()),
        host(Place::Outside, 9, client.machine().netns()),
    ];
    server.enter();
    for (name, labels) in [("a", json!({"team": "a"})), ("b", json!({}))] {
        server.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}));
        server.kubectl(&format!(
            "wait --for create -n {name} serviceaccount/default"
        ));
    }
    for (namespace, app, node) in PODS {
        start_pod(&server, (app, namespace, app, node), WORK);
    }
    server.wait_ready("pod --all -A");
    for (namespace, app, node) in PODS {
        let field = |path: &str| server.field(&format!("pod/{app} -n {namespace}"), path);
        let (place, address) = (
            Place::Pod(namespace, app, node),
            field("{.status.podIP}").parse().unwrap(),
        );
        let home = if node == SERVER { &server } else { &worker };
        ends.push((
            End { place, address },
            home.pod_netns(&field("{.metadata.uid}")),
        ));
    }
    let markers = ends.split_off(7);
    let (paths, drops) = (
        paths(&server, &ends),
        maps::drops(&[&server, &worker], maps::POLICY),
    );
    let cluster = server.kubectl("get namespace/a namespace/b node/server1 node/node2 -o json");
    let (mut faults, mut exact) = (Vec::new(), 0);
    let seeds = 0..80_u16;
    for seed in seeds.clone() {
        let policies = model::policies(seed.into());
        let findings = import(&server, &cluster, &policies);
        let marker = json!({"podSelector": {}, "ingress": [{"ports": [{"port": 1000 + seed}]}]});
        server.create(&json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "marker"}, "spec": marker}));
        for ((end, netns), (_, other_node)) in markers.iter().zip([&ends[1], &ends[0]]) {
            let _listener = netns.run(|| TcpListener::bind(("0.0.0.0", 1000 + seed)).unwrap());
            let at = |port: u16| {
                other_node
                    .run(|| Probe::tcp((end.address, port).into()))
                    .counted_by(&drops)
            };
            server.wait("the marker", |_| {
                at(1000 + seed) == Passed && at(80) == Blocked
            });
        }
        let agrees = |path: &&Path| {
            let wanted = if model::allows(&policies, &path.flow) {
                Passed
            } else {
                Blocked
            };
            path.verdict(&drops) == wanted
        };
        let mut differing: Vec<_> = paths.iter().filter(|path| !agrees(path)).collect();
        exact += usize::from(differing.is_empty());
        differing.retain(|path| {
            !is_reported(
                &findings,
                &policies,
                &path.flow,
                !model::allows(&policies, &path.flow),
            )
        });
        let settled = Wait::up_to(Probe::timeout()).until("the packets", || {
            differing.retain(|path| !agrees(path));
            differing.is_empty()
        });
        if settled.is_err() {
            let manifests: Value = policies.iter().map(Policy::manifest).collect();
            let (flow, count) = (differing[0].flow, differing.len());
            let wanted = model::allows(&policies, &flow);
            faults.push(format!(
                "seed {seed}: {count} flows, such as {flow:?}, allowed: {wanted}\n{manifests}\n{}",
                json!(findings)
            ));
        }
    }
    println!(
        "{exact} of {} sets pass exactly the same packets",
        seeds.len()
    );
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    assert!(exact * 3 >= seeds.len(), "only {exact} are exact");
}
