//! The features that are off by default, each turned on by the command that `pintle why` prints.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt as _;

use pintle_lab::Api;
use serde_json::json;

use crate::harness::node::{Node, text};

const PORT: &str = "{.status.daemonEndpoints.kubeletEndpoint.Port}";

pub fn set(server: &Node, spec: &serde_json::Value) {
    let patch = json!({"spec": spec});
    server.kubectl(&format!(
        "patch clusterconfig cluster --type=merge -p {patch}"
    ));
}

/// Waits until `pintle why` advises a patch of this setting, and runs it.
pub fn follow_advice(server: &Node, object: &str, setting: &str) {
    let mut advice = None;
    server.wait(&format!("why {object} names {setting}"), |server| {
        let answer = text(&server.pintle(&["why", object]).output().unwrap().stdout);
        let line = answer
            .lines()
            .find(|it| it.contains(&format!("\"{setting}\"")));
        advice = line.and_then(|it| Some(it.split_once("kubectl ")?.1.replace('\'', "")));
        advice.is_some()
    });
    server.kubectl(&advice.unwrap());
}

#[test]
fn the_kubelet_port_follows_the_cluster_unless_a_node_has_its_own() {
    let Some(server) = Node::start_with("bind: 198.18.0.1") else {
        return;
    };
    let mut worker = server.prepare_peer("node2", "");
    worker.join(&server);
    server.enter();
    let address = |number: u8| SocketAddr::from(([198, 18, 0, number], 10250));
    let wait_served = |number: u8| {
        let mut client = Api::new(&server.path("kubeconfig"), address(number)).unwrap();
        server.wait("the port is served and reported", |server| {
            client.text("/healthz").is_ok()
                && server.field(&format!("node node{number}"), PORT) == "10250"
        });
    };

    let refusal =
        r#"patch clusterconfig cluster --type=merge -p {"spec":{"defaultKubeletPort":22}}"#;
    assert!(server.kubectl_fails(refusal).contains("10000 to 29999"));
    let taken = TcpListener::bind(address(1)).unwrap();
    server.create(&json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "kubelet", "labels": {"k8s-app": "kubelet"}}, "spec": {"clusterIP": "None"}}));
    follow_advice(&server, "service/kubelet", "defaultKubeletPort");
    wait_served(2);
    server.wait_status("failed to listen on kubeletPort 10250");
    assert_eq!(server.field("node node1", PORT), "0");
    drop(taken);
    wait_served(1);

    let wait_closed = |number: u8| {
        server.wait("the port is closed", |server| {
            TcpStream::connect(address(number)).is_err()
                && server.field(&format!("node node{number}"), PORT) == "0"
        });
    };
    worker.configure("kubeletPort: 0");
    worker.restart(nix::sys::signal::Signal::SIGTERM);
    wait_closed(2);
    set(&server, &json!({"defaultKubeletPort": null}));
    wait_closed(1);
    assert!(!server.status().contains("kubelet port"));
}

#[test]
fn an_imported_image_and_a_local_path_claim_run_on_a_tainted_worker() {
    let config = "bind: 198.18.0.1\nkubeconfigGroup: 4242\nnodeTaints: ['only=servers:NoSchedule']";
    let Some(server) = Node::start_with(config) else {
        return;
    };
    let file = server.path("kubeconfig").metadata().unwrap();
    assert_eq!((file.mode() & 0o777, file.gid()), (0o640, 4242));
    let mut worker = server.prepare_peer("node2", "nodeTaints: ['only=db:NoSchedule']");
    worker.join(&server);
    server.enter();
    let taint = r#"{.spec.taints[?(@.key=="only")].value}"#;
    assert_eq!(server.field("node node1", taint), "servers");
    assert_eq!(server.field("node node2", taint), "db");
    server.import_busybox();

    server.create(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {
        "storageClassName": "local-path", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Ti"}},
    }}));
    server.create(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"}, "spec": {
            "tolerations": [{"key": "only", "value": "db"}], "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
            "containers": [{"name": "c", "image": "busybox:1.36", "command": ["sleep", "600"],
                "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        }}),
    );
    follow_advice(&server, "pod/db", "localPathClass");
    follow_advice(&server, "pod/db", "imageSharing");
    server.import_busybox();
    server.wait_ready("pod/db");
    assert_eq!(server.field("pod db", "{.spec.nodeName}"), "node2");
    server.kubectl("exec db -- touch /v/kept");

    set(&server, &json!({"localPathClass": false}));
    server.wait("the class is gone", |server| {
        server.fields("storageclasses", "{.items[*].metadata.name}") == ["local"]
    });
    assert_eq!(server.kubectl("exec db -- ls /v").trim(), "kept");
    assert_eq!(server.field("pvc data", "{.status.phase}"), "Bound");
}
