//! Streams deliver every byte to a slow reader, over both transports and through a relaying server,
//! and kubectl fails when one is cut short.

use std::io::{Read as _, Write as _};
use std::process::{Child, Stdio};
use std::time::Duration;

use crate::harness::node::{Node, Start as _, cluster, lan};

/// More than the socket buffers hold.
const BYTES: usize = 10_000_000;

fn spawn(server: &Node, websockets: bool, line: &str) -> Child {
    server.enter();
    let mut command = server.kubectl_command(line);
    command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets.to_string());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.spawn().expect("kubectl starts")
}

/// Writes `input` bytes and reads at under 1 MB/s, so that kubectl pings while output is in flight.
fn transfer(name: &str, mut kubectl: Child, input: usize) {
    let mut stdin = kubectl.stdin.take().expect("a pipe");
    let writer = std::thread::spawn(move || stdin.write_all(&vec![b'x'; input]));
    let mut stdout = kubectl.stdout.take().expect("a pipe");
    let (mut buffer, mut received) = ([0; 8192], 0);
    while let read @ 1.. = stdout.read(&mut buffer).expect("output") {
        received += read;
        std::thread::park_timeout(Duration::from_nanos(1500 * read as u64));
    }
    assert_eq!(received, BYTES, "{name}");
    assert!(kubectl.wait().expect("an exit").success(), "{name}");
    writer.join().expect("the writer").expect("kubectl reads");
}

/// Starts a pod that copies its stdin to its stdout.
fn start_cat(server: &Node, name: &str) {
    let pod = serde_json::json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "nodeName": server.name(), "restartPolicy": "Never", "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main", "image": "busybox:1.36", "command": ["cat"],
                "stdin": true, "stdinOnce": true,
            }],
        },
    });
    server.create(&pod);
}

#[test]
#[ignore = "full: waits for slow readers"]
fn streams_drain_or_fail() {
    let Some(lan) = lan() else { return };
    let mut servers = cluster(&lan).servers(2).up_all();
    servers[0].import_busybox();
    for name in ["idle", "cat-true", "cat-false"] {
        start_cat(&servers[0], name);
    }
    servers[0].wait("three pods run", |first| {
        first.fields("pods", "{.items[*].status.phase}") == ["Running"; 3]
    });
    let download = format!("exec idle -- head -c {BYTES} /dev/zero");
    std::thread::scope(|scope| {
        for websockets in [true, false] {
            let attach = format!("attach -qi cat-{websockets}");
            for (via, line, input) in [
                (0, download.as_str(), 0),
                (1, download.as_str(), 0),
                (1, "exec -i idle -- cat", BYTES),
                (1, attach.as_str(), BYTES),
            ] {
                let name = format!("{line} via server {via}, WebSocket {websockets}");
                let kubectl = spawn(&servers[via], websockets, line);
                scope.spawn(move || transfer(&name, kubectl, input));
            }
        }
    });

    let mut interrupted = Vec::new();
    for server in &servers {
        for websockets in [true, false] {
            let mut kubectl = spawn(server, websockets, "exec idle -- cat /dev/zero");
            let stdout = kubectl.stdout.as_mut().expect("a pipe");
            stdout.read_exact(&mut [0]).expect("output");
            interrupted.push(kubectl);
        }
    }
    servers[0].enter();
    servers[0].signal(nix::sys::signal::Signal::SIGKILL);
    for kubectl in interrupted {
        let out = kubectl.wait_with_output().expect("an exit");
        assert_eq!(out.status.code(), Some(1));
    }
}
