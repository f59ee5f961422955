//! A pod's memory: its limits, whether the kernel or the node enforces them, and its files in memory.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::node::{Node, run};
use crate::pod_spec;

/// A command that holds this many mebibytes.
fn hold(mib: u32) -> String {
    format!("dd if=/dev/zero bs={mib}M count=1 | sleep 600")
}

/// A container that runs a script, with a limit unless that is empty.
fn container(name: &str, limit: &str, script: &str) -> Value {
    let mut container =
        json!({"name": name, "image": "busybox:1.36", "command": ["sh", "-c", script]});
    if !limit.is_empty() {
        container["resources"] =
            json!({"requests": {"memory": "16Mi"}, "limits": {"memory": limit}});
    }
    container
}

fn create(node: &Node, name: &str, mut spec: Value) {
    spec["restartPolicy"] = "Never".into();
    spec["terminationGracePeriodSeconds"] = 0.into();
    node.create(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}),
    );
}

fn exits(node: &Node, pod: &str) -> String {
    let (pod, exit) = (
        format!("pod/{pod}"),
        "{..state.terminated.reason}:{..state.terminated.exitCode}",
    );
    node.field(&pod, exit)
}

fn wait_killed(node: &Node, pod: &str) {
    node.wait(&format!("{pod} is killed"), |node| {
        exits(node, pod) == "OOMKilled:137"
    });
}

fn wait_event(node: &Node, pod: &str, reason: &str, parts: &[&str]) {
    node.wait(&format!("{pod} has {reason} with {parts:?}"), |node| {
        let events = format!("events --field-selector reason={reason},involvedObject.name={pod}");
        let messages = node.field(&events, "{.items[*].message}");
        parts.iter().all(|it| messages.contains(it))
    });
}

fn has_controller(node: &Node) -> bool {
    let controllers = fs::read_to_string(node.cgroup().join("cgroup.controllers"));
    controllers.unwrap().contains("memory")
}

/// Starts a process in a pod that outlives the exec.
fn start_in(node: &Node, pod: &str, script: &str) {
    let mut exec = node.kubectl_command(&format!("exec {pod} -- sh -c"));
    exec.arg(format!("({script}) >/dev/null 2>&1 &"))
        .output()
        .unwrap();
}

#[test]
fn only_a_container_over_its_memory_limit_is_killed() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    let single = |name, limit, script: &str| {
        create(
            &node,
            name,
            json!({"containers": [container("c", limit, script)]}),
        );
    };
    single("hog", "16Mi", &hold(40));
    // Nine processes with the same 8 MiB, and more page cache than the limit.
    let forks = "dd if=/dev/zero of=/file bs=1M count=60; x=$(head -c 8388608 /dev/zero | tr '\\0' x); \
        for _ in 1 2 3 4 5 6 7 8; do (sleep 600; :) & done; echo forked; wait";
    single("forks", "48Mi", forks);
    for name in ["later", "grown", "adopted"] {
        single(name, "16Mi", "sleep 600");
    }
    let idle = container("c", "", "sleep 600");
    let init = container("init", "16Mi", &hold(40));
    create(
        &node,
        "init",
        json!({"initContainers": [init], "containers": [idle]}),
    );
    let both = [
        container("large", "", &hold(30)),
        container("small", "", &hold(15)),
    ];
    create(
        &node,
        "shared",
        json!({"resources": {"limits": {"memory": "40Mi"}}, "containers": both}),
    );
    for pod in ["hog", "init", "shared"] {
        wait_killed(&node, pod);
    }
    node.wait_ready("pod/forks pod/later pod/grown pod/adopted");
    node.wait_output("logs forks", "forked");

    let resize = |limit: &str| {
        let resources = json!({"requests": {"memory": "16Mi"}, "limits": {"memory": limit}});
        let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        node.kubectl(&format!("patch pod grown --subresource=resize -p {patch}"));
    };
    resize("64Mi");
    node.wait("the resize", |node| {
        node.field(
            "pod/grown",
            "{.status.containerStatuses[0].resources.limits.memory}",
        ) == "64Mi"
    });
    start_in(
        &node,
        "grown",
        "dd if=/dev/zero bs=40M count=1 | { head -c 1; touch /held; sleep 600; }",
    );
    pod_spec::run(&node, "grown", "until [ -e /held ]; do sleep 0.1; done");
    resize("20Mi");
    node.wait("the refusal", |node| {
        node.field("pod/grown", "{.status.conditions[*].message}")
            .contains("below current usage")
    });

    let is_userspace = !has_controller(&node);
    if is_userspace {
        let parts = [
            "above its limit of 16Mi",
            "The node killed it",
            "userspaceOOMKill: false",
        ];
        wait_event(&node, "hog", "OOMKilling", &parts);
        wait_event(
            &node,
            "shared",
            "OOMKilling",
            &["Container large is the largest"],
        );
        // As 0.6.0 leaves a container's cgroup.
        let uid = node.field("pod/adopted", "{.metadata.uid}");
        let mut find = Command::new("find");
        find.arg(node.cgroup())
            .args(["-type", "d", "-path", &format!("*/pod{uid}*")]);
        for cgroup in run(&mut find).lines() {
            rustix::fs::removexattr(cgroup, "user.pintle.memory.max").unwrap();
        }
    }
    node.restart(Signal::SIGKILL);
    node.retry_kubectl("exec later -- true");
    start_in(&node, "later", &hold(40));
    wait_killed(&node, "later");
    if is_userspace {
        start_in(&node, "adopted", &hold(40));
        wait_event(&node, "adopted", "MemoryLimitExceeded", &["next start"]);
    }
    for pod in ["forks", "grown", "adopted"] {
        assert_eq!(pod_spec::run(&node, pod, "echo alive"), "alive");
    }
    assert_eq!(exits(&node, "shared"), "OOMKilled:137");
}

#[test]
#[ignore = "full: starts a node for one setting"]
fn with_userspace_oom_kill_off_a_container_is_only_reported() {
    let Some(node) = Node::start_with("userspaceOOMKill: false") else {
        return;
    };
    node.import_busybox();
    create(
        &node,
        "hog",
        json!({"containers": [container("c", "16Mi", &hold(40))]}),
    );
    if has_controller(&node) {
        return wait_killed(&node, "hog");
    }
    wait_event(&node, "hog", "MemoryLimitExceeded", &["It keeps running"]);
    assert_eq!(pod_spec::run(&node, "hog", "echo alive"), "alive");
}

#[test]
fn no_file_of_a_pod_is_in_the_run_directory() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    // Smaller than each volume.
    let run_dir = node.path("run/volumes");
    fs::create_dir_all(&run_dir).unwrap();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=256k,noexec", "tmpfs"])
        .arg(&run_dir));
    node.up();
    node.import_busybox();
    let apply = |letter: &str| {
        for (kind, field) in [("ConfigMap", "data"), ("Secret", "stringData")] {
            let mut object =
                json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "large"}});
            object[field] = json!({"key": letter.repeat(500_000)});
            node.kubectl_with("apply --server-side -f -", &object);
        }
    };
    apply("a");
    let volumes = json!([
        {"name": "map", "configMap": {"name": "large"}},
        {"name": "secret", "secret": {"secretName": "large"}},
    ]);
    let mounts = ["map", "secret"].map(|it| json!({"name": it, "mountPath": format!("/{it}")}));
    pod_spec::create(
        &node,
        "app",
        json!({"volumes": volumes}),
        json!({"volumeMounts": mounts}),
    );
    let read =
        |node: &Node| pod_spec::run(node, "app", "head -c 1 /map/key; head -c 1 /secret/key");
    assert_eq!(read(&node), "aa");
    pod_spec::run(
        &node,
        "app",
        "grep -E ' /secret (ramfs|tmpfs .*noswap)' /proc/mounts",
    );
    apply("b");
    node.wait("the update", |node| read(node) == "bb");

    let uid = node.field("pod/app", "{.metadata.uid}");
    let device = |path: &Path| std::os::unix::fs::MetadataExt::dev(&path.metadata().unwrap());
    let (own, sandbox) = (run_dir.join(&uid), node.path("run/pods").join(&uid));
    assert_eq!(device(&sandbox.join("state.json")), device(&own));
    assert_ne!(device(&run_dir.join("checkpoint.key")), device(&run_dir));
    let space = rustix::fs::statvfs(&run_dir).unwrap();
    assert!(space.f_blocks - space.f_bfree <= 1);
    assert!(
        node.path(&format!("data/agent/pods/{uid}/volumes/map/key"))
            .exists()
    );

    node.kubectl("delete pod app");
    node.wait("the pod's files are gone", |_| {
        !own.exists() && !sandbox.is_symlink()
    });
}
