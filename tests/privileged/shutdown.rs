//! The teardown of a shutdown and of `pintle down`, with a stand-in for systemd. tests/vm/systemd/guest.sh has the real one.

use std::fs;
use std::os::unix::net::UnixDatagram;

use nix::sys::signal::Signal;
use serde_json::json;

use crate::eviction::{TARGET, pod};
use crate::harness::node::Node;
use crate::volumes::{self, Loop};

/// Starts the node on a machine for which `systemctl is-system-running` prints `state`.
fn up(node: &mut Node, state: &str) {
    let mut command = node.up_command();
    node.fake_system_state(&mut command, state);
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

#[test]
fn every_teardown_unmounts_the_volumes_of_a_level_before_the_next_stops() {
    let Some(mut node) = volumes::prepare() else {
        return;
    };
    let start = |node: &mut Node| {
        let mut command = node.up_command();
        node.fake_system_state(&mut command, "stopping");
        node.start_command(command);
    };
    start(&mut node);
    node.import_busybox();
    let (journal, disk) = (node.path("journal"), Loop::new(&node.path("disk")));
    fs::write(&journal, "").unwrap();
    let read = || fs::read_to_string(&journal).unwrap().replace('\n', " ");
    volumes::create_volume(&node, "disk", json!({"local": {"path": disk.0}}));
    // When it is stopped, each container notes how often the disk is mounted in the kubelet directory.
    let noting = |name: &str, first: &str| {
        let mounts = format!("$(grep -c \"^{} /k/\" /proc/mounts)", disk.0);
        let note = format!("{first}; echo {name}:{mounts} >>/j; exit");
        pod(name, &format!("trap '{note}' TERM; echo start >>/j"))
    };
    for (name, priority, first) in [
        ("app", -1, "sleep 0.5; printf x >>/v/stops"),
        ("db", 1000, "printf $(cat /v/stops)- >>/j"),
        ("engine", 1_000_000_000, "true"),
    ] {
        node.create(&json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
            "metadata": {"name": name}, "value": priority,
        }));
        let mut pod = noting(name, first);
        let spec = &mut pod["spec"];
        spec["priorityClassName"] = name.into();
        spec["volumes"] = json!([
            {"name": "j", "hostPath": {"path": journal}},
            {"name": "k", "hostPath": {"path": "/var/lib/kubelet"}},
            volumes::claim("disk", false),
        ]);
        let mut mounts = vec![
            json!({"name": "j", "mountPath": "/j"}),
            json!({"name": "k", "mountPath": "/k", "mountPropagation": "HostToContainer"}),
        ];
        if name == "app" {
            let mut sidecar = noting("sidecar", "true")["spec"]["containers"][0].clone();
            sidecar["name"] = "sidecar".into();
            sidecar["restartPolicy"] = "Always".into();
            sidecar["volumeMounts"] = mounts.clone().into();
            spec["initContainers"] = json!([sidecar]);
        }
        if name != "engine" {
            mounts.push(json!({"name": "disk", "mountPath": "/v", "subPath": "part"}));
        }
        spec["containers"][0]["volumeMounts"] = mounts.into();
        node.apply(&pod);
    }
    let started = "start ".repeat(4);
    for (round, way) in ["shutdown", "down", "crash"].into_iter().enumerate() {
        if round > 0 {
            start(&mut node);
        }
        node.wait("all containers to run", |_| read() == started);
        match way {
            "shutdown" => node.signal(Signal::SIGTERM),
            "down" => node.take_down(),
            _ => {
                node.signal(Signal::SIGKILL);
                node.take_down();
            }
        }
        let writes = "x".repeat(round + 1);
        let expected = format!("{started}app:3 sidecar:3 {writes}-db:2 engine:0 ");
        assert_eq!(read(), expected, "{way}");
        let mut mounts = pintle_util::mountinfo::read().unwrap();
        mounts.retain(|it| it.source.to_str() == Some(disk.0.as_str()));
        assert_eq!(mounts, [], "{way}");
        fs::write(&journal, "").unwrap();
    }
}

#[test]
fn down_runs_the_hooks_and_waits_for_a_pod_that_saves_its_data() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    node.up();
    node.import_busybox();
    let journal = node.path("journal");
    fs::write(&journal, "").unwrap();
    let read = || fs::read_to_string(&journal).unwrap().replace('\n', " ");
    let save = "trap 'sleep $(cat /j-delay); echo saved >>/j; exit' TERM; echo start >>/j";
    let mut pod = pod("db", save);
    let (spec, delay) = (&mut pod["spec"], node.path("delay"));
    fs::write(&delay, "11").unwrap();
    spec["terminationGracePeriodSeconds"] = 60.into();
    spec["volumes"] = json!([
        {"name": "j", "hostPath": {"path": journal}},
        {"name": "delay", "hostPath": {"path": delay}},
    ]);
    let container = &mut spec["containers"][0];
    container["volumeMounts"] = json!([
        {"name": "j", "mountPath": "/j"},
        {"name": "delay", "mountPath": "/j-delay"},
    ]);
    let hook = json!(["sh", "-c", "echo hook >>/j"]);
    container["lifecycle"] = json!({"preStop": {"exec": {"command": hook}}});
    node.apply(&pod);
    node.wait("the pod to run", |_| read() == "start ");
    node.take_down();
    assert_eq!(read(), "start hook saved ");

    fs::write(&journal, "").unwrap();
    fs::write(&delay, "0").unwrap();
    node.up();
    node.wait("the pod to run again", |_| read() == "start ");
    node.signal(Signal::SIGKILL);
    node.take_down();
    assert_eq!(read(), "start hook saved ", "without an agent");

    // A link to itself stands for a disk that returns errors.
    let volumes = node.path("data/volumes");
    let _may_be_absent = fs::remove_dir_all(&volumes);
    std::os::unix::fs::symlink("volumes", &volumes).unwrap();
    let output = node.pintle(&["down"]).output().unwrap();
    fs::remove_file(&volumes).unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("may not be on disk"),
        "{error}"
    );
}
