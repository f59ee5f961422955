//! Graceful node shutdown, with a stand-in for systemd. tests/vm/systemd/guest.sh has the real one.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;

use nix::sys::signal::Signal;
use serde_json::json;

use crate::eviction::{TARGET, pod};
use crate::harness::node::Node;

/// Starts the node on a machine for which `systemctl is-system-running` prints `state`.
fn up(node: &mut Node, state: &str) {
    let (bin, systemctl) = (node.path("bin"), node.path("bin/systemctl"));
    fs::create_dir_all(&bin).unwrap();
    fs::write(&systemctl, format!("#!/bin/sh\necho {state}\n")).unwrap();
    fs::set_permissions(systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let mut command = node.up_command();
    command.env("PATH", path);
    command.env("NOTIFY_SOCKET", node.path("notify"));
    node.start_command(command);
}

#[test]
fn a_shutdown_stops_pods_by_priority_and_a_restart_does_not() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    let systemd = UnixDatagram::bind(node.path("notify")).unwrap();
    systemd.set_nonblocking(true).unwrap();
    up(&mut node, "running");
    node.import_busybox();
    let journal = node.path("journal");
    fs::write(&journal, "").unwrap();
    let read = || fs::read_to_string(&journal).unwrap().replace('\n', " ");
    for (name, class) in [("db", ""), ("critical", "system-cluster-critical")] {
        let trap = format!("trap 'sleep 0.5; echo {name}-term >>/j; exit' TERM; echo start >>/j");
        let mut pod = pod(name, &trap);
        let hook = json!(["sh", "-c", format!("echo {name}-hook >>/j")]);
        let spec = &mut pod["spec"];
        spec["priorityClassName"] = class.into();
        spec["volumes"] = json!([{"name": "j", "hostPath": {"path": journal}}]);
        spec["containers"][0]["volumeMounts"] = json!([{"name": "j", "mountPath": "/j"}]);
        spec["containers"][0]["lifecycle"] = json!({"preStop": {"exec": {"command": hook}}});
        node.apply(&pod);
    }
    let wait_running = |node: &Node, restarts: &str| {
        let path = "{.items[*].status.containerStatuses[?(@.ready==true)].restartCount}";
        node.wait("both pods to run", |node| {
            read() == "start start " && node.fields("pods", path) == [restarts; 2]
        });
    };
    let shut_down = |node: &mut Node| {
        node.signal(Signal::SIGTERM);
        assert_eq!(
            read(),
            "start start db-hook db-term critical-hook critical-term "
        );
        let processes = node.processes();
        let has_shim = processes.iter().any(|line| line.contains(" shim "));
        assert!(!has_shim, "{processes:?}");
        fs::write(&journal, "").unwrap();
    };
    wait_running(&node, "0");
    node.signal(Signal::SIGTERM);
    up(&mut node, "stopping");
    wait_running(&node, "0");

    shut_down(&mut node);
    let mut buffer = [0; 512];
    let mut messages = std::iter::from_fn(|| {
        let length = systemd.recv(&mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
    });
    assert!(messages.any(|message| message.contains("\nEXTEND_TIMEOUT_USEC=")));
    node.configure("shutdownGracePeriod: 30s\nshutdownGracePeriodCriticalPods: 10s");
    up(&mut node, "stopping");
    wait_running(&node, "1");

    shut_down(&mut node);
    up(&mut node, "running");
    for pod in ["pod/db", "pod/critical"] {
        let status = node.field(
            pod,
            &format!("{{.status.phase}}/{{.status.reason}}/{TARGET}"),
        );
        assert_eq!(status, "Failed/Terminated/TerminationByKubelet");
    }
    let events = node.fields("events", "{.items[*].reason}");
    assert!(events.iter().any(|it| it == "NodeNotReady"), "{events:?}");
}
