//! The settings that `pintle import --check` writes. `cargo xtask import` tests the move.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use nix::sys::signal::Signal;

use crate::harness::node::{Node, pintle_binary, run};

const K3S: &str = r#"
flannel-iface: up0
node-ip: 198.18.0.1
node-label: [disk=ssd]
kubelet-arg: [max-pods=77, "eviction-hard=memory.available<10Mi", kube-reserved=cpu=10m]
"#;

#[test]
fn the_written_config_starts_a_server_that_listens_where_k3s_did() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    node.machine()
        .netns()
        .ip("address add 198.18.0.77/24 dev up0")
        .unwrap();
    let [k3s, out, source] = ["k3s", "out", "source.yaml"].map(|name| node.path(name));
    fs::create_dir(&k3s).unwrap();
    fs::write(
        &source,
        "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}",
    )
    .unwrap();
    for (bind, is_everywhere) in [("", true), ("bind-address: 198.18.0.1", false)] {
        fs::write(k3s.join("config.yaml"), format!("{K3S}{bind}")).unwrap();
        let mut check = Command::new(pintle_binary());
        check.args(["import", "--check", "--from"]);
        run(check
            .arg(&source)
            .arg("--k3s")
            .arg(&k3s)
            .arg("--out")
            .arg(&out));
        let written = fs::read_to_string(out.join("config.yaml")).unwrap();
        node.configure(written.split_once("---\n").unwrap().1);
        node.up();
        let shown = "{.spec.podCIDR} {.status.capacity.pods} {.metadata.labels.disk}";
        assert_eq!(node.field("node/node1", shown), "10.42.0.0/24 77 ssd");
        assert!(TcpStream::connect("198.18.0.1:6443").is_ok());
        assert_eq!(
            TcpStream::connect("198.18.0.77:6443").is_ok(),
            is_everywhere
        );
        node.signal(Signal::SIGTERM);
    }
    node.take_down();
}
