//! A built-in volume that outgrows its claim, or that a disk hides, on a file system without quotas.

use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::node::{Node, run};

/// The default thresholds, in place of those for the host's disk.
const DEFAULTS: &str = "evictionHard: {nodefs.available: 5%}";

fn start(prepare: impl FnOnce(&Node)) -> Option<Node> {
    let mut node = Node::prepare(DEFAULTS)?;
    prepare(&node);
    node.up();
    node.import_busybox();
    node.wait("the class", |it| {
        !it.field("sc/local", "{.kind}").is_empty()
    });
    Some(node)
}

fn claim(node: &Node, name: &str) {
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}});
    node.apply(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}));
}

fn spec(claim: &str, script: &str) -> Value {
    json!({
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}],
        "containers": [{
            "name": "c", "image": "busybox:1.36", "command": ["sh", "-c", format!("{script}; sleep 900")],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}],
        }],
    })
}

fn pod(node: &Node, name: &str, claim: &str, script: &str) {
    node.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec(claim, script)}));
}

fn stopped(node: &Node, claim: &str) -> usize {
    let messages = node.field("pods", "{.items[*].status.message}");
    messages
        .matches(&format!("claim default/{claim} exceeds its size"))
        .count()
}

/// Starts a database that keeps writing within its size.
fn start_neighbour(node: &Node) {
    claim(node, "db");
    pod(
        node,
        "db",
        "db",
        "while sleep 0.2; do head -c 2000000 /dev/zero >/v/rows; done",
    );
    node.wait_ready("pod/db");
}

fn assert_neighbours_are_unharmed(node: &Node, new: &str) {
    let command = format!("run {new} --image=busybox:1.36 -- sleep 900");
    node.retry_kubectl(&command);
    node.wait_ready(&format!("pod/{new}"));
    let db = node.field(
        "pod/db",
        "{.status.phase} {.status.containerStatuses[0].restartCount}",
    );
    assert_eq!(db, "Running 0");
    assert_eq!(node.field("node/node1", "{.spec.taints}"), "");
}

#[test]
fn a_claim_that_fills_the_disk_stops_only_its_pods_until_it_is_emptied() {
    let Some(mut node) = start(|it| it.machine().disk().use_ext4(500).unwrap()) else {
        return;
    };
    start_neighbour(&node);
    claim(&node, "logs");
    // Takes the last block at once, so no polling can be in time.
    let script = "mkdir /v/logs; [ -e /v/done ] || fallocate -l 1G /v/logs/a";
    let labels = json!({"app": "app"});
    node.apply(&json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec("logs", script)},
        },
    }));
    node.wait("the replacement to wait", |it| {
        let events = it.kubectl("get events --field-selector=reason=FailedMount");
        events.contains("a pod like this one was stopped")
    });
    assert!(
        node.status()
            .contains("claim default/logs exceeds its size")
    );
    node.restart(Signal::SIGKILL);
    assert_neighbours_are_unharmed(&node, "new");
    let annotation = r"{.items[*].metadata.annotations.local\.pintle\.io/oversize}";
    node.wait_field_contains("pv", annotation, "default/logs");
    assert_eq!(stopped(&node, "logs"), 1);

    pod(&node, "shell", "logs", "true");
    node.wait_ready("pod/shell");
    let used = node.kubectl("exec shell -- du -sm /v");
    let used: u32 = used.split_whitespace().next().unwrap().parse().unwrap();
    assert!(used > 200, "{used}");
    node.kubectl("exec shell -- touch /v/done");
    node.kubectl("exec shell -- rm -r /v/logs");
    node.kubectl("rollout status deployment/app --timeout=90s");
    node.wait("the annotation to go", |it| {
        it.field("pv", annotation).is_empty()
    });
    assert_neighbours_are_unharmed(&node, "later");
}

#[test]
#[ignore = "full: fills a disk twice"]
fn a_pod_is_evicted_only_for_what_it_writes_after_a_neighbour_has_filled_the_disk() {
    let Some(mut node) = Node::prepare("evictionHard: {nodefs.available: 25%}") else {
        return;
    };
    node.machine().disk().use_ext4(700).unwrap();
    node.up();
    node.import_busybox();
    node.wait("the class", |it| {
        !it.field("sc/local", "{.kind}").is_empty()
    });
    start_neighbour(&node);
    node.apply(&crate::eviction::pod(
        "cache",
        "fallocate -l 130M /cache; touch /done",
    ));
    node.retry_kubectl("exec cache -- ls /done");
    // A pod's age is known in whole seconds.
    node.kubectl("exec cache -- sleep 1");
    claim(&node, "logs");
    pod(&node, "logs", "logs", "fallocate -l 1G /v/a");
    node.wait("the offender's eviction", |it| stopped(it, "logs") == 1);
    assert_neighbours_are_unharmed(&node, "new");

    node.apply(&crate::eviction::pod("filler", crate::eviction::FILL));
    node.wait_field("pod/filler", "{.status.reason}", "Evicted");
    assert_eq!(node.field("pod/cache", "{.status.phase}"), "Running");
}

#[test]
#[ignore = "full: fills a disk twice"]
fn an_expansion_that_the_disk_cannot_hold_harms_no_neighbour() {
    let Some(node) = start(|it| it.machine().disk().use_ext4(700).unwrap()) else {
        return;
    };
    // The scheduler and the resizer know nothing of this file.
    run(Command::new("fallocate")
        .args(["-l", "200M"])
        .arg(node.path("data/other")));
    start_neighbour(&node);
    claim(&node, "logs");
    pod(&node, "first", "logs", "cat /dev/zero >/v/a");
    node.wait("the eviction", |it| stopped(it, "logs") == 1);
    node.kubectl(r#"patch pvc logs -p {"spec":{"resources":{"requests":{"storage":"550Mi"}}}}"#);
    node.wait("the hold to end", |it| {
        !it.status().contains("volume sizes")
    });
    assert_neighbours_are_unharmed(&node, "new");

    pod(
        &node,
        "second",
        "logs",
        "while :; do cat /dev/zero >>/v/b; done",
    );
    node.wait("the second eviction", |it| stopped(it, "logs") == 2);
    node.wait_status("the disk has no room for its expansion");
    assert_neighbours_are_unharmed(&node, "later");
    pod(&node, "clean", "logs", "rm /v/a /v/b");
    node.wait("the hold to end", |it| {
        !it.status().contains("volume sizes")
    });
}

#[test]
#[ignore = "full: fills a disk three times"]
fn open_files_inodes_and_a_second_offender_stop_only_their_pods() {
    let Some(node) = start(|it| it.machine().disk().use_ext4(500).unwrap()) else {
        return;
    };
    start_neighbour(&node);
    for (name, script) in [
        ("open", "exec 3>/v/a; rm /v/a; cat /dev/zero >&3"),
        ("files", "cd /v; seq 200000 | xargs touch"),
    ] {
        claim(&node, name);
        pod(&node, name, name, script);
        node.wait(name, |it| stopped(it, name) == 1);
        assert_neighbours_are_unharmed(&node, &format!("after-{name}"));
    }
    pod(
        &node,
        "clean",
        "files",
        "find /v -type f | xargs rm; touch /done",
    );
    node.retry_kubectl("exec clean -- ls /done");

    for name in ["one", "two"] {
        claim(&node, name);
        pod(&node, name, name, "while :; do cat /dev/zero >>/v/a; done");
    }
    node.wait("both", |it| stopped(it, "one") + stopped(it, "two") == 2);
    assert_neighbours_are_unharmed(&node, "after-two");

    // A pod that fills the rest is evicted as ever.
    node.apply(&crate::eviction::pod("filler", crate::eviction::FILL));
    node.wait_field("pod/filler", "{.status.reason}", "Evicted");
    assert_eq!(node.field("pod/db", "{.status.phase}"), "Running");
}

#[test]
#[ignore = "full: needs a node with a second disk"]
fn a_disk_hides_volumes_and_then_a_claim_outgrows_it_and_is_expanded() {
    let Some(mut node) = start(|it| it.machine().disk().use_ext4(500).unwrap()) else {
        return;
    };
    start_neighbour(&node);
    assert!(!node.status().contains("hidden volumes"));
    let (volumes, image) = (node.path("data/volumes"), node.path("volumes.img"));
    run(Command::new("mkfs.ext4").arg("-q").arg(&image).arg("300M"));
    run(Command::new("mount")
        .args(["-o", "loop"])
        .args([&image, &volumes]));
    node.restart(Signal::SIGKILL);
    node.wait("the check", |it| {
        it.status().contains(" of claim default/db")
    });

    claim(&node, "logs");
    pod(&node, "first", "logs", "cat /dev/zero >/v/a");
    node.wait("the eviction", |it| stopped(it, "logs") == 1);
    assert_neighbours_are_unharmed(&node, "new");
    node.kubectl(r#"patch pvc logs -p {"spec":{"resources":{"requests":{"storage":"240Mi"}}}}"#);
    node.wait("the hold to end", |it| {
        !it.status().contains("volume sizes")
    });
    pod(&node, "second", "logs", "head -c 5000000 /dev/zero >/v/b");
    node.wait_field("pvc/logs", "{.status.capacity.storage}", "240Mi");
    node.wait_ready("pod/second");

    node.kubectl("delete pod db");
    pod(&node, "db", "db", "true");
    node.wait_output("get events", "hides the volume's data");
}
