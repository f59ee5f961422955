//! Runtime handlers: aliases, `nvidia` with a spec like NVIDIA's, and those that the node lacks.

use std::fs;

use nix::sys::signal::Signal;
use pintle_proto::deviceplugin::{CdiDevice, ContainerAllocateResponse};
use serde_json::{Value, json};

use crate::harness::device_plugin::Plugin;
use crate::harness::node::{Node, text};
use crate::pod_spec;

/// The major of GPU 1 is out of date, as after a reboot.
const SPEC: &str = "
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
- {name: '0', containerEdits: {deviceNodes: [&a {path: /dev/nvidia0, hostPath: /dev/zero}]}}
- {name: GPU-1f, containerEdits: {deviceNodes: [&b {path: /dev/nvidia1, hostPath: /dev/zero, major: 510, minor: 1}]}}
- {name: all, containerEdits: {deviceNodes: [*a, *b]}}
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  deviceNodes: [{path: /dev/nvidiactl, hostPath: /dev/null}]
";

fn create(node: &Node, name: &str, class: &str, visible: &str, limits: &Value) {
    let variable = json!({"name": "NVIDIA_VISIBLE_DEVICES", "value": visible});
    let container = json!({"env": [variable], "resources": {"limits": limits}});
    pod_spec::create(node, name, json!({"runtimeClassName": class}), container);
}

fn gpus(node: &Node, pod: &str) -> String {
    pod_spec::run(node, pod, "ls /dev | grep nvidia || true")
}

/// Waits until `pintle why` has these words for a pod that is Pending.
fn explained(node: &Node, pod: &str, words: &str) {
    node.wait(&format!("why {pod} to say {words:?}"), |node| {
        let said = node
            .pintle(&["why", &format!("pod/{pod}")])
            .output()
            .unwrap();
        let said = text(&said.stdout);
        said.split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .contains(words)
    });
    assert_eq!(
        node.field(&format!("pod/{pod}"), "{.status.phase}"),
        "Pending"
    );
}

#[test]
fn the_node_decides_on_a_handler_and_nvidia_is_opt_in() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    let specs = node.path("cdi");
    let config = format!("cdiSpecDirs: [{}]\n", specs.display());
    node.configure(&config);
    node.up();
    node.import_busybox();
    for (name, handler) in [
        ("nvidia", "nvidia"),
        ("plain", "other"),
        ("gvisor", "runsc"),
    ] {
        node.create(&json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": name}, "handler": handler}));
    }
    let none = json!({});
    create(&node, "all", "nvidia", "all", &none);
    create(&node, "sandboxed", "gvisor", "all", &none);
    explained(&node, "all", "runtimeHandlers: {nvidia: nvidia}");
    explained(&node, "sandboxed", "no runtime handler runsc");

    node.configure(&format!(
        "{config}runtimeHandlers: {{nvidia: nvidia, other: default}}"
    ));
    node.restart(Signal::SIGTERM);
    explained(&node, "all", "nvidia-ctk cdi generate");
    fs::create_dir(&specs).unwrap();
    fs::write(specs.join("nvidia.yaml"), SPEC).unwrap();
    let mut plugin = Plugin::new("nvidia.com/gpu", "a");
    plugin.state().response = ContainerAllocateResponse {
        cdi_devices: vec![CdiDevice {
            name: "nvidia.com/gpu=0".to_owned(),
        }],
        ..ContainerAllocateResponse::default()
    };
    plugin.start(node.path("data/kubelet/device-plugins"));
    create(
        &node,
        "allocated",
        "nvidia",
        "all",
        &json!({"nvidia.com/gpu": "1"}),
    );
    create(&node, "uuid", "nvidia", "GPU-1f", &none);
    create(&node, "none", "nvidia", "none", &none);
    create(&node, "plain", "plain", "all", &none);
    for (pod, expected) in [
        ("allocated", "nvidia0 nvidiactl"),
        ("uuid", "nvidia1 nvidiactl"),
        ("none", "nvidiactl"),
        ("plain", ""),
        ("all", "nvidia0 nvidia1 nvidiactl"),
    ] {
        assert_eq!(gpus(&node, pod), expected, "{pod}");
    }
    assert_eq!(
        pod_spec::run(&node, "uuid", "head -c 3 /dev/nvidia1 | wc -c"),
        "3"
    );
    let names = node.field(
        &format!("node/{}", node.name()),
        "{.status.runtimeHandlers[*].name}",
    );
    assert!(names.ends_with("test-handler nvidia other"), "{names}");

    // A container's restart needs neither the class nor the agent that created the sandbox.
    node.kubectl("delete runtimeclass nvidia");
    node.restart(Signal::SIGKILL);
    let uid = node.field("pod/uuid", "{.metadata.uid}");
    pod_spec::kill(&node, &uid);
    node.wait("the container runs again", |node| {
        node.field(
            "pod/uuid",
            "{.status.containerStatuses[0].restartCount}{.status.containerStatuses[0].ready}",
        ) == "1true"
    });
    assert_eq!(gpus(&node, "uuid"), "nvidia1 nvidiactl");
    explained(&node, "sandboxed", "no runtime handler runsc");
}
