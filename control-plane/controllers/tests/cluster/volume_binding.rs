//! Scheduler and binder together: claims that wait for their first consumer.

use k8s_openapi::api::core::v1::{PersistentVolume as Volume, PersistentVolumeClaim as Claim};
use k8s_openapi::api::storage::v1::StorageClass;
use pintle_kube_types::storage::SELECTED_NODE;

use super::apps::{fields, until_fields};
use super::*;

const NODE: &str = "/spec/nodeName";
const SELECTED: &str = "/metadata/annotations/volume.kubernetes.io~1selected-node";

/// Two nodes, and a pod whose claim `c` waits for it.
async fn start(provisioner: &str) -> Cluster {
    let cluster = Cluster::start().await;
    cluster.add_node("node2").await;
    let class = json!({
        "metadata": {"name": "late"}, "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer",
    });
    cluster.create::<StorageClass>(class).await;
    let pod = json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {
        "containers": [{"name": "c", "image": "db:1"}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}],
    }});
    cluster.create::<Pod>(pod).await;
    until_rejected(&cluster, r#"persistentvolumeclaim "c" not found"#).await;
    let claim = json!({"metadata": {"name": "c", "namespace": "default"}, "spec": {
        "storageClassName": "late", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
    }});
    cluster.create::<Claim>(claim).await;
    cluster
}

async fn until_rejected(cluster: &Cluster, reason: &str) {
    let messages = || fields::<Pod>(cluster, "/status/conditions/0/message");
    let events = || cluster.messages("FailedScheduling");
    let said = || {
        messages()
            .iter()
            .chain(&events())
            .any(|it| it.contains(reason))
    };
    cluster.until(reason, said).await;
}

async fn add_volume(cluster: &Cluster, node: &str, claim: Value) {
    let term =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    let volume = json!({"metadata": {"name": "v"}, "spec": {
        "storageClassName": "late", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "local": {"path": "/disk"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        "claimRef": claim,
    }});
    cluster.create::<Volume>(volume).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_waits_for_a_volume_and_goes_to_its_node() {
    let cluster = start("kubernetes.io/no-provisioner").await;
    until_rejected(
        &cluster,
        "2 node(s) didn't find available persistent volumes",
    )
    .await;
    add_volume(&cluster, "node2", Value::Null).await;
    until_fields::<Pod>(&cluster, NODE, &["node2"]).await;
    assert_eq!(fields::<Claim>(&cluster, "/spec/volumeName"), ["v"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_is_scheduled_again_when_the_provisioner_gives_its_node_back() {
    let cluster = start("csi.example.com").await;
    let selected = || fields::<Claim>(&cluster, SELECTED).pop();
    cluster.until("a node", || selected().is_some()).await;
    let give_back = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
    cluster.patch::<Claim>("c", give_back).await;
    until_rejected(&cluster, r#"provisioning failed for PVC "c""#).await;
    cluster.until("another try", || selected().is_some()).await;
    let waits = || !cluster.messages("WaitingForVolume").is_empty();
    cluster.until("the pod's Event", waits).await;
    assert_eq!(fields::<Pod>(&cluster, NODE), [""; 0]);

    let node = selected().unwrap();
    let uid = fields::<Claim>(&cluster, "/metadata/uid").pop();
    let claim = json!({"namespace": "default", "name": "c", "uid": uid});
    add_volume(&cluster, &node, claim).await;
    until_fields::<Pod>(&cluster, NODE, &[&node]).await;
    cluster.stop().await;
}
