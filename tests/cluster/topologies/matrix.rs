//! Every source to every destination, in both families.
//!
//! | from | to |
//! |---|---|
//! | each pod and node | each pod, its ClusterIPs, cluster DNS and the client |
//! | these and the client | each pod's load balancers and its NodePorts on each node, with SNAT and with DSR |

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::{Cluster, Machine, Netns, Wait};
use serde_json::{Value, json};

use super::probe::{self, PORT};
use super::{HOSTS, Site, Topology};
use crate::harness::dns::{self, CLUSTER_DNS};
use crate::harness::node::{Node, Start as _, lan, pintle_binary, run};
use crate::joining::says;
use crate::services::place_of;

const CONFIG: &str = "podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
loadBalancerRanges: [198.18.0.240/29, '2001:db8::f0/125']";
/// The lab's router, in place of the build machine's nameservers.
const UPSTREAMS: &str = "dns: {upstreams: ['198.18.0.254:53']}";
const VXLAN_HEADERS: u64 = 50;
const MODES: [&str; 2] = ["snat", "dsr"];

#[derive(Clone)]
struct Target {
    name: String,
    address: SocketAddr,
}

/// A row of the matrix.
#[derive(Clone)]
struct Source<'a> {
    name: String,
    /// Its cgroup decides whether Services are translated at the socket.
    machine: &'a Machine,
    netns: Netns,
    targets: Vec<Target>,
}

/// Builds the topology. All traffic must flow with a clean status or, if it is broken, the status must name the path.
pub(super) fn check(topology: &Topology) {
    let Some(lan) = lan() else { return };
    lan.route(&[0, 1, 2]).unwrap();
    let machines =
        HOSTS.map(|host| Machine::on(&lan, &format!("node{host}"), (topology.nics)(host)).unwrap());
    let client = Machine::on(&lan, "client", [topology.client.clone()]).unwrap();
    let mut site = Site {
        lan,
        nodes: machines.each_ref().map(|it| it.netns().clone()),
        client: client.netns().clone(),
        tunnels: Vec::new(),
    };
    (topology.prepare)(&mut site);
    let nodes = start(topology, machines);
    let sources = sources(topology, &nodes, &client);
    let (wait, timeout) = (|| Wait::up_to(topology.timeout), topology.timeout / 20);

    if topology.is_broken {
        for (node, peer) in nodes.iter().zip(nodes.iter().rev()) {
            let reported = wait().retry("the status to name the path", || {
                let problems = problems(node);
                ensure!(problems.contains(peer.name()), problems);
                Ok(())
            });
            reported.unwrap();
        }
        let failures = send(&mut sources.clone(), timeout).unwrap_err().to_string();
        says(&failures, "pod on node1 to pod on node2");
        assert!(
            !failures.contains("pod on node1 to pod on node1"),
            "{failures}"
        );
        assert!(net_check(&nodes[0]).is_err());
        return;
    }
    // The second pass finds what worked only until routes and elections settled.
    for pass in ["the first pass", "the second pass"] {
        let mut pending = sources.clone();
        if let Err(error) = wait().retry(pass, || send(&mut pending, timeout)) {
            panic!("{error:#}\nstatus: {:#?}", nodes.each_ref().map(problems));
        }
        for node in &nodes {
            let clean = wait().retry("a clean status", || {
                let problems = problems(node);
                ensure!(problems.is_empty(), "{}: {problems}", node.name());
                net_check(node)
            });
            clean.unwrap();
        }
    }
    for (node, peer) in site.nodes.iter().zip(HOSTS.iter().rev()) {
        keeps_path_mtu(node, &format!("198.18.{}.{peer}", topology.cluster_link));
    }
}

/// A NodePort's ICMP errors lower the path MTU to its node, and so that of the tunnel. They must not do so repeatedly.
fn keeps_path_mtu(node: &Netns, peer: &str) {
    let ip = |arguments: &[&str]| -> Value {
        serde_json::from_str(&run(node.command("ip").arg("-json").args(arguments))).unwrap()
    };
    let route = &ip(&["route", "get", peer])[0];
    let link = &ip(&["link", "show", route["dev"].as_str().unwrap()])[0];
    let full = link["mtu"].as_u64().unwrap();
    let learned = route["metrics"][0]["mtu"].as_u64().unwrap_or(full);
    assert!(learned + VXLAN_HEADERS >= full, "{route}");
}

/// Starts the nodes. Each gets a pod of its own name, and a Service for each forwarding mode.
fn start(topology: &Topology, [first, second]: [Machine; 2]) -> [Node; 2] {
    let address = [198, 18, topology.cluster_link, 1].into();
    let nodes = Cluster::builder(&pintle_binary())
        .server_on(first)
        .worker_on(second);
    let nodes = nodes.only("node1", |it| it.address = address);
    let [server, agent] = nodes.server_config(CONFIG).config(UPSTREAMS).up();
    let mut items = Vec::new();
    for node in [&server, &agent] {
        node.import_busybox();
        let name = node.name();
        items.push(json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "labels": {"app": name}},
            "spec": {
                "nodeName": name,
                "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sleep", "infinity"]}],
            },
        }));
        for mode in MODES {
            let node_port = 30_000 + items.len();
            let port = |protocol: &str| json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": PORT, "nodePort": node_port});
            items.push(json!({
                "apiVersion": "v1", "kind": "Service",
                "metadata": {"name": format!("{name}-{mode}"), "annotations": {"pintle.io/forwarding": mode}},
                "spec": {
                    "type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack",
                    "selector": {"app": name}, "ports": [port("TCP"), port("UDP")],
                },
            }));
        }
    }
    server.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}));
    let seconds = topology.timeout.as_secs();
    server.kubectl(&format!(
        "wait --for=condition=Ready pod --all --timeout={seconds}s"
    ));
    if topology.needs_netkit {
        says(&run(&mut server.pintle(&["status"])), "connected by netkit");
    }
    [server, agent]
}

/// Starts the echo servers and lists the cells.
fn sources<'a>(topology: &Topology, nodes: &'a [Node; 2], client: &'a Machine) -> Vec<Source<'a>> {
    let server = &nodes[0];
    let target = |name: &str, ip: &str, port| Target {
        name: name.to_owned(),
        address: (ip.parse::<IpAddr>().unwrap(), port).into(),
    };
    let both_families = |name: &str, object: &str, path: &str| {
        let mut ips = Vec::new();
        server.wait_up_to(topology.timeout, name, |server| {
            ips = server.fields(object, path);
            ips.len() == 2
        });
        [0, 1].map(|family| target(name, &ips[family], PORT))
    };
    let mut internal = vec![Target {
        name: "DNS".to_owned(),
        address: CLUSTER_DNS,
    }];
    let mut external = Vec::new();
    for name in nodes.iter().map(Node::name) {
        internal.extend(both_families(
            &format!("pod on {name}"),
            &format!("pod/{name}"),
            "{.status.podIPs[*].ip}",
        ));
        for service in MODES.map(|mode| format!("service/{name}-{mode}")) {
            internal.extend(both_families(&service, &service, "{.spec.clusterIPs[*]}"));
            external.extend(both_families(
                &service,
                &service,
                "{.status.loadBalancer.ingress[*].ip}",
            ));
            let port: u16 = server
                .field(&service, "{.spec.ports[0].nodePort}")
                .parse()
                .unwrap();
            external.extend(
                topology
                    .node_addresses
                    .iter()
                    .map(|ip| target(&service, ip, port)),
            );
        }
    }
    probe::serve(client.netns());
    let mut egress: Vec<_> = topology
        .client
        .addresses
        .iter()
        .map(|cidr| target("client", cidr.split('/').next().unwrap(), PORT))
        .collect();
    egress.extend(external.clone());

    let mut sources = vec![Source {
        name: "client".to_owned(),
        machine: client,
        netns: client.netns().clone(),
        targets: external,
    }];
    for (node, has_ipv6) in nodes.iter().zip([true, topology.has_ipv6_egress]) {
        let (name, machine) = (node.name(), node.machine());
        let pod = place_of(server, name, node);
        probe::serve(&pod);
        let egress = egress.iter().filter(|it| has_ipv6 || it.address.is_ipv4());
        let targets: Vec<_> = internal.iter().chain(egress).cloned().collect();
        for (name, netns) in [
            (format!("pod on {name}"), pod),
            (name.to_owned(), machine.netns().clone()),
        ] {
            sources.push(Source {
                name,
                machine,
                netns,
                targets: targets.clone(),
            });
        }
    }
    sources
}

/// Tries each cell once, and removes those that work. The error lists the others.
fn send(sources: &mut [Source<'_>], timeout: Duration) -> Result<()> {
    let mut failures = Vec::new();
    for source in sources {
        source.machine.enter()?;
        let start = |target: Target| {
            let to = target.address;
            let probe = move || {
                if to == CLUSTER_DNS {
                    dns::serves_cluster_names()
                } else {
                    probe::echoes(to, timeout)
                }
            };
            (target, source.netns.spawn(probe))
        };
        let probes: Vec<_> = source.targets.drain(..).map(start).collect();
        for (target, probe) in probes {
            if let Err(error) = probe.join().unwrap() {
                let Target { name, address } = &target;
                failures.push(format!("{} to {name} at {address}: {error:#}", source.name));
                source.targets.push(target);
            }
        }
    }
    ensure!(failures.is_empty(), "\n{}", failures.join("\n"));
    Ok(())
}

/// The lines of `pintle status` about the data path that are not ok.
fn problems(node: &Node) -> String {
    let status = node.status();
    says(&status, "data path");
    let is_problem = |line: &&str| {
        line.contains(" failed ") || line.starts_with("data path") && line.contains(" degraded ")
    };
    status
        .lines()
        .filter(is_problem)
        .collect::<Vec<_>>()
        .join("\n")
}

fn net_check(node: &Node) -> Result<()> {
    pintle_lab::command::quiet(&mut node.pintle(&["net", "check"]))
}
