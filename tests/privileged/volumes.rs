//! `local`, `hostPath` and `nfs` volumes, block devices and mount propagation, through crashes.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::node::{Node, run, text};

/// A node that has not started, in a mount namespace whose mounts are all private.
pub fn prepare() -> Option<Node> {
    let node = Node::prepare("")?;
    unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace");
    run(Command::new("mount").args(["--make-rprivate", "/"]));
    Some(node)
}

fn start() -> Option<Node> {
    let mut node = prepare()?;
    node.up();
    node.import_busybox();
    Some(node)
}

/// The mount points in the node's kubelet directory, sorted, without those of service account tokens.
fn mounts(node: &Node) -> Vec<String> {
    let prefix = format!("{}/", node.path("data/kubelet").display());
    let table = pintle_util::mountinfo::read().unwrap();
    let points = table.iter().filter_map(|it| it.point.to_str());
    let inner = points.filter_map(|point| point.strip_prefix(&prefix));
    let mut found: Vec<_> = inner
        .filter(|it| !it.contains("/kube-api-access"))
        .map(str::to_owned)
        .collect();
    found.sort();
    found
}

fn wait_until_released(node: &Node) {
    node.wait("no volume is left", |node| {
        let directories = ["data/agent/mounts", "data/kubelet/pods"];
        let mut left = directories
            .iter()
            .flat_map(|it| fs::read_dir(node.path(it)));
        left.all(|mut entries| entries.next().is_none()) && mounts(node).is_empty()
    });
}

fn create(node: &Node, kind: &str, name: &str, spec: &Value) {
    let object =
        json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    node.create(&object);
}

/// A PersistentVolume with these fields, and a claim of the same name for it.
pub fn create_volume(node: &Node, name: &str, mut volume: Value) {
    let (size, modes) = (json!({"storage": "1Mi"}), json!(["ReadWriteOnce"]));
    let fields = volume.as_object_mut().unwrap();
    let modes = fields.entry("accessModes").or_insert(modes).clone();
    let claim = json!({
        "volumeName": name, "storageClassName": "", "accessModes": modes,
        "resources": {"requests": size}, "volumeMode": volume.get("volumeMode"),
    });
    let here = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name()]});
    volume["nodeAffinity"]["required"]["nodeSelectorTerms"] = json!([{"matchExpressions": [here]}]);
    volume["capacity"] = size;
    create(node, "PersistentVolume", name, &volume);
    create(node, "PersistentVolumeClaim", name, &claim);
}

pub fn claim(name: &str, read_only: bool) -> Value {
    json!({"name": name, "persistentVolumeClaim": {"claimName": name, "readOnly": read_only}})
}

/// A pod that sleeps. Unless `container` says otherwise, each volume is mounted at `/NAME`.
fn create_pod(node: &Node, name: &str, mut spec: Value, mut container: Value) {
    let names = spec["volumes"].as_array().unwrap().iter();
    let names = names.map(|volume| volume["name"].as_str().unwrap());
    let all = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    let fields = container.as_object_mut().unwrap();
    fields.entry("volumeMounts").or_insert(all.collect());
    container["name"] = "main".into();
    container["image"] = "busybox:1.36".into();
    container["command"] = json!(["sh", "-c", "trap exit TERM; sleep 600 & wait"]);
    spec["containers"] = json!([container]);
    spec["nodeName"] = node.name().into();
    create(node, "Pod", name, &spec);
}

/// Runs a script in a pod as soon as that is possible, and returns its output as one line.
fn exec(node: &Node, pod: &str, script: &str) -> String {
    node.retry_kubectl(&format!("exec {pod} -- true"));
    let mut exec = node.kubectl_command(&format!("exec {pod} -- sh -ec"));
    let printed = run(exec.arg(script));
    printed.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn wait_for_warning(node: &Node, pod: &str, words: &str) {
    let events = format!("events --field-selector type=Warning,involvedObject.name={pod}");
    node.wait_field_contains(&events, "{.items[*].message}", words);
}

#[test]
fn a_local_directory_keeps_its_data_through_crashes_and_reset() {
    let Some(mut node) = start() else { return };
    let (disk, host) = (node.path("disk"), node.path("host"));
    let local = json!({"local": {"path": disk}, "mountOptions": ["noexec", "discard"]});
    create_volume(&node, "disk", local);
    let host_path = json!({"hostPath": {"path": host, "type": "DirectoryOrCreate"}});
    create_volume(&node, "host", host_path);
    let spec = json!({
        "securityContext": {"runAsUser": 1000, "fsGroup": 2000},
        "volumes": [claim("disk", false), claim("host", true)],
    });
    let container = json!({
        "env": [{"name": "PART", "value": "one"}],
        "volumeMounts": [
            {"name": "disk", "mountPath": "/disk"},
            {"name": "disk", "mountPath": "/part", "subPathExpr": "parts/$(PART)"},
            {"name": "host", "mountPath": "/host"},
        ],
    });
    // A pod whose volume cannot be mounted says why, and can be deleted.
    create_pod(&node, "early", spec.clone(), container.clone());
    wait_for_warning(&node, "early", "disk\" does not exist");
    node.kubectl("delete pod early");
    wait_until_released(&node);

    fs::create_dir(&disk).unwrap();
    create_pod(&node, "writer", spec.clone(), container.clone());
    let script =
        "echo kept >/part/file; chmod 600 /part/file; grep -c '/disk .*noexec' /proc/mounts
        grep -c ' /host [^ ]* ro,' /proc/mounts";
    assert_eq!(exec(&node, "writer", script), "1 1");
    wait_for_warning(
        &node,
        "writer",
        "options discard of volume disk have no effect",
    );
    let file = disk.join("parts/one/file");
    let owner = || fs::metadata(&file).map(|it| (it.gid(), it.mode() & 0o777));
    assert_eq!(owner().unwrap(), (2000, 0o600));
    assert_eq!(fs::metadata(&host).unwrap().gid(), 0);
    let uid = node.field("pod/writer", "{.metadata.uid}");
    let target = format!("pods/{uid}/volumes/kubernetes.io~local-volume/disk");
    assert_eq!(mounts(&node), [target.as_str()]);

    // The mount is adopted, and fsGroup is not applied again below the running pod.
    node.restart(Signal::SIGKILL);
    create_pod(
        &node,
        "reader",
        json!({"volumes": [claim("disk", true)]}),
        json!({}),
    );
    let script = "cat /disk/parts/one/file; touch /disk/new 2>/dev/null || echo refused";
    assert_eq!(exec(&node, "reader", script), "kept refused");
    assert_eq!(owner().unwrap(), (2000, 0o600));
    node.kubectl("delete pod reader");
    assert_eq!(mounts(&node), [target.as_str()]);

    // The power fails, and takes the pod's record with it.
    node.lose_power();
    run(Command::new("umount").arg(node.path("data/kubelet").join(&target)));
    fs::remove_dir_all(node.path("data/agent/pods").join(&uid)).unwrap();
    node.up();
    assert_eq!(exec(&node, "writer", "cat /part/file"), "kept");
    assert_eq!(mounts(&node), [target.as_str()]);

    node.kubectl("delete pod writer --force --grace-period=0 --wait=false");
    node.restart(Signal::SIGKILL);
    wait_until_released(&node);

    // `reset` unmounts what is recorded, and stops at a mount that it knows nothing of.
    create_pod(&node, "last", spec, container);
    assert_eq!(exec(&node, "last", "cat /part/file"), "kept");
    node.signal(Signal::SIGKILL);
    let stray = node.path("data/kubelet/plugins/stray");
    fs::create_dir(&stray).unwrap();
    let other = node.path("data/agent/logs/stray");
    fs::create_dir(&other).unwrap();
    for point in [&stray, &other] {
        run(Command::new("mount").arg("--bind").arg(&disk).arg(point));
    }
    let reset = node.pintle(&["reset", "--yes"]).output().unwrap();
    let said = text(&reset.stderr);
    assert!(said.contains("stray\" is a mount point"), "{said}");
    assert!(!reset.status.success() && mounts(&node).is_empty());
    run(Command::new("umount").arg(node.path("data/agent.gone/logs/stray")));
    run(&mut node.pintle(&["reset", "--yes"]));
    assert!(!node.path("data").exists());
    assert_eq!(fs::read_to_string(&file).unwrap(), "kept\n");
}

/// A loop device on a new, blank file.
pub struct Loop(pub String);

impl Loop {
    pub fn new(file: &Path) -> Self {
        fs::File::create(file).unwrap().set_len(16 << 20).unwrap();
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(file));
        Self(device.trim().to_owned())
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        // The kernel detaches it when its last user has gone.
        let _busy = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn a_device_is_formatted_once_or_given_raw() {
    let Some(mut node) = start() else { return };
    let [formatted, raw] = ["formatted", "raw"].map(|name| Loop::new(&node.path(name)));
    let modes = ["ReadWriteOncePod"];
    let volume = json!({"local": {"path": formatted.0}, "accessModes": modes});
    create_volume(&node, "files", volume);
    let volume = json!({"local": {"path": raw.0}, "volumeMode": "Block"});
    create_volume(&node, "raw", volume);

    let files = json!({"volumes": [claim("files", false)]});
    create_pod(&node, "first", files.clone(), json!({}));
    let lun = json!({"targetPortal": "127.0.0.1", "iqn": "iqn.2026-01.test:a/../b", "lun": 1});
    let escape = json!({"volumes": [{"name": "v", "iscsi": lun}]});
    create_pod(&node, "escape", escape, json!({}));
    wait_for_warning(&node, "escape", "invalid iqn");
    node.kubectl("delete pod escape");
    let script = "echo kept >/files/file; grep -c '/files ext4' /proc/mounts";
    assert_eq!(exec(&node, "first", script), "1");
    create_pod(&node, "second", files, json!({}));

    for (pod, path, read_only) in [("writer", "/mnt/raw", false), ("reader", "/dev/raw", true)] {
        let devices = [json!({"name": "raw", "devicePath": path})];
        let container = json!({"volumeMounts": [], "volumeDevices": devices});
        create_pod(
            &node,
            pod,
            json!({"volumes": [claim("raw", read_only)]}),
            container,
        );
    }
    exec(&node, "writer", "echo block | dd of=/mnt/raw conv=fsync");
    let script = "head -c 5 /dev/raw; dd if=/dev/zero of=/dev/raw count=1 || echo refused";
    assert_eq!(exec(&node, "reader", script), "blockrefused");
    create_pod(
        &node,
        "wrong",
        json!({"volumes": [claim("raw", false)]}),
        json!({}),
    );
    wait_for_warning(
        &node,
        "wrong",
        "volumeMode Block, but is specified in volumeMounts",
    );

    assert_eq!(node.field("pod/second", "{.status.phase}"), "Pending");
    node.kubectl("delete pod first");
    assert_eq!(exec(&node, "second", "cat /files/file"), "kept");

    let said = text(&node.down().stdout);
    assert!(said.contains("unmounting the volumes of 3 pods"), "{said}");
    wait_until_released(&node);
    // A file system with errors is repaired before it is mounted.
    run(Command::new("debugfs").args(["-w", "-R", "ssv state 2", &formatted.0]));
    node.up();
    assert_eq!(exec(&node, "second", "cat /files/file"), "kept");
    let header = run(Command::new("dumpe2fs").args(["-h", &formatted.0]));
    assert!(!header.contains("with errors"), "{header}");
}

#[test]
fn mounts_propagate_also_on_a_host_without_shared_mounts() {
    let Some(node) = start() else { return };
    let create = |name: &str, path: &Path, propagation: &str| {
        let volume = json!({"name": "v", "hostPath": {"path": path}});
        let container = json!({
            "securityContext": {"privileged": true},
            "volumeMounts": [{"name": "v", "mountPath": "/v", "mountPropagation": propagation}],
        });
        create_pod(&node, name, json!({"volumes": [volume]}), container);
    };
    let check = |prefix: &str, path: &Path, on_host: PathBuf| {
        let [driver, follower, private] =
            ["Bidirectional", "HostToContainer", "None"].map(|mode| {
                let name = format!("{prefix}-{}", mode.to_lowercase());
                create(&name, path, mode);
                name
            });
        let mount = |name: &str| {
            format!("mkdir /v/{name}; mount -t tmpfs none /v/{name}; touch /v/{name}/x")
        };
        exec(&node, &private, "true");
        exec(&node, &follower, &mount("inner"));
        exec(&node, &driver, &mount("outer"));
        assert!(on_host.join("outer/x").exists() && !on_host.join("inner/x").exists());
        assert_eq!(exec(&node, &follower, "ls /v/outer"), "x");
        assert_eq!(exec(&node, &private, "ls /v/outer"), "");
        exec(&node, &driver, "umount /v/outer");
        assert!(!on_host.join("outer/x").exists());
        assert_eq!(exec(&node, &follower, "ls /v/outer"), "");
    };
    let standard = Path::new("/var/lib/kubelet/pods");
    check("kubelet", standard, node.path("data/kubelet/pods"));

    // A read-only mount covers those below it, unless the pod disables that.
    let outer = node.path("outer");
    fs::create_dir_all(outer.join("inner")).unwrap();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "none"])
        .arg(outer.join("inner")));
    let volume = json!({"name": "v", "hostPath": {"path": outer}});
    let container = json!({"volumeMounts": [
        {"name": "v", "mountPath": "/all", "readOnly": true},
        {"name": "v", "mountPath": "/top", "readOnly": true, "recursiveReadOnly": "Disabled"},
    ]});
    create_pod(&node, "reader", json!({"volumes": [volume]}), container);
    let script = "for it in all/inner top top/inner; do ! touch /$it/x || echo $it; done";
    assert_eq!(exec(&node, "reader", script), "top/inner");
    run(Command::new("umount")
        .arg("--lazy")
        .arg(outer.join("inner")));

    // Pintle changes no mount outside its own directories.
    let other = node.path("other");
    create("refused", &other, "Bidirectional");
    wait_for_warning(&node, "refused", "it is not a shared mount");
    run(Command::new("mount")
        .args(["--bind", "--make-shared"])
        .args([&other, &other]));
    check("other", &other, other.clone());
    run(Command::new("umount").arg(&other));
}

/// Stands in for `mount.nfs SERVER:PATH TARGET -o OPTIONS`: it binds PATH.
const MOUNT_NFS: &str = r#"#!/bin/sh
case $1 in
denied:*) echo "access denied by server" >&2; exit 32 ;;
silent:*) exit 0 ;;
hung:*) touch "$0.hung"; exec sleep 600 ;;
esac
echo "$4" >>"$0.options"
exec mount --bind "${1#*:}" "$2"
"#;

#[test]
fn nfs_is_mounted_by_the_hosts_helper_and_a_hung_one_blocks_only_its_pod() {
    let Some(mut node) = prepare() else { return };
    let (helper, export) = (node.path("bin/mount.nfs"), node.path("export"));
    for directory in [node.path("bin"), export.clone()] {
        fs::create_dir(directory).unwrap();
    }
    fs::write(&helper, MOUNT_NFS).unwrap();
    fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!(
        "{}:{}",
        node.path("bin").display(),
        std::env::var("PATH").unwrap()
    );
    let up = |node: &mut Node| {
        let mut command = node.up_command();
        command.env("PATH", &path);
        node.start_command(command);
    };
    up(&mut node);
    node.import_busybox();
    let nfs = |server: &str| json!({"server": server, "path": export});
    for server in ["hung", "denied", "silent"] {
        let volume = json!({"name": "v", "nfs": nfs(server)});
        create_pod(&node, server, json!({"volumes": [volume]}), json!({}));
    }
    node.wait("the helper hangs", |node| {
        node.path("bin/mount.nfs.hung").exists()
    });
    wait_for_warning(&node, "denied", "access denied by server");
    wait_for_warning(&node, "silent", "is not mounted");

    let volume = json!({"nfs": nfs("nas"), "mountOptions": ["hard", "bg", "vers=4.2"]});
    create_volume(&node, "shared", volume);
    let mut inline = json!({"name": "inline", "nfs": nfs("nas")});
    inline["nfs"]["readOnly"] = true.into();
    let spec = json!({"volumes": [claim("shared", false), inline]});
    create_pod(&node, "user", spec, json!({}));
    assert_eq!(
        exec(&node, "user", "echo kept >/shared/file; cat /inline/file"),
        "kept"
    );
    let options = fs::read_to_string(node.path("bin/mount.nfs.options")).unwrap();
    let mut options: Vec<_> = options.lines().collect();
    options.sort_unstable();
    assert_eq!(options, ["hard,fg,vers=4.2", "ro"]);

    // The agent stops without waiting for the helper, and the next one undoes the attempt.
    node.kubectl("delete pod hung --wait=false");
    node.kubectl("delete pod denied silent user");
    node.signal(Signal::SIGTERM);
    up(&mut node);
    wait_until_released(&node);
    node.wait("no pod is left", |node| {
        node.fields("pods", "{.items[*].metadata.name}").is_empty()
    });
    assert!(export.join("file").exists());
}
