//! Path probes and `pintle net check`, on a VPN that carries only the nodes' own addresses.

use pintle_lab::{Machine, Nic, Tunnel};
use serde_json::Value;

use crate::harness::node::{Node, lan, run, text};

const SERVER: &str = "bind: 198.18.0.1
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
loadBalancerRanges: [198.18.0.200/30]
";

const WEB: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node2
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'busybox:1.36', command: [httpd, -f]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}
";

const DENY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}}
";

/// Drops packets as they leave into the tunnel, including those that BPF redirects there.
fn drop_in_tunnel(node: &Node, packets: &str) {
    let rules = format!(
        "table netdev vpn {{ chain out {{ type filter hook egress device vpn0 priority 0; {packets} drop; }}; }}"
    );
    run(node.machine().command("nft").arg(rules));
}

/// Whether the command passed, and its results as `RESULT CHECK FROM TO DETAIL`.
fn net_check(node: &Node) -> (bool, String) {
    let mut command = node.pintle(&["net", "check", "-o", "json"]);
    let out = command
        .env_remove("KUBECONFIG")
        .env("HOME", node.path("home"))
        .output()
        .unwrap();
    let all: Value =
        serde_json::from_slice(&out.stdout).unwrap_or_else(|_| panic!("{}", text(&out.stderr)));
    let line = |row: &Value| {
        ["result", "check", "from", "to", "detail"]
            .map(|key| row[key].as_str().unwrap())
            .join(" ")
    };
    let lines: Vec<_> = all["results"]
        .as_array()
        .unwrap()
        .iter()
        .map(line)
        .collect();
    println!("{lines:#?}");
    (out.status.success(), lines.join("\n"))
}

/// The command has to pass.
fn status(node: &Node) -> String {
    run(&mut node.pintle(&["status"]))
}

#[test]
#[ignore = "full: waits for several rounds of probes"]
fn pods_fall_back_to_vxlan_on_a_vpn_and_a_broken_path_is_named() {
    let Some(lan) = lan() else { return };
    let [one, two] = [("server1", 1), ("node2", 2)]
        .map(|(name, host)| Machine::on(&lan, name, [Nic::new(0, host)]).unwrap());
    let ends = [
        (one.netns(), "198.19.0.1/24"),
        (two.netns(), "198.19.0.2/24"),
    ];
    let _tunnel = Tunnel::new("vpn0", 1_420, ends).unwrap();
    let mut worker = Node::on(two, "nodeIp: 198.19.0.2");
    let mut server = Node::on(one, &format!("{SERVER}nodeIp: 198.19.0.1"));
    for node in [&server, &worker] {
        drop_in_tunnel(node, "ip daddr != 198.19.0.0/24");
    }
    server.up();
    worker.join(&server);
    worker.import_busybox();
    server.enter();
    server.apply(WEB);
    server.wait_ready("pod/web");
    server.wait("VXLAN in both families", |it| {
        status(it).contains("verified: 2 over VXLAN")
    });
    let passing = [
        "ok pod server1 a pod on node2 (10.244.",
        "ok pod server1 a pod on node2 (fd00:244:",
        "ok dns node2",
        "ok clusterIP server1 default/web ([fd00:96:",
        "ok nodePort node2 default/web on server1",
        "ok loadBalancer (this machine) default/web",
        "over VXLAN 1370 bytes",
    ];
    server.wait("the whole matrix to pass", |it| {
        let (passed, results) = net_check(it);
        passed && passing.iter().all(|line| results.contains(line))
    });
    let (passed, results) = net_check(&worker);
    assert!(passed && results.contains("ok mtu node2") && !results.contains("ok mtu server1"));
    assert!(
        !status(&worker).contains("of other runtimes"),
        "the test client is gone"
    );

    server.apply(DENY);
    server.wait("isolated pods to be skipped", |it| {
        let (passed, results) = net_check(it);
        passed && results.contains("skipped clusterIP server1 default/web")
    });

    drop_in_tunnel(&worker, "udp dport 8472");
    server.wait("the status, a metric and an Event to name the path", |it| {
        let metrics = it.kubectl("get --raw /api/v1/nodes/server1/proxy/metrics");
        metrics.contains(r#"pintle_net_path_up{peer="node2",family="IPv4",transport="vxlan"} 0"#)
            && status(it).contains("cannot reach the pods of node node2")
            && it.kubectl("get events -A").contains("NetworkPathFailed")
    });
    let (passed, results) = net_check(&server);
    assert!(!passed && results.contains("failed pod server1 node node2"));
}
