//! The defaults that isolate take no request from a cluster of the last release that has host firewalls, and egress
//! policies without a DNS rule.
//!
//! Until the upgrade is finalized, the old defaults hold. Then each has its safe value, or else the old one is stored
//! and `pintle status` names what depends on it.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use pintle_lab::Verdict::{Blocked, Passed};
use pintle_lab::command::output;
use pintle_lab::{Lan, Machine, Netns, Nic, Probe, Verdict, Wait};
use serde_json::{Value, json};

use super::Release;
use super::features::lookups;
use super::rolling::Builds;
use crate::harness::dns::CLUSTER_DNS;
use crate::harness::maps;
use crate::harness::node::{Node, Start as _, cluster, lan, run};
use crate::load::Load;
use crate::services::place_of;
use crate::traffic::{DATAGRAMS, STREAMS, connected, in_vain, pages, stream};

const OPEN_PORT: u16 = 30_080;
const CLOSED_PORT: u16 = 30_081;
const STREAM_PORT: u16 = 30_082;
const DATAGRAM_PORT: u16 = 30_083;
const CLIENT: &str = "198.18.0.9";

/// Docker's forward chain, with rules that let pods out and the other node in. Nothing in it accepts a NodePort's clients.
const DOCKER: &str = "iptables -N DOCKER-USER
iptables -A DOCKER-USER -s 10.244.0.0/16 -j ACCEPT
iptables -A DOCKER-USER -s 198.18.0.2 -j ACCEPT
iptables -A FORWARD -j DOCKER-USER
iptables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
iptables -A FORWARD -i docker0 -j ACCEPT
iptables -P FORWARD DROP";

/// The pods of [`Load`] may reach only each other.
const EGRESS: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: egress}
spec:
  podSelector: {matchLabels: {app: load}}
  policyTypes: [Egress]
  egress: [{to: [{podSelector: {matchLabels: {app: load}}}]}]
";

/// What they lack under strict egress.
const DNS_AND_API: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: dns-and-api}
spec:
  podSelector: {matchLabels: {app: load}}
  policyTypes: [Egress]
  egress:
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - to: [{ipBlock: {cidr: 198.18.0.1/32}}]
      ports: [{port: 6443}]
";

/// A server that also runs Docker, and a worker whose firewall closes a NodePort.
struct Site {
    load: Load,
    nodes: [Node; 2],
    /// The pod of each node.
    pods: [Netns; 2],
    client: Machine,
}

fn shell(node: &Node, script: &str) -> String {
    run(node.machine().command("sh").args(["-ec", script]))
}

fn close_node_port(node: &Node) {
    let rule = format!("iptables -t raw -A PREROUTING -p tcp --dport {CLOSED_PORT} -j DROP");
    shell(node, &rule);
}

fn tcp(from: &Netns, to: SocketAddr) -> Probe {
    from.run(|| Probe::tcp(to))
}

fn at(node: &Node, port: u16) -> SocketAddr {
    SocketAddr::new(node.lab().address, port)
}

/// The checks of a node whose `pintle status` succeeds, so that none has failed.
fn checks(node: &Node) -> Result<Vec<Value>> {
    let status = output(&mut node.pintle(&["status", "-o", "json"]))?;
    let status: Value = serde_json::from_str(&status)?;
    status["checks"].as_array().cloned().context("no checks")
}

/// Whether a degraded check has all these words.
fn reports(node: &Node, words: &[&str]) -> Result<bool> {
    let names_all = |check: &Value| words.iter().all(|it| check.to_string().contains(it));
    let mut checks = checks(node)?.into_iter();
    Ok(checks.any(|check| check["health"] == "degraded" && names_all(&check)))
}

impl Site {
    fn start(lan: &Lan, builds: &Builds) -> Self {
        let client = Machine::on(lan, "client", [Nic::new(0, 9)]).unwrap();
        let nodes = cluster(lan).servers(1).workers(1);
        let nodes: [Node; 2] = nodes.installed(&builds.path("old")).up();
        let [server, worker] = &nodes;
        shell(server, DOCKER);
        close_node_port(worker);
        let load = Load::start(&[server, worker]);
        let port = |protocol: &str, node_port: u16, target: u16| json!({"name": format!("p{node_port}"), "protocol": protocol, "port": node_port, "nodePort": node_port, "targetPort": target});
        let ports = [
            port("TCP", OPEN_PORT, 80),
            port("TCP", CLOSED_PORT, 80),
            port("TCP", STREAM_PORT, STREAMS),
            port("UDP", DATAGRAM_PORT, DATAGRAMS),
        ];
        let spec = json!({"type": "NodePort", "selector": {"app": "load"}, "ports": ports});
        server.create(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "external"}, "spec": spec}));
        server.apply(EGRESS);
        let pod = |node: &Node| place_of(server, &format!("load-{}", node.name()), node);
        let mut site = Self {
            load,
            pods: nodes.each_ref().map(pod),
            nodes,
            client,
        };
        site.add_traffic();
        site
    }

    fn add_traffic(&mut self) {
        let (server, traffic) = (&self.nodes[0], &mut self.load.traffic);
        let client = self.client.netns();
        traffic.serve(client);
        let denied = SocketAddr::new(CLIENT.parse().unwrap(), STREAMS);
        let others = self.nodes.iter().rev();
        for ((node, pod), other) in self.nodes.iter().zip(&self.pods).zip(others) {
            let name = node.name();
            server.wait("the policy and the NodePort are in effect", |_| {
                let probe = tcp(pod, denied);
                probe.counted_by(maps::drops(&[node], maps::POLICY)) == Blocked
                    && tcp(client, at(node, OPEN_PORT)).passes()
            });
            let peer = server.field(&format!("pod/load-{}", other.name()), "{.status.podIP}");
            let peer = SocketAddr::new(peer.parse().unwrap(), 80);
            traffic.add(&format!("the pod of {name}"), pod, pages, peer);
            traffic.add(&format!("DNS on {name}"), pod, lookups, CLUSTER_DNS);
            traffic.add(&format!("denied egress on {name}"), pod, in_vain, denied);
            traffic.add("NodePort", client, pages, at(node, OPEN_PORT));
            traffic.add("open connection", client, stream, at(node, STREAM_PORT));
            traffic.add("UDP flow", client, connected, at(node, DATAGRAM_PORT));
        }
        self.load.goes_on();
    }

    /// What becomes of a client of the NodePort that a rule may close.
    fn closed_port(&self, node: &Node) -> Verdict {
        let probe = |port| tcp(self.client.netns(), at(node, port));
        probe(CLOSED_PORT).controlled_by(probe(OPEN_PORT))
    }

    /// Each node's rules in iptables.
    fn rules(&self) -> [String; 2] {
        let list = |node| shell(node, "iptables -S; iptables -t raw -S");
        self.nodes.each_ref().map(list)
    }

    fn strict_setting(&self) -> String {
        self.nodes[0].field("clusterconfig/cluster", "{.spec.strictNetworkPolicy}")
    }

    /// Nothing is stored that the last release would misread, and no check makes it roll back.
    fn assert_old_defaults(&self) {
        assert_eq!(self.closed_port(&self.nodes[1]), Passed);
        assert_eq!(self.strict_setting(), "");
        for node in &self.nodes {
            let passes = || checks(node);
            Wait::default().retry("pintle status", passes).unwrap();
        }
    }

    /// Docker's chain has stopped no client, so its node has no reason to keep the old value.
    fn assert_firewalls_hold(&self) {
        let [server, worker] = &self.nodes;
        let holds_or_reports = || {
            let is_closed = self.closed_port(worker) == Blocked;
            let is_reported = reports(worker, &["hostFirewall", &CLOSED_PORT.to_string()])?;
            ensure!(is_closed != is_reported, "{}", worker.status());
            Ok(is_closed)
        };
        let is_closed = Wait::default().retry("the worker's firewall", holds_or_reports);
        println!("the worker's rule holds: {}", is_closed.unwrap());
        assert_eq!(self.closed_port(server), Passed);
        close_node_port(server);
        server.wait("a new rule closes the NodePort", |server| {
            self.closed_port(server) == Blocked
        });
    }

    /// Strict egress would stop the pods' DNS queries, so it stays off until the owner has added rules and chosen.
    fn assert_strict_egress_is_kept_off_until_chosen(&mut self) {
        let server = &self.nodes[0];
        let is_reported = |words: &[&str]| reports(server, words).unwrap();
        server.wait("the old value is stored and reported", |_| {
            self.strict_setting() == "false"
                && is_reported(&["strictNetworkPolicy", "default/load-", "DNS"])
        });
        self.load.traffic.goes_on();

        server.apply(DNS_AND_API);
        server.wait("no pod depends on the old value", |_| {
            is_reported(&["strictNetworkPolicy"]) && !is_reported(&["default/load-"])
        });
        let patch = json!({"spec": {"strictNetworkPolicy": true}});
        server.kubectl(&format!(
            "patch clusterconfig cluster --type=merge -p {patch}"
        ));
        for (node, pod) in self.nodes.iter().zip(&self.pods) {
            server.wait("the pod is isolated from its node", |_| {
                let probe = tcp(pod, at(node, 90));
                probe.counted_by(maps::drops(&[node], maps::POLICY)) == Blocked
            });
        }
        server.wait("the check is ok", |_| {
            !is_reported(&["strictNetworkPolicy"])
        });
    }
}

#[test]
#[ignore = "full: needs the last release, and restarts two machines four times"]
fn firewalls_and_policies_without_a_dns_rule_cost_no_request_in_an_upgrade_and_its_rollback() {
    let Some(lan) = lan() else { return };
    if !pintle_needs::programs(&["iptables"]) {
        return;
    }
    let builds = Builds::after(&Release::Last.binary());
    let mut site = Site::start(&lan, &builds);
    let rules = site.rules();
    site.assert_old_defaults();

    for (command, runs) in [("new", "new"), ("--rollback", "old"), ("new", "new")] {
        builds.succeeds(&site.nodes[0], &format!("{command} --timeout 3m"));
        builds.assert_all(&site.nodes, runs, "old");
        site.load.goes_on();
        site.assert_old_defaults();
        if runs == "old" {
            assert_eq!(site.rules(), rules, "the last release removes no rule");
        }
    }

    builds.succeeds(&site.nodes[0], "--finalize --timeout 3m");
    builds.assert_all(&site.nodes, "new", "new");
    site.load.goes_on();
    site.assert_firewalls_hold();
    site.assert_strict_egress_is_kept_off_until_chosen();
    site.load.finish(&site.nodes[0]);
}
