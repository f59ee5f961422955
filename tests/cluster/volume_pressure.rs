//! Built-in volumes count against the node's disk, for the scheduler and for eviction.

use serde_json::json;

use crate::harness::node::{Node, Start as _, cluster, lan};

/// A pod of high priority with a claim of the same name.
fn create(node: &Node, name: &str) {
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "460Mi"}}},
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "priorityClassName": "high",
            "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": name}}],
            "containers": [{
                "name": "c", "image": "busybox:1.36", "command": ["sleep", "900"],
                "volumeMounts": [{"name": "d", "mountPath": "/d"}],
            }],
            "terminationGracePeriodSeconds": 0,
        },
    });
    node.create(&format!("{claim}{pod}"));
}

#[test]
#[ignore = "full: waits for two more rounds of eviction"]
fn a_claim_waits_for_room_and_only_the_writer_is_evicted() {
    let config = "evictionHard: {nodefs.available: 300Mi}\nevictionPressureTransitionPeriod: 1s";
    let Some(mut node) = Node::prepare(config) else {
        return;
    };
    node.machine().disk().use_tmpfs(768).unwrap();
    node.up();
    node.import_busybox();
    node.kubectl("create priorityclass high --value=1000");
    node.wait("the class", |it| {
        !it.field("sc/local", "{.kind}").is_empty()
    });
    create(&node, "writer");
    node.kubectl("run bystander --image=busybox:1.36 -- sleep 900");
    node.wait_ready("pod --all");
    create(&node, "second");
    node.wait("the second claim to wait", |node| {
        let message = node.field("pod/second", "{.status.conditions[0].message}");
        message.contains("did not have enough free storage")
    });

    // The volume stays within its size. The eviction may end the command.
    node.try_kubectl("exec writer -- dd if=/dev/zero of=/d/a bs=1M count=458");
    node.wait_field("pod/writer", "{.status.reason}", "Evicted");
    let message = node.field("pod/writer", "{.status.message}");
    assert!(message.contains("The volume of claim writer"), "{message}");
    node.wait("two more rounds", |node| {
        let events = "events --field-selector=reason=EvictionThresholdMet";
        let counts = node.fields(events, "{.items[*].count}");
        counts.iter().flat_map(|it| it.parse::<u32>()).sum::<u32>() >= 3
    });

    node.kubectl("delete pod/writer pvc/writer");
    node.wait_ready("pod/second");
    assert_eq!(node.field("pod/bystander", "{.status.phase}"), "Running");
}

#[test]
#[ignore = "full: waits for a pod's backoff"]
fn a_pod_that_arrives_on_a_full_disk_can_be_deleted_or_starts_once_there_is_room() {
    let Some(lan) = lan() else { return };

    let config = "evictionHard: {nodefs.available: 0%, imagefs.available: 0%}";
    let nodes = cluster(&lan).servers(1).workers(1).worker_config(config);
    let nodes = nodes.only("node2", |it| it.machine.disk().use_ext4(200).unwrap());
    let [server, agent] = nodes.busybox().up();
    agent.machine().disk().fill().unwrap();
    server.enter();
    server.kubectl("cordon server1");
    for name in ["deleted", "kept"] {
        server.kubectl(&format!("run {name} --image=busybox:1.36 -- sleep 900"));
        let events = format!("get events --field-selector=involvedObject.name={name}");
        server.wait_output(&events, "No space left");
    }
    server.kubectl("delete pod deleted --timeout=60s");
    agent.machine().disk().free().unwrap();
    server.kubectl("wait --for=condition=Ready pod/kept --timeout=90s");
}
