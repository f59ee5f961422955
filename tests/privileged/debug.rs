//! `kubectl debug` on a pod, on a copy of it and on the node.

use std::io::Write;
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use serde_json::json;

use crate::harness::node::{Node, text};

const DEBUG: &str = "debug --quiet --image=busybox:1.36";

/// A node with a running pod `app`, which has a claim that it does not mount.
fn start() -> Option<Node> {
    if !pintle_needs::programs(&["script"]) {
        return None;
    }
    let node = Node::start()?;

    node.import_busybox();
    node.wait_output("get storageclass", "local (default)");
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "dumps"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Mi"}}},
    });
    let script = "echo private >/marker; exec sleep 777";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "dumps", "persistentVolumeClaim": {"claimName": "dumps"}}],
            "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script]}],
        },
    });
    node.apply(&format!("{claim}\n{pod}"));
    node.wait_ready("pod/app");
    Some(node)
}

/// Runs `kubectl debug` with a script, and returns the log of the container `name` in `pod` once that has ended.
fn debug(node: &Node, arguments: &str, (pod, name): (&str, &str), script: &str) -> String {
    let mut command = node.kubectl_command(&format!("{DEBUG} -c {name} {arguments} -- sh -ec"));
    let out = command.arg(script).output().unwrap();
    assert!(out.status.success(), "{}", text(&out.stderr));
    node.wait(&format!("{name} has ended"), |node| {
        state(node, pod, name).contains("terminated")
    });
    let log = node.kubectl(&format!("logs {pod} -c {name}"));
    log.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn state(node: &Node, pod: &str, name: &str) -> String {
    let of = |list| format!(r#"{{.status.{list}[?(@.name=="{name}")].state}}"#);
    let path = of("ephemeralContainerStatuses") + &of("containerStatuses");
    node.field(&format!("pod/{pod}"), &path)
}

/// Types a line into `kubectl debug -it` on a terminal, and returns what that shows.
fn interact(node: &Node, arguments: &str, line: &str) -> String {
    let kubectl = node.kubectl_command(&format!("{DEBUG} -it {arguments} -- sh"));
    let words = [kubectl.get_program()]
        .into_iter()
        .chain(kubectl.get_args());
    let words: Vec<_> = words.map(|word| format!("'{}'", word.display())).collect();
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &words.join(" "), "/dev/null"]);
    let mut child = (script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();
    // Open until the shell has exited.
    let mut keyboard = child.stdin.take().unwrap();
    writeln!(keyboard, "{line}; exit").unwrap();
    text(&child.wait_with_output().unwrap().stdout)
}

#[test]
fn ephemeral_containers_see_their_target_and_end_with_the_pod() {
    let Some(mut node) = start() else { return };
    let script = "cat /proc/1/root/marker; tr '\\0' ' ' </proc/1/cmdline; hostname; exit 3";
    let log = debug(
        &node,
        "app --target=main --profile=general",
        ("app", "once"),
        script,
    );
    assert_eq!(log, "private sleep 777 app");
    let script = "cat /proc/1/comm; ip link set lo mtu 1400; cat /sys/class/net/lo/mtu";
    assert_eq!(
        debug(&node, "app --profile=netadmin", ("app", "net"), script),
        "sh 1400"
    );
    let script = "mount -t tmpfs none /tmp; echo mounted";
    assert_eq!(
        debug(&node, "app --profile=sysadmin", ("app", "admin"), script),
        "mounted"
    );

    // Neither the Secret nor the volume was on the node before.
    node.kubectl("create secret generic tools --from-literal=KEY=value");
    let custom = json!({
        "envFrom": [{"secretRef": {"name": "tools"}}],
        "volumeMounts": [{"name": "dumps", "mountPath": "/dumps"}],
        "securityContext": {"runAsUser": 1000},
    });
    std::fs::write(node.path("custom.json"), custom.to_string()).unwrap();
    let arguments = format!(
        "app --profile=restricted --custom={}",
        node.path("custom.json").display()
    );
    let script = "echo $KEY; id -u; grep -c ' /dumps ' /proc/mounts";
    assert_eq!(
        debug(&node, &arguments, ("app", "custom"), script),
        "value 1000 1"
    );

    let shown = interact(
        &node,
        "app --target=main --profile=general",
        "test -t 0 && echo $((6 * 7))x",
    );
    assert!(shown.contains("42x"), "{shown}");

    node.kubectl(&format!(
        "{DEBUG} app -c stays --target=main --profile=baseline -- sleep 600"
    ));
    node.wait("it runs", |node| {
        state(node, "app", "stays").contains("running")
    });
    let statuses = "{.status.containerStatuses}{.status.ephemeralContainerStatuses}";
    let before = node.field("pod/app", statuses);
    node.restart(Signal::SIGKILL);
    node.wait("exec works again", |node| {
        let out = node.try_kubectl("exec app -c stays -- cat /proc/1/root/marker");
        text(&out.stdout) == "private\n"
    });
    assert_eq!(node.field("pod/app", statuses), before);
    assert!(state(&node, "app", "once").contains(r#""exitCode":3"#));
    assert!(node.kubectl("get pod app").contains("1/1     Running   0"));

    let uid = node.field("pod/app", "{.metadata.uid}");
    let is_left = |node: &Node| node.traces().iter().any(|it| it.contains(&uid));
    assert!(is_left(&node));
    node.kubectl("delete pod app");
    node.wait("nothing is left of the pod", |node| !is_left(node));
}

#[test]
fn a_copy_of_a_pod_and_the_node_can_be_debugged() {
    let Some(node) = start() else { return };
    let script = "until ps | grep -q 'sleep 77[7]'; do sleep 0.1; done; hostname";
    let arguments = "app --copy-to=copy --share-processes --profile=general";
    let mut command = node.kubectl_command(&format!("{DEBUG} -c tools {arguments} -- sh -ec"));
    assert!(
        command
            .arg(format!("{script}; sleep 600"))
            .status()
            .unwrap()
            .success()
    );
    node.wait("the copy shows its processes", |node| {
        text(&node.try_kubectl("logs copy -c tools").stdout) == "copy\n"
    });

    let (file, pid) = (node.path("marker"), node.pid());
    std::fs::write(&file, "on-the-host").unwrap();
    let line = format!(
        "echo $(cat /host{}) $(grep -c ^Pid: /proc/{pid}/status)",
        file.display()
    );
    for profile in ["general", "sysadmin"] {
        let shown = interact(
            &node,
            &format!("node/{} --profile={profile}", node.name()),
            &line,
        );
        assert!(shown.contains("on-the-host 1"), "{shown}");
    }
}
