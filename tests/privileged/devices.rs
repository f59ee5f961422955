//! Device plugins, CDI and the pod resources API, with a test plugin.

use std::fs;

use nix::sys::signal::Signal;
use pintle_proto::deviceplugin::{CdiDevice, ContainerAllocateResponse, DeviceSpec, Mount};
use pintle_proto::podresources::pod_resources_lister_client::PodResourcesListerClient;
use pintle_proto::podresources::{
    AllocatableResourcesRequest, ContainerDevices, GetPodResourcesRequest, ListPodResourcesRequest,
};
use serde_json::{Value, json};

use crate::harness::device_plugin::{Plugin, connect};
use crate::harness::node::{Node, text};

const GPU: &str = "example.com/gpu";
const PLUGINS: &str = "data/kubelet/device-plugins";

/// A pod whose container has `count` devices. Unless it is `scheduled`, it names its node.
fn pod(node: &Node, name: &str, count: u8, scheduled: bool) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "nodeName": (!scheduled).then(|| node.name()),
        "terminationGracePeriodSeconds": 0,
        "containers": [{
            "name": "main",
            "image": "busybox:1.36",
            "command": ["sleep", "600"],
            "env": [{"name": "OWN", "value": "pod"}],
            "resources": {"limits": {GPU: count.to_string()}},
        }],
    }})
}

pub fn create(node: &Node, pod: &Value) {
    node.create(&pod);
}

fn wait_counts(node: &Node, expected: &str) {
    let path = r"{.status.capacity.example\.com/gpu}/{.status.allocatable.example\.com/gpu}";
    node.wait_field_contains(&format!("node/{}", node.name()), path, expected);
}

fn wait_health(node: &Node, name: &str, expected: &str) {
    let path = "{.status.containerStatuses[0].allocatedResourcesStatus[0].resources[*].health}";
    node.wait_field_contains(&format!("pod/{name}"), path, expected);
}

/// Waits until a script succeeds in the pod, and returns its output.
pub fn shell(node: &Node, name: &str, script: &str) -> String {
    let mut output = String::new();
    node.wait(&format!("`{script}` succeeds in {name}"), |node| {
        let mut command = node.kubectl_command(&format!("exec {name} -c main -- sh -ec"));
        let out = command.arg(script).output().unwrap();
        output = text(&out.stdout);
        out.status.success()
    });
    output.trim().to_owned()
}

/// The devices of the pod `first` and the allocatable ones, as a monitoring agent sees them.
fn monitored(node: &Node) -> [String; 2] {
    let directory = node.path("data/kubelet/pod-resources");
    fs::create_dir_all(&directory).unwrap();
    let describe = |devices: &[ContainerDevices]| {
        let each = devices.iter().map(|it| {
            assert_eq!(it.resource_name, GPU);
            format!(
                "{}@{} ",
                it.device_ids.concat(),
                it.topology.as_ref().unwrap().nodes[0].id
            )
        });
        each.collect::<Vec<_>>().concat()
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(async {
        let mut client =
            PodResourcesListerClient::new(connect(&directory.join("kubelet.sock")).await);
        let named = |name: &str| GetPodResourcesRequest {
            pod_name: name.to_owned(),
            pod_namespace: "default".to_owned(),
        };
        let error = client.get(named("none")).await.unwrap_err();
        assert_eq!(error.message(), "pod none in namespace default not found");
        let first = client.get(named("first")).await.unwrap().into_inner();
        let first = first.pod_resources.unwrap();
        let all = client.list(ListPodResourcesRequest {}).await.unwrap();
        assert!(all.into_inner().pod_resources.contains(&first));
        let allocatable = client.get_allocatable_resources(AllocatableResourcesRequest {});
        let allocatable = allocatable.await.unwrap().into_inner().devices;
        [
            describe(&first.containers[0].devices),
            describe(&allocatable),
        ]
    })
}

#[test]
fn a_pod_gets_its_devices_with_all_edits() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    let specs = node.path("cdi");
    node.configure(&format!("cdiSpecDirs: [{}]", specs.display()));
    node.up();
    node.import_busybox();
    let library = node.path("library");
    fs::write(&library, "driver\n").unwrap();
    let mut plugin = Plugin::new(GPU, "abC");
    plugin.state().response = ContainerAllocateResponse {
        envs: [("OWN".to_owned(), "plugin".to_owned())].into(),
        mounts: vec![Mount {
            container_path: "/opt/gpu/library".to_owned(),
            host_path: library.display().to_string(),
            read_only: true,
        }],
        // No container may open it by default.
        devices: vec![DeviceSpec {
            container_path: "/dev/gpu".to_owned(),
            host_path: "/dev/fuse".to_owned(),
            permissions: "r".to_owned(),
        }],
        annotations: [("cdi.k8s.io/test".to_owned(), format!("{GPU}=annotated"))].into(),
        cdi_devices: vec![CdiDevice {
            name: format!("{GPU}=named"),
        }],
    };
    // As NVIDIA's hook does, it finds the root file system through the bundle.
    let hook = r#"bundle=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')
        root=$(sed 's/.*"path":"\([^"]*\)".*/\1/' "$bundle/config.json")
        ln -s library.1 "$root/usr/lib/gpu/library""#;
    let spec = json!({"cdiVersion": "0.7.0", "kind": GPU, "devices": [
        {"name": "named", "containerEdits": {
            "deviceNodes": [{"path": "/dev/gpu0", "hostPath": "/dev/zero"}],
            "mounts": [{"hostPath": library, "containerPath": "/usr/lib/gpu/library.1",
                "options": ["ro", "nosuid", "nodev", "rbind", "rprivate"]}],
            "hooks": [{"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-ec", hook]}],
        }},
        {"name": "annotated", "containerEdits": {"env": ["CDI=yes"], "additionalGids": [4711]}},
        {"name": "other", "containerEdits": {"env": ["CDI=stolen"]}},
    ]});
    fs::create_dir(&specs).unwrap();
    fs::write(specs.join("gpu.json"), spec.to_string()).unwrap();
    plugin.start(node.path(PLUGINS));
    wait_counts(&node, "3/2");

    let mut first = pod(&node, "first", 2, true);
    let mut init = pod(&node, "", 1, true)["spec"]["containers"].take();
    init[0]["name"] = "init".into();
    init[0]["command"] = json!(["test", "$(DEVICES)", "=", "b"]);
    first["spec"]["initContainers"] = init;
    first["metadata"]["annotations"] = json!({"cdi.k8s.io/z": format!("{GPU}=other")});
    create(&node, &first);
    let script = "echo $DEVICES $OWN; cat /opt/gpu/library; true </dev/gpu
        for path in /dev/gpu /opt/gpu/library; do (true >>$path) || echo refused; done";
    assert_eq!(
        shell(&node, "first", script),
        "a,b pod\ndriver\nrefused\nrefused"
    );
    let script =
        "echo $CDI; cat /usr/lib/gpu/library; id -G | grep -o 4711; stat -c %t:%T /dev/gpu0";
    assert_eq!(shell(&node, "first", script), "yes\ndriver\n4711\n1:5");
    assert_eq!(plugin.state().calls[4..], ["start b", "start a,b"]);
    assert_eq!(monitored(&node), ["a@1 b@1 ", "a@1 b@1 "]);

    // The scheduler holds a pod back; the node rejects one that bypasses it.
    create(&node, &pod(&node, "waits", 1, true));
    let conditions = "{.status.conditions[*].message}";
    node.wait_field_contains("pod/waits", conditions, "Insufficient example.com/gpu");
    create(&node, &pod(&node, "bypass", 1, false));
    let rejected = "Failed/UnexpectedAdmissionError/Pod was rejected: Allocate failed due to requested \
        number of devices unavailable for example.com/gpu. Requested: 1, Available: 0, which is unexpected";
    let status = "{.status.phase}/{.status.reason}/{.status.message}";
    node.wait_field_contains("pod/bypass", status, rejected);

    plugin.set_devices("aBC");
    wait_counts(&node, "3/1");
    wait_health(&node, "first", "Healthy Unhealthy");
    node.kubectl("delete pod first --force");
    assert_eq!(shell(&node, "waits", "echo $DEVICES"), "a");
}

#[test]
fn allocations_survive_crashes_of_the_node_and_of_the_plugin() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    let mut plugin = Plugin::new(GPU, "abc");
    plugin.start(node.path(PLUGINS));
    wait_counts(&node, "3/3");
    create(&node, &pod(&node, "first", 1, true));
    assert_eq!(shell(&node, "first", "echo $DEVICES"), "c");

    // A hung plugin delays neither other pods nor a deletion. Then the agent dies during the call.
    plugin.state().allocate_hangs = true;
    for (name, calls) in [("deleted", 5), ("second", 7)] {
        let mut pod = pod(&node, name, 1, true);
        pod["spec"]["terminationGracePeriodSeconds"] = 1.into();
        create(&node, &pod);
        node.wait("Allocate is called", |_| {
            plugin.state().calls.len() == calls
        });
        if name == "deleted" {
            node.kubectl("delete pod deleted --timeout=60s");
        }
    }
    create(&node, &self::pod(&node, "plain", 0, true));
    assert_eq!(shell(&node, "plain", "echo x$DEVICES"), "x");
    node.signal(Signal::SIGKILL);
    plugin.state().allocate_hangs = false;
    node.up();
    assert_eq!(shell(&node, "second", "echo $DEVICES"), "b");

    plugin.kill();
    wait_counts(&node, "3/0");
    wait_health(&node, "first", "Unknown");

    // After a power failure the pods wait for their plugin, and keep their devices.
    node.lose_power();
    node.up();
    wait_counts(&node, "0/0");
    node.kubectl("delete pod second --force");
    let waiting = "waiting for the device plugin of example.com/gpu to register";
    node.wait_field_contains("events", "{.items[*].message}", waiting);
    plugin.start(node.path("data/kubelet/plugins_registry"));
    assert_eq!(shell(&node, "first", "echo $DEVICES"), "c");
    wait_health(&node, "first", "Healthy");
    create(&node, &pod(&node, "third", 2, true));
    assert_eq!(shell(&node, "third", "echo $DEVICES"), "a,b");

    assert!(node.down().status.success());
    assert!(!node.path(PLUGINS).join("kubelet.sock").exists());
}

#[test]
#[ignore = "full: starts a node"]
fn each_secondary_network_gets_a_device_of_its_own() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    let cni = node.path("sriov");
    fs::write(&cni, "#!/bin/sh\ncat >$0.$CNI_IFNAME\n").unwrap();
    fs::set_permissions(&cni, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    node.configure(&format!("cniBinDirs: [{}]", node.path("").display()));
    node.up();
    node.import_busybox();
    let mut plugin = Plugin::new(GPU, "ab");
    plugin.start(node.path(PLUGINS));
    let definition = json!({
        "apiVersion": "k8s.cni.cncf.io/v1", "kind": "NetworkAttachmentDefinition",
        "metadata": {"name": "vf", "annotations": {"k8s.v1.cni.cncf.io/resourceName": GPU}},
        "spec": {"config": r#"{"cniVersion": "1.0.0", "type": "sriov"}"#},
    });
    create(&node, &definition);
    let mut pod = pod(&node, "p", 2, true);
    pod["metadata"]["annotations"] = json!({"k8s.v1.cni.cncf.io/networks": "vf,vf"});
    create(&node, &pod);
    node.wait_field_contains("pod/p", "{.status.phase}", "Running");
    for (interface, device) in [("net1", "a"), ("net2", "b")] {
        let input = fs::read(cni.with_extension(interface)).unwrap();
        let input: Value = serde_json::from_slice(&input).unwrap();
        assert_eq!(input["deviceID"], device);
    }
}
