//! `pintle check` before the first start, on unfit machines and beside a running node.

use std::fs;
use std::io::ErrorKind;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixListener;
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::harness::node::{Node, run, text};

pub struct Report(Value);

impl Report {
    /// Runs a `pintle check`, whose exit code must follow from its output.
    pub fn of(command: &mut Command) -> Self {
        let output = command.args(["-o", "json"]).output().unwrap();
        let stderr = text(&output.stderr);
        let report: Value = serde_json::from_slice(&output.stdout).expect(&stderr);
        let mut checks = report["checks"].as_array().unwrap().iter();
        let fails = checks.any(|it| it["health"] == "failed" || it["detail"] == "needs root");
        assert_eq!(output.status.code(), Some(i32::from(fails)), "{report:#}");
        Self(report)
    }

    /// Asserts a line's health and a part of its detail, and returns its hint.
    #[track_caller]
    pub fn has(&self, name: &str, health: &str, detail: &str) -> &str {
        let mut checks = self.0["checks"].as_array().unwrap().iter();
        let line = checks.find(|it| it["name"] == name).unwrap_or(&Value::Null);
        assert!(
            line["health"] == health && line["detail"].as_str().unwrap().contains(detail),
            "expected {name} to be {health} with {detail:?}: {:#}",
            self.0
        );
        line["hint"].as_str().unwrap()
    }
}

fn check(node: &Node, flags: &str) -> Report {
    Report::of(node.pintle(&["check"]).args(flags.split_whitespace()))
}

fn shell(node: &Node, script: &str) -> String {
    run(node.machine().command("sh").args(["-ec", script]))
}

#[test]
fn it_changes_nothing_and_knows_a_running_node() {
    let Some(mut node) = Node::prepare("kubeletPort: 10250") else {
        return;
    };
    let (config, socket) = (node.path("check.yaml"), node.path("dog"));
    let watchdog = UnixListener::bind(&socket).unwrap();
    watchdog.set_nonblocking(true).unwrap();
    let settings = format!("fencing: true\nwatchdogDevice: {}\n", socket.display());
    fs::write(&config, settings).unwrap();
    let list = format!(
        "find {} -printf '%p %T@\\n'; nft list ruleset; cat /proc/sys/net/ipv4/ip_forward",
        node.path("").display()
    );
    let before = (shell(&node, &list), node.traces());
    let report = check(&node, &format!("--config {}", config.display()));
    assert_eq!((shell(&node, &list), node.traces()), before);
    for name in [
        "settings",
        "kernel",
        "programs",
        "masquerade",
        "vxlan",
        "cgroups",
        "CIDRs",
        "XDP",
        "firewall",
        "clock",
    ] {
        report.has(name, "ok", "");
    }
    report.has(
        "ports",
        "ok",
        "free: TCP 6443, TCP 2380, UDP 8472, UDP 8474",
    );
    report.has("watchdog", "unknown", "is a socket");
    assert_eq!(watchdog.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    node.up();
    let report = check(&node, "");
    assert_eq!(report.0["running"], true);
    report.has("settings", "ok", "server node1");
    report.has("ports", "ok", "held by Pintle: TCP 6443, TCP 10250");
    report.has("CIDRs", "ok", "");
    check(&node, "--role=agent").has("settings", "failed", "already a server");
    node.signal(Signal::SIGTERM);
    let report = check(&node, "");
    report.has("settings", "ok", "has started here before");
    report.has("ports", "ok", "free: TCP 6443");
}

#[test]
fn a_start_prints_the_harmful_checks_with_their_hints() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    let _vxlan = UdpSocket::bind("0.0.0.0:8472").unwrap();
    shell(&node, "iptables-nft -A INPUT -p udp --dport 53 -j DROP");
    let report = check(&node, "");
    let hint = report.has("firewall", "degraded", "pod DNS is dropped");
    node.up();
    node.wait("the end of the start", |node| {
        node.log().contains("node is Ready")
    });
    let log = node.log();
    for words in ["pod DNS is dropped", hint, "UDP 8472 (VXLAN) is in use by"] {
        assert!(log.contains(words), "{words}: {log}");
    }
    assert!(!log.contains("CIDRs: "), "{log}");
}

#[test]
fn it_names_each_fault_and_its_hints_open_the_firewall() {
    let Some(node) = Node::prepare("") else {
        return;
    };
    if !pintle_needs::programs(&["iptables"]) {
        return;
    }
    let _api = TcpListener::bind("0.0.0.0:6443").unwrap();
    let _vxlan = UdpSocket::bind("0.0.0.0:8472").unwrap();
    shell(
        &node,
        "iptables-nft -P FORWARD DROP; iptables-nft -P INPUT DROP",
    );
    let disk = node.machine().disk();
    disk.use_tmpfs(4).unwrap();
    disk.fill().unwrap();
    let config = node.path("check.yaml");
    fs::write(&config, "fencing: true\nbind: 198.18.0.1\n").unwrap();
    let config = format!("--config {}", config.display());

    let report = check(&node, &format!("{config} --service-cidr 198.18.0.0/16"));
    report.has("ports", "failed", "TCP 6443 (port) is in use by");
    report.has("ports", "failed", &format!("(pid {})", std::process::id()));
    report.has("CIDRs", "failed", "198.18.0.1/24");
    report.has("file system", "failed", "nodefs.available");
    report.has("disk", "failed", "No space left");
    report.has("watchdog", "degraded", "never be fenced");
    shell(
        &node,
        report.has("firewall", "degraded", "pod DNS is dropped"),
    );
    shell(
        &node,
        report.has("firewall ports", "degraded", "TCP 2380 from 198.18.0.2"),
    );
    disk.free().unwrap();

    let report = check(&node, "--role=agent");
    report.has("ports", "degraded", "UDP 8472 (VXLAN) is in use by");
    report.has("file system", "degraded", "a reboot loses");
    report.has("firewall", "ok", "");
    report.has("firewall ports", "ok", "");
    report.has("CIDRs", "unknown", "after the join");
    report.has("watchdog", "unknown", "only if the cluster has fencing");

    let report = check(&node, "--port 7443 --node-ip 198.18.0.77");
    report.has("ports", "degraded", "free: TCP 7443");
    report.has("address", "failed", "198.18.0.77");
    check(&node, "--role=agent --port 7443").has("settings", "failed", "invalid flags");
    check(&node, "--role=agent --join 198.18.0.2:port").has("settings", "failed", "invalid --join");
}
