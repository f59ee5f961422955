//! A node beside a host firewall: one that drops pod traffic, and one that is reloaded.

use std::process::Command;

use serde_json::Value;

use crate::harness::node::{Node, text};

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: "busybox:1.36", command: [sleep, infinity]}]
"#;

/// Runs in the node's network namespace, where the test's thread is.
fn shell(command: &str) -> String {
    let output = Command::new("sh").args(["-ec", command]).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    text(&output.stdout)
}

fn firewall_check(node: &Node) -> Value {
    let status = node.pintle(&["status", "-o", "json"]).output().unwrap();
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    let mut checks = status["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == "firewall");
    check.unwrap().clone()
}

/// Whether the connection gets through, and what is printed.
fn trace(node: &Node, to: &str) -> (bool, String) {
    let mut command = node.pintle(&["net", "trace", "client", to]);
    let output = command.output().unwrap();
    (output.status.success(), text(&output.stdout))
}

#[test]
fn a_blocking_chain_is_named_and_a_flushed_table_comes_back() {
    if !pintle_needs::programs(&["iptables"]) {
        return;
    }
    let Some(node) = Node::start() else { return };
    node.enter();
    node.import_busybox();
    node.apply(POD);
    node.wait_ready("pod/client");
    let targets = [("192.0.2.1:443", "FORWARD"), ("10.96.0.10:53/UDP", "INPUT")];
    node.wait("the trace to know the pod", |node| {
        targets.iter().all(|(to, _)| trace(node, to).0)
    });
    assert_eq!(firewall_check(&node)["health"], "ok");

    shell(
        "iptables-nft -A INPUT -i lo -j ACCEPT; iptables-nft -P INPUT DROP; iptables-nft -P FORWARD DROP",
    );
    for (to, chain) in targets {
        let (passes, shown) = trace(&node, to);
        let wanted = format!("iptables-nft chain {chain} (policy); to allow it: iptables-nft -I");
        assert!(!passes && shown.contains(&wanted), "{shown}");
    }
    let check = firewall_check(&node);
    assert_eq!(check["health"], "degraded");
    shell(check["hint"].as_str().unwrap());
    assert_eq!(firewall_check(&node)["health"], "ok");
    assert!(targets.iter().all(|(to, _)| trace(&node, to).0));
    node.kubectl("exec client -- nslookup kubernetes.default.svc.cluster.local kube-dns.kube-system.svc.cluster.local");

    assert!(!node.log().contains("restored what"), "{}", node.log());
    // People save their firewall this way.
    shell("nft list ruleset | sed -n '/^table ip pintle/,/^}/p' | unshare --net nft -f -");
    shell("nft flush ruleset");
    node.wait("the table and its Event", |node| {
        shell("nft list ruleset").contains("masquerade")
            && node.kubectl("get events").contains("HostNetworkRepaired")
    });
}

#[test]
fn a_repair_that_keeps_failing_shows_in_status() {
    let config = "podCidr: 10.244.0.0/16,fd00:244::/48\nserviceCidr: 10.96.0.0/16,fd00:96::/108";
    let Some(mut node) = Node::start_with(config) else {
        return;
    };
    node.enter();
    // The kernel removes the gateway's IPv6 address, and refuses to add it again.
    shell("echo 1 | tee /proc/sys/net/ipv6/conf/pt*gw/disable_ipv6");
    node.wait_status("times to repair the host's network: failed to add the address");
    // The second command triggers a pass before the next retry.
    shell("echo 0 | tee /proc/sys/net/ipv6/conf/pt*gw/disable_ipv6; nft flush ruleset");
    node.wait("the repair", |node| {
        !node.status().contains("times to repair")
    });

    let said = text(&node.down().stdout);
    assert!(said.contains("leaving IP forwarding on"), "{said}");
    assert_eq!(shell("cat /proc/sys/net/ipv4/ip_forward").trim(), "1");
}
