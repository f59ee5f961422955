//! Invalid settings stop a start by name, before anything changes and before an agent joins.

use crate::harness::node::{Node, text};

/// A config file, and its error.
const OF_NODES: &str = r#"
nodeLabels: {disk: very fast} => nodeLabels: invalid value "very fast" of disk: a valid label must
nodeLabels: {a/b/c: d} => nodeLabels: invalid key "a/b/c":
nodeLabels: {"\e[2J": d} => nodeLabels: invalid key "\u{1b}[2J":
nodeLabels: {kubernetes.io/os: windows} => nodeLabels: a node may not give itself the label kubernetes.io/os
nodeIp: 0.0.0.0 => nodeIp (--node-ip): invalid address 0.0.0.0
nodeExternalIp: 127.0.0.1 => nodeExternalIp (--node-external-ip): invalid address 127.0.0.1
nodeIp: 224.0.0.1 => nodeIp (--node-ip): invalid address 224.0.0.1
closeInterfaces: ["eth0,eth1"] => invalid interface "eth0,eth1"
hostFirewall: drop => expected one of auto, bypass, enforce
masquerade: bpf => expected one of netfilter, ebpf
xdp: native => invalid xdp "native": expected auto, on or off
podPidsLimit: 0 => podPidsLimit: invalid value 0
podPidsLimit: 4194305 => podPidsLimit: invalid value 4194305
dns: {upstreams: ["[fe80::1]:53"]} => dns.upstreams: invalid address [fe80::1]:53: expected an interface
dns: {upstreams: ["192.0.2.53:0"]} => dns.upstreams: invalid address 192.0.2.53:0
dataPathMemory: lots => dataPathMemory:"#;
const OF_SERVERS: &str = r#"
bind: 255.255.255.255 => bind (--bind): invalid address
advertise: ff02::1 => advertise (--advertise): invalid address
raftAdvertise: 0.0.0.0 => raftAdvertise (--raft-advertise): invalid address
raftPort: 6443 => raftPort (--raft-port): invalid port 6443
podCidr: 127.0.0.0/16 => podCidr (--pod-cidr): invalid CIDR 127.0.0.0/16: it overlaps the loopback
serviceCidr: 230.0.0.0/16 => serviceCidr (--service-cidr): invalid CIDR 230.0.0.0/16
loadBalancerRanges: ["fe80::/120"] => loadBalancerRanges: invalid CIDR fe80::/120
dns: {upstreams: ["10.96.0.10:53"]} => dns.upstreams: invalid address 10.96.0.10:53"#;

#[test]
fn invalid_settings_are_refused_by_name() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    for (cases, roles) in [(OF_NODES, 2), (OF_SERVERS, 1)] {
        for case in cases.lines().skip(1) {
            let (config, wanted) = case.split_once(" => ").unwrap();
            node.configure(config);
            let commands = [node.up_command(), node.agent_command(&[])];
            for mut command in commands.into_iter().take(roles) {
                assert!(!command.status().unwrap().success(), "{config}");
                let log = node.log();
                let last = log.lines().last().unwrap();
                assert!(last.contains(wanted), "{config}: {last}");
            }
        }
    }

    // An agent whose settings are valid gets as far as to miss `--join`.
    let file = node.path("own.yaml");
    let check = |config: &str, wanted: &str| {
        std::fs::write(&file, config).unwrap();
        let mut agent = node.pintle(&["agent", "--config", file.to_str().unwrap()]);
        let error = text(&agent.output().unwrap().stderr);
        assert!(error.contains(wanted), "{config:?}: {error}");
    };
    let valid = "has not joined a cluster";
    check(
        "nodeLabels: {a.b/c: '', gpu: true, topology.kubernetes.io/zone: a}\npodPidsLimit: 1",
        valid,
    );
    check("xdp: off", valid);
    check(
        "masquerade: ebpf\npodNetwork: cni",
        "`ebpf` is not supported",
    );
    check("nodeIp: 203.0.113.9", "no interface of this host");
    check(
        "hostFirewall: enforce\npodNetwork: cni",
        "hostFirewall: `enforce` is not supported",
    );
    check("maxPods: 1\nmaxPods: 2", "`maxPods` is not allowed here");
    check(&format!("nodeName: {0}.{0}", "n".repeat(31)), valid);
    check(
        &format!("nodeName: {0}.{0}n", "n".repeat(31)),
        "nodeName (--node-name): invalid name",
    );
    for end in ["\n", "\r\n", "\r"] {
        check(
            &format!("\u{feff}# Node{end}podPidsLimit: 0{end}"),
            "podPidsLimit: invalid",
        );
        check(&format!("\u{feff}---{end}# Node{end}"), valid);
    }
    assert!(!node.path("data").exists());
    assert_eq!(node.traces(), Vec::<String>::new());
}
