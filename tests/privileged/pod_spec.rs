//! PodSpec fields that need the kernel: user namespaces and seccomp. And fields that are refused.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::node::{Node, text};

/// Creates a pod that sleeps, with more fields of its spec and of its container.
pub fn create(node: &Node, name: &str, mut spec: Value, mut container: Value) {
    container["name"] = "main".into();
    container["image"] = "busybox:1.36".into();
    container["command"] = json!(["sleep", "600"]);
    spec["terminationGracePeriodSeconds"] = 0.into();
    spec["containers"] = json!([container]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    node.create(&pod);
}

/// Runs a script in a pod once that runs, and returns its output as one line.
pub fn run(node: &Node, pod: &str, script: &str) -> String {
    node.wait_field(&format!("pod/{pod}"), "{.status.phase}", "Running");
    let mut exec = node.kubectl_command(&format!("exec {pod} -- sh -ec"));
    let out = exec.arg(script).output().unwrap();
    let printed = text(&out.stdout);
    assert!(out.status.success(), "{printed}{}", text(&out.stderr));
    printed.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Kills the containers of the pod with this UID.
pub fn kill(node: &Node, uid: &str) {
    let files = format!(
        "find {} -path '*/pod{uid}/*/cgroup.kill'",
        node.cgroup().display()
    );
    let script = format!("echo 1 | tee $({files} | grep .)");
    crate::harness::node::run(std::process::Command::new("sh").args(["-c", &script]));
}

/// Waits until a pod is Pending with these words in its status, and has a warning.
pub fn refused(node: &Node, pod: &str, words: &str) {
    node.wait(&format!("{pod} waits with {words:?}"), |node| {
        let path = "{.status.phase}:{.status.containerStatuses[0].state.waiting.message}";
        let status = node.field(&format!("pod/{pod}"), path);
        status.starts_with("Pending:") && status.contains(words) && !warnings(node, pod).is_empty()
    });
}

fn warnings(node: &Node, pod: &str) -> String {
    let events = format!("events --field-selector type=Warning,involvedObject.name={pod}");
    node.field(&events, "{.items[*].message}")
}

#[test]
fn a_pod_without_host_users_is_root_of_its_own_ids_only() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    let spec = json!({
        "hostUsers": false,
        "securityContext": {"sysctls": [{"name": "net.ipv4.tcp_fin_timeout", "value": "7"}]},
        "volumes": [{"name": "scratch", "emptyDir": {}}],
    });
    let container = json!({
        "workingDir": "/work",
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        "securityContext": {"privileged": true},
    });
    create(&node, "root", spec, container);
    let map = "cat /proc/1/uid_map /proc/1/gid_map /proc/self/uid_map";
    let first = run(&node, "root", map);
    let host_id: u32 = first.split(' ').nth(1).unwrap().parse().unwrap();
    assert!(host_id >= 65_536, "{first}");
    assert_eq!(first, vec![format!("0 {host_id} 65536"); 3].join(" "));
    let script = "
        touch file /scratch/file /bin/file; chown 7:8 /scratch/file
        stat -c %u:%g / /bin/sh /work /dev/null /dev/shm /etc/hosts /scratch/file
        test -s /var/run/secrets/kubernetes.io/serviceaccount/token
        hostname; cat /proc/sys/net/ipv4/tcp_fin_timeout
        ip link set lo mtu 1500; mount -t tmpfs none /tmp
        mount -o remount,bind,rw /var/run/secrets/kubernetes.io/serviceaccount 2>/dev/null || echo locked
        mknod /disk b 7 0 2>/dev/null || echo no-mknod
        find /dev -type b";
    assert_eq!(
        run(&node, "root", script),
        "0:0 0:0 0:0 0:0 0:0 0:0 7:8 root 7 locked no-mknod"
    );

    // The range stays taken across a crash of the agent.
    node.restart(Signal::SIGKILL);
    let with_user = |id: u32| json!({"hostUsers": false, "securityContext": {"runAsUser": id}});
    create(
        &node,
        "user",
        with_user(1000),
        json!({"tty": true, "stdin": true}),
    );
    create(&node, "beyond", with_user(65_536), json!({}));
    assert_ne!(run(&node, "user", map), first);
    assert_eq!(run(&node, "root", map), first);
    let script = "id -u; stat -c %u:%g /dev/console; echo written >/dev/stdout";
    assert_eq!(run(&node, "user", script), "1000 1000:5 written");
    node.wait("beyond fails to start", |node| {
        let exit = node.field("pod/beyond", "{..terminated}");
        exit.contains("StartError") && exit.contains("invalid ID 65536")
    });
}

/// An i386 program that exits with 40 plus the error number of `unshare(CLONE_NEWUSER)`.
fn program_of_32_bits() -> Vec<u8> {
    const BASE: u32 = 0x0804_8000;
    let code: [&[u8]; 7] = [
        b"\xb8\x36\x01\0\0", // mov eax, 310
        b"\xbb\0\0\0\x10",   // mov ebx, 0x10000000
        b"\xcd\x80",         // int 0x80
        b"\xbb\x28\0\0\0",   // mov ebx, 40
        b"\x29\xc3",         // sub ebx, eax
        b"\xb8\x01\0\0\0",   // mov eax, 1
        b"\xcd\x80",         // int 0x80
    ];
    let header = [
        0x464c_457f,
        0x1_0101,
        0,
        0,
        0x3_0002,
        1,
        BASE + 84,
        52,
        0,
        0,
        0x20_0034,
        1,
        0,
    ];
    let segment = [1, 0, BASE, BASE, 110, 110, 5, 0x1000];
    let words = header.into_iter().chain(segment);
    words
        .flat_map(u32::to_le_bytes)
        .chain(code.concat())
        .collect()
}

#[test]
fn seccomp_follows_the_profile_and_the_setting() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    let program = node.path("i386");
    fs::write(&program, program_of_32_bits()).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let profile = node.path("data/agent/seccomp/own.json");
    let rules = json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"],
        "syscalls": [{"names": ["unshare"], "action": "SCMP_ACT_ERRNO", "errnoRet": 5}],
    });
    fs::create_dir_all(profile.parent().unwrap()).unwrap();
    fs::write(&profile, rules.to_string()).unwrap();
    let with = |node: &Node, name: &str, profile: Value| {
        let spec = json!({
            "securityContext": {"seccompProfile": profile},
            "volumes": [{"name": "program", "hostPath": {"path": program}}],
        });
        let mounts = json!({"volumeMounts": [{"name": "program", "mountPath": "/i386"}]});
        create(node, name, spec, mounts);
    };
    let localhost = |file: &str| json!({"type": "Localhost", "localhostProfile": file});
    with(&node, "default", Value::Null);
    with(&node, "own", localhost("own.json"));
    with(&node, "absent", localhost("absent.json"));
    let script = "grep Seccomp: /proc/1/status; /i386 || echo $?";
    assert_eq!(run(&node, "default", script), "Seccomp: 2 41");
    assert_eq!(run(&node, "own", script), "Seccomp: 2 45");
    fs::remove_file(&profile).unwrap();
    let denied = run(&node, "own", "! unshare -U true 2>&1");
    assert!(denied.ends_with("Input/output error"), "{denied}");
    refused(&node, "absent", "cannot load seccomp profile");

    node.signal(Signal::SIGTERM);
    node.configure("seccompDefault: false\n");
    node.up();
    with(&node, "plain", Value::Null);
    with(&node, "asked", json!({"type": "RuntimeDefault"}));
    let script = "grep Seccomp: /proc/1/status";
    assert_eq!(run(&node, "plain", script), "Seccomp: 0");
    assert_eq!(run(&node, "asked", script), "Seccomp: 2");
}

#[test]
fn a_field_that_cannot_be_honoured_keeps_the_pod_from_running() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    let volume = json!({"volumes": [{"name": "v", "fc": {"wwids": ["1"]}}]});
    let profile = json!({"type": "Localhost", "localhostProfile": "not-loaded"});
    let armor = json!({"securityContext": {"appArmorProfile": profile}});
    for (name, spec) in [("fc", volume), ("armor", armor)] {
        create(&node, name, spec, json!({}));
    }
    refused(&node, "fc", "volumes[0].fc is not supported");
    // The host has no such profile, or no AppArmor at all.
    node.wait("armor is refused", |node| {
        let warned = warnings(node, "armor");
        warned.contains("apparmor profile not found not-loaded")
            || warned == "Cannot enforce AppArmor: AppArmor is not enabled on the host"
    });
    assert_ne!(node.field("pod/armor", "{.status.phase}"), "Running");
}
