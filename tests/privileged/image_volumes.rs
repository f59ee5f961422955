//! `image` volumes, from the pull policy to the clean-up.

use std::fs;

use nix::sys::signal::Signal;

use crate::harness::node::{Node, run, text};

const PODS: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  terminationGracePeriodSeconds: 0
  volumes:
    - {name: site, image: {reference: 'nginx:1.27'}}
    - {name: scratch, emptyDir: {}}
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, 'until rm /scratch/exit 2>/dev/null; do sleep 0.1; done']
      volumeMounts:
        - {name: site, mountPath: /site}
        - {name: site, mountPath: /part, subPath: etc}
        - {name: scratch, mountPath: /scratch}
---
apiVersion: v1
kind: Pod
metadata: {name: absent}
spec:
  volumes: [{name: site, image: {reference: 'absent:1', pullPolicy: Never}}]
  containers:
    - {name: main, image: 'busybox:1.36', volumeMounts: [{name: site, mountPath: /site}]}
";

const MAPPED: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: mapped}
spec:
  hostUsers: false
  terminationGracePeriodSeconds: 0
  restartPolicy: Never
  volumes: [{name: site, image: {reference: 'nginx:1.27'}}]
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, 'stat -c %u /site/etc /part/nginx/nginx.conf; touch /site/a 2>&1 || true']
      volumeMounts: [{name: site, mountPath: /site}, {name: site, mountPath: /part, subPath: etc}]
";

/// The output of a script in the pod; empty while it cannot run.
fn shell(node: &Node, script: &str) -> String {
    let mut exec = node.kubectl_command("exec reader -- sh -c");
    text(&exec.arg(script).output().unwrap().stdout)
}

/// The mounts of this node's image volumes. The mount table also has those of other tests.
fn volume_mounts(node: &Node) -> Vec<String> {
    let run_dir = format!(
        " {}/",
        fs::canonicalize(node.path("run")).unwrap().display()
    );
    let mounts = fs::read_to_string(format!("/proc/{}/mountinfo", node.pid())).unwrap();
    let own = mounts
        .lines()
        .filter(|line| line.contains(&run_dir) && line.contains("containers/volume."));
    own.map(str::to_owned).collect()
}

fn assert_layers_are_released(node: &Node) {
    let containers = node.path("data/agent/images/containers");
    node.wait("the layers to be released", |_| {
        fs::read_dir(&containers).unwrap().next().is_none()
    });
    assert_eq!(volume_mounts(node), [""; 0]);
}

#[test]
fn an_image_volume_is_read_only_and_outlives_its_image_and_the_agent() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_images();
    assert!(node.kubectl_stdin("apply -f -", PODS).status.success());
    node.wait_ready("pod/reader");
    let status = |node: &Node, pod: &str, path: &str| {
        let path = format!("{{.status.containerStatuses[0].{path}}}");
        node.field(&format!("pod/{pod}"), &path)
    };
    node.wait("the pull policy to apply", |node| {
        status(node, "absent", "state.waiting.reason") == "ErrImageNeverPull"
    });
    let image = status(
        &node,
        "reader",
        "volumeMounts[0].volumeStatus.image.imageRef",
    );
    assert!(
        image.starts_with("docker.io/library/nginx@sha256:"),
        "{image}"
    );
    assert_eq!(shell(&node, "ls /part"), shell(&node, "ls /site/etc"));
    let refused = shell(&node, "touch /site/a /part/a 2>&1");
    assert_eq!(refused.matches("Read-only").count(), 2, "{refused}");
    // The content of every layer.
    let read = "find /site -type f | sort | xargs cat | md5sum; ls /part/nginx";
    let content = shell(&node, read);
    assert!(content.contains("nginx.conf"), "{content}");

    run(&mut node.pintle(&["image", "rm", "nginx:1.27", "nginx:1.28"]));
    node.restart(Signal::SIGKILL);
    node.wait("the container to restart", |node| {
        shell(
            node,
            "[ -e /scratch/once ] || touch /scratch/once /scratch/exit",
        );
        status(node, "reader", "restartCount") == "1"
    });
    node.wait("the same content", |node| shell(node, read) == content);

    assert!(!volume_mounts(&node).is_empty());
    node.kubectl("delete pod reader absent");
    assert_layers_are_released(&node);
}

#[test]
fn a_pod_in_a_user_namespace_sees_the_images_owners() {
    let Some(node) = Node::start() else {
        return;
    };
    node.import_images();
    assert!(node.kubectl_stdin("apply -f -", MAPPED).status.success());
    node.wait_field("pod/mapped", "{.status.phase}", "Succeeded");
    assert_eq!(
        node.kubectl("logs mapped").trim(),
        "0\n0\ntouch: /site/a: Read-only file system"
    );
    node.kubectl("delete pod mapped");
    assert_layers_are_released(&node);
}
