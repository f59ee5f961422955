//! Logs, commands and ports of every pod through every server, whichever of them the pod's node is
//! connected to.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Stdio};

use crate::harness::http;
use crate::harness::node::{Node, Start as _, busybox_pod, cluster, lan, text};
use crate::servers::vote;

/// More than fits into the buffers on the way.
const LARGE: usize = 8 << 20;

/// A pod on the server's node that writes five lines a second and serves a page.
pub(crate) fn start_pod(server: &Node) {
    let name = server.name();
    let work = format!(
        "echo hello from {name}; mkdir /www; echo page of {name} > /www/index.html; \
         httpd -p 80 -h /www; while sleep 0.2; do echo tick; done"
    );
    let metadata = serde_json::json!({"name": format!("on-{name}")});
    let pod = busybox_pod(&metadata, name, &work);
    server.create(&pod);
}

/// A kubectl that runs until this ends.
struct Running(Child);

impl Running {
    /// Starts it on the node the thread is on, and gives the first line that it prints.
    fn start(server: &Node, line: &str) -> (Self, String) {
        let mut command = server.kubectl_command(line);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("kubectl");
        let mut out = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut first = String::new();
        out.read_line(&mut first).expect("a line");
        // Goes on being read: kubectl ends when it cannot write.
        std::thread::spawn(move || out.lines().for_each(drop));
        (Self(child), first)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _killed = self.0.kill();
        let _ended = self.0.wait();
    }
}

/// All that can be done with the pod on the node of the server `of`, through the server `by`.
pub(crate) fn reach(by: &Node, of: &str) {
    let pod = format!("on-{of}");
    let log = by.kubectl(&format!("logs {pod}"));
    assert!(log.starts_with(&format!("hello from {of}\n")), "{log}");
    for follow in ["logs -f --tail=0", "attach"] {
        let (_running, line) = Running::start(by, &format!("{follow} {pod}"));
        assert_eq!(line, "tick\n", "{follow} {pod}");
    }

    let failed = by.try_kubectl(&format!("exec {pod} -- false"));
    assert_eq!(failed.status.code(), Some(1), "{}", text(&failed.stderr));
    let large = "x".repeat(LARGE);
    // The command ends only when its input does.
    let counted = by.kubectl_stdin(&format!("exec -i {pod} -- wc -c"), &large);
    assert_eq!(text(&counted.stdout).trim(), LARGE.to_string());
    let read = by.kubectl(&format!("exec {pod} -- head -c {LARGE} /dev/zero"));
    assert_eq!(read.len(), LARGE);

    let (_running, line) = Running::start(by, &format!("port-forward {pod} :80"));
    // "Forwarding from 127.0.0.1:PORT -> 80"
    let address = line.split(' ').nth(2).and_then(|word| word.parse().ok());
    let address: SocketAddr = address.unwrap_or_else(|| panic!("{line:?} has no address"));
    let page = http::get(address).expect("a page");
    assert!(page.contains(&format!("page of {of}")), "{page}");
}

#[test]
#[ignore = "full: every kind of stream through each of three servers"]
fn every_server_reaches_every_pod() {
    let Some(lan) = lan() else { return };
    let mut servers = cluster(&lan).servers(3).up_all();
    for server in &servers {
        server.enter();
        server.import_busybox();
        start_pod(server);
    }
    servers[0].enter();
    servers[0].wait("every server votes", |first| vote(first, 3));
    servers[0].wait("three pods run", |first| {
        first.fields("pods", "{.items[*].status.phase}") == ["Running"; 3]
    });
    for by in &servers {
        by.enter();
        for of in &servers {
            reach(by, of.name());
        }
    }

    // Without the server of its node there is no way to a pod, and kubectl is told so.
    let mut lost = servers.remove(2);
    lost.enter();
    lost.lose_power();
    servers[0].enter();
    let words = servers[0].kubectl_fails("logs on-server3");
    assert!(
        words.contains("node \"server3\" is not connected"),
        "{words}"
    );
}
