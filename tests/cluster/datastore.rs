//! Servers that share an etcd which somebody else operates: Debian's, on the first one's machine.

use std::process::{Child, Command, Stdio};

use crate::harness::node::{Node, etcd, lan};
use crate::joining::says;
use crate::servers::{endpoints, refused};
use crate::streams::{reach, start_pod};

const CONFIG: &str = "datastore: etcd://198.18.0.1:2379\n";

struct Etcd(Child);

impl Etcd {
    fn start(machine: &Node) -> Self {
        let clients = "http://198.18.0.1:2379";
        let child = Command::new(etcd())
            .arg("--data-dir")
            .arg(machine.path("etcd"))
            .args(["--listen-client-urls", clients])
            .args(["--advertise-client-urls", clients])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Self(child.expect("etcd starts"))
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _killed = self.0.kill();
        let _ended = self.0.wait();
    }
}

#[test]
#[ignore = "full: outlasts the timeout for etcd"]
fn a_server_restarts_without_its_etcd() {
    let Some(lan) = lan() else { return };
    let mut server = Node::prepare_server(&lan, 1, CONFIG);
    let etcd = Etcd::start(&server);
    server.up();
    server.signal(nix::sys::signal::Signal::SIGKILL);
    drop(etcd);
    server.launch(server.up_command());
    crate::restarts::reports(&server, "waiting for etcd://");
    server.wait("a second attempt", |server| {
        server
            .log()
            .contains("failed to start the control plane; retrying")
    });
    let _etcd = Etcd::start(&server);
    crate::restarts::recovers(&server);
}

#[test]
#[ignore = "full: two servers, with pods"]
fn two_servers_share_an_etcd() {
    if Command::new(etcd()).arg("--version").output().is_err() {
        pintle_needs::skip("needs etcd (Debian: etcd-server)");
        return;
    }
    let Some(lan) = lan() else { return };
    let mut first = Node::prepare_server(&lan, 1, CONFIG);
    let _etcd = Etcd::start(&first);
    first.up();
    let mut second = Node::prepare_server(&lan, 2, CONFIG);

    // What joining would refuse is refused here, and leaves nothing behind.
    let kubeconfig = second.path("kubeconfig").display().to_string();
    for (name, bind, want) in [
        (
            "server1",
            "198.18.0.2",
            "the node name \"server1\" is taken",
        ),
        ("server2", "127.0.0.1", "--bind 127.0.0.1: "),
    ] {
        let mut up = second.pintle(&["up", "--node-name", name, "--bind", bind]);
        up.args(["--datastore", "etcd://198.18.0.1:2379"]);
        up.args(["--kubeconfig", &kubeconfig]);
        says(&refused(up), want);
        assert!(!second.path("data/control-plane").exists(), "{name} {bind}");
    }
    second.up();
    second.wait("two endpoints", |second| {
        endpoints(second) == ["198.18.0.1", "198.18.0.2"]
    });

    let servers = [first, second];
    for server in &servers {
        server.enter();
        server.import_busybox();
        start_pod(server);
    }
    servers[0].wait("two pods run", |_| {
        servers[0].enter();
        servers[0].fields("pods", "{.items[*].status.phase}") == ["Running"; 2]
    });
    for by in &servers {
        by.enter();
        for of in &servers {
            reach(by, of.name());
        }
    }
}
