//! The fencing controller with tied volumes, and with the records of other releases.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use pintle_controllers::{ControllersConfig, FencingContext};
use pintle_fencing::message::Key;
use pintle_fencing::record::{RECORD, Record};
use serde_json::json;

use super::Cluster;

#[derive(Debug)]
struct Servers;

impl FencingContext for Servers {
    fn key(&self) -> Key {
        Key::default()
    }

    fn revision(&self) -> u64 {
        1
    }

    fn is_upgrading(&self) -> bool {
        false
    }

    fn servers(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }
}

fn run_with_fencing(cluster: &mut Cluster) {
    let mut config = ControllersConfig::new(cluster.client.clone(), "10.244.0.0/16", "PEM");
    config.fencing = Some(Arc::new(Servers));
    let run = pintle_controllers::run(config, cluster.stop.clone());
    cluster.tasks.spawn(async { run.await.unwrap() });
}

/// Fencing is off, so the controller removes every record that it understands.
#[tokio::test]
async fn a_record_of_a_newer_version_is_left_alone() {
    let mut cluster = Cluster::start().await;
    cluster.controllers.cancel();
    for (name, format) in [("known", 1), ("newer", 2)] {
        let record = json!({"format": format, "ticket": 1, "boot": 9, "witnesses": []});
        let metadata = json!({"name": name, "annotations": {RECORD: record.to_string()}});
        cluster.create::<Node>(json!({"metadata": metadata})).await;
    }
    run_with_fencing(&mut cluster);
    let record = |name| cluster.get::<Node>(name).map(|it| Record::of(&it));
    let is_done =
        || record("known") == Some(Ok(None)) && !cluster.messages("FencingBlocked").is_empty();
    cluster.until("a verdict on both nodes", is_done).await;
    record("newer").unwrap().unwrap_err();
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_is_left_unarmed_only_if_volumes_tie_all_its_protected_pods() {
    let mut cluster = super::settings::start(json!({"fencing": true})).await;
    cluster.controllers.cancel();
    run_with_fencing(&mut cluster);
    let is_tied = |node: &str| Some(Record::of(&*cluster.get::<Node>(node)?).ok()??.is_tied);
    cluster.add_node("a").await;
    cluster.add_node("b").await;
    for (name, node, key, expected) in [
        ("local", "a", "kubernetes.io/hostname", true),
        ("lvm", "b", "topology.topolvm.io/node", true),
        // No other node is in this zone, but one can join it.
        ("zonal", "a", "topology.kubernetes.io/zone", false),
    ] {
        let pod = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {
            "nodeName": node, "containers": [{"name": "c", "image": "c"}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]}});
        let term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [node]}]});
        let volume = json!({"metadata": {"name": name}, "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
            "csi": {"driver": "example.org", "volumeHandle": name}, "claimRef": {"namespace": "default", "name": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        cluster.create::<PersistentVolume>(volume).await;
        cluster.create::<Pod>(pod).await;
        cluster
            .until(name, || is_tied(node) == Some(expected))
            .await;
    }
    cluster.stop().await;
}
