//! Secrets and certificates as an operator sees them: files on disk, `pintle secrets`, status, metrics.

use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;

use crate::harness::node::{Node, run, text};

const PASSWORD: &str = "correct-horse-battery";
const POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: login, secret: {secretName: login}}]
  containers:
    - name: main
      image: busybox:1.36
      command: [sleep, '3600']
      envFrom: [{secretRef: {name: login}}]
      volumeMounts: [{name: login, mountPath: /login}]
";

/// The node's files that hold the password, except those on the tmpfs of the volumes.
fn files_with_password(node: &Node) -> String {
    let mut grep = Command::new("grep");
    grep.args(["-rlsF", "--exclude-dir=images", "--exclude-dir=volumes"]);
    grep.args(["--exclude-dir=rootfs", "--devices=skip"]);
    grep.args(["-e", PASSWORD, "-e", &STANDARD.encode(PASSWORD)]);
    let found = grep.arg(node.path("data")).arg(node.path("run")).output();
    text(&found.unwrap().stdout)
}

#[test]
fn no_file_holds_a_secret_and_expiry_is_shown() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    node.kubectl(&format!(
        "create secret generic login --from-literal=password={PASSWORD}"
    ));
    let before = node.field("secret/login", "{.metadata.resourceVersion}");
    assert!(node.kubectl_stdin("apply -f -", POD).status.success());
    node.wait_ready("pod/reader");
    let rotated = run(&mut node.pintle(&["secrets", "rotate"]));
    assert!(rotated.contains("0 in plain text, 0 still"), "{rotated}");
    assert_eq!(files_with_password(&node), "");

    node.restart(Signal::SIGKILL);
    node.wait("the pod has its Secret", |node| {
        let mut exec = node.kubectl_command("exec reader -- sh -c");
        let read = exec.arg("echo $password; cat /login/password").output();
        text(&read.unwrap().stdout) == format!("{PASSWORD}\n{PASSWORD}")
    });
    // Revisions from before the restart are read from the store, under the former key.
    for query in ["resourceVersionMatch=Exact", "watch=1&timeoutSeconds=1"] {
        let path = "/api/v1/namespaces/default/secrets";
        let old = node.kubectl(&format!(
            "get --raw {path}?resourceVersion={before}&{query}"
        ));
        assert!(old.contains(&STANDARD.encode(PASSWORD)), "{query}: {old}");
    }

    let status = run(&mut node.pintle(&["status"]));
    for words in ["expire: serving 2", "expires 2", "encrypted with key"] {
        assert!(status.contains(words), "no {words} in\n{status}");
    }
    for (path, name) in [("", "admin"), ("/api/v1/nodes/node1/proxy", "node")] {
        let page = node.kubectl(&format!("get --raw {path}/metrics"));
        let series =
            format!("pintle_certificate_expiration_timestamp_seconds{{certificate=\"{name}\"}}");
        assert!(page.contains(&series), "{page}");
    }

    run(&mut node.pintle(&["secrets", "decrypt"]));
    let found = files_with_password(&node);
    assert!(found.contains("control-plane/wal"), "{found}");
    assert!(!found.contains("data/agent"), "{found}");
}
