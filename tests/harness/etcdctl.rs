//! etcd's own client, `etcdctl` 3.4 or 3.5, with the administrator's certificate.

use std::fs;
use std::process::{Command, Stdio};

use super::node::Node;

/// Whether there is one; prints why a test is skipped.
pub fn is_there() -> bool {
    pintle_needs::programs(&["etcdctl"])
}

/// `etcdctl` for a server at this URL, with the [`credentials`] of the node; the line's words are
/// split at spaces, and `''` is the empty one.
pub fn etcdctl(node: &Node, url: &str, line: &str) -> Command {
    // A client that waits for what never comes fails instead.
    let mut command = Command::new("timeout");
    command.args(["60", "etcdctl"]).env("ETCDCTL_API", "3");
    command.args(["--endpoints", url]);
    for (flag, file) in [("--cacert", "ca"), ("--cert", "cert"), ("--key", "key")] {
        command.arg(flag).arg(node.path(file));
    }
    let words = line.split(' ').filter(|word| !word.is_empty());
    command.args(words.map(|word| word.trim_matches('\'')));
    command.stdin(Stdio::null());
    command
}

/// Writes CA, certificate and key of the node's kubeconfig where [`etcdctl`] looks for them.
pub fn credentials(node: &Node) {
    for (field, file) in [
        ("clusters[0].cluster.certificate-authority-data", "ca"),
        ("users[0].user.client-certificate-data", "cert"),
        ("users[0].user.client-key-data", "key"),
    ] {
        let path = format!("config view --raw -o jsonpath={{.{field}}}");
        let encoded = node.path("encoded");
        fs::write(&encoded, node.kubectl(&path)).expect("written");
        let decoded = Command::new("base64").arg("-d").arg(encoded).output();
        fs::write(node.path(file), decoded.expect("base64 runs").stdout).expect("written");
    }
}
