//! A user's bytes arrive unchanged, or the command fails.

use std::io::Read as _;
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::json;

use crate::harness::node::{Node, text};
use crate::pod_spec;

pub fn a_binary_secret_reaches_its_variables_or_the_container_is_refused(node: &Node) {
    node.import_busybox();
    node.create(&json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "binary"}, "data": {"K": "a+TxeQ=="},
    }));
    let secret = json!([{"secretRef": {"name": "binary"}}]);
    let container = json!({"envFrom": secret, "env": [{"name": "URL", "value": "=$(K)"}]});
    pod_spec::create(node, "variables", json!({}), container);
    let script =
        r#"printf %s "$K$URL" | od -An -tx1; tr '\0' '\n' </proc/1/environ | grep -ac "^K=$K$""#;
    let printed = pod_spec::run(node, "variables", script);
    assert_eq!(printed, "6b e4 f1 79 3d 6b e4 f1 79 1");

    let container = json!({"envFrom": secret, "args": ["$(K)"]});
    pod_spec::create(node, "argument", json!({}), container);
    let mounts = json!([{"name": "v", "mountPath": "/v", "subPathExpr": "$(K)"}]);
    let volumes = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
    let container = json!({"envFrom": secret, "volumeMounts": mounts});
    pod_spec::create(node, "path", volumes, container);
    for pod in ["argument", "path"] {
        pod_spec::refused(node, pod, "expected its variables to be UTF-8");
    }
}

/// More than the socket buffers hold.
const BYTES: usize = 60_000_000;

/// Starts `kubectl run` with a dump, and reads its first byte.
fn dump(node: &Node, name: &str, flags: &str, websockets: bool) -> Child {
    let line = format!("run {name} -q --image=busybox:1.36 {flags} -- sh -c");
    let mut command = node.kubectl_command(&line);
    // Output before the attach would not reach kubectl.
    command.arg(format!(
        "until [ -e /go ]; do echo >&2; sleep 0.1; done; head -c {BYTES} /dev/zero"
    ));
    command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets.to_string());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut kubectl = command.spawn().unwrap();
    kubectl
        .stderr
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    // The container may exit before this command has.
    node.try_kubectl(&format!("exec {name} -- touch /go"));
    kubectl
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    kubectl
}

#[test]
fn a_one_shot_pod_waits_for_its_reader_and_a_detached_reader_fails() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    let waiting = [
        dump(&node, "websocket", "-i --restart=Never", true),
        dump(&node, "spdy", "--attach --restart=Never", false),
    ];
    let observer = dump(&node, "server", "--attach --restart=Always", true);
    // The other readers have paused for longer.
    let what = "the server has gone on without its observer";
    node.wait_up_to(Duration::from_mins(3), what, |node| {
        node.field("pod/server", "{.status.containerStatuses[0].restartCount}") != "0"
    });
    for kubectl in waiting {
        let out = kubectl.wait_with_output().unwrap();
        assert!(out.status.success(), "{}", text(&out.stderr));
        assert_eq!(out.stdout.len() + 1, BYTES);
    }
    let out = observer.wait_with_output().unwrap();
    let said = text(&out.stderr);
    assert_eq!(out.status.code(), Some(1), "{said}");
    assert!(said.contains("the attach was interrupted"), "{said}");
}
