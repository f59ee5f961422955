//! A rolling upgrade keeps every address, and loses no request to a load balancer or to cluster DNS.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use nix::sys::signal::Signal;
use pintle_lab::{Lan, Machine, Nic};
use serde_json::json;

use super::{NODES, Release};
use crate::harness::dns::{self, API_IP, API_NAME, CLUSTER_DNS};
use crate::harness::http;
use crate::harness::node::{Node, Start as _, cluster, lan};
use crate::services::place_of;
use crate::traffic::{STREAMS, Traffic, pages, stream};

const CONFIG: &str = "podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
loadBalancerRanges: [198.18.0.240/29, '2001:db8::f0/125']";
const BALANCERS: &str = "{.items[*].status.loadBalancer.ingress[*].ip}";

/// A pod on the node, and a Service for each traffic policy. `Local` makes that node an announcer.
fn deploy(server: &Node, node: &str) {
    let script = "mkdir /www; hostname >/www/index.html; exec httpd -f -p 80 -h /www";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": node, "labels": {"app": node}},
        "spec": {
            "nodeName": node,
            "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script]}],
        },
    });
    server.apply(&pod);
    for policy in ["Cluster", "Local"] {
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": format!("{node}-{policy}").to_lowercase()},
            "spec": {
                "type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "externalTrafficPolicy": policy,
                "selector": {"app": node},
                "ports": [{"name": "http", "port": 80}, {"name": "echo", "port": STREAMS}],
            },
        });
        server.apply(&service);
    }
}

fn addresses(server: &Node) -> [String; 4] {
    server.enter();
    [
        ("services", BALANCERS),
        ("services", "{.items[*].spec.clusterIPs}"),
        ("pods", "{.items[*].status.podIPs}"),
        ("nodes", "{.items[*].status.addresses}"),
    ]
    .map(|(kind, path)| server.kubectl(&format!("get {kind} -o jsonpath={path}")))
}

/// A client, and a server and an agent of the last release with a pod each.
fn released_cluster(lan: &Lan) -> (Machine, Node, Node) {
    let client = Machine::on(lan, "client", [Nic::dual_stack(0, 9)]).unwrap();
    let nodes = cluster(lan)
        .servers(1)
        .workers(1)
        .dual_stack()
        .server_config(CONFIG)
        .busybox();
    let [server, agent] = nodes.installed(&Release::Last.binary()).up();
    for node in NODES {
        deploy(&server, node);
    }
    server.wait_ready("pod --all");
    (client, server, agent)
}

#[test]
#[ignore = "full: needs the released binary"]
fn forwarded_connections_work_before_the_pod_network_is_up() {
    let Some(lan) = lan() else { return };
    let (client, server, mut agent) = released_cluster(&lan);
    let port = server.field("service/node2-cluster", "{.spec.ports[0].nodePort}");
    let address = format!("198.18.0.1:{port}").parse().unwrap();
    let get = || client.netns().run(|| http::get(address));
    server.wait("the NodePort to respond", |_| get().is_ok());

    agent.install();
    agent.signal(Signal::SIGTERM);
    // Only the pod network needs this directory.
    let (leases, saved) = (agent.path("data/agent/ipam"), agent.path("data/ipam"));
    fs::rename(&leases, &saved).unwrap();
    fs::write(&leases, "").unwrap();
    let logged = agent.log().len();
    agent.launch(agent.agent_command(&[]));
    agent.wait("the uplink's new programs", |it| {
        it.log()[logged..].contains("external traffic is served")
    });
    let response = get();
    fs::remove_file(&leases).unwrap();
    fs::rename(saved, leases).unwrap();
    response.unwrap();
}

#[test]
#[ignore = "full: needs the released binary"]
fn load_balancers_and_dns_serve_throughout() {
    let Some(lan) = lan() else { return };
    let (client, server, agent) = released_cluster(&lan);
    let mut balancers = BTreeSet::<IpAddr>::new();
    server.wait("eight addresses to respond", |server| {
        let ips = server.fields("services", BALANCERS);
        balancers = ips.iter().map(|ip| ip.parse().unwrap()).collect();
        let responds = |ip: &IpAddr| client.netns().run(|| http::get((*ip, 80).into()).is_ok());
        balancers.len() == 8 && balancers.iter().all(responds)
    });
    let before = addresses(&server);

    let mut nodes = [server, agent];
    let pods = nodes
        .each_ref()
        .map(|node| place_of(&nodes[0], node.name(), node));
    let mut traffic = Traffic::default();
    for pod in &pods {
        traffic.serve(pod);
    }
    for ip in &balancers {
        traffic.add("requests", client.netns(), pages, (*ip, 80).into());
        if ip.is_ipv4() {
            traffic.add("a stream", client.netns(), stream, (*ip, STREAMS).into());
        }
    }
    // A cached MAC address would hide that no node answers ARP or NDP.
    let mut keeps_flowing = || {
        client.netns().ip("neighbour flush all").unwrap();
        traffic.goes_on();
    };
    keeps_flowing();

    for (index, pod) in pods.iter().enumerate() {
        let node = &mut nodes[index];
        node.install();
        node.signal(Signal::SIGTERM);
        keeps_flowing();
        let response = pod.run(|| dns::send(CLUSTER_DNS, API_NAME)).unwrap();
        let logged = node.log().len();
        node.start_again();
        let log = node.log().split_off(logged);
        let mut changes = log.lines().filter(|it| it.contains("readiness changed"));
        assert!(changes.all(|it| it.contains("ready=true")), "{log}");
        assert_eq!(response().unwrap(), API_IP, "the queued query");
        node.enter();
        keeps_flowing();
        pod.run(dns::serves_cluster_names).unwrap();
        assert_eq!(addresses(&nodes[0]), before);
    }
    keeps_flowing();
    traffic.end();
    assert_eq!(addresses(&nodes[0]), before);
}
