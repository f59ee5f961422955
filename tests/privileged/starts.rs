//! Container starts that depend on mounts, hooks and earlier containers.

use serde_json::{Value, json};

use crate::harness::node::{Node, text};

/// A container that runs a script, with more fields.
fn container(name: &str, script: &str, mut more: Value) -> Value {
    more["name"] = name.into();
    more["image"] = "busybox:1.36".into();
    more["command"] = json!(["sh", "-c", script]);
    more
}

fn pod(name: &str, mut spec: Value) -> Value {
    spec["restartPolicy"] = "Never".into();
    spec["terminationGracePeriodSeconds"] = 0.into();
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

fn mounts() -> Value {
    let script = "touch /data/a && echo $(cat /etc/shop/keys/k /etc/shop/extra) \
        $(stat -c %a /data /memory) $(df -k /memory | grep -o 65536 | head -1)";
    let more = json!({"resources": {"limits": {"memory": "64Mi"}}, "volumeMounts": [
        {"name": "outer", "mountPath": "/etc/shop"},
        {"name": "inner", "mountPath": "/etc/shop/keys"},
        {"name": "inner", "mountPath": "/etc/shop/extra", "subPath": "k"},
        {"name": "disk", "mountPath": "/data", "subPath": "a/b"},
        {"name": "memory", "mountPath": "/memory"},
    ]});
    let spec = json!({
        "securityContext": {"runAsUser": 1001, "fsGroup": 1001},
        "containers": [container("app", script, more)],
        "volumes": [
            {"name": "outer", "configMap": {"name": "outer"}},
            {"name": "inner", "secret": {"secretName": "inner"}},
            {"name": "disk", "emptyDir": {}},
            {"name": "memory", "emptyDir": {"medium": "Memory"}},
        ],
    });
    pod("mounts", spec)
}

/// The first exit restarts the init container, whose second value the application then reads.
fn restart_all() -> Value {
    let mount = json!([{"name": "v", "mountPath": "/v"}]);
    let init = "echo >>/v/runs; echo \"RUNS='$(wc -l </v/runs)'\" >/v/env";
    let script = "[ $RUNS = 1 ] && exit 9; [ $HOSTNAME = $(hostname) ] && printf $RUNS";
    let source = json!({"fileKeyRef": {"volumeName": "v", "path": "env", "key": "RUNS"}});
    let more = json!({
        "env": [{"name": "RUNS", "valueFrom": source}],
        "restartPolicy": "Never",
        "restartPolicyRules": [{"action": "RestartAllContainers",
            "exitCodes": {"operator": "In", "values": [9]}}],
    });
    let spec = json!({
        "hostNetwork": true,
        "initContainers": [container("init", init, json!({"volumeMounts": mount}))],
        "containers": [container("app", script, more)],
        "volumes": [{"name": "v", "emptyDir": {}}],
    });
    pod("restart-all", spec)
}

/// `app` lacks a mount point until the test creates it in `helper`, whose hook leaves a child.
fn retry() -> Value {
    let app = json!({"volumeMounts": [
        {"name": "v", "mountPath": "/v", "readOnly": true}, {"name": "w", "mountPath": "/v/late"},
    ]});
    let helper = json!({
        "volumeMounts": [{"name": "v", "mountPath": "/v"}],
        "lifecycle": {"postStart": {"exec": {"command": ["sh", "-c", "sleep 800 &"]}}},
    });
    let spec = json!({
        "containers": [
            container("helper", "exec sleep 900", helper), container("app", "echo started", app),
        ],
        "volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", "emptyDir": {}}],
    });
    let mut pod = pod("retry", spec);
    pod["spec"]["restartPolicy"] = "OnFailure".into();
    pod
}

#[test]
fn containers_start_on_nested_mounts_and_after_a_failed_setup() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    node.kubectl("create configmap outer --from-literal=a=outer");
    node.kubectl("create secret generic inner --from-literal=k=inner");
    let list = json!({"apiVersion": "v1", "kind": "List",
        "items": [retry(), mounts(), restart_all()]});
    node.kubectl_with("create --validate=false -f -", &list.to_string());

    node.wait("the cause of the failed setup", |node| {
        let path = "{.status.containerStatuses[*].lastState.terminated.message}";
        node.field("pod/retry", path) == "mount /v/late: read-only file system"
    });
    // The session outlasts its command for a silent child that has its output, but not for a daemon.
    let script = "mkdir /v/late; sleep 800 >/dev/null 2>&1 & (sleep 3; echo late) & echo made";
    let out = node.kubectl_stdin("exec -i retry -c helper -- sh", script);
    assert_eq!(text(&out.stdout), "made\nlate\n", "{}", text(&out.stderr));

    for (pod, expected) in [
        ("mounts", "innerinner 2777 3777 65536\n"),
        ("restart-all", "2"),
        ("retry", "started\n"),
    ] {
        node.wait(&format!("{pod} to complete"), |node| {
            let path = "{.status.containerStatuses[*].state.terminated.reason}";
            node.field(&format!("pod/{pod}"), path) == "Completed"
        });
        assert_eq!(node.kubectl(&format!("logs {pod} -c app")), expected);
    }
}
