//! What privileged node agents, such as KubeVirt's handler and Rook's jobs, see of other pods and do to them.

use std::fs::{self, File};
use std::os::unix::fs::FileTypeExt;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};

use crate::harness::node::{Node, run, text};
use crate::pod_spec;

/// A node with private mounts, whose run directory is `noexec` as on Debian.
fn start() -> Option<Node> {
    let mut node = Node::prepare("")?;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run(Command::new("mount").args(["--make-rprivate", "/"]));
    let memory = node.path("run/volumes");
    fs::create_dir_all(&memory).unwrap();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "nodev,noexec,nosuid", "tmpfs"])
        .arg(memory));
    node.up();
    node.import_busybox();
    Some(node)
}

fn agent(node: &Node, name: &str, mut mount: Value, privileged: bool) {
    (mount["name"], mount["mountPath"]) = ("pods".into(), "/pods".into());
    pod_spec::create(
        node,
        name,
        json!({"volumes": [{"name": "pods", "hostPath": {"path": "/var/lib/kubelet/pods"}}]}),
        json!({"volumeMounts": [mount], "securityContext": {"privileged": privileged}}),
    );
    pod_spec::run(node, name, "true");
}

#[test]
fn a_node_agent_sees_a_pod_as_under_the_kubelet_and_runc() {
    if !pintle_needs::programs(&["bpftool"]) {
        return;
    }
    let Some(node) = start() else { return };
    agent(&node, "handler", json!({}), false);
    agent(&node, "reader", json!({"readOnly": true}), false);
    agent(
        &node,
        "mounter",
        json!({"mountPropagation": "Bidirectional"}),
        true,
    );
    node.apply(&json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "script"}, "data": {"run": "#!/bin/sh\necho ran"},
    }));
    let profile = node.path("data/kubelet/seccomp/vm.json");
    fs::create_dir_all(profile.parent().unwrap()).unwrap();
    let syscalls = json!([{"names": ["chroot"], "action": "SCMP_ACT_ERRNO"}]);
    let rules = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": syscalls});
    fs::write(profile, rules.to_string()).unwrap();
    let volumes = json!([
        {"name": "sockets", "emptyDir": {}},
        {"name": "memory", "emptyDir": {"medium": "Memory"}},
        {"name": "script", "configMap": {"name": "script", "defaultMode": 0o755}},
    ]);
    let mounts = json!([
        {"name": "sockets", "mountPath": "/sockets", "mountPropagation": "HostToContainer"},
        {"name": "memory", "mountPath": "/memory"},
        {"name": "script", "mountPath": "/script"},
        {"name": "script", "mountPath": "/alone", "subPath": "run"},
    ]);
    let security = json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "vm.json"}});
    let container = json!({"volumeMounts": mounts, "securityContext": security});
    pod_spec::create(&node, "vm", json!({"volumes": volumes}), container);
    let vm = |script| pod_spec::run(&node, "vm", script);
    assert_eq!(vm("echo vm >/sockets/file; /script/run; /alone"), "ran ran");
    assert_eq!(vm("chroot / true 2>/dev/null || echo denied"), "denied");

    // A device node works in memory, but only if the filter allows the device.
    assert_eq!(
        vm("cp -a /dev/zero /memory; head -c 3 /memory/zero | wc -c"),
        "3"
    );
    let kmsg = "mknod /memory/kmsg c 1 11; (: </memory/kmsg) 2>&1 || true";
    assert!(vm(kmsg).contains("not permitted"));

    let uid = node.field("pod/vm", "{.metadata.uid}");
    let sockets = format!("/pods/{uid}/volumes/kubernetes.io~empty-dir/sockets");
    assert_eq!(
        pod_spec::run(&node, "handler", &format!("cat {sockets}/file")),
        "vm"
    );
    let hot_plug =
        format!("cd {sockets}; mkdir disk; mount -t tmpfs none disk; echo new >disk/file");
    pod_spec::run(&node, "mounter", &hot_plug);
    assert_eq!(vm("cat /sockets/disk/file"), "new");
    pod_spec::run(&node, "mounter", &format!("umount {sockets}/disk"));

    // A read-only mount gains no writable ones, and its owner is told what it lacks.
    let write = node.try_kubectl(&format!("exec reader -- touch {sockets}/other"));
    assert!(text(&write.stderr).contains("Read-only"), "{write:?}");
    node.wait("the warning", |node| {
        let events = "events --field-selector involvedObject.name=reader";
        node.field(events, "{..message}")
            .contains("set mountPropagation")
    });

    let id = node.field("pod/vm", "{.status.containerStatuses[0].containerID}");
    let root = format!("{}-kubepods", node.pins().file_name().unwrap().display());
    let leaf = format!("besteffort/pod{uid}/{}", id.trim_start_matches("pintle://"));
    let cgroup = node.cgroup().join(root).join(leaf);
    let filters = run(Command::new("bpftool")
        .args(["--json", "cgroup", "show"])
        .arg(cgroup));
    let filters: Value = serde_json::from_str(&filters).unwrap();
    assert_eq!(filters[0]["attach_flags"], "multi", "{filters}");
}

#[test]
fn a_device_path_inside_a_volume_is_created_in_that_volume() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}]}});
    let file = node.path("disk");
    File::create(&file).unwrap().set_len(1 << 20).unwrap();
    let device = LoopDevice(run(Command::new("losetup")
        .args(["--find", "--show"])
        .arg(file)));
    let common =
        json!({"accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "storageClassName": ""});
    let (mut volume, mut claim) = (common.clone(), common);
    volume["capacity"] = json!({"storage": "1Mi"});
    (volume["local"], volume["nodeAffinity"]) = (json!({"path": device.0.trim()}), affinity);
    claim["resources"] = json!({"requests": {"storage": "1Mi"}});
    for (kind, spec) in [
        ("PersistentVolume", volume),
        ("PersistentVolumeClaim", claim),
    ] {
        node.create(
            &json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "disk"}, "spec": spec}),
        );
    }
    let volumes = json!([{"name": "hotplug", "emptyDir": {}}, {"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}]);
    let container = json!({
        "volumeMounts": [{"name": "hotplug", "mountPath": "/path"}],
        "volumeDevices": [{"name": "disk", "devicePath": "/path/disk/id"}],
    });
    pod_spec::create(&node, "attachment", json!({"volumes": volumes}), container);
    assert_eq!(
        pod_spec::run(&node, "attachment", "wc -c </path/disk/id"),
        "1048576"
    );
    let uid = node.field("pod/attachment", "{.metadata.uid}");
    let on_host = node.path(&format!(
        "data/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/hotplug"
    ));
    let found = fs::metadata(on_host.join("disk/id")).unwrap();
    assert!(found.file_type().is_block_device());

    // The pod replaces the directory with a symlink, and its container restarts.
    let marker = node.path("marker");
    fs::create_dir(&marker).unwrap();
    let swap = format!("rm -r /path/disk; ln -s {} /path/disk", marker.display());
    pod_spec::run(&node, "attachment", &swap);
    pod_spec::kill(&node, &uid);
    node.wait_field_contains("pod/attachment", "{..message}", "create /path/disk/id");
    assert_eq!(fs::read_dir(marker).unwrap().count(), 0);
    node.kubectl("delete pod attachment");
}

struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        drop(
            Command::new("losetup")
                .args(["--detach", self.0.trim()])
                .status(),
        );
    }
}
